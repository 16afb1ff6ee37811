//! The metrics of streams and volumes, and the histograms. They are as old as the last measurement, at most a second.

use std::fmt;

use felix_control::storage::VolumeSample;
use felix_datapath::count::load::Stage;
use felix_datapath::count::tenants::SHARED_LABEL;
use felix_datapath::id::Resource;
use felix_logstore::engine::Histogram;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;

use crate::node::load::{SharedTotals, StreamTotal};

/// The buckets end at 2^23 µs, about 8 s.
const BUCKETS: usize = 24;

type StreamValue = fn(&StreamTotal) -> u64;

const STREAM_FAMILIES: [(&str, &str, MetricType, StreamValue); 7] = [
    ("stream_requests", "Appends and other requests served.", MetricType::Counter, |total| {
        total.served.requests
    }),
    ("stream_records", "Records published.", MetricType::Counter, |total| total.served.records),
    ("stream_in_bytes", "Payload bytes written.", MetricType::Counter, |total| total.served.bytes_in),
    ("stream_out_bytes", "Payload bytes read.", MetricType::Counter, |total| total.served.bytes_out),
    ("stream_size_bytes", "Size of the shards that this broker leads.", MetricType::Gauge, |total| {
        total.size_bytes
    }),
    (
        "stream_stored_bytes",
        "Stored size of the records in the logs that this broker leads.",
        MetricType::Gauge,
        |total| total.stored_bytes,
    ),
    ("stream_uncompressed_bytes", "Size of those records when uncompressed.", MetricType::Gauge, |total| {
        total.uncompressed_bytes
    }),
];

/// A gauge of each volume.
struct VolumeFamily {
    name: &'static str,
    help: &'static str,
    value_of: fn(&VolumeSample) -> Option<u64>,
}

const VOLUME_FAMILIES: [VolumeFamily; 6] = [
    VolumeFamily {
        name: "volume_size_bytes",
        help: "Size of the file system.",
        value_of: |volume| Some(volume.total_bytes),
    },
    VolumeFamily { name: "volume_free_bytes", help: "Bytes free.", value_of: |volume| volume.free_bytes },
    VolumeFamily {
        name: "volume_writable",
        help: "0 while the volume is full, stalled or cannot create files.",
        value_of: |volume| Some(volume.fault.is_none().into()),
    },
    VolumeFamily {
        name: "volume_scrub_remaining_bytes",
        help: "Bytes that the current pass of the scrub has yet to verify.",
        value_of: |volume| Some(volume.scrub?.remaining_bytes),
    },
    VolumeFamily {
        name: "volume_scrub_age_seconds",
        help: "The longest time for which any log has had no complete pass of the scrub.",
        value_of: |volume| Some(volume.scrub?.age_seconds),
    },
    VolumeFamily {
        name: "volume_scrub_overdue",
        help: "1 while a log has not been verified within scrub_period_seconds.",
        value_of: |volume| Some(volume.scrub?.overdue.into()),
    },
];

#[derive(Debug)]
pub(crate) struct LoadCollector {
    pub totals: SharedTotals,
}

impl Collector for LoadCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let totals = self.totals.lock();
        for (name, help, kind, value_of) in STREAM_FAMILIES {
            let mut family = encoder.encode_descriptor(name, help, None, kind)?;
            let named = totals.streams.iter().map(|((resource, name), total)| {
                let kind = if *resource == Resource::Cache { "cache" } else { "stream" };
                ([&*name.tenant, &*name.namespace, &*name.stream, kind], total)
            });
            for (values, total) in named.chain([([SHARED_LABEL; 4], &totals.overflow)]) {
                let labels: Vec<_> =
                    ["tenant", "namespace", "stream", "kind"].into_iter().zip(values).collect();
                let mut series = family.encode_family(&labels)?;
                match kind {
                    MetricType::Counter => {
                        series.encode_counter::<NoLabelSet, _, u64>(&value_of(total), None)?
                    }
                    _ => series.encode_gauge(&super::signed(value_of(total)))?,
                }
            }
        }
        for VolumeFamily { name, help, value_of } in VOLUME_FAMILIES {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for (path, value) in
                totals.volumes.iter().filter_map(|volume| Some((&volume.path, value_of(volume)?)))
            {
                family.encode_family(&[("volume", path.as_str())])?.encode_gauge(&super::signed(value))?;
            }
        }
        let help = "Sampled time of each stage of a publish.";
        let mut family =
            encoder.encode_descriptor("publish_stage_seconds", help, None, MetricType::Histogram)?;
        for (stage, micros) in Stage::NAMES.into_iter().zip(&totals.timings.stages) {
            histogram(family.encode_family(&[("stage", stage)])?, micros)?;
        }
        let help = "Duration of durable writes and syncs.";
        histogram(
            encoder.encode_descriptor("log_sync_seconds", help, None, MetricType::Histogram)?,
            &totals.timings.sync,
        )
    }
}

fn histogram(mut series: MetricEncoder<'_>, micros: &Histogram) -> Result<(), fmt::Error> {
    let (bounded, rest) = micros.buckets.split_at(BUCKETS);
    let bounded = bounded.iter().zip(0..).map(|(count, bucket)| (f64::from(1 << bucket) / 1e6, *count));
    let buckets: Vec<_> = bounded.chain([(f64::INFINITY, rest.iter().sum())]).collect();
    series.encode_histogram::<NoLabelSet>(micros.sum as f64 / 1e6, micros.count, &buckets, None)
}

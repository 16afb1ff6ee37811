//! The configs that decide which batches a topic takes, and which times its records have.

use felix_control::CleanupPolicy;
use felix_datapath::cluster::TopicSettings;
use felix_wire::client::{Entry, Headers};
use felix_wire::kafka::BatchWriter;

use super::fetches::{batches, compressed_batch, split_batches};
use super::records::{batch, fetch, list_offsets, outcome, produce, stored, with_checksum};
use super::*;

const APPEND_TIME: (&str, &str) = ("message.timestamp.type", "LogAppendTime");

fn configure(rig: &mut Rig, policy: CleanupPolicy, configs: &[(&str, &str)]) {
    let kafka_configs = configs.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    let mut settings = TopicSettings { kafka_configs, ..TopicSettings::default() };
    settings.cleanup.policy = policy;
    rig.change_cluster(|cluster| {
        cluster.topics.insert(StreamUid(1), settings);
    });
}

fn batch_of<'a>(entries: impl IntoIterator<Item = Entry<'a>>) -> Bytes {
    let mut writer = BatchWriter::default();
    (0..).zip(entries).for_each(|(offset, entry)| writer.push(Offset(offset), 1, &entry));
    writer.finish()
}

/// The error, and the records that the response blames.
fn refusal(rig: &mut Rig, client: usize, version: i16, batch: Bytes) -> (ResponseError, Vec<i32>) {
    let response = rig.call(client, version, &produce(0, batch));
    let listed = &response.responses[0].partition_responses[0].record_errors;
    (outcome(&response).unwrap_err(), listed.iter().map(|error| error.batch_index).collect())
}

/// The attributes and the maximum timestamp of each batch.
fn stamps(rig: &mut Rig, client: usize) -> Vec<(u16, i64)> {
    let response = rig.call(client, 12, &fetch(&[(0, 0)], 0).with_min_bytes(1 << 20));
    let batches = split_batches(&response);
    batches.iter().map(|(_, batch)| ((&batch[9..]).get_u16(), (&batch[23..]).get_i64())).collect()
}

#[test]
fn acks_fetches_and_searches_agree_on_the_append_time() {
    let start = |rig: &mut Rig| {
        let ignored = ("message.timestamp.before.max.ms", "0");
        configure(rig, CleanupPolicy::Delete, &[APPEND_TIME, ignored, ("compression.type", "producer")]);
        rig.client(ALL)
    };
    let find = |rig: &mut Rig, client, timestamp| {
        let found = &rig.call(client, 7, &list_offsets(0, timestamp)).topics[0].partitions[0];
        assert_eq!(found.error_code, 0);
        (found.offset, found.timestamp)
    };
    let mut rig = Rig::new();
    let mut client = start(&mut rig);
    assert_eq!((stamps(&mut rig, client), find(&mut rig, client, -3)), (vec![], (-1, -1)));
    let times = [batch(&[b"a"], None), compressed_batch(), batch(&[b"b"], None), batch(&[b"c", b"d"], None)];
    let [a, b, c, d] = times.map(|sent| {
        rig.call(client, 9, &produce(0, sent)).responses[0].partition_responses[0].log_append_time_ms
    });
    assert!(1_000 < a && a < b && b < c && c < d);
    for source in ["ring", "log"] {
        assert_eq!(stamps(&mut rig, client), [(8, a), (8 | 4, b), (8, c), (8, d)], "{source}");
        let found = [11, a + 1, d, d + 1, -3].map(|timestamp| find(&mut rig, client, timestamp));
        assert_eq!(found, [(0, a), (1, b), (102, d), (-1, -1), (102, d)], "{source}");
        rig = rig.restart();
        client = start(&mut rig);
    }
    configure(&mut rig, CleanupPolicy::Delete, &[]);
    assert_eq!(stamps(&mut rig, client), [(0, 109)]);
    let response = rig.call(client, 9, &produce(0, batch(&[b"e"], None)));
    assert_eq!(response.responses[0].partition_responses[0].log_append_time_ms, -1);
    rig.finish();
}

#[test]
fn a_refusal_lists_exactly_the_invalid_records_or_none() {
    let (mut rig, client) = Rig::connected();
    configure(&mut rig, CleanupPolicy::Compact, &[]);
    let (keyless, mut delay) = (Entry::plain(b"v"), Vec::new());
    Headers::push(&mut delay, b"felix-delay", Some(b"soon"));
    let valid = Entry { key: Some(b"k"), ..keyless };
    let mixed =
        batch_of([valid, keyless, valid, Entry { headers: Headers::decode(&delay).unwrap(), ..valid }]);
    let invalid = ResponseError::InvalidRecord;
    assert_eq!(refusal(&mut rig, client, 8, mixed.clone()), (invalid, vec![1, 3]));
    assert_eq!(refusal(&mut rig, client, 7, mixed), (invalid, vec![]));
    // The larger request is handled batch by batch.
    for value in [&[0; 1][..], &[0; 600]] {
        let mut request = produce(0, batch_of(vec![Entry::plain(value); 4_000]));
        let batches = &mut request.topic_data[0].partition_data;
        *batches = vec![batches[0].clone(); 4];
        let results = &rig.call(client, 9, &request).responses[0].partition_responses;
        let listed =
            Vec::from_iter(results.iter().map(|result| (result.error_code, result.record_errors.len())));
        assert_eq!(listed, [4_000, 4_000, 0, 0].map(|count| (invalid.code(), count)));
    }
    assert_eq!(stored(&mut rig, client, 0, batch_of([valid])), Ok(0));
    rig.finish();
}

#[test]
fn timestamps_must_lie_within_the_bounds_of_their_topic() {
    let mut rig = Rig::new();
    rig.run(50_000);
    let (client, now) = (rig.client(ALL), rig.broker.unix_ms);
    let times = [now - 30_000, now - 10_000, now, now + 10_000, now + 30_000];
    let sent = batch_of(times.map(|ms| Entry { event_time_ms: Some(ms), ..Entry::default() }));
    let before = ("message.timestamp.before.max.ms", "20000");
    let after = ("message.timestamp.after.max.ms", "20000");
    let either = ("message.timestamp.difference.max.ms", "5000");
    for (configs, invalid) in [
        (&[before][..], vec![0]),
        (&[after], vec![4]),
        (&[either], vec![0, 1, 3, 4]),
        (&[either, before], vec![0, 3, 4]),
    ] {
        configure(&mut rig, CleanupPolicy::Delete, configs);
        assert_eq!(refusal(&mut rig, client, 9, sent.clone()), (ResponseError::InvalidTimestamp, invalid));
    }
    configure(&mut rig, CleanupPolicy::Delete, &[(before.0, "40000"), (after.0, &i64::MAX.to_string())]);
    assert_eq!(stored(&mut rig, client, 0, sent), Ok(0));
    rig.finish();
}

#[test]
fn a_timestamp_before_1970_is_refused_unless_the_topic_ignores_it() {
    let (mut rig, client) = Rig::connected();
    let at = |ms: i64| {
        let mut sent = batch(&[b"a"], None).to_vec();
        sent[27..35].copy_from_slice(&ms.to_be_bytes());
        with_checksum(sent)
    };
    let outcomes = [-14_182_940_000, -2, -1, 0].map(|ms| stored(&mut rig, client, 0, at(ms)));
    let invalid = Err(ResponseError::InvalidTimestamp);
    assert_eq!(outcomes, [invalid, invalid, Ok(0), Ok(1)]);
    configure(&mut rig, CleanupPolicy::Delete, &[APPEND_TIME]);
    assert_eq!(stored(&mut rig, client, 0, at(-2)), Ok(2));
}

#[test]
fn the_size_limit_applies_to_a_batch_as_it_was_sent() {
    let mut rig = Rig::new();
    let (client, sent) = (rig.client(ALL), compressed_batch());
    for (limit, expected) in [(sent.len() - 1, Err(ResponseError::MessageTooLarge)), (sent.len(), Ok(0))] {
        configure(&mut rig, CleanupPolicy::Delete, &[("max.message.bytes", &limit.to_string())]);
        assert_eq!(stored(&mut rig, client, 0, sent.clone()), expected);
    }
    rig.finish();
}

#[test]
fn the_size_limit_applies_again_in_the_codec_of_the_topic() {
    let mut rig = Rig::new();
    let (client, plain) = (rig.client(ALL), batch(&[&[7; 50][..]; 100], None).len());
    let too_large = Err(ResponseError::MessageTooLarge);
    for (codec, limit, expected) in [
        ("uncompressed", plain - 1, too_large),
        ("uncompressed", plain, Ok(0)),
        ("snappy", compressed_batch().len(), too_large),
        ("snappy", plain / 2, Ok(100)),
    ] {
        let limit = limit.to_string();
        configure(
            &mut rig,
            CleanupPolicy::Delete,
            &[("max.message.bytes", &limit), ("compression.type", codec)],
        );
        assert_eq!(stored(&mut rig, client, 0, compressed_batch()), expected, "{codec}, {limit}");
    }
    rig.finish();
}

#[test]
fn a_topic_that_names_a_codec_converts_to_it_and_serves_no_other() {
    let (mut rig, client) = Rig::connected();
    rig.call(client, 3, &ApiVersionsRequest::default().with_client_software_name(name("librdkafka")));
    for (earlier, codec) in (0..).zip(["gzip", "snappy", "LZ4", "zstd"]) {
        configure(&mut rig, CleanupPolicy::Delete, &[("compression.type", codec)]);
        for sent in [batch(&[&[7; 50][..]; 100], None), compressed_batch()] {
            stored(&mut rig, client, 0, sent).unwrap();
        }
        let response = rig.call(client, 12, &fetch(&[(0, 0)], 0).with_min_bytes(1 << 20));
        let (base, number) = (200 * u64::from(earlier), earlier + 1);
        let plain = (earlier > 0).then_some((0, 0, base as u32));
        let expected = plain.into_iter().chain([(base, number, 100), (base + 100, number, 100)]);
        assert_eq!(batches(&response), Vec::from_iter(expected), "{codec}");
    }
    rig.finish();
}

#[test]
fn synonyms_show_the_default_that_a_config_overrides() {
    let (mut rig, client) = Rig::connected();
    configure(&mut rig, CleanupPolicy::Delete, &[APPEND_TIME]);
    let resource = describe_configs_request::DescribeConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(name("t"))
        .with_configuration_keys(Some(vec![name(APPEND_TIME.0), name("retention.ms")]));
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let described = rig.call(client, 4, &request.with_include_synonyms(true));
    let synonyms = described.results[0].configs.iter().flat_map(|config| &config.synonyms);
    let synonyms =
        Vec::from_iter(synonyms.map(|synonym| (synonym.value.as_deref().unwrap(), synonym.source)));
    assert_eq!(synonyms, [("LogAppendTime", 1), ("CreateTime", 5), ("-1", 5)]);
}

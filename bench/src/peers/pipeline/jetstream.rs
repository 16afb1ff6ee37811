//! The NATS side of a campaign's pair. It uses JetStream's atomic and fast batches, which the official Rust client lacks.
//! Scope: one job.
//! Invariants: each shard of the shape is a stream. A record counts once the server has acknowledged it, and any error
//! fails the run.

use std::io::Write;
use std::time::SystemTime;

use serde::Deserialize;
use serde_json::{Value, json};

use super::{Command, KEPT_BYTES, Lane, Run, connect, exchange, request};
use crate::load::{LoadError, LoadPlan, noise};
use crate::measure::LoadReport;
use crate::shape::{Acks, Shape, Storage};

/// The most messages that a client had outstanding in the published pairs.
const OUTSTANDING_MAX: u32 = 1_024;

/// How NATS is given a shape.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Core,
    /// An ack for each message.
    Plain,
    /// One sync and one ack for each batch.
    Atomic,
    /// One endless batch with cumulative acks.
    Fast,
}

impl Mode {
    #[must_use]
    pub(crate) fn of(shape: &Shape) -> Mode {
        match shape.storage {
            Storage::Memory if shape.acks == Acks::None => Mode::Core,
            Storage::FsyncOnCommit if shape.batch_records > 1 => Mode::Atomic,
            _ if shape.inflight == 1 => Mode::Plain,
            _ => Mode::Fast,
        }
    }
}

/// The batches in flight on the NATS side of a pair with this shape.
#[must_use]
pub(crate) fn inflight(shape: &Shape) -> u32 {
    let most = if Mode::of(shape) == Mode::Atomic { 1 } else { OUTSTANDING_MAX / shape.batch_records.max(1) };
    shape.inflight.min(most.max(1))
}

/// The state of a fast batch, whose messages cannot be prebuilt because each has a sequence number.
pub(super) struct Fast {
    /// The start of each `PUB` line.
    prefix: String,
    record: Vec<u8>,
    sent: u64,
    acked: u64,
}

impl Fast {
    /// Appends `records` messages, or with none the commit that makes the server acknowledge the rest.
    pub(crate) fn encode(&mut self, records: u32, out: &mut Vec<u8>) {
        for _ in 0..records.max(1) {
            self.sent += 1;
            let (operation, record) =
                if records == 0 { (3, &[][..]) } else { (u8::from(self.sent > 1), &*self.record) };
            let _ = write!(out, "{}.{}.{operation}.$FI {}\r\n", self.prefix, self.sent, record.len());
            out.extend_from_slice(record);
            out.extend_from_slice(b"\r\n");
        }
    }
}

#[derive(Deserialize)]
struct Ack<'a> {
    #[serde(rename = "type")]
    kind: Option<&'a str>,
    seq: u64,
    count: Option<u64>,
    error: Option<serde::de::IgnoredAny>,
}

/// The number of messages that a response newly acknowledges.
pub(super) fn acknowledged(response: &[u8], fast: Option<&mut Fast>) -> Result<u64, LoadError> {
    let ack = serde_json::from_slice::<Ack<'_>>(response).ok();
    let Some(ack) = ack.filter(|ack| ack.error.is_none() && ack.kind.is_none_or(|kind| kind == "ack")) else {
        return Err(LoadError::Refused {
            what: "a publish",
            message: String::from_utf8_lossy(response).into(),
        });
    };
    let Some(fast) = fast else { return Ok(ack.count.unwrap_or(1)) };
    let new = ack.count.unwrap_or(ack.seq).saturating_sub(fast.acked);
    fast.acked += new;
    Ok(new)
}

/// Runs the load from `start`.
pub(crate) fn run_at(plan: &LoadPlan, start: SystemTime) -> Result<LoadReport, LoadError> {
    let (shape, first) = (&plan.shape, plan.target.routing.first_connection);
    let lanes =
        (0..shape.lanes() + shape.subscribers).map(|lane| open(plan, first + lane, lane >= shape.lanes()));
    let lanes = lanes.collect::<Result<_, _>>()?;
    std::thread::sleep(crate::load::until(start)?);
    let what = if Mode::of(shape) == Mode::Core { Command::NatsPublish } else { Command::JetStream };
    Run::drive(&plan.name, shape, what, lanes, None)
}

fn open(LoadPlan { target, shape, .. }: &LoadPlan, number: u32, subscribes: bool) -> Result<Lane, LoadError> {
    let (mode, mut socket) = (Mode::of(shape), connect(target.address, &target.roots, true)?);
    let stream = format!("{}-{}", target.stream, if subscribes { 0 } else { number % shape.shards });
    let (id, record) = (format!("{}-client{number}", target.stream), noise(shape.record_bytes as usize));
    // A consumer delivers only to a subscription without wildcards.
    let hello = json!({"verbose": false, "headers": true, "auth_token": target.token});
    request(
        &mut socket,
        format!("CONNECT {hello}\r\nSUB {id}.> 1\r\nSUB {id} 2\r\nPING\r\n").as_bytes(),
        "PONG",
    )?;
    let mut create = |what: &str, config: Value| {
        let subjects = format!("$JS.API.{what}.CREATE.{stream} {id}.api");
        let (_, text) =
            exchange(&mut socket, &Command::JetStream.encode(&subjects, config.to_string().as_bytes()))?;
        if text.contains("\"config\"") {
            Ok(())
        } else {
            Err(LoadError::Refused { what: "the stream", message: text })
        }
    };
    if subscribes {
        let config = json!({"deliver_subject": id, "ack_policy": "none", "mem_storage": true});
        create("CONSUMER", json!({"stream_name": stream, "config": config}))?;
    } else if mode != Mode::Core {
        let (storage, kept) =
            if shape.storage.is_durable() { ("file", -1) } else { ("memory", KEPT_BYTES as i64) };
        let config = json!({"name": stream, "storage": storage, "max_bytes": kept,
            "allow_atomic": mode == Mode::Atomic, "allow_batched": mode == Mode::Fast});
        create("STREAM", config)?;
    }
    let message = |sequence: u32| match (mode, sequence == shape.batch_records) {
        (Mode::Core, false) => Command::NatsPublish.encode(&stream, &record),
        (Mode::Core, true) => Command::NatsPublish.encode(&format!("{id}.ack"), &record),
        (Mode::Plain | Mode::Fast, _) => Command::JetStream.encode(&format!("{stream} {id}.ack"), &record),
        (Mode::Atomic, last) => {
            let (reply, commit) =
                if last { (&*format!("{id}.ack"), "Nats-Batch-Commit: 1\r\n") } else { ("", "") };
            let head = format!(
                "NATS/1.0\r\nNats-Batch-Id: {number}\r\nNats-Batch-Sequence: {sequence}\r\n{commit}\r\n"
            );
            let line =
                format!("HPUB {stream} {reply} {} {}\r\n{head}", head.len(), head.len() + record.len());
            [line.as_bytes(), &record, b"\r\n"].concat()
        }
    };
    let lane = Lane::new(socket, &Vec::from_iter((1..=shape.batch_records).map(message)).concat())?;
    let prefix = format!("PUB {stream} {id}.{number}.{}.fail", shape.batch_records);
    Ok(Lane {
        subscribes,
        fast: (mode == Mode::Fast).then_some(Fast { prefix, record, sent: 0, acked: 0 }),
        ..lane
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_acks_count_and_cumulative_ones_count_once() {
        let mut fast = Fast { prefix: String::new(), record: Vec::new(), sent: 9, acked: 0 };
        let mut count = |text: &str| acknowledged(text.as_bytes(), Some(&mut fast)).ok();
        assert_eq!(
            [3, 3, 7].map(|seq| count(&format!(r#"{{"type":"ack","seq":{seq}}}"#))),
            [3, 0, 4].map(Some)
        );
        assert_eq!(count(r#"{"stream":"s","seq":500,"count":8}"#), Some(1));
        assert_eq!([r#"{"type":"gap","seq":9}"#, r#"{"error":{},"seq":0}"#, "{"].map(count), [None; 3]);
    }
}

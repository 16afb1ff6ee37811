//! The frames of a forwarding link. Scope: values.

use std::sync::Arc;

use bytes::Bytes;
use felix_wire::client::{Duplicates, Records};
use felix_wire::id::{Generation, Incarnation, Offset, ShardIndex};
use felix_wire::limits::BATCH_RECORDS_MAX;
use felix_wire::peer::{Field, Malformed, Writer};
use felix_wire::peer_layout;

use crate::admin_messages::StreamName;
use crate::projection::lineage::Question;
use crate::projection::record::KEY_BYTES_MAX;
use crate::session::refusal::Refusal;
use crate::shard::request::{KeysPage, KeysRequest, ListedKey, Once, OnceBy, Reply, Request};

#[derive(Debug, PartialEq)]
pub(super) enum ToOwner {
    /// Defines the next binding. Number 0 drops all earlier ones.
    Bind {
        number: usize,
        binding: Binding,
    },
    Forward(Forward),
}

/// A client's token and the stream or cache that it is used on, sent once and then referred to by number.
#[derive(Debug, PartialEq)]
pub(super) struct Binding {
    pub token: Arc<str>,
    pub name: StreamName,
    pub incarnation: Incarnation,
    /// The shard count that the forwards were routed by.
    pub shards: u32,
}

#[derive(Debug, PartialEq)]
pub(super) struct Forward {
    pub id: usize,
    pub binding: usize,
    pub shard: ShardIndex,
    /// From the sender's routes. An owner with older routes waits for them.
    pub generation: Generation,
    pub work: Work,
}

/// The operation that a forward requests.
#[derive(Debug, PartialEq)]
pub(crate) enum Work {
    Publish {
        acked: bool,
        records: Records,
    },
    /// A publish whose repeated ids are left out.
    PublishOnce {
        acked: bool,
        records: Records,
    },
    /// A cache or counter request.
    Request(Request),
    /// A question of an added shard. Its binding has no token.
    Inquiry(Question),
}

#[derive(Debug, PartialEq)]
pub(super) enum FromOwner {
    Response {
        id: usize,
        response: Response,
    },
    /// The owner is shutting down. It answers what is in flight, and wants nothing more.
    Draining,
}

/// How a forward ended.
#[derive(Debug, PartialEq)]
pub(crate) enum Response {
    Published {
        base: Offset,
        logged: bool,
    },
    Reply(Reply),
    Deduplicated(Box<Duplicates>),
    Refused(Box<Refusal>),
    /// The shard has moved and the publish was not written. The sender sends it to the new owner.
    Moved,
}

impl Binding {
    /// Its share of the limit, including a fixed overhead.
    pub(crate) fn bytes(&self) -> usize {
        256 + self.token.len() + self.name.tenant.len() + self.name.namespace.len() + self.name.stream.len()
    }
}

impl Forward {
    fn is_valid(&self) -> bool {
        match &self.work {
            Work::Publish { records, .. } | Work::PublishOnce { records, .. } => {
                (1..=BATCH_RECORDS_MAX).contains(&records.count())
            }
            Work::Request(request) => key_of(request).is_none_or(|key| key.len() <= KEY_BYTES_MAX),
            Work::Inquiry(_) => true,
        }
    }
}

impl Work {
    /// The credit that it takes.
    pub(super) fn bytes(&self) -> u64 {
        match self {
            Work::Publish { records, .. } | Work::PublishOnce { records, .. } => records.encoded_len() as u64,
            Work::Request(request) => request.bytes() as u64,
            Work::Inquiry(question) => question.bytes() as u64,
        }
    }
}

/// The key of a request about one key.
pub(super) fn key_of(request: &Request) -> Option<&[u8]> {
    match request.inner() {
        Request::CacheGet { key }
        | Request::CachePut { key, .. }
        | Request::CacheDelete { key, .. }
        | Request::CounterAdd { key, .. }
        | Request::CounterDelete { key }
        | Request::CounterGet { key } => Some(key),
        _ => None,
    }
}

peer_layout!(enum ToOwner { 0 => Bind { number, binding }, 1 => Forward(forward) });
peer_layout!(struct Binding { token, name, incarnation, shards });
peer_layout!(struct StreamName { tenant, namespace, stream });
peer_layout!(struct Forward { id, binding, shard, generation, work } if Forward::is_valid);
peer_layout!(enum Work {
    0 => Publish { acked, records },
    1 => Request(request),
    2 => PublishOnce { acked, records },
    3 => Inquiry(question),
});
peer_layout!(enum Request {
    0 => CacheGet { key },
    1 => CachePut { key, ttl_ms, condition, value },
    2 => CacheDelete { key, condition },
    3 => CounterAdd { key, delta, number },
    4 => CounterGet { key },
    5 => Keys(request),
    6 => CounterDelete { key },
    7 => Once(once),
} except Request::Group(_) | Request::Lease(_) | Request::Stream(_));
peer_layout!(enum OnceBy { 0 => Tag(tag), 1 => Id(id) });
peer_layout!(struct KeysRequest { counters, prefix, from });

peer_layout!(enum FromOwner { 0 => Response { id, response }, 1 => Draining });
peer_layout!(enum Response {
    0 => Published { base, logged },
    1 => Reply(reply),
    2 => Refused(refusal),
    3 => Moved,
    4 => Deduplicated(duplicates),
});
peer_layout!(enum Reply {
    0 => Value { version, value },
    1 => Written,
    2 => Condition { applied, version },
    3 => Sum(sum),
    4 => Keys(page),
    5 => AddedBefore(sum),
    6 => Inquiry(reply),
} except _);
peer_layout!(struct KeysPage { keys, next });
peer_layout!(enum ListedKey { 0 => Version(version), 1 => Sum(sum) });

impl Field for Once {
    fn put(&self, out: &mut Writer) {
        self.by.put(out);
        self.write.put(out);
    }

    fn get(from: &mut Bytes) -> Result<Once, Malformed> {
        // Checking the kind of request before decoding it rules out nesting.
        match (OnceBy::get(from)?, from.first()) {
            (by @ OnceBy::Tag(_), Some(1 | 2)) | (by @ OnceBy::Id(_), Some(3)) => {
                Ok(Once { by, write: Field::get(from)? })
            }
            _ => Err(Malformed::Value("idempotent write")),
        }
    }
}

impl Field for Refusal {
    fn put(&self, out: &mut Writer) {
        self.code.put(out);
        self.retry.put(out);
        self.message.put(out);
        self.detail().and_then(|detail| detail.reason).put(out);
        self.retry_after_ms.put(out);
        self.number.put(out);
    }

    fn get(from: &mut Bytes) -> Result<Refusal, Malformed> {
        Ok(Refusal {
            code: Field::get(from)?,
            retry: Field::get(from)?,
            message: Field::get(from)?,
            relayed_reason: Field::get(from)?,
            retry_after_ms: Field::get(from)?,
            number: Field::get(from)?,
            ..Refusal::internal()
        })
    }
}

#[cfg(test)]
mod tests {
    use felix_wire::client::group::details::GroupOptions;
    use felix_wire::client::{Duplicate, Entry, WriteTag};
    use felix_wire::id::{ProducerId, Sequence};

    use super::*;
    use crate::logs::{NotWritten, NumberRefusal};
    use crate::peer::tests::decoders::fuzz;
    use crate::projection::cache::Condition;
    use crate::projection::dedup::Fingerprint;
    use crate::projection::lineage::{InquiryReply, KeyedRecord};

    #[test]
    fn forwards_survive_fuzzing() {
        let (key, condition) = (|| Bytes::from("key"), Condition::Version(Offset(3)));
        let tag = WriteTag { writer: std::num::NonZeroU64::MIN, sequence: 2, is_retry: true };
        let requests = [
            Request::CacheGet { key: key() },
            Request::CachePut { key: key(), value: "v".into(), ttl_ms: Some(9), condition },
            Request::CacheDelete { key: key(), condition: Condition::Absent },
            Request::CounterAdd { key: key(), delta: -4, number: Some((ProducerId(1), Sequence(2))) },
            Request::CounterGet { key: key() },
            Request::CacheDelete { key: key(), condition }.once(Some(OnceBy::Tag(tag))),
            Request::CounterAdd { key: key(), delta: 1, number: None }
                .once(Some(OnceBy::Id(Fingerprint([1, 2])))),
            Request::CounterDelete { key: key() },
            Request::Keys(Box::new(KeysRequest { counters: true, prefix: key(), from: Some((1, 2)) })),
        ];
        let forward = |work| {
            ToOwner::Forward(Forward {
                id: 1,
                binding: 2,
                shard: ShardIndex(3),
                generation: Generation(4),
                work,
            })
        };
        fuzz(&requests.map(Work::Request).map(forward));
        let questions = [
            Question::Ids { ids: vec![Fingerprint([1, 2])], below: 3 },
            Question::Unsettled { group: "g".into(), offsets: 1..2 },
            Question::Settled { group: "g".into(), offsets: vec![1, 2] },
            Question::Keys { offsets: 1..2, shard: 3, shards: 4 },
        ];
        fuzz(&questions.map(Work::Inquiry).map(forward));
        let name = StreamName { tenant: "t".into(), namespace: "n".into(), stream: "s".into() };
        let binding = Binding { token: "a.b.c".into(), name, incarnation: Incarnation(5), shards: 6 };
        let records = Records::from_payloads(["a", "", "bc"]);
        fuzz(&[ToOwner::Bind { number: 0, binding }, forward(Work::Publish { acked: true, records })]);
        let records = Records::from_entries([Entry { key: Some(b"k"), ..Entry::default() }]);
        fuzz(&[forward(Work::PublishOnce { acked: true, records: records.clone() })]);
        fuzz(&[forward(Work::Publish { acked: false, records })]);
    }

    #[test]
    fn responses_survive_fuzzing() {
        let version = Some(Offset(1));
        let keys = vec![([1].into(), ListedKey::Version(Offset(2))), ([2].into(), ListedKey::Sum(-1))];
        let gap = Refusal::not_written(NotWritten::Number(NumberRefusal::Gap { expected: Sequence(7) }));
        let responses = [
            Response::Published { base: Offset(8), logged: true },
            Response::Reply(Reply::Value { value: Some("v".into()), version }),
            Response::Reply(Reply::Written),
            Response::Reply(Reply::AddedBefore(-2)),
            Response::Deduplicated(Box::new(Duplicates {
                base: version,
                records: vec![Duplicate { index: 1, offset: version, earlier: None }],
            })),
            Response::Reply(Reply::Condition { applied: true, version }),
            Response::Reply(Reply::Sum(Some(-2))),
            Response::Reply(Reply::Keys(KeysPage { keys, next: Some((3, 4)) })),
            Response::Refused(Box::new(Refusal { relayed_reason: Some("moving".into()), ..gap })),
        ];
        fuzz(&responses.map(|response| FromOwner::Response { id: 1, response }));
        let replies = [
            InquiryReply::Ids { offsets: vec![Some(1), None], has_more: true },
            InquiryReply::Unsettled { options: GroupOptions::default(), ranges: vec![1..2, 3..4], next: 5 },
            InquiryReply::Settled(vec![1]),
            InquiryReply::Keys { records: vec![KeyedRecord { key: 1, at: 2 }], next: 3 },
        ];
        let responses = replies.map(|reply| Response::Reply(Reply::Inquiry(Box::new(reply))));
        fuzz(&responses.map(|response| FromOwner::Response { id: 1, response }));
        fuzz(&[FromOwner::Draining]);
    }
}

//! Measures the memory of an idle connection, and the cost of a request to an in-memory cache, in the way that
//! `cost` measures publishes.
//! In the count: everything that runs in a core, with QUIC and TLS. Not in it: the client and the network.

use felix_wire::client::{CacheGet, CachePut, Form};
use felix_wire::features::Features;

use super::forms::stream_of;
use super::*;
use crate::cost::instructions::{Counted, FLOOR, case, count, say};
use crate::cost::{held_bytes, is_alone, so_far};

/// The number of requests per write, and the number of writes.
const TOGETHER: u64 = 64;
const TIMES: u64 = 20;
/// Bytes of a value.
const VALUE_BYTES: usize = 256;
const KEYS: u64 = 256;

/// Each entry: whether the requests are puts, the most allocations per request, and the most instructions per request
/// (3 % above the measured count).
const CEILINGS: [(bool, f64, f64); 2] = [
    // Measured: 0.13 and 4,467.
    (false, 0.5, 4_600.0),
    // Measured: 1.17 and 4,382.
    (true, 1.5, 4_500.0),
];

fn request(puts: bool, number: u64) -> Message<'static> {
    let (tenant_id, namespace, cache) = (TENANT.into(), NAMESPACE.into(), "s".into());
    let (key, request_id) = (format!("key-{}", number % KEYS).into(), Some(RequestId(number + 1)));
    if puts {
        let (value, ttl_ms) = (vec![number as u8; VALUE_BYTES].into(), None);
        Message::CachePut(CachePut { tenant_id, namespace, cache, key, value, request_id, ttl_ms })
    } else {
        Message::CacheGet(CacheGet { tenant_id, namespace, cache, key, request_id })
    }
}

/// A connection on which all keys were written and read.
fn warm() -> (Pair, StreamId) {
    let mut pair = Pair::new(CoreLimits::default(), true);
    let (stream, _) = stream_of(&mut pair, Features::BINARY_MESSAGES, &["cache.read", "cache.write"]);
    for puts in [true, true, false] {
        send_requests(&mut pair, stream, puts, 2 * KEYS / TOGETHER);
    }
    (pair, stream)
}

fn send_requests(pair: &mut Pair, stream: StreamId, puts: bool, times: u64) {
    for time in 0..times {
        let mut out = BytesMut::new();
        for number in time * TOGETHER..(time + 1) * TOGETHER {
            request(puts, number).encode_frame_as(Form::Binary, &mut out);
        }
        pair.write(stream, &out);
        for _ in 0..TOGETHER {
            let reply = pair.next(stream).or_else(|| {
                pair.run(MS * 20);
                pair.next(stream)
            });
            assert!(reply.is_some(), "every request is answered");
        }
    }
}

/// Returns how many requests were answered. Callgrind finds this function by name.
#[inline(never)]
fn measured(pair: &mut Pair, stream: StreamId, puts: bool) -> u64 {
    send_requests(pair, stream, puts, TIMES);
    TIMES * TOGETHER
}

#[test]
fn a_request_allocates_no_more_than_its_ceiling() {
    if !is_alone("session::cost::a_request_allocates_no_more_than_its_ceiling") {
        return;
    }
    for (puts, max, _) in CEILINGS {
        let (mut pair, stream) = warm();
        let before = so_far().0;
        let requests = measured(&mut pair, stream, puts);
        let each = (so_far().0 - before) as f64 / requests as f64;
        println!("puts {puts}: {each:.2} allocations for each of {requests} requests");
        assert!(each <= max, "puts {puts}: {each:.2} allocations for a request, and not {max}");
    }
}

/// The most memory that both ends of an idle, authenticated connection may use: about 7 % above the measured value. The
/// client's half is larger, as it lets the broker open 1,024 streams. The value is 105,000 on processors that use ring, and
/// 101,000 on the others, because aws-lc allocates its keys where they are not counted.
const IDLE_BYTES_MAX: usize = 112_000;

#[test]
fn an_idle_connection_takes_no_more_memory_than_its_ceiling() {
    if !is_alone("session::cost::an_idle_connection_takes_no_more_memory_than_its_ceiling") {
        return;
    }
    let mut pair = Pair::new(CoreLimits::default(), true);
    let (token, tls) = (token("p", &BOTH), Arc::clone(&Credentials::get().client));
    let connect = |pair: &mut Pair, count: usize| {
        let before = held_bytes();
        for _ in 0..count {
            pair.conn = pair.quic.connect(pair.now, Arc::clone(&tls), addr(1), "localhost", None).unwrap();
            pair.run(MS * 10);
            assert!(pair.closed.is_none());
            pair.authed(&token);
            // Streams have the same numbers on each connection.
            pair.inbox.clear();
        }
        pair.run(MS * 5_000);
        (held_bytes() - before) / count
    };
    connect(&mut pair, 28);
    let each = connect(&mut pair, 100);
    println!("{each} B for an idle connection");
    assert!((IDLE_BYTES_MAX / 4 * 3..=IDLE_BYTES_MAX).contains(&each), "{each} B, and not {IDLE_BYTES_MAX}");
}

mod slow {
    use super::*;

    #[test]
    fn a_request_takes_no_more_instructions_than_its_ceiling() {
        if let Some(case) = case() {
            let (mut pair, stream) = warm();
            return say(&[measured(&mut pair, stream, CEILINGS[case].0)]);
        }
        let mut wrong = Vec::new();
        for (case, (puts, _, max)) in CEILINGS.into_iter().enumerate() {
            let name = "session::cost::slow::a_request_takes_no_more_instructions_than_its_ceiling";
            let Counted { instructions, counts: [requests] } = count(name, case);
            let each = instructions as f64 / requests as f64;
            println!("puts {puts}: {each:.0} instructions for each of {requests} requests");
            if !(max * FLOOR..=max).contains(&each) {
                wrong.push(format!(
                    "puts {puts}: {each:.0} instructions, and not {:.0} to {max:.0}",
                    max * FLOOR
                ));
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}; the bounds are those of the profile ci");
    }
}

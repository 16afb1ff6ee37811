//! Lists the keys and counters of a cache. Scope: functions of a session.
//! Invariants: listing requires permission to read every key that starts with the prefix.
//! Not here: which keys there are (`shard::cache::list`), where a request goes (`turn::pending`).

use bytes::Bytes;
use felix_control::Action as Right;
use felix_wire::client::{KeyList, KeyListPage, KeyPlace, KeyView, Message};
use felix_wire::id::RequestId;

use super::cache::ReplyFormat;
use super::log::LogReplyFormat;
use super::refusal::Refusal;
use super::stream::Stream;
use super::{Cx, queue_request, write_error};
use crate::access::Principal;
use crate::projection::cache::versions::Versions;
use crate::route::{Placing, place_or_forward};
use crate::shard::request::{KeysPage, KeysRequest, ListedKey, Request};

/// Queues or refuses the request.
pub(super) fn key_list(stream: &mut Stream, principal: &Principal, m: &KeyList<'_>, cx: &mut Cx<'_>) {
    if stream.can_reply()
        && let Err(refusal) = hand_on(stream, principal, m, cx)
    {
        write_error(stream, &refusal);
    }
}

fn hand_on(
    stream: &mut Stream,
    principal: &Principal,
    m: &KeyList<'_>,
    cx: &mut Cx<'_>,
) -> Result<(), Refusal> {
    let (name, prefix) = ((&*m.tenant_id, &*m.namespace, &*m.cache), m.prefix.as_bytes());
    let granted = principal.cache_prefix(Right::CacheRead, name, prefix, ()).map_err(Refusal::forbidden)?;
    let route = cx.routes.cache(name, cx.scratch).ok_or_else(|| Refusal::no_cache(cx.routes))?;
    let placed = place_or_forward(route, Placing::Shard(m.shard), &cx.routes.cluster)
        .map_err(|error| Refusal::from_route(&error))?;
    let from = m.from.map(|place| (place.life, place.slot));
    let shard_request = KeysRequest { counters: m.counters, prefix: Bytes::copy_from_slice(prefix), from };
    let shard_request = Request::Keys(Box::new(shard_request));
    let format = ReplyFormat::Log(LogReplyFormat::keys(m.request_id, cx.routes.cluster.versions(route.uid)));
    queue_request(stream, granted.map(|()| placed), shard_request, format, cx);
    Ok(())
}

/// Builds the response from a page of keys.
pub(super) fn listed(page: &KeysPage, versions: Versions, request_id: RequestId) -> Message<'_> {
    let view = |(key, listed): &(Box<[u8]>, ListedKey)| {
        let (version, sum) = match listed {
            ListedKey::Version(version) => (Some(versions.of(*version).0), None),
            ListedKey::Sum(sum) => (None, Some(*sum)),
        };
        // Clients send keys as text, so this conversion loses nothing.
        KeyView { key: String::from_utf8_lossy(key).into_owned().into(), version, sum }
    };
    let keys = page.keys.iter().map(view).collect();
    let next = page.next.map(|(life, slot)| KeyPlace { life, slot });
    Message::KeyListPage(KeyListPage { keys, next, request_id })
}

//! Moves live shards between cores. Scope: part of [`Core`].
//! Invariants: a core's messages reach the shard in order, and so do the shard's replies, across both of its cores.
//!
//! 1. On `Hold`, every core keeps its messages for the shard back, and sends the old core `Held`.
//! 2. With all of those, the old core has had every earlier message. It packs the shard and sends every core `Left`.
//! 3. Each core then has every earlier reply, and reports `Flushed`. The admin thread changes the routes, which moves the logs.
//! 4. On `Send`, the parcel goes to the new core. Once that has the routes and the logs, it sends every core `Arrived`.
//! 5. Each core sends what it has kept back, as soon as it has those routes too.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use felix_runtime::clock::Tick;
use felix_wire::id::CoreId;

use super::Core;
use crate::admin_messages::{FromCore, MoveId, MoveOrder, MoveReport};
use crate::host::{Packing, Parcel};
use crate::route::Place;
use crate::turn::context::{Hold, Mail, MoveMail};

/// How long a shard waits for the disk before it stays where it is.
const PACK_WAIT: Duration = Duration::from_secs(1);
/// How long it waits for its logs on the new core before it is closed.
const UNPACK_WAIT: Duration = Duration::from_secs(10);

/// The moves in which this core is the old or the new one.
#[derive(Default)]
pub(super) struct Moves {
    departures: BTreeMap<MoveId, Departure>,
    arrivals: Vec<Arrival>,
    pub reports: VecDeque<FromCore>,
}

enum Departure {
    /// The number of cores that have sent `Held`.
    Holding(u16),
    Packing {
        until: Tick,
    },
    /// `None` if the shard stays.
    Packed(Option<Box<Parcel>>),
}

struct Arrival {
    id: MoveId,
    parcel: Option<Box<Parcel>>,
    routes_version: u64,
    until: Tick,
}

impl Moves {
    pub(crate) fn is_idle(&self) -> bool {
        self.departures.is_empty() && self.arrivals.is_empty()
    }
}

impl Core {
    pub(super) fn handle_move_order(&mut self, id: MoveId, order: MoveOrder) {
        match order {
            MoveOrder::Hold { from } => {
                // The previous move's hold may still be waiting for its `Arrived`.
                let queue = self.cx.holds.remove(&id.shard).map(|hold| hold.queue).unwrap_or_default();
                self.cx.holds.insert(id.shard, Hold { serial: id.serial, queue, ends_at_version: None });
                self.cx.has_moved = true;
                self.cx.hosts.set_frozen(id.shard, true);
                self.send_move(from, id, MoveMail::Held);
            }
            MoveOrder::Send { to, routes_version } => {
                if let Some(Departure::Packed(parcel)) = self.moves.departures.remove(&id) {
                    self.send_move(to, id, MoveMail::Parcel { parcel, routes_version });
                }
            }
        }
    }

    pub(super) fn handle_move_mail(&mut self, id: MoveId, mail: MoveMail) {
        let env = &self.cx.env;
        match mail {
            MoveMail::Held => {
                let departure = self.moves.departures.entry(id).or_insert(Departure::Holding(0));
                if let Departure::Holding(count) = *departure {
                    *departure = match count + 1 {
                        count if count < env.cores => Departure::Holding(count),
                        _ => Departure::Packing { until: env.now + PACK_WAIT },
                    };
                }
            }
            MoveMail::Left { stays } => {
                self.moves.reports.push_back(FromCore::Move(id, MoveReport::Flushed { stays }))
            }
            MoveMail::Parcel { parcel, routes_version } => {
                self.moves.arrivals.push(Arrival {
                    id,
                    parcel,
                    routes_version,
                    until: env.now + UNPACK_WAIT,
                });
            }
            MoveMail::Arrived { routes_version } => {
                if let Some(hold) = self.cx.holds.get_mut(&id.shard).filter(|hold| hold.serial == id.serial) {
                    hold.ends_at_version = Some(routes_version);
                }
            }
        }
    }

    /// Takes the steps that are possible. Call it when the shards have sent everything.
    #[inline(never)]
    pub(super) fn advance_moves(&mut self) {
        self.pack();
        let unpacked = self.unpack();
        let (version, cx) = (self.cx.env.routes.version, &mut self.cx);
        let ended =
            cx.holds.extract_if(.., |_, hold| hold.ends_at_version.is_some_and(|needed| needed <= version));
        let ended: Vec<_> = ended.collect();
        ended.iter().for_each(|(shard, _)| cx.hosts.set_frozen(*shard, false));
        if unpacked
            || ended.iter().any(|(shard, _)| cx.env.routes.core_of(*shard, cx.env.cores) == Some(cx.env.core))
        {
            cx.hosts.apply_routes(&cx.env);
        }
        if !ended.is_empty() {
            for (core, message) in ended.into_iter().flat_map(|(_, hold)| hold.queue) {
                cx.send(&Place::new(message.shard, core, message.generation), message.what);
            }
            self.reroute();
        }
        self.flush_shards();
    }

    fn pack(&mut self) {
        let mut left = Vec::new();
        for (id, departure) in &mut self.moves.departures {
            let Departure::Packing { until } = *departure else { continue };
            let parcel = match self.cx.hosts.pack(id.shard, &self.cx.env) {
                Packing::Done(parcel) => Some(parcel),
                Packing::Waiting if self.cx.env.now < until => continue,
                Packing::Waiting | Packing::Impossible => None,
            };
            if parcel.is_none() {
                self.cx.hosts.stay(id.shard, &self.cx.env);
            }
            left.push((*id, parcel.is_none()));
            *departure = Departure::Packed(parcel);
        }
        for (id, stays) in left {
            self.broadcast_move(id, || MoveMail::Left { stays });
        }
    }

    fn unpack(&mut self) -> bool {
        let (env, hosts) = (&self.cx.env, &self.cx.hosts);
        let is_ready = |arrival: &mut Arrival| {
            let lacks_logs = |parcel: &Parcel| !hosts.has_logs_of(parcel) && !parcel.is_obsolete(env);
            let awaits_logs = arrival.parcel.as_deref().is_some_and(lacks_logs)
                && env.routes.owner(arrival.id.shard).is_some()
                && env.now < arrival.until;
            env.routes.version >= arrival.routes_version && !awaits_logs
        };
        let ready: Vec<_> = self.moves.arrivals.extract_if(.., is_ready).collect();
        let any = !ready.is_empty();
        for Arrival { id, parcel, routes_version, .. } in ready {
            parcel.into_iter().for_each(|parcel| self.cx.hosts.unpack(*parcel, &self.cx.env));
            self.broadcast_move(id, || MoveMail::Arrived { routes_version });
            self.moves.reports.push_back(FromCore::Move(id, MoveReport::Arrived));
        }
        any
    }

    fn broadcast_move(&mut self, id: MoveId, mail: impl Fn() -> MoveMail) {
        (0..self.cx.env.cores).for_each(|core| self.send_move(CoreId(core), id, mail()));
    }

    fn send_move(&mut self, to: CoreId, id: MoveId, mail: MoveMail) {
        match to == self.cx.env.core {
            true => self.handle_move_mail(id, mail),
            false => self.cx.post(to, Mail::Move(id, mail)),
        }
    }
}

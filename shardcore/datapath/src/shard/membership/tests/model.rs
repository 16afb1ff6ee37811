//! Checks the invariants at every step while members join, leave, crash and lose messages.

use felix_runtime::sim::SimRng;

use super::*;

const SHARDS: u32 = 12;
const MEMBERS: u64 = 6;

/// A member's own view: its leases end one term after it sent the request that got a reply.
#[derive(Debug, Default)]
struct Client {
    name: String,
    instance: u64,
    alive: bool,
    view: Option<LeasesView>,
    /// By shard: the lease, and when it ends.
    holds: BTreeMap<u32, (LeaseId, Tick)>,
    giving_back: BTreeMap<u32, Tick>,
    released: Vec<ShardLease>,
    /// The latest request. Replies to earlier ones are ignored.
    requested: Option<(u64, Tick, Vec<ShardLease>)>,
    next: Tick,
}

/// A message in flight.
enum Sent {
    Request { client: usize, number: u64, what: LeaseWhat },
    InquiryReply { client: usize, number: u64, reply: Reply },
}

struct Model {
    rng: SimRng,
    core: TestLeases,
    clients: Vec<Client>,
    under_way: Vec<(Tick, Sent)>,
    /// The client and number of each request at the broker.
    at_broker: BTreeMap<u64, (usize, u64)>,
    numbers: u64,
    calm: bool,
    /// Each shard's latest lease and its holder.
    newest: BTreeMap<u32, (LeaseId, usize)>,
    moves: usize,
}

impl Model {
    fn new(seed: u64) -> Model {
        let clients = (0..MEMBERS).map(|at| Client { name: format!("m{at}"), ..Client::default() });
        Model {
            rng: SimRng::new(seed),
            core: TestLeases::new(SHARDS),
            clients: clients.collect(),
            under_way: Vec::new(),
            at_broker: BTreeMap::new(),
            numbers: 0,
            calm: false,
            newest: BTreeMap::new(),
            moves: 0,
        }
    }

    fn chance(&mut self, of: u64) -> bool {
        !self.calm && self.rng.below(of) == 0
    }

    fn post(&mut self, sent: Sent) {
        if self.chance(8) {
            return;
        }
        let late = if self.chance(20) { TERM * 2 } else { SECOND / 5 };
        let after = Duration::from_millis(self.rng.below(late.as_millis() as u64) + 1);
        self.under_way.push((self.core.now + after, sent));
    }

    /// A client sends its next request.
    fn speak(&mut self, at: usize) {
        let now = self.core.now;
        self.numbers += 1;
        let number = self.numbers;
        let client = &mut self.clients[at];
        let done: Vec<u32> =
            client.giving_back.iter().filter(|(_, when)| **when <= now).map(|(shard, _)| *shard).collect();
        for shard in done {
            client.giving_back.remove(&shard);
            if let Some((lease, _)) = client.holds.remove(&shard) {
                client.released.push(ShardLease { shard: ShardIndex(shard), lease });
            }
        }
        let releases = client.released.clone();
        let what = match &client.view {
            None => join(&client.name, client.instance),
            Some(view) => LeaseWhat::Heartbeat(Heartbeat {
                name: name(&client.name),
                session: view.session,
                released: releases.clone(),
                seen: Some(view.version),
                wait: TERM / 3,
            }),
        };
        client.requested = Some((number, now, releases));
        client.next = now + TERM * 2 / 3;
        self.post(Sent::Request { client: at, number, what });
    }

    fn heard(&mut self, at: usize, number: u64, reply: Reply) {
        let now = self.core.now;
        let pause = Duration::from_millis(self.rng.below(if self.calm { 100 } else { 6_000 }));
        let client = &mut self.clients[at];
        if !client.alive || client.requested.as_ref().is_none_or(|(requested, ..)| *requested != number) {
            return;
        }
        let Some((_, requested, releases)) = client.requested.take() else { return };
        client.next = now;
        let view = match reply {
            Reply::Leases(view) => *view,
            Reply::Refused(RequestRefused::Lease(why)) => {
                // A late request from an earlier instance replaces its successor, which then starts over.
                let again = u64::from(why == LeaseRefused::MemberReplaced);
                let (name, instance) = (client.name.clone(), client.instance + again);
                *client = Client { name, instance, alive: true, next: now, ..Client::default() };
                return;
            }
            other => panic!("{other:?}"),
        };
        client.released.retain(|lease| !releases.contains(lease));
        client.holds.retain(|shard, (lease, _)| {
            view.leases.iter().any(|of| of.shard.0 == *shard && of.lease == *lease)
        });
        let holds = &client.holds;
        client.giving_back.retain(|shard, _| holds.contains_key(shard));
        for of in &view.leases {
            let shard = of.shard.0;
            match client.holds.get_mut(&shard) {
                Some((_, ends)) if !of.give_back => *ends = (*ends).max(requested + TERM),
                Some(_) => {
                    client.giving_back.entry(shard).or_insert(now + pause);
                }
                None if client.released.contains(&named(of)) => {}
                None if of.give_back => client.released.push(named(of)),
                None => {
                    client.holds.insert(shard, (of.lease, requested + TERM));
                    let before = self.newest.insert(shard, (of.lease, at));
                    assert!(before.is_none_or(|(lease, _)| lease < of.lease), "leases of a shard grow");
                    self.moves += usize::from(before.is_some_and(|(_, whose)| whose != at));
                }
            }
        }
        client.view = Some(view);
    }

    fn churn(&mut self) {
        let at = self.rng.below(MEMBERS) as usize;
        let now = self.core.now;
        let client = &mut self.clients[at];
        let name = client.name.clone();
        match (client.alive, self.rng.below(3)) {
            (false, _) => {
                let instance = client.instance + 1;
                *client = Client { name, instance, alive: true, next: now, ..Client::default() };
            }
            (true, 0) => {
                let session = client.view.as_ref().map(|view| view.session);
                *client = Client { instance: client.instance, name: name.clone(), ..Client::default() };
                if let Some(session) = session {
                    self.numbers += 1;
                    let what = LeaseWhat::Leave { name: super::name(&name), session };
                    self.post(Sent::Request { client: at, number: self.numbers, what });
                }
            }
            // The client crashes without leaving.
            (true, 1) => *client = Client { instance: client.instance, name, ..Client::default() },
            (true, _) => {}
        }
    }

    fn step(&mut self) {
        self.core.pass(Duration::from_millis(10));
        let now = self.core.now;
        if self.chance(150) {
            self.churn();
        }
        let due: Vec<usize> = (0..self.under_way.len()).filter(|at| self.under_way[*at].0 <= now).collect();
        let due: Vec<Sent> = due.into_iter().rev().map(|at| self.under_way.swap_remove(at).1).collect();
        for sent in due {
            match sent {
                Sent::Request { client, number, what } => {
                    let token = self.core.send(what);
                    self.at_broker.insert(token, (client, number));
                }
                Sent::InquiryReply { client, number, reply } => self.heard(client, number, reply),
            }
        }
        for (token, reply) in std::mem::take(&mut self.core.replies) {
            let (client, number) = self.at_broker.remove(&token).expect("a request was sent");
            self.post(Sent::InquiryReply { client, number, reply });
        }
        for at in 0..self.clients.len() {
            let client = &mut self.clients[at];
            let over = client.holds.iter().filter(|(_, (_, ends))| *ends <= now);
            let over: Vec<(u32, LeaseId)> = over.map(|(shard, (lease, _))| (*shard, *lease)).collect();
            for (shard, lease) in over {
                client.holds.remove(&shard);
                client.released.push(ShardLease { shard: ShardIndex(shard), lease });
            }
            let holds = &client.holds;
            client.giving_back.retain(|shard, _| holds.contains_key(shard));
            let gives = client.giving_back.values().any(|when| *when <= now);
            if client.alive && (client.next <= now || gives) {
                self.speak(at);
            }
        }
        self.check();
    }

    /// No two clients believe that they hold the same shard.
    fn check(&self) {
        let mut holders: BTreeMap<u32, &str> = BTreeMap::new();
        for client in self.clients.iter().filter(|client| client.alive) {
            for shard in client.holds.keys() {
                if let Some(other) = holders.insert(*shard, &client.name) {
                    panic!("shard {shard} is held by {other} and {}", client.name);
                }
            }
        }
    }

    /// After a quiet term, all shards are assigned evenly.
    fn settle(&mut self) {
        self.calm = true;
        // Drop the messages with long delays.
        self.under_way.retain(|(at, _)| *at <= self.core.now + SECOND);
        for _ in 0..(TERM + 3 * SECOND).as_millis() / 10 {
            self.step();
        }
        let alive: Vec<&Client> = self.clients.iter().filter(|client| client.alive).collect();
        let counts: Vec<usize> = alive.iter().map(|client| client.holds.len()).collect();
        if alive.is_empty() {
            self.calm = false;
            return assert_eq!(self.core.leases.counts(), (0, 0));
        }
        assert_eq!(counts.iter().sum::<usize>(), SHARDS as usize, "every shard is held");
        let (most, fewest) = (counts.iter().max(), counts.iter().min());
        assert!(most.zip(fewest).is_some_and(|(most, fewest)| most - fewest <= 1), "evenly: {counts:?}");
        assert!(alive.iter().all(|client| client.giving_back.is_empty()), "nothing moves any more");
        let moves = self.moves;
        for _ in 0..TERM.as_millis() / 5 {
            self.step();
        }
        assert_eq!(self.moves, moves, "and it stays so");
        self.calm = false;
    }
}

#[test]
fn whatever_is_lost_no_shard_has_two_holders_and_all_are_held_evenly_a_term_after_the_last_change() {
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok());
    let seeds = seed.map_or(1..41, |seed| seed..seed + 1);
    let mut moves = 0;
    for seed in seeds {
        println!("SEED={seed}");
        let mut model = Model::new(seed);
        for _ in 0..4 {
            for _ in 0..3_000 {
                model.step();
            }
            model.settle();
        }
        moves += model.moves;
    }
    assert!(moves > 100, "shards have moved");
}

//! Publishes to live subscribers, as fast as they read or at a fixed rate. Scope: one run.
//! Invariants: the run ends only once every record is acknowledged and has reached every subscriber; at a fixed rate,
//! latency counts from when a record was due, less the resolution of the timer.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use felix_runtime::Tick;
use futures::future::try_join_all;
use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, sleep_until};

use super::{Ack, Client, Result, Run, WRONG_RECORD};
use crate::load::DRAIN_DEADLINE;
use crate::load::window::Window;
use crate::measure::{Load, Pauses, ReadReport};

/// The publisher stays within about this many bytes of the slowest subscriber, which would otherwise end up replaying.
const LEAD_BYTES: u32 = 6 << 20;
/// Tokio's timers may be this late on an idle machine.
const TIMER_RESOLUTION: Duration = Duration::from_millis(2);
/// A timer that is later than this shows that the thread could not run.
const PAUSE_MIN: Duration = Duration::from_millis(4);

/// A record whose ack or deliveries may be outstanding.
#[derive(Clone, Copy)]
struct Slot {
    sent_at: Tick,
    outstanding: u32,
}

struct Live<'a> {
    run: &'a Run<'a>,
    window: RefCell<Window>,
    /// Indexed by record number, modulo their count.
    slots: Vec<Cell<Slot>>,
    slot_freed: Notify,
    delivered: Cell<u64>,
    pauses: Cell<Pauses>,
}

pub(super) async fn measure<C: Client>(run: &Run<'_>, client: &C) -> Result<Load> {
    let (shape, mut subscriptions) = (&run.plan.shape, Vec::new());
    for _ in 0..shape.subscribers {
        subscriptions.push(client.subscribe().await?);
    }
    let slots = (LEAD_BYTES / shape.record_bytes.max(128)).max(2) as usize;
    let live = Live {
        run,
        window: run.new_window(),
        slots: vec![Cell::new(Slot { sent_at: Tick::ZERO, outstanding: 0 }); slots],
        slot_freed: Notify::new(),
        delivered: Cell::new(0),
        pauses: Cell::default(),
    };
    let (acks, queued) = mpsc::unbounded_channel();
    let overdue = async {
        run.time(&live.window).await;
        sleep(DRAIN_DEADLINE).await;
    };
    let reading = try_join_all(subscriptions.into_iter().map(|subscription| live.read::<C>(subscription)));
    let sent = tokio::select! {
        sent = live.publish(client, acks) => sent?,
        Err(error) = live.count_acks(queued) => return Err(error),
        Err(error) = reading => return Err(error),
        () = overdue => return Err("some records were never acknowledged or delivered".into()),
    };
    let mut load = run.result(&live.window.borrow(), sent)?;
    load.outcome.pauses = shape.rate.map(|_| live.pauses.get());
    load.outcome.read = (shape.subscribers > 0).then(|| ReadReport {
        expected_records: sent * u64::from(shape.subscribers),
        delivered_records: live.delivered.get(),
        missing_records: 0,
        repeated_records: 0,
        ended: 0,
        delivery_latency: load.histograms.delivery.summary(),
    });
    Ok(load)
}

impl Live<'_> {
    /// Returns the number of records, once all have arrived.
    async fn publish(&self, client: &impl Client, acks: mpsc::UnboundedSender<Ack>) -> Result<u64> {
        let (clock, shape) = (&self.run.clock, &self.run.plan.shape);
        let (began, mut number) = (clock.now(), 0);
        while self.window.borrow().measured().is_none() {
            self.wait_until_free(self.slot(number)).await;
            let sent_at = match shape.rate {
                Some(rate) => {
                    self.wait_until(began + Duration::try_from_secs_f64(number as f64 / rate)?).await
                }
                None => clock.now(),
            };
            self.slot(number).set(Slot { sent_at, outstanding: 1 + shape.subscribers });
            drop(acks.send(client.send(number).await?));
            number += 1;
        }
        for slot in &self.slots {
            self.wait_until_free(slot).await;
        }
        Ok(number)
    }

    /// Returns the time that the record's latency counts from.
    async fn wait_until(&self, due: Tick) -> Tick {
        let clock = &self.run.clock;
        if clock.now() < due {
            sleep_until(clock.instant(due).into()).await;
            let late = clock.now().saturating_since(due);
            if late > PAUSE_MIN && self.window.borrow().is_open() {
                let (Pauses { count, total_ms, longest_ms }, ms) =
                    (self.pauses.get(), late.as_secs_f64() * 1e3);
                self.pauses.set(Pauses {
                    count: count + 1,
                    total_ms: total_ms + ms,
                    longest_ms: longest_ms.max(ms),
                });
            }
        }
        clock.now().min(due + TIMER_RESOLUTION)
    }

    async fn count_acks(&self, mut acks: mpsc::UnboundedReceiver<Ack>) -> Result<()> {
        let mut number = 0;
        while let Some(ack) = acks.recv().await {
            ack.await?;
            self.window
                .borrow_mut()
                .count(self.run.records.payload(number).len() as u64, self.arrived(number));
            number += 1;
        }
        Ok(())
    }

    async fn read<C: Client>(&self, subscription: C::Subscription) -> Result<()> {
        let mut check = self.run.records.checker();
        let count = |key: &[u8], payload: &[u8]| {
            let (latency, mut window) =
                (self.arrived(check(key, payload).ok_or(WRONG_RECORD)?), self.window.borrow_mut());
            if window.is_open() {
                window.latencies.delivery.record(latency);
            }
            self.delivered.update(|records| records + 1);
            Ok(true)
        };
        C::read(subscription, count).await
    }

    /// Counts an ack or a delivery, and returns its latency.
    fn arrived(&self, number: u64) -> Duration {
        let Slot { sent_at, outstanding } = self.slot(number).get();
        self.slot(number).set(Slot { sent_at, outstanding: outstanding.saturating_sub(1) });
        if outstanding == 1 {
            self.slot_freed.notify_one();
        }
        self.run.clock.now().saturating_since(sent_at)
    }

    async fn wait_until_free(&self, slot: &Cell<Slot>) {
        while slot.get().outstanding > 0 {
            self.slot_freed.notified().await;
        }
    }

    fn slot(&self, number: u64) -> &Cell<Slot> {
        &self.slots[(number % self.slots.len() as u64) as usize]
    }
}

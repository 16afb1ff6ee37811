//! An application's operations through the Rust SDK. Scope: one run.

use felix_sdk::{BatchLimits, Group, GroupSettings, Publisher, Record, Settle, Start, Subscription};
use futures::StreamExt;
use tokio::sync::mpsc;

use super::{Ack, Client, ENDED, Result, Run};
use crate::load::sdk::connect;
use crate::shape::Kind;

/// The most records that are acknowledged together, as in `felix group poll --ack`.
const ACKS_MAX: usize = 256;

pub(super) struct Felix<'a> {
    run: &'a Run<'a>,
    /// One for each connection. A key always uses the same.
    publishers: Vec<Publisher>,
}

impl<'a> Felix<'a> {
    pub(crate) async fn open(run: &'a Run<'a>) -> Result<Felix<'a>> {
        let (target, mut publishers) = (&run.plan.target, Vec::new());
        let batch =
            if run.settings.unbatched { BatchLimits::one_send_per_frame() } else { BatchLimits::default() };
        for _ in 0..run.plan.shape.connections {
            publishers
                .push(connect(target).await?.publisher(target.stream.as_str()).batch(batch).open().await?);
        }
        Ok(Felix { run, publishers })
    }

    async fn work(&self, group: &Group, mut each: impl FnMut(usize) -> bool) -> Result<()> {
        let (handled, mut sizes) = mpsc::unbounded_channel();
        let handler = move |delivery: felix_sdk::Delivery| {
            let _ = handled.send(delivery.payload.len());
            async { Settle::Ack }
        };
        let worker = group.worker().concurrency(self.run.plan.shape.inflight as usize);
        // A graceful stop would spend the window waiting for the polls in flight.
        tokio::select! {
            ended = worker.run(handler, std::future::pending()) => Err(ended.map_or_else(Into::into, |_| ENDED.into())),
            () = async { while sizes.recv().await.is_some_and(&mut each) {} } => Ok(()),
        }
    }
}

impl Client for Felix<'_> {
    type Subscription = Subscription;

    async fn send(&self, number: u64) -> Result<Ack> {
        let records = &self.run.records;
        let mut record = Record::new(records.payload(number).clone()).key(records.key(number).clone());
        if self.run.plan.shape.ids {
            record = record.id(number.to_string());
        }
        let receipt =
            self.publishers[records.key_index(number) % self.publishers.len()].send_record(&record).await?;
        Ok(Box::pin(async { Ok(receipt.await.map(drop)?) }))
    }

    async fn subscribe(&self) -> Result<Subscription> {
        let target = &self.run.plan.target;
        Ok(connect(target).await?.subscribe(target.stream.as_str()).from(Start::Earliest).open().await?)
    }

    async fn read(
        mut subscription: Subscription,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<bool>,
    ) -> Result<()> {
        loop {
            let event = subscription.next().await.ok_or(ENDED)??;
            if !each(subscription.entry_of(&event).key.unwrap_or_default(), &event.payload)? {
                return Ok(());
            }
        }
    }

    async fn consume(&self, group: &str, mut each: impl FnMut(usize) -> bool) -> Result<()> {
        let target = &self.run.plan.target;
        let group = connect(target).await?.group(target.stream.as_str(), group)?;
        if self.run.settings.ordered {
            group.configure(GroupSettings::default().ordered(true)).await?;
        }
        if self.run.kind == Kind::Worker {
            return self.work(&group, each).await;
        }
        let mut chunks = group.deliveries().open().await?.ready_chunks(ACKS_MAX);
        loop {
            let deliveries: Vec<_> =
                chunks.next().await.ok_or(ENDED)?.into_iter().collect::<Result<_, _>>()?;
            let claims = Vec::from_iter(deliveries.iter().map(|delivery| delivery.claim));
            group.ack_all(&claims).await.into_iter().collect::<Result<(), _>>()?;
            if !deliveries.iter().all(|delivery| each(delivery.payload.len())) {
                return Ok(());
            }
        }
    }
}

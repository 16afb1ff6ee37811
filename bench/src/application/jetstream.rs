//! An application's operations through the official JetStream client. Scope: one run.
//! Each shard is a stream, and each key a subject. Queues wait for the server to confirm every ack, as Felix's do.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_nats::ConnectOptions;
use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::consumer::pull::{self, MessagesErrorKind};
use async_nats::jetstream::context::ContextBuilder;
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::Config;
use async_nats::jetstream::{Context, Message};
use felix_runtime::quic::client_tls;
use futures::future::try_join_all;
use futures::stream::{SelectAll, iter, once, select_all};
use futures::{Stream, StreamExt, TryStreamExt};
use tokio::sync::Semaphore;

use super::{Ack, Client, ENDED, Result, Run};
use crate::shape::Kind;

/// Long enough for a new cluster to elect its leaders.
const DEADLINE: Duration = Duration::from_secs(60);
/// A cluster that has no leader yet ignores requests.
const CREATE_TIMEOUT: Duration = Duration::from_secs(2);
/// Publishes, or acks of a queue, in flight. More would only queue behind the server's syncs.
const IN_FLIGHT_MAX: usize = 1_024;

pub(super) struct JetStream<'a> {
    run: &'a Run<'a>,
    publishers: Vec<Context>,
    in_flight: Arc<Semaphore>,
}

impl<'a> JetStream<'a> {
    pub(crate) async fn open(run: &'a Run<'a>) -> Result<JetStream<'a>> {
        let publishers = try_join_all((0..run.plan.shape.connections).map(|_| connect(run))).await?;
        let client = JetStream { run, publishers, in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX)) };
        for stream in client.streams() {
            client.create(stream).await?;
        }
        Ok(client)
    }

    fn streams(&self) -> impl Iterator<Item = String> {
        (0..self.run.plan.shape.shards).map(|shard| format!("{}-{shard}", self.run.plan.target.stream))
    }

    async fn create(&self, name: String) -> Result<()> {
        let (subjects, num_replicas) = (vec![format!("{name}.*")], self.run.replicas as usize);
        let config = Config { name, subjects, num_replicas, ..Config::default() };
        let (mut context, began) = (self.publishers[0].clone(), Instant::now());
        context.set_timeout(CREATE_TIMEOUT);
        while let Err(error) = context.create_stream(config.clone()).await {
            if began.elapsed() > DEADLINE {
                return Err(error.into());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }
}

async fn connect(run: &Run<'_>) -> Result<Context> {
    let target = &run.plan.target;
    let options =
        ConnectOptions::with_token(target.token.clone()).tls_client_config(client_tls(&target.roots, &[])?);
    let client = options.request_timeout(Some(DEADLINE)).connect(target.address.to_string()).await?;
    Ok(ContextBuilder::new().timeout(DEADLINE).ack_timeout(DEADLINE).build(client))
}

/// A replicated consumer may not respond just after it was created, and the library does not repeat that pull.
async fn messages(consumer: PullConsumer) -> Result<impl Stream<Item = Result<Message>>> {
    let began = Instant::now();
    loop {
        let mut messages = consumer.messages().await?;
        match messages.next().await {
            Some(Err(error))
                if error.kind() == MessagesErrorKind::NoResponders && began.elapsed() < DEADLINE =>
            {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            first => return Ok(iter(first).chain(messages).err_into()),
        }
    }
}

impl Client for JetStream<'_> {
    type Subscription = SelectAll<pull::Ordered>;

    async fn send(&self, number: u64) -> Result<Ack> {
        let (Run { plan, records, .. }, slot) = (self.run, self.in_flight.clone().acquire_owned().await?);
        let key = records.key_index(number);
        let subject = format!("{}-{}.{key}", plan.target.stream, key % plan.shape.shards as usize);
        let mut message = PublishMessage::build().payload(records.payload(number).clone());
        if plan.shape.ids {
            message = message.message_id(number.to_string());
        }
        let ack = self.publishers[key % self.publishers.len()].send_publish(subject, message).await?;
        // The ack must free its slot even while the caller waits to send.
        let acked = tokio::spawn(async move { ack.await.map(|_| drop(slot)) });
        Ok(Box::pin(async { Ok(acked.await??) }))
    }

    async fn subscribe(&self) -> Result<Self::Subscription> {
        let context = &connect(self.run).await?;
        let consumers = self.streams().map(|stream| async move {
            Ok(context
                .create_consumer_on_stream(pull::OrderedConfig::default(), stream)
                .await?
                .messages()
                .await?)
        });
        try_join_all(consumers).await.map(select_all)
    }

    async fn read(
        mut subscription: Self::Subscription,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<bool>,
    ) -> Result<()> {
        loop {
            let message = subscription.next().await.ok_or(ENDED)??;
            if !each(message.subject.rsplit('.').next().unwrap_or_default().as_bytes(), &message.payload)? {
                return Ok(());
            }
        }
    }

    async fn consume(&self, group: &str, mut each: impl FnMut(usize) -> bool) -> Result<()> {
        let context = &connect(self.run).await?;
        let consumers = self.streams().map(|stream| async move {
            let config = pull::Config { durable_name: Some(group.to_owned()), ..Default::default() };
            let consumer = context.create_consumer_on_stream(config, stream).await?;
            Result::<_>::Ok(Box::pin(once(messages(consumer)).try_flatten()))
        });
        let acks = select_all(try_join_all(consumers).await?).map(async |message| -> Result<_> {
            let message = message?;
            message.double_ack().await.map(|()| message.payload.len())
        });
        let handlers = self.run.plan.shape.inflight as usize;
        let mut sizes =
            acks.buffer_unordered(if self.run.kind == Kind::Worker { handlers } else { IN_FLIGHT_MAX });
        while each(sizes.next().await.ok_or(ENDED)??) {}
        Ok(())
    }
}

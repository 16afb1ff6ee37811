//! A minimal blocking Kafka client over TLS, for one partition. Scope: one connection.
//! Invariants: every response is checked, so a run that returns has stored or read what it counted.

use std::io::{self, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use felix_kafka::ResponseError;
use felix_kafka::messages::fetch_request::{FetchPartition, FetchTopic};
use felix_kafka::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use felix_kafka::messages::produce_request::{PartitionProduceData, TopicProduceData};
use felix_kafka::messages::*;
use felix_wire::Offset;
use felix_wire::client::Entry;
use felix_wire::kafka::BatchWriter;
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request};
use rustls::{ClientConnection, StreamOwned};

use crate::target::Target;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The default of Kafka's clients.
const FETCH_BYTES: i32 = 1 << 20;

/// Buffers reads, because rustls reads 4 KiB at a time.
struct Socket(BufReader<TcpStream>);

impl Read for Socket {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(out)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(bytes)
    }

    fn write_vectored(&mut self, slices: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.0.get_mut().write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) struct Client {
    stream: StreamOwned<ClientConnection, Socket>,
    topic: TopicName,
}

impl Client {
    /// Connects and logs in. The topic is the target's stream.
    pub(crate) fn connect(addr: SocketAddr, target: &Target) -> io::Result<Client> {
        let socket = TcpStream::connect(addr)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        let tls = felix_runtime::quic::client_tls(&target.roots, &[]).map_err(io::Error::other)?;
        let name = target.server_name.clone().try_into().map_err(io::Error::other)?;
        let mut session = ClientConnection::new(Arc::new(tls), name).map_err(io::Error::other)?;
        session.set_buffer_limit(None);
        let stream = StreamOwned::new(session, Socket(BufReader::with_capacity(256 << 10, socket)));
        let mut client = Client { stream, topic: TopicName(target.stream.clone().into()) };
        check(client.call(1, &SaslHandshakeRequest::default().with_mechanism("PLAIN".into()))?.error_code)?;
        let login = format!("\0{}/{}\0{}", target.tenant, target.namespace, target.token);
        check(client.call(1, &SaslAuthenticateRequest::default().with_auth_bytes(login.into()))?.error_code)?;
        Ok(client)
    }

    /// A Produce request for one batch, to pass to `send` any number of times.
    pub(crate) fn produce_frame(&self, records: u32, record_bytes: u32) -> io::Result<Vec<u8>> {
        let (mut batch, value) = (BatchWriter::default(), vec![0x5a; record_bytes as usize]);
        (0..records).for_each(|offset| batch.push(Offset(offset.into()), 1, &Entry::plain(&value)));
        let partition = PartitionProduceData::default().with_records(Some(batch.finish()));
        let topic =
            TopicProduceData::default().with_name(self.topic.clone()).with_partition_data(vec![partition]);
        frame(
            9,
            &ProduceRequest::default().with_acks(-1).with_timeout_ms(30_000).with_topic_data(vec![topic]),
        )
    }

    pub(crate) fn send(&mut self, frame: &[u8]) -> io::Result<()> {
        self.stream.write_all(frame)?;
        self.stream.flush()
    }

    /// Waits for the response to the oldest Produce request.
    pub(crate) fn receive_ack(&mut self) -> io::Result<()> {
        let response: ProduceResponse = self.receive(9)?;
        check(only(&only(&response.responses)?.partition_responses)?.error_code)
    }

    pub(crate) fn earliest(&mut self) -> io::Result<i64> {
        let partition = ListOffsetsPartition::default().with_timestamp(-2);
        let topic =
            ListOffsetsTopic::default().with_name(self.topic.clone()).with_partitions(vec![partition]);
        let response = self.call(7, &ListOffsetsRequest::default().with_topics(vec![topic]))?;
        let partition = only(&only(&response.topics)?.partitions)?;
        check(partition.error_code).map(|()| partition.offset)
    }

    /// Returns how many records it got.
    pub(crate) fn fetch(&mut self, offset: i64) -> io::Result<u32> {
        let partition =
            FetchPartition::default().with_fetch_offset(offset).with_partition_max_bytes(FETCH_BYTES);
        let topic = FetchTopic::default().with_topic(self.topic.clone()).with_partitions(vec![partition]);
        let response = self.call(12, &FetchRequest::default().with_topics(vec![topic]))?;
        let partition = only(&only(&response.responses)?.partitions)?;
        check(partition.error_code)?;
        let (mut batches, mut records) = (partition.records.as_deref().unwrap_or_default(), 0);
        // A batch's header has its length at byte 8 and its record count at byte 57.
        while let Some((mut len, mut count)) = batches.get(8..12).zip(batches.get(57..61)) {
            records += count.get_u32();
            batches = batches.get(12 + len.get_u32() as usize..).unwrap_or_default();
        }
        Ok(records)
    }

    fn call<R: Request>(&mut self, version: i16, request: &R) -> io::Result<R::Response> {
        self.send(&frame(version, request)?)?;
        self.receive(version)
    }

    fn receive<R: Decodable + HeaderVersion>(&mut self, version: i16) -> io::Result<R> {
        let mut len = [0; 4];
        self.stream.read_exact(&mut len)?;
        let mut frame = vec![0; u32::from_be_bytes(len) as usize];
        self.stream.read_exact(&mut frame)?;
        let mut frame = Bytes::from(frame);
        ResponseHeader::decode(&mut frame, R::header_version(version)).map_err(io::Error::other)?;
        R::decode(&mut frame, version).map_err(io::Error::other)
    }
}

fn frame<R: Request>(version: i16, request: &R) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    let header = RequestHeader::default().with_request_api_key(R::KEY).with_request_api_version(version);
    header.encode(&mut body, R::header_version(version)).map_err(io::Error::other)?;
    request.encode(&mut body, version).map_err(io::Error::other)?;
    Ok([&(body.len() as u32).to_be_bytes(), &body[..]].concat())
}

fn only<T>(items: &[T]) -> io::Result<&T> {
    items.first().ok_or_else(|| io::Error::other("the Kafka response lacks the partition"))
}

fn check(code: i16) -> io::Result<()> {
    ResponseError::try_from_code(code)
        .map_or(Ok(()), |error| Err(io::Error::other(format!("Kafka error {error}"))))
}

//! Splits a Produce request into its batches while it arrives, so that it need not fit in memory. Scope: one request.
//! Invariants: it consumes exactly the request's bytes; the caller buffers one batch, or [`FIELDS_BYTES_MAX`].

use bytes::{Buf, BytesMut};

use super::layout::{TRUNCATED, Walker};
use super::messages::produce_request::{PartitionProduceData, TopicProduceData};
use super::{ApiKey, Header, ProduceRequest, RequestError, StrBytes, TopicName};
use felix_wire::kafka::BATCH_BYTES_MAX;

/// The most bytes between two batches.
pub const FIELDS_BYTES_MAX: usize = 4 << 10;
/// Their results are kept until the request ends.
const BATCHES_MAX: usize = 16_384;

/// A Produce request that is being received.
#[derive(Clone, Debug)]
pub struct LargeProduce {
    pub header: Header,
    /// Without topics. `None` until its first fields have been read.
    request: Option<ProduceRequest>,
    /// The request's bytes that are not consumed, and how many of the next ones are to be discarded.
    left: usize,
    discard: usize,
    topic: Option<StrBytes>,
    topics_left: usize,
    partitions_left: usize,
    batches: usize,
    next: Option<Next>,
}

#[derive(Clone, Copy, Debug)]
enum Next {
    Batch { index: i32, len: usize },
    Oversized { index: i32 },
    End,
}

/// A part of a request.
#[derive(Debug, PartialEq)]
pub enum Piece {
    /// A request with one batch.
    Batch(ProduceRequest),
    /// A batch above [`BATCH_BYTES_MAX`], which was discarded.
    Oversized { topic: TopicName, index: i32 },
    /// A request without batches.
    End(ProduceRequest),
}

impl LargeProduce {
    /// For a request of `len` bytes, whose length field has been consumed.
    #[must_use]
    pub fn new(len: usize) -> LargeProduce {
        LargeProduce {
            header: Header { api: ApiKey::Produce, version: 0, correlation_id: 0, client_id: None },
            request: None,
            left: len,
            discard: 0,
            topic: None,
            topics_left: 0,
            partitions_left: 0,
            batches: 0,
            next: None,
        }
    }

    /// Consumes what comes before the next piece.
    ///
    /// # Errors
    /// The request is malformed or unsupported.
    pub fn advance(&mut self, input: &mut BytesMut) -> Result<(), RequestError> {
        if self.next.is_none() {
            let most = self.left.min(FIELDS_BYTES_MAX);
            let (fields, mut ahead) = (input.get(..most).unwrap_or(input), self.clone());
            let mut walker = Walker::new(fields, ApiKey::Produce, self.header.version);
            match ahead.read_fields(&mut walker, fields.len()) {
                Ok(next) => ahead.next = Some(next),
                Err(_) if fields.len() < most => return Ok(()),
                Err(error) => return Err(error),
            }
            input.advance(self.left - ahead.left);
            *self = ahead;
        }
        let discarded = self.discard.min(input.len());
        input.advance(discarded);
        (self.discard, self.left) = (self.discard - discarded, self.left - discarded);
        Ok(())
    }

    /// The input that the next piece needs, once that is known.
    #[must_use]
    pub fn piece_len(&self) -> Option<usize> {
        self.next
            .filter(|_| self.discard == 0)
            .map(|next| if let Next::Batch { len, .. } = next { len } else { 0 })
    }

    /// Takes the next piece, if it has arrived.
    pub fn take(&mut self, input: &mut BytesMut) -> Option<Piece> {
        let records = input.split_to(self.piece_len().filter(|len| *len <= input.len())?).freeze();
        let (request, topic) = (self.request.clone()?, TopicName(self.topic.clone().unwrap_or_default()));
        self.left -= records.len();
        Some(match self.next.take()? {
            Next::Batch { index, .. } => {
                let data = PartitionProduceData::default().with_index(index).with_records(Some(records));
                let topic = TopicProduceData::default().with_name(topic).with_partition_data(vec![data]);
                Piece::Batch(request.with_topic_data(vec![topic]))
            }
            Next::Oversized { index } => Piece::Oversized { topic, index },
            Next::End => Piece::End(request),
        })
    }

    /// Reads up to the next batch. The walker starts with `available` bytes.
    fn read_fields(&mut self, walker: &mut Walker<'_>, available: usize) -> Result<Next, RequestError> {
        match self.request {
            None => self.read_start(walker)?,
            Some(_) => walker.tags(None)?,
        }
        while self.partitions_left == 0 {
            if self.topics_left == 0 {
                self.discard = self.left;
                return Ok(Next::End);
            }
            if self.topic.is_some() {
                walker.tags(None)?;
            }
            self.topic = Some(walker.string()?);
            (self.topics_left, self.partitions_left) = (self.topics_left - 1, walker.length(false)?);
        }
        let (index, len) = (i32::from_be_bytes(walker.take()?), walker.length(false)?);
        (self.partitions_left, self.batches) = (self.partitions_left - 1, self.batches + 1);
        self.left -= available - walker.rest.len();
        match len {
            _ if len > self.left => Err(TRUNCATED),
            _ if self.batches > BATCHES_MAX => {
                Err(RequestError::Malformed("it has more than 16,384 batches"))
            }
            ..=BATCH_BYTES_MAX => Ok(Next::Batch { index, len }),
            _ => {
                self.discard = len;
                Ok(Next::Oversized { index })
            }
        }
    }

    fn read_start(&mut self, walker: &mut Walker<'_>) -> Result<(), RequestError> {
        let Header { version, correlation_id, .. } = super::identify(walker.rest)?.1;
        (self.header.version, self.header.correlation_id) = (version, correlation_id);
        *walker = Walker::new(walker.rest, ApiKey::Produce, version);
        walker.header()?;
        let request = ProduceRequest::default()
            .with_transactional_id(Some(walker.string()?.into()))
            .with_acks(i16::from_be_bytes(walker.take()?))
            .with_timeout_ms(i32::from_be_bytes(walker.take()?));
        (self.request, self.topics_left) = (Some(request), walker.length(false)?);
        Ok(())
    }
}

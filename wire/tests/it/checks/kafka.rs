//! What must hold for any bytes from a Kafka client.

use bytes::{Bytes, BytesMut};
use felix_kafka::{FIELDS_BYTES_MAX, LargeProduce, Piece, Request, decode};
use felix_wire::Offset;
use felix_wire::client::Records;
use felix_wire::compression::Compressed;
use felix_wire::kafka::{BATCH_BYTES_MAX, BatchError, BatchReader, BatchWriter};

/// A request is refused, or has no more elements than bytes. Produce has the same batches when it is split.
pub fn request(data: &[u8]) {
    let pieces = split(data);
    if let Ok(decoded) = decode(Bytes::copy_from_slice(data)) {
        assert!(decoded.elements <= data.len());
        if let Request::Produce(whole) = decoded.request
            && data.len() <= FIELDS_BYTES_MAX
        {
            assert_eq!(pieces, Some(batches(whole).collect()));
        }
    }
}

fn batches(request: felix_kafka::messages::ProduceRequest) -> impl Iterator<Item = String> {
    request.topic_data.into_iter().flat_map(move |topic| {
        topic.partition_data.into_iter().map(move |partition| {
            format!(
                "{:?}",
                (request.acks, &topic.name, partition.index, partition.records.unwrap_or_default())
            )
        })
    })
}

fn split(data: &[u8]) -> Option<Vec<String>> {
    let (mut large, mut input, mut chunks, mut all) =
        (LargeProduce::new(data.len()), BytesMut::new(), data.chunks(3), Vec::new());
    loop {
        large.advance(&mut input).ok()?;
        match large.take(&mut input) {
            Some(Piece::Batch(request)) => all.extend(batches(request)),
            Some(_) => return (input.is_empty() && chunks.next().is_none()).then_some(all),
            None => input.extend_from_slice(chunks.next().expect("it never waits for more than the request")),
        }
    }
}

/// A batch converts the same in any steps, and its records survive storage and a fetch. Its CRC is corrected first, so that
/// mutations reach the parser.
pub fn batch(data: &[u8]) {
    let batch = seal(data.to_vec());
    let whole = convert(&batch, usize::MAX).ok();
    assert_eq!(whole, convert(&batch, 7).ok());
    if let Some(records) = &whole
        && let Some(stored) = compressed(&batch, None)
    {
        assert_eq!(stored.records(records.count(), true), whole);
    }
    for entry in whole.iter().flat_map(Records::entries).filter(|entry| entry.event_time_ms.is_some()) {
        let mut writer = BatchWriter::default();
        writer.push(Offset(0), 0, &entry);
        assert_eq!(convert(&writer.finish(), usize::MAX), Ok(Records::from_entries([entry])));
    }
}

/// Sets the length and the CRC of a batch.
pub fn seal(mut batch: Vec<u8>) -> Vec<u8> {
    if let Some(covered) = batch.get(21..) {
        let (len, crc) = (batch.len() as u32 - 12, crc32c::crc32c(covered));
        batch[8..12].copy_from_slice(&len.to_be_bytes());
        batch[17..21].copy_from_slice(&crc.to_be_bytes());
    }
    batch
}

/// Converts a batch in steps of `budget` bytes.
pub fn convert(batch: &[u8], budget: usize) -> Result<Records, BatchError> {
    let mut reader = BatchReader::new(Bytes::copy_from_slice(batch), None)?;
    loop {
        if let Some(records) = reader.step(&mut { budget })? {
            assert!(records.encoded_len() <= BATCH_BYTES_MAX);
            return Ok(records);
        }
    }
}

/// The compressed form in which a valid batch is stored.
pub fn compressed(batch: &[u8], publisher: Option<&str>) -> Option<Compressed> {
    let mut reader = BatchReader::new(Bytes::copy_from_slice(batch), publisher.map(Into::into)).unwrap();
    let records = reader.step(&mut { usize::MAX }).unwrap().unwrap();
    reader.compressed(&records, &mut 0)
}

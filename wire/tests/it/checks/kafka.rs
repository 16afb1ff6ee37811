//! What must hold for any bytes from a Kafka client.

use bytes::Bytes;
use felix_wire::Offset;
use felix_wire::client::Records;
use felix_wire::kafka::{BATCH_BYTES_MAX, BatchError, BatchReader, BatchWriter, decode};

/// A request is refused, or has no more elements than bytes.
pub fn request(data: &[u8]) {
    if let Ok(decoded) = decode(Bytes::copy_from_slice(data)) {
        assert!(decoded.elements <= data.len());
    }
}

/// A batch converts the same in any steps, and its records survive a fetch. Its CRC is corrected first, so that
/// mutations reach the parser.
pub fn batch(data: &[u8]) {
    let batch = seal(data.to_vec());
    let whole = convert(&batch, usize::MAX).ok();
    assert_eq!(whole, convert(&batch, 7).ok());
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

//! Decompresses the records of a Kafka batch piece by piece. Scope: one batch.
//! Invariant: one call reads and writes about `PIECE_BYTES`, or one block of lz4 or snappy.

use std::io::{self, BufRead, Read};

use bytes::{Buf, Bytes};

use super::batch::{BATCH_BYTES_MAX, BatchError};

const PIECE_BYTES: usize = 32 << 10;
/// An 8 MiB window covers every zstd level up to 19.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;
/// The Java client's snappy framing starts with this magic and two version numbers.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_HEADER_LEN: usize = 16;
/// Snappy's densest element expands 3 bytes to 64.
const SNAPPY_RATIO_MAX: usize = 22;

const CORRUPT: BatchError =
    BatchError::corrupt("cannot decompress the batch: it is damaged or needs a zstd window above 8 MiB");

#[derive(Clone, Copy)]
pub(super) enum Codec {
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

pub(super) enum Decompressor {
    Gzip(flate2::bufread::MultiGzDecoder<Input>),
    Snappy { rest: Bytes, framed: bool },
    Lz4(lz4_flex::frame::FrameDecoder<Input>),
    Zstd(zstd::stream::read::Decoder<'static, Input>),
}

impl Decompressor {
    pub(super) fn new(codec: Codec, mut rest: Bytes) -> Result<Decompressor, BatchError> {
        Ok(match codec {
            Codec::Gzip => Self::Gzip(flate2::bufread::MultiGzDecoder::new(Input { rest, allowance: 0 })),
            // This decoder cannot resume after `WouldBlock`, but it returns after every block.
            Codec::Lz4 => {
                Self::Lz4(lz4_flex::frame::FrameDecoder::new(Input { rest, allowance: usize::MAX }))
            }
            Codec::Snappy => {
                let framed = rest.len() >= XERIAL_HEADER_LEN && rest.starts_with(XERIAL_MAGIC);
                rest.advance(if framed { XERIAL_HEADER_LEN } else { 0 });
                Self::Snappy { rest, framed }
            }
            Codec::Zstd => {
                let input = Input { rest, allowance: 0 };
                let mut decoder = zstd::stream::read::Decoder::with_buffer(input).map_err(|_| CORRUPT)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(|_| CORRUPT)?;
                Self::Zstd(decoder)
            }
        })
    }

    /// Appends the next piece to `out`. Returns the bytes processed, or `None` at the end.
    pub(super) fn read(&mut self, out: &mut Vec<u8>) -> Result<Option<usize>, BatchError> {
        let decoder: &mut dyn Read = match self {
            Self::Snappy { rest, .. } if rest.is_empty() => return Ok(None),
            Self::Snappy { rest, framed } => return snappy_block(rest, *framed, out).map(Some),
            Self::Lz4(decoder) => {
                let block = decoder.fill_buf().map_err(|_| CORRUPT)?;
                let len = block.len();
                out.extend_from_slice(block);
                decoder.consume(len);
                return Ok((len > 0).then_some(len));
            }
            Self::Gzip(decoder) => {
                decoder.get_mut().allowance = PIECE_BYTES;
                decoder
            }
            Self::Zstd(decoder) => {
                decoder.get_mut().allowance = PIECE_BYTES;
                decoder
            }
        };
        match decoder.take(PIECE_BYTES as u64).read_to_end(out) {
            Ok(len) => Ok((len > 0).then_some(len)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(Some(PIECE_BYTES)),
            Err(_) => Err(CORRUPT),
        }
    }

    /// An estimate of the decoder's own buffers. The libraries do not report them, so it assumes the worst.
    pub(super) fn held_bytes(&self) -> usize {
        match self {
            Self::Snappy { .. } => 0,
            Self::Gzip(_) => 64 << 10,
            // One compressed block and two decompressed ones, of 4 MiB each.
            Self::Lz4(_) => 12 << 20,
            Self::Zstd(_) => 1 << ZSTD_WINDOW_LOG_MAX,
        }
    }
}

fn snappy_block(rest: &mut Bytes, framed: bool, out: &mut Vec<u8>) -> Result<usize, BatchError> {
    let block_len = if framed { rest.try_get_u32().map_err(|_| CORRUPT)? as usize } else { rest.len() };
    let block = rest.get(..block_len).ok_or(CORRUPT)?;
    let len = snap::raw::decompress_len(block).map_err(|_| CORRUPT)?;
    if len / SNAPPY_RATIO_MAX > block_len {
        return Err(CORRUPT);
    }
    if len > BATCH_BYTES_MAX {
        return Err(BatchError::TOO_LARGE);
    }
    let start = out.len();
    out.resize(start + len, 0);
    snap::raw::Decoder::new().decompress(block, out.split_at_mut(start).1).map_err(|_| CORRUPT)?;
    rest.advance(block_len);
    Ok(len.max(block_len))
}

/// Compressed bytes. Reading blocks after `allowance` bytes, since a long input may produce no output at all.
pub(super) struct Input {
    rest: Bytes,
    allowance: usize,
}

impl BufRead for Input {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.allowance == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(self.rest.get(..self.allowance).unwrap_or(&self.rest))
    }

    fn consume(&mut self, len: usize) {
        self.rest.advance(len);
        self.allowance -= len;
    }
}

impl Read for Input {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(out)?;
        self.consume(len);
        Ok(len)
    }
}

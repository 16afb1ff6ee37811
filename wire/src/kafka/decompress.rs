//! Decompresses the records of a Kafka batch piece by piece. Scope: one batch.
//! Invariant: one call reads and writes about `PIECE_BYTES`, or one block of lz4 or snappy.
//! It accepts more than some clients do, so it also reports whether the stream was portable.

use std::io::{self, BufRead, Read};

use bytes::{Buf, Bytes};
use flate2::bufread::GzDecoder;

use super::batch::{BATCH_BYTES_MAX, BatchError};

const PIECE_BYTES: usize = 32 << 10;
/// An 8 MiB window covers every zstd level up to 19.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;
/// The Java client's snappy framing starts with this magic and two version numbers.
const XERIAL_MAGIC: &[u8] = b"\x82SNAPPY\0";
const XERIAL_VERSIONS: &[u8] = &[0, 0, 0, 1, 0, 0, 0, 1];
const XERIAL_HEADER_LEN: usize = 16;
const LZ4_MAGIC: u32 = 0x184d_2204;
/// Flags of an lz4 frame.
const LZ4_INDEPENDENT_BLOCKS: u8 = 1 << 5;
const LZ4_BLOCK_CHECKSUMS: u8 = 1 << 4;
const LZ4_CONTENT_SIZE: u8 = 1 << 3;
const LZ4_CONTENT_CHECKSUM: u8 = 1 << 2;
/// Snappy's densest element expands 3 bytes to 64.
const SNAPPY_RATIO_MAX: usize = 22;

const CORRUPT: BatchError =
    BatchError::corrupt("cannot decompress the batch: it is damaged or needs a zstd window above 8 MiB");

/// Numbered as in a batch's attributes.
#[derive(Clone, Copy)]
pub(super) enum Codec {
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

pub(super) enum Decompressor {
    Gzip { decoder: GzDecoder<Input>, is_first_member: bool },
    Snappy { rest: Bytes, framed: bool },
    Lz4(lz4_flex::frame::FrameDecoder<Input>),
    Zstd(zstd::stream::read::Decoder<'static, Input>),
}

impl Decompressor {
    pub(super) fn new(codec: Codec, mut rest: Bytes) -> Result<Decompressor, BatchError> {
        Ok(match codec {
            Codec::Gzip => Self::gzip(rest, true),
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

    fn gzip(rest: Bytes, is_first_member: bool) -> Decompressor {
        Self::Gzip { decoder: GzDecoder::new(Input { rest, allowance: 0 }), is_first_member }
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
            Self::Gzip { decoder, .. } => {
                decoder.get_mut().allowance = PIECE_BYTES;
                decoder
            }
            Self::Zstd(decoder) => {
                decoder.get_mut().allowance = PIECE_BYTES;
                decoder
            }
        };
        match decoder.take(PIECE_BYTES as u64).read_to_end(out) {
            Ok(0) => Ok(self.start_next_member().then_some(PIECE_BYTES)),
            Ok(len) => Ok(Some(len)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(Some(PIECE_BYTES)),
            Err(_) => Err(CORRUPT),
        }
    }

    /// Continues with the next member of a gzip stream, if there is one.
    fn start_next_member(&mut self) -> bool {
        let Self::Gzip { decoder, .. } = self else { return false };
        let rest = std::mem::take(&mut decoder.get_mut().rest);
        let continues = !rest.is_empty();
        if continues {
            *self = Self::gzip(rest, false);
        }
        continues
    }

    /// Whether `body`, which it has read to the end, is one complete frame that every client can decompress.
    pub(super) fn is_portable(&self, body: &[u8]) -> bool {
        match self {
            Self::Gzip { is_first_member, .. } => *is_first_member,
            Self::Snappy { framed, .. } => {
                !framed || body.get(XERIAL_MAGIC.len()..XERIAL_HEADER_LEN) == Some(XERIAL_VERSIONS)
            }
            // The decoder also stops at an empty block.
            Self::Lz4(decoder) => decoder.get_ref().rest.is_empty() && after_lz4_frame(body) == Some(&[]),
            Self::Zstd(_) => zstd::zstd_safe::find_frame_compressed_size(body) == Ok(body.len()),
        }
    }

    /// An estimate of the decoder's own buffers. The libraries do not report them, so it assumes the worst.
    pub(super) fn held_bytes(&self) -> usize {
        match self {
            Self::Snappy { .. } => 0,
            Self::Gzip { .. } => 64 << 10,
            // One compressed block and two decompressed ones, of 4 MiB each.
            Self::Lz4(_) => 12 << 20,
            Self::Zstd(_) => 1 << ZSTD_WINDOW_LOG_MAX,
        }
    }
}

/// The bytes after a complete lz4 frame. Its blocks must be independent, because the Java client refuses linked ones.
fn after_lz4_frame(mut rest: &[u8]) -> Option<&[u8]> {
    let (magic, flags) = (rest.try_get_u32_le().ok()?, rest.try_get_u8().ok()?);
    if magic != LZ4_MAGIC || flags & LZ4_INDEPENDENT_BLOCKS == 0 {
        return None;
    }
    let optional = |flag: u8, len: usize| if flags & flag == 0 { 0 } else { len };
    // The block size and the header's checksum take a byte each.
    rest = rest.get(2 + optional(LZ4_CONTENT_SIZE, 8)..)?;
    loop {
        // The top bit marks an uncompressed block.
        rest = match rest.try_get_u32_le().ok()? {
            0 => return rest.get(optional(LZ4_CONTENT_CHECKSUM, 4)..),
            len => rest.get((len & 0x7fff_ffff) as usize + optional(LZ4_BLOCK_CHECKSUMS, 4)..)?,
        };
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

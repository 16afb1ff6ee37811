//! Decompresses the records of a Kafka batch piece by piece. Scope: one batch.
//! Invariant: one call reads and writes about `PIECE_BYTES`, or one block of lz4 or snappy.
//! It accepts more than some clients do, so it also reports whether the stream was portable.

use std::io::{self, BufRead, Read};

use bytes::{Buf, Bytes};
use flate2::bufread::GzDecoder;

use super::batch::{BatchError, Codec, XERIAL_HEADER};
use super::lz4;

pub(super) const PIECE_BYTES: usize = 32 << 10;
/// Level 22 declares a 128 MiB window, even for a tiny batch. The decoder touches only as much of it as it has output.
const ZSTD_WINDOW_LOG_MAX: u32 = 27;
/// The largest window of a stored batch, which covers the levels up to 19. Brokers of earlier releases read no larger one.
const ZSTD_STORED_WINDOW_LOG: u8 = 23;
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// A frame with this flag has no window byte, and its content is its window.
const ZSTD_SINGLE_SEGMENT: u8 = 1 << 5;
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const XERIAL_MAGIC: &[u8] = XERIAL_HEADER.split_at(8).0;
/// Snappy's densest element expands 3 bytes to 64.
const SNAPPY_RATIO_MAX: usize = 22;

const CORRUPT: BatchError = BatchError::corrupt("cannot decompress the batch, because it is damaged");
const WIDE_WINDOW: BatchError = BatchError::too_large("the batch needs a zstd window above 128 MiB");

pub(super) enum Decompressor {
    /// `is_whole`: nothing follows the first member, or the first stream.
    Gzip {
        decoder: GzDecoder<Input>,
        is_whole: bool,
    },
    Snappy {
        rest: Bytes,
        framed: bool,
        is_whole: bool,
    },
    Lz4(lz4::Frame),
    Zstd(zstd::stream::read::Decoder<'static, Input>),
}

impl Decompressor {
    pub(super) fn new(codec: Codec, mut rest: Bytes) -> Result<Decompressor, BatchError> {
        Ok(match codec {
            Codec::Gzip => Self::gzip(rest, true),
            Codec::Lz4 => Self::Lz4(lz4::Frame::new(&rest).map_err(|_| CORRUPT)?),
            Codec::Snappy => {
                let framed = skip_xerial_header(&mut rest);
                Self::Snappy { rest, framed, is_whole: true }
            }
            Codec::Zstd => {
                if zstd_window(&rest).is_some_and(|window| window > window_byte(ZSTD_WINDOW_LOG_MAX as u8)) {
                    return Err(WIDE_WINDOW);
                }
                let input = Input { rest, allowance: 0 };
                let mut decoder = zstd::stream::read::Decoder::with_buffer(input).map_err(|_| CORRUPT)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(|_| CORRUPT)?;
                Self::Zstd(decoder)
            }
        })
    }

    fn gzip(rest: Bytes, is_whole: bool) -> Decompressor {
        Self::Gzip { decoder: GzDecoder::new(Input { rest, allowance: 0 }), is_whole }
    }

    /// Appends the next piece to `out`, unless it is a block above `bytes_max`. Returns the bytes processed, or `None` at
    /// the end.
    pub(super) fn read(&mut self, out: &mut Vec<u8>, bytes_max: usize) -> Result<Option<usize>, BatchError> {
        let decoder: &mut dyn Read = match self {
            Self::Snappy { rest, .. } if rest.is_empty() => return Ok(None),
            Self::Snappy { rest, framed, is_whole } => {
                if *framed && skip_xerial_header(rest) {
                    *is_whole = false;
                    return Ok(Some(XERIAL_HEADER.len()));
                }
                return snappy_block(rest, *framed, out, bytes_max).map(Some);
            }
            Self::Lz4(frame) => return frame.read(out).map_err(|_| CORRUPT),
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

    /// Continues with the next member of a gzip stream, if there is one. Like Kafka, it ignores any other trailing bytes.
    fn start_next_member(&mut self) -> bool {
        let Self::Gzip { decoder, is_whole } = self else { return false };
        let rest = std::mem::take(&mut decoder.get_mut().rest);
        *is_whole &= rest.is_empty();
        let continues = rest.starts_with(GZIP_MAGIC);
        if continues {
            *self = Self::gzip(rest, false);
        }
        continues
    }

    /// Whether `body`, which it has expanded to `plain_len` bytes, is one complete frame that every client and broker can
    /// decompress after [`narrow_window`].
    pub(super) fn is_portable(&self, body: &[u8], plain_len: usize) -> bool {
        match self {
            Self::Gzip { is_whole, .. } => *is_whole,
            Self::Snappy { framed, is_whole, .. } => !framed || *is_whole && body.starts_with(XERIAL_HEADER),
            Self::Lz4(frame) => frame.is_portable(),
            Self::Zstd(_) => {
                let is_narrow = plain_len <= 1 << ZSTD_STORED_WINDOW_LOG
                    || zstd_window(body).is_some_and(|window| window <= window_byte(ZSTD_STORED_WINDOW_LOG));
                is_narrow && zstd::zstd_safe::find_frame_compressed_size(body) == Ok(body.len())
            }
        }
    }
}

/// Lowers the window that a portable zstd frame declares to that of a stored batch. No match reaches further back than the
/// frame has output, and no checksum covers the header.
pub(super) fn narrow_window(frame: &mut [u8]) {
    if let Some((window, byte)) = zstd_window(frame).zip(frame.get_mut(ZSTD_MAGIC.len() + 1)) {
        *byte = window.min(window_byte(ZSTD_STORED_WINDOW_LOG));
    }
}

/// The byte in which a zstd frame declares its window. A larger byte means a larger window.
fn zstd_window(frame: &[u8]) -> Option<u8> {
    let &[flags, window] = frame.strip_prefix(&ZSTD_MAGIC)?.first_chunk()?;
    (flags & ZSTD_SINGLE_SEGMENT == 0).then_some(window)
}

const fn window_byte(log: u8) -> u8 {
    (log - 10) << 3
}

fn skip_xerial_header(rest: &mut Bytes) -> bool {
    let is_header = rest.len() >= XERIAL_HEADER.len() && rest.starts_with(XERIAL_MAGIC);
    rest.advance(if is_header { XERIAL_HEADER.len() } else { 0 });
    is_header
}

fn snappy_block(
    rest: &mut Bytes,
    framed: bool,
    out: &mut Vec<u8>,
    bytes_max: usize,
) -> Result<usize, BatchError> {
    let block_len = if framed { rest.try_get_u32().map_err(|_| CORRUPT)? as usize } else { rest.len() };
    let block = rest.get(..block_len).ok_or(CORRUPT)?;
    let len = snap::raw::decompress_len(block).map_err(|_| CORRUPT)?;
    if len / SNAPPY_RATIO_MAX > block_len {
        return Err(CORRUPT);
    }
    if len > bytes_max {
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

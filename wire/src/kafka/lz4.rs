//! Decompresses an lz4 frame block by block. Scope: one batch.
//! Invariant: its work and memory follow the bytes that a block has, not the block size that the frame declares. Go clients
//! declare 4 MiB for every batch, and `lz4_flex`'s frame decoder would zero that much.

use bytes::{Buf, Bytes};
use lz4_flex::block::{DecompressError, decompress_into, decompress_into_with_dict};
use twox_hash::XxHash32;

const MAGIC: u32 = 0x184d_2204;
/// A frame's flags. The other bits give its version, or ask for a dictionary.
const INDEPENDENT_BLOCKS: u8 = 1 << 5;
const BLOCK_CHECKSUMS: u8 = 1 << 4;
const CONTENT_SIZE: u8 = 1 << 3;
const CONTENT_CHECKSUM: u8 = 1 << 2;
const VERSION_1: u8 = 1 << 6;
/// The bit of a block's length that marks it as uncompressed.
const UNCOMPRESSED: u32 = 1 << 31;
/// How far back a linked block can refer.
const WINDOW_BYTES: usize = 64 << 10;
/// A block does not say how long its output is. The first attempt allows this ratio, and each further one 4 times more.
const RATIO_GUESS: usize = 8;

/// The frame is damaged.
pub(super) struct Damaged;

impl From<bytes::TryGetError> for Damaged {
    fn from(_: bytes::TryGetError) -> Damaged {
        Damaged
    }
}

pub(super) struct Frame {
    rest: Bytes,
    flags: u8,
    block_bytes_max: usize,
    declared_len: Option<u64>,
    len: u64,
    checksum: XxHash32,
    /// The latest output, if the blocks are linked.
    window: Vec<u8>,
    has_end_mark: bool,
}

impl Frame {
    pub(super) fn new(body: &Bytes) -> Result<Frame, Damaged> {
        let mut rest = body.clone();
        let (magic, flags, size) = (rest.try_get_u32_le()?, rest.try_get_u8()?, rest.try_get_u8()?);
        let declared_len = (flags & CONTENT_SIZE != 0).then(|| rest.try_get_u64_le()).transpose()?;
        let described = body.get(size_of_val(&MAGIC)..body.len() - rest.len()).ok_or(Damaged)?;
        let is_valid = magic == MAGIC
            && flags & !(INDEPENDENT_BLOCKS | BLOCK_CHECKSUMS | CONTENT_SIZE | CONTENT_CHECKSUM) == VERSION_1
            && matches!(size, 0x40 | 0x50 | 0x60 | 0x70)
            && rest.try_get_u8()? == (XxHash32::oneshot(0, described) >> 8) as u8;
        if !is_valid {
            return Err(Damaged);
        }
        Ok(Frame {
            rest,
            flags,
            block_bytes_max: 1 << (8 + 2 * (size >> 4)),
            declared_len,
            len: 0,
            checksum: XxHash32::with_seed(0),
            window: Vec::new(),
            has_end_mark: false,
        })
    }

    /// Appends the next block to `out`. Returns the bytes processed, or `None` at an end mark, at an empty block, or where
    /// the input ends.
    pub(super) fn read(&mut self, out: &mut Vec<u8>) -> Result<Option<usize>, Damaged> {
        let Ok(header) = self.rest.try_get_u32_le() else { return Ok(None) };
        if header == 0 {
            return self.end().map(|()| None);
        }
        let (len, start) = ((header & !UNCOMPRESSED) as usize, out.len());
        if len > self.block_bytes_max.min(self.rest.len()) {
            return Err(Damaged);
        }
        let block = self.rest.split_to(len);
        if self.has(BLOCK_CHECKSUMS) && self.rest.try_get_u32_le()? != XxHash32::oneshot(0, &block) {
            return Err(Damaged);
        }
        match header & UNCOMPRESSED {
            0 => self.decompress(&block, out)?,
            _ => out.extend_from_slice(&block),
        }
        let plain = out.split_at(start).1;
        self.len += plain.len() as u64;
        if self.has(CONTENT_CHECKSUM) {
            std::hash::Hasher::write(&mut self.checksum, plain);
        }
        if !self.has(INDEPENDENT_BLOCKS) {
            // Trimming only a full buffer keeps tiny blocks cheap.
            if self.window.len() > 2 * WINDOW_BYTES {
                self.window.drain(..self.window.len() - WINDOW_BYTES);
            }
            self.window.extend_from_slice(plain.split_at(plain.len().saturating_sub(WINDOW_BYTES)).1);
        }
        Ok((!plain.is_empty()).then_some(plain.len().max(len)))
    }

    /// Whether the input was exactly one complete frame. The Java client also refuses linked blocks.
    pub(super) fn is_portable(&self) -> bool {
        self.has_end_mark && self.rest.is_empty() && self.has(INDEPENDENT_BLOCKS)
    }

    fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    fn decompress(&self, block: &[u8], out: &mut Vec<u8>) -> Result<(), Damaged> {
        let (start, mut room) = (out.len(), (block.len() * RATIO_GUESS).min(self.block_bytes_max));
        loop {
            out.resize(start + room, 0);
            let plain = out.split_at_mut(start).1;
            let decompressed = match self.window.is_empty() {
                true => decompress_into(block, plain),
                false => decompress_into_with_dict(block, plain, &self.window),
            };
            match decompressed {
                Ok(len) => {
                    out.truncate(start + len);
                    return Ok(());
                }
                Err(DecompressError::OutputTooSmall { .. }) if room < self.block_bytes_max => {
                    room = (4 * room).min(self.block_bytes_max);
                }
                Err(_) => return Err(Damaged),
            }
        }
    }

    fn end(&mut self) -> Result<(), Damaged> {
        self.has_end_mark = self.declared_len.is_none_or(|len| len == self.len)
            && (!self.has(CONTENT_CHECKSUM) || self.rest.try_get_u32_le()? == self.checksum.finish_32());
        if self.has_end_mark { Ok(()) } else { Err(Damaged) }
    }
}

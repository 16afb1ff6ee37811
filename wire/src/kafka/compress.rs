//! Compresses the records of a Kafka batch piece by piece, for a topic that names a codec. Scope: one batch.
//! Invariant: the output is one frame that every client with that codec can decompress.

use std::io::{self, Write};

use flate2::write::GzEncoder;
use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};

use super::batch::{Codec, XERIAL_HEADER};

/// The block size of the Java client's snappy framing.
const SNAPPY_BLOCK_BYTES: usize = 32 << 10;

/// Each codec runs at its fastest level, because it runs on a core.
pub(super) enum Compressor {
    Gzip(GzEncoder<Vec<u8>>),
    Snappy(Vec<u8>),
    Lz4(FrameEncoder<Vec<u8>>),
    Zstd(zstd::stream::write::Encoder<'static, Vec<u8>>),
}

impl Compressor {
    pub(super) fn new(codec: Codec) -> io::Result<Compressor> {
        Ok(match codec {
            Codec::Gzip => Self::Gzip(GzEncoder::new(Vec::new(), flate2::Compression::fast())),
            Codec::Snappy => Self::Snappy(XERIAL_HEADER.to_vec()),
            Codec::Lz4 => {
                let frame = FrameInfo::new().block_size(BlockSize::Max64KB);
                Self::Lz4(FrameEncoder::with_frame_info(frame, Vec::new()))
            }
            Codec::Zstd => Self::Zstd(zstd::stream::write::Encoder::new(Vec::new(), 1)?),
        })
    }

    pub(super) fn write(&mut self, plain: &[u8]) -> io::Result<()> {
        match self {
            Self::Gzip(encoder) => encoder.write_all(plain),
            Self::Lz4(encoder) => encoder.write_all(plain),
            Self::Zstd(encoder) => encoder.write_all(plain),
            Self::Snappy(out) => plain.chunks(SNAPPY_BLOCK_BYTES).try_for_each(|plain| {
                let block = snap::raw::Encoder::new().compress_vec(plain)?;
                out.extend((block.len() as u32).to_be_bytes());
                out.write_all(&block)
            }),
        }
    }

    pub(super) fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => encoder.finish(),
            Self::Snappy(out) => Ok(out),
            Self::Lz4(encoder) => Ok(encoder.finish()?),
            Self::Zstd(encoder) => encoder.finish(),
        }
    }
}

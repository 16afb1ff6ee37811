//! The codecs of compressed batches. Scope: values.
//! Invariants: decompressing allocates the declared length and no more, and fails unless the output has that length.
//! Not here: the frames (`client::compressed`), Kafka's codecs (`kafka`).
#![deny(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::client::Records;
use crate::features::Features;
use crate::limits::{EXPANSION_MAX, FRAME_PAYLOAD_MAX};

/// A shorter run saves too few bytes to pay for setting up a codec.
pub const RUN_BYTES_MIN: usize = 2 << 10;
/// Compression must save this fraction (1/n) of a run, or every reader would decompress it for nothing.
const SAVING_MIN: usize = 8;

/// A compression algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Codec {
    /// One LZ4 block. It costs the least CPU.
    Lz4,
    /// Zstandard at level 1. It saves the most bytes.
    Zstd,
}

impl Codec {
    /// Every codec, whether or not it is compiled in.
    pub const ALL: [Codec; 2] = [Codec::Lz4, Codec::Zstd];

    /// Its name in settings and flags.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Codec::Lz4 => "lz4",
            Codec::Zstd => "zstd",
        }
    }

    /// The codec with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Codec> {
        Codec::ALL.into_iter().find(|codec| codec.name() == name)
    }

    /// Whether its Cargo feature is enabled.
    #[must_use]
    pub const fn is_available(self) -> bool {
        match self {
            Codec::Lz4 => cfg!(feature = "lz4"),
            Codec::Zstd => cfg!(feature = "zstd"),
        }
    }

    /// The bit with which a client or broker announces it.
    #[must_use]
    pub const fn feature(self) -> Features {
        match self {
            Codec::Lz4 => Features::LZ4,
            Codec::Zstd => Features::ZSTD,
        }
    }

    /// The bits of the codecs that are compiled in.
    #[must_use]
    pub const fn available() -> Features {
        let lz4 = if Codec::Lz4.is_available() { Features::LZ4 } else { Features::NONE };
        if Codec::Zstd.is_available() { lz4.union(Features::ZSTD) } else { lz4 }
    }

    /// Its number in frames and stored batches.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Codec::Lz4 => 1,
            Codec::Zstd => 2,
        }
    }

    /// The codec with this number.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Codec> {
        Codec::ALL.into_iter().find(|codec| codec.number() == number)
    }

    /// Returns `None` unless the codec is available and `compressed` expands to exactly `len` bytes, which must fit a frame.
    #[must_use]
    #[cfg_attr(not(any(feature = "lz4", feature = "zstd")), expect(unused_variables))]
    pub fn decompress(self, compressed: &[u8], len: usize) -> Option<Bytes> {
        let plain: Option<Vec<u8>> = match self {
            _ if len > FRAME_PAYLOAD_MAX as usize => None,
            #[cfg(feature = "lz4")]
            Codec::Lz4 => {
                let mut plain = vec![0; len];
                matches!(lz4_flex::block::decompress_into(compressed, &mut plain), Ok(n) if n == len)
                    .then_some(plain)
            }
            #[cfg(feature = "zstd")]
            Codec::Zstd => {
                let mut plain = Vec::with_capacity(len);
                zstd_safe::decompress(&mut plain, compressed).is_ok().then_some(plain)
            }
            #[cfg(not(all(feature = "lz4", feature = "zstd")))]
            _ => None,
        };
        plain.filter(|plain| plain.len() == len).map(Bytes::from)
    }

    /// Returns `None` unless the codec is available.
    #[must_use]
    #[cfg_attr(not(any(feature = "lz4", feature = "zstd")), expect(unused_variables))]
    pub fn compress(self, plain: &[u8]) -> Option<Vec<u8>> {
        match self {
            #[cfg(feature = "lz4")]
            Codec::Lz4 => Some(lz4_flex::block::compress(plain)),
            #[cfg(feature = "zstd")]
            Codec::Zstd => {
                let mut compressed = Vec::with_capacity(zstd_safe::compress_bound(plain.len()));
                zstd_safe::compress(&mut compressed, plain, 1).is_ok().then_some(compressed)
            }
            #[cfg(not(all(feature = "lz4", feature = "zstd")))]
            _ => None,
        }
    }
}

impl fmt::Display for Codec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// How a publisher compresses its batches. Small and incompressible batches are sent uncompressed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Compression {
    /// No compression.
    #[default]
    None,
    /// LZ4, which costs less CPU time.
    Lz4,
    /// Zstandard, which makes batches smaller.
    Zstd,
}

impl Compression {
    #[doc(hidden)]
    pub const ALL: [Compression; 3] = [Compression::None, Compression::Lz4, Compression::Zstd];

    /// `none`, `lz4` or `zstd`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.codec().map_or("none", Codec::name)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn codec(self) -> Option<Codec> {
        match self {
            Compression::None => None,
            Compression::Lz4 => Some(Codec::Lz4),
            Compression::Zstd => Some(Codec::Zstd),
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn of(codec: Option<Codec>) -> Compression {
        match codec {
            None => Compression::None,
            Some(Codec::Lz4) => Compression::Lz4,
            Some(Codec::Zstd) => Compression::Zstd,
        }
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Compression {
    type Err = String;

    fn from_str(name: &str) -> Result<Compression, String> {
        let found = Compression::ALL.into_iter().find(|codec| codec.name() == name);
        found.ok_or_else(|| format!("unknown compression `{name}`; use none, lz4 or zstd"))
    }
}

/// What compressed bytes hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// A run of records.
    Run(Codec),
    /// A whole Kafka record batch, as its producer sent it.
    Kafka,
}

impl Format {
    /// The name of its codec, or `kafka`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Format::Run(codec) => codec.name(),
            Format::Kafka => "kafka",
        }
    }
}

/// The compressed form of a run of records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compressed {
    /// How to read `bytes`.
    pub format: Format,
    /// Without padding.
    pub bytes: Bytes,
    /// The length of the uncompressed run.
    pub run_len: usize,
}

impl Compressed {
    /// Compresses a run. Returns `None` if it is small or incompressible, or if the codec is not available.
    #[must_use]
    pub fn new(codec: Codec, run: &[u8]) -> Option<Compressed> {
        if run.len() < RUN_BYTES_MIN {
            return None;
        }
        let mut bytes =
            codec.compress(run).filter(|bytes| bytes.len() <= run.len() - run.len() / SAVING_MIN)?;
        bytes.shrink_to_fit();
        Some(Compressed { format: Format::Run(codec), bytes: bytes.into(), run_len: run.len() })
    }

    /// The bytes that it takes in a frame or a log, with the padding that [`EXPANSION_MAX`] requires.
    #[must_use]
    pub fn padded_len(&self) -> usize {
        padded_len(self.bytes.len(), self.run_len)
    }

    /// Decompresses a batch that a broker has validated before. Returns `None` unless it holds exactly `count` records.
    #[must_use]
    pub fn records(&self, count: u32, annotated: bool) -> Option<Records> {
        let records = match self.format {
            Format::Run(codec) => {
                Records::stored(count, codec.decompress(&self.bytes, self.run_len)?, annotated)
            }
            #[cfg(feature = "kafka")]
            Format::Kafka => crate::kafka::stored_records(&self.bytes),
            #[cfg(not(feature = "kafka"))]
            Format::Kafka => None,
        };
        records.filter(|records| records.count() == count && records.encoded_len() == self.run_len)
    }
}

/// As [`Compressed::padded_len`].
#[must_use]
pub fn padded_len(compressed_len: usize, run_len: usize) -> usize {
    compressed_len.max(run_len.div_ceil(EXPANSION_MAX))
}

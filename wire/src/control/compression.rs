//! A stream's compression setting, as people and requests name it. Scope: values.
//! Invariants: stored documents have an `Option<Codec>` instead, so that a stream without compression has no such member.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize};

use crate::compression::Codec;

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

/// Reads a codec, for which `"none"` means the same as null.
pub(super) fn codec_or_none<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Codec>, D::Error> {
    Ok(Option::<Compression>::deserialize(deserializer)?.and_then(Compression::codec))
}

//! The partitioners by which producers choose a key's shard, and the sets of them that a compacted stream allows. Scope: values.
//! Invariants: a stream's set only shrinks, unless an operator replaces it, and every member places every stored key where
//! it is. No key is thus in two shards, and a broker with an outdated set accepts nothing that the current one forbids.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A rule for choosing a key's shard. `felix` is that of native clients. `murmur2` is the default of most Kafka clients,
/// `crc32` that of librdkafka, and `fnv1a` that of Sarama. With `any`, producers choose shards freely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Partitioner {
    Felix,
    Murmur2,
    Crc32,
    Fnv1a,
    Any,
}

/// A set of partitioners. The empty set allows every placement, as `any` does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "Vec<Partitioner>", into = "Vec<Partitioner>")]
pub struct Partitioners(u8);

/// Body of `POST /v1/nodes/{id}/partitioners`: the partitioners that fit a batch which waits to be stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PartitionerClaim {
    pub tenant_id: String,
    pub namespace: String,
    pub stream: String,
    pub incarnation: u64,
    #[cfg_attr(feature = "schema", schemars(with = "Vec<Partitioner>"))]
    pub partitioners: Partitioners,
}

impl Partitioner {
    pub const ALL: [Partitioner; 5] = [Self::Felix, Self::Murmur2, Self::Crc32, Self::Fnv1a, Self::Any];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Felix => "felix",
            Self::Murmur2 => "murmur2",
            Self::Crc32 => "crc32",
            Self::Fnv1a => "fnv1a",
            Self::Any => "any",
        }
    }

    /// The shard of `key` among at least one, or `None` if any will do. `mapping` is that of native clients.
    #[cfg(feature = "kafka")]
    #[must_use]
    pub fn shard_of(self, key: &[u8], shards: u32, mapping: super::KeyMapping) -> Option<u32> {
        let hash = match self {
            Self::Felix => super::shard_for(Some(key), shards, mapping).get(),
            Self::Murmur2 => murmur2(key) & 0x7fff_ffff,
            Self::Crc32 => {
                let mut crc = flate2::Crc::new();
                crc.update(key);
                crc.sum()
            }
            Self::Fnv1a => {
                let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
                key.iter().fold(0x811c_9dc5, step).cast_signed().unsigned_abs()
            }
            Self::Any => return None,
        };
        Some(hash % shards)
    }
}

impl Partitioners {
    /// The default partitioners of Kafka clients.
    pub const KAFKA: Partitioners = Partitioners(
        Self::only(Partitioner::Murmur2).0
            | Self::only(Partitioner::Crc32).0
            | Self::only(Partitioner::Fnv1a).0,
    );
    /// What a stream allows until its first keys are published.
    pub const UNDECIDED: Partitioners = Partitioners(Self::KAFKA.0 | Self::only(Partitioner::Felix).0);

    #[must_use]
    pub const fn only(partitioner: Partitioner) -> Partitioners {
        Partitioners(1 << partitioner as u8)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0 == 0
    }

    #[must_use]
    pub fn contains(self, partitioner: Partitioner) -> bool {
        self.0 & Self::only(partitioner).0 != 0
    }

    #[must_use]
    pub fn intersection(self, other: Partitioners) -> Partitioners {
        Partitioners(self.0 & other.0)
    }

    pub fn iter(self) -> impl Iterator<Item = Partitioner> {
        Partitioner::ALL.into_iter().filter(move |partitioner| self.contains(*partitioner))
    }
}

impl FromIterator<Partitioner> for Partitioners {
    fn from_iter<I: IntoIterator<Item = Partitioner>>(members: I) -> Partitioners {
        Partitioners(members.into_iter().fold(0, |bits, member| bits | Self::only(member).0))
    }
}

impl From<Vec<Partitioner>> for Partitioners {
    fn from(members: Vec<Partitioner>) -> Partitioners {
        members.into_iter().collect()
    }
}

impl From<Partitioners> for Vec<Partitioner> {
    fn from(set: Partitioners) -> Vec<Partitioner> {
        set.iter().collect()
    }
}

impl fmt::Display for Partitioners {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Partitioners(0) => f.write_str(Partitioner::Any.name()),
            Self::UNDECIDED => f.write_str("undecided"),
            set => f.write_str(&Vec::from_iter(set.iter().map(Partitioner::name)).join(" or ")),
        }
    }
}

/// MurmurHash2 with Kafka's seed.
#[cfg(feature = "kafka")]
fn murmur2(key: &[u8]) -> u32 {
    const FACTOR: u32 = 0x5bd1_e995;
    let (words, rest) = key.as_chunks::<4>();
    let mut hash = 0x9747_b28c_u32 ^ key.len() as u32;
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash = hash.wrapping_mul(FACTOR) ^ (word ^ (word >> 24)).wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        let word = rest.iter().rev().fold(0_u32, |word, byte| (word << 8) | u32::from(*byte));
        hash = (hash ^ word).wrapping_mul(FACTOR);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(FACTOR);
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_is_stored_as_the_names_of_its_members() {
        let golden = r#"["felix","murmur2","crc32","fnv1a","any"]"#;
        let all = Partitioners::from_iter(Partitioner::ALL);
        assert_eq!(serde_json::to_string(&all).unwrap(), golden);
        assert_eq!(serde_json::from_str::<Partitioners>(golden).unwrap(), all);
    }
}

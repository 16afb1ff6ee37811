//! A set of offsets or slots that takes about two bits for each where they are dense. Scope: one per watch that still
//! has current values to send.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

const WORDS: usize = 4;
const CHUNK_BITS: u64 = 64 * WORDS as u64;
/// The memory of a chunk, including its part of the tree.
const CHUNK_BYTES: usize = 80;

#[derive(Debug, Default)]
pub(super) struct Marks {
    /// No chunk is all zeros.
    chunks: BTreeMap<u64, [u64; WORDS]>,
}

impl Marks {
    pub(crate) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    pub(crate) fn count(&self) -> u64 {
        self.chunks.values().flatten().map(|word| u64::from(word.count_ones())).sum()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.chunks.len() * CHUNK_BYTES
    }

    pub(crate) fn first(&self) -> Option<u64> {
        let (chunk, words) = self.chunks.first_key_value()?;
        let word = words.iter().position(|word| *word != 0)?;
        Some(chunk * CHUNK_BITS + word as u64 * 64 + u64::from(words[word].trailing_zeros()))
    }

    pub(crate) fn insert(&mut self, number: u64) {
        self.chunks.entry(number / CHUNK_BITS).or_default()[word_of(number)] |= 1 << (number % 64);
    }

    /// Returns whether the number was in the set.
    pub(crate) fn remove(&mut self, number: u64) -> bool {
        let Entry::Occupied(mut chunk) = self.chunks.entry(number / CHUNK_BITS) else { return false };
        let (word, bit) = (&mut chunk.get_mut()[word_of(number)], 1 << (number % 64));
        let found = *word & bit != 0;
        *word &= !bit;
        if *chunk.get() == [0; WORDS] {
            chunk.remove();
        }
        found
    }
}

fn word_of(number: u64) -> usize {
    (number % CHUNK_BITS / 64) as usize
}

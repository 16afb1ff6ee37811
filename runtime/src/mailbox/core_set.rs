//! A set of cores, so that a turn visits only the cores that it has business with. Scope: a value.

/// The most cores of a process. A connection id names its core in one byte.
pub const CORES_MAX: usize = 256;
pub(super) const WORDS: usize = CORES_MAX / 64;

/// Core numbers below [`CORES_MAX`]. As an iterator, it removes and returns them in ascending order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CoreSet(pub(super) [u64; WORDS]);

impl CoreSet {
    #[inline]
    pub fn insert(&mut self, core: u16) {
        self.0[usize::from(core / 64)] |= 1 << (core % 64);
    }

    #[inline]
    pub fn remove(&mut self, core: u16) {
        self.0[usize::from(core / 64)] &= !(1 << (core % 64));
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.iter().fold(0, |any, word| any | word) == 0
    }
}

impl Iterator for CoreSet {
    type Item = u16;

    #[inline]
    fn next(&mut self) -> Option<u16> {
        let (index, word) = (0..).zip(&mut self.0).find(|(_, word)| **word != 0)?;
        let bit = word.trailing_zeros() as u16;
        *word &= *word - 1;
        Some(index * 64 + bit)
    }
}

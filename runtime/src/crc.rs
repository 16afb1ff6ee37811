//! CRC-32C of many short inputs. Scope: pure functions.
//! Invariants: every result equals that of the `crc32c` crate, which is also the path on other processors.
//!
//! The CRC instruction takes three cycles, but one can start in each. So three inputs cost no more than one, and a copy
//! made in the same loop is almost free.

/// How many inputs are checksummed together.
pub const LANES: usize = 3;

/// Continues `crc` over `bytes`.
#[must_use]
#[inline]
pub fn extend(crc: u32, bytes: &[u8]) -> u32 {
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    if cpu::has_crc() {
        // SAFETY: the processor has the CRC instructions.
        return unsafe { hardware::extend(crc, bytes) };
    }
    crc32c::crc32c_append(crc, bytes)
}

/// What `seed` contributes to the checksum of any input of this length. A CRC is linear, so
/// `extend(seed, input) == extend(0, input) ^ shift(seed, input.len())`.
#[must_use]
#[inline]
pub fn shift(seed: u32, length: u32) -> u32 {
    let (mut shifted, mut rest, mut place) = (seed, length, 0);
    while rest != 0 {
        shifted = multiply(shifted, POWERS[place][usize::from(rest as u8)]);
        (rest, place) = (rest >> 8, place + 1);
    }
    shifted
}

/// `POWERS[place][digit]` shifts by `digit << 8 * place` bytes.
static POWERS: [[u32; 256]; 4] = {
    // Polynomials are bit-reversed, so these are 1 and x^8.
    let (mut powers, mut step, mut place) = ([[1 << 31; 256]; 4], 1 << 23, 0);
    while place < 4 {
        let mut digit = 1;
        while digit < 256 {
            powers[place][digit] = multiply_portable(powers[place][digit - 1], step);
            digit += 1;
        }
        step = multiply_portable(powers[place][255], step);
        place += 1;
    }
    powers
};

/// The product of two polynomials, modulo that of CRC-32C.
#[inline]
fn multiply(a: u32, b: u32) -> u32 {
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    if cpu::has_multiply() {
        // SAFETY: the processor has the CRC instructions and carry-less multiplication.
        return unsafe { cpu::multiply(a, b) };
    }
    multiply_portable(a, b)
}

const fn multiply_portable(mut a: u32, mut b: u32) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut product = 0;
    while a != 0 {
        product ^= b * (a >> 31);
        b = (b >> 1) ^ (POLYNOMIAL * (b & 1));
        a <<= 1;
    }
    product
}

/// Bytes to checksum: eight of a header, then the payload.
#[derive(Clone, Copy, Debug, Default)]
pub struct Input<'a> {
    pub header: [u8; 8],
    pub payload: &'a [u8],
}

/// The checksum of each input, starting from `seed`.
#[must_use]
#[inline]
pub fn of_each(seed: u32, inputs: &[Input<'_>; LANES]) -> [u32; LANES] {
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    if cpu::has_crc() {
        // SAFETY: the processor has the CRC instructions.
        return unsafe { hardware::of_each(seed, inputs) };
    }
    portable(seed, inputs)
}

/// As `of_each`, and appends each payload to `out`, after `GAP` zeros for its header.
#[inline]
pub fn append_each<const GAP: usize>(
    out: &mut Vec<u8>,
    seed: u32,
    inputs: &[Input<'_>; LANES],
) -> [u32; LANES] {
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
    if cpu::has_crc() {
        // SAFETY: the processor has the CRC instructions.
        return unsafe { hardware::append_each::<GAP>(out, seed, inputs) };
    }
    append_portable::<GAP>(out, seed, inputs)
}

fn portable(seed: u32, inputs: &[Input<'_>; LANES]) -> [u32; LANES] {
    inputs.map(|input| crc32c::crc32c_append(crc32c::crc32c_append(seed, &input.header), input.payload))
}

fn append_portable<const GAP: usize>(
    out: &mut Vec<u8>,
    seed: u32,
    inputs: &[Input<'_>; LANES],
) -> [u32; LANES] {
    for input in inputs {
        out.extend_from_slice(&[0; GAP]);
        out.extend_from_slice(input.payload);
    }
    portable(seed, inputs)
}

#[cfg(target_arch = "x86_64")]
mod cpu {
    use std::arch::x86_64::{_mm_clmulepi64_si128, _mm_cvtsi32_si128, _mm_cvtsi128_si64};
    pub(crate) use std::arch::x86_64::{
        _mm_crc32_u8 as crc_u8, _mm_crc32_u32 as crc_u32, _mm_crc32_u64 as crc_u64,
    };

    #[inline]
    pub(crate) fn has_crc() -> bool {
        is_x86_feature_detected!("sse4.2")
    }

    #[inline]
    pub(crate) fn has_multiply() -> bool {
        has_crc() && is_x86_feature_detected!("pclmulqdq")
    }

    #[inline]
    #[target_feature(enable = "sse4.2,pclmulqdq")]
    pub(crate) fn multiply(a: u32, b: u32) -> u32 {
        let (a, b) = (_mm_cvtsi32_si128(a.cast_signed()), _mm_cvtsi32_si128(b.cast_signed()));
        let product = _mm_cvtsi128_si64(_mm_clmulepi64_si128::<0>(a, b)).cast_unsigned() << 1;
        crc_u32(0, product as u32) ^ (product >> 32) as u32
    }
}

#[cfg(target_arch = "aarch64")]
mod cpu {
    pub(crate) use std::arch::aarch64::{__crc32cb as crc_u8, __crc32cw as crc_u32};
    use std::arch::aarch64::{__crc32cd, vmull_p64};
    use std::arch::is_aarch64_feature_detected;

    #[inline]
    pub(crate) fn has_crc() -> bool {
        is_aarch64_feature_detected!("crc")
    }

    /// The feature `aes` includes PMULL.
    #[inline]
    pub(crate) fn has_multiply() -> bool {
        has_crc() && is_aarch64_feature_detected!("aes")
    }

    #[inline]
    #[target_feature(enable = "crc")]
    pub(crate) fn crc_u64(state: u64, word: u64) -> u64 {
        __crc32cd(state as u32, word).into()
    }

    #[inline]
    #[target_feature(enable = "crc,aes")]
    pub(crate) fn multiply(a: u32, b: u32) -> u32 {
        let product = (vmull_p64(a.into(), b.into()) as u64) << 1;
        crc_u32(0, product as u32) ^ (product >> 32) as u32
    }
}

/// A *state* is the inverted checksum. The inputs advance together as far as the shortest reaches. Closures are avoided,
/// because they inherit the target feature and so are not inlined into their generic callers.
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod hardware {
    use std::mem::MaybeUninit;

    use super::cpu::{crc_u8, crc_u32, crc_u64};
    use super::{Input, LANES, shift};

    /// From this length on, splitting an input into lanes saves more time than combining their checksums takes.
    const LONG_BYTES: usize = 384;
    /// Keeps the length of a lane within 32 bits.
    const LANE_STEPS_MAX: usize = 1 << 20;
    const STEP: usize = 32;
    type Step = [u8; STEP];

    #[inline]
    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
    #[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
    pub(crate) fn extend(crc: u32, bytes: &[u8]) -> u32 {
        if bytes.len() < LONG_BYTES { extend_short(crc, bytes) } else { extend_long(crc, bytes) }
    }

    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
    #[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
    fn extend_long(crc: u32, bytes: &[u8]) -> u32 {
        let steps = bytes.as_chunks::<STEP>().0;
        let count = (steps.len() / LANES).min(LANE_STEPS_MAX);
        let (a, b, c) = (&steps[..count], &steps[count..][..count], &steps[2 * count..][..count]);
        let (mut x, mut y, mut z) = (u64::from(!crc), 0, 0);
        for at in 0..count {
            (x, y, z) = (step(x, &a[at]), step(y, &b[at]), step(z, &c[at]));
        }
        let lane_bytes = (count * STEP) as u32;
        let state = shift(x as u32, 2 * lane_bytes) ^ shift(y as u32, lane_bytes) ^ z as u32;
        extend(!state, &bytes[LANES * count * STEP..])
    }

    #[inline]
    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
    #[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
    fn extend_short(crc: u32, mut bytes: &[u8]) -> u32 {
        let mut state = u64::from(!crc);
        while let Some((word, rest)) = bytes.split_first_chunk() {
            (state, bytes) = (crc_u64(state, u64::from_le_bytes(*word)), rest);
        }
        let mut state = state as u32;
        if let Some((word, rest)) = bytes.split_first_chunk() {
            (state, bytes) = (crc_u32(state, u32::from_le_bytes(*word)), rest);
        }
        for byte in bytes {
            state = crc_u8(state, *byte);
        }
        !state
    }

    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
    #[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
    pub(crate) fn of_each(seed: u32, inputs: &[Input<'_>; LANES]) -> [u32; LANES] {
        let ([a, b, c], [mut x, mut y, mut z]) = (steps(inputs), begin(seed, inputs));
        for at in 0..a.len() {
            (x, y, z) = (step(x, &a[at]), step(y, &b[at]), step(z, &c[at]));
        }
        finish([x, y, z], inputs, a.len() * STEP)
    }

    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
    #[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
    pub(crate) fn append_each<const GAP: usize>(
        out: &mut Vec<u8>,
        seed: u32,
        inputs: &[Input<'_>; LANES],
    ) -> [u32; LANES] {
        let ([a, b, c], [mut x, mut y, mut z]) = (steps(inputs), begin(seed, inputs));
        let len = LANES * GAP + inputs[0].payload.len() + inputs[1].payload.len() + inputs[2].payload.len();
        out.reserve(len);
        let room = &mut out.spare_capacity_mut();
        let to_a = place::<GAP>(room, inputs[0].payload, a.len());
        let to_b = place::<GAP>(room, inputs[1].payload, a.len());
        let to_c = place::<GAP>(room, inputs[2].payload, a.len());
        for at in 0..a.len() {
            (x, y, z) = (step(x, &a[at]), step(y, &b[at]), step(z, &c[at]));
            (to_a[at], to_b[at], to_c[at]) = (uninit(a[at]), uninit(b[at]), uninit(c[at]));
        }
        // SAFETY: `place` and the loop have written this much of the capacity between them.
        unsafe { out.set_len(out.len() + len) };
        finish([x, y, z], inputs, a.len() * STEP)
    }

    /// Takes room for a gap and a payload, and fills it except for the first `steps`, which it returns.
    #[inline]
    fn place<'a, const GAP: usize>(
        room: &mut &'a mut [MaybeUninit<u8>],
        payload: &[u8],
        steps: usize,
    ) -> &'a mut [[MaybeUninit<u8>; STEP]] {
        let (gap, rest) = std::mem::take(room).split_at_mut(GAP);
        let (copy, rest) = rest.split_at_mut(payload.len());
        let (front, back) = copy.split_at_mut(steps * STEP);
        gap.write_copy_of_slice(&[0; GAP]);
        if !back.is_empty() {
            back.write_copy_of_slice(&payload[front.len()..]);
        }
        *room = rest;
        &mut front.as_chunks_mut().0[..steps]
    }

    #[inline]
    fn steps<'a>([a, b, c]: &[Input<'a>; LANES]) -> [&'a [Step]; LANES] {
        let (a, b, c) = (a.payload.as_chunks().0, b.payload.as_chunks().0, c.payload.as_chunks().0);
        let count = a.len().min(b.len()).min(c.len());
        [&a[..count], &b[..count], &c[..count]]
    }

    #[inline]
    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
    #[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
    fn begin(seed: u32, inputs: &[Input<'_>; LANES]) -> [u64; LANES] {
        let mut states = [u64::from(!seed); LANES];
        for lane in 0..LANES {
            states[lane] = crc_u64(states[lane], u64::from_le_bytes(inputs[lane].header));
        }
        states
    }

    #[inline]
    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
    #[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
    fn step(state: u64, bytes: &Step) -> u64 {
        // SAFETY: the sizes are equal, and any bytes are a valid integer.
        let [a, b, c, d]: [u64; 4] = unsafe { std::mem::transmute(*bytes) };
        crc_u64(crc_u64(crc_u64(crc_u64(state, a), b), c), d)
    }

    /// Continues each state over its payload from `done` on.
    #[inline]
    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
    #[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
    fn finish(states: [u64; LANES], inputs: &[Input<'_>; LANES], done: usize) -> [u32; LANES] {
        let mut crcs = [0; LANES];
        for lane in 0..LANES {
            crcs[lane] = extend(!(states[lane] as u32), &inputs[lane].payload[done..]);
        }
        crcs
    }

    #[inline]
    fn uninit(bytes: Step) -> [MaybeUninit<u8>; STEP] {
        // SAFETY: `MaybeUninit<u8>` has the layout of `u8`.
        unsafe { std::mem::transmute(bytes) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_shift_agrees_with_the_reference(seed: u32, bits: u32, dropped_bits in 0..32) {
            let length = bits >> dropped_bits;
            prop_assert_eq!(shift(seed, length), crc32c::crc32c_combine(seed, 0, length as usize));
            prop_assert_eq!(multiply(seed, bits), multiply_portable(seed, bits));
        }

        #[test]
        fn every_path_agrees_with_the_reference(
            seed: u32,
            headers: [[u8; 8]; LANES],
            payloads in proptest::array::uniform3(prop_oneof![vec(any::<u8>(), 0..70), vec(any::<u8>(), 0..2_000)]),
            before in vec(any::<u8>(), 0..9),
        ) {
            let inputs = [0, 1, 2].map(|lane| Input { header: headers[lane], payload: &payloads[lane] });
            let whole = inputs.map(|input| [&input.header, input.payload].concat());
            let expected = whole.each_ref().map(|bytes| crc32c::crc32c_append(seed, bytes));
            prop_assert_eq!((extend(seed, &whole[0]), of_each(seed, &inputs)), (expected[0], expected));
            for append in [append_each::<5>, append_portable::<5>] {
                let mut out = before.clone();
                prop_assert_eq!(append(&mut out, seed, &inputs), expected);
                prop_assert_eq!(out, [&before[..], &payloads[0], &payloads[1], &payloads[2]].join(&[0; 5][..]));
            }
        }
    }
}

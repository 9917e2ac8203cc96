//! Checksums of short inputs.
//!
//! A record that is sent alone needs two checksums of a few dozen bytes on every append and read. The general libraries
//! spend most of that time on choosing and setting up an algorithm for long inputs. On x86-64, these functions use the
//! processor's instructions directly. Elsewhere, and for long inputs, they call the libraries.
#![allow(unsafe_code)] // Calling a function that needs a detected processor feature has no safe form.

/// The number of bytes that [`crc32_of_words`] covers: five words, and the first five bytes of the sixth.
const COVERED_LEN: usize = 45;

/// Calls `work` in a context where the checksums of this module can be inlined into it. In a loop, the processor then
/// overlaps one input's chain of dependent instructions with the next one's. `work` must be `#[inline(always)]`.
#[inline]
pub(crate) fn accelerated<R>(work: impl FnOnce() -> R) -> R {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    if x86::is_available() {
        // SAFETY: the processor has the features.
        return unsafe { x86::call(work) };
    }
    work()
}

/// Returns the CRC-32C of `bytes`.
#[inline(always)]
pub(crate) fn crc32c(bytes: &[u8]) -> u32 {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    if (8..=x86::SHORT_MAX).contains(&bytes.len()) && x86::is_available() {
        // SAFETY: the processor has the features.
        return unsafe { x86::crc32c(bytes) };
    }
    // Avoid `checksum(Crc32Iscsi, …)`, which looks up the algorithm on each call.
    crc_fast::crc32_iscsi(bytes)
}

/// Returns the CRC-32 of the first 45 bytes of six little-endian words.
#[inline(always)]
pub(crate) fn crc32_of_words([a, b, c, d, e, f]: [u64; 6]) -> u32 {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    if x86::is_available() {
        // SAFETY: the processor has the features.
        return unsafe { x86::crc32_of_words(a, b, c, d, e, f) };
    }
    crc32_by_library([a, b, c, d, e, f])
}

#[inline(never)]
fn crc32_by_library(words: [u64; 6]) -> u32 {
    crc32fast::hash(&words.map(u64::to_le_bytes).as_flattened()[..COVERED_LEN])
}

#[cfg(all(target_arch = "x86_64", not(miri)))]
mod x86 {
    use std::arch::x86_64::{
        __m128i, _mm_and_si128, _mm_clmulepi64_si128, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si32,
        _mm_srli_si128, _mm_xor_si128,
    };

    use super::COVERED_LEN;

    /// The length up to which this module is faster than the library.
    pub(super) const SHORT_MAX: usize = 256;

    /// The polynomial of CRC-32 without its highest term, with the bits reversed.
    const POLYNOMIAL: u32 = 0xEDB8_8320;

    /// The quotient of x^64 and the polynomial of CRC-32, with the bits reversed.
    const QUOTIENT: u64 = 0x1_F701_1641;

    #[inline(always)]
    pub(super) fn is_available() -> bool {
        is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq")
    }

    #[target_feature(enable = "sse4.2,pclmulqdq")]
    pub(super) fn call<R>(work: impl FnOnce() -> R) -> R {
        work()
    }

    /// Returns the CRC-32C of 8 to [`SHORT_MAX`] bytes.
    #[inline]
    #[target_feature(enable = "sse4.2,pclmulqdq")]
    pub(super) fn crc32c(bytes: &[u8]) -> u32 {
        const INITIAL: u64 = 0xFFFF_FFFF;
        let first = bytes.first_chunk().map_or(0, |first| u64::from_le_bytes(*first));
        let (odd, words) = bytes.as_rchunks::<8>();
        // Leading zeros leave a state of zero unchanged, so the odd bytes are padded to a word. The part of the initial
        // state that they do not use up carries over.
        let bits = 8 * odd.len() as u32;
        let state = _mm_crc32_u64(0, (first ^ INITIAL) << 1 << (63 - bits)) ^ (INITIAL >> bits);
        let add = |state, word: &[u8; 8]| _mm_crc32_u64(state, u64::from_le_bytes(*word));
        let (fours, rest) = words.as_chunks::<4>();
        !rest.iter().fold(fours.iter().fold(state, |state, four| four.iter().fold(state, add)), add) as u32
    }

    /// Computes [`super::crc32_of_words`].
    ///
    /// A CRC is linear, so each word is multiplied by the power of x for its position, independently of the others. The sum
    /// of 96 bits is folded to 64, and Barrett's method finds its remainder. With reversed bits, each product has an extra
    /// factor x, which the powers allow for.
    #[inline]
    #[target_feature(enable = "pclmulqdq")]
    pub(super) fn crc32_of_words(a: u64, b: u64, c: u64, d: u64, e: u64, f: u64) -> u32 {
        const fn followed_by(bytes: usize) -> u64 {
            power_of_x(8 * bytes + 31)
        }
        const POWERS: [u64; 6] = [
            followed_by(COVERED_LEN - 8),
            followed_by(COVERED_LEN - 16),
            followed_by(COVERED_LEN - 24),
            followed_by(COVERED_LEN - 32),
            followed_by(COVERED_LEN - 40),
            followed_by(0),
        ];

        let low_times = |value: __m128i, factor: u64| times(_mm_and_si128(value, vector(0xFFFF_FFFF)), factor);
        let words = [a ^ 0xFFFF_FFFF, b, c, d, e, f << (8 * (48 - COVERED_LEN))];
        let sum = (0..6).fold(vector(0), |sum, at| _mm_xor_si128(sum, times(vector(words[at]), POWERS[at])));
        let folded = _mm_xor_si128(low_times(sum, const { power_of_x(63) }), _mm_srli_si128::<4>(sum));
        let multiple = low_times(low_times(folded, QUOTIENT), u64::from(POLYNOMIAL) << 1 | 1);
        !_mm_cvtsi128_si32(_mm_srli_si128::<4>(_mm_xor_si128(folded, multiple))).cast_unsigned()
    }

    #[inline]
    #[target_feature(enable = "sse2")]
    fn vector(word: u64) -> __m128i {
        _mm_cvtsi64_si128(word.cast_signed())
    }

    /// Multiplies the low half of `value` by `factor`, as polynomials.
    #[inline]
    #[target_feature(enable = "pclmulqdq")]
    fn times(value: __m128i, factor: u64) -> __m128i {
        _mm_clmulepi64_si128::<0>(value, vector(factor))
    }

    /// Returns x to the power of `exponent`, modulo the polynomial, with the bits reversed.
    const fn power_of_x(mut exponent: usize) -> u64 {
        let mut power = 1_u32 << 31;
        while exponent > 0 {
            (power, exponent) = ((power >> 1) ^ ((power & 1) * POLYNOMIAL), exponent - 1);
        }
        power as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc32c_equals_the_library_at_every_length() {
        assert_eq!(crc32c(b"123456789"), 0xE306_9283, "the check value of CRC-32C");
        let bytes = Vec::from_iter((0..600_u32).map(|at| (at.wrapping_mul(0x9E37_79B9) >> 24) as u8));
        for len in 0..bytes.len() - 1 {
            assert_eq!(crc32c(&bytes[1..=len]), crc_fast::crc32_iscsi(&bytes[1..=len]), "{len} bytes");
        }
    }

    proptest::proptest! {
        #[test]
        fn crc32_of_words_equals_the_library(words: [u64; 6]) {
            assert_eq!(crc32_of_words(words), crc32_by_library(words));
        }
    }
}

//! The checksums of batches and frame headers.
//!
//! A record that is sent alone needs two checksums of a few dozen bytes on every append and read. The general libraries
//! spend most of that time on choosing and setting up an algorithm for long inputs. `crc-fast` also links the tables of
//! every CRC variant, which take 0.7 MB. On x86-64, these functions therefore use the processor's instructions directly.
//! Other architectures call the libraries, and so do the RPC frames of the feature `network`.
#![allow(unsafe_code)] // Calling a function that needs a detected processor feature has no safe form.

/// The number of bytes that [`crc32_of_words`] covers: five words, and the first five bytes of the sixth.
const COVERED_LEN: usize = 45;

/// The polynomial of CRC-32C without its highest term, with the bits reversed.
const CASTAGNOLI: u32 = 0x82F6_3B78;

/// The polynomial 1, with the bits reversed.
const ONE: u32 = 1 << 31;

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
    crc32c_append(0, bytes)
}

/// Returns the CRC-32C of some bytes whose own is `crc`, followed by `bytes`.
#[inline(always)]
pub(crate) fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    if bytes.len() >= 8 && x86::is_available() {
        // SAFETY: the processor has the features.
        return unsafe { x86::crc32c_append(crc, bytes) };
    }
    crc32c_anywhere(crc, bytes)
}

#[cfg(not(target_arch = "x86_64"))]
#[inline(always)]
fn crc32c_anywhere(crc: u32, bytes: &[u8]) -> u32 {
    // A digest looks up the algorithm on each call.
    if crc == 0 {
        return crc_fast::crc32_iscsi(bytes);
    }
    let mut digest = crc_fast::Digest::new_with_init_state(crc_fast::CrcAlgorithm::Crc32Iscsi, (!crc).into());
    digest.update(bytes);
    digest.finalize() as u32
}

/// Returns the CRC-32C by table lookups, eight bytes at a time. Besides processors from before 2010, virtual machines with
/// a generic processor model, such as QEMU's `qemu64`, lack the instructions.
#[cfg(target_arch = "x86_64")]
#[inline(never)]
fn crc32c_anywhere(crc: u32, bytes: &[u8]) -> u32 {
    /// `TABLES[n][byte]` is the state after `byte` and `n` zero bytes.
    static TABLES: [[u32; 256]; 8] = {
        let (mut tables, mut at) = ([[0; 256]; 8], 0);
        while at < 8 * 256 {
            let before = if at < 256 { at as u32 } else { tables[at / 256 - 1][at % 256] };
            tables[at / 256][at % 256] = times_power_of_x(before, 8, CASTAGNOLI);
            at += 1;
        }
        tables
    };
    let (words, rest) = bytes.as_chunks::<8>();
    let state = words.iter().fold(!crc, |state, word| {
        let word = (u64::from_le_bytes(*word) ^ u64::from(state)).to_be_bytes();
        TABLES.iter().zip(word).fold(0, |sum, (table, byte)| sum ^ table[usize::from(byte)])
    });
    !rest.iter().fold(state, |state, byte| (state >> 8) ^ TABLES[0][usize::from(state as u8 ^ byte)])
}

/// Returns by which bits two CRC-32Cs differ after the same `len` bytes, if they differed by `difference` before them.
///
/// # Panics
/// If `len` exceeds 8 KiB.
pub(crate) fn crc32c_shift(difference: u32, len: usize) -> u32 {
    const STEP: usize = 64;
    /// `POWERS[n]` is x to the power of the bits in `n` steps.
    static POWERS: [u32; 129] = {
        let (mut powers, mut at) = ([ONE; 129], 1);
        while at < powers.len() {
            powers[at] = times_power_of_x(powers[at - 1], 8 * STEP, CASTAGNOLI);
            at += 1;
        }
        powers
    };
    let factor = !crc32c_append(!difference, &[0; STEP][..len % STEP]);
    let power = POWERS[len / STEP];
    (0..32).fold(0, |product, bit| times_power_of_x(product, 1, CASTAGNOLI) ^ ((power >> bit & 1) * factor))
}

/// Multiplies `value` by x to the power of `exponent`, modulo `polynomial`. All have their bits reversed.
const fn times_power_of_x(mut value: u32, mut exponent: usize, polynomial: u32) -> u32 {
    while exponent > 0 {
        (value, exponent) = ((value >> 1) ^ ((value & 1) * polynomial), exponent - 1);
    }
    value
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
        __m128i, _MM_HINT_T0, _mm_and_si128, _mm_clmulepi64_si128, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si32,
        _mm_cvtsi128_si64, _mm_prefetch, _mm_set_epi64x, _mm_srli_si128, _mm_xor_si128,
    };

    use super::{CASTAGNOLI, COVERED_LEN, ONE, times_power_of_x};
    use crate::platform::sync::{Ordering, StaticFlag};

    /// The number of words up to which one chain of instructions is the fastest.
    const CHAIN_WORDS_MAX: usize = 15;

    /// The number of words up to which [`add_few_words`] is faster than [`add_many_words`].
    const SHORT_WORDS_MAX: usize = 32;

    /// The number of words in each of the last two chains of [`add_few_words`].
    const SHORT_CHAIN_WORDS: usize = 6;

    /// The most steps of 32 bytes that each of the three chains takes before they are combined.
    const STEPS_MAX: usize = 32;

    /// The polynomial of CRC-32 without its highest term, with the bits reversed.
    const POLYNOMIAL: u32 = 0xEDB8_8320;

    /// The quotient of x^64 and the polynomial of CRC-32, with the bits reversed.
    const QUOTIENT: u64 = 0x1_F701_1641;

    /// Whether the processor is known to have both features. One flag is cheaper to check than the standard library's two.
    static IS_DETECTED: StaticFlag = StaticFlag::new(false);

    #[inline(always)]
    pub(super) fn is_available() -> bool {
        // Relaxed: the flag orders no other memory.
        IS_DETECTED.load(Ordering::Relaxed) || detect()
    }

    #[cold]
    fn detect() -> bool {
        let is_available = is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq");
        if is_available {
            // Relaxed: see `is_available`.
            IS_DETECTED.store(true, Ordering::Relaxed);
        }
        is_available
    }

    #[target_feature(enable = "sse4.2,pclmulqdq")]
    pub(super) fn call<R>(work: impl FnOnce() -> R) -> R {
        work()
    }

    /// Continues a CRC-32C over at least 8 bytes.
    #[inline]
    #[target_feature(enable = "sse4.2,pclmulqdq")]
    pub(super) fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
        let initial = u64::from(!crc);
        let first = bytes.first_chunk().map_or(0, |first| u64::from_le_bytes(*first));
        let (odd, words) = bytes.as_rchunks::<8>();
        // Leading zeros leave a state of zero unchanged, so the odd bytes are padded to a word. The part of the initial
        // state that they do not use up carries over.
        let bits = 8 * odd.len() as u32;
        let state = _mm_crc32_u64(0, (first ^ initial) << 1 << (63 - bits)) ^ (initial >> bits);
        let state = match words.len() {
            len if len <= CHAIN_WORDS_MAX => add_words_unrolled(state, words),
            len if len <= SHORT_WORDS_MAX => add_few_words(state, words),
            _ => add_many_words(state, words),
        };
        !state as u32
    }

    /// Does what [`add_words`] does for at most [`CHAIN_WORDS_MAX`] words, without a loop.
    #[inline]
    #[target_feature(enable = "sse4.2")]
    fn add_words_unrolled(mut state: u64, mut words: &[[u8; 8]]) -> u64 {
        for count in [8, 4, 2, 1] {
            if let Some((first, rest)) = words.split_at_checked(count) {
                state = first.iter().fold(state, |state, word| _mm_crc32_u64(state, u64::from_le_bytes(*word)));
                words = rest;
            }
        }
        state
    }

    /// Does what [`add_words`] does, with three chains as in [`add_many_words`] if there are enough words. Two of them have a
    /// fixed length. Nothing else can overlap with the checksum of a single send, so its latency counts.
    #[inline]
    #[target_feature(enable = "sse4.2,pclmulqdq")]
    fn add_few_words(state: u64, words: &[[u8; 8]]) -> u64 {
        const fn past(chains: usize) -> u64 {
            times_power_of_x(ONE, 64 * SHORT_CHAIN_WORDS * chains - 33, CASTAGNOLI) as u64
        }
        let Some((first, rest)) = words.split_last_chunk::<{ 2 * SHORT_CHAIN_WORDS }>() else {
            return add_words(state, words);
        };
        let (second, third) = rest.split_at(SHORT_CHAIN_WORDS);
        let first = times(vector(add_words(state, first)), const { past(2) });
        let second = times(vector(add_words(0, second)), const { past(1) });
        _mm_crc32_u64(0, _mm_cvtsi128_si64(_mm_xor_si128(first, second)).cast_unsigned()) ^ add_words(0, third)
    }

    #[inline]
    #[target_feature(enable = "sse4.2")]
    fn add_words(state: u64, words: &[[u8; 8]]) -> u64 {
        let (steps, rest) = words.as_chunks::<4>();
        let state = steps.iter().fold(state, |state, step| add_step(state, step));
        rest.iter().fold(state, |state, word| _mm_crc32_u64(state, u64::from_le_bytes(*word)))
    }

    #[inline]
    #[target_feature(enable = "sse4.2")]
    fn add_step(state: u64, [a, b, c, d]: &[[u8; 8]; 4]) -> u64 {
        let state = _mm_crc32_u64(_mm_crc32_u64(state, u64::from_le_bytes(*a)), u64::from_le_bytes(*b));
        _mm_crc32_u64(_mm_crc32_u64(state, u64::from_le_bytes(*c)), u64::from_le_bytes(*d))
    }

    /// Does what [`add_words`] does, about three times as fast for long inputs.
    ///
    /// The CRC instruction takes three cycles, and one can start in every cycle. Each block of the input is therefore cut
    /// into thirds, with a chain of instructions each. A CRC is linear, so the state after the block is the sum of the three
    /// states, each multiplied by the power of x for the bytes that follow its third.
    #[inline(never)]
    #[target_feature(enable = "sse4.2,pclmulqdq")]
    fn add_many_words(mut state: u64, mut words: &[[u8; 8]]) -> u64 {
        /// `POWERS[n]` moves a state past `n + 1` steps. The product has an extra factor x, and reducing it adds x^32.
        static POWERS: [u32; 2 * STEPS_MAX] = {
            let (mut powers, mut at) = ([times_power_of_x(ONE, 256 - 33, CASTAGNOLI); 2 * STEPS_MAX], 1);
            while at < powers.len() {
                powers[at] = times_power_of_x(powers[at - 1], 256, CASTAGNOLI);
                at += 1;
            }
            powers
        };
        while let steps @ 1.. = (words.len() / 12).min(STEPS_MAX) {
            let (block, rest) = words.split_at(12 * steps);
            let (block, mut ahead) = (block.as_chunks::<4>().0, rest.as_ptr().cast::<i8>());
            let (mut first, mut second, mut third) = (state, 0, 0);
            for ((a, b), c) in block[..steps].iter().zip(&block[steps..2 * steps]).zip(&block[2 * steps..]) {
                // The processor's prefetcher cannot follow three short streams, which halves the rate for data that is not
                // in the cache. A prefetch beyond the end of the input is harmless.
                _mm_prefetch::<_MM_HINT_T0>(ahead);
                _mm_prefetch::<_MM_HINT_T0>(ahead.wrapping_add(48));
                ahead = ahead.wrapping_add(96);
                (first, second, third) = (add_step(first, a), add_step(second, b), add_step(third, c));
            }
            let past = |state, steps: usize| times(vector(state), POWERS[steps - 1].into());
            let moved = _mm_xor_si128(past(first, 2 * steps), past(second, steps));
            (state, words) = (_mm_crc32_u64(0, _mm_cvtsi128_si64(moved).cast_unsigned()) ^ third, rest);
        }
        add_words(state, words)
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
        const POWERS: [u64; 5] = [
            followed_by(COVERED_LEN - 8),
            followed_by(COVERED_LEN - 16),
            followed_by(COVERED_LEN - 24),
            followed_by(COVERED_LEN - 32),
            followed_by(COVERED_LEN - 40),
        ];

        let low_times = |value: __m128i, factor: u64| times(_mm_and_si128(value, vector(0xFFFF_FFFF)), factor);
        // Two words share a register, and so do their powers.
        let pair = |low: u64, high: u64| _mm_set_epi64x(high.cast_signed(), low.cast_signed());
        let products = |words: __m128i, at: usize| {
            let powers = pair(POWERS[at], POWERS[at + 1]);
            _mm_xor_si128(_mm_clmulepi64_si128::<0>(words, powers), _mm_clmulepi64_si128::<0x11>(words, powers))
        };
        let first = _mm_xor_si128(products(pair(a ^ 0xFFFF_FFFF, b), 0), products(pair(c, d), 2));
        // The power of the last word is 1.
        let last = _mm_xor_si128(times(vector(e), POWERS[4]), vector(f << (8 * (48 - COVERED_LEN))));
        let sum = _mm_xor_si128(first, last);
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

    /// Returns x to the power of `exponent`, modulo the polynomial of CRC-32, with the bits reversed.
    const fn power_of_x(exponent: usize) -> u64 {
        times_power_of_x(ONE, exponent, POLYNOMIAL) as u64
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

    #[test]
    fn crc32c_of_long_inputs_equals_the_library_with_and_without_the_instructions() {
        let bytes = Vec::from_iter((0..1_100_000_u32).map(|at| (at.wrapping_mul(0x9E37_79B9) >> 24) as u8));
        // A block has at most 3,072 bytes, so these lengths have every size of a first and a second block.
        for len in (0..6_400).step_by(7).chain([65_536, 1_000_003]) {
            let input = &bytes[len % 5..][..len];
            let expected = crc_fast::crc32_iscsi(input);
            assert_eq!((crc32c(input), crc32c_anywhere(0, input)), (expected, expected), "{len} bytes");
            let (first, rest) = input.split_at(len % 200 % (len + 1));
            let start = crc32c(first);
            assert_eq!((crc32c_append(start, rest), crc32c_anywhere(start, rest)), (expected, expected), "{len} bytes");
            assert!(rest.len() > 8192 || crc32c_shift(start, rest.len()) == expected ^ crc32c(rest), "{len} bytes");
        }
    }

    proptest::proptest! {
        #[test]
        fn crc32_of_words_equals_the_library(words: [u64; 6]) {
            assert_eq!(crc32_of_words(words), crc32_by_library(words));
        }
    }
}

//! Zigzag varints. A 32-bit integer takes 1 to 5 bytes, and a 64-bit integer 1 to 10. Small values of either sign are
//! short.
//!
//! The reader treats its input as untrusted, and rejects a varint that is too long or overflows its type. Like Kafka,
//! it accepts a non-minimal encoding, because a client's batch is checksummed and stored as it was sent.

/// The maximum encoded length of a 32-bit integer, in bytes.
pub(crate) const I32_LEN_MAX: usize = 5;
/// The maximum encoded length of a 64-bit integer, in bytes.
pub(crate) const I64_LEN_MAX: usize = 10;

#[inline]
pub(super) fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}

#[inline]
pub(super) fn unzigzag(raw: u64) -> i64 {
    (raw >> 1).cast_signed() ^ -((raw & 1).cast_signed())
}

/// Returns the varint length in bytes of a value that is already zigzag-encoded.
#[inline]
fn raw_len(raw: u64) -> usize {
    // As in `put`, well-predicted branches are faster than arithmetic that the next write depends on.
    if raw < 1 << 7 {
        1
    } else if raw < 1 << 14 {
        2
    } else {
        (64 - raw.leading_zeros() as usize).div_ceil(7)
    }
}

/// Returns the encoded length of `value` in bytes. The length is the same for the 32-bit and the 64-bit encoding.
#[inline]
pub(crate) fn len(value: i64) -> usize {
    raw_len(zigzag(value))
}

/// Writes `value` at position `at` and returns the position after it.
///
/// # Panics
/// If the encoded value does not fit in `out`.
#[inline]
pub(crate) fn put(out: &mut [u8], at: usize, value: i64) -> usize {
    let raw = zigzag(value);
    // Almost all varints in a batch take one byte, and most of the rest take two.
    if raw < 1 << 7 {
        out[at] = raw as u8;
        at + 1
    } else if raw < 1 << 14 {
        let both = (raw & 0x7f | 0x80 | raw >> 7 << 8) as u16; // 14 bits and a continuation bit
        out[at..at + 2].copy_from_slice(&both.to_le_bytes());
        at + 2
    } else {
        put_long(out, at, raw)
    }
}

#[inline(never)]
fn put_long(out: &mut [u8], mut at: usize, mut raw: u64) -> usize {
    while raw >= 1 << 7 {
        out[at] = raw as u8 | 0x80; // the low seven bits and a continuation bit
        raw >>= 7;
        at += 1;
    }
    out[at] = raw as u8;
    at + 1
}

/// A cursor that reads varints and byte strings from a slice. Its methods return `None` for truncated or invalid input.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    #[inline]
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Returns the bytes that have not been read.
    #[inline]
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Reads one byte.
    #[inline]
    pub(crate) fn byte(&mut self) -> Option<u8> {
        let (&byte, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(byte)
    }

    /// Reads `len` bytes. Returns `None` if `len` is negative or exceeds the remaining input.
    #[inline]
    pub(crate) fn take(&mut self, len: i32) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(usize::try_from(len).ok()?)?;
        self.rest = rest;
        Some(taken)
    }

    /// Reads a 32-bit zigzag varint.
    #[inline]
    pub(crate) fn i32(&mut self) -> Option<i32> {
        self.raw(I32_LEN_MAX, u32::MAX.into()).map(|raw| unzigzag(raw) as i32) // `raw` is at most u32::MAX
    }

    /// Reads a 64-bit zigzag varint.
    #[inline]
    pub(crate) fn i64(&mut self) -> Option<i64> {
        self.raw(I64_LEN_MAX, u64::MAX).map(unzigzag)
    }

    #[inline]
    fn raw(&mut self, len_max: usize, raw_max: u64) -> Option<u64> {
        // Almost all varints in a batch take one byte, and most of the rest take two.
        match *self.rest {
            [a, ref rest @ ..] if a < 0x80 => {
                self.rest = rest;
                Some(u64::from(a))
            }
            [a, b, ref rest @ ..] if b < 0x80 => {
                self.rest = rest;
                Some(u64::from(a & 0x7f) | u64::from(b) << 7)
            }
            _ => self.long_raw(len_max, raw_max),
        }
    }

    #[inline(never)]
    fn long_raw(&mut self, len_max: usize, raw_max: u64) -> Option<u64> {
        let mut raw = 0_u64;
        for (at, &byte) in self.rest.iter().take(len_max).enumerate() {
            let bits = u64::from(byte & 0x7f);
            let shifted = bits << (7 * at);
            if shifted >> (7 * at) != bits {
                return None; // the tenth byte overflows 64 bits
            }
            raw |= shifted;
            if byte < 0x80 {
                self.rest = &self.rest[at + 1..];
                return (raw <= raw_max).then_some(raw);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn encoded(value: i64) -> Vec<u8> {
        let mut bytes = [0xee; I64_LEN_MAX + 2];
        let end = put(&mut bytes, 1, value);
        assert!(bytes[0] == 0xee && bytes[end] == 0xee, "a byte beside the number {value} was written");
        bytes[1..end].to_vec()
    }

    #[test]
    fn encoding_matches_kafka_test_vectors() {
        // The cases of Kafka's ByteUtilsTest.
        let cases: [(i32, &[u8]); 14] = [
            (0, &[0x00]),
            (-1, &[0x01]),
            (1, &[0x02]),
            (63, &[0x7e]),
            (-64, &[0x7f]),
            (64, &[0x80, 0x01]),
            (-65, &[0x81, 0x01]),
            (8191, &[0xfe, 0x7f]),
            (-8192, &[0xff, 0x7f]),
            (8192, &[0x80, 0x80, 0x01]),
            (1_048_576, &[0x80, 0x80, 0x80, 0x01]),
            (134_217_728, &[0x80, 0x80, 0x80, 0x80, 0x01]),
            (i32::MAX, &[0xfe, 0xff, 0xff, 0xff, 0x0f]),
            (i32::MIN, &[0xff, 0xff, 0xff, 0xff, 0x0f]),
        ];
        for (value, bytes) in cases {
            assert_eq!(encoded(value.into()), bytes, "{value}");
        }
        assert_eq!(encoded(i64::MIN), [[0xff; 9].as_slice(), &[0x01]].concat());
    }

    #[test]
    fn unterminated_or_overflowing_varint_is_rejected() {
        assert_eq!(Reader::new(&[0x80; 4]).i32(), None, "cut off");
        assert_eq!(Reader::new(&[0xff, 0xff, 0xff, 0xff, 0xff, 0x01]).i32(), None, "a sixth byte");
        assert_eq!(Reader::new(&[0xff, 0xff, 0xff, 0xff, 0x1f]).i32(), None, "a 33rd bit");
        assert_eq!(Reader::new(&[0xff; 11]).i64(), None, "an eleventh byte");
        let mut bit_65 = [0xff; 10];
        bit_65[9] = 0x02;
        assert_eq!(Reader::new(&bit_65).i64(), None, "a 65th bit");
        assert_eq!(Reader::new(&[]).i32(), None, "nothing");
        assert_eq!(Reader::new(&[1, 2]).take(-1), None, "a negative length");
        assert_eq!(Reader::new(&[1, 2]).take(3), None, "more than there is");
    }

    #[test]
    fn non_minimal_varint_is_accepted() {
        assert_eq!(Reader::new(&[0x82, 0x80, 0x00]).i32(), Some(1));
        assert_eq!(Reader::new(&[0x82, 0x00]).i64(), Some(1));
    }

    proptest! {
        #[test]
        fn varint_round_trips_with_the_computed_length(wide: i64, shift in 0_u32..64) {
            let wide = wide >> shift; // otherwise almost all values would have the maximum length
            let narrow = wide as i32;
            let mut bytes = [0; 2 * I64_LEN_MAX];
            let middle = put(&mut bytes, 0, wide);
            let end = put(&mut bytes, middle, narrow.into());
            prop_assert_eq!((middle, end - middle), (len(wide), len(narrow.into())));
            let mut reader = Reader::new(&bytes[..end]);
            prop_assert_eq!((reader.i64(), reader.i32()), (Some(wide), Some(narrow)));
            prop_assert!(reader.rest().is_empty());
        }
    }
}

//! A reader for the fields of stored records.

/// A cursor over a byte slice. Integers are little-endian, as in all of Headwater's own formats.
///
/// Each method consumes its field from the front, and returns `None` if the input is too short or the text is not UTF-8.
#[derive(Clone, Debug)]
pub(crate) struct ByteReader<'a>(&'a [u8]);

macro_rules! integers {
    ($($integer:ident),*) => {$(
        pub(crate) fn $integer(&mut self) -> Option<$integer> {
            self.array().map($integer::from_le_bytes)
        }
    )*};
}

impl<'a> ByteReader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    integers!(u8, u16, u32, u64, u128, i16, i32, i64);

    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub(crate) fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    /// Reads `len` bytes of UTF-8.
    pub(crate) fn text(&mut self, len: u32) -> Option<&'a str> {
        str::from_utf8(self.bytes(usize::try_from(len).ok()?)?).ok()
    }

    /// Reads a `u32` length, followed by that many bytes of UTF-8.
    pub(crate) fn prefixed_text(&mut self) -> Option<&'a str> {
        let len = self.u32()?;
        self.text(len)
    }

    /// Returns the bytes that have not been read.
    pub(crate) fn rest(self) -> &'a [u8] {
        self.0
    }

    /// Returns the bytes that have not been read, as UTF-8.
    pub(crate) fn rest_text(self) -> Option<&'a str> {
        str::from_utf8(self.0).ok()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_read_in_order_and_little_endian() {
        let mut reader = ByteReader::new(b"\x01\x02\xfe\xff\x02\0\0\0hiend");
        assert_eq!((reader.u16(), reader.i16(), reader.prefixed_text()), (Some(0x0201), Some(-2), Some("hi")));
        assert_eq!(reader.rest_text(), Some("end"));
    }

    #[test]
    fn short_input_and_invalid_text_return_none() {
        assert_eq!(ByteReader::new(&[1, 2, 3]).u32(), None);
        assert_eq!(ByteReader::new(b"\xff\xff\xff\xffa").prefixed_text(), None);
        assert_eq!(ByteReader::new(b"\x01\0\0\0\xff").prefixed_text(), None);
    }
}

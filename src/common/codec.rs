//! What makes values out of a record's bytes, and bytes out of values.
//!
//! A [`Codec`] is what a [typed topic](crate::TypedTopic) is made with. Built in are [`Bytes`] and [`Utf8`], and behind
//! features `Json` and `Postcard` for everything that serde knows.
//!
//! ```
//! use headwater::codec::{Codec, CodecError};
//!
//! /// A price in cents, as 8 bytes.
//! struct Cents;
//! impl Codec<u64> for Cents {
//!     fn encode(&self, value: &u64, into: &mut Vec<u8>) -> Result<(), CodecError> {
//!         into.extend_from_slice(&value.to_le_bytes());
//!         Ok(())
//!     }
//!     fn decode(&self, bytes: &[u8]) -> Result<u64, CodecError> {
//!         let bytes = bytes.try_into().map_err(|_| CodecError::new(format!("{} bytes instead of 8", bytes.len())))?;
//!         Ok(u64::from_le_bytes(bytes))
//!     }
//! }
//!
//! let mut bytes = Vec::new();
//! Cents.encode(&1990, &mut bytes)?;
//! assert_eq!(Cents.decode(&bytes)?, 1990);
//! assert_eq!(Cents.decode(b"19.90").unwrap_err().to_string(), "5 bytes instead of 8");
//! # Ok::<(), CodecError>(())
//! ```
//!
//! # Features
//!
//! - `json`: `codec::Json`, values as JSON text. Brings `serde` and `serde_json`.
//! - `postcard`: `codec::Postcard`, values as [postcard](https://docs.rs/postcard) bytes: smaller than JSON and quicker
//!   to read, but without names: a type that gains or loses a field no longer reads what was written before. Brings
//!   `serde` and `postcard`.

use std::fmt;
use std::sync::Arc;

/// Makes bytes out of values of one type, and values out of bytes.
///
/// What was encoded must decode to the same value, in this release of a program and in those to come: the bytes stay
/// in the log. Threads share a codec.
pub trait Codec<T>: Send + Sync {
    /// Appends the value's bytes to `into`, and leaves alone what is there. After an error it may have appended some.
    ///
    /// # Errors
    /// A value that the format cannot say. It is not sent then.
    fn encode(&self, value: &T, into: &mut Vec<u8>) -> Result<(), CodecError>;

    /// The value that all of `bytes` are.
    ///
    /// # Errors
    /// Bytes that are no such value, also if they go on behind it: they come from a log that others may write to.
    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError>;
}

impl<T, C: Codec<T> + ?Sized> Codec<T> for Arc<C> {
    fn encode(&self, value: &T, into: &mut Vec<u8>) -> Result<(), CodecError> {
        (**self).encode(value, into)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        (**self).decode(bytes)
    }
}

/// Why a codec could not do its work, in words.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CodecError(String);

impl CodecError {
    /// An error with this reason, such as what the format's own library said.
    pub fn new(reason: impl fmt::Display) -> Self {
        Self(reason.to_string())
    }
}

impl fmt::Display for CodecError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for CodecError {}

/// Bytes as they are.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Bytes;

impl Codec<Vec<u8>> for Bytes {
    fn encode(&self, value: &Vec<u8>, into: &mut Vec<u8>) -> Result<(), CodecError> {
        into.extend_from_slice(value);
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Vec<u8>, CodecError> {
        Ok(bytes.to_vec())
    }
}

/// Text in UTF-8. Bytes that are not are refused, with the place of the first that is wrong.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Utf8;

impl Codec<String> for Utf8 {
    fn encode(&self, value: &String, into: &mut Vec<u8>) -> Result<(), CodecError> {
        into.extend_from_slice(value.as_bytes());
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<String, CodecError> {
        std::str::from_utf8(bytes).map(str::to_owned).map_err(CodecError::new)
    }
}

/// Values as JSON, compact, one a record.
///
/// JSON has no NaN and no infinity: serde_json writes `null` in their place, which does not come back as a number. Map
/// keys must be text or numbers; others are refused when they are encoded.
///
/// ```
/// use headwater::codec::{Codec, Json};
/// let mut bytes = Vec::new();
/// Json.encode(&vec![1, 2], &mut bytes)?;
/// assert_eq!(bytes, b"[1,2]");
/// let refusal = Codec::<Vec<u32>>::decode(&Json, b"[1,2").unwrap_err();
/// assert_eq!(refusal.to_string(), "EOF while parsing a list at line 1 column 4");
/// # Ok::<(), headwater::codec::CodecError>(())
/// ```
#[cfg(feature = "json")]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Json;

#[cfg(feature = "json")]
impl<T: serde::Serialize + serde::de::DeserializeOwned> Codec<T> for Json {
    fn encode(&self, value: &T, into: &mut Vec<u8>) -> Result<(), CodecError> {
        serde_json::to_writer(into, value).map_err(CodecError::new)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        serde_json::from_slice(bytes).map_err(CodecError::new)
    }
}

/// Values as postcard writes them: no names, no types, varints.
///
/// The bytes do not say what they are, so that only a few mistakes are noticed: bytes that end too early or go on
/// behind the value, and values that a type cannot have.
///
/// ```
/// use headwater::codec::{Codec, Postcard};
/// let mut bytes = Vec::new();
/// Postcard.encode(&vec![1_u32, 200], &mut bytes)?;
/// assert_eq!(bytes, [2, 1, 200, 1]);
/// let refusal = Codec::<u32>::decode(&Postcard, &bytes).unwrap_err();
/// assert_eq!(refusal.to_string(), "the value ends at byte 1 of 4");
/// # Ok::<(), headwater::codec::CodecError>(())
/// ```
#[cfg(feature = "postcard")]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Postcard;

#[cfg(feature = "postcard")]
impl<T: serde::Serialize + serde::de::DeserializeOwned> Codec<T> for Postcard {
    fn encode(&self, value: &T, into: &mut Vec<u8>) -> Result<(), CodecError> {
        postcard::to_io(value, into).map(drop).map_err(CodecError::new)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        let (value, rest) = postcard::take_from_bytes(bytes).map_err(CodecError::new)?;
        if rest.is_empty() {
            return Ok(value);
        }
        let (end, len) = (bytes.len() - rest.len(), bytes.len());
        Err(CodecError::new(format_args!("the value ends at byte {end} of {len}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_appends_and_decoding_takes_all_of_it() {
        let mut bytes = b"before ".to_vec();
        Utf8.encode(&"text".to_owned(), &mut bytes).expect("text");
        Bytes.encode(&vec![0xff], &mut bytes).expect("bytes");
        assert_eq!(bytes, b"before text\xff");
        assert_eq!(Bytes.decode(&bytes), Ok(bytes.clone()));
        let refusal = Utf8.decode(&bytes).expect_err("0xff is nowhere in UTF-8");
        assert_eq!(refusal.to_string(), "invalid utf-8 sequence of 1 bytes from index 11");
        let shared: Arc<dyn Codec<String>> = Arc::new(Utf8);
        assert_eq!(shared.decode(b"text"), Ok("text".to_owned()));
    }

    #[cfg(feature = "json")]
    #[test]
    fn json_refuses_what_it_cannot_say_and_what_is_behind_the_value() {
        let mut bytes = b"before ".to_vec();
        let by_pair = std::collections::BTreeMap::from([((1, 2), 3)]);
        assert_eq!(Json.encode(&by_pair, &mut bytes).expect_err("no such key").to_string(), "key must be a string");
        assert!(bytes.starts_with(b"before "));
        assert_eq!(Codec::<u32>::decode(&Json, b" 7 "), Ok(7));
        assert!(Codec::<u32>::decode(&Json, b"7 8").is_err());
        assert!(Codec::<u32>::decode(&Json, b"").is_err());
        assert!(Codec::<u32>::decode(&Json, b"\"7\"").is_err());
    }

    #[cfg(feature = "postcard")]
    #[test]
    fn postcard_gives_back_what_it_was_given_and_refuses_the_rest() {
        let value = (7_u64, "text".to_owned(), Some(vec![1.5_f64, f64::INFINITY]));
        let mut bytes = Vec::new();
        Postcard.encode(&value, &mut bytes).expect("a value");
        assert_eq!(Codec::<(u64, String, Option<Vec<f64>>)>::decode(&Postcard, &bytes), Ok(value));
        for end in 0..bytes.len() {
            let refusal = Codec::<(u64, String, Option<Vec<f64>>)>::decode(&Postcard, &bytes[..end]);
            assert!(refusal.is_err(), "cut at {end}");
        }
        assert!(Codec::<bool>::decode(&Postcard, &[2]).is_err());
    }
}

//! Codecs, which convert between typed values and the bytes of a record.
//!
//! A [typed topic](crate::TypedTopic) is created with a [`Codec`]. [`Bytes`] and [`Utf8`] are always available. `Json`
//! and `Postcard` support any serde type, and each needs a Cargo feature.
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
//! - `json`: `codec::Json` encodes values as JSON text. Depends on `serde` and `serde_json`.
//! - `postcard`: `codec::Postcard` encodes values with [postcard](https://docs.rs/postcard), which is smaller and
//!   faster to decode than JSON. It stores no field names, so a type that gains or loses a field cannot decode older
//!   records. Depends on `serde` and `postcard`.

use crate::common::error::Error;
use crate::common::types::{Offset, PartitionId, TopicName};
use std::any::type_name;
use std::fmt;
use std::sync::Arc;

/// A serializer and deserializer for record values of type `T`.
///
/// Encoded bytes stay in the log, so they must decode to the same value in future releases of the application too. A
/// codec is shared between threads.
pub trait Codec<T>: Send + Sync {
    /// Appends the encoded value to `into`, without changing its existing contents. After an error, `into` may end with
    /// a partial encoding.
    ///
    /// # Errors
    /// Fails if the format cannot represent the value. The record is then not sent.
    fn encode(&self, value: &T, into: &mut Vec<u8>) -> Result<(), CodecError>;

    /// Decodes one value from the whole of `bytes`.
    ///
    /// # Errors
    /// Fails if `bytes` is not a valid encoding or has trailing bytes. Treat the input as untrusted, because other
    /// producers may write to the topic.
    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError>;

    /// Checks the output of `encode` before a [typed producer](crate::TypedProducer::check_round_trip) sends it. The default
    /// accepts everything.
    ///
    /// # Errors
    /// Fails if no reader could get the value back from these bytes.
    fn check(&self, _encoded: &[u8]) -> Result<(), CodecError> {
        Ok(())
    }

    /// Returns the encoding of `value` if the value already has it, and [`decode`](Self::decode) is sure to accept it.
    #[doc(hidden)]
    fn borrow_encoded<'v>(&self, _value: &'v T) -> Option<&'v [u8]> {
        None
    }
}

impl<T, C: Codec<T> + ?Sized> Codec<T> for Arc<C> {
    fn encode(&self, value: &T, into: &mut Vec<u8>) -> Result<(), CodecError> {
        (**self).encode(value, into)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        (**self).decode(bytes)
    }

    fn check(&self, encoded: &[u8]) -> Result<(), CodecError> {
        (**self).check(encoded)
    }

    fn borrow_encoded<'v>(&self, value: &'v T) -> Option<&'v [u8]> {
        (**self).borrow_encoded(value)
    }
}

/// Appends the encoded value to `into`, and fails if `check` rejects those bytes.
pub(crate) fn encode_checked<T>(
    codec: &(impl Codec<T> + ?Sized),
    value: &T,
    into: &mut Vec<u8>,
    check: impl FnOnce(&[u8]) -> Result<(), CodecError>,
) -> Result<(), CodecError> {
    let start = into.len();
    codec.encode(value, into)?;
    check(&into[start..]).map_err(|error| CodecError::new(format_args!("its codec cannot read it back: {error}")))
}

/// An error message from a codec that failed to encode or decode a value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CodecError(String);

impl CodecError {
    /// Creates an error with this message, such as the error of the underlying serialization library.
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

/// A codec that passes bytes through unchanged.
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

    fn borrow_encoded<'v>(&self, value: &'v Vec<u8>) -> Option<&'v [u8]> {
        Some(value)
    }
}

/// A codec for UTF-8 strings. Decoding invalid UTF-8 fails with the index of the first invalid byte.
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

    fn borrow_encoded<'v>(&self, value: &'v String) -> Option<&'v [u8]> {
        Some(value.as_bytes())
    }
}

/// A codec that stores each value as one compact JSON document.
///
/// Encoding fails for a value that JSON would change:
///
/// - NaN or an infinity, at any depth.
/// - `Some(None)` and any other `Some` of a `null`, if the type would read it back as `None`.
/// - A map key that is neither a string nor a number.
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
        crate::common::json_nulls::encode(value, into).map_err(CodecError::new)
    }

    fn decode(&self, bytes: &[u8]) -> Result<T, CodecError> {
        serde_json::from_slice(bytes).map_err(CodecError::new)
    }

    /// Rejects a `null` that the type does not accept, and nesting beyond 128 levels. Other differences, such as a skipped field,
    /// are the choice of the type's author, and a reader with another type can decode them.
    fn check(&self, encoded: &[u8]) -> Result<(), CodecError> {
        match serde_json::from_slice::<T>(encoded) {
            Err(error) if !error.is_data() || error.to_string().starts_with("invalid type: null") => {
                Err(CodecError::new(error))
            }
            _ => Ok(()),
        }
    }
}

/// A codec for the postcard format, which uses varints and stores no field names or types.
///
/// The format is not self-describing, so decoding detects only truncated input, trailing bytes, and values that are
/// invalid for the type. It cannot read types with serde's `tag`, `untagged`, `flatten` or `skip_serializing_if`.
///
/// A value of a recursive type is refused if decoding it takes more than 1 MiB of stack, which allows some thousand levels.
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
        let (value, rest) = crate::common::postcard_depth::take_from_bytes(bytes).map_err(CodecError::new)?;
        if rest.is_empty() {
            return Ok(value);
        }
        let (end, len) = (bytes.len() - rest.len(), bytes.len());
        Err(CodecError::new(format_args!("the value ends at byte {end} of {len}")))
    }

    fn check(&self, encoded: &[u8]) -> Result<(), CodecError> {
        Codec::<T>::decode(self, encoded).map(drop)
    }
}

/// Builds the error for a value of type `T` that cannot be encoded.
pub(crate) fn encode_failed<T>(topic: &TopicName, cause: &CodecError) -> Error {
    let what = format!("a value of type {} cannot be encoded, so it was not sent to topic {topic}", type_name::<T>());
    Error::Codec { what, reason: cause.to_string() }
}

/// Builds the error for a record that cannot be decoded as `T`.
pub(crate) fn decode_failed<T>(topic: &TopicName, partition: PartitionId, offset: Offset, cause: &CodecError) -> Error {
    let what = format!("offset {offset} of {topic}-{partition} cannot be decoded as {}", type_name::<T>());
    Error::Codec { what, reason: cause.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(feature = "postcard")]
    #[test]
    fn postcard_refuses_nesting_that_would_overflow_the_stack() {
        #[derive(Debug, serde::Serialize, serde::Deserialize)]
        struct List(Option<Box<List>>);
        let nested = |levels: usize| Codec::<List>::decode(&Postcard, &[vec![1; levels], vec![0]].concat()).map(drop);
        assert_eq!(nested(500), Ok(()));
        assert!(nested(1_000_000).expect_err("too deep").to_string().contains("nested too deeply"));
    }

    #[test]
    fn encode_appends_and_decode_consumes_all_bytes() {
        let mut bytes = b"before ".to_vec();
        Utf8.encode(&"text".to_owned(), &mut bytes).expect("text");
        Bytes.encode(&vec![0xff], &mut bytes).expect("bytes");
        assert_eq!(bytes, b"before text\xff");
        assert_eq!(Bytes.decode(&bytes), Ok(bytes.clone()));
        let rejection = Utf8.decode(&bytes).expect_err("0xff is invalid in UTF-8");
        assert_eq!(rejection.to_string(), "invalid utf-8 sequence of 1 bytes from index 11");
        let shared: Arc<dyn Codec<String>> = Arc::new(Utf8);
        assert_eq!(shared.decode(b"text"), Ok("text".to_owned()));
    }

    #[cfg(feature = "json")]
    #[test]
    fn json_rejects_unrepresentable_values_and_trailing_bytes() {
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
    fn postcard_round_trips_and_rejects_invalid_input() {
        let value = (7_u64, "text".to_owned(), Some(vec![1.5_f64, f64::INFINITY]));
        let mut bytes = Vec::new();
        Postcard.encode(&value, &mut bytes).expect("a value");
        assert_eq!(Codec::<(u64, String, Option<Vec<f64>>)>::decode(&Postcard, &bytes), Ok(value));
        for end in 0..bytes.len() {
            let rejection = Codec::<(u64, String, Option<Vec<f64>>)>::decode(&Postcard, &bytes[..end]);
            assert!(rejection.is_err(), "cut at {end}");
        }
        assert!(Codec::<bool>::decode(&Postcard, &[2]).is_err());
    }
}

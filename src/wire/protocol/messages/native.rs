//! The messages of Native, an API that only Headwater has. It carries what the Kafka protocol has no form for.

use std::borrow::Cow;

use postcard::de_flavors::{Flavor, Slice};
#[cfg(feature = "listener")]
use serde::de::DeserializeOwned;

use super::super::wire;

/// The API key, next to that of QueueAdmin.
pub(crate) const NATIVE: i16 = 0x4858;
/// The most bytes of numbers, lengths and tags in a request. Strings and record batches do not count.
#[cfg(feature = "listener")]
const STRUCTURE_BYTES_MAX: usize = 512 << 10;

messages! {
    /// A Native request.
    struct NativeApiRequest: 0x4858, 0..=1 {
        /// A [`NativeRequest`](crate::wire::native::NativeRequest), encoded with postcard.
        request: Cow<'a, [u8]>,
    }

    /// The response to a [`NativeApiRequest`].
    struct NativeApiResponse: 0x4858, 0..=1 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        /// The reply, encoded with postcard. With an error code, it is empty or holds a
        /// [`RemoteError`](crate::wire::native::error::RemoteError).
        reply: Cow<'a, [u8]>,
    }
}

/// Decodes the postcard payload of a client's request.
///
/// An element of a list can take one byte on the wire and a hundred in memory, so the size of a request is no limit for
/// its memory. Every element has at least one byte of structure, and those are limited.
#[cfg(feature = "listener")]
pub(crate) fn decode_payload<T: DeserializeOwned>(bytes: &[u8]) -> postcard::Result<T> {
    let flavor = Limited { bytes: Slice::new(bytes), structure_left: STRUCTURE_BYTES_MAX };
    T::deserialize(&mut postcard::Deserializer::from_flavor(flavor))
}

/// Input that ends early if it has too many bytes that postcard reads one by one.
struct Limited<'de> {
    bytes: Slice<'de>,
    structure_left: usize,
}

impl<'de> Flavor<'de> for Limited<'de> {
    type Remainder = &'de [u8];
    type Source = &'de [u8];

    fn pop(&mut self) -> postcard::Result<u8> {
        self.structure_left = self.structure_left.checked_sub(1).ok_or(postcard::Error::DeserializeUnexpectedEnd)?;
        self.bytes.pop()
    }

    fn size_hint(&self) -> Option<usize> {
        self.bytes.size_hint()
    }

    fn try_take_n(&mut self, count: usize) -> postcard::Result<&'de [u8]> {
        self.bytes.try_take_n(count)
    }

    fn finalize(self) -> postcard::Result<&'de [u8]> {
        self.bytes.finalize()
    }
}

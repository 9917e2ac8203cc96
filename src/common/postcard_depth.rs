//! Decodes postcard with a limit on recursion.
//!
//! The format has no limit of its own, so a few bytes can make a recursive type overflow the stack. It does not mark levels either.
//! But each level reads at least one byte, so the reader can watch how far the stack has grown.

use postcard::de_flavors::{Flavor, Slice};
use serde::de::DeserializeOwned;

/// Half of the stack that Rust and tokio give a thread.
const STACK_BYTES_MAX: usize = 1 << 20;

struct Bounded<'de> {
    input: Slice<'de>,
    stack_start: usize,
}

#[inline]
fn stack_position() -> usize {
    let local = 0_u8;
    std::ptr::from_ref(&local).addr()
}

impl<'de> Flavor<'de> for Bounded<'de> {
    type Remainder = &'de [u8];
    type Source = &'de [u8];

    #[inline]
    fn pop(&mut self) -> postcard::Result<u8> {
        if self.stack_start.abs_diff(stack_position()) > STACK_BYTES_MAX {
            // Decoding from a slice has no other use for this error.
            return Err(postcard::Error::SerializeBufferFull);
        }
        self.input.pop()
    }

    #[inline]
    fn size_hint(&self) -> Option<usize> {
        self.input.size_hint()
    }

    #[inline]
    fn try_take_n(&mut self, count: usize) -> postcard::Result<&'de [u8]> {
        self.input.try_take_n(count)
    }

    fn finalize(self) -> postcard::Result<&'de [u8]> {
        self.input.finalize()
    }
}

/// Decodes the value at the start of `bytes`, and returns it with the rest.
pub(super) fn take_from_bytes<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), String> {
    let mut decoder =
        postcard::Deserializer::from_flavor(Bounded { input: Slice::new(bytes), stack_start: stack_position() });
    let decoded = T::deserialize(&mut decoder).and_then(|value| Ok((value, decoder.finalize()?)));
    decoded.map_err(|error| match error {
        postcard::Error::SerializeBufferFull => "the value is nested too deeply for 1 MiB of stack".into(),
        error => error.to_string(),
    })
}

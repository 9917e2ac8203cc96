//! Encoding and decoding messages that carry record batches, without needless copies of the batches.

use std::cell::RefCell;

use bytes::Bytes;
use postcard::ser_flavors::{Flavor, Size};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

/// The size from which a decoded batch shares the memory of its message. A smaller batch is copied, so that it does not
/// keep a large message alive.
const SHARED_BYTES_MIN: usize = 64 << 10;

thread_local! {
    /// The message that this thread is decoding. serde has no other way to pass it to [`deserialize`].
    static MESSAGE: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
}

/// Replaces the content of `buffer` with `message` in postcard. The buffer grows at most once, because growing it after a
/// batch would copy the batch.
pub(crate) fn encode_into(message: &impl Serialize, mut buffer: Vec<u8>) -> postcard::Result<Vec<u8>> {
    buffer.clear();
    buffer.reserve_exact(postcard::serialize_with_flavor(message, Size::default())?);
    postcard::serialize_with_flavor(message, Appender(buffer))
}

/// A postcard output that appends to an existing buffer, and copies a batch with one `memcpy`. `postcard::to_extend` copies
/// byte by byte unless it is optimized, and a leader sends no heartbeats while it encodes.
struct Appender(Vec<u8>);

impl Flavor for Appender {
    type Output = Vec<u8>;

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<Vec<u8>> {
        Ok(self.0)
    }
}

/// Decodes a message whose large batches keep pointing into `message`. Returns `None` if it is not a valid `T`.
pub(crate) fn decode_shared<T: DeserializeOwned>(message: Vec<u8>) -> Option<T> {
    let message = Bytes::from(message);
    MESSAGE.set(if message.len() < SHARED_BYTES_MIN { Bytes::new() } else { message.clone() });
    let decoded = postcard::from_bytes(&message).ok();
    MESSAGE.take();
    decoded
}

/// Decodes a message to which later releases have added fields. Those that the bytes lack are zero, empty or `None`.
pub(crate) fn decode_extended<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    const ADDED_FIELDS_MAX: usize = 8;
    // A node that is not ready sends an empty response.
    bytes.first()?;
    postcard::from_bytes(bytes).or_else(|_| postcard::from_bytes(&[bytes, &[0; ADDED_FIELDS_MAX]].concat())).ok()
}

/// Deserializes a batch. Inside [`decode_shared`], a large batch is not copied.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    let batch = <&[u8]>::deserialize(deserializer)?;
    let is_shared =
        |message: &Bytes| batch.len() >= SHARED_BYTES_MIN && message.as_ptr_range().contains(&batch.as_ptr());
    Ok(MESSAGE.with_borrow(|message| match is_shared(message) {
        true => message.slice_ref(batch),
        false => Bytes::copy_from_slice(batch),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Batch(#[serde(deserialize_with = "deserialize")] Bytes);

    #[test]
    fn only_large_batches_share_the_message() {
        let batches = [Batch(vec![1; SHARED_BYTES_MIN].into()), Batch(vec![2; 100].into())];
        let message = encode_into(&batches, vec![9]).expect("encoded");
        assert_eq!(message, postcard::to_allocvec(&batches).expect("encoded"));
        assert_eq!(message.capacity(), message.len());
        let memory = message.as_ptr_range();
        let decoded: [Batch; 2] = decode_shared(message).expect("valid");
        assert_eq!(decoded, batches);
        assert_eq!(decoded.map(|batch| memory.contains(&batch.0.as_ptr())), [true, false]);
    }
}

//! The messages of Native, an API that only Headwater has. It carries what the Kafka protocol has no form for.

use std::borrow::Cow;

use super::super::wire;

/// The API key, next to that of QueueAdmin.
pub(crate) const NATIVE: i16 = 0x4858;

messages! {
    /// A Native request.
    struct NativeApiRequest: 0x4858, 0..=0 {
        /// A [`NativeRequest`](crate::kafka::native::NativeRequest), encoded with postcard.
        request: Cow<'a, [u8]>,
    }

    /// The response to a [`NativeApiRequest`].
    struct NativeApiResponse: 0x4858, 0..=0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        /// The reply, encoded with postcard. With an error code, it is empty or holds a
        /// [`RemoteError`](crate::kafka::native::error::RemoteError).
        reply: Cow<'a, [u8]>,
    }
}

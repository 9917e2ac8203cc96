//! The messages of QueueAdmin, an API that only Headwater has. It carries the `headwater queues` commands.

use std::borrow::Cow;

use super::super::wire;

/// The API key: "HW" in ASCII, far from the keys of Kafka and its forks.
#[cfg(feature = "listener")]
pub(crate) const QUEUE_ADMIN: i16 = 0x4857;
/// The `client.id` of the `headwater` command. ApiVersions lists QueueAdmin only to this client, so that no other meets
/// a key that it does not know.
pub(crate) const CLI_CLIENT_ID: &str = "headwater";

messages! {
    /// A QueueAdmin request.
    struct QueueAdminRequest: 0x4857, 0..=1 {
        /// A [`QueueRequest`](crate::admin::queues::messages::QueueRequest), encoded with postcard.
        request: Cow<'a, [u8]>,
    }

    /// The response to a [`QueueAdminRequest`].
    struct QueueAdminResponse: 0x4857, 0..=1 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        /// A [`QueueReply`](crate::admin::queues::messages::QueueReply), encoded with postcard.
        reply: Cow<'a, [u8]>,
    }
}

//! The subscription and assignment payloads that consumers exchange through JoinGroup and SyncGroup. Those APIs carry
//! them as opaque bytes. Each payload starts with an `i16` version and never uses the flexible encoding.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// A consumer's subscription, sent as the metadata of a JoinGroup request.
    struct ConsumerProtocolSubscription {
        topics: Vec<Cow<'a, str>>,
        user_data: Option<Cow<'a, [u8]>> = None,
        owned_partitions: Vec<TopicPartition<'a>> [1..],
        generation_id: i32 [2..] = -1,
        rack_id: Option<Cow<'a, str>> [3..] = None,
    }

    /// Partitions of one topic in [`ConsumerProtocolAssignment`] and [`ConsumerProtocolSubscription`].
    struct TopicPartition {
        topic: Cow<'a, str>,
        partitions: Vec<i32>,
    }

    /// A consumer's assignment, sent in SyncGroup.
    struct ConsumerProtocolAssignment {
        assigned_partitions: Vec<TopicPartition<'a>>,
        user_data: Option<Cow<'a, [u8]>> = None,
    }
}

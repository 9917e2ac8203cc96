//! What consumers say to each other through JoinGroup and SyncGroup. To a broker it is bytes. It begins with
//! its version, an `i16`, and is never flexible.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// What a member wants: the metadata in its JoinGroup.
    struct ConsumerProtocolSubscription {
        topics: Vec<Cow<'a, str>>,
        user_data: Option<Cow<'a, [u8]>> = None,
        owned_partitions: Vec<TopicPartition<'a>> [1..],
        generation_id: i32 [2..] = -1,
        rack_id: Option<Cow<'a, str>> [3..] = None,
    }

    /// Partitions of one topic.
    struct TopicPartition {
        topic: Cow<'a, str>,
        partitions: Vec<i32>,
    }

    /// What a member gets: the assignment in SyncGroup.
    struct ConsumerProtocolAssignment {
        assigned_partitions: Vec<TopicPartition<'a>>,
        user_data: Option<Cow<'a, [u8]>> = None,
    }
}

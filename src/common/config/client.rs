//! Options of producers and consumers.

/// The behaviour of a producer that has exceeded its [quota](crate::Quota).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OnThrottle {
    /// The sending call blocks until the throttle time has passed. This includes
    /// [`produce_nowait`](crate::Producer::produce_nowait).
    #[default]
    Wait,
    /// The send is rejected with [`Throttled`](crate::Error::Throttled), which says when to retry, and the record is
    /// returned. Use this in async tasks, which must not block.
    #[doc(alias = "Reject")]
    Refuse,
}

/// The durability that a record must reach before its send is acknowledged.
///
/// # After a power loss
///
/// Records that were not fsynced survive only as a gap-free run of complete batches directly after the fsynced ones.
/// Stale data beyond the end of the log never reappears. The same holds when unsynced writes are lost without a reboot,
/// as with a detached volume or a restored snapshot. [`OnCorruption`](crate::OnCorruption) describes recovery.
///
/// # When an fsync fails
///
/// After an I/O error in the fsync of a segment, all waiting senders get [`Error::Fenced`](crate::Error::Fenced), and
/// the partition acknowledges nothing until it is reopened. Reopening reads the unsynced data from the disk again. If
/// the shared write-ahead log fails, no partition does: the records are acknowledged after an fsync of their segments.
///
/// Two failures are retried and do not fail the partition: a lack of file descriptors or address space, and a full
/// copy-on-write file system. After a full disk, the broker rewrites and verifies the unsynced records.
///
/// # When the disk is full
///
/// A send fails with [`Error::StorageFull`](crate::Error::StorageFull). The rejected record is not in the log, unless
/// it was the fsync that found a copy-on-write disk full. Outside Linux, the broker allocates blocks by writing zeros,
/// which is untested.
///
/// Recovery, reading and deleting a topic need no free space, with one exception. A power loss can free the blocks of
/// records that were fsynced only in the shared write-ahead log. If something else then fills the disk, their partition
/// fails to open with `StorageFull` until there is space. No record is lost.
///
/// The same error is returned when a send would exceed
/// [`BrokerBuilder::disk_budget`](crate::BrokerBuilder::disk_budget) or leave less than
/// [`BrokerBuilder::min_free_bytes`](crate::BrokerBuilder::min_free_bytes). These writes may exceed the limits:
///
/// - Compaction may exceed both while it rewrites a segment, because it frees space.
/// - Committed offsets and the state of queues may use half of the reserve, so that consumers can drain a full disk.
/// - Copies in `quarantine/` may exceed the budget.
/// - Internal topics may exceed the budget, because consumers must commit to free it.
/// - The records of a committed atomic batch may exceed the budget. The batch's size is checked before it commits.
/// - In a cluster, an election may exceed both by a few KiB. Replicas of an `until_consumed` topic may use up to twice
///   the budget for batches that Raft has already committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Hash)]
#[non_exhaustive]
#[doc(alias = "acks")]
pub enum Acks {
    /// The record is in the page cache. It survives a process crash, but not a power loss or an OS crash.
    Appended,
    /// The record is fsynced to disk and survives a power loss. Concurrent sends share one fsync (group commit).
    #[default]
    Synced,
    /// The record is on disk on a majority of its partition's Raft voters, so it survives the loss of any minority. A
    /// cluster gives this guarantee for every send. Choose this level to require it: a standalone broker then returns
    /// [`Error::NoCluster`](crate::Error::NoCluster). In a one-node cluster, that node is the majority.
    ///
    /// ```
    /// use headwater::{Acks, Broker, Error};
    /// # fn main() -> headwater::Result<()> {
    /// let orders = Broker::in_memory()?.topic("orders").create()?;
    /// let refused = orders.producer_builder().acks(Acks::Replicated).build().unwrap_err();
    /// assert!(matches!(refused, Error::NoCluster { .. }));
    /// # Ok(())
    /// # }
    /// ```
    Replicated,
}

/// The position at which a consumer starts in a partition for which it has no offset yet. There is no default, because
/// either end of the log is the wrong choice for some applications.
///
/// # Topics and partitions that are new to a group
///
/// `Latest` skips only what existed when the group subscribed to it. **A partition that is created under the group's subscription
/// is read from its beginning,** by whichever member gets it. A group starts when it first gets a partition. The rule is the same
/// in process, in a cluster and on Apache Kafka, where commit metadata carries what the group knew.
///
/// | The partition | With `Latest`, the group starts at |
/// |---|---|
/// | It was added to one of the group's topics | Its beginning |
/// | Its topic is new, and matches the group's pattern | Its beginning. A member that has joined since goes by the first record, which must be newer than the group's oldest commit |
/// | Its topic was deleted and created again, while a member that named it has gone on reading others | Its beginning. On Kafka, members that return together count as such a member |
/// | Its topic was deleted, and all members that named it had left when it was created again | Its end. On Kafka, that holds once the other members have committed in all their partitions |
/// | Its topic was deleted, and the group has been without members since | Its end, with [`Alert::OffsetsDeleted`](crate::Alert::OffsetsDeleted) |
/// | Its topic is named by a member for the first time | Its end |
///
/// A consumer whose only topic is deleted fails with [`Error::TopicDeleted`](crate::Error::TopicDeleted). Kafka then keeps no trace
/// of the group's position, so the next member starts a new group there, without an alert.
///
/// # When a group returns after a long absence
///
/// A group or queue either fails, or reports what it skips. [`Alert::RecordsSkipped`](crate::Alert::RecordsSkipped) is
/// also counted in [`MetricsSnapshot::records_skipped`](crate::MetricsSnapshot::records_skipped).
///
/// | While the group was absent | Result |
/// |---|---|
/// | The record at the committed offset was deleted | Polls fail with [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange) until the consumer seeks or the group is reset |
/// | The group's offsets expired | The broker raises [`Alert::OffsetsExpired`](crate::Alert::OffsetsExpired). With `Latest`, the group resumes at the expired offsets. With another `Start`, it starts there, and skipped records are reported |
/// | The log was restored or lost records, and ends before the committed offset | Housekeeping raises [`Alert::CommitBeyondEnd`](crate::Alert::CommitBeyondEnd) once the topic is open. Polls fail until the log has grown to that offset, and then skip the records before it, so reset the group |
/// | The topic was deleted and created again | The broker raises [`Alert::OffsetsDeleted`](crate::Alert::OffsetsDeleted). The group begins at its `Start` |
/// | Records arrived in a partition without a commit, and the group has commits in other partitions | With `Latest`, the group resumes where it first started in that partition. If it has begun with another `Start`, another client or a release before 0.1.4, it starts at the time of its oldest commit, so it misses records with earlier timestamps |
/// | Retention deleted jobs of a queue | The queue continues with the oldest remaining job, and counts the others in [`QueueMetrics::skipped`](crate::QueueMetrics::skipped) |
///
/// With `Latest`, a group that has never committed continues where it first started, and the time of that start stands for
/// its oldest commit. A deleted group counts as new.
/// The broker remembers the start offsets and the expired offsets of up to
/// 100,000 partitions and topics across all groups. Kafka clients do not use them, and start at their `auto.offset.reset`.
///
/// A Kafka client also applies its `auto.offset.reset` to a deleted offset. The broker reports a skip if it has
/// rejected the client's fetch, and the client then commits past the deleted records. It matches the two requests by
/// `client.id` and IP address, so give each group on a host its own ID. It reports nothing if it restarts in between,
/// or if the fetch and the commit go to different nodes of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
#[doc(alias = "auto.offset.reset")]
pub enum Start {
    /// Start at the oldest record that is still in the log.
    Earliest,
    /// Start after the last record. The consumer receives every record appended from now on, including those in topics
    /// and partitions that it discovers later.
    Latest,
    /// Start at this offset in every partition.
    Offset(crate::common::types::Offset),
    /// Start at the first record with this timestamp or a later one, or at the end of the log if there is no such
    /// record. A running group may also receive older records from a partition that is added later.
    Timestamp(crate::common::types::Timestamp),
}

/// The strategy for assigning partitions to the members of a group. All members of a group must use the same assignor.
///
/// ```
/// use headwater::Assignor;
/// assert_eq!(Assignor::default().to_string(), "cooperative-sticky");
/// assert!(Assignor::Range.is_eager() && !Assignor::CooperativeSticky.is_eager());
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Hash)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
#[doc(alias = "partition.assignment.strategy")]
pub enum Assignor {
    /// Splits each topic's partitions into one contiguous range per member. If they do not divide evenly, the first
    /// members get one more. Topics with equal partition counts are assigned alike, so one member receives a given key
    /// from all of them.
    Range,
    /// Assigns the partitions of all topics to the members in turn.
    RoundRobin,
    /// Balances the assignment as evenly as the subscriptions allow, while moving as few partitions as possible. The
    /// rebalance is eager: every member revokes all its partitions first, and then gets most of them back.
    Sticky,
    /// Assigns as [`Sticky`](Self::Sticky) does, but members revoke only the partitions that move. They keep consuming
    /// the others during the rebalance.
    #[default]
    CooperativeSticky,
}

impl Assignor {
    /// Returns whether rebalances are eager: every member revokes all its partitions before any partition is
    /// reassigned.
    pub const fn is_eager(self) -> bool {
        !matches!(self, Self::CooperativeSticky)
    }
}

impl std::fmt::Display for Assignor {
    /// Writes Kafka's name for the assignor.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Range => "range",
            Self::RoundRobin => "roundrobin",
            Self::Sticky => "sticky",
            Self::CooperativeSticky => "cooperative-sticky",
        })
    }
}

/// The point in the log up to which consumers may read.
///
/// By default a record is visible once it has met its own [`Acks`], so a consumer never acts on a record that its producer
/// could still be told is lost. A power loss can remove only records that were sent with [`Acks::Appended`], or by a Kafka
/// client with `acks=0` or `acks=1`. New records then take their offsets. In a cluster, every readable record is durable.
///
/// A failed fsync hides all records that were not yet durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Visibility {
    /// Consumers read up to the high watermark: they see a record once it and all records before it have met their acks.
    /// Whether they see those of transactions depends on their [`IsolationLevel`](crate::IsolationLevel).
    #[default]
    Committed,
    /// Consumers see only records that are fsynced, whatever their acks. Choose this if you store offsets outside the broker
    /// and a producer uses [`Acks::Appended`]. It has no effect on a remote broker.
    Durable,
    /// The value of [`Visibility::APPENDED`].
    #[doc(hidden)]
    Appended,
}

impl Visibility {
    /// Consumers see a record as soon as it is appended, even if its producer still waits for the fsync. That saves the
    /// fsync's latency, but a power loss can remove a record that was read. It has no effect on a remote broker.
    pub const APPENDED: Self = Self::Appended;
}

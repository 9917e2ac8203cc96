//! Options of producers and consumers.

/// The behaviour of a producer that has exceeded its [quota](crate::Quota).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OnThrottle {
    /// The sending call blocks until the throttle time has passed. This includes
    /// [`send_nowait`](crate::Producer::send_nowait).
    #[default]
    Wait,
    /// The send is rejected with [`Throttled`](crate::Error::Throttled), which says when to retry, and the record is
    /// returned. Use this in async tasks, which must not block.
    #[doc(alias = "Reject")]
    Refuse,
}

/// The durability that a record must reach before its send is acknowledged.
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
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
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
    /// record.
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
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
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
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Visibility {
    /// Consumers see every appended record, even before it is fsynced, so a power loss can remove records that were
    /// already read. This is unrelated to Kafka's `read_committed`. Prefer the name `Visibility::APPENDED`.
    #[default]
    Committed,
    /// Consumers see only records that are fsynced, so a power loss never removes a record that was read.
    Durable,
}

impl Visibility {
    /// Records are visible as soon as they are appended, possibly before they are fsynced. This is the default.
    ///
    /// It is a clearer name for [`Visibility::Committed`], which is unrelated to Kafka's `read_committed`.
    pub const APPENDED: Self = Self::Committed;
}

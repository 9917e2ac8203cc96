//! Options of producers and consumers.

/// What a producer does that has used up its [quota](crate::Quota).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum OnThrottle {
    /// It waits in the call that sends, [`send_nowait`](crate::Producer::send_nowait) too.
    #[default]
    Wait,
    /// The record comes back with [`Throttled`](crate::Error::Throttled), which says when to try again. For tasks.
    Refuse,
}

/// When a send counts as done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Hash)]
#[non_exhaustive]
#[doc(alias = "acks")]
pub enum Acks {
    /// The record is in the page cache: it survives the death of the process, not of the machine.
    Appended,
    /// The record is on the disk: it survives a power cut. Syncs are shared by all who wait (group commit).
    #[default]
    Synced,
    /// The record is on the disks of most nodes that vote on its partition: it survives the loss of any minority of
    /// them. A cluster does that for every send; whoever counts on it says so here, and is refused with
    /// [`Error::NoCluster`] by a broker that is in none. In a cluster of one node, that node is the majority.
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

/// Where a consumer begins that has no position of its own yet. There is no default: both ends surprise somebody.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
#[doc(alias = "auto.offset.reset")]
pub enum Start {
    /// At the first record the log still holds.
    Earliest,
    /// Behind the last record: only what comes from now on, and all of that, also in topics and partitions that a
    /// consumer finds later.
    Latest,
    /// At this offset in every partition.
    Offset(crate::common::types::Offset),
    /// At the first record whose timestamp is this or later; behind the last where there is none.
    Timestamp(crate::common::types::Timestamp),
}

/// How the partitions of a group's topics are shared out among its members. All members of a group name the same one.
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
    /// Each topic for itself: its partitions in order, cut into one run per member, the first members' longer by one.
    /// Topics with as many partitions are shared out alike, so equal keys of both meet in one member.
    Range,
    /// All partitions of all topics, dealt out one by one.
    RoundRobin,
    /// As even as the subscriptions allow, and then with as few partitions as possible in new hands. Every member gives
    /// up all it has before the new generation begins, and gets most of it back.
    Sticky,
    /// Shares out as [`Sticky`](Self::Sticky) does, but only what goes into other hands is given up; all else is read on
    /// meanwhile.
    #[default]
    CooperativeSticky,
}

impl Assignor {
    /// Whether every member gives up all it has whenever the partitions are shared out anew, before anybody gets any.
    pub const fn is_eager(self) -> bool {
        !matches!(self, Self::CooperativeSticky)
    }
}

impl std::fmt::Display for Assignor {
    /// Kafka's name.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Range => "range",
            Self::RoundRobin => "roundrobin",
            Self::Sticky => "sticky",
            Self::CooperativeSticky => "cooperative-sticky",
        })
    }
}

/// How far consumers may read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Visibility {
    /// Everything appended. A power cut may take back the last records that were read before they were synced.
    #[default]
    Committed,
    /// Only what is on the disk: what was read once is never taken back.
    Durable,
}

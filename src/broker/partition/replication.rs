//! The seam to other hosts: what a broker alone would do at once, one of several has decided by most of them first.
//!
//! What was decided comes back to each of them in the same order, also after a restart, when some of it was done
//! before. Then [`Partition::apply`](crate::broker::partition::Partition::apply) and
//! [`Registry::apply`](crate::broker::topic::registry::Registry::apply) do it, and must come to the same everywhere: they look at what
//! was decided and at what has come of all before it, never at a clock, a file's size or a setting of this host.

use std::fmt;
use std::sync::Arc;

use crate::broker::partition::append_request::{Completion, Submission};
use crate::broker::partition::atomic_batch::Parcel;
use crate::broker::partition::producer_state::state::Standing;
use crate::common::config::TopicConfig;
use crate::common::error::Result;
use crate::common::types::{Offset, PartitionId, TopicId, TopicName, TopicPartition};
use crate::log::proxy::Source;
use crate::log::writer::Appending;
use crate::platform::time::{Clock, Deadline};

/// Which partition, whatever its topic is called.
pub(crate) type Place = (TopicId, PartitionId);

/// The other hosts, for the partitions and the list of topics of this one.
pub(crate) trait Replication: Send + Sync + fmt::Debug {
    /// Has a batch appended by all, at `expected` and nowhere else if that is given. It does not wait: the completion
    /// is told what has come of it.
    fn submit(&self, shard: u32, place: Place, expected: Option<Offset>, submission: Submission);

    /// The same for batches of the first shard: all of them, or none if the first would not lie at `expected`. The
    /// completion is told of the first.
    fn submit_atomic(&self, expected: Option<Offset>, parcels: Vec<Parcel>, completion: Arc<Completion>);

    /// Has something else changed, and waits until it is so here. Whether it is: it is not if another change came first
    /// that this one did not know of.
    ///
    /// # Errors
    /// What [`Registry::apply`](crate::broker::topic::registry::Registry::apply) says, or that no majority has decided in time.
    fn change(&self, shard: u32, change: Change) -> Result<bool>;

    /// The same for several things at once, each with the shard that decides on it. Where it fails some of it may be so.
    ///
    /// # Errors
    /// As [`change`](Self::change).
    fn change_all(&self, changes: Vec<(u32, Change)>) -> Result<()>;

    /// Since which election this host coordinates what one of all does: groups, the offsets they commit, the names of
    /// producers. `None` while another does, or nobody.
    fn term(&self) -> Option<u64>;

    /// Whether this host leads a shard, as far as it knows.
    fn leads(&self, _shard: u32) -> bool {
        false
    }

    /// Whether every replica of a shard has all that was decided until a moment ago.
    fn are_all_in_sync(&self, _shard: u32) -> bool {
        false
    }

    /// Whether most hosts are in touch with this one: else nothing is decided that somebody asks for here.
    fn has_majority(&self) -> bool {
        true
    }

    /// How a partition goes on that is opened here.
    fn replica(&self, partition: &TopicPartition, place: Place) -> Replica;

    /// Whether all that is here is others', and this host decides nothing with them.
    fn is_visitor(&self) -> bool {
        false
    }
}

/// A partition's part in it: who decides on it.
#[derive(Clone, Debug)]
pub(crate) struct Replicated {
    pub(crate) by: Arc<dyn Replication>,
    /// Those who decide together on some of all partitions. The first decides on topics besides.
    pub(crate) shard: u32,
    pub(crate) place: Place,
    pub(crate) others: Arc<dyn OtherReplicas>,
}

impl Replicated {
    /// Has a batch appended by all, and waits for its first offset.
    ///
    /// # Errors
    /// As [`Partition::apply`](crate::broker::partition::Partition::apply), or that no majority has decided in time.
    pub(crate) fn append(&self, expected: Option<Offset>, appending: Appending<'_>) -> Result<Offset> {
        let Appending { bytes, count, max_timestamp } = appending;
        let completion = Arc::new(Completion::new());
        let theirs = Arc::clone(&completion);
        self.submit(expected, Submission { bytes: bytes.to_vec(), count, max_timestamp, completion: theirs });
        let end = completion.done().wait_asleep(Deadline::never(), || completion.end());
        Ok(end.expect("there is no deadline")? - u64::from(count))
    }

    /// As [`Replication::submit`].
    pub(crate) fn submit(&self, expected: Option<Offset>, submission: Submission) {
        self.by.submit(self.shard, self.place, expected, submission);
    }

    /// Has everything before an offset let go of by all.
    ///
    /// # Errors
    /// As [`Replication::change`].
    pub(crate) fn trim(&self, before: Offset) -> Result<()> {
        self.by.change(self.shard, Change::Trim { place: self.place, before }).map(drop)
    }

    /// Has only this epoch of a producer taken by all from now on.
    ///
    /// # Errors
    /// As [`Replication::change`].
    pub(crate) fn raise_epoch(&self, producer_id: i64, epoch: i16) -> Result<()> {
        self.by.change(self.shard, Change::RaiseEpoch { place: self.place, producer_id, epoch }).map(drop)
    }
}

/// Has a producer's transaction taken by all hosts of these partitions until it is ended.
///
/// # Errors
/// As [`Replication::change_all`].
pub(crate) fn admit(partitions: &[&Replicated], producer_id: i64, epoch: i16, coordinator: i32) -> Result<()> {
    let admission = |partition: &&Replicated| {
        (partition.shard, Change::Admit { place: partition.place, producer_id, epoch, coordinator })
    };
    let admissions = partitions.iter().map(admission).collect();
    partitions.first().map_or(Ok(()), |first| first.by.change_all(admissions))
}

/// What may be changed beside appending.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    Create {
        name: TopicName,
        id: TopicId,
        config: Arc<TopicConfig>,
    },
    Alter {
        name: TopicName,
        id: TopicId,
        before: Arc<TopicConfig>,
        after: Arc<TopicConfig>,
    },
    Delete {
        name: TopicName,
        id: TopicId,
    },
    /// Lets go of what lies before an offset.
    Trim {
        place: Place,
        before: Offset,
    },
    /// Has only this epoch of a producer taken from now on.
    RaiseEpoch {
        place: Place,
        producer_id: i64,
        epoch: i16,
    },
    /// Lets a producer write in a transaction until that is ended.
    Admit {
        place: Place,
        producer_id: i64,
        epoch: i16,
        /// The election of who coordinates transactions.
        coordinator: i32,
    },
}

/// How a partition goes on that other hosts have too.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    pub(crate) shard: u32,
    /// Stands at the time of what is being done: the same on all hosts.
    pub(crate) clock: Clock,
    /// Where it stood when that was last noted; what was decided since comes again.
    pub(crate) point: ReplicaPoint,
    pub(crate) others: Arc<dyn OtherReplicas>,
    /// It is read from the others.
    pub(crate) is_remote: bool,
}

/// The hosts that have a partition, for one that may not.
pub(crate) trait OtherReplicas: Source {
    /// How the producer with these ids stands there, or the later epoch that has fenced it.
    ///
    /// # Errors
    /// [`Error::Timeout`](crate::common::error::Error::Timeout).
    fn standing(&self, ids: &[i64], epoch: i16) -> Result<Result<Standing, i16>>;
}

/// How far a partition was when everything up to some decision was done, and what was known of its producers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct ReplicaPoint {
    pub(crate) start: Offset,
    pub(crate) end: Offset,
    /// As [`Snapshots`](crate::broker::partition::producer_state::snapshot::Snapshots) print it; empty where there were none.
    pub(crate) producers: Vec<u8>,
}

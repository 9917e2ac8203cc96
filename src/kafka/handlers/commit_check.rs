//! The alerts that a Kafka client's offset commit can cause.
//!
//! Kafka accepts any offset, and a client whose offset is out of range moves on by its `auto.offset.reset` without
//! telling anyone. The commit is where the broker learns of both.
//!
//! A commit that passes over deleted records is no skip if the client had read them before they were deleted. It counts
//! as one only after a fetch of them was refused.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::ops::Range;
use std::sync::Arc;

use crate::alert::Alert;
use crate::broker::group::offset_record::Key;
use crate::broker::group::offsets::Offsets;
use crate::broker::partition::Partition;
use crate::common::types::Offset;
use crate::kafka::context::RequestContext;
use crate::kafka::context::connection_state::ClientKind;
use crate::platform::sync::plain::Mutex;

/// The maximum number of refused fetches that a broker remembers. They take about 3 MiB.
const REFUSED_FETCHES_MAX: usize = 64 << 10;

/// The deleted offsets that Kafka clients have tried to fetch.
///
/// A fetch names no group, and a client commits on another connection. The key is therefore a randomly keyed hash of the
/// partition and of the client's ID and IP address.
#[derive(Default)]
pub(super) struct RefusedFetches(Mutex<HashMap<u64, Range<Offset>>>);

impl RefusedFetches {
    /// Records that a fetch at `offset` was out of range, if that offset has been deleted.
    pub(super) fn record(session: &RequestContext, partition: &Partition, offset: Offset) {
        let start = partition.log().start();
        // Headwater's consumers get an error there, and move on only if the application seeks.
        if offset >= start || session.client_kind() != ClientKind::Kafka {
            return;
        }
        let refused = session.of_broker(Self::default);
        let mut refused = refused.0.lock();
        let key = Self::key(&refused, session, partition);
        // Clients without a group never commit, so their entries stay until here.
        if refused.len() >= REFUSED_FETCHES_MAX {
            refused.clear();
        }
        // Retention may overtake a client again before it commits.
        let from = refused.get(&key).filter(|earlier| earlier.end == offset).map_or(offset, |earlier| earlier.start);
        refused.insert(key, from..start);
    }

    /// Removes and returns the offsets that the client was refused, if its commit moves the group over them.
    fn take(session: &RequestContext, partition: &Partition, moved: &Range<Offset>) -> Option<Range<Offset>> {
        let refused = session.of_broker(Self::default);
        let mut refused = refused.0.lock();
        let key = Self::key(&refused, session, partition);
        refused.get(&key).filter(|offsets| moved.start <= offsets.start && offsets.end <= moved.end)?;
        refused.remove(&key)
    }

    fn key(refused: &HashMap<u64, Range<Offset>>, session: &RequestContext, partition: &Partition) -> u64 {
        let client = (session.client_id(), session.peer().ip().to_canonical());
        refused.hasher().hash_one((partition.log().partition_key(), client))
    }
}

/// An offset that is about to be committed, with the one that it replaces.
pub(super) struct CommitCheck<'a> {
    group: &'a str,
    partition: &'a Arc<Partition>,
    offset: Offset,
    previous: Option<Offset>,
}

impl<'a> CommitCheck<'a> {
    /// Reads the group's current offset, so it must be called before the commit.
    pub(super) fn new(offsets: &Offsets, group: &'a str, partition: &'a Arc<Partition>, offset: Offset) -> Self {
        let (topic, number) = partition.log().partition_key();
        Self { group, partition, offset, previous: offsets.committed(group, topic, number) }
    }

    /// Raises an alert if the accepted commit is beyond the log end, or passes over records that the client could not
    /// fetch. The caller must hold no lock.
    pub(super) fn raise_alerts(self, session: &RequestContext, offsets: &Offsets) {
        let Self { group, partition, offset, previous } = self;
        let log = partition.log();
        let (topic, number) = log.partition_key();
        offsets.end_check().check(Key::new(topic, number, group), offset, partition, log.end());
        let Some(previous) = previous.filter(|previous| *previous < log.start()) else { return };
        if let Some(deleted) = RefusedFetches::take(session, partition, &(previous..offset)) {
            session.registry().context().alerts.raise(Alert::RecordsSkipped {
                group: group.into(),
                partition: partition.name().clone(),
                count: deleted.end - deleted.start,
                offsets: deleted,
                reason: "they were deleted before a Kafka client of the group had read them",
            });
        }
    }
}

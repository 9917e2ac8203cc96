//! The alerts that a Kafka client's offset commit can cause.
//!
//! Kafka accepts any offset, and a client whose offset is out of range moves on by its `auto.offset.reset` without
//! telling anyone. The commit is where the broker learns of both.

use std::sync::Arc;

use crate::broker::group::offset_record::Key;
use crate::broker::group::offsets::{ClientKind, Offsets};
use crate::broker::partition::Partition;
use crate::common::types::Offset;
use crate::kafka::context::RequestContext;
use crate::log::alert::Alert;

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

    /// Raises an alert if the accepted commit is beyond the log end, or passes over deleted records. The caller must
    /// hold no lock.
    pub(super) fn raise_alerts(self, session: &RequestContext, offsets: &Offsets) {
        let Self { group, partition, offset, previous } = self;
        let log = partition.log();
        let (topic, number) = log.partition_key();
        offsets.end_check().check(Key::new(topic, number, group), offset, partition, log.end());
        // Headwater's consumers get an error there, and move on only if the application seeks.
        let Some(previous) = previous.filter(|_| session.client_kind() == ClientKind::Kafka) else { return };
        let deleted = partition.transactions().skip_released(previous)..log.start();
        if !deleted.is_empty() && offset >= deleted.end {
            session.registry().context().alerts.raise(Alert::RecordsSkipped {
                group: group.into(),
                partition: partition.name().clone(),
                count: deleted.end - deleted.start,
                offsets: deleted,
                reason: "they were deleted before a Kafka client of the group had committed them",
            });
        }
    }
}

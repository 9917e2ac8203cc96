//! The partitions that a reader has to visit. The others are quiet: it has read them to their end, and they cost it nothing.
//!
//! An append marks a quiet partition twice. The silent mark precedes the new log end, so a poll never misses a record of which its
//! caller knows. The second one follows the release of the append lock, and wakes the reader. A close, a deletion or a move to
//! another node makes only the second mark.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::broker::partition::Partition;
use crate::broker::topic::handle::Topic;
use crate::common::types::Offset;
use crate::ring::{Notify, ReadySet, Waiting};

/// A subset of a reader's partitions, which it numbers from 0.
pub(crate) struct ActivePartitions {
    active: BTreeSet<usize>,
    ready: Arc<ReadySet>,
    /// The registrations that each partition got when it last became quiet.
    watches: Vec<Option<[Waiting<Arc<Notify>>; 2]>>,
}

impl ActivePartitions {
    /// Creates a set of `count` partitions, all of which are active.
    pub(crate) fn new(count: usize) -> Self {
        let mut all = Self { active: BTreeSet::new(), ready: ReadySet::new(), watches: Vec::new() };
        (0..count).for_each(|_| all.push());
        all
    }

    /// Adds an active partition with the next number.
    pub(crate) fn push(&mut self) {
        self.active.insert(self.watches.len());
        self.watches.push(None);
    }

    pub(crate) fn activate(&mut self, at: usize) {
        self.active.insert(at);
    }

    /// Activates the quiet partitions that have changed.
    pub(crate) fn activate_marked(&mut self) {
        self.ready.take(&mut self.active);
    }

    /// Returns whether a quiet partition has changed.
    pub(crate) fn has_marks(&self) -> bool {
        self.ready.has_marks()
    }

    /// Returns the notifier for such changes, if a partition is quiet.
    pub(crate) fn notifier(&self) -> Option<&Notify> {
        (self.active.len() < self.watches.len()).then(|| self.ready.changed())
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = usize> {
        self.active.iter().copied()
    }

    /// Returns the first active partition from `at` on, and starts again after the last.
    pub(crate) fn next_from(&self, at: usize) -> Option<usize> {
        self.active.range(at..).next().or_else(|| self.active.first()).copied()
    }

    /// Makes the partition `at` quiet if it is open and local, and ends at `position`. A lone partition would gain nothing.
    pub(crate) fn rest(&mut self, at: usize, topic: &Topic, partition: &Partition, position: Offset) {
        let log = partition.log();
        if self.watches.len() < 2 || log.remote().is_some() || log.end() != position {
            return;
        }
        let mut waking = partition.waiting_for_appends();
        waking.arm(&self.ready.marker(at));
        if let Some(silent) = partition.log().watch_end(position, &self.ready.silent_marker(at))
            && topic.check_open().is_ok()
        {
            self.watches[at] = Some([silent, waking]);
            self.active.remove(&at);
        }
    }
}

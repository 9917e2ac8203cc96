//! The detection of committed offsets that are beyond the end of their log.
//!
//! A Kafka client may commit such an offset, and a loss or a restore can leave one behind. Once the log has grown past
//! it, the group skips the records in between without any error.
//!
//! A standalone broker knows the log end. A cluster node may be behind the leader that the client has read from, so it
//! only suspects such an offset. A thread of its own then asks the replicas, so that no commit waits for them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::alert::{Alert, Alerts};
use crate::broker::group::offset_record::Key;
use crate::broker::partition::Partition;
use crate::broker::topic::context::BrokerContext;
use crate::common::config::{Start, Visibility};
use crate::common::sorted::SortedMap;
use crate::common::types::Offset;
use crate::platform::blocking::Threads;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Clock;
use crate::platform::timer::{Timed, Timer};

/// How long a cluster node waits for its own replica before it asks the others.
const CONFIRM_DELAY: Duration = Duration::from_millis(500);

/// The committed offsets that are, or may be, beyond the end of their log.
#[derive(Debug)]
pub(crate) struct EndCheck {
    alerts: Arc<Alerts>,
    threads: Threads,
    timer: Timer,
    /// No other lock is taken, and no alert is raised, while this lock is held.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The commits for which an alert was raised, with their latest offsets. One stays when its log grows past it.
    reported: SortedMap<Key, Offset>,
    /// The commits that are beyond the log end that this node knows.
    suspects: SortedMap<Key, (Offset, Weak<Partition>)>,
}

impl EndCheck {
    pub(crate) fn new(context: &BrokerContext) -> Self {
        let timer = context.timers.create("headwater-offsets", &Clock::system());
        Self { alerts: Arc::clone(&context.alerts), threads: context.threads(), timer, state: Mutex::default() }
    }

    /// Compares a committed offset with `end`, the log end as this broker knows it. Raises an alert if the offset is
    /// beyond it, once until the group is within the log again. Does not block, but may run wakers.
    pub(crate) fn check(self: &Arc<Self>, key: Key, offset: Offset, partition: &Arc<Partition>, end: Offset) {
        if offset <= end {
            let mut state = self.state.lock();
            state.reported.remove(&key);
            state.suspects.remove(&key);
        } else if partition.replicated().is_none() {
            self.report(key, offset, partition, end);
        } else if self.threads.are_allowed() {
            self.state.lock().suspects.insert(key, (offset, Arc::downgrade(partition)));
            self.timer.after(CONFIRM_DELAY, self);
        }
    }

    /// Forgets the reported commits that `is_current` rejects, because their groups have committed since.
    pub(crate) fn retain(&self, is_current: impl Fn(&Key, Offset) -> bool) {
        self.state.lock().reported.retain(|key, offset| is_current(key, *offset));
    }

    /// Returns the offset before which retention may take the records as consumed: the committed `offset`, or 0 if that
    /// is beyond the log end, or was when it was reported. Without a local replica, this may block to ask for the end.
    pub(crate) fn consumed(&self, key: &Key, partition: &Partition, offset: Offset) -> Offset {
        if partition.log().remote().is_some() {
            self.ask_end_below(partition, offset);
        }
        let is_shown = offset <= partition.log().end() && self.state.lock().reported.get(key) != Some(&offset);
        if is_shown { offset } else { 0 }
    }

    /// Returns whether the committed `offset` of `group` is known to be beyond the log end. Does not block.
    pub(crate) fn is_beyond_end(&self, group: &str, partition: &Partition, offset: Offset) -> bool {
        let (topic, number) = partition.log().partition_key();
        offset > partition.log().end()
            && (partition.replicated().is_none()
                || self.state.lock().reported.contains_key(&Key::new(topic, number, group)))
    }

    /// Asks the replicas for the log end, and returns it if `offset` is beyond it. Blocks only if `offset` is beyond the
    /// end that this node knows. Returns `None` if no replica responds, or if the replicas [may be behind](may_be_behind).
    pub(crate) fn ask_end_below(&self, partition: &Partition, offset: Offset) -> Option<Offset> {
        let log = partition.log();
        let replicated = partition.replicated().filter(|_| offset > log.end() && self.threads.are_allowed())?;
        let is_reliable = !may_be_behind(partition);
        let end = match log.remote() {
            Some(_) => log.offset_of(Start::Latest, Visibility::APPENDED).ok()?,
            None => replicated.others.offset_of(Start::Latest).ok()?.answer,
        };
        Some(end.max(log.end())).filter(|end| offset > *end && is_reliable)
    }

    fn report(&self, key: Key, offset: Offset, partition: &Partition, end: Offset) {
        let group = key.group.to_string();
        if self.state.lock().reported.insert(key, offset).is_none() {
            let partition = partition.name().clone();
            self.alerts.raise_for_group(Alert::CommitBeyondEnd { group, partition, offset, end });
        }
    }
}

/// Returns whether the partition lacks a quorum of in-sync replicas. After a restart, a replica has applied its last Raft
/// entries only once it has had a leader.
fn may_be_behind(partition: &Partition) -> bool {
    let counts = partition.replicated().map(|replicated| replicated.replica_counts());
    counts.is_some_and(|counts| counts.in_sync <= counts.voters / 2)
}

impl Timed for EndCheck {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        let suspects = std::mem::take(&mut self.state.lock().suspects);
        for (key, (offset, partition)) in suspects {
            let Some(open) = partition.upgrade() else { continue };
            // Without a response, the next housekeeping pass suspects the offset again.
            if may_be_behind(&open) {
                self.state.lock().suspects.entry(key).or_insert((offset, partition));
                self.timer.after(CONFIRM_DELAY, &self);
            } else if let Some(end) = self.ask_end_below(&open, offset) {
                self.report(key, offset, &open, end);
            }
        }
        None
    }
}

//! The offsets that one caller is looking up in partitions on other hosts.
//!
//! The lookups run in the background and end one by one. A caller waits for them only until each has ended or is *late*,
//! so a partition without a leader holds up no other.

use std::sync::Arc;

use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{LeaderEpoch, Offset, Timestamp, TopicIdPartition};
use crate::log::isolation::IsolationLevel;
use crate::log::proxy::{ProxyLog, TIMEOUT_STALE_AFTER};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::{Clock, Deadline};
use crate::ring::Notify;

/// An offset with its leader epoch, if that is known.
pub(crate) type Position = (Offset, Option<LeaderEpoch>);

/// The lookups of one start position in any number of partitions.
#[derive(Debug)]
pub(crate) struct OffsetLookups {
    start: Start,
    /// With `ReadCommitted`, the end of a log is its last stable offset.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) isolation_level: IsolationLevel,
    /// No other lock is taken while this one is held.
    entries: Mutex<SortedMap<TopicIdPartition, Entry>>,
    /// Wakes the caller when a lookup has ended or has become late.
    pub(crate) changed: Notify,
}

#[derive(Debug)]
struct Entry {
    /// The time of the first attempt.
    since: Timestamp,
    is_late: bool,
    /// The time from which the result, if it is a timeout, is retried instead of reported. That of the retry has none.
    stale_at: Option<Deadline>,
    state: State,
}

#[derive(Debug)]
enum State {
    Running,
    Ended(Result<Position>),
    /// The caller has taken the error.
    Failed,
}

/// One partition to look up. The lookup also updates the offsets that the proxy has cached.
#[derive(Clone, Debug)]
pub(crate) struct Lookup {
    pub(crate) place: TopicIdPartition,
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) proxy: Arc<ProxyLog>,
}

/// The methods for the caller.
impl OffsetLookups {
    pub(crate) fn new(start: Start, isolation_level: IsolationLevel) -> Arc<Self> {
        // The reader checks an explicit offset itself, and needs only the range of the log.
        let start = if let Start::Offset(_) = start { Start::Earliest } else { start };
        Arc::new(Self { start, isolation_level, entries: Mutex::default(), changed: Notify::new() })
    }

    /// Marks a partition as running. Returns `false` if it already has a lookup, or a result.
    pub(crate) fn begin(&self, place: TopicIdPartition) -> bool {
        let new = || Entry { since: Clock::system().now(), is_late: false, stale_at: None, state: State::Failed };
        let mut entries = self.entries.lock();
        let entry = entries.entry(place).or_insert_with(new);
        let is_new = match entry.state {
            State::Ended(Err(Error::Timeout { .. })) => entry.stale_at.is_some_and(|at| at.left().is_none()),
            State::Ended(_) | State::Running => false,
            State::Failed => true,
        };
        if is_new {
            entry.state = State::Running;
        }
        is_new
    }

    /// Blocks until every lookup has ended or is late.
    pub(crate) fn wait_for_punctual(&self) {
        let is_awaited = |entry: &Entry| matches!(entry.state, State::Running) && !entry.is_late;
        let are_done = || (!self.entries.lock().values().any(is_awaited)).then_some(());
        self.changed.wait_without_spinning(Deadline::never(), are_done);
    }

    /// Blocks until the lookup in `place` has ended, which takes at most the request timeout, and takes its result.
    pub(crate) fn wait_for(&self, place: TopicIdPartition) -> Result<Position> {
        self.changed.wait_without_spinning(Deadline::never(), || self.take(place)).expect("there is no deadline")
    }

    /// Takes the result for `place`, if its lookup has ended.
    pub(crate) fn take(&self, place: TopicIdPartition) -> Option<Result<Position>> {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(&place)?;
        let State::Ended(result) = &entry.state else { return None };
        let result = result.clone();
        match result {
            Ok(_) => drop(entries.remove(&place)),
            Err(_) => (entry.state, entry.stale_at) = (State::Failed, None),
        }
        Some(result)
    }

    /// Forgets the partitions that the caller no longer wants.
    pub(crate) fn retain(&self, is_wanted: impl Fn(&TopicIdPartition) -> bool) {
        self.entries.lock().retain(|place, _| is_wanted(place));
    }

    /// Forgets the results, so that their partitions can be looked up again.
    #[cfg(feature = "client")]
    pub(crate) fn forget_ended(&self) {
        self.entries.lock().retain(|_, entry| matches!(entry.state, State::Running));
    }

    pub(crate) fn has_result(&self) -> bool {
        self.entries.lock().values().any(|entry| matches!(entry.state, State::Ended(_)))
    }

    /// Returns the number of lookups that have not ended.
    pub(crate) fn running(&self) -> usize {
        self.entries.lock().values().filter(|entry| matches!(entry.state, State::Running)).count()
    }
}

/// The methods for the connection.
impl OffsetLookups {
    /// Returns what to look up in `place` now, or `None` if the caller no longer wants it.
    ///
    /// The caller of a late lookup has gone on, and may have sent records. The end of the log is then looked up by the time
    /// of the first attempt, so that they are not skipped.
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn target(&self, place: TopicIdPartition) -> Option<Start> {
        let entries = self.entries.lock();
        let entry = entries.get(&place).filter(|entry| matches!(entry.state, State::Running))?;
        Some(if entry.is_late && self.start == Start::Latest { Start::Timestamp(entry.since) } else { self.start })
    }

    /// Lets the caller go on without `place`.
    #[cfg(feature = "client")]
    pub(crate) fn mark_late(&self, place: TopicIdPartition) {
        self.update(place, |entry| entry.is_late = true);
    }

    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    pub(crate) fn end(&self, place: TopicIdPartition, result: Result<Position>) {
        self.update(place, |entry| {
            entry.state = State::Ended(result);
            entry.stale_at = entry.stale_at.is_none().then(|| Deadline::after(TIMEOUT_STALE_AFTER));
        });
    }

    fn update(&self, place: TopicIdPartition, change: impl FnOnce(&mut Entry)) {
        self.entries.lock().get_mut(&place).filter(|entry| matches!(entry.state, State::Running)).map(change);
        self.changed.notify_all();
    }
}

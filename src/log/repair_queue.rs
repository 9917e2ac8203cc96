//! The segments of replicas in which a read has met damage, from then until they are repaired.

use std::collections::BTreeMap;

use crate::common::types::{Offset, PartitionId, TopicId};
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// A segment that is to be looked at. It may turn out whole: its reader may have had a file that is replaced by now.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Suspect {
    pub(crate) place: (TopicId, PartitionId),
    /// Its base offset; 0 for what is missing before the first segment.
    pub(crate) base: Offset,
}

/// How the repair of a segment stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Outlook {
    /// Readers wait for it.
    Awaited,
    /// It takes too long: readers are told of the damage. It is still tried.
    Overdue,
}

/// Those of all logs of a broker.
#[derive(Debug)]
pub(crate) struct Suspects {
    /// Guards only itself.
    all: Mutex<BTreeMap<Suspect, Outlook>>,
    news: Notify,
}

impl Suspects {
    pub(crate) fn new() -> Self {
        Self { all: Mutex::default(), news: Notify::new() }
    }

    /// Adds one, unless it is known.
    pub(crate) fn report(&self, suspect: Suspect) -> Outlook {
        let outlook = *self.all.lock().entry(suspect).or_insert(Outlook::Awaited);
        self.news.notify_all();
        outlook
    }

    /// Whether readers are to wait for it.
    pub(crate) fn is_awaited(&self, suspect: Suspect) -> bool {
        self.all.lock().get(&suspect) == Some(&Outlook::Awaited)
    }

    /// Returns the partitions that have a segment whose repair is overdue.
    pub(crate) fn overdue(&self) -> Vec<(TopicId, PartitionId)> {
        let all = self.all.lock();
        all.iter().filter(|(_, outlook)| **outlook == Outlook::Overdue).map(|(suspect, _)| suspect.place).collect()
    }

    /// Waits for it as a thread; whether that has ended in time.
    pub(crate) fn wait(&self, suspect: Suspect, deadline: Deadline) -> bool {
        self.news.wait(deadline, || (!self.is_awaited(suspect)).then_some(())).is_some()
    }

    /// All of them, as soon as there is one.
    pub(crate) async fn until_any(&self) -> Vec<Suspect> {
        let all = || self.all.lock().keys().copied().collect::<Vec<_>>();
        self.news.until(|| Some(all()).filter(|all| !all.is_empty())).await
    }

    /// Readers are to wait for it no longer.
    pub(crate) fn set_overdue(&self, suspect: Suspect) {
        self.all.lock().insert(suspect, Outlook::Overdue);
        self.news.notify_all();
    }

    /// It is whole, or gone.
    pub(crate) fn clear(&self, suspect: Suspect) {
        self.all.lock().remove(&suspect);
        self.news.notify_all();
    }
}

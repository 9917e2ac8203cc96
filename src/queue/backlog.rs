//! The size of the records that a queue still needs, for senders that keep it below a limit.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::common::backlog::InMemory;
use crate::common::error::Result;
use crate::platform::sync::plain::Mutex;
use crate::platform::timer::Timed;
use crate::ring::Notify;

/// What the senders that limit a queue's backlog share.
pub(crate) struct Backlog {
    /// Lock order: before a partition's `jobs`.
    pub(crate) usage: Mutex<Usage>,
    /// Wakes the waiting senders when jobs are acked or copied.
    pub(crate) shrunk: Notify,
    /// Set once a sender has a limit. Until then, an ack spares the fence of a notification.
    pub(crate) has_limit: OnceLock<()>,
    /// Held while a sender frees space on a full disk. Lock order: after a channel's write, and before all locks of the queue.
    pub(crate) freeing: Mutex<FutileDrops>,
    /// Set once a channel has opened the queue.
    pub(super) has_channel: OnceLock<()>,
    /// No other lock is taken while this one is held.
    pub(crate) memory_part: Mutex<Option<Weak<dyn MemoryPart>>>,
}

/// The segments that were dropped in a row without letting a write through.
#[derive(Default)]
pub(crate) struct FutileDrops {
    pub(crate) count: u32,
    /// The bytes that had been appended to the queue's partitions, and the most that the disk has had free since.
    pub(crate) appended: u64,
    pub(crate) free: u64,
}

/// The values that a channel has not written yet.
pub(crate) trait MemoryPart: Send + Sync {
    fn in_memory(&self) -> InMemory;
    /// Writes the values. Blocks.
    #[cfg_attr(not(feature = "listener"), allow(dead_code, reason = "only an operator can purge a queue"))]
    fn flush(&self) -> Result<()>;
    /// Wakes the receivers, because the queue has been resumed.
    fn wake_receivers(&self);
}

#[derive(Default)]
pub(crate) struct Usage {
    /// The bytes of the sends that were admitted and have not returned.
    pub(crate) sending: u64,
    pub(crate) measured: Option<Measurement>,
    pub(crate) other_groups: Option<GroupProgress>,
    /// Whether the senders wait for a background fsync.
    pub(crate) is_disk_behind: bool,
}

/// How far the other groups had read when the senders last waited for them.
#[derive(Clone, Copy)]
pub(crate) struct GroupProgress {
    /// The sum of the lowest offsets in all partitions.
    pub(crate) offsets: u64,
    /// The uptime since which that has not changed.
    pub(crate) since: Duration,
    pub(crate) is_reported: bool,
}

/// The size of a backlog at one moment.
#[derive(Clone, Copy)]
pub(crate) struct Measurement {
    pub(crate) stored: u64,
    /// The bytes that all producers had appended to the queue's partitions just before.
    pub(crate) appended: u64,
}

impl Measurement {
    /// The appended bytes after which a measurement is out of date.
    const GROWTH_MAX: u64 = 64 << 10;

    /// Returns an upper bound on the backlog now that `appended` bytes have been appended, unless too much has changed.
    pub(crate) fn upper_bound(self, appended: u64) -> Option<u64> {
        let growth = appended.checked_sub(self.appended).filter(|growth| *growth < Self::GROWTH_MAX)?;
        // The counter leaves out the framing of a batch, which is smaller than the batch.
        Some(self.stored + 2 * growth)
    }
}

impl Backlog {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            usage: Mutex::default(),
            shrunk: Notify::new(),
            has_limit: OnceLock::new(),
            freeing: Mutex::default(),
            has_channel: OnceLock::new(),
            memory_part: Mutex::default(),
        })
    }

    /// Returns what the channel has in memory, or `None` if the queue has no channel.
    pub(super) fn in_memory(&self) -> Option<InMemory> {
        self.has_channel.get()?;
        Some(self.memory_part().map(|part| part.in_memory()).unwrap_or_default())
    }

    pub(super) fn memory_part(&self) -> Option<Arc<dyn MemoryPart>> {
        self.memory_part.lock().as_ref().and_then(Weak::upgrade)
    }

    /// Wakes a waiting sender for each of `count` acked jobs.
    #[inline]
    pub(super) fn note_acks(&self, count: u64) {
        if self.has_limit.get().is_some() {
            self.shrunk.notify(count);
        }
    }
}

/// A timer makes the waiting senders measure the backlog again. It also fires when the broker closes.
impl Timed for Backlog {
    fn fire(self: Arc<Self>) -> Option<Duration> {
        self.shrunk.notify_all();
        None
    }
}

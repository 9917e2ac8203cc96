//! A bounded pool of operating system resources, such as file descriptors, that their owners can acquire again.
//!
//! The pool only decides who has to give a resource up. An owner uses its resource without involving the pool, and
//! sets a flag to show that it did. The victim is chosen at random among the owners that have not set that flag since
//! they were last considered. Unlike LRU, this keeps most hits when slightly too many owners take turns.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::platform::fs::fork::Process;

/// The number of recently used owners that the search for one victim passes over.
const SECOND_CHANCES: usize = 8;
/// The number of busy owners after which an eviction gives up. The pool then exceeds its limit until the next one.
const BUSY_MAX: usize = 16;

/// The owner of a pooled resource.
pub(crate) trait Evict: Send + Sync {
    /// Returns the flag that the owner sets when it uses the resource.
    fn usage(&self) -> &Usage;
    /// Releases the resource without blocking. Returns `false` if it is in use right now.
    fn evict(&self) -> bool;
}

/// A flag that tells the pool that a resource was used recently.
#[derive(Debug, Default)]
pub(crate) struct Usage(AtomicBool);

impl Usage {
    #[inline]
    pub(crate) fn mark(&self) {
        // Relaxed: only a hint for the choice of a victim.
        self.0.store(true, Ordering::Relaxed);
    }

    fn take(&self) -> bool {
        // Relaxed: only a hint for the choice of a victim.
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// The number of resources that a pool may hold, and their total size in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capacity {
    pub(crate) count: usize,
    pub(crate) bytes: u64,
}

/// The owners of one kind of resource.
pub(crate) struct Pool {
    /// No other lock is taken and no resource is released while this lock is held.
    members: Mutex<Members>,
    /// The process that created the pool. A forked child leaves it alone, because the lock may be held for ever there.
    process: Process,
}

#[derive(Default)]
struct Members {
    /// Each owner and the size of its resource. An owner that has released its resource stays listed for a while.
    list: Vec<(Weak<dyn Evict>, u64)>,
    bytes: u64,
    /// The length of the list at which the owners that no longer exist are removed.
    purge_at: usize,
    /// The state of the random number generator. Its fixed seed keeps simulations reproducible.
    random: u64,
}

impl Pool {
    pub(crate) fn new() -> Self {
        Self { members: Mutex::default(), process: Process::current() }
    }

    /// Adds the owner of a resource of `bytes` bytes, and evicts others to stay within `capacity`.
    pub(crate) fn admit(&self, owner: Weak<dyn Evict>, bytes: u64, capacity: Capacity) {
        if self.process.is_current() {
            self.shrink_to(Capacity {
                count: capacity.count.saturating_sub(1),
                bytes: capacity.bytes.saturating_sub(bytes),
            });
            self.members.lock().push(owner, bytes);
        }
    }

    /// Evicts half of the owners, because the process has run out of the resource. Returns whether it evicted any.
    pub(crate) fn shed(&self) -> bool {
        self.process.is_current() && {
            let count = self.members.lock().list.len() / 2;
            self.shrink_to(Capacity { count, bytes: u64::MAX })
        }
    }

    fn shrink_to(&self, capacity: Capacity) -> bool {
        let (mut chances, mut busy, mut has_evicted) = (SECOND_CHANCES, 0, false);
        while busy < BUSY_MAX {
            let Some((weak, bytes)) = self.members.lock().pop_beyond(capacity) else { break };
            let is_kept = |owner: Arc<dyn Evict>| {
                if owner.usage().take() && chances > 0 {
                    chances -= 1;
                    return true;
                }
                let is_busy = !owner.evict();
                busy += usize::from(is_busy);
                is_busy
            };
            if weak.upgrade().is_some_and(is_kept) {
                self.members.lock().push(weak, bytes);
            } else {
                (chances, has_evicted) = (SECOND_CHANCES, true);
            }
        }
        has_evicted
    }
}

impl Members {
    fn push(&mut self, owner: Weak<dyn Evict>, bytes: u64) {
        if self.list.len() >= self.purge_at {
            self.list.retain(|(owner, _)| owner.strong_count() > 0);
            self.bytes = self.list.iter().map(|(_, bytes)| bytes).sum();
            self.purge_at = 2 * self.list.len() + 8;
        }
        self.list.push((owner, bytes));
        self.bytes += bytes;
    }

    /// Removes a random owner if the pool exceeds `capacity`.
    fn pop_beyond(&mut self, capacity: Capacity) -> Option<(Weak<dyn Evict>, u64)> {
        if self.list.len() <= capacity.count && self.bytes <= capacity.bytes {
            return None;
        }
        // A linear congruential generator with Knuth's constants. Only its high bits are random enough.
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let member = self.list.swap_remove((self.random >> 33) as usize % self.list.len());
        self.bytes -= member.1;
        Some(member)
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").finish_non_exhaustive()
    }
}

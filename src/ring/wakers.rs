//! The collections in which a `Notify` keeps the wakers of its waiters.

use std::collections::BTreeMap;
use std::task::Waker;

use crate::ring::seeded_bugs::{Bug, is_seeded};

/// A slab of registered wakers. A notification removes them all and increments the epoch, which invalidates all keys.
#[derive(Default)]
pub(super) struct WakerSlab {
    pub(super) epoch: u64,
    pub(super) wakers: Vec<Option<Waker>>,
    free: Vec<usize>,
}

/// The handle of a waker in a `WakerSlab`. It is valid until the next notification, which removes all wakers and
/// increments the slab's `epoch`.
#[derive(Clone, Copy)]
pub(super) struct WakerKey {
    pub(super) epoch: u64,
    index: usize,
}

impl WakerSlab {
    pub(super) fn count(&self) -> usize {
        self.wakers.len() - self.free.len()
    }

    /// Stores `waker` under `key` if that key is still valid, or else under a new key, and returns the key that was
    /// used. Afterwards, `waker` may hold a waker that is no longer needed, which the caller must drop outside the
    /// lock.
    pub(super) fn insert(&mut self, key: Option<WakerKey>, waker: &mut Option<Waker>) -> WakerKey {
        if let Some(key) = key.filter(|key| key.epoch == self.epoch) {
            let entry = &mut self.wakers[key.index];
            let is_same = entry.as_ref().zip(waker.as_ref()).is_some_and(|(old, new)| old.will_wake(new));
            if !is_same {
                std::mem::swap(entry, waker);
            }
            return key;
        }
        let index = match self.free.pop() {
            Some(index) => {
                self.wakers[index] = waker.take();
                index
            }
            None => {
                self.wakers.push(waker.take());
                self.wakers.len() - 1
            }
        };
        WakerKey { epoch: self.epoch, index }
    }

    /// Removes all wakers, and invalidates their keys.
    pub(super) fn take_all(&mut self) -> Vec<Option<Waker>> {
        // Most waiters come back. Growing the slab for them would prolong each other's waits for the lock.
        let next = Vec::with_capacity(self.count());
        self.epoch += 1;
        self.free.clear();
        std::mem::replace(&mut self.wakers, next)
    }

    pub(super) fn remove(&mut self, key: WakerKey) -> Option<Waker> {
        if is_seeded(Bug::NotifyForgetsEpoch) {
            let waker = self.wakers.get_mut(key.index).and_then(Option::take);
            self.free.extend(waker.is_some().then_some(key.index));
            return waker;
        }
        if key.epoch != self.epoch {
            return None;
        }
        self.free.push(key.index);
        let waker = self.wakers[key.index].take();
        debug_assert!(waker.is_some(), "waker {} of epoch {} was removed twice", key.index, key.epoch);
        waker
    }
}

/// The identity of a line: waiters that compete for the same thing, such as the members of one group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Line(usize);

impl Line {
    /// Returns the line of those that share `owner`, which must stay in place while any of them waits.
    #[cfg(feature = "broker")]
    pub(crate) fn of<T>(owner: &T) -> Self {
        Self(std::ptr::from_ref(owner).addr())
    }
}

/// The waiters in the lines of one `Notify`. Each has a ticket, and lower tickets are woken first.
#[derive(Default)]
pub(super) struct Lines {
    sleeping: BTreeMap<(Line, u64), Waker>,
    /// Number of waiters with a ticket, including the woken ones.
    waiters: usize,
    #[cfg_attr(not(feature = "broker"), allow(dead_code))]
    next_ticket: u64,
    /// The highest ticket that was ever woken, plus one.
    woken_end: u64,
}

impl Lines {
    pub(super) fn sleeping(&self) -> usize {
        self.sleeping.len()
    }

    /// Returns the number of waiters that were woken, and have neither left nor gone back to sleep.
    pub(super) fn woken(&self) -> usize {
        self.waiters - self.sleeping.len()
    }

    pub(super) fn woken_end(&self) -> u64 {
        self.woken_end
    }

    /// Adds a waiter, and returns its ticket.
    #[cfg(feature = "broker")]
    pub(super) fn join(&mut self) -> u64 {
        self.waiters += 1;
        self.next_ticket += 1;
        self.next_ticket - 1
    }

    /// Stores a waiter's waker, and returns its previous one.
    #[cfg_attr(not(feature = "broker"), allow(dead_code))]
    pub(super) fn sleep(&mut self, line: Line, ticket: u64, waker: Waker) -> Option<Waker> {
        self.sleeping.insert((line, ticket), waker)
    }

    /// Removes a waiter, and returns its waker unless it has been woken.
    #[cfg_attr(not(feature = "broker"), allow(dead_code))]
    pub(super) fn leave(&mut self, line: Line, ticket: u64) -> Option<Waker> {
        self.waiters -= 1;
        self.sleeping.remove(&(line, ticket))
    }

    /// Removes the wakers of the first `count` sleeping waiters of `line`, as the iterator returns them.
    pub(super) fn take_first(&mut self, line: Line, count: usize) -> impl Iterator<Item = Waker> {
        let first = self.sleeping.extract_if((line, 0)..=(line, u64::MAX), |_, _| true).take(count);
        first.map(|((_, ticket), waker)| {
            self.woken_end = self.woken_end.max(ticket + 1);
            waker
        })
    }

    /// Removes the wakers of the first `count` sleeping waiters of each line.
    pub(super) fn take_first_of_each(&mut self, count: usize) -> Vec<Waker> {
        let mut wakers = Vec::new();
        let mut next = self.sleeping.first_key_value().map(|((line, _), _)| *line);
        while let Some(line) = next {
            wakers.extend(self.take_first(line, count));
            next = self.sleeping.range((line, u64::MAX)..).next().map(|((line, _), _)| *line);
        }
        wakers
    }
}

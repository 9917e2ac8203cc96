//! The collections in which a `Notify` keeps the wakers of its waiters.

use std::task::Waker;

use crate::ring::seeded_bugs::{Bug, is_seeded};

/// A slab of registered wakers. A notification removes them all and increments the epoch, which invalidates all keys.
#[derive(Default)]
pub(super) struct WakerSlab {
    epoch: u64,
    pub(super) wakers: Vec<Option<Waker>>,
    free: Vec<usize>,
}

/// The handle of a waker in a `WakerSlab`. It is valid until the next notification, which removes all wakers and
/// increments the slab's `epoch`.
#[derive(Clone, Copy)]
pub(super) struct WakerKey {
    epoch: u64,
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
        self.epoch += 1;
        self.free.clear();
        std::mem::take(&mut self.wakers)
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

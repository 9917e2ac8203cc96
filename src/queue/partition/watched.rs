//! A lock that tells its watchers when an idle state gets work, so that no code that changes the state can forget to.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::task::Waker;

use crate::common::types::Offset;
use crate::platform::sync::plain::{Mutex, MutexGuard};
use crate::ring::{Notify, Waiting};

/// A state that can be left alone until its log grows.
pub(in crate::queue) trait Idle {
    /// Returns `None` unless the state can be left alone.
    fn idle_position(&self) -> Option<IdlePosition>;
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::queue) struct IdlePosition {
    /// The offset of the first record that the state knows nothing about.
    pub(in crate::queue) end: Offset,
    /// Whether there are jobs. They have no options, and only wait for their turns.
    pub(in crate::queue) has_backlog: bool,
}

pub(in crate::queue) struct Watched<T>(Mutex<Inner<T>>);

struct Inner<T> {
    state: T,
    /// The idle position that the watchers have seen, and their notifier.
    watchers: Option<(Option<IdlePosition>, Arc<Notify>)>,
}

pub(in crate::queue) struct Guard<'a, T: Idle>(MutexGuard<'a, Inner<T>>);

impl<T: Idle> Watched<T> {
    pub(super) fn new(state: T) -> Self {
        Self(Mutex::new(Inner { state, watchers: None }))
    }

    pub(in crate::queue) fn lock(&self) -> Guard<'_, T> {
        Guard(self.0.lock())
    }

    pub(in crate::queue) fn try_lock(&self) -> Option<Guard<'_, T>> {
        self.0.try_lock().map(Guard)
    }
}

impl<T: Idle> Guard<'_, T> {
    /// Has `silent_marker` woken, under the lock, when the idle position changes, for as long as the result lives.
    pub(in crate::queue) fn watch(&mut self, silent_marker: &Waker) -> Waiting<Arc<Notify>> {
        let position = self.idle_position();
        let (_, notify) = self.0.watchers.get_or_insert_with(|| (position, Arc::new(Notify::new())));
        let mut waiting = Waiting::new(Arc::clone(notify));
        waiting.arm(silent_marker);
        waiting
    }
}

impl<T: Idle> Deref for Guard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.state
    }
}

impl<T: Idle> DerefMut for Guard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0.state
    }
}

impl<T: Idle> Drop for Guard<'_, T> {
    #[inline]
    fn drop(&mut self) {
        if self.0.watchers.is_some() {
            self.0.notify_if_changed();
        }
    }
}

impl<T: Idle> Inner<T> {
    #[cold]
    fn notify_if_changed(&mut self) {
        let Self { state, watchers } = self;
        if let Some((_, notify)) = watchers.take_if(|(seen, _)| *seen != state.idle_position()) {
            notify.notify_all();
        }
    }
}

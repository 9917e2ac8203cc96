//! The callers that wait at one end of a queue, in the order of their arrival.
//!
//! An item is a value for a reader, and a free slot for a writer. Each new item wakes the first sleeping waiter. One that is
//! woken in vain keeps its place. When it is woken again, the others leave the last item to it, so none starves. The first time,
//! they do so only for a sending task. Otherwise every item of a small queue would wait for a thread to be scheduled.
//!
//! A woken thread is sure to run, so nobody else is woken until it has left, and then it wakes others for the items that remain.
//! A task can keep a future without polling it. A woken future therefore stands for only one item, which is all that it delays.

use std::task::Waker;

use crate::platform::sync::{AtomicU8, AtomicU64, Mutex, Ordering, seq_cst_for_models};
use crate::ring::mpmc::sleepers::{Sleepers, Ticket};
use crate::ring::notify::wake_each;
use crate::ring::wakers::{WakerKey, WakerSlab};

/// The bit of the signal that says that a new item has someone to wake.
const WANTS_ITEM: u8 = 1;
/// The bit of the signal that says that a close has someone to wake.
const WANTS_CLOSE: u8 = 2;

#[repr(C)]
pub(super) struct Waiters {
    /// What the other end loads after each call. It is stored under the lock, like `owed_to`.
    signal: AtomicU8,
    /// Whether the waiters are readers. Only then do items wake the watchers. A close always does.
    are_readers: bool,
    /// No waker's code runs under this lock. Lock order: before the permits.
    line: Mutex<Line>,
    /// The ticket of a waiter that was woken and has yet to run, or 0. An earlier waiter replaces a later one.
    owed_to: AtomicU64,
}

#[derive(Default)]
struct Line {
    sleeping: Sleepers,
    /// Those that are woken all at once, and have no place in line.
    watchers: Option<Box<WakerSlab>>,
    last_ticket: u64,
    woken: u32,
    /// The threads among the woken.
    woken_threads: u32,
}

impl Line {
    fn has_watchers(&self) -> bool {
        self.watchers.as_ref().is_some_and(|watchers| watchers.count() > 0)
    }
}

impl Waiters {
    #[inline]
    pub(super) fn new(are_readers: bool) -> Self {
        Self { signal: AtomicU8::new(0), are_readers, line: Mutex::default(), owed_to: AtomicU64::new(0) }
    }

    /// Wakes a waiter for each of `count` new items. Call this after moving the other end.
    #[inline(always)]
    pub(super) fn notify(&self, count: u64) {
        if self.signal() & WANTS_ITEM != 0 {
            self.wake(count);
        }
    }

    /// Wakes everyone. Call this after closing the queue.
    #[inline]
    pub(super) fn notify_closed(&self) {
        if self.signal() & WANTS_CLOSE != 0 {
            self.wake_all();
        }
    }

    #[inline(always)]
    fn signal(&self) -> u8 {
        seq_cst_for_models();
        self.signal.load(Ordering::SeqCst) // SeqCst: pairs with the store in `update` (MPMC-2).
    }

    /// Returns whether a waiter with this ticket, or a newcomer, should leave the last item to another.
    #[inline(always)]
    pub(super) fn must_give_way(&self, ticket: Option<Ticket>) -> bool {
        // Relaxed: a waiter takes the lock and loads this again before it sleeps.
        let owed_to = self.owed_to.load(Ordering::Relaxed);
        owed_to != 0 && ticket.is_none_or(|ticket| ticket.number > owed_to)
    }

    /// Changes the line. `change` must return the wakers that it removes.
    fn update<R>(&self, change: impl FnOnce(&mut Line) -> R) -> R {
        let mut line = self.line.lock();
        let result = change(&mut line);
        let has_sleepers = !line.sleeping.is_empty();
        let has_watchers = line.has_watchers();
        let wants_item = (has_sleepers && line.woken_threads == 0) || (has_watchers && self.are_readers);
        let signal = u8::from(wants_item) * WANTS_ITEM + u8::from(has_sleepers || has_watchers) * WANTS_CLOSE;
        let before = self.signal.load(Ordering::Relaxed); // Relaxed: ordered by the lock.
        if signal & !before != 0 {
            self.signal.store(signal, Ordering::SeqCst); // SeqCst: pairs with the load in `signal` (MPMC-2).
        } else {
            self.signal.store(signal, Ordering::Relaxed); // Relaxed: a stale bit only leads to the lock.
        }
        seq_cst_for_models();
        result
    }

    /// Lets a waiter sleep, at the end of the line unless it has a ticket. It must then look for an item again.
    pub(super) fn sleep(&self, ticket: Option<Ticket>, waker: &Waker, is_thread: bool) -> (Ticket, Option<Waker>) {
        let waker = waker.clone();
        self.update(|line| {
            let Some(ticket) = ticket else {
                line.last_ticket += 1;
                let ticket = Ticket { number: line.last_ticket, is_thread, was_passed: false };
                line.sleeping.insert(ticket, waker);
                return (ticket, None);
            };
            if let Some(stored) = line.sleeping.waker_mut(ticket) {
                return (ticket, Some(std::mem::replace(stored, waker)));
            }
            self.forget_woken(line, ticket);
            line.sleeping.insert(Ticket { was_passed: true, ..ticket }, waker);
            (ticket, None)
        })
    }

    /// Removes a waiter, and wakes others for those of the `items` that it may have kept them from.
    pub(super) fn leave(&self, ticket: Ticket, is_done: bool, items: impl FnOnce() -> u64) {
        let (unused_waker, has_sleepers, woken) = self.update(|line| {
            let removed = line.sleeping.remove(ticket);
            if removed.is_none() {
                self.forget_woken(line, ticket);
            }
            (removed, !line.sleeping.is_empty(), line.woken)
        });
        // A thread can be back in line, and still owe the wake-ups that it has held back.
        if has_sleepers && (unused_waker.is_none() || ticket.is_thread) {
            // A future that is done has used the only item for which it stood. The items of the other woken ones are not free.
            let spoken_for = if is_done && !ticket.is_thread { u64::from(woken) } else { 0 };
            match items().saturating_sub(spoken_for) {
                0 => {}
                count => self.notify(count),
            }
        }
    }

    /// Registers a watcher, or renews its registration. It must then check its condition again.
    pub(super) fn watch(&self, key: Option<WakerKey>, waker: &Waker) -> WakerKey {
        let mut spare = Some(waker.clone());
        self.update(|line| line.watchers.get_or_insert_default().insert(key, &mut spare))
    }

    pub(super) fn unwatch(&self, key: WakerKey) {
        let _waker = self.update(|line| line.watchers.as_mut()?.remove(key));
    }

    #[cold]
    fn wake(&self, count: u64) {
        for _ in 0..count {
            let (first, watchers) = self.update(|line| {
                let first = if line.woken_threads == 0 { self.take_first(line) } else { None };
                (first, if self.are_readers { take_watchers(line) } else { None })
            });
            let is_last = first.is_none();
            wake_each(first);
            if let Some(watchers) = watchers {
                wake_each(watchers.into_iter().flatten());
            }
            if is_last {
                return;
            }
        }
    }

    #[cold]
    fn wake_all(&self) {
        let wakers = self.update(|line| {
            let mut wakers = take_watchers(line).unwrap_or_default();
            wakers.extend(std::iter::from_fn(|| self.take_first(line)).map(Some));
            wakers
        });
        wake_each(wakers.into_iter().flatten());
    }

    fn take_first(&self, line: &mut Line) -> Option<Waker> {
        let (ticket, waker) = line.sleeping.pop_first()?;
        line.woken += 1;
        line.woken_threads += u32::from(ticket.is_thread);
        let is_owed = ticket.was_passed || !(self.are_readers || ticket.is_thread);
        // Relaxed (both): ordered by the lock.
        if is_owed && !(1..ticket.number).contains(&self.owed_to.load(Ordering::Relaxed)) {
            self.owed_to.store(ticket.number, Ordering::Relaxed);
        }
        Some(waker)
    }

    fn forget_woken(&self, line: &mut Line, ticket: Ticket) {
        line.woken -= 1;
        line.woken_threads -= u32::from(ticket.is_thread);
        // Relaxed (both): ordered by the lock.
        if self.owed_to.load(Ordering::Relaxed) == ticket.number {
            self.owed_to.store(0, Ordering::Relaxed);
        }
    }
}

fn take_watchers(line: &mut Line) -> Option<Vec<Option<Waker>>> {
    line.watchers.as_mut().filter(|watchers| watchers.count() > 0).map(|watchers| watchers.take_all())
}

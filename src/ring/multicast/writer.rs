//! The write path of a ring: take credit, claim positions, fill the slots, publish them, and wake the readers.

use std::fmt;
use std::sync::Arc;
use std::task::Waker;

use crate::common::config::{OnFull, WaitStrategy};
use crate::platform::sync::Ordering;
use crate::platform::time::Deadline;
use crate::ring::backoff::SpinBackoff;
use crate::ring::capacity::PushError;
use crate::ring::first_panic::drop_all;
use crate::ring::multicast::batch_input::BatchInput;
use crate::ring::multicast::ring::Ring;
use crate::ring::seeded_bugs::{Bug, is_seeded};

/// A handle that writes values to a ring.
pub(crate) struct Writer<T> {
    ring: Arc<Ring<T>>,
    /// A counter that advances by one for each value that this writer writes. In a ring with a single writer, it is the
    /// position of the next value.
    next: u64,
    /// The value of `next` at which this writer has used up its credit, the free slots that it has reserved.
    credit_end: u64,
    /// Number of free slots that this writer tries to reserve at a time.
    credit_batch: u64,
    backoff: SpinBackoff,
    /// Old values that a batch write removed from their slots. They are dropped after the new values are published.
    overwritten: Vec<T>,
}

impl<T> Ring<T> {
    /// Creates a writer for this ring buffer. `strategy` determines how the writer waits while the ring is full.
    ///
    /// # Errors
    /// [`PushError::Full`] if a single-writer ring already has a writer, or [`PushError::Closed`] if the ring is
    /// closed.
    pub(crate) fn writer(self: &Arc<Self>, strategy: WaitStrategy) -> Result<Writer<T>, PushError> {
        let writers = {
            let mut groups = self.groups();
            if self.is_closed() {
                return Err(PushError::Closed);
            }
            if self.slots.is_cursor() && groups.writers > 0 {
                return Err(PushError::Full);
            }
            groups.writers += 1;
            groups.writers as u64
        };
        // Acquire: pairs with the Release of the previous writer's last publication.
        let next = self.tail.load(Ordering::Acquire);
        let share = self.credit_batch(writers);
        let (ring, patience) = (Arc::clone(self), SpinBackoff::new(strategy));
        Ok(Writer { ring, next, credit_end: next, credit_batch: share, backoff: patience, overwritten: Vec::new() })
    }

    /// Returns how many free slots a new writer should reserve at a time, when the ring has `writers` writers.
    /// Reserving many is cheaper per value, but other writers cannot use those slots. The result keeps the total of
    /// unused reservations well below the ring's capacity.
    fn credit_batch(&self, writers: u64) -> u64 {
        if self.slots.is_cursor() {
            return self.capacity().min(SINGLE_CREDIT_MAX);
        }
        match self.config.on_full {
            OnFull::Reject => 1, // No idle credit, so "full" is exact.
            OnFull::Block | OnFull::DropOldest => (self.capacity() / CREDIT_DIVISOR / writers).clamp(1, CREDIT_MAX),
        }
    }
}

/// All writers together keep at most about `capacity / CREDIT_DIVISOR` slots reserved but unused.
const CREDIT_DIVISOR: u64 = 16;
const CREDIT_MAX: u64 = 64;
/// A single writer could reserve the whole ring. It reserves less because each grant also warms the cache for the slots.
const SINGLE_CREDIT_MAX: u64 = 256;

impl<T> Writer<T> {
    /// Returns whether this writer has a slot reserved, so that it can write a value immediately.
    #[inline(always)]
    pub(crate) fn has_credit(&self) -> bool {
        self.next < self.credit_end
    }

    #[inline]
    fn credit(&self) -> u64 {
        self.credit_end - self.next
    }

    /// Reserves a slot for one value, unless this writer already has one. Does not block.
    #[inline]
    pub(crate) fn try_reserve(&mut self) -> Result<(), PushError> {
        if self.has_credit() { Ok(()) } else { self.take_credit(1) }
    }

    /// Reserves a slot for one value, unless this writer already has one. Blocks until `deadline` if the ring is full.
    #[inline]
    pub(crate) fn reserve(&mut self, deadline: Deadline) -> Result<(), PushError> {
        if self.has_credit() { Ok(()) } else { self.reserve_slow(1, deadline) }
    }

    /// Waits asynchronously until this writer has at least one slot reserved. If it has none, it tries to reserve `ask`
    /// slots and accepts fewer. The task waits in line with the waker from `wrap`.
    pub(crate) async fn reserve_async(&mut self, ask: u64, wrap: impl Fn(&Waker) -> Waker) -> Result<(), PushError> {
        if !self.has_credit() {
            self.credit_end += self.ring.until_credit(ask.max(self.credit_batch), wrap).await?;
        }
        Ok(())
    }

    /// Releases the slot that was reserved for a value that was never sent. Does nothing if this writer reserves
    /// several slots at a time, because it will use the slot later.
    #[inline]
    pub(crate) fn return_unused_credit(&mut self) {
        if self.credit_batch == 1 && self.has_credit() {
            let unused = self.credit();
            self.credit_end = self.next;
            self.ring.return_credit(unused);
        }
    }

    /// Reserves at least one free slot. If enough are free, reserves `ask` or `credit_batch` slots, whichever is more.
    fn take_credit(&mut self, ask: u64) -> Result<(), PushError> {
        self.credit_end += self.ring.try_credit(ask.max(self.credit_batch))?;
        Ok(())
    }

    #[cold]
    #[inline(never)]
    fn reserve_slow(&mut self, ask: u64, deadline: Deadline) -> Result<(), PushError> {
        let ask = ask.max(self.credit_batch);
        let wait = || self.ring.wait_for_credit(ask, &mut self.backoff, deadline);
        self.credit_end += self.ring.credit_at_once(ask).unwrap_or_else(wait)?;
        Ok(())
    }

    /// Writes a value into a slot that this writer has reserved (one unit of `credit`), and makes it visible to
    /// readers.
    ///
    /// # Errors
    /// Returns the value if the ring was closed before the value was published.
    ///
    /// # Panics
    /// If the writer has no credit. Also propagates a panic from the destructor of the overwritten value, which does
    /// not affect the new value.
    #[inline(always)] // The fast path is only a few instructions, so a call would be significant.
    pub(crate) fn put(&mut self, value: T) -> Result<(), T> {
        assert!(self.has_credit(), "`put` was called without credit; call `reserve` first");
        let next = self.next;
        self.next = next + 1;
        let ring = &*self.ring;
        let (position, old) = if ring.slots.is_cursor() {
            // SAFETY: this is the only writer, and `next` is its next position (RING-2).
            let old = unsafe { ring.replace(next, value) };
            ring.move_tail(next + 1);
            (next, old)
        } else {
            // SAFETY: this writer has just spent one unit of its credit, and the ring has flags.
            unsafe { ring.claim_and_publish(value) }
        };
        // SAFETY: this writer has just published `position`.
        unsafe { ring.finish_put(position) }?;
        drop(old);
        Ok(())
    }

    /// Writes as many values as this writer has reserved slots for, and returns their number. The rest stay in
    /// `values`.
    ///
    /// # Errors
    /// [`PushError::Closed`] if the ring is closed. All unsent values are still in `values`.
    fn put_some(&mut self, values: &mut impl BatchInput<T>) -> Result<usize, PushError> {
        let count = self.credit().min(values.len() as u64);
        // Reserve before claiming, so that nothing allocates between the claim and the publication. The cast cannot
        // truncate: that many values are in memory.
        self.overwritten.reserve(if self.ring.overwrites(u64::MAX) { count as usize } else { 0 });
        let (start, end) = self.claim(count);
        // SAFETY: this writer has just claimed the positions, or they are the single writer's next ones (RING-2).
        // `count` is at most the number of remaining values.
        unsafe { values.fill(&self.ring, start..end, &mut self.overwritten) };
        let late = self.publish(start, end);
        let is_closed = !late.is_empty();
        // The cast cannot truncate: the difference is at most `count`.
        let sent = (late.start - start) as usize;
        if is_closed {
            // SAFETY: `late` is past the end of a closed ring, where readers never read (RING-6). No writer has credit
            // for the positions one lap later.
            unsafe { values.take_back(&self.ring, late) };
        }
        if !self.overwritten.is_empty() {
            drop_all(self.overwritten.drain(..));
        }
        if is_closed { Err(PushError::Closed) } else { Ok(sent) }
    }

    /// Writes as many values as fit without blocking, and returns their number.
    ///
    /// # Errors
    /// [`PushError::Full`] if no value fit, or [`PushError::Closed`] if the ring is closed. All unsent values are still
    /// in `values`.
    pub(crate) fn try_put_all(&mut self, values: &mut impl BatchInput<T>) -> Result<usize, PushError> {
        let mut sent = 0;
        while values.len() > 0 {
            if !self.has_credit() {
                match self.take_credit(values.len() as u64) {
                    Ok(()) => {}
                    Err(PushError::Full) if sent > 0 => break,
                    Err(refusal) => return Err(refusal),
                }
            }
            sent += self.put_some(values)?;
        }
        Ok(sent)
    }

    /// Writes all values, blocking while the ring is full.
    ///
    /// # Errors
    /// [`PushError::Full`] if the deadline passes, or [`PushError::Closed`] if the ring is closed. All unsent values
    /// are still in `values`.
    pub(crate) fn put_all(&mut self, values: &mut impl BatchInput<T>, deadline: Deadline) -> Result<(), PushError> {
        while values.len() > 0 {
            if !self.has_credit() {
                self.reserve_slow(values.len() as u64, deadline)?;
            }
            self.put_some(values)?;
        }
        Ok(())
    }

    /// Writes all values, waiting asynchronously while the ring is full. This is cancel-safe: at every await point,
    /// each value is either published or still in `values`.
    pub(crate) async fn put_all_async(
        &mut self,
        values: &mut impl BatchInput<T>,
        wrap: impl Fn(&Waker) -> Waker + Copy,
    ) -> Result<(), PushError> {
        while values.len() > 0 {
            self.reserve_async(values.len() as u64, wrap).await?;
            self.put_some(values)?;
        }
        Ok(())
    }

    /// Takes the next `count` positions for writing, and returns their start and end. The writer must have reserved at
    /// least `count` slots.
    #[inline]
    fn claim(&mut self, count: u64) -> (u64, u64) {
        let start = if self.ring.slots.is_cursor() {
            self.next
        } else {
            // AcqRel: pairs with the other writers' claims, as explained in `claim_and_publish`.
            self.ring.tail.fetch_add(count, Ordering::AcqRel)
        };
        self.next += count;
        (start, start + count)
    }

    /// Makes the written positions `start..end` visible to readers. Returns the positions that came too late because
    /// the ring was closed, which is usually an empty range.
    #[inline]
    fn publish(&self, start: u64, end: u64) -> std::ops::Range<u64> {
        self.ring.publish(start, end);
        self.ring.notify_published(end - start);
        match self.ring.end() {
            Some(closed_at) if !is_seeded(Bug::RingKeepsLateValues) => closed_at.clamp(start, end)..end,
            _ => end..end,
        }
    }
}

impl<T> Ring<T> {
    /// Publishes `value` at the next position. Returns that position, and the overwritten value if it needs to be dropped.
    ///
    /// # Safety
    /// The caller must spend one unit of credit, and the ring must allow several writers.
    #[inline(always)]
    unsafe fn claim_and_publish(&self, value: T) -> (u64, Option<T>) {
        // AcqRel: pairs with the other writers' claims, so this writer sees the gate that they saw when they took
        // their credit. The parent module explains why a claim can rely on another writer's credit.
        let position = self.tail.fetch_add(1, Ordering::AcqRel);
        // SAFETY: this writer has just claimed `position` (RING-2).
        (position, self.slots.publish_after(position, || unsafe { self.replace(position, value) }))
    }

    /// Wakes the threads that wait for the value at `position`. Takes the value back if the ring was closed first.
    ///
    /// # Safety
    /// The caller must have published `position`, and must call this only once for it.
    #[inline(always)]
    unsafe fn finish_put(&self, position: u64) -> Result<(), T> {
        if self.is_undisturbed() || self.announce(position) {
            return Ok(());
        }
        // SAFETY: readers never read past the end of a closed ring (RING-6). This writer still has exclusive access
        // to the slot, because no writer has credit for the position one lap later.
        Err(unsafe { self.slots.take(position) })
    }

    /// Notifies the readers of the value at `position`, and returns whether it came before the ring's end.
    #[cold]
    #[inline(never)]
    fn announce(&self, position: u64) -> bool {
        self.notify_published(1);
        self.end().is_none_or(|end| position < end) || is_seeded(Bug::RingKeepsLateValues)
    }

    /// Makes all values at positions below `end` visible to readers, in a ring with a single writer.
    #[inline(always)]
    fn move_tail(&self, end: u64) {
        // Release: pairs with the Acquire in `Slots::visible_end`. Relaxed is a seeded bug.
        let ordering = if is_seeded(Bug::RingPublishesRelaxed) { Ordering::Relaxed } else { Ordering::Release };
        self.tail.store(end, ordering);
    }

    #[inline]
    fn publish(&self, start: u64, end: u64) {
        if self.slots.is_cursor() { self.move_tail(end) } else { self.slots.publish_all(start..end) }
    }
}

impl<T> Drop for Writer<T> {
    fn drop(&mut self) {
        self.ring.return_credit(self.credit());
        let closes = {
            let mut groups = self.ring.groups();
            groups.writers -= 1;
            let closes = groups.writers == 0 && self.ring.config.closes_after_writers;
            // Close under the groups lock, so that a new writer cannot be added in between.
            closes && self.ring.close_locked(&groups)
        };
        if closes {
            self.ring.notify_closed();
        }
    }
}

impl<T> fmt::Debug for Writer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer").field("credit", &self.credit()).finish_non_exhaustive()
    }
}

//! The read path of a ring: a group member, and the run of values that it is reading.

use std::fmt;
use std::hint::cold_path;
use std::mem::ManuallyDrop;
use std::ops::Deref;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crossbeam::utils::CachePadded;

use crate::common::config::{OnFull, WaitStrategy};
use crate::platform::sync::{Ordering, spin, yield_now};
use crate::platform::time::Deadline;
use crate::ring::backoff::SpinBackoff;
use crate::ring::multicast::cache_hint::Access;
use crate::ring::multicast::config::DropPolicy;
use crate::ring::multicast::groups::{Group, Groups, JoinOptions, Start};
use crate::ring::multicast::prefetch::Prefetch;
use crate::ring::multicast::ring::Ring;
use crate::ring::notify::{Notify, Waiting};
use crate::ring::seeded_bugs::{Bug, is_light_barrier_skipped, is_seeded};
use crate::ring::turn::Turn;
use crate::ring::wakers::Line;

/// A handle that reads values from a ring as a member of a group.
pub(crate) struct Reader<T> {
    ring: Arc<Ring<T>>,
    run: Run,
    backoff: SpinBackoff,
    /// The waiting task's registration for a wake-up when a value arrives. `poll_ready` keeps it between polls.
    polled: Option<Waiting<ReaderNotify<T>>>,
}

/// The reason why a reader cannot return the next value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadError {
    /// The ring buffer discarded this many values before the reader's group read them. The next read continues after
    /// the gap.
    Lagged(u64),
    /// The ring is closed, and the group has read all of its values.
    Closed,
}

/// The range of ring buffer positions, `next..end`, that a reader will read next. Writers have finished writing all of
/// them. If `is_claimed` is true, the range is reserved for this reader, so others in its group skip it.
struct Run {
    group: Arc<Group>,
    prefetch: Arc<CachePadded<Prefetch>>,
    /// Whether this reader must reserve values before it reads them, because its group is shared or may skip values. It
    /// is a cached copy of `Group::is_claimed`.
    is_claimed: bool,
    next: u64,
    end: u64,
    /// A copy of `end` if this reader does not claim values, and otherwise 0. One comparison with it is the whole check
    /// of a standalone reader.
    unclaimed_end: u64,
    /// The position below which `claim_single` may claim values, or 0 if it must not.
    single_end: u64,
    progress: Progress,
    /// The last value of `Group::recalls` that this member has acted on. A different value means that another thread
    /// has asked for the member's prefetched values.
    recalls_seen: u64,
    /// The value of the counter `Group::drops`, which increases whenever the group skips values, when this reader last
    /// had no skipped values to report. A different value means that it must check again.
    drops_seen: u64,
    /// The end of the positions that this reader has seen published. It only looks for new values when it gets there,
    /// because looking takes cache lines away from the writers.
    published: u64,
    /// Number of spins before a blocking read next looks for new values: one for each value that the last look found.
    ///
    /// A reader that stays right behind a fast writer makes both wait for a cache line on every value. If the writer
    /// sends more than one value per spin, each look finds more than the last, and the delay grows to `DELAY_MAX`. With
    /// a slower writer, or requests and replies, it shrinks to one spin and adds no latency.
    delay: u32,
}

/// The steps that a reader takes after reading a value. They are chosen once, so that the fast paths test one byte.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// Store `Group::head`. This is for a reader that does not claim values.
    Head,
    /// Update the member's mark.
    Mark,
    /// Do one of the above, and then drop the values that every group has read (`DropPolicy::UntilConsumed`).
    Reclaim,
}

/// What a member does when it keeps losing claims to another member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnContention {
    Spin,
    /// Offer the core to another thread. Members that only contend for the head are slower together than one alone, and
    /// a writer may be waiting for the core. Only blocking reads do this.
    Yield,
}

/// Maximum number of values that a reader prefetches from the ring buffer at once. The one-byte "published" flags of
/// that many slots occupy only a few cache lines.
const RUN_MAX: u64 = 256;
/// Maximum of `Run::delay`, about a microsecond.
const DELAY_MAX: u64 = 32;
/// A reader that finds at least `capacity / BACKLOG_DIVISOR` values is far enough behind the writers to need no delay.
const BACKLOG_DIVISOR: u64 = 4;
/// Number of spin-loop hints for which a reader backs off after another reader in its group won the race to claim the
/// next values.
const LOST_CLAIM_SPINS: u32 = 8;
/// Number of claims in a row that a member loses before it yields. A single collision does not show contention.
const LOSSES_BEFORE_YIELD: u32 = 2;
/// While `Reader::visit` reads many values in one call, it frees their slots for writers at least once per
/// `capacity / VISIT_DIVISOR` values.
const VISIT_DIVISOR: u64 = 8;

impl<T> Ring<T> {
    /// Creates a reader of this ring buffer, in the group that `joining` describes. `strategy` determines how the
    /// reader waits for values.
    pub(crate) fn reader(self: &Arc<Self>, joining: &JoinOptions, strategy: WaitStrategy) -> Reader<T> {
        let misses_oldest = self.config.on_full == OnFull::DropOldest;
        let run = {
            let mut groups = self.groups();
            let (group, hold) = groups.join(joining, misses_oldest, |groups| match joining.start {
                Start::Oldest => self.gate(),
                // Start at the visible end, not the tail: a group must not start past an unpublished position (RING-4).
                Start::Latest => {
                    // Acquire: pairs with the Release of claims and publications.
                    let tail = self.sent().min(self.tail.load(Ordering::Acquire));
                    let from = groups.highest().unwrap_or_else(|| self.gate());
                    if is_seeded(Bug::RingJoinsAtTail) {
                        tail
                    } else {
                        self.slots.visible_end(&self.tail, from.min(tail), tail)
                    }
                }
            });
            self.update_may_drop(&groups);
            Run::new(group, hold, self.config.drop_policy)
        };
        // Wake blocked writers. The new group may start past the gate that they are waiting for, and publications may
        // no longer notify them.
        self.writers.notify_all();
        Reader { ring: Arc::clone(self), run, backoff: SpinBackoff::new(strategy), polled: None }
    }
}

impl<T> Reader<T> {
    /// Checks without blocking whether a value can be read, and returns `None` if not. A group member that has no
    /// prefetched values left claims up to `max` new ones.
    #[inline(always)]
    pub(crate) fn ready(&mut self, max: u64) -> Option<Result<(), ReadError>> {
        self.wait(max, Duration::ZERO)
    }

    /// Blocks until this reader has a value to read, claiming up to `max` values from its group if necessary. Returns
    /// `None` if `timeout` passes first. Reads the clock only if it has to wait.
    #[inline(always)]
    pub(crate) fn wait(&mut self, max: u64, timeout: Duration) -> Option<Result<(), ReadError>> {
        if self.run.next < self.run.unclaimed_end || self.run.claim_single(&self.ring, max) {
            return Some(Ok(()));
        }
        cold_path();
        self.wait_slow(max, timeout)
    }

    /// Resumes a member's prefetched run, without the cost of setting up a wait.
    #[inline(never)]
    fn wait_slow(&mut self, max: u64, timeout: Duration) -> Option<Result<(), ReadError>> {
        if self.run.has_next(&self.ring) { Some(Ok(())) } else { self.refill_within(max, timeout) }
    }

    #[inline(never)]
    fn refill_within(&mut self, max: u64, timeout: Duration) -> Option<Result<(), ReadError>> {
        let Self { ring, run, backoff, .. } = self;
        if timeout.is_zero() {
            return run.refill_with_sent(ring, max);
        }
        if !run.is_claimed || run.group.position() >= run.published {
            backoff.delay(run.delay);
        }
        let on_contention = if backoff.may_yield() { OnContention::Yield } else { OnContention::Spin };
        run.refill(ring, max, on_contention).or_else(|| {
            let deadline = if timeout == Duration::MAX { Deadline::never() } else { Deadline::after(timeout) };
            let Some(mut turn) = run.turn(ring) else {
                return ring.readers.wait_with(backoff, deadline, || run.refill(ring, max, on_contention));
            };
            let refill = || run.refill(ring, max, on_contention);
            let answer = backoff.wait(deadline, refill, |mut refill| turn.sleep(deadline, |_| refill()));
            turn.leave(|| run.has_unclaimed(ring));
            answer
        })
    }

    /// Waits asynchronously until this reader has a value to read, claiming up to `max` values from its group if
    /// necessary. A reader that waits in line does so with the waker from `wrap`, and keeps that until its next poll.
    pub(crate) async fn wait_async(&mut self, max: u64, wrap: impl Fn(&Waker) -> Waker) -> Result<(), ReadError> {
        let Self { ring, run, .. } = self;
        if run.has_next(ring) {
            return Ok(());
        }
        let Some(mut turn) = run.turn(ring) else {
            return ring.readers.until(|| run.refill_with_sent(ring, max)).await;
        };
        let answer = turn.until(wrap, |_| run.refill_with_sent(ring, max)).await;
        turn.leave(|| run.has_unclaimed(ring));
        answer
    }

    /// Polls until this reader has a value to read, claiming up to `max` values from its group if necessary. The task's
    /// waker stays registered until a poll is ready or the reader is dropped.
    pub(crate) fn poll_ready(&mut self, cx: &mut Context<'_>, max: u64) -> Poll<Result<(), ReadError>> {
        let Self { ring, run, polled, .. } = self;
        if run.has_next(ring) {
            return Poll::Ready(Ok(()));
        }
        let waiting = polled.get_or_insert_with(|| Waiting::new(ReaderNotify(Arc::clone(ring))));
        waiting.poll_ready(cx, || run.refill_with_sent(ring, max))
    }

    /// Returns the next position that this reader expects to read. Another member of its group may claim that position
    /// first.
    pub(crate) fn position(&self) -> u64 {
        // A paused member's run may have been recalled.
        let end = if self.run.is_claimed { self.run.end.min(self.run.prefetch.end()) } else { self.run.end };
        if self.run.next < end { self.run.next } else { self.run.group.position() }
    }

    /// Returns the approximate number of sent values that no member of this reader's group has read.
    pub(crate) fn lag(&self) -> u64 {
        self.ring.groups().lag(&self.run.group, self.ring.sent())
    }

    /// Returns the total number of values that this reader's group has missed.
    pub(crate) fn missed(&self) -> u64 {
        self.run.group.dropped()
    }

    /// Returns whether the group skips its oldest values instead of blocking writers when the ring is full.
    pub(crate) fn is_lossy(&self) -> bool {
        self.run.group.is_lossy
    }

    /// Returns the number of values that this reader has prefetched and not yet read.
    #[cfg(all(test, not(shuttle)))]
    pub(crate) fn run_len(&self) -> u64 {
        self.run.end - self.run.next
    }

    /// Returns the number of spins before this reader next looks for new values.
    #[cfg(all(test, not(loom), not(shuttle)))]
    pub(crate) fn delay(&self) -> u32 {
        self.run.delay
    }
}

impl<T: Sync> Reader<T> {
    /// Calls `f` with a reference to the next value. The value counts as read when `f` returns or panics.
    ///
    /// # Panics
    /// If the reader is not ready.
    #[inline(always)]
    pub(crate) fn read<R>(&mut self, f: impl FnOnce(&T) -> R) -> R {
        let position = self.run.next;
        assert!(position < self.run.end, "no value is ready; call `ready` or `wait` first");
        let progress = AdvanceGuard { ring: &self.ring, next: position + 1, run: &mut self.run };
        // SAFETY: the value is published (RING-3), and this reader's head or mark protects it until `progress` is
        // dropped (RING-5).
        let answer = unsafe { progress.ring.slots.read(position, f) };
        progress.finish();
        answer
    }

    /// Calls `f` on up to `max` of the values that this reader has prefetched, and returns their number. If `f` panics,
    /// the value that it was given counts as read, and the later values remain unread.
    #[inline]
    pub(crate) fn visit(&mut self, max: u64, mut f: impl FnMut(&T)) -> u64 {
        let start = self.run.next;
        let end = self.run.end.min(start.saturating_add(max));
        let stride = (self.ring.capacity() / VISIT_DIVISOR).max(1);
        // The rest of the run can be recalled between two strides.
        while self.run.next < end && self.run.has_next(&self.ring) {
            let from = self.run.next;
            let until = end.min(from + stride);
            let mut progress = AdvanceGuard { ring: &self.ring, next: from, run: &mut self.run };
            let read = |value: &T| {
                progress.next += 1;
                f(value);
            };
            // SAFETY: the values are published (RING-3), and this reader's head or mark protects them until `progress`
            // is dropped (RING-5).
            unsafe { self.ring.slots.read_all(from..until, read) };
            progress.finish();
        }
        self.run.next - start
    }
}

/// A guard that records the reader's progress up to position `next` when the read callback returns or panics.
struct AdvanceGuard<'a, T> {
    ring: &'a Ring<T>,
    run: &'a mut Run,
    next: u64,
}

impl<T> AdvanceGuard<'_, T> {
    /// Records the progress after the callback has returned. Unlike a call of the destructor, this is always inlined.
    #[inline(always)]
    fn finish(self) {
        let guard = &mut *ManuallyDrop::new(self);
        guard.run.advance(guard.ring, guard.next);
    }
}

impl<T> Drop for AdvanceGuard<'_, T> {
    #[inline(always)]
    fn drop(&mut self) {
        let count = self.run.move_to(self.next);
        self.run.advance_slow(self.ring, count);
    }
}

impl Run {
    /// Creates the state of a reader that has just joined `group` and has no values to read yet. `hold` is where other
    /// threads see which values it has prefetched. The caller must hold the `Ring::groups` mutex.
    fn new(group: Arc<Group>, hold: Arc<CachePadded<Prefetch>>, drop_policy: DropPolicy) -> Self {
        let (position, is_claimed) = (group.position(), group.is_claimed);
        // Relaxed: only stored under the lock.
        let recalls_seen = group.recalls.load(Ordering::Relaxed);
        Self {
            group,
            prefetch: hold,
            is_claimed,
            next: position,
            end: position,
            unclaimed_end: 0,
            single_end: 0,
            progress: match (drop_policy, is_claimed) {
                (DropPolicy::UntilConsumed, _) => Progress::Reclaim,
                (_, true) => Progress::Mark,
                (_, false) => Progress::Head,
            },
            recalls_seen,
            drops_seen: 0,
            published: position,
            delay: 0,
        }
    }

    /// Returns a place in the group's line, or `None` if this reader competes with no other.
    fn turn<'a, T>(&self, ring: &'a Ring<T>) -> Option<Turn<&'a Notify>> {
        // Relaxed: only a hint. A reader outside the line is woken for every value.
        (self.group.members.load(Ordering::Relaxed) > 1).then(|| Turn::new(&ring.readers, Line::of(&*self.group)))
    }

    /// Returns whether another member may find a value.
    fn has_unclaimed<T>(&self, ring: &Ring<T>) -> bool {
        // Returned values need no check, because returning them wakes all members.
        ring.sent() > self.group.position()
    }

    /// Returns whether a prefetched value is left to read. If so, the member is marked as reading, so that other
    /// threads cannot take its values back.
    #[inline(always)]
    fn has_next<T>(&mut self, ring: &Ring<T>) -> bool {
        self.next < self.end && (!self.is_claimed || self.resume(ring))
    }

    /// Marks the member as reading, and returns whether it still has its prefetched values. Another thread may have
    /// taken them back while it was not reading.
    #[inline(always)]
    fn resume<T>(&mut self, ring: &Ring<T>) -> bool {
        self.prefetch.resume(self.next);
        // Order the busy mark before the check for a recall. This pairs with the heavy barrier in `Groups::recall`.
        if !is_light_barrier_skipped() {
            ring.barrier.light();
        }
        if self.is_recalled() && !is_seeded(Bug::RingResumesUnasked) {
            self.handle_recall(ring);
        }
        self.next < self.end
    }

    /// Returns whether another thread has asked the group's readers to give back their prefetched values since this
    /// reader last handled such a request. The caller must run `Barrier::light` first.
    #[inline]
    fn is_recalled(&self) -> bool {
        // Relaxed: ordered by the caller's light barrier.
        self.group.recalls.load(Ordering::Relaxed) != self.recalls_seen
    }

    /// Checks, under the `Ring::groups` mutex, whether another thread took this reader's prefetched values while it was
    /// not reading. If so, empties the reader's range `next..end` and wakes waiting threads.
    #[cold]
    fn handle_recall<T>(&mut self, ring: &Ring<T>) {
        {
            let _recalled = ring.groups();
            self.end = self.prefetch.end();
            if self.next < self.end {
                // The recall found this member busy and left the run alone. The member returns it when it next pauses.
                return;
            }
            // Relaxed: only stored under the lock.
            self.recalls_seen = self.group.recalls.load(Ordering::Relaxed);
            self.prefetch.release(Ordering::Release); // Release: pairs with `Prefetch::load`.
        }
        // A writer may have gone to sleep after seeing this member's mark, which was below every position still held.
        ring.writers.notify_all();
        self.notify_if_closed(ring);
    }

    /// Gives this member's unread prefetched values back to the group, because another thread has asked for them.
    #[cold]
    fn return_run<T>(&mut self, ring: &Ring<T>) {
        {
            let mut groups = ring.groups();
            // Relaxed: only stored under the lock.
            self.recalls_seen = self.group.recalls.load(Ordering::Relaxed);
            groups.return_run(&self.group, self.next..self.prefetch.end());
            self.prefetch.release(Ordering::Release); // Release: pairs with `Prefetch::load`.
        }
        self.end = self.next;
        ring.readers.notify_all();
    }

    /// Finds more values for a reader that has read all its prefetched ones. A reader that shares a group claims up to
    /// `max`. Returns `None` if no value is available yet.
    fn refill<T>(&mut self, ring: &Ring<T>, max: u64, on_contention: OnContention) -> Option<Result<(), ReadError>> {
        debug_assert!(self.next == self.end, "run refilled at position {}, before its end {}", self.next, self.end);
        if self.is_claimed { self.claim(ring, max, on_contention) } else { self.extend_unclaimed(ring) }
    }

    /// Refills like [`refill`](Self::refill), but returns `None` only if the group has taken every value whose send has
    /// returned. Such a value can be hidden behind an earlier position that another writer is about to publish.
    #[inline]
    fn refill_with_sent<T>(&mut self, ring: &Ring<T>, max: u64) -> Option<Result<(), ReadError>> {
        loop {
            let sent = ring.sent();
            let position = if self.is_claimed { self.group.position() } else { self.next };
            if position >= sent && !self.is_claimed && !ring.is_closed() {
                return None;
            }
            let answer = self.refill(ring, max, OnContention::Spin);
            if answer.is_some() || position + 1 >= sent {
                return answer;
            }
            yield_now();
        }
    }

    /// Extends the range of readable positions to newly written values, for a reader that is alone in its group and
    /// never skips values. Such a reader does not need to claim them, because writers never overwrite a value that it
    /// has not read.
    #[inline]
    fn extend_unclaimed<T>(&mut self, ring: &Ring<T>) -> Option<Result<(), ReadError>> {
        match self.visible_end(ring, self.next, RUN_MAX) {
            Ok(end) if end == self.next => None,
            Ok(end) => {
                (self.end, self.unclaimed_end) = (end, end);
                Some(Ok(()))
            }
            Err(stop) => Some(Err(stop)),
        }
    }

    /// Reserves up to `max` unread values for this reader by advancing `Group::head`, so that no other reader in the
    /// group gets them. Values that other readers gave back unread are taken first. Returns `None` if no value is
    /// available yet.
    fn claim<T>(&mut self, ring: &Ring<T>, max: u64, on_contention: OnContention) -> Option<Result<(), ReadError>> {
        // Acquire: pairs with the Release in `Groups::recall`.
        self.recalls_seen = self.group.recalls.load(Ordering::Acquire);
        self.single_end = 0;
        // Relaxed: only a hint for how many values to leave to the others.
        let members = self.group.members.load(Ordering::Relaxed).max(1) as u64;
        // Writers cannot drop values that a member holds.
        let max = if self.group.is_lossy { 1 } else { max };
        // Relaxed: only a hint. The thread that returns values wakes the members that miss it.
        if self.group.has_returned.load(Ordering::Relaxed) && self.take_returned(&mut ring.groups(), max) {
            return Some(Ok(()));
        }
        let mut losses = 0;
        loop {
            let head = self.group.position();
            // Report gaps before claiming, so that a member that gets `Lagged` holds no values.
            if let Some(missed) = self.take_missed(ring, head) {
                return Some(Err(ReadError::Lagged(missed)));
            }
            // A claim of one value does not depend on how many are left for the others.
            let wanted = if max == 1 { 1 } else { max.saturating_mul(members).min(RUN_MAX) };
            let end = match self.visible_end(ring, head, wanted) {
                Ok(end) if end == head => return None,
                Ok(end) => end,
                Err(_) => return self.claim_leftovers(ring, max),
            };
            let count = ((end - head) / members).clamp(1, max);
            // A lossy group has to check for gaps before every claim.
            self.single_end = if max == 1 && !self.group.is_lossy { self.published } else { 0 };
            if self.try_claim(ring, head, count) {
                return Some(Ok(()));
            }
            losses += 1;
            if losses >= LOSSES_BEFORE_YIELD && on_contention == OnContention::Yield {
                yield_now();
            }
        }
    }

    /// The fast path of `claim` for a member that takes one value at a time: claims a value below `single_end`. Returns
    /// `false` if the member has to take the general path.
    #[inline(always)]
    fn claim_single<T>(&mut self, ring: &Ring<T>, max: u64) -> bool {
        if max != 1 || self.next < self.end || self.single_end == 0 {
            return false;
        }
        let group = &*self.group;
        let head = group.position();
        // Relaxed: only a hint, as in `claim`.
        head < self.single_end && !group.has_returned.load(Ordering::Relaxed) && self.try_claim(ring, head, 1)
    }

    /// Tries to claim `count` published values from `head` on. Returns `false` if the group's head has moved.
    #[inline(always)]
    fn try_claim<T>(&mut self, ring: &Ring<T>, head: u64, count: u64) -> bool {
        let end = head + count;
        self.prefetch.begin(&(head..end));
        // AcqRel: pairs with the Acquire in `Group::position`. Relaxed on failure: the head is loaded again.
        if self.group.head.compare_exchange(head, end, Ordering::AcqRel, Ordering::Relaxed).is_err() {
            self.lose_claim(ring);
            return false;
        }
        (self.next, self.end) = (head, end);
        true
    }

    /// Withdraws the mark of a failed claim, and backs off.
    #[cold]
    #[inline(never)]
    fn lose_claim<T>(&self, ring: &Ring<T>) {
        // Release: pairs with the Acquire in `Prefetch::load`. No value of this run was read.
        self.prefetch.release(Ordering::Release);
        if !is_seeded(Bug::RingLosesClaimsSilently) {
            // A writer may have gone to sleep after seeing this mark, which is below the other members' progress.
            ring.writers.notify(1);
        }
        self.notify_if_closed(ring);
        // The winner owns the head's cache line, and retrying at once would only take it away again.
        spin(LOST_CLAIM_SPINS);
    }

    /// Claims up to `max` values that another member gave back unread. Returns whether there were any.
    fn take_returned(&mut self, groups: &mut Groups, max: u64) -> bool {
        let Some(returned) = groups.take_returned(&self.group, &self.prefetch, max) else { return false };
        (self.next, self.end) = (returned.start, returned.end);
        true
    }

    /// Finds the remaining work for a member that has reached the end of a closed ring.
    ///
    /// The member first claims values that other members gave back, or prefetched and are not reading. It then reports
    /// any missed values, and finally gets `Closed`. The result is `None` while another member is reading, because that
    /// member may still give values back.
    #[cold]
    fn claim_leftovers<T>(&mut self, ring: &Ring<T>, max: u64) -> Option<Result<(), ReadError>> {
        let mut groups = ring.groups();
        if groups.is_being_read(&self.group) {
            groups.recall(&self.group, ring.barrier);
        }
        if self.take_returned(&mut groups, max) {
            return Some(Ok(()));
        }
        match groups.take_gaps(&self.group, u64::MAX).missed {
            0 if groups.is_being_read(&self.group) => None,
            0 => Some(Err(ReadError::Closed)),
            missed => Some(Err(ReadError::Lagged(missed))),
        }
    }

    /// If the ring buffer is closed, wakes the readers that have reached its end and are waiting for this reader to
    /// finish its prefetched values.
    ///
    /// Call this after updating the reader's `Prefetch` and notifying the writers. That notification runs the
    /// `Barrier::light` that pairs with the `Barrier::heavy` in `Ring::close_locked`.
    #[inline]
    fn notify_if_closed<T>(&self, ring: &Ring<T>) {
        if ring.is_closed() && !is_seeded(Bug::RingEndsSilently) {
            cold_path();
            ring.readers.notify_all();
        }
    }

    /// Returns the end of the contiguous range of readable values that starts at position `from` and is at most `max`
    /// long. Returns `Closed` if the ring buffer is closed and has no value at or after `from`.
    ///
    /// A scan looks further ahead than `max`, and later calls use its result. A position that was published before the
    /// ring closed stays readable until this reader's group passes it (RING-3, RING-6).
    #[inline]
    fn visible_end<T>(&mut self, ring: &Ring<T>, from: u64, max: u64) -> Result<u64, ReadError> {
        let limit = from + max;
        if self.published < limit {
            let start = from.max(self.published);
            // Request the next value now, so that its cache miss overlaps with that of the scan.
            ring.slots.warm(start..start + 1, Access::Read);
            let end = ring.slots.visible_end(&ring.tail, start, from + RUN_MAX);
            // Order the loads above before the check for closing. This pairs with the heavy barrier in
            // `Ring::close_locked`.
            if !is_light_barrier_skipped() {
                ring.barrier.light();
            }
            self.published = match ring.end() {
                Some(closed_at) if from >= closed_at => return Err(ReadError::Closed),
                Some(closed_at) => end.min(closed_at),
                None => end,
            };
            if self.published > start + 1 {
                ring.slots.warm(start + 1..self.published, Access::Read);
            }
            let found = self.published - from;
            let is_backlog = found >= RUN_MAX.min(ring.capacity() / BACKLOG_DIVISOR);
            // The cast cannot truncate: `DELAY_MAX` is small.
            self.delay = if is_backlog { 0 } else { found.min(DELAY_MAX) as u32 };
        }
        Ok(self.published.min(limit))
    }

    /// Returns how many values before `position`, the group's next position to read, were discarded unread and have not
    /// been reported yet. They then count as reported. Returns `None` if there are none.
    #[inline]
    fn take_missed<T>(&mut self, ring: &Ring<T>, position: u64) -> Option<u64> {
        // Relaxed: `drops` is stored before the head passes a gap, and this thread has seen the head past the gap.
        let drops = self.group.drops.load(Ordering::Relaxed);
        if drops == self.drops_seen {
            return None;
        }
        // The dropping thread holds the lock until it has recorded the gap.
        let gaps = ring.groups().take_gaps(&self.group, position);
        // A gap past this run is reported after the run. Leave `drops_seen` unchanged until then, to check again.
        if !gaps.has_more || is_seeded(Bug::RingForgetsGaps) {
            self.drops_seen = drops;
        }
        (gaps.missed > 0).then_some(gaps.missed)
    }

    /// Sets the next position to read, and returns the number of values that this passes.
    #[inline(always)]
    fn move_to(&mut self, next: u64) -> u64 {
        next - std::mem::replace(&mut self.next, next)
    }

    /// Records that all positions before `next` have been read, and wakes blocked writers.
    #[inline(always)]
    fn advance<T>(&mut self, ring: &Ring<T>, next: u64) {
        let count = self.move_to(next);
        if self.progress == Progress::Head {
            self.advance_unclaimed(ring, count);
        } else if self.progress == Progress::Mark && next == self.end {
            self.finish_run(ring, count);
        } else {
            cold_path();
            self.advance_slow(ring, count);
        }
    }

    #[inline(always)]
    fn advance_unclaimed<T>(&self, ring: &Ring<T>, count: u64) {
        self.group.head.store(self.next, Self::progress_ordering());
        Self::notify_writers(ring, count);
    }

    /// Records the progress of any kind of reader. This is not inlined, to keep the fast path of a standalone reader
    /// short.
    #[inline(never)]
    fn advance_slow<T>(&mut self, ring: &Ring<T>, count: u64) {
        if self.is_claimed {
            self.advance_member(ring, count)
        } else {
            self.advance_unclaimed(ring, count)
        }
        // Do this last, because a value's destructor may panic. A writer may also reclaim the values first.
        if ring.config.drop_policy == DropPolicy::UntilConsumed {
            ring.reclaim();
        }
    }

    #[inline(always)]
    fn advance_member<T>(&mut self, ring: &Ring<T>, count: u64) {
        if self.next == self.end {
            return self.finish_run(ring, count);
        }
        self.prefetch.pause(self.next, Self::progress_ordering());
        // This also runs the light barrier that orders the check below after the store of the mark.
        Self::notify_writers(ring, count);
        if self.is_recalled() && !is_seeded(Bug::RingRestsUnasked) {
            self.return_run(ring);
        }
    }

    /// Records that a member has read its whole run.
    #[inline(always)]
    fn finish_run<T>(&self, ring: &Ring<T>, count: u64) {
        self.prefetch.release(Self::progress_ordering());
        Self::notify_writers(ring, count);
        self.notify_if_closed(ring);
    }

    /// Returns the memory ordering for a store that publishes this reader's progress.
    #[inline(always)]
    fn progress_ordering() -> Ordering {
        // Release: pairs with the Acquire in `Group::position` and `Prefetch::load`. Relaxed is a seeded bug.
        if is_seeded(Bug::RingReadsOn) { Ordering::Relaxed } else { Ordering::Release }
    }

    #[inline(always)]
    fn notify_writers<T>(ring: &Ring<T>, count: u64) {
        if !is_seeded(Bug::RingReadsSilently) {
            ring.writers.notify(count);
        }
    }
}

impl<T> Drop for Reader<T> {
    fn drop(&mut self) {
        let run = self.run.next..self.run.end;
        let closes = {
            let mut groups = self.ring.groups();
            groups.leave(&self.run.group, &self.run.prefetch, run);
            self.ring.update_may_drop(&groups);
            self.ring.config.closes_after_readers && !groups.has_readers() && self.ring.close_locked(&groups)
        };
        if closes {
            self.ring.notify_closed();
        }
        // The gate may now be able to move, and other members can read the returned values.
        self.ring.writers.notify_all();
        if self.run.is_claimed && self.run.next < self.run.end {
            self.ring.readers.notify_all();
        }
        // Do this last, because a value's destructor may panic.
        if self.ring.config.drop_policy == DropPolicy::UntilConsumed {
            self.ring.reclaim();
        }
    }
}

/// An owning pointer to the `Notify` that wakes a ring's readers.
struct ReaderNotify<T>(Arc<Ring<T>>);

impl<T> Deref for ReaderNotify<T> {
    type Target = Notify;

    fn deref(&self) -> &Notify {
        &self.0.readers
    }
}

impl<T> fmt::Debug for Reader<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader").field("position", &self.position()).finish_non_exhaustive()
    }
}

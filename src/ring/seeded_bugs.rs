//! Deliberate bugs for mutation testing. The loom and shuttle tests enable one at a time and check that a model fails.
#![cfg_attr(not(feature = "broker"), allow(dead_code, reason = "most bugs are in the multicast ring"))]

/// A deliberate bug that omits or weakens one step of a concurrent algorithm.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bug {
    /// Deliberate bug: a producer of the MPSC queue claims the next slot without checking that the consumer has emptied
    /// it.
    QueueClaimsWithoutRoom,
    /// Deliberate bug: a producer of the MPSC queue marks its slot as full with a Relaxed store instead of a Release
    /// store.
    QueuePublishesRelaxed,
    /// Deliberate bug: the thread that holds a `Combiner`'s lock does not check for newly queued items after unlocking.
    CombinerLeavesUnseen,
    /// Deliberate bug: a thread that queues an item in a `Combiner` does not try to take the lock, so the item may
    /// never be written.
    CombinerNeverOffers,
    /// Deliberate bug: a thread that queues an item in a `Combiner` and fails to take the lock does not fence and
    /// retry, so the lock holder may miss the item.
    CombinerOffersUnfenced,
    /// Deliberate bug: the thread that holds a `Combiner`'s lock does not fence between unlocking and checking for
    /// newly queued items.
    CombinerLooksUnfenced,
    /// Deliberate bug: the thread that holds a `Combiner`'s lock writes its own item ahead of earlier items that other
    /// threads are still pushing.
    CombinerOvertakes,
    /// Deliberate bug: a thread stays counted as waiting for a `Combiner`'s lock after it has acquired the lock.
    CombinerStaysAnnounced,
    /// Deliberate bug: a thread or task that waits on a `Notify` sleeps without rechecking its condition after
    /// registering its waker.
    NotifySleepsUnasked,
    /// Deliberate bug: `Notify::notify_all` omits the fence between the caller's change of the condition and the check
    /// for waiters.
    NotifyWithoutFence,
    /// Deliberate bug: a waiter deregisters from a `Notify` with a key that a notification has invalidated, and so
    /// removes another waiter's waker.
    NotifyForgetsEpoch,
    /// Deliberate bug: a waiter that has got its item does not wake the next one in its line, although more is available.
    TurnLeavesSilently,
    /// Deliberate bug: a waiter that is cancelled after it was woken does not pass its turn on.
    TurnIsCancelledSilently,
    /// Deliberate bug: a ring buffer's writer marks a value as readable with a Relaxed store instead of a Release
    /// store.
    RingPublishesRelaxed,
    /// Deliberate bug: a ring buffer's writers may reserve slots that readers are still reading.
    RingGrantsWithoutRoom,
    /// Deliberate bug: a ring buffer's reader stores its read position with Relaxed instead of Release ordering.
    RingReadsOn,
    /// Deliberate bug: a ring buffer's reader claims values without first recording, in its `Prefetch`, that writers
    /// must not overwrite them.
    RingClaimsUnmarked,
    /// Deliberate bug: the search for the oldest value that a reader group still needs loads each reader's position
    /// before the group's position, instead of after it. It can then miss a concurrent claim.
    RingReadsMarksFirst,
    /// Deliberate bug: a new reader group starts at the ring buffer's tail, past values that writers have not finished
    /// writing.
    RingJoinsAtTail,
    /// Deliberate bug: closing a ring buffer omits the memory barrier that orders it against concurrent writers and
    /// readers.
    RingClosesUnfenced,
    /// Deliberate bug: a writer does not check whether the ring buffer was closed before its value became readable, so
    /// the value is lost.
    RingKeepsLateValues,
    /// Deliberate bug: a ring buffer's reader records the start of its next prefetch with a Relaxed store, so its
    /// earlier reads are not ordered before later overwrites.
    RingMarksRelaxed,
    /// Deliberate bug: a ring buffer's reader that loses the race to claim values does not wake the writers that its
    /// attempt may have blocked.
    RingLosesClaimsSilently,
    /// Deliberate bug: a writer publishes a value without waking the other writers, which may be waiting to discard
    /// that value from a full ring buffer.
    RingPublishesSilently,
    /// Deliberate bug: a ring buffer's reader frees slots without waking the writers that wait for them.
    RingReadsSilently,
    /// Deliberate bug: a ring buffer's reader that leaves its group does not give back the values that it prefetched
    /// but did not read.
    RingLeavesWithRun,
    /// Deliberate bug: a reader that finishes its last values in a closed ring buffer does not wake the other readers
    /// of its group, which wait for that before they report `Closed`.
    RingEndsSilently,
    /// Deliberate bug: a ring buffer's reader notices that later values were discarded unread, but forgets to report
    /// them when it gets there.
    RingForgetsGaps,
    /// Deliberate bug: a ring buffer's reader resumes reading its prefetched values without checking whether another
    /// thread has taken them back for the group.
    RingResumesUnasked,
    /// Deliberate bug: a ring buffer's reader stops reading and keeps its prefetched values, without checking whether
    /// another thread has asked for them back.
    RingRestsUnasked,
    /// Deliberate bug: a thread that takes back a reader group's prefetched values omits the fence between announcing
    /// its request and loading the readers' positions.
    RingRecallsUnfenced,
    /// Deliberate bug: a channel's writer marks its slot as full with a Relaxed store instead of a Release store.
    ChannelPublishesRelaxed,
    /// Deliberate bug: a channel's waiter sleeps after a look at its slot, without comparing the two ends.
    ChannelSleepsAfterAQuickLook,
    /// Deliberate bug: a channel's waiter that leaves its line wakes nobody for the items that remain.
    ChannelWaiterLeavesSilently,
    /// Deliberate bug: closing a channel does not wake its readers.
    ChannelClosesSilently,
    /// Deliberate bug: a reader of an unbounded channel takes the writers' vector without waiting for the writer inside it.
    ChannelSwapsBesideAWriter,
}

/// Returns whether the running model has enabled the given bug. Always `false` outside the loom and shuttle tests.
#[cfg(not(all(test, any(loom, shuttle))))]
#[inline(always)]
pub(crate) const fn is_seeded(_: Bug) -> bool {
    false
}

#[cfg(all(test, any(loom, shuttle)))]
pub(crate) use planting::{is_seeded, plant};

/// Returns whether the enabled seeded bug requires `Barrier::light` to be skipped.
///
/// This is true for the bug that omits that fence, and for the bugs that omit a Release ordering. Under loom and
/// shuttle, the light barrier is a full fence, which would hide a missing Release. In production it can be just a
/// compiler fence, which would not.
#[inline(always)]
pub(crate) fn is_light_barrier_skipped() -> bool {
    is_seeded(Bug::NotifyWithoutFence) || is_seeded(Bug::RingPublishesRelaxed) || is_seeded(Bug::RingMarksRelaxed)
}

#[cfg(all(test, any(loom, shuttle)))]
mod planting {
    use std::cell::Cell;

    use super::Bug;

    // Loom and shuttle both run all threads of a model on the OS thread that starts it.
    thread_local!(static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) });

    pub(crate) fn is_seeded(bug: Bug) -> bool {
        PLANTED.get() == Some(bug)
    }

    /// Enables `bug` for all code that the current OS thread runs from now on.
    pub(crate) fn plant(bug: Bug) {
        PLANTED.set(Some(bug));
    }

    #[cfg(loom)]
    impl Bug {
        pub(crate) const ALL: [Self; 36] = [
            Self::QueueClaimsWithoutRoom,
            Self::QueuePublishesRelaxed,
            Self::CombinerLeavesUnseen,
            Self::CombinerNeverOffers,
            Self::CombinerOffersUnfenced,
            Self::CombinerLooksUnfenced,
            Self::CombinerOvertakes,
            Self::CombinerStaysAnnounced,
            Self::NotifySleepsUnasked,
            Self::NotifyWithoutFence,
            Self::NotifyForgetsEpoch,
            Self::TurnLeavesSilently,
            Self::TurnIsCancelledSilently,
            Self::RingPublishesRelaxed,
            Self::RingGrantsWithoutRoom,
            Self::RingReadsOn,
            Self::RingClaimsUnmarked,
            Self::RingReadsMarksFirst,
            Self::RingJoinsAtTail,
            Self::RingClosesUnfenced,
            Self::RingKeepsLateValues,
            Self::RingMarksRelaxed,
            Self::RingLosesClaimsSilently,
            Self::RingPublishesSilently,
            Self::RingReadsSilently,
            Self::RingLeavesWithRun,
            Self::RingEndsSilently,
            Self::RingForgetsGaps,
            Self::RingResumesUnasked,
            Self::RingRestsUnasked,
            Self::RingRecallsUnfenced,
            Self::ChannelPublishesRelaxed,
            Self::ChannelSleepsAfterAQuickLook,
            Self::ChannelWaiterLeavesSilently,
            Self::ChannelClosesSilently,
            Self::ChannelSwapsBesideAWriter,
        ];
    }
}

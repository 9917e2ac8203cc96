//! Deliberate bugs for mutation testing. The loom and shuttle tests enable one at a time and check that a model fails.

/// A deliberate bug that omits or weakens one step of a concurrent algorithm.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bug {
    /// A producer claims the slot at the tail without checking that the consumer has emptied it.
    QueueClaimsWithoutRoom,
    /// A producer marks its queue slot as full with a Relaxed store instead of a Release store.
    QueuePublishesRelaxed,
    /// The holder of the combiner lock does not recheck the queue after unlocking.
    CombinerLeavesUnseen,
    /// A submitter does not try to take the combiner lock after pushing its item.
    CombinerNeverOffers,
    /// A submitter that fails to take the combiner lock relies on the holder without fencing and retrying.
    CombinerOffersUnfenced,
    /// The holder of the combiner lock does not fence between unlocking and rechecking the queue.
    CombinerLooksUnfenced,
    /// The holder of the combiner lock writes ahead of earlier items that are claimed but not yet published.
    CombinerOvertakes,
    /// A thread stays counted as waiting for the combiner lock after it has acquired the lock.
    CombinerStaysAnnounced,
    /// A waiter sleeps without rechecking its condition after registering.
    NotifySleepsUnasked,
    /// The notifier does not fence between changing the condition and checking for waiters.
    NotifyWithoutFence,
    /// A stale deregistration ignores the epoch and removes another waiter's waker.
    NotifyForgetsEpoch,
    /// A value in a multicast ring is published without Release.
    RingPublishesRelaxed,
    /// Writers are allowed to reserve slots that readers are still reading.
    RingGrantsWithoutRoom,
    /// A reader stores its progress without Release.
    RingReadsOn,
    /// A group member claims values without first recording, in its `Prefetch`, that writers must not overwrite them.
    RingClaimsUnmarked,
    /// The search for the lowest position still in use loads each member's position before the group's head, instead of
    /// after it.
    RingReadsMarksFirst,
    /// A new group starts at the tail, past positions that writers have claimed but not yet published.
    RingJoinsAtTail,
    /// Closing a ring omits the barrier that orders it against concurrent writers and readers.
    RingClosesUnfenced,
    /// A writer does not check whether the ring was closed before its value was published.
    RingKeepsLateValues,
    /// A member records its new position with a Relaxed store, so its earlier reads are not ordered before later
    /// overwrites.
    RingMarksRelaxed,
    /// A member that loses the race to claim values does not wake the writers that its attempt may have blocked.
    RingLosesClaimsSilently,
    /// A writer publishes a value without waking the other writers, which may be waiting to drop that value from a full
    /// ring.
    RingPublishesSilently,
    /// A reader advances without notifying the writers.
    RingReadsSilently,
    /// A member that leaves its group does not return the values that it claimed but did not read.
    RingLeavesWithRun,
    /// A member that finishes reading its last values does not wake the members that are waiting for it at the end of a
    /// closed ring.
    RingEndsSilently,
    /// A member that finds a gap of dropped values further ahead does not check for that gap again.
    RingForgetsGaps,
    /// A member resumes reading its prefetched values without checking whether another thread has taken them back for
    /// the group.
    RingResumesUnasked,
    /// A member stops reading and keeps its prefetched values, without checking whether another thread has asked for
    /// them back.
    RingRestsUnasked,
    /// A thread that takes back prefetched values omits the fence between announcing its request and loading the
    /// members' positions.
    RingRecallsUnfenced,
}

/// Returns whether the running model has enabled the given bug. Always `false` outside the loom and shuttle tests.
#[cfg(not(all(test, any(loom, shuttle))))]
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
pub(crate) fn is_light_barrier_skipped() -> bool {
    [Bug::NotifyWithoutFence, Bug::RingPublishesRelaxed, Bug::RingMarksRelaxed].into_iter().any(is_seeded)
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
        pub(crate) const ALL: [Self; 29] = [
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
        ];
    }
}

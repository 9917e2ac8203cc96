//! Deliberate bugs for mutation testing. The loom and shuttle tests enable one at a time and check that a model fails.

/// A deliberate bug that omits or weakens one step of a concurrent algorithm.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Bug {
    /// A producer claims the slot at the tail without checking that the consumer has emptied it.
    QueueClaimsWithoutRoom,
    /// The stamp that publishes a value is stored without Release.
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
    /// Writers are granted credit for slots that readers still hold.
    RingGrantsWithoutRoom,
    /// A reader stores its progress without Release.
    RingReadsOn,
    /// A group member claims values without first storing the mark that protects them from being overwritten.
    RingClaimsUnmarked,
    /// The gate computation loads the members' marks before their group's head.
    RingReadsMarksFirst,
    /// A new group starts at the tail, past positions that writers have claimed but not yet published.
    RingJoinsAtTail,
    /// Closing a ring omits the barrier that orders it against concurrent writers and readers.
    RingClosesUnfenced,
    /// A writer does not check whether the ring was closed before its value was published.
    RingKeepsLateValues,
    /// A member stores a new mark without Release, so its earlier reads are not ordered before later overwrites.
    RingMarksRelaxed,
    /// A member that loses the race for a claim does not notify the writers that it has cleared its mark.
    RingLosesClaimsSilently,
    /// A writer publishes a value without notifying other writers that are waiting to drop it to free a slot.
    RingPublishesSilently,
    /// A reader advances without notifying the writers.
    RingReadsSilently,
    /// A member that leaves its group does not return the values that it claimed but did not read.
    RingLeavesWithRun,
    /// A member that finishes its last run does not notify members that are waiting at the end of a closed ring.
    RingEndsSilently,
    /// A member that finds a gap of dropped values further ahead does not check for that gap again.
    RingForgetsGaps,
    /// A paused member resumes reading without checking whether its prefetched values were recalled.
    RingResumesUnasked,
    /// A member pauses with prefetched values without checking for a pending recall.
    RingRestsUnasked,
    /// A recall does not fence between incrementing the recall counter and loading the members' marks.
    RingRecallsUnfenced,
}

/// Returns whether the running model has enabled the given bug. Always `false` outside the loom and shuttle tests.
#[cfg(not(all(test, any(loom, shuttle))))]
pub(crate) const fn is_seeded(_: Bug) -> bool {
    false
}

#[cfg(all(test, any(loom, shuttle)))]
pub(crate) use planting::{is_seeded, plant};

/// Returns whether a seeded bug requires the light half of a `Barrier` to be skipped.
///
/// That is the case for the missing-fence bug itself, and for the missing-Release bugs that the fence would mask. In
/// the models the light half is a full fence, which also releases earlier writes. In production it can be just a
/// compiler fence, which does not.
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

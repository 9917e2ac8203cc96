//! The reader groups of a ring: each group's position, its members' claims, and the values that it missed.

use std::ops::Range;
use std::sync::Arc;

use crossbeam::utils::CachePadded;

use crate::platform::sync::{AtomicBool, AtomicU64, AtomicUsize, Barrier, Ordering};
use crate::ring::multicast::prefetch::{IDLE, Prefetch};
use crate::ring::seeded_bugs::{Bug, is_seeded};

/// The place in a ring buffer at which a new reader group starts to read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Start {
    /// Start at the next value that a writer publishes.
    Latest,
    /// Start at the oldest value that the ring buffer still retains.
    Oldest,
}

/// Options for adding a reader to a ring.
#[derive(Clone, Debug)]
pub(crate) struct JoinOptions {
    /// The name of the group to join. With `None`, the reader forms its own group and sees every value.
    pub(crate) group: Option<Arc<str>>,
    pub(crate) start: Start,
    /// Whether a new group is lossy: it skips its oldest values instead of blocking writers when the ring is full.
    pub(crate) is_lossy: bool,
}

/// The lock-free state of one reader group of a ring buffer. As in a consumer group, each value goes to one of the
/// group's readers (its members).
#[derive(Debug)]
pub(super) struct Group {
    /// The position (sequence number) of the next value that no reader in the group has claimed for reading.
    pub(super) head: CachePadded<AtomicU64>,
    /// Whether a member must reserve values, by advancing `head`, before it reads them. This is false only for a
    /// standalone reader that never skips values. Such a reader advances `head` after reading.
    pub(super) is_claimed: bool,
    /// Whether the group skips its oldest values instead of blocking writers when the ring is full.
    pub(super) is_lossy: bool,
    pub(super) members: AtomicUsize,
    /// Whether the group has values that one of its readers prefetched and gave back unread, and that no other reader
    /// has taken yet.
    pub(super) has_returned: AtomicBool,
    /// Number of recalls so far. A recall asks all readers in the group to give their prefetched values back to it. The
    /// counter is stored under the `Ring::groups` mutex, followed by `Barrier::heavy`.
    pub(super) recalls: AtomicU64,
    /// A counter that is incremented before the group skips unread values. A reader that sees it change checks for
    /// missed values to report.
    pub(super) drops: AtomicU64,
    /// Total number of values that were dropped before the group read them.
    dropped: AtomicU64,
}

/// All reader groups of a ring buffer, and its number of writers. The `Ring::groups` mutex guards them.
#[derive(Debug, Default)]
pub(super) struct Groups {
    entries: Vec<Entry>,
    pub(super) writers: usize,
}

/// A reader group of a ring buffer, together with the part of its state that the `Ring::groups` mutex guards.
#[derive(Debug)]
struct Entry {
    group: Arc<Group>,
    name: Option<Arc<str>>,
    prefetches: Vec<Arc<CachePadded<Prefetch>>>,
    /// The position ranges of prefetched values that readers gave back to the group unread, because they left or were
    /// asked to. Other readers of the group take these values next.
    returned: Vec<Range<u64>>,
    /// The position ranges of values that the group skipped because the ring buffer was full, and that have not yet
    /// been reported to one of its readers as `Lagged`.
    gaps: Vec<Range<u64>>,
}

/// The result of `Groups::take_gaps`: how many values a group has missed that were not reported before.
pub(super) struct Gaps {
    pub(super) missed: u64,
    /// Whether the group also skipped later values, which are not counted in `missed` and have yet to be reported.
    pub(super) has_more: bool,
}

/// A snapshot of one group's metrics.
#[derive(Clone, Debug)]
pub(crate) struct GroupState {
    pub(crate) name: Option<Arc<str>>,
    pub(crate) members: usize,
    /// Number of sent values that no reader in the group has read.
    pub(crate) lag: u64,
    pub(crate) dropped: u64,
    pub(crate) is_lossy: bool,
}

impl Group {
    fn new(start: u64, is_claimed: bool, is_lossy: bool) -> Self {
        Self {
            head: CachePadded::new(AtomicU64::new(start)),
            is_claimed,
            is_lossy,
            members: AtomicUsize::new(0),
            has_returned: AtomicBool::new(false),
            recalls: AtomicU64::new(0),
            drops: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        }
    }

    #[inline]
    pub(super) fn position(&self) -> u64 {
        // Acquire: pairs with the Release that moved the head. Every position below the head has either been read, or
        // is protected by a mark that the caller now sees.
        self.head.load(Ordering::Acquire)
    }

    /// Returns the total number of values that were dropped before the group read them.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed) // Relaxed: only used for metrics.
    }
}

impl Groups {
    /// Returns the position of the oldest value that any reader of the ring buffer may still read, or `None` if there
    /// is no reader group.
    pub(super) fn lowest(&self) -> Option<u64> {
        self.entries.iter().map(Entry::lowest).min()
    }

    /// Returns the position of the oldest value that writers must not discard to make room: either a group that never
    /// skips values has yet to read it, or a reader has claimed it. Returns `IDLE` (`u64::MAX`) if there is none.
    pub(super) fn lowest_held(&self) -> u64 {
        let held = |entry: &Entry| if entry.group.is_lossy { entry.marked() } else { entry.lowest() };
        self.entries.iter().map(held).min().unwrap_or(IDLE)
    }

    /// Returns the next position to read of the reader group that is furthest ahead, or `None` if there is no group.
    /// Writers have finished writing all lower positions.
    pub(super) fn highest(&self) -> Option<u64> {
        self.entries.iter().map(|entry| entry.group.position()).max()
    }

    /// Frees slots in a full ring buffer, by making the lossy reader groups (those that may miss values) skip their
    /// unread values at positions below `want`.
    ///
    /// A group whose next position, `head`, is below `want` moves to `visible_end(head)`. Prefetched values below
    /// `want` that readers gave back are skipped too. Skipped ranges are recorded, so that a reader can report them.
    pub(super) fn drop_oldest(&mut self, want: u64, visible_end: impl Fn(u64) -> u64) {
        for entry in self.entries.iter_mut().filter(|entry| entry.group.is_lossy) {
            entry.drop_returned(want);
            let group = Arc::clone(&entry.group);
            loop {
                let head = group.position();
                let end = if head < want { visible_end(head) } else { head };
                if end == head {
                    break;
                }
                // Relaxed: the Release on the head below publishes this. A reader then takes the lock and finds the
                // gap.
                group.drops.store(group.drops.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
                // AcqRel: pairs with the Acquire in `position`. Relaxed on failure: the head is loaded again.
                if group.head.compare_exchange(head, end, Ordering::AcqRel, Ordering::Relaxed).is_ok() {
                    entry.add_gap(head..end);
                    // Relaxed: only used for metrics.
                    group.dropped.fetch_add(end - head, Ordering::Relaxed);
                    break;
                }
            }
        }
    }

    /// Adds a reader to the group that `joining` names, and returns the group and the reader's prefetch state. A new
    /// group starts at the position that `begin` returns. If `misses_oldest` is true, a new group skips values when the
    /// ring is full, whatever `joining` says.
    pub(super) fn join(
        &mut self,
        joining: &JoinOptions,
        misses_oldest: bool,
        begin: impl FnOnce(&Self) -> u64,
    ) -> (Arc<Group>, Arc<CachePadded<Prefetch>>) {
        let found = self.entries.iter().position(|entry| joining.group.is_some() && entry.name == joining.group);
        let index = found.unwrap_or_else(|| {
            let is_lossy = joining.is_lossy || misses_oldest;
            let group = Group::new(begin(self), is_lossy || joining.group.is_some(), is_lossy);
            self.entries.push(Entry::new(group, joining.group.clone()));
            self.entries.len() - 1
        });
        let entry = &mut self.entries[index];
        let hold = Arc::new(CachePadded::new(Prefetch::new()));
        entry.prefetches.push(Arc::clone(&hold));
        entry.update_member_count();
        (Arc::clone(&entry.group), hold)
    }

    /// Removes from `group` the reader whose prefetch state is `hold`. `run` is the range of positions that the reader
    /// claimed but did not read, which becomes available to the group's other readers. Removing the last reader also
    /// removes the group.
    pub(super) fn leave(&mut self, group: &Arc<Group>, hold: &Arc<CachePadded<Prefetch>>, run: Range<u64>) {
        let index = self.index_of(group);
        let entry = &mut self.entries[index];
        entry.prefetches.retain(|other| !Arc::ptr_eq(other, hold));
        entry.update_member_count();
        if entry.prefetches.is_empty() {
            self.entries.swap_remove(index);
        } else if group.is_claimed && !is_seeded(Bug::RingLeavesWithRun) {
            // A member that misses the returned run is woken after the caller releases the lock.
            entry.return_run(run.start..run.end.min(hold.end()));
        }
    }

    /// Takes prefetched values away from the members that are not currently reading, and makes them available to the
    /// whole group. A member that is reading gives its values back itself when it stops.
    pub(super) fn recall(&mut self, group: &Arc<Group>, barrier: Barrier) {
        let index = self.index_of(group);
        // Relaxed load: only stored under the lock. Release: pairs with the Acquire in `Run::claim`. The heavy barrier
        // below pairs with the light barriers in `Run`.
        group.recalls.store(group.recalls.load(Ordering::Relaxed) + 1, Ordering::Release);
        if !is_seeded(Bug::RingRecallsUnfenced) {
            barrier.heavy();
        }
        let entry = &mut self.entries[index];
        let recalled: Vec<_> = entry.prefetches.iter().filter_map(|hold| hold.recall()).collect();
        recalled.into_iter().for_each(|run| entry.return_run(run));
    }

    /// Gives `run`, a member's prefetched but unread positions, back to the group so that any member can read them.
    pub(super) fn return_run(&mut self, group: &Arc<Group>, run: Range<u64>) {
        let index = self.index_of(group);
        self.entries[index].return_run(run);
    }

    /// Assigns up to `max` of the values that the group's readers gave back unread, oldest first, to the reader whose
    /// prefetch state is `hold`. Returns their positions, or `None` if there are no such values.
    pub(super) fn take_returned(&mut self, group: &Arc<Group>, hold: &Prefetch, max: u64) -> Option<Range<u64>> {
        let index = self.index_of(group);
        let entry = &mut self.entries[index];
        let lowest = (0..entry.returned.len()).min_by_key(|index| entry.returned[*index].start)?;
        let range = &mut entry.returned[lowest];
        let end = range.end.min(range.start.saturating_add(max));
        let taken = range.start..end;
        range.start = end;
        if range.is_empty() {
            entry.returned.swap_remove(lowest);
        }
        hold.begin(&taken);
        entry.update_has_returned();
        Some(taken)
    }

    /// Counts the values that the group skipped in ranges that start below `position`, and forgets those ranges so that
    /// each is reported only once.
    pub(super) fn take_gaps(&mut self, group: &Arc<Group>, position: u64) -> Gaps {
        let index = self.index_of(group);
        let gaps = &mut self.entries[index].gaps;
        let mut missed = 0;
        gaps.retain(|gap| {
            let is_below = gap.start < position;
            missed += if is_below { gap.end - gap.start } else { 0 };
            !is_below
        });
        Gaps { missed, has_more: !gaps.is_empty() }
    }

    /// Returns whether writers can make room in a full ring buffer by discarding unread values. They can if there is no
    /// reader group, or if any group is allowed to miss values (is lossy).
    pub(super) fn may_drop(&self) -> bool {
        self.entries.is_empty() || self.entries.iter().any(|entry| entry.group.is_lossy)
    }

    pub(super) fn has_readers(&self) -> bool {
        self.entries.iter().any(|entry| !entry.prefetches.is_empty())
    }

    pub(super) fn states(&self, sent: u64) -> Vec<GroupState> {
        let state = |entry: &Entry| GroupState {
            name: entry.name.clone(),
            members: entry.prefetches.len(),
            lag: entry.lag(sent),
            dropped: entry.group.dropped(),
            is_lossy: entry.group.is_lossy,
        };
        self.entries.iter().map(state).collect()
    }

    /// Returns the number of values that no reader in `group` has read. `sent` is the total number of values written to
    /// the ring buffer.
    pub(super) fn lag(&self, group: &Arc<Group>, sent: u64) -> u64 {
        self.entries[self.index_of(group)].lag(sent)
    }

    /// Returns whether any reader in `group` has claimed values that it has not finished reading.
    pub(super) fn is_being_read(&self, group: &Arc<Group>) -> bool {
        self.entries[self.index_of(group)].prefetches.iter().any(|hold| hold.is_held())
    }

    fn index_of(&self, group: &Arc<Group>) -> usize {
        self.entries
            .iter()
            .position(|entry| Arc::ptr_eq(&entry.group, group))
            .expect("a group stays registered while it has members")
    }
}

impl Entry {
    fn new(group: Group, name: Option<Arc<str>>) -> Self {
        let (holds, returned, gaps) = (Vec::new(), Vec::new(), Vec::new());
        Self { group: Arc::new(group), name, prefetches: holds, returned, gaps }
    }

    fn lag(&self, sent: u64) -> u64 {
        let held: u64 = self.prefetches.iter().map(|hold| hold.unread()).sum();
        let returned: u64 = self.returned.iter().map(|range| range.end - range.start).sum();
        held + returned + sent.saturating_sub(self.group.position())
    }

    /// Returns the position of the oldest value that a reader in this group has claimed and not finished reading, or
    /// `IDLE` (`u64::MAX`) if there is none.
    fn marked(&self) -> u64 {
        self.prefetches.iter().map(|hold| hold.lowest()).min().unwrap_or(IDLE)
    }

    fn lowest(&self) -> u64 {
        // Load the head before the marks. If the head is past a claim, that claim's mark is then visible (RING-5).
        let (head, mark) = if is_seeded(Bug::RingReadsMarksFirst) {
            let mark = self.marked();
            (self.group.position(), mark)
        } else {
            (self.group.position(), self.marked())
        };
        self.returned.iter().map(|range| range.start).fold(head.min(mark), u64::min)
    }

    /// Discards the prefetched values that the group's readers gave back unread, if their position is below `want`.
    /// Records them as missed.
    fn drop_returned(&mut self, want: u64) {
        for index in 0..self.returned.len() {
            let range = self.returned[index].clone();
            let end = range.end.min(want);
            if range.start < end {
                self.returned[index].start = end;
                self.add_gap(range.start..end);
                // Relaxed (all three): `drops` is stored under the lock, and a reader that sees the change takes the
                // lock. `dropped` is only used for metrics.
                self.group.drops.store(self.group.drops.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
                self.group.dropped.fetch_add(end - range.start, Ordering::Relaxed);
            }
        }
        self.returned.retain(|range| !range.is_empty());
        self.update_has_returned();
    }

    fn return_run(&mut self, run: Range<u64>) {
        if !run.is_empty() {
            self.returned.push(run);
            self.update_has_returned();
        }
    }

    fn update_has_returned(&self) {
        // Relaxed: only a hint. A member that acts on it takes the lock.
        self.group.has_returned.store(!self.returned.is_empty(), Ordering::Relaxed);
    }

    fn add_gap(&mut self, gap: Range<u64>) {
        match self.gaps.last_mut() {
            Some(last) if last.end == gap.start => last.end = gap.end,
            _ => self.gaps.push(gap),
        }
    }

    fn update_member_count(&self) {
        // Relaxed: only a hint for how many values a member should leave for the others.
        self.group.members.store(self.prefetches.len(), Ordering::Relaxed);
    }
}

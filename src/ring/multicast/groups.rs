//! The groups that read a ring: where each stands, what its members hold, what it missed.

use std::ops::Range;
use std::sync::Arc;

use crossbeam::utils::CachePadded;

use crate::platform::sync::{AtomicBool, AtomicU64, AtomicUsize, Barrier, Ordering};
use crate::ring::multicast::config::Keeping;
use crate::ring::multicast::prefetch::{Hold, IDLE};
use crate::ring::seeded_bugs::{Bug, is_seeded};

/// Where a new group begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Start {
    /// With what is sent from now on.
    Latest,
    /// With the oldest value that is still there.
    Oldest,
}

/// How a reader joins.
#[derive(Clone, Debug)]
pub(crate) struct Joining {
    /// The group to share values with; `None` to be alone and see them all.
    pub(crate) group: Option<Arc<str>>,
    pub(crate) start: Start,
    /// Whether a new group may be made to miss values rather than hold a full ring back.
    pub(crate) is_lossy: bool,
}

/// What a group's members share without a lock.
#[derive(Debug)]
pub(super) struct Group {
    /// The next position that no member has claimed.
    pub(super) head: CachePadded<AtomicU64>,
    /// Whether members claim before they read. A group of one that misses nothing moves its head after reading.
    pub(super) is_claimed: bool,
    /// Whether it is made to miss values rather than hold a full ring back.
    pub(super) is_lossy: bool,
    pub(super) members: AtomicUsize,
    /// Whether a member left something behind that it had claimed.
    pub(super) has_returned: AtomicBool,
    /// How often members were asked to give back what they rest on. Stored under the lock, before a heavy half.
    pub(super) recalls: AtomicU64,
    /// Stored before the head passes values that nobody has read.
    pub(super) drops: AtomicU64,
    /// Values that were dropped unread, all together.
    dropped: AtomicU64,
}

/// All groups; guarded by the ring's lock.
#[derive(Debug)]
pub(super) struct Groups {
    entries: Vec<Entry>,
    pub(super) writers: usize,
}

/// A group, and what of it needs the lock.
#[derive(Debug)]
struct Entry {
    group: Arc<Group>,
    name: Option<Arc<str>>,
    /// Whether it stays without members.
    is_permanent: bool,
    holds: Vec<Arc<CachePadded<Hold>>>,
    /// Claimed by members that left or were asked for it, and not read.
    returned: Vec<Range<u64>>,
    /// Dropped unread, and not yet told to a member.
    gaps: Vec<Range<u64>>,
}

/// What a group missed somewhere.
pub(super) struct Gaps {
    pub(super) missed: u64,
    /// Whether it missed more, further on.
    pub(super) has_more: bool,
}

/// How a group stands.
#[derive(Clone, Debug)]
pub(crate) struct GroupState {
    pub(crate) name: Option<Arc<str>>,
    pub(crate) members: usize,
    /// Values that no member has read.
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

    pub(super) fn position(&self) -> u64 {
        // Acquire: pairs with the Release of who moved it: what was read below is read, what is marked is marked.
        self.head.load(Ordering::Acquire)
    }

    /// Values that were dropped unread, all together.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed) // Relaxed: for people.
    }
}

impl Groups {
    pub(super) fn new(keeping: Keeping, misses_oldest: bool) -> Self {
        let mut groups = Self { entries: Vec::new(), writers: 0 };
        if keeping == Keeping::UntilTaken {
            groups.entries.push(Entry::new(Group::new(0, true, misses_oldest), None, true));
        }
        groups
    }

    /// The lowest position that anybody may still read; `None` if there is no group.
    pub(super) fn lowest(&self) -> Option<u64> {
        self.entries.iter().map(Entry::lowest).min()
    }

    /// As [`lowest`](Self::lowest), as far as dropping cannot move it: groups that miss nothing, and what members hold.
    pub(super) fn lowest_held(&self) -> u64 {
        let held = |entry: &Entry| if entry.group.is_lossy { entry.marked() } else { entry.lowest() };
        self.entries.iter().map(held).min().unwrap_or(IDLE)
    }

    /// The highest head: all below is visible.
    pub(super) fn highest(&self) -> Option<u64> {
        self.entries.iter().map(|entry| entry.group.position()).max()
    }

    /// Moves groups that may miss values to `want` or beyond, as far as `visible_end` of where they are.
    pub(super) fn drop_oldest(&mut self, want: u64, visible_end: impl Fn(u64) -> u64, mut on_drop: impl FnMut(u64)) {
        for entry in self.entries.iter_mut().filter(|entry| entry.group.is_lossy) {
            entry.drop_returned(want, &mut on_drop);
            let group = Arc::clone(&entry.group);
            loop {
                let head = group.position();
                let end = if head < want { visible_end(head) } else { head };
                if end == head {
                    break;
                }
                // Relaxed: a reader sees it by the head's Release below; it then takes the lock and finds the gap.
                group.drops.store(group.drops.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
                // AcqRel: pairs with the Acquire in `position`. Relaxed: it is loaded again.
                if group.head.compare_exchange(head, end, Ordering::AcqRel, Ordering::Relaxed).is_ok() {
                    entry.add_gap(head..end);
                    (head..end).for_each(&mut on_drop);
                    // Relaxed: for people.
                    group.dropped.fetch_add(end - head, Ordering::Relaxed);
                    break;
                }
            }
        }
    }

    /// Enters a member; `begin` says where a new group starts.
    pub(super) fn join(
        &mut self,
        joining: &Joining,
        misses_oldest: bool,
        begin: impl FnOnce(&Self) -> u64,
    ) -> (Arc<Group>, Arc<CachePadded<Hold>>) {
        let found = self
            .entries
            .iter()
            .position(|entry| entry.is_permanent || (joining.group.is_some() && entry.name == joining.group));
        let index = found.unwrap_or_else(|| {
            let is_lossy = joining.is_lossy || misses_oldest;
            let group = Group::new(begin(self), is_lossy || joining.group.is_some(), is_lossy);
            self.entries.push(Entry::new(group, joining.group.clone(), false));
            self.entries.len() - 1
        });
        let entry = &mut self.entries[index];
        let hold = Arc::new(CachePadded::new(Hold::new()));
        entry.holds.push(Arc::clone(&hold));
        entry.count_members();
        (Arc::clone(&entry.group), hold)
    }

    /// Takes a member out, with what it has claimed and not read. The last one takes its group along.
    pub(super) fn leave(&mut self, group: &Arc<Group>, hold: &Arc<CachePadded<Hold>>, run: Range<u64>) {
        let index = self.index_of(group);
        let entry = &mut self.entries[index];
        entry.holds.retain(|other| !Arc::ptr_eq(other, hold));
        entry.count_members();
        if entry.holds.is_empty() && !entry.is_permanent {
            self.entries.swap_remove(index);
        } else if group.is_claimed && !is_seeded(Bug::RingLeavesWithRun) {
            // Who misses it is woken after we let the lock go.
            entry.give_back(run.start..run.end.min(hold.end()));
        }
    }

    /// Takes back from the members of a group what they rest on. Those that are reading give back themselves as soon as
    /// they rest.
    pub(super) fn recall(&mut self, group: &Arc<Group>, barrier: Barrier) {
        let index = self.index_of(group);
        // Relaxed: stored under the lock. Release: pairs with the Acquire in `Run::claim`. The heavy half behind it
        // pairs with the light halves in `Run`.
        group.recalls.store(group.recalls.load(Ordering::Relaxed) + 1, Ordering::Release);
        if !is_seeded(Bug::RingRecallsUnfenced) {
            barrier.heavy();
        }
        let entry = &mut self.entries[index];
        let recalled: Vec<_> = entry.holds.iter().filter_map(|hold| hold.recall()).collect();
        recalled.into_iter().for_each(|run| entry.give_back(run));
    }

    /// Puts back what a member holds and was asked for.
    pub(super) fn give_back(&mut self, group: &Arc<Group>, run: Range<u64>) {
        let index = self.index_of(group);
        self.entries[index].give_back(run);
    }

    /// Hands a member something that another left behind, the lowest first, at most `max` values.
    pub(super) fn take_returned(&mut self, group: &Arc<Group>, hold: &Hold, max: u64) -> Option<Range<u64>> {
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
        entry.note_returned();
        Some(taken)
    }

    /// Takes the gaps below `position`, of which no member was told yet.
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

    /// Whether room may come from dropping what is published: there is no group, or one that may miss values.
    pub(super) fn may_drop(&self) -> bool {
        self.entries.is_empty() || self.entries.iter().any(|entry| entry.group.is_lossy)
    }

    pub(super) fn states(&self, sent: u64) -> Vec<GroupState> {
        let state = |entry: &Entry| GroupState {
            name: entry.name.clone(),
            members: entry.holds.len(),
            lag: entry.lag(sent),
            dropped: entry.group.dropped(),
            is_lossy: entry.group.is_lossy,
        };
        self.entries.iter().map(state).collect()
    }

    /// What lies in the places of a ring whose one group takes values out: below `end`, claimed by nobody who is left.
    pub(super) fn untaken(&self, end: u64) -> Vec<Range<u64>> {
        let unclaimed = |entry: &Entry| std::iter::once(entry.group.position()..end);
        self.entries.iter().flat_map(|entry| entry.returned.iter().cloned().chain(unclaimed(entry))).collect()
    }

    /// Values that no member of the group has read.
    pub(super) fn lag(&self, group: &Arc<Group>, sent: u64) -> u64 {
        self.entries[self.index_of(group)].lag(sent)
    }

    /// Whether a member of the group holds something.
    pub(super) fn is_being_read(&self, group: &Arc<Group>) -> bool {
        self.entries[self.index_of(group)].holds.iter().any(|hold| hold.is_held())
    }

    fn index_of(&self, group: &Arc<Group>) -> usize {
        self.entries.iter().position(|entry| Arc::ptr_eq(&entry.group, group)).expect("a group has its members")
    }
}

impl Entry {
    fn new(group: Group, name: Option<Arc<str>>, is_permanent: bool) -> Self {
        let (holds, returned, gaps) = (Vec::new(), Vec::new(), Vec::new());
        Self { group: Arc::new(group), name, is_permanent, holds, returned, gaps }
    }

    fn lag(&self, sent: u64) -> u64 {
        let held: u64 = self.holds.iter().map(|hold| hold.unread()).sum();
        let returned: u64 = self.returned.iter().map(|range| range.end - range.start).sum();
        held + returned + sent.saturating_sub(self.group.position())
    }

    /// The lowest position that a member holds.
    fn marked(&self) -> u64 {
        self.holds.iter().map(|hold| hold.lowest()).min().unwrap_or(IDLE)
    }

    fn lowest(&self) -> u64 {
        // The head before the marks: if it is beyond a claim, the claim's mark is there (C-5).
        let (head, mark) = if is_seeded(Bug::RingReadsMarksFirst) {
            let mark = self.marked();
            (self.group.position(), mark)
        } else {
            (self.group.position(), self.marked())
        };
        self.returned.iter().map(|range| range.start).fold(head.min(mark), u64::min)
    }

    /// Drops what members left behind below `want`.
    fn drop_returned(&mut self, want: u64, mut on_drop: impl FnMut(u64)) {
        for index in 0..self.returned.len() {
            let range = self.returned[index].clone();
            let end = range.end.min(want);
            if range.start < end {
                self.returned[index].start = end;
                self.add_gap(range.start..end);
                (range.start..end).for_each(&mut on_drop);
                // Relaxed, thrice: under the lock, which whoever follows it takes; for people.
                self.group.drops.store(self.group.drops.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
                self.group.dropped.fetch_add(end - range.start, Ordering::Relaxed);
            }
        }
        self.returned.retain(|range| !range.is_empty());
        self.note_returned();
    }

    fn give_back(&mut self, run: Range<u64>) {
        if !run.is_empty() {
            self.returned.push(run);
            self.note_returned();
        }
    }

    fn note_returned(&self) {
        // Relaxed: a hint; who follows it takes the lock.
        self.group.has_returned.store(!self.returned.is_empty(), Ordering::Relaxed);
    }

    fn add_gap(&mut self, gap: Range<u64>) {
        match self.gaps.last_mut() {
            Some(last) if last.end == gap.start => last.end = gap.end,
            _ => self.gaps.push(gap),
        }
    }

    fn count_members(&self) {
        // Relaxed: a hint at how much to leave for the others.
        self.group.members.store(self.holds.len(), Ordering::Relaxed);
    }
}

//! The reference model: the values in order, and the position of each group and member.

use std::collections::BTreeMap;
use std::ops::Range;

use headwater::{MemoryRetention, OnFull};

use super::{Join, Setting};

/// Expected state of a topic. Readers and groups are numbered in the order in which they joined.
pub(super) struct Model {
    pub(super) setting: Setting,
    /// The number of the value at each position.
    pub(super) sent: Vec<u64>,
    pub(super) is_closed: bool,
    groups: BTreeMap<usize, Group>,
    pub(super) members: BTreeMap<usize, Member>,
    next_group: usize,
    /// With `MemoryRetention::UntilConsumed`, the position below which all values have been dropped.
    consumed: u64,
}

pub(super) struct Group {
    name: Option<&'static str>,
    /// The next position that no member has claimed.
    head: u64,
    is_lossy: bool,
    /// Whether members claim before they read.
    is_shared: bool,
    /// Ranges that members left unread, or that were recalled from them.
    returned: Vec<Range<u64>>,
    /// Missed ranges that no member has been notified of yet, in order.
    gaps: Vec<Range<u64>>,
    dropped: u64,
    /// Highest position to which the last send may have moved the head, since it can drop more values than necessary.
    may_go_to: u64,
}

pub(super) struct Member {
    pub(super) group: usize,
    /// Claimed and not read.
    run: Range<u64>,
    pub(super) prefetch: u64,
}

/// Expected result of a read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ExpectedRead {
    Nothing,
    Closed,
    Lagged(u64),
    /// Values from this position on.
    Value(u64),
}

/// Maximum number of values in one claim.
const RUN_MAX: u64 = 256;
/// A send may drop up to `capacity / DROP_SHARE` values whose slots it does not need yet.
const DROP_SHARE: u64 = 16;

impl Model {
    pub(super) fn new(setting: Setting) -> Self {
        let (sent, groups, members) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        Self { setting, sent, is_closed: false, groups, members, next_group: 1, consumed: 0 }
    }

    pub(super) fn end(&self) -> u64 {
        self.sent.len() as u64
    }

    /// Returns the non-empty claimed ranges of a group's members.
    fn runs(&self, group: usize) -> impl Iterator<Item = &Range<u64>> {
        self.members
            .values()
            .filter(move |member| member.group == group)
            .map(|member| &member.run)
            .filter(|run| !run.is_empty())
    }

    /// Returns the lowest position that any group may still read.
    pub(super) fn lowest(&self) -> Option<u64> {
        let of = |(id, group): (&usize, &Group)| {
            let held = self.runs(*id).chain(&group.returned).map(|range| range.start);
            held.fold(group.head, u64::min)
        };
        self.groups.iter().map(of).min()
    }

    // ── Sending ──

    /// Returns the number of free slots.
    pub(super) fn free_slots(&self) -> u64 {
        // A lossy group holds only what its members have claimed.
        let firm = |(id, group): (&usize, &Group)| {
            let runs = self.runs(*id).map(|run| run.start);
            let rest = group.returned.iter().map(|range| range.start).chain([group.head]);
            let rest = rest.filter(|_| !group.is_lossy);
            runs.chain(rest).min()
        };
        let firm = self.groups.iter().filter_map(firm).min();
        firm.map_or(u64::MAX, |firm| (firm + self.setting.capacity).saturating_sub(self.end()))
    }

    /// Models an attempt to reserve a slot: lossy groups miss the values that have to be overwritten. If the attempt
    /// fails anyway, a group may or may not have missed them, so the model follows the observed counts in `dropped`.
    pub(super) fn reserve(&mut self, dropped: &BTreeMap<usize, u64>) {
        let is_given = self.free_slots() > 0;
        let want = (self.end() + 1).saturating_sub(self.setting.capacity);
        if self.is_closed || self.lowest().is_none_or(|lowest| lowest >= want) {
            return;
        }
        let end = self.end();
        for (id, group) in self.groups.iter_mut().filter(|(_, group)| group.is_lossy) {
            if !is_given && dropped[id] == group.dropped {
                continue;
            }
            let mut returned = Vec::new();
            for range in std::mem::take(&mut group.returned) {
                let cut = want.clamp(range.start, range.end);
                group.miss(range.start..cut);
                returned.extend((cut < range.end).then_some(cut..range.end));
            }
            group.returned = returned;
            if group.head < want {
                group.miss(group.head..want);
                group.head = want;
                group.may_go_to = end.min(want + self.setting.capacity / DROP_SHARE);
            }
        }
    }

    pub(super) fn accept(&mut self, number: u64, dropped: &BTreeMap<usize, u64>) {
        assert!(self.free_slots() > 0 && !self.is_closed, "{number} was accepted by a full or closed ring");
        self.reserve(dropped);
        self.sent.push(number);
    }

    /// Adopts the observed total of missed values of each group, after checking that the excess over the necessary
    /// minimum is within the allowed limit.
    pub(super) fn settle(&mut self, dropped: &BTreeMap<usize, u64>, what: &str) {
        for (id, group) in &mut self.groups {
            let more = dropped[id] - group.dropped;
            let may_go_to = std::mem::take(&mut group.may_go_to).max(group.head);
            assert!(group.head + more <= may_go_to, "{what}: {more} values were dropped unnecessarily");
            group.miss(group.head..group.head + more);
            group.head += more;
        }
    }

    // ── Joining and leaving ──

    /// Adds a member. `begin` is the position that the real consumer reports.
    pub(super) fn join(&mut self, reader: usize, join: Join, begin: u64, kept: u64, what: &str) {
        let found = self.groups.iter().find(|(_, group)| join.group.is_some() && group.name == join.group);
        let id = match found {
            Some((id, _)) => *id,
            None => {
                let lowest = self.lowest();
                match (join.from_oldest, lowest) {
                    (false, _) => assert_eq!(begin, self.end(), "{what}: does not start at the end"),
                    (true, None) => assert_eq!(begin, self.end() - kept, "{what}: does not start at the oldest value"),
                    (true, Some(lowest)) => {
                        let oldest = self.consumed.max(self.end().saturating_sub(self.setting.capacity));
                        assert!((oldest..=lowest).contains(&begin), "{what}: {begin} is not in {oldest}..={lowest}");
                    }
                }
                let is_lossy = join.is_lossy || self.setting.on_full == OnFull::DropOldest;
                self.next_group += 1;
                let group = Group::new(join.group, begin, is_lossy, is_lossy || join.group.is_some());
                self.groups.insert(self.next_group, group);
                self.next_group
            }
        };
        let prefetch = (join.prefetch as u64).max(1);
        self.members.insert(reader, Member { group: id, run: 0..0, prefetch });
    }

    pub(super) fn leave(&mut self, reader: usize) {
        let Member { group, run, .. } = self.members.remove(&reader).expect("a member");
        let is_last = self.members.values().all(|other| other.group != group);
        if is_last {
            self.groups.remove(&group);
        } else if !run.is_empty() {
            self.group_mut(group).returned.push(run);
        }
        self.consume();
    }

    /// Moves the prefetched values of all members back to the group.
    fn recall(&mut self, group: usize) {
        let members = self.members.values_mut().filter(|member| member.group == group && !member.run.is_empty());
        let runs: Vec<_> = members.map(|member| std::mem::replace(&mut member.run, 0..0)).collect();
        self.group_mut(group).returned.extend(runs);
    }

    fn group_mut(&mut self, id: usize) -> &mut Group {
        self.groups.get_mut(&id).expect("a group")
    }

    // ── Reading ──

    /// Returns the largest claim of a reader that requests `most` values. A member of a lossy group claims one value.
    fn claim_limit(&self, reader: usize, most: u64) -> u64 {
        let group = self.members[&reader].group;
        if self.groups[&group].is_lossy { 1 } else { most }
    }

    fn members_of(&self, group: usize) -> u64 {
        self.members.values().filter(|member| member.group == group).count() as u64
    }

    /// Returns the expected result of the reader's next read.
    pub(super) fn next(&self, reader: usize) -> ExpectedRead {
        let member = &self.members[&reader];
        let group = &self.groups[&member.group];
        let lowest_returned = group.returned.iter().map(|range| range.start).min();
        let untold = group.unreported();
        // After the close, values that another member has prefetched are recalled.
        let lowest_held = self.runs(member.group).map(|run| run.start).min().filter(|_| self.is_closed);
        match (lowest_returned, group.head < self.end()) {
            _ if !member.run.is_empty() => ExpectedRead::Value(member.run.start),
            (Some(returned), _) => ExpectedRead::Value(returned),
            (None, true) if untold == 0 => ExpectedRead::Value(group.head),
            (None, is_open) if untold > 0 && (is_open || self.is_closed) => ExpectedRead::Lagged(untold),
            (None, _) if self.is_closed => lowest_held.map_or(ExpectedRead::Closed, ExpectedRead::Value),
            (None, _) => ExpectedRead::Nothing,
        }
    }

    /// Records that the reader was notified of the values that its group missed.
    pub(super) fn report_lag(&mut self, reader: usize) {
        let group = self.members[&reader].group;
        self.group_mut(group).gaps.clear();
    }

    /// Claims the next value for a reader that is due to receive one, and prefetches more up to the reader's limit.
    pub(super) fn claim(&mut self, reader: usize, most: u64) {
        let Member { group: id, run, .. } = &self.members[&reader];
        let (id, end) = (*id, self.end());
        if !self.groups[&id].is_shared || !run.is_empty() {
            return;
        }
        let (most, members) = (self.claim_limit(reader, most), self.members_of(id));
        if self.groups[&id].returned.is_empty() && self.groups[&id].head == end {
            self.recall(id);
        }
        let member = self.members.get_mut(&reader).expect("a member");
        let group = self.groups.get_mut(&id).expect("a group");
        let lowest = (0..group.returned.len()).min_by_key(|index| group.returned[*index].start);
        match lowest {
            Some(index) => {
                let range = &mut group.returned[index];
                member.run = range.start..range.end.min(range.start.saturating_add(most));
                range.start = member.run.end;
                group.returned.retain(|range| !range.is_empty());
            }
            None => {
                let visible = (end - group.head).min(most.saturating_mul(members)).min(RUN_MAX);
                member.run = group.head..group.head + (visible / members).clamp(1, most);
                group.head = member.run.end;
            }
        }
    }

    /// Returns the number of claimed and unread values of a reader, or `None` if its group reads without claiming.
    pub(super) fn claimed(&self, reader: usize) -> Option<u64> {
        let member = &self.members[&reader];
        self.groups[&member.group].is_shared.then_some(member.run.end - member.run.start)
    }

    /// Checks that `numbers` are the reader's next values, and advances its position.
    pub(super) fn read(&mut self, reader: usize, numbers: &[u64], what: &str) {
        let at = self.position(reader);
        let count = numbers.len() as u64;
        let expected = self.sent.get(at as usize..(at + count) as usize);
        assert_eq!(expected, Some(numbers), "{what}: from position {at} on");
        let member = self.members.get_mut(&reader).expect("a member");
        let group = self.groups.get_mut(&member.group).expect("a group");
        if group.is_shared {
            assert!(count <= member.run.end - member.run.start, "{what}: more than were claimed");
            member.run.start += count;
        } else {
            group.head += count;
        }
        self.consume();
    }

    /// Advances `consumed` after a reader has read or left.
    fn consume(&mut self) {
        if self.setting.keep == MemoryRetention::UntilConsumed {
            self.consumed = self.consumed.max(self.lowest().unwrap_or(0));
        }
    }

    // ── Expected status ──

    pub(super) fn position(&self, reader: usize) -> u64 {
        let member = &self.members[&reader];
        if member.run.is_empty() { self.groups[&member.group].head } else { member.run.start }
    }

    pub(super) fn lag_of(&self, reader: usize) -> u64 {
        self.lag(self.members[&reader].group)
    }

    pub(super) fn dropped(&self, reader: usize) -> u64 {
        self.groups[&self.members[&reader].group].dropped
    }

    /// Returns the number of values that no member of the group has read.
    fn lag(&self, id: usize) -> u64 {
        let group = &self.groups[&id];
        let held = self.runs(id).chain(&group.returned).map(|range| range.end - range.start);
        held.sum::<u64>() + self.end() - group.head
    }

    /// Returns the name, member count, lag and dropped count of each group, sorted.
    pub(super) fn group_rows(&self) -> Vec<(Option<String>, usize, u64, u64)> {
        let row = |(id, group): (&usize, &Group)| {
            (group.name.map(str::to_owned), self.members_of(*id) as usize, self.lag(*id), group.dropped)
        };
        let mut rows: Vec<_> = self.groups.iter().map(row).collect();
        rows.sort_unstable();
        rows
    }

    /// Returns the allowed range for the number of values that are alive in the ring.
    pub(super) fn alive(&mut self, kept: u64) -> Range<u64> {
        let unread = self.lowest().map_or(0, |lowest| self.end() - lowest);
        let (least, most) = match self.setting.keep {
            MemoryRetention::UntilOverwritten => {
                let all = self.end().min(self.setting.capacity);
                // A send that a closed topic rejects may still drop the old value in its slot.
                (if self.is_closed { unread } else { all }, all)
            }
            MemoryRetention::UntilConsumed if self.groups.is_empty() => {
                // Without groups, the live values are those that a new reader could start with.
                assert!(self.end() - kept >= self.consumed, "a consumed value was kept");
                self.consumed = self.end() - kept;
                (kept, kept)
            }
            _ => (unread, (self.end() - self.consumed).min(self.setting.capacity)),
        };
        least..most + 1
    }
}

impl Group {
    fn new(name: Option<&'static str>, head: u64, is_lossy: bool, is_shared: bool) -> Self {
        let (returned, gaps) = (Vec::new(), Vec::new());
        Self { name, head, is_lossy, is_shared, returned, gaps, dropped: 0, may_go_to: 0 }
    }

    fn miss(&mut self, missed: Range<u64>) {
        self.dropped += missed.end - missed.start;
        self.gaps.extend((!missed.is_empty()).then_some(missed));
    }

    /// Returns the number of missed values that no member has been notified of.
    fn unreported(&self) -> u64 {
        self.gaps.iter().map(|gap| gap.end - gap.start).sum()
    }
}

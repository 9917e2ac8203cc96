//! A set of offsets, stored as ranges.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::common::types::Offset;

/// A set of offsets that is small if they are mostly consecutive.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Ranges {
    /// Maps each range's start to its exclusive end. Ranges are non-empty and never touch.
    by_start: BTreeMap<Offset, Offset>,
    len: u64,
}

impl Ranges {
    pub(crate) fn insert(&mut self, range: Range<Offset>) {
        let Range { mut start, mut end } = range;
        if start >= end {
            return;
        }
        if let Some((before, before_end)) = self.by_start.range(..=start).next_back()
            && *before_end >= start
        {
            (start, end) = (*before, end.max(*before_end));
        }
        while let Some((next, next_end)) = self.by_start.range(start..=end).next().map(|(s, e)| (*s, *e)) {
            self.by_start.remove(&next);
            self.len -= next_end - next;
            end = end.max(next_end);
        }
        self.by_start.insert(start, end);
        self.len += end - start;
    }

    pub(crate) fn remove(&mut self, offset: Offset) {
        self.remove_all(offset..offset.saturating_add(1));
    }

    pub(crate) fn remove_all(&mut self, range: Range<Offset>) {
        while let Some((&start, &end)) = self.by_start.range(..range.end).next_back()
            && end.min(range.end) > start.max(range.start)
        {
            self.by_start.remove(&start);
            self.len -= end.min(range.end) - start.max(range.start);
            self.by_start
                .extend([(start, range.start), (range.end, end)].into_iter().filter(|(start, end)| start < end));
        }
    }

    pub(crate) fn first(&self) -> Option<Offset> {
        self.by_start.keys().next().copied()
    }

    /// Returns the lowest offset that is at least `offset`.
    pub(crate) fn first_from(&self, offset: Offset) -> Option<Offset> {
        self.end_of(offset).map(|_| offset).or_else(|| self.by_start.range(offset..).next().map(|(start, _)| *start))
    }

    pub(crate) fn contains(&self, offset: Offset) -> bool {
        self.end_of(offset).is_some()
    }

    /// Returns the exclusive end of the stored range that contains `offset`, or `None` if `offset` is not in this set.
    pub(crate) fn end_of(&self, offset: Offset) -> Option<Offset> {
        self.by_start.range(..=offset).next_back().map(|(_, end)| *end).filter(|end| *end > offset)
    }

    pub(crate) fn remove_below(&mut self, offset: Offset) {
        while let Some(first) = self.by_start.first_entry().filter(|first| *first.key() < offset) {
            let (start, end) = first.remove_entry();
            self.len -= end.min(offset) - start;
            if end > offset {
                self.by_start.insert(offset, end);
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Range<Offset>> {
        self.by_start.iter().map(|(start, end)| *start..*end)
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }
}

impl Extend<Range<Offset>> for Ranges {
    fn extend<I: IntoIterator<Item = Range<Offset>>>(&mut self, ranges: I) {
        ranges.into_iter().for_each(|range| self.insert(range));
    }
}

impl FromIterator<Range<Offset>> for Ranges {
    fn from_iter<I: IntoIterator<Item = Range<Offset>>>(ranges: I) -> Self {
        let mut set = Self::default();
        set.extend(ranges);
        set
    }
}

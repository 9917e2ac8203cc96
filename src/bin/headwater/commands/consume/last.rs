//! Finds the offsets at which the last records of partitions begin.
//!
//! Subtracting a count from the end offset is not enough: compaction leaves gaps, and transaction markers and aborted
//! records have offsets too. So this module reads backwards from the end, in windows that double in size.

use std::collections::VecDeque;

use headwater::client::Positions;
use headwater::{Offset, TopicPartition};

use crate::backend::ReadBackend;
use crate::commands::consume::BoundedReader;
use crate::exit::Failure;
use crate::signal::is_stop_requested;

/// Returns where the last `count` records of each partition begin, between `firsts` and `ends`.
pub(super) fn of_each_partition(
    store: &mut dyn ReadBackend,
    firsts: &Positions,
    ends: &Positions,
    count: u64,
) -> Result<Positions, Failure> {
    let mut starts = ends.clone();
    for (place, start) in &mut starts {
        let records = read_backwards(store, place, firsts[place], *start, count)?;
        *start = records.last().map_or(*start, |(_, offset)| *offset);
    }
    Ok(starts)
}

/// Returns where the `count` newest records of all partitions together begin, between `firsts` and `ends`.
pub(super) fn of_all_partitions(
    store: &mut dyn ReadBackend,
    firsts: &Positions,
    ends: &Positions,
    count: u64,
) -> Result<Positions, Failure> {
    let mut newest = Vec::new();
    for (place, end) in ends {
        // A record counts as no newer than those after it, so that the chosen records have no gap within a partition.
        let mut oldest = i64::MAX;
        for (time, offset) in read_backwards(store, place, firsts[place], *end, count)? {
            oldest = oldest.min(time);
            newest.push((oldest, offset, place));
        }
        newest.sort_by(|left, right| right.cmp(left));
        newest.truncate(count.try_into().unwrap_or(usize::MAX));
    }
    let mut starts = ends.clone();
    starts.extend(newest.into_iter().map(|(_, offset, place)| (place.clone(), offset)));
    Ok(starts)
}

/// Returns the timestamps and offsets of up to `count` records before `end`, the last record first.
fn read_backwards(
    store: &mut dyn ReadBackend,
    place: &TopicPartition,
    first: Offset,
    mut end: Offset,
    count: u64,
) -> Result<Vec<(i64, Offset)>, Failure> {
    let (mut found, mut width) = (Vec::new(), count);
    while end > first && (found.len() as u64) < count {
        let (start, missing) = (end.saturating_sub(width).max(first), count - found.len() as u64);
        let only = |offset| Positions::from([(place.clone(), offset)]);
        let mut reading = BoundedReader::new(store.reader(only(start))?, Some(only(end)), None);
        let mut window = VecDeque::new();
        while reading.poll(&mut |_, _, record| {
            window.push_front((record.timestamp().0, record.offset()));
            window.truncate(missing.try_into().unwrap_or(usize::MAX));
            Ok(())
        })? {
            if is_stop_requested() {
                return Err(Failure::interrupted());
            }
        }
        found.extend(window);
        (end, width) = (start, width.saturating_mul(2));
    }
    Ok(found)
}

//! Finds the offsets at which the last records of partitions begin.
//!
//! Subtracting a count from the end offset is not enough: compaction leaves gaps, and transaction markers and aborted
//! records have offsets too. So this module reads backwards from the end, in windows that double in size.

use std::collections::{BTreeMap, VecDeque};

use headwater::client::Positions;
use headwater::{Offset, TopicPartition};

use crate::args::offset::TimeRange;
use crate::backend::ReadBackend;
use crate::commands::consume::BoundedReader;
use crate::exit::Failure;
use crate::signal::is_stop_requested;

/// The number of partitions that share a reader. Their records' offsets are in memory together.
const PARTITIONS_AT_ONCE: usize = 32;

/// The timestamps and offsets of records, the last record first.
type Found = Vec<(i64, Offset)>;

/// Returns where the last `count` records of each partition begin, between `firsts` and `ends`.
pub(super) fn of_each_partition(
    store: &mut dyn ReadBackend,
    firsts: &Positions,
    ends: &Positions,
    times: TimeRange,
    count: u64,
) -> Result<Positions, Failure> {
    let mut starts = ends.clone();
    read_backwards(store, firsts, ends, times, count, &mut |place, records| {
        starts.extend(records.last().map(|(_, offset)| (place.clone(), *offset)));
    })?;
    Ok(starts)
}

/// Returns where the `count` newest records of all partitions together begin, between `firsts` and `ends`.
pub(super) fn of_all_partitions(
    store: &mut dyn ReadBackend,
    firsts: &Positions,
    ends: &Positions,
    times: TimeRange,
    count: u64,
) -> Result<Positions, Failure> {
    let mut newest = Vec::new();
    read_backwards(store, firsts, ends, times, count, &mut |place, records| {
        // A record counts as no newer than those after it, so that the chosen records have no gap within a partition.
        let mut oldest = i64::MAX;
        for (time, offset) in records {
            oldest = oldest.min(time);
            newest.push((oldest, offset, place));
        }
        newest.sort_by(|left, right| right.cmp(left));
        newest.truncate(count.try_into().unwrap_or(usize::MAX));
    })?;
    let mut starts = ends.clone();
    starts.extend(newest.into_iter().map(|(_, offset, place)| (place.clone(), offset)));
    Ok(starts)
}

/// Calls `see` for each partition, with up to `count` records before its end whose timestamps are in `times`.
fn read_backwards<'a>(
    store: &mut dyn ReadBackend,
    firsts: &Positions,
    ends: &'a Positions,
    times: TimeRange,
    count: u64,
    see: &mut dyn FnMut(&'a TopicPartition, Found),
) -> Result<(), Failure> {
    let wanted = count.try_into().unwrap_or(usize::MAX);
    for places in Vec::from_iter(ends.keys()).chunks(PARTITIONS_AT_ONCE) {
        let mut found = BTreeMap::from_iter(places.iter().map(|place| (*place, Found::new())));
        let (mut ends, mut width) =
            (Positions::from_iter(places.iter().map(|&place| (place.clone(), ends[place]))), count);
        loop {
            ends.retain(|place, end| *end > firsts[place] && found[place].len() < wanted);
            if ends.is_empty() {
                break;
            }
            let mut starts = ends.clone();
            starts.iter_mut().for_each(|(place, start)| *start = start.saturating_sub(width).max(firsts[place]));
            let mut reading = BoundedReader::new(store.reader(starts.clone())?, Some(ends), times, None);
            let mut windows = BTreeMap::<_, VecDeque<_>>::new();
            while reading.poll(&mut |topic, partition, record| {
                let window = windows.entry(TopicPartition { topic: topic.clone(), partition }).or_default();
                window.push_front((record.timestamp().0, record.offset()));
                window.truncate(wanted);
                Ok(())
            })? {
                if is_stop_requested() {
                    return Err(Failure::interrupted());
                }
            }
            for (place, records) in &mut found {
                records.extend(windows.remove(place).unwrap_or_default());
                records.truncate(wanted);
            }
            (ends, width) = (starts, width.saturating_mul(2));
        }
        found.into_iter().for_each(|(place, records)| see(place, records));
    }
    Ok(())
}

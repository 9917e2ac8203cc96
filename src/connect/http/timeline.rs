//! Tells the records of a broker from earlier ones that had the same offsets (F-78).
//!
//! A broker cannot tell a restart from a restore of its files. So each start of a sink has a new, random *timeline* for the records that
//! it has never sent. It stores their offsets before it sends them, so that a repeat has the timeline of the first attempt.
//!
//! The *origin* changes only at a restore that the broker knows of. It stands in for the timeline of the records that an earlier
//! release may have sent, and in bulk requests, whose IDs have a checksum instead.

use serde::{Deserialize, Serialize};

use crate::broker::backup::target::{NEW_TIMELINE, TIMELINE_MARKER};
use crate::broker::topic::data_dir::read_identity;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId, TopicId, TopicIdPartition};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::sink::SinkRecord;
use crate::platform::sync::plain::Mutex;

/// Held while the marker of a backup is renamed, because several sinks open at once.
static RENAMING: Mutex<()> = Mutex::new(());

/// Returns the broker's origin. That of a node is its cluster. That of a standalone broker is 0 until it is restored.
///
/// The sink that starts a new timeline raises an alert.
pub(super) fn origin(context: &Context) -> Result<u128> {
    let broker = context.ownership.broker().registry().context();
    let (fs, dir) = (&*broker.fs, &*broker.dir);
    if !broker.role().is_standalone() {
        let missing = || Error::NotADataDirectory { path: dir.into(), reason: "the node's identity is missing".into() };
        return Ok(read_identity(fs, dir)?.ok_or_else(missing)?.cluster);
    }
    let renaming = RENAMING.lock();
    let names = fs.list(dir).map_err(|error| Error::io("list", dir, error))?;
    let number = |name: &String| u128::from_str_radix(name.strip_prefix(TIMELINE_MARKER)?, 16).ok();
    let mut origin = names.iter().filter_map(number).fold(0, |all, one| all ^ one);
    let is_new = names.iter().any(|name| name == NEW_TIMELINE);
    if is_new {
        // One backup can be restored many times, so its number is drawn only now.
        let drawn = u128::from(fs.random().max(1));
        let marker = dir.join(format!("{TIMELINE_MARKER}{drawn:x}"));
        fs.rename(&dir.join(NEW_TIMELINE), &marker).map_err(|error| Error::io("create", &marker, error))?;
        origin ^= drawn;
    }
    if origin != 0 {
        fs.sync_dir(dir).map_err(|error| Error::io("sync", dir, error))?;
    }
    drop(renaming);
    context.control.warn(is_new.then(|| {
        format!("{} is a restored backup, so records that its HTTP sinks send again may be stored twice", dir.display())
    }));
    Ok(origin)
}

/// The timelines of the records that have been sent.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Timelines {
    /// For each topic, the offsets up to which its partitions had been sent when the sink was upgraded. The records before them keep their IDs and keys.
    upgraded_at: SortedMap<u128, Vec<Offset>>,
    /// For each topic and partition, the uncommitted records that may have been sent: the end of each range, with its timeline.
    ranges: SortedMap<u128, SortedMap<PartitionId, Vec<(Offset, u64)>>>,
}

impl Timelines {
    /// Returns the timelines of a sink that has stored none. `attempted` has the offset after each partition's last request.
    /// Later records may have been written since a restore, so they must not get the IDs of an earlier release.
    pub(super) fn first(context: &Context, attempted: impl Iterator<Item = ((u128, PartitionId), Offset)>) -> Self {
        let (row, mut this) = (context.ownership.state(), Self::default());
        let committed = context.ownership.committed().into_iter().filter(|(place, at)| *at > row.sink.start_of(*place));
        for ((topic, partition), end) in committed.map(|((id, partition), at)| ((id.0, partition), at)).chain(attempted)
        {
            let (ends, index) = (this.upgraded_at.entry(topic).or_default(), partition as usize);
            ends.resize(ends.len().max(index + 1), 0);
            ends[index] = ends[index].max(end);
        }
        this
    }

    /// Returns the offset before which an earlier release may have sent the records of a record's partition.
    pub(super) fn upgraded_at(&self, record: &SinkRecord<'_>) -> Offset {
        let ends = self.upgraded_at.get(&record.topic_id().0);
        ends.and_then(|ends| ends.get(record.partition() as usize)).copied().unwrap_or(0)
    }

    /// Gives `timeline` to the records up to `last` that have none.
    pub(super) fn extend(&mut self, last: &SinkRecord<'_>, timeline: u64) {
        let ranges = self.ranges.entry(last.topic_id().0).or_default().entry(last.partition()).or_default();
        if ranges.last().is_none_or(|(end, _)| *end <= last.offset()) {
            ranges.pop_if(|(_, its)| *its == timeline);
            ranges.push((last.offset() + 1, timeline));
        }
    }

    /// Returns a record's timeline, unless its origin stands for that, and the offset at which the next timeline begins.
    pub(super) fn of(&self, record: &SinkRecord<'_>) -> (Option<u64>, Offset) {
        let upgraded_at = self.upgraded_at(record);
        if record.offset() < upgraded_at {
            return (None, upgraded_at);
        }
        let ranges = self.ranges.get(&record.topic_id().0).and_then(|topic| topic.get(&record.partition()));
        let range = ranges.into_iter().flatten().find(|(end, _)| record.offset() < *end);
        range.map_or((None, Offset::MAX), |(end, timeline)| (Some(*timeline), *end))
    }

    /// Forgets the ranges that the pipeline's `committed` offsets have passed.
    pub(super) fn forget(&mut self, committed: &SortedMap<TopicIdPartition, Offset>) {
        self.ranges.retain(|topic, partitions| {
            partitions.retain(|partition, ranges| {
                ranges.retain(|(end, _)| committed.get(&(TopicId(*topic), *partition)).is_some_and(|next| next < end));
                !ranges.is_empty()
            });
            !partitions.is_empty()
        });
    }
}

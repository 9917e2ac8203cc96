//! Warns of the change events that releases up to 0.1.3 have spread over a topic's partitions.

use std::ops::Range;
use std::time::Duration;

use crate::common::error::Result;
use crate::common::sorted::SortedMap;
use crate::common::types::{Offset, PartitionId};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::reader::read_range;
use crate::platform::time::Deadline;

/// The pause between two looks at the topic.
const INTERVAL: Duration = Duration::from_secs(1);
/// The number of records after which a look leaves a partition.
const STEP_RECORDS: usize = 1024;

/// The search for a source's own events outside partition 0.
#[derive(Debug, Default)]
pub(super) struct OlderEvents {
    /// The offsets that may still have such events, by partition. It is `None` before the first look.
    suspects: Option<SortedMap<PartitionId, Range<Offset>>>,
    next_look: Option<Deadline>,
}

impl OlderEvents {
    /// Updates the warning in the status, if it is time for that.
    pub(super) fn report(&mut self, context: &Context, topic: &str) {
        let has_ended = self.suspects.as_ref().is_some_and(|suspects| suspects.is_empty());
        if has_ended || self.next_look.is_some_and(|next| next.left().is_some()) {
            return;
        }
        // A partition that cannot be read must not stop the capture. The next look tries again.
        if let Ok(partitions) = self.find(context, topic) {
            let list = Vec::from_iter(partitions.iter().map(PartitionId::to_string)).join(",");
            let warning = format!(
                "{topic:?} has older change events outside partition 0, so a consumer can get a row's old state after its \
                 new one; once all consumers have read them, run `headwater topics delete-records {topic} --before latest \
                 --partition {list}`, which deletes all records there, and request a new snapshot"
            );
            context.control.set_problems("topic", (!partitions.is_empty()).then_some(warning));
        }
        self.next_look = Some(Deadline::after(INTERVAL));
    }

    /// Continues the search, and returns the partitions that are known to have such events.
    fn find(&mut self, context: &Context, topic: &str) -> Result<Vec<PartitionId>> {
        let topic = context.ownership.broker().topic(topic).open()?;
        let name = serde_json::Value::from(context.pipeline());
        let mark = format!(r#""source":{{"connector":"sqlite","name":{name},"#);
        let all = || (1..topic.partition_count()).map(|partition| (partition, 0..Offset::MAX)).collect();
        let suspects = self.suspects.get_or_insert_with(all);
        let mut partitions = Vec::new();
        for (partition, range) in suspects.iter_mut() {
            let stored = topic.offsets(*partition)?;
            *range = range.start.max(stored.start)..range.end.min(stored.end);
            let mut found = None;
            let mut records = 0;
            // The steps grow, because the first record usually decides, and compaction can leave wide gaps.
            let mut step = 1;
            while found.is_none() && records < STEP_RECORDS && range.start < range.end {
                let end = range.end.min(range.start + step);
                read_range(&topic, *partition, range.start..end, |record| {
                    records += 1;
                    if found.is_none() && str::from_utf8(record.value()).is_ok_and(|value| value.contains(&mark)) {
                        found = Some(record.offset());
                    }
                })?;
                range.start = found.unwrap_or(end);
                step = (2 * step).min(1 << 16);
            }
            partitions.extend(found.map(|_| *partition));
        }
        suspects.retain(|_, range| range.start < range.end);
        Ok(partitions)
    }
}

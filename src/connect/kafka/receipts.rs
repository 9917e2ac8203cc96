//! The last batch that each remote partition has acknowledged to a sink without transactions (F-83).
//!
//! A running producer learns from its sequence numbers that a partition was restored. A new one cannot, so the sink stores these
//! batches, and looks for them when it starts.

use std::time::Duration;

use crate::batch::BatchView;
use crate::common::config::Start;
use crate::common::sorted::SortedMap;
use crate::common::types::{TopicName, TopicPartition};
use crate::connect::kafka::remote::Remote;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::pages::Pages;
use crate::log::isolation::IsolationLevel;
use crate::platform::time::Deadline;
use crate::remote::client::error::ClientError;
use crate::remote::client::place::Place;
use crate::remote::client::send::blocking::{LastBatch, Producer};

/// The least time between two fsyncs for the receipts of a running sink.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// The most receipts in a page. One has at most 303 bytes.
const PAGE_RECEIPTS: usize = 512;

#[derive(Default)]
pub(super) struct Receipts {
    saved: SortedMap<TopicPartition, LastBatch>,
    /// The receipts of earlier producers that have not been looked for.
    unchecked: SortedMap<TopicPartition, LastBatch>,
    next_save: Option<Deadline>,
}

impl Receipts {
    pub(super) fn load(context: &Context) -> Result<Self, ConnectorError> {
        let mut saved = SortedMap::new();
        for page in pages(context)?.all()?.values() {
            saved.extend(String::from_utf8_lossy(page).lines().filter_map(decode));
        }
        Ok(Self { unchecked: saved.clone(), saved, next_save: None })
    }

    /// Counts a gap for each partition of `topic` that lacks its batch. Call it before sending to that topic.
    pub(super) fn check(
        &mut self,
        context: &Context,
        remote: &mut Remote,
        topic: &TopicName,
    ) -> Result<(), ClientError> {
        if self.unchecked.keys().all(|partition| partition.topic != *topic) {
            return Ok(());
        }
        remote.client.set_isolation_level(IsolationLevel::ReadUncommitted);
        let ends = remote.retry(|client| client.offsets(topic, Start::Latest));
        remote.client.set_isolation_level(IsolationLevel::ReadCommitted);
        let ends = ends?;
        for (partition, last) in self.unchecked.extract_if(.., |partition, _| partition.topic == *topic) {
            let is_short = ends.get(partition.partition as usize).is_none_or(|end| *end < last.end);
            if is_short || producer_of(context, remote, &partition, last).is_some_and(|id| id != last.producer_id) {
                report_truncation(context, &partition);
            }
        }
        Ok(())
    }

    /// Does [`save`](Self::save), unless that was done a moment ago.
    pub(super) fn save_if_due(&mut self, context: &Context, producer: &Producer) {
        if self.next_save.is_none_or(|time| time.left().is_none()) {
            self.save(context, producer);
        }
    }

    /// Stores the batches that `producer` has got acknowledged. After a failure, the next call tries again: the sink may be what
    /// frees a full disk.
    pub(super) fn save(&mut self, context: &Context, producer: &Producer) {
        if producer.acknowledged().all(|(partition, last)| self.saved.get(partition) == Some(&last)) {
            return;
        }
        self.next_save = Some(Deadline::after(SAVE_INTERVAL));
        let mut all = self.saved.clone();
        all.extend(producer.acknowledged().map(|(partition, last)| (partition.clone(), last)));
        let lines = Vec::from_iter(all.iter().map(|(partition, last)| encode(partition, *last)));
        let store = |(id, lines): (u64, &[String])| pages(context)?.put(id, lines.concat().into_bytes().into());
        if (0..).zip(lines.chunks(PAGE_RECEIPTS)).try_for_each(store).is_ok() {
            self.saved = all;
        }
    }
}

fn pages(context: &Context) -> crate::common::error::Result<Pages> {
    context.ownership.group()?;
    Pages::of(context.ownership.broker(), context.pipeline())
}

fn encode(TopicPartition { topic, partition }: &TopicPartition, LastBatch { end, producer_id }: LastBatch) -> String {
    format!("{topic} {partition} {end} {producer_id}\n") // F-83
}

fn decode(line: &str) -> Option<(TopicPartition, LastBatch)> {
    let [topic, partition, end, producer_id] = Vec::from_iter(line.split(' '))[..] else { return None };
    let partition = TopicPartition { topic: TopicName::new(topic).ok()?, partition: partition.parse().ok()? };
    Some((partition, LastBatch { end: end.parse().ok()?, producer_id: producer_id.parse().ok()? }))
}

/// Returns the producer of the batch that is in the place of `last`, unless that has been deleted or cannot be read.
/// A failure that may pass raises an alert instead of holding up the sink.
fn producer_of(context: &Context, remote: &mut Remote, partition: &TopicPartition, last: LastBatch) -> Option<i64> {
    let offset = last.end.checked_sub(1)?;
    let fetched = remote.retry(|client| {
        let leader = client.leader(partition)?;
        client.peek(leader, (&Place::named(partition.clone()), offset), 1, IsolationLevel::ReadUncommitted)
    });
    context.control.warn(fetched.as_ref().err().filter(|error| error.is_retriable()).map(|error| {
        format!(
            "cannot confirm that the remote partition {partition} still has the records that it has acknowledged: {error}; if it \
             was restored, reset the pipeline"
        )
    }));
    let fetched = fetched.ok()??;
    let batch = fetched.batches.first().filter(|batch| batch.offsets.contains(&offset))?;
    let batch = BatchView::parse(&batch.bytes).ok()?;
    // Compaction can leave an empty batch without a producer.
    (batch.header().records_count > 0).then_some(batch.header().producer_id)
}

pub(super) fn report_truncation(context: &Context, partition: &TopicPartition) {
    context.control.count_gap(format!(
        "the remote partition {partition} lacks records that it has acknowledged, so it was restored, truncated or \
         created again; reset the pipeline to forward them again"
    ));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// F-83
    #[test]
    fn receipt_matches_the_documented_layout() {
        let partition = TopicPartition { topic: TopicName::new("t").unwrap(), partition: 2 };
        let last = LastBatch { end: 30, producer_id: 7 };
        assert_eq!(encode(&partition, last), "t 2 30 7\n");
        assert_eq!(decode("t 2 30 7"), Some((partition, last)));
    }
}

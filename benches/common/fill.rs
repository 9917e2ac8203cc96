//! Fills a topic with a given amount of data, in batches of one size.

use headwater::{Acks, Record, Topic};

use crate::log::{producer, value};

/// The amount of data to append, and its record and batch sizes.
#[derive(Clone, Copy)]
pub(crate) struct Fill {
    pub(crate) record_bytes: usize,
    /// Records per batch.
    pub(crate) batch: usize,
    /// Total size of the values. The fill rounds it up to whole batches.
    pub(crate) bytes: usize,
}

impl Fill {
    pub(crate) fn records(self) -> usize {
        self.bytes.div_ceil(self.record_bytes).next_multiple_of(self.batch)
    }

    /// Appends the records without waiting for an fsync.
    pub(crate) fn append(self, topic: &Topic) {
        let value = value(self.record_bytes);
        let batch = vec![Record::new(&value); self.batch];
        let mut producer = producer(topic, Acks::Appended);
        for _ in 0..self.records() / self.batch {
            producer.send_batch(&batch).expect("send failed");
        }
    }
}

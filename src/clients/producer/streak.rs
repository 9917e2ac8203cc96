//! The fastest path of a send: a short record joins the open frame that its producer has just used.
//!
//! It only declines, and leaves every error to the general path. The append window stands for the checks that it leaves out: a
//! frame stops growing when its topic is deleted or closed, or when a setting changes, and never exceeds the topic's size limit.

use crate::batch::single::ShortRecord;
use crate::clients::producer::{Producer, RecordMetadata};
use crate::common::record::Record;
use crate::common::types::PartitionId;

impl Producer {
    /// Sends `record` if that needs no decision. Returns `None`, and has changed nothing, otherwise.
    #[inline(always)]
    pub(super) fn try_grow(&mut self, record: &Record<'_>) -> Option<RecordMetadata> {
        if !self.has_streak || !record.headers.is_empty() || record.timestamp.is_some() {
            return None;
        }
        match record.key {
            None => self.grow_without_key(record.partition, record.value?),
            Some(key) => self.grow_with_key(record.partition, key, record.value?),
        }
    }

    #[inline(never)]
    fn grow_without_key(&mut self, partition: Option<PartitionId>, value: &[u8]) -> Option<RecordMetadata> {
        let sent = self.grow(partition.unwrap_or(self.sticky), &Record::new(value))?;
        if partition.is_none() {
            self.advance_sticky_partition();
        }
        Some(sent)
    }

    #[inline(never)]
    fn grow_with_key(&mut self, partition: Option<PartitionId>, key: &[u8], value: &[u8]) -> Option<RecordMetadata> {
        let id = partition.unwrap_or_else(|| self.topic.partition_for_key(key));
        self.grow(id, &Record { key: Some(key), ..Record::new(value) })
    }

    #[inline(always)]
    fn grow(&mut self, id: PartitionId, record: &Record<'_>) -> Option<RecordMetadata> {
        let short = ShortRecord::within(record, usize::MAX)?;
        if self.in_flight.is_some() || self.meter.limiter().is_on() {
            return None;
        }
        self.permit.check().ok()?;
        self.topic.check_content(record).ok()?;
        let partition = self.topic.open_partition(id)?;
        self.submit_buffered(id);
        let now = self.collecting.clock.now();
        let offset = partition.try_grow(self.builder.encode_body(short), now)?;
        Some(RecordMetadata { partition: id, offset })
    }
}

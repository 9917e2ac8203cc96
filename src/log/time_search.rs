//! Finds records by their timestamps.

#[cfg(feature = "listener")]
use std::ops::Range;
use std::sync::Arc;

use crate::common::config::{Start, Visibility};
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::Log;
use crate::log::cursor::Cursor;

impl Log {
    /// Returns the offset of the first record whose timestamp is at least `time`, or the high watermark if there is
    /// none.
    pub(crate) fn offset_for_time(self: &Arc<Self>, time: Timestamp, visibility: Visibility) -> Result<Offset> {
        if let Some(remote) = self.remote() {
            return remote.offset_of(Start::Timestamp(time));
        }
        let visible = self.visible_end(visibility);
        Ok(self.first_since(time, visible)?.map_or(visible, |(offset, _)| offset))
    }

    /// Returns the offset and timestamp of the first record below `visible` whose timestamp is at least `time`.
    pub(crate) fn first_since(
        self: &Arc<Self>,
        time: Timestamp,
        visible: Offset,
    ) -> Result<Option<(Offset, Timestamp)>> {
        for base in self.segments.bases() {
            // The record may be in a missing file that precedes this segment.
            if self.is_replica()
                && base > self.start()
                && let Err(error @ Error::Damaged(_)) = Cursor::new(Arc::clone(self), base - 1).next(visible)
            {
                return Err(error);
            }
            let segment = match self.segments.open(self, base) {
                // Retention deleted the segment after it was listed.
                Err(_) if base < self.start() && self.segments.base_of(base).is_none() => continue,
                Err(Error::Damaged(_)) if self.skips_corruption() => continue,
                opened => opened?,
            };
            if segment.latest()? < time {
                continue;
            }
            let mut cursor = Cursor::at_position(Arc::clone(self), &segment, segment.position_before_time(time));
            loop {
                let fetched = match cursor.next(visible) {
                    // Retention moved the log start offset past the cursor.
                    Err(Error::OffsetOutOfRange { first, .. }) if first < visible => {
                        cursor.seek(first);
                        continue;
                    }
                    found => found?,
                };
                let Some(fetched) = fetched else { break };
                if fetched.batch()?.header().max_timestamp < time {
                    continue;
                }
                let start = self.start();
                let found = fetched.read_once(|batch| {
                    for record in batch.records() {
                        let record = record?;
                        if record.timestamp() >= time && record.offset() >= start {
                            return Ok(Some((record.offset(), record.timestamp())));
                        }
                    }
                    Ok(None)
                });
                if let Some(found) = found.map_err(|error| self.unreadable(&fetched, error))? {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    /// Returns the timestamp of the first record at or after `position`, or `None` if there is none below `visible`.
    ///
    /// # Errors
    /// Fails if the record cannot be read.
    pub(crate) fn time_of_next(self: &Arc<Self>, position: Offset, visible: Offset) -> Result<Option<Timestamp>> {
        if let Some(remote) = self.remote() {
            return remote.time_of_next(position);
        }
        let mut cursor = Cursor::new(Arc::clone(self), position);
        while let Some(fetched) = cursor.next(visible)? {
            let first = fetched
                .read_once(|batch| Ok(batch.records_from(position).next().transpose()?.map(|record| record.timestamp)));
            if let Some(time) = first.map_err(|error| self.unreadable(&fetched, error))? {
                return Ok(Some(time));
            }
        }
        Ok(None)
    }

    /// Returns the offset and timestamp of the first record below `visible` that has the largest timestamp.
    #[cfg(feature = "listener")]
    pub(crate) fn latest_record(self: &Arc<Self>, visible: Offset) -> Result<Option<(Offset, Timestamp)>> {
        let mut latest = None;
        for base in self.segments.bases() {
            let segment = match self.segments.open(self, base) {
                Err(_) if base < self.start() && self.segments.base_of(base).is_none() => continue,
                Err(Error::Damaged(_)) if self.skips_corruption() => continue,
                opened => opened?,
            };
            let end = segment.end_offset();
            // If the entire segment is visible, its index has the largest timestamp.
            let found = match base >= self.start() && end <= visible {
                true if base < end => Some(segment.latest()?),
                true => None,
                false => self.latest_within(base.max(self.start())..end.min(visible))?,
            };
            latest = latest.max(found);
        }
        latest.map_or(Ok(None), |latest| self.first_since(latest, visible))
    }

    /// Returns the largest timestamp of the records in `offsets`.
    #[cfg(feature = "listener")]
    fn latest_within(self: &Arc<Self>, offsets: Range<Offset>) -> Result<Option<Timestamp>> {
        let mut latest = None;
        let mut cursor = Cursor::new(Arc::clone(self), offsets.start);
        while let Some(fetched) = cursor.next(offsets.end)? {
            if fetched.base_offset() >= offsets.start {
                latest = latest.max(Some(fetched.batch()?.header().max_timestamp));
                continue;
            }
            // The range starts inside this batch.
            let raised = fetched.read_once(|batch| {
                let mut records = batch.records_from(offsets.start);
                records.try_fold(latest, |latest, record| Ok(latest.max(Some(record?.timestamp))))
            });
            latest = raised.map_err(|error| self.unreadable(&fetched, error))?;
        }
        Ok(latest)
    }
}

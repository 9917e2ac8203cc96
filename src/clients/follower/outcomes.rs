//! A scan of a partition's files for transaction markers and aborted records, which a lag does not count.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::outcomes::Outcomes;
use crate::clients::follower::cursor::FileCursor;
use crate::clients::follower::handle::Follower;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, TopicPartition};

impl Follower {
    /// Reads about `bytes` of a partition from the start of `rest` on, and returns the outcomes of the transactions there.
    /// `rest` ends at a log end offset that was read earlier.
    pub(crate) fn outcomes(&self, partition: &TopicPartition, rest: Range<Offset>, bytes: usize) -> Result<Outcomes> {
        let Range { start: from, end } = rest;
        let topics = self.read_topics()?;
        let files = self.partition_files(&topics, partition, topics.owner(partition)?.topic);
        let scan = || {
            let mut cursor = FileCursor::new(Arc::clone(&files), from);
            let mut outcomes = Outcomes::new(from);
            let mut read = 0;
            while read < bytes {
                let fetched = match cursor.next() {
                    Ok(Some(fetched)) => fetched,
                    Ok(None) => {
                        outcomes.add_gap(end);
                        break;
                    }
                    Err(Error::OffsetOutOfRange { offset, first, .. }) if offset < first => {
                        cursor.seek(first);
                        outcomes = Outcomes::new(first);
                        continue;
                    }
                    Err(error) => return Err(error),
                };
                let batch = fetched.batch()?;
                outcomes.add(&batch);
                read += batch.bytes().len();
            }
            Ok(outcomes)
        };
        self.confirm(&files, scan())
    }
}

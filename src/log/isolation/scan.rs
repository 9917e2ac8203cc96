//! A forward scan of a log that pairs the batches of each transaction with its marker.

use std::ops::Range;
use std::sync::Arc;

use crate::batch::outcomes::Outcomes;
use crate::common::config::Visibility;
use crate::common::error::{Corruption, Error, Result};
use crate::common::types::Offset;
use crate::log::Log;
use crate::log::cursor::Cursor;
use crate::log::prefetch_budget::Demand;

/// A scan for transaction outcomes, with those that it has found.
#[derive(Debug)]
pub(super) struct TransactionScan {
    pub(super) outcomes: Outcomes,
    /// The scan's cursor. It is kept between calls only while it waits for another node or a repair, because it could
    /// keep a deleted segment mapped.
    cursor: Option<Cursor>,
    /// The demand of the consumer for which the scan reads from another node.
    demand: Option<Arc<Demand>>,
}

impl TransactionScan {
    pub(super) fn new(from: Offset) -> Self {
        Self { outcomes: Outcomes::new(from), cursor: None, demand: None }
    }

    /// Creates a scan on behalf of the reader that has `cursor`.
    pub(super) fn beside(cursor: &Cursor, from: Offset) -> Self {
        Self { demand: cursor.context.demand.clone(), ..Self::new(from) }
    }

    /// Returns whether [`advance`](Self::advance) would find another batch.
    pub(super) fn can_advance(&self, log: &Log) -> bool {
        match &self.cursor {
            Some(cursor) if cursor.awaits_repair() => false,
            cursor if log.remote().is_some() => cursor.as_ref().is_none_or(Cursor::has_received),
            _ => self.outcomes.next < log.visible_end(Visibility::APPENDED),
        }
    }

    /// Returns whether batches to scan are on their way from another node.
    pub(super) fn expects_more(&self) -> bool {
        self.cursor.as_ref().is_some_and(Cursor::expects_more)
    }

    /// Scans about `bytes` more of the log without blocking. Returns `false` if no more batches were available before
    /// that.
    ///
    /// The scan also reads markers that are not fsynced yet. That is safe, because the coordinator persists its
    /// decision before it writes a marker.
    ///
    /// # Errors
    /// The errors of [`Cursor::next`]. Corruption is an error only on a replica, which is going to repair it.
    pub(super) fn advance(&mut self, log: &Arc<Log>, bytes: usize) -> Result<bool> {
        if self.outcomes.next < log.start() {
            *self = Self { demand: self.demand.take(), ..Self::new(log.start()) };
        }
        let mut cursor = self.cursor.take().unwrap_or_else(|| Cursor::new(Arc::clone(log), self.outcomes.next));
        cursor.context.demand.clone_from(&self.demand);
        let end = log.visible_end(Visibility::APPENDED);
        let mut read = 0;
        while read < bytes {
            let fetched = cursor.next_when_repaired(end);
            cursor.take_skipped().into_iter().for_each(|damage| self.skip_corruption(&Arc::new(damage), true));
            match fetched {
                Ok(Some(fetched)) => {
                    self.outcomes.add(&fetched.batch()?);
                    read += fetched.len();
                }
                Ok(None) => {
                    self.outcomes.add_gap(cursor.position());
                    break;
                }
                Err(Error::Damaged(damage)) if !log.is_replica() && damage.to > self.outcomes.next => {
                    self.skip_corruption(&damage, false);
                    cursor.seek(self.outcomes.next);
                }
                Err(error) => return Err(error),
            }
        }
        self.cursor = Some(cursor).filter(|cursor| log.remote().is_some() || cursor.awaits_repair());
        if read < bytes && log.settings().compacts() && log.remote().is_none() {
            // Since an earlier call, compaction may have removed an open transaction and then its marker.
            self.outcomes.forget_compacted(|id, offsets| has_batch(log, id, offsets).unwrap_or(true));
        }
        Ok(read >= bytes)
    }

    fn skip_corruption(&mut self, damage: &Arc<Corruption>, may_skip: bool) {
        self.outcomes.doubt_open(damage, may_skip);
        self.outcomes.next = self.outcomes.next.max(damage.to);
    }
}

/// Returns whether the log has a transactional batch of this producer in `offsets`.
pub(super) fn has_batch(log: &Arc<Log>, producer_id: i64, offsets: &Range<Offset>) -> Result<bool> {
    let mut cursor = Cursor::new(Arc::clone(log), offsets.start);
    while let Some(fetched) = cursor.next(offsets.end)? {
        let header = *fetched.batch()?.header();
        if header.is_transactional() && header.producer_id == producer_id {
            return Ok(true);
        }
    }
    Ok(false)
}

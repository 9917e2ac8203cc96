//! The size of an exactly-once sink's transactions.
//!
//! The remote broker aborts a transaction that takes too long, as a large one does under a quota or on a slow link. The
//! sink would then repeat it for ever. So the first transaction is small, and a failed or slow one is followed by a smaller one.

use std::time::Duration;

use crate::platform::time::Stopwatch;

/// Kafka's default `transaction.max.timeout.ms`.
const TIMEOUT_MAX: Duration = Duration::from_secs(900);

#[derive(Default)]
pub(super) struct TransactionSize {
    /// The most records in a transaction, if there has been a reason for a limit.
    limit: Option<usize>,
    /// The number of records in the open transaction, and its age.
    open: Option<(usize, Stopwatch)>,
    has_failed: bool,
    /// The timeout that a transaction needs which can hardly be made smaller, as far as a failure has shown one.
    pub(super) timeout_needed: Duration,
}

impl TransactionSize {
    /// Starts with a transaction that takes about 16 s at 64 kbit/s, if its records have 1 kB.
    pub(super) fn small() -> Self {
        Self { limit: Some(128), ..Self::default() }
    }

    /// Returns how many more records the open transaction takes.
    pub(super) fn room(&self) -> usize {
        self.limit.map_or(usize::MAX, |limit| limit.saturating_sub(self.open.map_or(0, |(records, _)| records)))
    }

    pub(super) fn add(&mut self, records: usize) {
        self.open.get_or_insert_with(|| (0, Stopwatch::start())).0 += records;
    }

    /// Notes a commit, and aims at transactions that take a quarter of their `timeout`.
    pub(super) fn committed(&mut self, timeout: Duration) {
        let Some((records, age)) = self.open.take() else { return };
        let age = Duration::from_nanos(age.elapsed_ns());
        if age > timeout / 2 {
            self.limit = Some((records / 2).max(1));
        } else if age < timeout / 8 && self.limit <= Some(records) {
            // After a failure, a quick transaction may only have used the burst of a quota.
            let factor = if self.has_failed { 2.0 } else { (timeout / 4).div_duration_f64(age).min(16.0) };
            self.limit = self.limit.and_then(|limit| limit.checked_mul(factor as usize));
        }
    }

    /// Notes that the open transaction has failed. With `is_size_in_doubt`, a smaller one might have succeeded.
    pub(super) fn failed(&mut self, is_size_in_doubt: bool) {
        if let Some((records, age)) = self.open.take().filter(|_| is_size_in_doubt) {
            self.limit = Some((records / 4).max(1));
            self.has_failed = true;
            if records <= 4 {
                self.timeout_needed =
                    (2 * Duration::from_nanos(age.elapsed_ns())).clamp(self.timeout_needed, TIMEOUT_MAX);
            }
        }
    }
}

//! What the producers have for one partition: its [`SendQueue`], its leader, and the time left for retries.
//!
//! Small batches are merged, and large ones split. When the queue goes on with a new producer ID, the batches that the broker may
//! have stored under the old one fail, because sending them again could store them twice.
//!
//! Tagged batches are delivered at least once instead. Only the records that the broker will never accept fail.

use std::time::Duration;

use super::batch::Batch;
use super::send_queue::{Queued, SendQueue};
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedSet;
use crate::common::types::Offset;
use crate::platform::time::Deadline;
use crate::remote::client::error::ClientError;
use crate::remote::client::place::Place;
use crate::remote::client::retry::{backoff, timed_out};

/// The size up to which waiting batches are merged. Copying larger ones would cost more than their requests.
const MERGED_BYTES_MAX: usize = 128 << 10;
/// How long batches are kept below a size that the broker has refused. Its limit may rise again.
const SIZE_LIMIT_FOR: Duration = Duration::from_secs(60);
const SEND_IN_DOUBT: &str = "the send, whose records may still be stored,";

/// The outcome of one attempt to send a batch.
pub(crate) enum Verdict {
    Stored(Offset),
    /// The broker will never accept the batch.
    Refused(Error),
    /// The broker will never accept some of the records. It may have named their indexes.
    Invalid(Error, SortedSet<u32>),
    /// The broker finds the batch too large.
    TooLarge(Error),
    /// The broker has lost the producer's state, or has missed an earlier batch.
    OutOfSequence(ClientError),
    /// The attempt has failed, and may have stored the batch.
    Failed(ClientError),
    /// The batch stays as it is, and the caller decides when to try again.
    Postponed,
}

/// Batches that have ended, with their results.
pub(crate) type Finished = Vec<(Batch, Result<Offset>)>;

#[derive(Debug)]
pub(crate) struct PartitionQueue {
    pub(crate) place: Place,
    /// The address of the leader. It is `None` while the leader has to be looked up.
    pub(crate) leader: Option<String>,
    pub(crate) batches: SendQueue<Batch>,
    /// The topic's `max.message.bytes` when the leader was looked up. No merged batch is larger.
    pub(crate) batch_bytes_max: usize,
    /// How long the batches wait without progress before they [expire](Self::expire).
    timeout: Duration,
    /// Whether a tagged batch has failed since the queue was last empty. More failures are likely, so nothing is pipelined.
    is_recovering: bool,
    /// The error of a batch that the broker has refused while others were still in flight.
    refusal: Option<Error>,
    /// The leader that has last refused a sequence number. Another may not know the producer, and then accepts a gap.
    refused_by: Option<String>,
    /// No batch times out before this, so a slow or throttled broker that makes progress causes no timeouts.
    patience: Deadline,
    /// Whether the last batch was sent while others waited or were in flight. A batch that finds the queue idle goes alone.
    is_busy: bool,
    /// The size above which batches are split, and the time until which that applies.
    size_limit: (usize, Deadline),
    failures: u32,
    pub(crate) retry_at: Deadline,
    cause: Option<ClientError>,
}

impl PartitionQueue {
    pub(crate) fn new(place: Place, timeout: Duration) -> Self {
        let now = Deadline::after(Duration::ZERO);
        Self {
            place,
            leader: None,
            batches: SendQueue::new(),
            batch_bytes_max: usize::MAX,
            timeout,
            is_recovering: false,
            refusal: None,
            refused_by: None,
            patience: now,
            is_busy: false,
            size_limit: (usize::MAX, now),
            failures: 0,
            retry_at: now,
            cause: None,
        }
    }

    /// Returns whether an attempt has failed since the last acknowledgement.
    pub(crate) fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Returns the reason why the last attempt has failed, unless an acknowledgement has followed.
    pub(crate) fn cause(&self) -> Option<&ClientError> {
        self.cause.as_ref().filter(|_| self.is_failing())
    }

    /// Returns whether the queue waits for a leader or a producer ID.
    pub(crate) fn needs_route(&self) -> bool {
        self.leader.is_none() && self.batches.in_flight() == 0 && !self.batches.is_empty()
    }

    /// Returns the batch that may be sent to the leader now.
    pub(crate) fn ready(&self) -> Option<&Batch> {
        self.batches.ready().filter(|_| self.leader.is_some()).map(|queued| &queued.batch)
    }

    /// Takes the [ready](Self::ready) batch for a request. It is split if it exceeds
    /// `bytes_max`, and is not merged beyond the `room` in the request.
    pub(crate) fn take(&mut self, bytes_max: usize, room: usize) -> Option<Queued<Batch>> {
        if self.batches.is_probing() && self.batches.in_flight() == 0 && self.leader != self.refused_by {
            self.batches.stop_probing();
        }
        self.resize_first(bytes_max, room);
        let batch = self.batches.take()?;
        self.is_busy = !self.batches.waiting().is_empty() || self.batches.in_flight() > 1;
        Some(batch)
    }

    /// Splits the first batch if it is too large, and merges it with the next ones if they are small.
    fn resize_first(&mut self, bytes_max: usize, room: usize) {
        let limit = if self.size_limit.1.left().is_some() { self.size_limit.0.min(bytes_max) } else { bytes_max };
        while self.batches.waiting().front().is_some_and(|it| it.is_new() && it.weight > limit && it.can_divide()) {
            self.batches.regroup(1, |mut batches| batches.remove(0).divide());
        }
        let mut room = room.min(limit).min(self.batch_bytes_max).min(MERGED_BYTES_MAX);
        let fits = |batch: &&Queued<Batch>| {
            let left = room.checked_sub(batch.weight).filter(|_| batch.may_merge && batch.is_new());
            left.inspect(|left| room = *left).is_some()
        };
        let count = self.batches.waiting().iter().take_while(fits).count();
        if count > 1 && (self.is_busy || self.batches.in_flight() > 0) {
            self.batches.regroup(count, |batches| vec![Batch::merged(batches)]);
        }
    }

    /// Applies the outcome for the oldest batch in flight.
    pub(crate) fn settle(&mut self, mut batch: Queued<Batch>, verdict: Verdict, finished: &mut Finished) {
        batch.is_in_doubt |= matches!(verdict, Verdict::Failed(_));
        let timeout = self.timeout;
        let is_tagged = !batch.tags().is_empty();
        self.is_recovering |= is_tagged && !matches!(verdict, Verdict::Stored(_));
        match verdict {
            // If the failed batch is stored twice, this one must follow it again.
            Verdict::Stored(_) if is_tagged && self.batches.has_failed() => {
                self.batches.retry(Queued { is_in_doubt: true, ..batch });
            }
            Verdict::Stored(base) => {
                (self.patience, self.failures) = (Deadline::after(timeout), 0);
                // The offsets of these batches are unknown. A tagged one gets 0, as from `DUPLICATE_SEQUENCE_NUMBER`. Any other
                // fails as in doubt, because its sender relies on the offset.
                let without_offset = self.refusal.clone().filter(|_| !is_tagged).map_or(Ok(0), Err);
                finished.extend(self.batches.take_unrecognised().map(|earlier| (earlier, without_offset.clone())));
                finished.push((self.batches.acknowledge(batch), Ok(base)));
            }
            // The batch followed one that has failed, so its own verdict comes with the next attempt.
            _ if self.batches.has_failed() => self.batches.retry(batch),
            // A broker checks the size before it looks for a duplicate, so a batch in doubt must keep its numbers.
            Verdict::TooLarge(error) if batch.can_divide() && (is_tagged || !batch.is_in_doubt) => {
                self.size_limit = (batch.weight / 2, Deadline::after(SIZE_LIMIT_FOR));
                self.batches.replace(batch, Batch::divide);
                // The next lookup brings the topic's current limit.
                (self.leader, self.refusal) = (None, Some(error));
            }
            Verdict::Invalid(_, blamed) if is_tagged && blamed.is_empty() && batch.can_divide() => {
                self.batches.replace(batch, Batch::divide);
            }
            Verdict::Invalid(error, blamed) if is_tagged && batch.can_divide() => {
                finished.extend(batch.select(|index| blamed.contains(&index)).map(|cause| (cause, Err(error))));
                self.batches.replace(batch, |batch| Vec::from_iter(batch.select(|index| !blamed.contains(&index))));
            }
            // One sender's record must not fail those of the others.
            Verdict::Invalid(error, _) if batch.is_merged() && !batch.is_in_doubt => {
                self.batches.replace(batch, |merged| {
                    let mut batches = merged.divide();
                    batches.iter_mut().for_each(|batch| batch.may_merge = false);
                    batches
                });
                self.refusal = Some(error);
            }
            Verdict::Refused(error) | Verdict::TooLarge(error) | Verdict::Invalid(error, _) => {
                let error = if batch.is_in_doubt { for_sends_in_doubt(error, timeout) } else { error };
                batch.abandon_rest(&error);
                // Only the conflict of a conditional send proves that nothing was appended. A tagged batch is refused
                // only for its records, and a transaction could not go on with a new producer ID.
                batch.is_in_doubt |= !is_tagged && !matches!(error, Error::UnexpectedOffset { .. });
                self.refusal = Some(error.clone());
                self.batches.replace(batch, |batch| {
                    finished.push((batch, Err(error)));
                    Vec::new()
                });
            }
            Verdict::OutOfSequence(cause) => {
                self.refusal = Some(timed_out(SEND_IN_DOUBT, timeout, &cause));
                self.refused_by.clone_from(&self.leader);
                self.batches.renumber(batch);
                self.fail_over(cause);
            }
            Verdict::Failed(cause) => {
                self.batches.retry(batch);
                self.fail_over(cause);
            }
            Verdict::Postponed => self.batches.retry(batch),
        }
        self.is_recovering &= !self.batches.is_empty();
        if self.is_recovering {
            self.batches.stop_pipelining();
        }
        if let Some(error) = self.refusal.take_if(|_| self.batches.in_flight() == 0 && !self.batches.is_probing())
            && self.batches.needs_new_producer()
            && !is_tagged
        {
            self.renew_producer(&for_sends_in_doubt(error, timeout), finished);
        }
    }

    /// Notes that the leader cannot be reached or found, so that it is looked up again after a pause.
    pub(crate) fn fail_over(&mut self, cause: ClientError) {
        self.failures = self.failures.saturating_add(1);
        (self.leader, self.cause, self.retry_at) = (None, Some(cause), Deadline::after(backoff(self.failures)));
        self.batches.stop_pipelining();
    }

    fn renew_producer(&mut self, error: &Error, finished: &mut Finished) {
        self.leader = None;
        self.batches.restart(|batch, may_be_stored| {
            let Some(error) = batch.abandoned().or_else(|| may_be_stored.then(|| error.clone())) else {
                return Some(batch);
            };
            finished.push((batch, Err(error)));
            None
        });
    }

    /// Fails the batches that have waited too long without progress. No batch may be in flight.
    pub(crate) fn expire(&mut self, finished: &mut Finished) {
        let is_late = |batch: &Batch| batch.deadline.left().is_none() && self.patience.left().is_none();
        let late = self.batches.waiting().iter().take_while(|batch| is_late(batch)).count();
        let Some(cause) = self.cause().filter(|_| late > 0) else { return };
        let what = if self.batches.is_in_doubt() { SEND_IN_DOUBT } else { "the send" };
        self.fail_first(late, &timed_out(what, self.timeout, cause), finished);
    }

    /// Fails the batches that are not in flight.
    pub(crate) fn fail_waiting(&mut self, error: &Error, finished: &mut Finished) {
        let error =
            if self.batches.is_in_doubt() { for_sends_in_doubt(error.clone(), self.timeout) } else { error.clone() };
        self.fail_first(self.batches.waiting().len(), &error, finished);
    }

    fn fail_first(&mut self, count: usize, error: &Error, finished: &mut Finished) {
        finished.extend(self.batches.remove(count).map(|batch| (batch, Err(error.clone()))));
        self.renew_producer(error, finished);
    }
}

/// Returns the error for sends in doubt that cannot be repeated after `refusal`. It must neither blame their records, which the
/// application would then discard, nor say that they were not stored.
fn for_sends_in_doubt(refusal: Error, after: Duration) -> Error {
    match refusal {
        Error::InvalidRecord { .. } | Error::RecordTooLarge { .. } | Error::Denied { .. } => {
            timed_out(SEND_IN_DOUBT, after, &refusal)
        }
        // The sizes would say that a check has refused them.
        Error::StorageFull { path, .. } => Error::io("append", path, std::io::ErrorKind::StorageFull.into()),
        refusal => refusal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::types::{TopicName, TopicPartition};
    use crate::remote::client::transaction::ProducerId;
    use crate::wire::protocol::error_code::OUT_OF_ORDER_SEQUENCE_NUMBER;

    /// Kafka's snapshot of the producer state has only the last batch of a producer (`ProducerStateManager.writeSnapshot`).
    #[test]
    fn tagged_batches_that_a_restarted_broker_has_forgotten_are_not_sent_again() {
        let place = Place::named(TopicPartition { topic: TopicName::new("t").unwrap(), partition: 0 });
        let (mut queue, mut finished) = (PartitionQueue::new(place, Duration::ZERO), Vec::new());
        queue.batches.producer = Some(ProducerId { id: 7, epoch: 0 });
        (0..4).for_each(|offset| queue.batches.push(Batch::tagged(Vec::new(), vec![(0, offset)])));
        let refusal = || ClientError::refused(OUT_OF_ORDER_SEQUENCE_NUMBER, None, "t-0".into());
        // Three responses are lost. The broker has stored the first two of those batches.
        let rounds = [
            vec![Verdict::Stored(0)],
            vec![Verdict::Failed(refusal()), Verdict::Failed(refusal()), Verdict::Failed(refusal())],
            vec![Verdict::OutOfSequence(refusal())],
            vec![Verdict::Stored(2)],
            vec![Verdict::Stored(3)],
        ];
        for verdicts in rounds {
            let sent = Vec::from_iter(verdicts.iter().map(|_| queue.batches.take().expect("the producer goes on")));
            sent.into_iter().zip(verdicts).for_each(|(batch, verdict)| queue.settle(batch, verdict, &mut finished));
        }
        let stored = finished.iter().filter(|(_, result)| result.is_ok()).map(|(batch, _)| batch.tags()[0].1);
        assert_eq!(Vec::from_iter(stored), [0, 1, 2, 3]);
        assert!(queue.batches.is_empty());
    }

    /// Kafka accepts any sequence number from a producer that it does not know (KIP-360).
    #[test]
    fn refused_batch_is_not_passed_over_at_another_leader() {
        let place = Place::named(TopicPartition { topic: TopicName::new("t").unwrap(), partition: 0 });
        let (mut queue, mut finished) = (PartitionQueue::new(place, Duration::ZERO), Vec::new());
        queue.batches.producer = Some(ProducerId { id: 7, epoch: 0 });
        (0..3).for_each(|offset| queue.batches.push(Batch::tagged(Vec::new(), vec![(0, offset)])));
        let refusal = || ClientError::refused(OUT_OF_ORDER_SEQUENCE_NUMBER, None, "t-0".into());
        let lost = vec![Verdict::Failed(refusal()), Verdict::Failed(refusal())];
        for verdicts in [vec![Verdict::Stored(0)], lost, vec![Verdict::OutOfSequence(refusal())]] {
            queue.leader = Some("a".into());
            let sent = Vec::from_iter(verdicts.iter().map(|_| queue.batches.take().expect("the producer goes on")));
            sent.into_iter().zip(verdicts).for_each(|(batch, verdict)| queue.settle(batch, verdict, &mut finished));
        }
        queue.leader = Some("b".into());
        assert_eq!(queue.take(usize::MAX, usize::MAX).expect("a batch").tags()[0].1, 1);
    }
}

//! The unacknowledged batches of one partition, and the rules that keep them in order and free of duplicates.
//!
//! - A batch gets its sequence numbers when it is first sent, and keeps them, so the broker recognizes it in a retry.
//! - After a failure nothing is sent until every request in flight has ended. The failed batches then go first, in order.
//! - A broker accepts any sequence number from a producer that it does not know. If it refused a producer's first batch,
//!   it would store the second. Batches are therefore pipelined only after a recent acknowledgement.
//! - Giving up a numbered batch leaves a gap, so the queue goes on with a new producer ID. The batches that the broker
//!   may have stored under the old one fail too, because sending them again could store them twice.
//! - Only batches without sequence numbers are merged or split. One that the broker has certainly refused loses its numbers.

use std::collections::VecDeque;
use std::time::Duration;

use super::batch::Batch;
use super::client::retry::backoff;
use super::connector::timed_out;
use super::leaders::Place;
use crate::broker::partition::producer_state::state::sequence_after;
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::platform::time::Deadline;
use crate::remote::client::IN_FLIGHT_MAX;
use crate::remote::client::error::ClientError;
use crate::remote::client::transaction::ProducerId;

/// How long after an acknowledgement the broker is assumed to know the producer.
const KNOWN_FOR: Duration = Duration::from_secs(60);
/// The size up to which waiting batches are merged. Copying larger ones would cost more than their requests.
const MERGED_BYTES_MAX: usize = 128 << 10;
/// How long batches are kept below a size that the broker has refused. Its limit may rise again.
const SIZE_LIMIT_FOR: Duration = Duration::from_secs(60);

/// The outcome of one attempt to send a batch.
pub(super) enum Verdict {
    Stored(Offset),
    /// The broker will never accept the batch.
    Refused(Error),
    /// The broker finds the batch too large.
    TooLarge(Error),
    /// The broker has lost the producer's state, or has missed an earlier batch.
    OutOfSequence(ClientError),
    /// The attempt has failed, and may have stored the batch.
    Failed(ClientError),
}

/// Batches that have ended, with their results.
pub(super) type Finished = Vec<(Batch, Result<Offset>)>;

#[derive(Debug)]
pub(super) struct SendQueue {
    pub(super) place: Place,
    /// The address of the leader. It is `None` while the leader has to be looked up.
    pub(super) leader: Option<String>,
    pub(super) producer: Option<ProducerId>,
    /// The topic's `max.message.bytes` when the leader was looked up. No merged batch is larger.
    pub(super) batch_bytes_max: usize,
    next_sequence: i32,
    waiting: VecDeque<Batch>,
    in_flight: usize,
    /// The batches that have failed while others were still in flight, in order.
    returned: Vec<Batch>,
    /// The error of a batch that the broker has refused while others were still in flight.
    refusal: Option<Error>,
    /// The time until which batches may be pipelined.
    pipelines_until: Deadline,
    /// No batch times out before this, so a slow or throttled broker that makes progress causes no timeouts.
    patience: Deadline,
    /// Whether the last batch was sent while others waited or were in flight. A batch that finds the queue idle goes alone.
    is_busy: bool,
    /// The size above which batches are split, and the time until which that applies.
    size_limit: (usize, Deadline),
    failures: u32,
    pub(super) retry_at: Deadline,
    cause: Option<ClientError>,
}

impl SendQueue {
    pub(super) fn new(place: Place) -> Self {
        let now = Deadline::after(Duration::ZERO);
        Self {
            place,
            leader: None,
            producer: None,
            batch_bytes_max: usize::MAX,
            next_sequence: 0,
            waiting: VecDeque::new(),
            in_flight: 0,
            returned: Vec::new(),
            refusal: None,
            pipelines_until: now,
            patience: now,
            is_busy: false,
            size_limit: (usize::MAX, now),
            failures: 0,
            retry_at: now,
            cause: None,
        }
    }

    pub(super) fn push(&mut self, batch: Batch) {
        self.waiting.push_back(batch);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_flight == 0
    }

    /// Returns whether an attempt has failed since the last acknowledgement.
    pub(super) fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Returns the reason why the last attempt has failed, unless an acknowledgement has followed.
    pub(super) fn cause(&self) -> Option<&ClientError> {
        self.cause.as_ref().filter(|_| self.is_failing())
    }

    /// Returns whether the queue waits for a leader or a producer ID.
    pub(super) fn needs_route(&self) -> bool {
        self.leader.is_none() && self.in_flight == 0 && !self.waiting.is_empty()
    }

    /// Returns the batch that may be sent to the leader now.
    pub(super) fn ready(&self) -> Option<&Batch> {
        let batch = self.waiting.front().filter(|_| self.leader.is_some() && self.refusal.is_none())?;
        let may_follow =
            || self.in_flight < IN_FLIGHT_MAX && !batch.goes_alone() && self.pipelines_until.left().is_some();
        (self.in_flight == 0 || may_follow()).then_some(batch)
    }

    /// Takes the [ready](Self::ready) batch for a request. The caller [prepares](Batch::prepare) it with the producer.
    pub(super) fn take(&mut self) -> Option<(Batch, ProducerId)> {
        let (producer, mut batch) = (self.producer?, self.next_batch()?);
        self.is_busy = !self.waiting.is_empty() || self.in_flight > 0;
        if batch.sequence.is_none() && !batch.is_named {
            batch.sequence = Some(self.next_sequence);
            self.next_sequence = sequence_after(self.next_sequence, batch.count);
        }
        if batch.goes_alone() {
            self.pipelines_until = Deadline::after(Duration::ZERO);
        }
        self.in_flight += 1;
        Some((batch, producer))
    }

    /// Removes the first batch. Splits it if it is too large, and merges it with the next ones if they are small.
    fn next_batch(&mut self) -> Option<Batch> {
        let limit = if self.size_limit.1.left().is_some() { self.size_limit.0 } else { usize::MAX };
        let is_too_large = |batch: &mut Batch| batch.sequence.is_none() && batch.weight > limit && batch.can_divide();
        while let Some(batch) = self.waiting.pop_front_if(is_too_large) {
            batch.divide().into_iter().rev().for_each(|part| self.waiting.push_front(part));
        }
        let mut room = limit.min(self.batch_bytes_max).min(MERGED_BYTES_MAX);
        let fits = |batch: &&Batch| {
            let left = room.checked_sub(batch.weight).filter(|_| batch.may_merge && batch.sequence.is_none());
            left.inspect(|left| room = *left).is_some()
        };
        match self.waiting.iter().take_while(fits).count() {
            count @ 2.. if self.is_busy || self.in_flight > 0 => {
                Some(Batch::merged(self.waiting.drain(..count).collect()))
            }
            _ => self.waiting.pop_front(),
        }
    }

    /// Applies the outcome for the oldest batch in flight.
    pub(super) fn settle(&mut self, mut batch: Batch, verdict: Verdict, timeout: Duration, finished: &mut Finished) {
        self.in_flight -= 1;
        let is_first_failure = self.returned.is_empty() && self.refusal.is_none();
        match verdict {
            Verdict::Stored(base) => {
                if is_first_failure && !batch.is_named {
                    self.pipelines_until = Deadline::after(KNOWN_FOR);
                }
                (self.patience, self.failures) = (Deadline::after(timeout), 0);
                finished.push((batch, Ok(base)));
            }
            // A broker checks the size before it looks for a duplicate, so a batch in doubt must keep its numbers.
            Verdict::TooLarge(error) if is_first_failure && batch.can_divide() && !batch.is_in_doubt => {
                self.size_limit = (batch.weight / 2, Deadline::after(SIZE_LIMIT_FOR));
                self.returned.extend(batch.divide());
                self.refusal = Some(error);
            }
            // One sender's record must not fail those of the others.
            Verdict::Refused(error @ Error::InvalidRecord { .. })
                if is_first_failure && batch.is_merged() && !batch.is_in_doubt =>
            {
                self.returned.extend(batch.divide());
                self.returned.iter_mut().for_each(|batch| batch.may_merge = false);
                self.refusal = Some(error);
            }
            Verdict::Refused(error) | Verdict::TooLarge(error) if is_first_failure => {
                batch.abandon_rest(&error);
                let is_last_numbered = self.in_flight == 0 && self.waiting.iter().all(|it| it.sequence.is_none());
                // Other errors do not prove that nothing was appended, and a reused sequence would then hide a batch.
                let is_conflict = matches!(error, Error::UnexpectedOffset { .. }) && !batch.is_in_doubt;
                match batch.sequence {
                    // The next batch takes its numbers, which saves a producer ID for each conflict of a conditional send.
                    Some(sequence) if is_last_numbered && is_conflict => self.next_sequence = sequence,
                    Some(_) => self.refusal = Some(error.clone()),
                    None => {}
                }
                finished.push((batch, Err(error)));
            }
            Verdict::OutOfSequence(cause) if is_first_failure => {
                // The broker would have recognized these batches if it had them. Their new ID prevents a second refusal.
                self.refusal = Some(timed_out("the send", timeout, &cause));
                self.waiting.iter_mut().chain([&mut batch]).for_each(|batch| batch.is_in_doubt = false);
                self.returned.push(batch);
                self.fail_over(cause);
            }
            Verdict::Failed(cause) => {
                batch.is_in_doubt = true;
                self.returned.push(batch);
                if is_first_failure {
                    self.fail_over(cause);
                }
            }
            // The batch followed one that has failed, so its own verdict comes with the next attempt.
            Verdict::Refused(_) | Verdict::TooLarge(_) | Verdict::OutOfSequence(_) => self.returned.push(batch),
        }
        if self.in_flight == 0 {
            self.returned.drain(..).rev().for_each(|batch| self.waiting.push_front(batch));
            if let Some(error) = self.refusal.take() {
                self.renew_producer(&error, finished);
            }
        }
    }

    /// Notes that the leader cannot be reached or found, so that it is looked up again after a pause.
    pub(super) fn fail_over(&mut self, cause: ClientError) {
        self.failures += 1;
        (self.leader, self.cause) = (None, Some(cause));
        (self.retry_at, self.pipelines_until) =
            (Deadline::after(backoff(self.failures)), Deadline::after(Duration::ZERO));
    }

    fn renew_producer(&mut self, error: &Error, finished: &mut Finished) {
        for mut batch in std::mem::take(&mut self.waiting) {
            let may_be_stored = batch.sequence.take().is_some() && batch.is_in_doubt;
            match batch.abandoned().or_else(|| may_be_stored.then(|| error.clone())) {
                Some(error) => finished.push((batch, Err(error))),
                None => self.waiting.push_back(batch),
            }
        }
        (self.leader, self.producer, self.next_sequence) = (None, None, 0);
        self.pipelines_until = Deadline::after(Duration::ZERO);
    }

    /// Fails the batches that have waited for `timeout` without progress. No batch may be in flight.
    pub(super) fn expire(&mut self, timeout: Duration, finished: &mut Finished) {
        let is_late = |batch: &Batch| batch.deadline.left().is_none() && self.patience.left().is_none();
        let late = self.waiting.iter().take_while(|batch| is_late(batch)).count();
        let Some(cause) = self.cause.as_ref().filter(|_| late > 0 && self.failures > 0) else { return };
        let is_in_doubt = self.waiting.iter().any(|batch| batch.is_in_doubt);
        let what = if is_in_doubt { "the send, whose records may still be stored," } else { "the send" };
        let error = timed_out(what, timeout, cause);
        finished.extend(self.waiting.drain(..late).map(|batch| (batch, Err(error.clone()))));
        self.renew_producer(&error, finished);
    }

    /// Fails the batches that are not in flight.
    pub(super) fn fail_waiting(&mut self, error: &Error, finished: &mut Finished) {
        finished.extend(self.waiting.drain(..).map(|batch| (batch, Err(error.clone()))));
        self.renew_producer(error, finished);
    }
}

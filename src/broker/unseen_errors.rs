//! The errors of accepted sends that no caller has seen. The broker's close returns the first of them.
//!
//! A batch of `produce_nowait` can fail after the call has returned. A future of that batch can show the error, and so can the
//! producer's next flush. When the batch is dropped, its error passes to the producer, and when that is dropped, to the broker.
//! Each of them keeps only its earliest error, so memory stays bounded while sends keep failing.

use std::sync::{Arc, OnceLock};

use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::platform::sync::plain::Mutex;

/// The unseen errors of one broker. No other lock is taken while its own is held.
#[derive(Debug, Default)]
pub(crate) struct UnseenErrors(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    last_number: u64,
    /// Each holder's error, with a number that orders the errors by time.
    errors: SortedMap<Holder, (u64, Error)>,
    /// Whether a close has asked for the errors.
    is_checked: bool,
    /// The first error about values that a channel had in memory. An alert has logged it.
    loss: Option<Error>,
}

/// The owner of an unseen error. Producers and batches get their numbers when they first fail.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Holder {
    Broker,
    Producer(u64),
    Batch { producer: u64, batch: u64 },
}

impl State {
    fn earliest(&self) -> Option<&Error> {
        self.errors.values().min_by_key(|(number, _)| *number).map(|(_, error)| error)
    }

    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Moves the error of `from` to `to`, unless that has an earlier one.
    fn pass_on(&mut self, from: Holder, to: Holder) {
        let Some((number, error)) = self.errors.remove(&from) else { return };
        if self.errors.get(&to).is_none_or(|(held, _)| number < *held) {
            self.errors.insert(to, (number, error));
        }
    }
}

impl UnseenErrors {
    /// Adds an error that only the close can return.
    #[cfg(feature = "client")]
    pub(crate) fn add(&self, error: Error) {
        let mut state = self.0.lock();
        let number = state.next_number();
        state.errors.entry(Holder::Broker).or_insert((number, error));
    }

    /// Adds an error about lost values, which only the close can return.
    #[cfg(feature = "queues")]
    pub(crate) fn add_loss(&self, error: Error) {
        self.0.lock().loss.get_or_insert(error);
    }

    /// Returns the first error about lost values.
    pub(crate) fn check_losses(&self) -> Result<()> {
        self.0.lock().loss.clone().map_or(Ok(()), Err)
    }

    /// Returns the earliest unseen error.
    pub(crate) fn check(&self) -> Result<()> {
        let mut state = self.0.lock();
        state.is_checked = true;
        state.earliest().map_or(Ok(()), |error| Err(error.clone()))
    }
}

/// A program that ends without a close, as through `?`, has no call left that could return the error.
impl Drop for UnseenErrors {
    fn drop(&mut self) {
        let state = self.0.get_mut();
        if let Some(error) = state.earliest().filter(|_| !state.is_checked) {
            ::log::error!(target: "headwater", "records that `produce_nowait` had accepted were not stored: {error}");
        }
    }
}

/// One producer's part of the [`UnseenErrors`]. It lives as long as the producer or any of its batches.
#[derive(Debug)]
pub(crate) struct ProducerErrors {
    all: Arc<UnseenErrors>,
    number: OnceLock<u64>,
}

impl ProducerErrors {
    pub(crate) fn new(all: &Arc<UnseenErrors>) -> Arc<Self> {
        Arc::new(Self { all: Arc::clone(all), number: OnceLock::new() })
    }

    /// Forgets the producer's errors, because a flush has reported its failure.
    pub(crate) fn mark_seen(&self) {
        let Some(own) = self.number.get() else { return };
        self.all.0.lock().errors.retain(|holder, _| match holder {
            Holder::Broker => true,
            Holder::Producer(producer) | Holder::Batch { producer, .. } => producer != own,
        });
    }
}

impl Drop for ProducerErrors {
    fn drop(&mut self) {
        if let Some(producer) = self.number.get() {
            self.all.0.lock().pass_on(Holder::Producer(*producer), Holder::Broker);
        }
    }
}

/// One batch's part of the [`UnseenErrors`].
#[derive(Debug)]
pub(crate) struct BatchErrors {
    producer: Arc<ProducerErrors>,
    number: OnceLock<u64>,
}

impl BatchErrors {
    pub(crate) fn new(producer: &Arc<ProducerErrors>) -> Self {
        Self { producer: Arc::clone(producer), number: OnceLock::new() }
    }

    /// Stores the batch's error. Call this before any future or flush can see it.
    #[cold]
    pub(crate) fn fail(&self, error: &Error) {
        let mut state = self.producer.all.0.lock();
        let number = state.next_number();
        let producer = *self.producer.number.get_or_init(|| number);
        let batch = *self.number.get_or_init(|| number);
        state.errors.insert(Holder::Batch { producer, batch }, (number, error.clone()));
    }

    /// Forgets the batch's error, because a future has returned it.
    #[cold]
    pub(crate) fn mark_seen(&self) {
        if let Some((producer, batch)) = self.numbers() {
            self.producer.all.0.lock().errors.remove(&Holder::Batch { producer, batch });
        }
    }

    /// Returns the numbers of the producer and the batch, if the batch has failed.
    fn numbers(&self) -> Option<(u64, u64)> {
        let batch = *self.number.get()?;
        Some((*self.producer.number.get()?, batch))
    }
}

impl Drop for BatchErrors {
    fn drop(&mut self) {
        if let Some((producer, batch)) = self.numbers() {
            self.producer.all.0.lock().pass_on(Holder::Batch { producer, batch }, Holder::Producer(producer));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_batches_and_producers_leave_only_the_earliest_unseen_error() {
        let all = Arc::new(UnseenErrors::default());
        let fail = |producer: &Arc<ProducerErrors>, what| {
            let batch = BatchErrors::new(producer);
            batch.fail(&Error::Closed { what });
            batch
        };
        let producer = ProducerErrors::new(&all);
        let seen = fail(&producer, "seen");
        let first = fail(&producer, "first");
        for _ in 0..100 {
            fail(&producer, "later");
            fail(&ProducerErrors::new(&all), "later");
        }
        assert_eq!(all.0.lock().errors.len(), 4);
        seen.mark_seen();
        drop((seen, first, producer));
        assert_eq!(all.0.lock().errors.len(), 1);
        assert!(matches!(all.check(), Err(Error::Closed { what: "first" })));
    }
}

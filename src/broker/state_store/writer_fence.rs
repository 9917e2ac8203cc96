//! The claim on a journal that other hosts have too: one of them writes it, until the next one claims it.
//!
//! J-4: whoever claims a journal first has a gap decided, of offsets that no record will ever have, and then reads all
//! there is. From there on each of its batches is to lie right behind the last. What an earlier claimant still has under
//! way finds another end than it expects, since it never has as much under way as the gap is wide. So nothing comes into
//! the log that the table of its claimant does not know.
//!
//! J-5: an append never waits for other hosts. It is made under the table's lock (J-1), for which a task may be waiting in the
//! one thread that would bring their answer. What may not be under way yet is held back, until somebody next asks the claim.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::batch::filler;
use crate::broker::partition::Partition;
use crate::broker::partition::append_request::{Completion, Submission};
use crate::broker::partition::atomic_batch::Parcel;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::writer::Appending;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;

/// Offsets that a claim leaves out; fewer records are under way at a time.
pub(crate) const GAP: u32 = 1 << 16;

/// The right to write a journal.
#[derive(Debug)]
pub(crate) struct Claim {
    partition: Arc<Partition>,
    /// Guards the order of batches.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// Behind the last batch that was given away.
    end: Offset,
    /// Up to here everything was decided.
    decided: Offset,
    /// Batches that are not, each with its end.
    under_way: VecDeque<(Offset, Arc<Completion>)>,
    /// Those behind them (J-5).
    held: VecDeque<(Offset, Load)>,
    /// Why nothing is taken any more.
    lost: Option<Error>,
}

/// What is to be decided as one.
#[derive(Debug)]
enum Load {
    Batch {
        bytes: Vec<u8>,
        max_timestamp: Timestamp,
    },
    /// The first is the journal's.
    Parcels(Vec<Parcel>),
}

impl Claim {
    /// Claims a log. When it returns everything is here that was decided before.
    ///
    /// # Errors
    /// [`Error::Timeout`] without a majority, or where this host is too far behind.
    pub(crate) fn new(partition: &Arc<Partition>) -> Result<Self> {
        let (bytes, max_timestamp) = (&mut filler(GAP)[..], Timestamp(0));
        let end = partition.append(Appending { bytes, count: GAP, max_timestamp })? + u64::from(GAP);
        let state = State { end, decided: end, under_way: VecDeque::new(), held: VecDeque::new(), lost: None };
        Ok(Self { partition: Arc::clone(partition), state: Mutex::new(state) })
    }

    /// Where the next batch will lie.
    pub(crate) fn end(&self) -> Offset {
        self.state.lock().end
    }

    /// Whether somebody else has claimed the log since, as far as is known here, or a batch was lost.
    pub(crate) fn is_lost(&self) -> bool {
        // Whoever has claimed it has written behind all that is from here.
        self.settled(|state| state.lost.is_some() || self.partition.log().end() > state.submitted())
    }

    /// Asks most hosts whether somebody else has claimed the log by now.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] if so; [`Error::Timeout`] without a majority.
    pub(crate) fn confirm(&self) -> Result<()> {
        catch_up(&[&self.partition])?;
        match self.is_lost() {
            true => Err(Error::NotCoordinator { what: self.partition.name().topic.to_string() }),
            false => Ok(()),
        }
    }

    /// Gives a batch away to be appended, and returns its end. It does not wait (J-5).
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] once somebody else has claimed the log; why an earlier batch was lost.
    pub(crate) fn append(&self, bytes: Vec<u8>, count: u32, max_timestamp: Timestamp) -> Result<Offset> {
        self.give_away(count, Load::Batch { bytes, max_timestamp })
    }

    /// The same, with parcels that are appended if that batch is, and only then.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub(crate) fn append_with(&self, batch: Parcel, parcels: &[Parcel]) -> Result<Offset> {
        self.give_away(batch.count, Load::Parcels([&[batch], parcels].concat()))
    }

    /// Has so many records lie right behind the last.
    fn give_away(&self, count: u32, load: Load) -> Result<Offset> {
        self.settled(|state| {
            if let Some(error) = &state.lost {
                return Err(error.clone());
            }
            state.end += u64::from(count);
            state.held.push_back((state.end, load));
            self.submit_held(state);
            Ok(state.end)
        })
    }

    /// Submits as much as may be under way (J-4).
    fn submit_held(&self, state: &mut State) {
        while let Some((end, load)) = state.next_due() {
            let (at, completion) = (state.submitted(), Arc::new(Completion::new()));
            state.under_way.push_back((end, Arc::clone(&completion)));
            match load {
                Load::Batch { bytes, max_timestamp } => {
                    let count = (end - at) as u32;
                    self.partition.submit_at(at, Submission { bytes, count, max_timestamp, completion });
                }
                Load::Parcels(parcels) => {
                    let replicated = self.partition.replicated().expect("only a log that others have is claimed");
                    replicated.by.submit_atomic(Some(at), parcels, completion);
                }
            }
        }
    }

    /// Waits until everything below `end` was decided.
    ///
    /// # Errors
    /// As [`append`](Self::append): it may be in the log then, or not.
    pub(crate) fn wait(&self, end: Offset) -> Result<()> {
        while let Some(batch) = self.waited_for(end)? {
            batch.done().wait(Deadline::never(), || batch.is_known().then_some(()));
        }
        Ok(())
    }

    /// As [`wait`](Self::wait), for tasks.
    pub(crate) async fn until(&self, end: Offset) -> Result<()> {
        while let Some(batch) = self.waited_for(end)? {
            batch.done().until(|| batch.is_known().then_some(())).await;
        }
        Ok(())
    }

    /// The first batch below `end` that is not decided.
    fn waited_for(&self, end: Offset) -> Result<Option<Arc<Completion>>> {
        self.settled(|state| match (&state.lost, state.under_way.front()) {
            _ if end <= state.decided => Ok(None),
            (Some(error), _) => Err(error.clone()),
            (None, oldest) => Ok(oldest.map(|(_, completion)| Arc::clone(completion))),
        })
    }

    fn settled<R>(&self, ask: impl FnOnce(&mut State) -> R) -> R {
        let mut state = self.state.lock();
        state.settle();
        self.submit_held(&mut state);
        ask(&mut state)
    }
}

impl State {
    /// Behind the last batch that is not held back.
    fn submitted(&self) -> Offset {
        self.under_way.back().map_or(self.decided, |(end, _)| *end)
    }

    /// Takes the first that is held back, if it may be under way now.
    fn next_due(&mut self) -> Option<(Offset, Load)> {
        self.held.pop_front_if(|(end, _)| self.under_way.is_empty() || *end - self.decided < u64::from(GAP))
    }

    /// Takes out what was decided. Behind a batch that was refused no other can lie.
    fn settle(&mut self) {
        while let Some((end, outcome)) = self.under_way.front().and_then(|(end, batch)| Some((*end, batch.end()?))) {
            match outcome {
                Ok(_) => {
                    self.decided = end;
                    self.under_way.pop_front();
                }
                Err(error) => {
                    self.lost = Some(match error {
                        Error::UnexpectedOffset { partition, .. } => {
                            Error::NotCoordinator { what: partition.topic.to_string() }
                        }
                        error => error,
                    });
                    self.under_way.clear();
                    self.held.clear();
                }
            }
        }
    }
}

/// Waits until this host has all that others had of these partitions when it was called.
///
/// # Errors
/// [`Error::Timeout`].
pub(crate) fn catch_up(partitions: &[&Arc<Partition>]) -> Result<()> {
    let ask = |partition: &&Arc<Partition>| {
        let completion = Arc::new(Completion::new());
        let (bytes, theirs) = (filler(1).to_vec(), Arc::clone(&completion));
        // No log ends there: nothing is appended, and the refusal says where each does.
        let submission = Submission { bytes, count: 1, max_timestamp: Timestamp(0), completion: theirs };
        partition.submit_at(Offset::MAX, submission);
        completion
    };
    let asked: Vec<_> = partitions.iter().map(ask).collect();
    for (partition, completion) in partitions.iter().zip(asked) {
        match completion.done().wait(Deadline::never(), || completion.end()).expect("there is no deadline") {
            Err(Error::UnexpectedOffset { end, .. }) => partition.when_here(end, 0).map(drop)?,
            other => other.map(drop)?,
        }
    }
    Ok(())
}

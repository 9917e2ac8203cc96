//! The claim on a journal that other hosts have too: one of them writes it, until the next one claims it.
//!
//! J-4: whoever claims a journal first has a gap decided, of offsets that no record will ever have, and then reads all
//! there is. From there on each of its batches is to lie right behind the last. What an earlier claimant still has under
//! way finds another end than it expects, since it never has as much under way as the gap is wide. So nothing comes into
//! the log that the table of its claimant does not know.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::batch::filler;
use crate::error::{Error, Result};
use crate::log::writer::Appending;
#[cfg(feature = "network")]
use crate::parcel::Parcel;
use crate::partition::Partition;
use crate::submission::{Completion, Submission};
use crate::sync::plain::Mutex;
use crate::time::Deadline;
use crate::types::{Offset, Timestamp};

/// Offsets that a claim leaves out; fewer records are under way at a time.
const GAP: u32 = 1 << 16;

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
    /// Why nothing is taken any more.
    lost: Option<Error>,
}

impl Claim {
    /// Claims a log. When it returns everything is here that was decided before.
    ///
    /// # Errors
    /// [`Error::Timeout`] without a majority, or where this host is too far behind.
    pub(crate) fn new(partition: &Arc<Partition>) -> Result<Self> {
        let (bytes, max_timestamp) = (&mut filler(GAP)[..], Timestamp(0));
        let end = partition.append(Appending { bytes, count: GAP, max_timestamp })? + u64::from(GAP);
        let state = State { end, decided: end, under_way: VecDeque::new(), lost: None };
        Ok(Self { partition: Arc::clone(partition), state: Mutex::new(state) })
    }

    /// Where the next batch will lie.
    pub(crate) fn end(&self) -> Offset {
        self.state.lock().end
    }

    /// Whether somebody else has claimed the log since, as far as is known here, or a batch was lost.
    pub(crate) fn is_lost(&self) -> bool {
        // Whoever has claimed it has written behind all that is from here.
        self.settled(|state| state.lost.is_some() || self.partition.log().end() > state.end)
    }

    /// Asks most hosts whether somebody else has claimed the log by now.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] if so; [`Error::Timeout`] without a majority.
    #[cfg(feature = "network")]
    pub(crate) fn confirm(&self) -> Result<()> {
        catch_up(&[&self.partition])?;
        match self.is_lost() {
            true => Err(Error::NotCoordinator { what: self.partition.name().topic.to_string() }),
            false => Ok(()),
        }
    }

    /// Gives a batch away to be appended, and returns its end. It waits only where too much is under way.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] once somebody else has claimed the log; why an earlier batch was lost.
    pub(crate) fn append(&self, bytes: Vec<u8>, count: u32, max_timestamp: Timestamp) -> Result<Offset> {
        self.give_away(count, |at, completion| {
            self.partition.submit_at(at, Submission { bytes, count, max_timestamp, completion });
        })
    }

    /// The same, with parcels that are appended if that batch is, and only then.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    #[cfg(feature = "network")]
    pub(crate) fn append_with(&self, batch: Parcel, parcels: &[Parcel]) -> Result<Offset> {
        let replicated = self.partition.replicated().expect("only a log that others have is claimed");
        self.give_away(batch.count, |at, completion| {
            replicated.by.submit_atomic(Some(at), [&[batch], parcels].concat(), completion);
        })
    }

    /// Has so many records submitted, to lie right behind the last.
    fn give_away(&self, count: u32, submit: impl FnOnce(Offset, Arc<Completion>)) -> Result<Offset> {
        let mut state = self.state.lock();
        loop {
            state.settle();
            if let Some(error) = &state.lost {
                return Err(error.clone());
            }
            let Some((_, oldest)) = state.under_way.front() else { break };
            if state.end - state.decided + u64::from(count) < u64::from(GAP) {
                break;
            }
            oldest.done().wait(Deadline::never(), || oldest.is_known().then_some(()));
        }
        let completion = Arc::new(Completion::new());
        submit(state.end, Arc::clone(&completion));
        state.end += u64::from(count);
        let end = state.end;
        state.under_way.push_back((end, completion));
        Ok(end)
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

    fn settled<R>(&self, ask: impl FnOnce(&State) -> R) -> R {
        let mut state = self.state.lock();
        state.settle();
        ask(&state)
    }
}

impl State {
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
                }
            }
        }
    }
}

/// Waits until this host has all that others had of these partitions when it was called.
///
/// # Errors
/// [`Error::Timeout`].
#[cfg(feature = "network")]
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

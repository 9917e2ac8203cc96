//! Single-writer fencing for a replicated changelog: one node writes until another node takes over.
//!
//! CHANGELOG-4: a new writer first commits a gap, a range of offsets without records, and then reads the whole log.
//! Each of its batches is then appended only if it directly follows the previous one. A writer always has fewer records
//! in flight than the gap is wide, so in-flight batches of the previous writer fail that offset check. No record can
//! therefore enter the log without being in the current writer's table.
//!
//! CHANGELOG-5: an append never waits for other nodes. It runs under the table's lock (CHANGELOG-1), and a task may be
//! blocked on that lock in the only thread that could deliver their response. Batches over the in-flight limit are
//! queued, and a later call on the fence submits them.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::batch::filler;
use crate::broker::partition::Partition;
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp};
use crate::log::writer::EncodedBatch;
use crate::platform::runtime_thread::assert_may_block;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;

/// The number of offsets that a node skips when it takes over as the changelog's writer. A writer has fewer records
/// than this in flight, so the previous writer's late batches fail their expected-offset check.
pub(crate) const GAP: u32 = 1 << 16;

/// The exclusive right to write a replicated changelog.
#[derive(Debug)]
pub(crate) struct WriterFence {
    partition: Arc<Partition>,
    /// The changelog batches that are queued or in flight to Raft. The mutex keeps them in order.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The changelog offset after the last appended batch, including batches that are not yet submitted to Raft.
    end: Offset,
    /// The changelog offset up to which Raft has committed all batches.
    committed: Offset,
    /// Batches that were submitted to Raft but are not yet committed, each with its end offset.
    in_flight: VecDeque<(Offset, Arc<Completion>)>,
    /// Batches that are not submitted to Raft yet because too many records are in flight, each with its end offset.
    held: VecDeque<(Offset, Payload)>,
    /// The error that made this node stop being the changelog's writer. All further appends fail with this error.
    lost: Option<Error>,
    /// The last lease of this node that the writer has seen, and the offset whose commit proves that it still was the writer.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    proof: (Option<u64>, Offset),
}

/// The records of one Raft proposal, which are committed atomically.
#[derive(Debug)]
enum Payload {
    Batch {
        bytes: Vec<u8>,
        max_timestamp: Timestamp,
    },
    /// Batches for several partitions that are committed atomically. The first one is the changelog's own batch.
    Atomic(Vec<PartitionBatch>),
    /// No records. The later batches wait for this completion, and are dropped if it fails.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    Gate(Arc<Completion>),
}

/// Keeps the later batches of a changelog from being submitted. Dropping it without [`open`](Self::open) drops them, and the
/// changelog is lost.
#[derive(Debug)]
#[must_use]
#[cfg_attr(not(feature = "queues"), allow(dead_code))]
pub(crate) struct Gate {
    fence: Arc<WriterFence>,
    completion: Arc<Completion>,
}

impl Gate {
    /// Lets the batches pass if `outcome` is `Ok`. Otherwise the changelog is lost with that error.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn open(self, outcome: Result<()>) {
        self.completion.complete(outcome.map(|()| 0..0).map_err(|error| (error, Vec::new())));
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        if !self.completion.is_known() {
            let what = self.fence.partition.name().topic.to_string();
            self.completion.complete(Err((Error::NotCoordinator { what }, Vec::new())));
        }
        self.fence.settled(|_| ());
        self.completion.done().notify_all();
    }
}

impl WriterFence {
    /// Takes over as the only writer of the changelog in `partition`. On return, this node has all records that were
    /// committed earlier, unless its disk is full and they are outside the metadata shard.
    ///
    /// # Errors
    /// [`Error::Timeout`] without a quorum, or if this node lags too far behind.
    pub(crate) fn new(partition: &Arc<Partition>) -> Result<Self> {
        let (bytes, max_timestamp) = (&mut filler(GAP)[..], Timestamp(0));
        let gap = EncodedBatch { bytes, count: GAP, max_timestamp };
        let base = match partition.log().partition_key().0.is_spread() {
            true => partition.start_append(gap, None, Acks::Replicated)?.wait_for_ack(partition)?,
            false => partition.append(gap)?,
        };
        let end = base + u64::from(GAP);
        let state = State {
            end,
            committed: end,
            in_flight: VecDeque::new(),
            held: VecDeque::new(),
            lost: None,
            proof: (None, end),
        };
        Ok(Self { partition: Arc::clone(partition), state: Mutex::new(state) })
    }

    /// Returns the changelog offset at which the next appended batch will start.
    pub(crate) fn end(&self) -> Offset {
        self.state.lock().end
    }

    /// Returns whether this node can no longer write the changelog, because an append has failed or, according to local
    /// state, another node has taken over as the writer.
    pub(crate) fn is_lost(&self) -> bool {
        // A new writer's gap moves the log end past everything that this node has submitted.
        self.settled(|state| state.lost.is_some() || self.partition.log().end() > state.submitted())
    }

    /// Stops writing the changelog, so that all later appends fail with `error`. Batches in flight may still be committed.
    pub(crate) fn give_up(&self, error: Error) {
        self.settled(|state| {
            state.lost.get_or_insert(error);
            state.held.clear();
        });
    }

    /// Confirms with a quorum that no other node has taken over as the changelog's writer.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] if one has; [`Error::Timeout`] without a quorum.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn confirm(&self) -> Result<()> {
        let end = committed_ends(&[&self.partition])?.into_iter().max().unwrap_or(0);
        let lost = Error::NotCoordinator { what: self.partition.name().topic.to_string() };
        if !self.is_writer_at(end) {
            self.give_up(lost.clone());
        }
        if self.is_lost() { Err(lost) } else { Ok(()) }
    }

    /// Returns whether the partition's leader confirms that no other node has taken over. Unlike [`confirm`](Self::confirm),
    /// this needs no Raft entry, and `false` proves nothing. Blocks.
    #[cfg(feature = "listener")]
    pub(crate) fn is_confirmed_by_leader(&self) -> bool {
        leader_end(&self.partition).is_some_and(|end| self.is_writer_at(end))
    }

    /// Records that this node held `lease` before it took over.
    #[cfg(feature = "queues")]
    pub(crate) fn set_lease(&self, lease: Option<u64>) {
        self.state.lock().proof.0 = lease;
    }

    /// Returns whether an append has been committed since this node got its `lease`. Another node may have taken over before that,
    /// which a node without a replica would not see. The first call with a new lease appends a batch without records. Never waits.
    #[cfg(feature = "queues")]
    pub(crate) fn is_confirmed_in(&self, lease: u64) -> bool {
        self.settled(|state| {
            if state.lost.is_none() && state.proof.0 < Some(lease) {
                state.end += 1;
                state.proof = (Some(lease), state.end);
                state
                    .held
                    .push_back((state.end, Payload::Batch { bytes: filler(1).to_vec(), max_timestamp: Timestamp(0) }));
                self.submit_held(state);
            }
            state.committed >= state.proof.1
        })
    }

    /// Blocks until all batches are committed, one has failed, or `deadline` passes.
    #[cfg_attr(not(feature = "queues"), allow(dead_code))]
    pub(crate) fn wait_for_all(&self, deadline: Deadline) {
        let end = self.end();
        while let Ok(Some(batch)) = self.waited_for(end)
            && batch.done().wait(deadline, || batch.is_known().then_some(())).is_some()
        {}
    }

    /// Returns whether this node still writes the changelog, given that its committed records end at `end`.
    fn is_writer_at(&self, end: Offset) -> bool {
        self.settled(|state| state.lost.is_none() && end <= state.submitted())
    }

    /// Holds back the batches that are appended from now on, until the result is opened.
    ///
    /// # Errors
    /// See [`append`](Self::append).
    #[cfg(feature = "queues")]
    pub(crate) fn close_gate(self: &Arc<Self>) -> Result<Gate> {
        let completion = Arc::new(Completion::new());
        self.enqueue(0, Payload::Gate(Arc::clone(&completion)))?;
        Ok(Gate { fence: Arc::clone(self), completion })
    }

    /// Queues a batch for appending to the changelog and returns its end offset. Never waits for other nodes, because
    /// the caller holds the lock of the in-memory table that the changelog persists.
    ///
    /// # Errors
    /// [`Error::NotCoordinator`] if another node has taken over, or the error of an earlier failed batch.
    pub(crate) fn append(&self, bytes: Vec<u8>, count: u32, max_timestamp: Timestamp) -> Result<Offset> {
        self.enqueue(count, Payload::Batch { bytes, max_timestamp })
    }

    /// Queues a changelog batch together with batches for other partitions, to be appended atomically. Returns the end
    /// offset of the changelog batch.
    ///
    /// # Errors
    /// See [`append`](Self::append).
    pub(crate) fn append_with(&self, batch: PartitionBatch, batches: &[PartitionBatch]) -> Result<Offset> {
        self.enqueue(batch.count, Payload::Atomic([&[batch], batches].concat()))
    }

    /// Queues `load`, which adds `count` records to the changelog, directly after the previously queued records.
    /// Returns its end offset.
    fn enqueue(&self, count: u32, load: Payload) -> Result<Offset> {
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

    /// Submits queued batches to Raft, as long as fewer than [`GAP`] records would be in flight.
    fn submit_held(&self, state: &mut State) {
        while let Some((end, load)) = state.next_due() {
            let (at, completion) = (state.submitted(), Arc::new(Completion::new()));
            state.in_flight.push_back((end, Arc::clone(&completion)));
            match load {
                Payload::Batch { bytes, max_timestamp } => {
                    let count = (end - at) as u32;
                    self.partition.submit_at(at, AppendRequest { bytes, count, max_timestamp, completion });
                }
                Payload::Atomic(batches) => {
                    let replicated = self.partition.replicated().expect("only a replicated log has a writer fence");
                    replicated.by().submit_atomic(Some(at), batches, completion);
                }
                Payload::Gate(_) => unreachable!("`next_due` removes the gates"),
            }
        }
    }

    /// Blocks until all records before `end` are committed.
    ///
    /// # Errors
    /// The errors of [`append`](Self::append). The records may or may not be in the log.
    pub(crate) fn wait(&self, end: Offset) -> Result<()> {
        assert_may_block();
        while let Some(batch) = self.waited_for(end)? {
            batch.done().wait(Deadline::never(), || batch.is_known().then_some(()));
        }
        Ok(())
    }

    /// Waits asynchronously until all records before `end` are committed. See [`wait`](Self::wait).
    pub(crate) async fn until(&self, end: Offset) -> Result<()> {
        while let Some(batch) = self.waited_for(end)? {
            batch.done().until(|| batch.is_known().then_some(())).await;
        }
        Ok(())
    }

    /// Returns the handle to wait on next, that of the oldest batch in flight to Raft. Returns `None` if all records
    /// before `end` are committed.
    fn waited_for(&self, end: Offset) -> Result<Option<Arc<Completion>>> {
        self.settled(|state| match (&state.lost, state.in_flight.front()) {
            _ if end <= state.committed => Ok(None),
            (Some(error), _) => Err(error.clone()),
            (None, oldest) => Ok(oldest.map(|(_, completion)| completion).or(state.first_gate()).cloned()),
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
    /// Returns the changelog offset after the last batch that was submitted to Raft.
    fn submitted(&self) -> Offset {
        self.in_flight.back().map_or(self.committed, |(end, _)| *end)
    }

    /// Returns the gate that all queued batches wait for.
    fn first_gate(&self) -> Option<&Arc<Completion>> {
        if let Some((_, Payload::Gate(gate))) = self.held.front() { Some(gate) } else { None }
    }

    /// Removes and returns the first queued batch with its end offset, unless submitting it to Raft would put too many
    /// records in flight.
    fn next_due(&mut self) -> Option<(Offset, Payload)> {
        while let Some(gate) = self.first_gate() {
            match gate.end()? {
                Ok(_) => drop(self.held.pop_front()),
                Err(error) => {
                    self.lost.get_or_insert(error);
                    self.held.clear();
                }
            }
        }
        self.held.pop_front_if(|(end, _)| self.in_flight.is_empty() || *end - self.committed < u64::from(GAP))
    }

    /// Removes the committed batches from the in-flight queue. If a batch has failed, drops all later ones, because
    /// they can no longer be appended at their offsets.
    fn settle(&mut self) {
        while let Some((end, outcome)) = self.in_flight.front().and_then(|(end, batch)| Some((*end, batch.end()?))) {
            match outcome {
                Ok(_) => {
                    self.committed = end;
                    self.in_flight.pop_front();
                }
                Err(error) => {
                    self.lost = Some(match error {
                        Error::UnexpectedOffset { partition, .. } => {
                            Error::NotCoordinator { what: partition.topic.to_string() }
                        }
                        error => error,
                    });
                    self.in_flight.clear();
                    self.held.clear();
                }
            }
        }
    }
}

/// Returns the offset after the records that were committed to each partition before the call. Blocks.
///
/// # Errors
/// [`Error::Timeout`] without a quorum.
#[cfg(feature = "listener")]
pub(crate) fn current_ends(partitions: &[&Arc<Partition>]) -> Result<Vec<Offset>> {
    /// Leaders answer without an fsync, but are asked one after another. Raft entries serve all partitions at once.
    const LEADERS_ASKED_MAX: usize = 4;

    if partitions.len() <= LEADERS_ASKED_MAX
        && let Some(ends) = partitions.iter().map(|partition| leader_end(partition)).collect()
    {
        return Ok(ends);
    }
    committed_ends(partitions)
}

/// Asks the partition's leader for the offset after its committed records, which needs no Raft entry. Blocks.
#[cfg(feature = "queues")]
pub(crate) fn leader_end(partition: &Partition) -> Option<Offset> {
    partition.replicated().and_then(|it| it.committed_end())
}

/// Asks a quorum for the offset after the records that were committed to each partition before the call.
fn committed_ends(partitions: &[&Arc<Partition>]) -> Result<Vec<Offset>> {
    let ask = |partition: &&Arc<Partition>| {
        let completion = Arc::new(Completion::new());
        let (bytes, theirs) = (filler(1).to_vec(), Arc::clone(&completion));
        // No log ends at `Offset::MAX`, so the conditional append fails, and its error contains the real end offset.
        let submission = AppendRequest { bytes, count: 1, max_timestamp: Timestamp(0), completion: theirs };
        partition.submit_at(Offset::MAX, submission);
        completion
    };
    let asked: Vec<_> = partitions.iter().map(ask).collect();
    let end = |completion: Arc<Completion>| match completion
        .done()
        .wait(Deadline::never(), || completion.end())
        .expect("there is no deadline")
    {
        Err(Error::UnexpectedOffset { end, .. }) => Ok(end),
        other => other,
    };
    asked.into_iter().map(end).collect()
}

//! The traits that a channel or ring must implement to be measured.
//!
//! The workloads in `stream.rs` and `rally.rs` are generic over these traits, so the path of a value has no virtual
//! call.

use std::hint;
use std::thread;
use std::time::Duration;

use crate::figures::Figures;
use crate::harness::Result;
use crate::memory::payload::Payload;
use crate::memory::{Cell, Pause, Stream};

/// One channel or ring.
pub(crate) trait Peer: Sync {
    fn card(&self) -> Card;

    /// Returns how the peer waits and batches in `cell`, or `None` if its API cannot run that workload.
    fn able(&self, cell: &Cell) -> Option<Able>;

    /// Creates the producers and consumers for `stream`, using the peer's best types for that topology, and passes them
    /// to `Stream::run`.
    fn stream<T: Payload>(&self, stream: &Stream) -> Result<Figures>;

    /// Creates two single-producer, single-consumer channels and runs the ping-pong workload (`rally::run`) on them.
    fn rally(&self, _pause: Pause, _run: Duration) -> Result<Figures> {
        Err("this peer does not support the ping-pong workload".into())
    }
}

/// An in-memory peer's name and caveats, as shown in the tables.
pub(crate) struct Card {
    /// The name in the tables and on the command line.
    pub(crate) name: &'static str,
    /// The package name in `Cargo.lock`, used to look up the version.
    pub(crate) package: &'static str,
    /// Caveats found in the peer's source code, printed below the tables.
    pub(crate) notes: &'static [&'static str],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Able {
    /// Description of how a thread waits when the ring is empty or full.
    pub(crate) waits: &'static str,
    /// The sides of the channel that have a batch call.
    pub(crate) batches: Batches,
}

/// Wait description for a peer that parks the thread, possibly after spinning.
pub(crate) const PARKS: &str = "parks";
/// Wait description for a peer that only has non-blocking calls, which are retried with the shared [`Backoff`].
pub(crate) const TRIES: &str = "retries";
pub(crate) const PARKS_OR_TRIES: &str = "parks when empty, retries when full";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Batches {
    Both,
    ReceivesOnly,
    None,
}

/// One thread's sending handle.
pub(crate) trait Producer<T>: Send {
    /// Sends a value, and blocks until it is in the ring.
    fn send(&mut self, value: T) -> Result<()>;

    /// Sends all values of `batch`. An implementation either drains the vector or copies from it.
    fn send_batch(&mut self, batch: &mut Vec<T>) -> Result<()> {
        batch.drain(..).try_for_each(|value| self.send(value))
    }
}

/// One thread's receiving handle.
pub(crate) trait Consumer<T>: Send {
    /// Waits for a value and passes it to `see`. Returns false once all producers are gone and the ring is empty.
    ///
    /// A peer that can only return whole runs of values passes a whole run.
    fn receive(&mut self, see: &mut impl FnMut(&T)) -> Result<bool>;

    /// Waits for values and passes as many to `see` as the peer returns in one call. Returns false at the end of the
    /// stream.
    fn receive_batch(&mut self, see: &mut impl FnMut(&T)) -> Result<bool> {
        self.receive(see)
    }

    /// Returns the number of values that were overwritten before this consumer could read them.
    fn lost(&self) -> u64 {
        0
    }
}

/// The retry backoff shared by all peers that only have non-blocking calls.
///
/// It spins for 127 `PAUSE` instructions in total, then yields before each retry. Without the yield, progress would
/// stall whenever there are more threads than cores.
pub(crate) struct Backoff {
    /// Number of `PAUSE` instructions before the next retry.
    portion: u32,
    growth: u32,
    left: u32,
}

impl Backoff {
    const PAUSES: u32 = 127;

    /// Returns an exponential backoff, for throughput. Constant polling would keep taking the cache line from the
    /// writer.
    pub(crate) fn growing() -> Self {
        Backoff { portion: 1, growth: 2, left: Self::PAUSES }
    }

    /// Returns a backoff that retries after every `PAUSE`, for latency.
    fn steady() -> Self {
        Backoff { portion: 1, growth: 1, left: Self::PAUSES }
    }

    pub(crate) fn wait(&mut self) {
        if self.left > 0 {
            for _ in 0..self.portion {
                hint::spin_loop();
            }
            self.left -= self.portion;
            self.portion *= self.growth;
        } else {
            thread::yield_now();
        }
    }
}

/// A ping-pong consumer that spins on a non-blocking receive function instead of parking.
pub(crate) struct Trying<F>(pub(crate) F);

impl<T, F: FnMut() -> Option<T> + Send> Consumer<T> for Trying<F> {
    fn receive(&mut self, see: &mut impl FnMut(&T)) -> Result<bool> {
        let mut backoff = Backoff::steady();
        loop {
            if let Some(value) = (self.0)() {
                see(&value);
                return Ok(true);
            }
            backoff.wait();
        }
    }
}

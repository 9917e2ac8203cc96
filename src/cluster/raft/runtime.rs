//! openraft's async runtime: tokio's tasks and timers, with an RNG that simulations can seed.

use std::cell::Cell;
use std::future::Future;
use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use rand::RngCore;
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::common::error::Result;
use crate::platform::runtime_thread;

/// The timeout that openraft is given for a vote request. It has to be shorter than the lease, which a voter's fsync need not be,
/// so [`Runtime`] replaces it with [`VOTE_TIMEOUT`]. No other timeout of openraft has this value.
pub(crate) const NOMINAL_VOTE_TIMEOUT: Duration = Duration::from_millis(999);
/// A late vote is harmless, because it names the election that it belongs to.
pub(crate) const VOTE_TIMEOUT: Duration = Duration::from_secs(60);

/// An openraft runtime that delegates to tokio, except for the RNG and the timeout of a vote request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Runtime;

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = SeededRng;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;
    type OneshotReceiver<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(if duration == NOMINAL_VOTE_TIMEOUT { VOTE_TIMEOUT } else { duration }, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        SeededRng
    }

    fn oneshot<T>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>)
    where
        T: OptionalSend,
    {
        TokioRuntime::oneshot()
    }
}

thread_local! {
    /// The state of this thread's seeded RNG. `None` selects the thread's default, unseeded RNG.
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Seeds this thread's RNG, so that election timeouts and simulated fsync times are reproducible.
pub(crate) fn seed_rng(seed: u64) {
    SEED.set(Some(seed));
}

/// The RNG for election timeouts. It is deterministic if the current thread has been seeded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeededRng;

impl RngCore for SeededRng {
    fn next_u64(&mut self) -> u64 {
        let Some(state) = SEED.get() else { return rand::thread_rng().next_u64() };
        // SplitMix64.
        let state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        SEED.set(Some(state));
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn next_u32(&mut self) -> u32 {
        (self.next_u64() >> 32) as u32
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        for some in bytes.chunks_mut(8) {
            some.copy_from_slice(&self.next_u64().to_le_bytes()[..some.len()]);
        }
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), rand::Error> {
        self.fill_bytes(bytes);
        Ok(())
    }
}

/// Returns a random duration for a simulated fsync. It is sometimes longer than a round trip, so that a power failure
/// can hit while other nodes are ahead of this one.
pub(crate) fn simulated_sync_time() -> Duration {
    let millis_max = if SeededRng.next_u64().is_multiple_of(4) { 200 } else { 5 };
    Duration::from_millis(SeededRng.next_u64() % millis_max)
}

/// Runs blocking work such as disk I/O. On a multi-threaded runtime, other tasks move to another thread meanwhile.
pub(crate) fn blocking<R>(work: impl FnOnce() -> R) -> R {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) if !runtime_thread::is_marked() => tokio::task::block_in_place(work),
        _ => runtime_thread::blocking(work),
    }
}

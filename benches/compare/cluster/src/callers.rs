//! Closed-loop load generator: each caller thread sends one request at a time and records its latency.

use std::time::{Duration, Instant};

use crate::Result;

/// The call count, duration and latency percentiles of one run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rate {
    pub(crate) count: usize,
    pub(crate) time: Duration,
    pub(crate) p50: Duration,
    pub(crate) p99: Duration,
}

impl Rate {
    pub(crate) fn per_second(&self) -> f64 {
        self.count as f64 / self.time.as_secs_f64()
    }
}

/// The load of one run: `callers` threads each send one message at a time, made of `records` values of `bytes` bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) callers: usize,
    pub(crate) records: usize,
    pub(crate) bytes: usize,
    pub(crate) time: Duration,
}

impl Load {
    /// Returns a generator of the partitions that a caller sends to. Callers rotate over the partitions, so that the
    /// result does not depend on which node happens to lead one of them.
    pub(crate) fn turns(self, caller: usize, partitions: usize) -> impl FnMut() -> usize {
        let mut next = caller;
        move || {
            next += self.callers;
            next % partitions
        }
    }
}

/// Runs `callers` threads that each repeat a call until `time` has elapsed. `caller` creates the call for each thread.
pub(crate) fn call<C: FnMut() -> Result<()> + Send>(
    callers: usize,
    time: Duration,
    caller: impl Fn(usize) -> Result<C> + Sync,
) -> Result<Rate> {
    let all = (0..callers).map(&caller).collect::<Result<Vec<C>>>()?;
    let since = Instant::now();
    let times: Vec<Result<Vec<Duration>>> = std::thread::scope(|scope| {
        let calling = |mut call: C| {
            move || {
                let mut times = Vec::new();
                while since.elapsed() < time {
                    let begun = Instant::now();
                    call()?;
                    times.push(begun.elapsed());
                }
                Ok(times)
            }
        };
        let threads: Vec<_> = all.into_iter().map(|call| scope.spawn(calling(call))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a caller panicked")).collect()
    });
    let took = since.elapsed();
    let mut times: Vec<Duration> = times.into_iter().collect::<Result<Vec<_>>>()?.concat();
    times.sort_unstable();
    let at = |share: f64| times.get((times.len() as f64 * share) as usize).copied().unwrap_or_default();
    Ok(Rate { count: times.len(), time: took, p50: at(0.5), p99: at(0.99) })
}

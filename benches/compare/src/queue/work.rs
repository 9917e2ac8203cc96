//! The queue workload: workers take and ack previously sent jobs until the time is up or the queue is empty.

use std::fmt;
use std::path::Path;
use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use crate::cell::{Figures, RATE, RECORDS, WARM_UP, or_panicked};
use crate::harness::{Level, Result, Source, Tally};
use crate::queue::harness::{Peer, Queue};

/// The parameters of one queue measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cell {
    /// The durability of an ack when the call returns.
    pub(crate) level: Level,
    pub(crate) workers: usize,
    /// Jobs per take and per ack. With 1, the workers use the single-job calls.
    pub(crate) batch: usize,
    pub(crate) run_ms: u64,
    /// Number of jobs sent before the measurement starts.
    pub(crate) jobs: u64,
}

const RECORD_BYTES: usize = 100;
/// Jobs per call when filling the queue, and when draining it after the measurement.
const BULK: usize = 500;

impl Cell {
    pub(crate) fn measure<P: Peer>(&self, peer: &P, dir: &Path) -> Result<Figures> {
        let queue = peer.open(dir, self.level)?;
        let mut source = Source::new(0, RECORD_BYTES);
        while source.taken() < self.jobs {
            let is_last = source.taken() + BULK as u64 >= self.jobs;
            queue.send(source.batch(BULK), if is_last { Level::Synced } else { Level::Appended })?;
        }

        let (rate, mut served) = self.serve(&queue)?;
        let by_workers = served.records;
        while queue.serve_batch(BULK, &mut served)? > 0 {}
        let expected = Source::expected(0, RECORD_BYTES, source.taken());
        if served != expected {
            return Err(format!("wrong jobs: processed {}, sent {}", served.records, expected.records).into());
        }
        // Reopen the queue to check that the acks were persisted.
        drop(queue);
        let left = peer.open(dir, self.level)?.serve_batch(BULK, &mut served)?;
        if left > 0 {
            return Err(format!("at least {left} acked jobs were redelivered after reopening").into());
        }
        Ok(vec![(RATE, rate), (RECORDS, by_workers as f64)])
    }

    /// Runs the workers. Returns their combined rate in jobs per second, and the tally of all jobs including the
    /// warm-up.
    fn serve<Q: Queue>(&self, queue: &Q) -> Result<(f64, Tally)> {
        let (start_line, finish_line) = (Barrier::new(self.workers + 1), Barrier::new(self.workers + 1));
        let (elapsed, outcomes) = thread::scope(|scope| {
            let worker = || self.work(queue, &start_line, &finish_line);
            let workers: Vec<_> = (0..self.workers).map(|_| scope.spawn(worker)).collect();
            start_line.wait();
            let start = Instant::now();
            finish_line.wait();
            let elapsed = start.elapsed();
            let join = |worker: thread::ScopedJoinHandle<'_, _>| {
                worker.join().unwrap_or_else(|_| Err("a worker panicked".into()))
            };
            (elapsed, workers.into_iter().map(join).collect::<Result<Vec<(u64, Tally)>>>())
        });
        let (mut timed, mut served) = (0, Tally::default());
        for (in_time, tally) in outcomes? {
            timed += in_time;
            served.merge(tally);
        }
        Ok((timed as f64 / elapsed.as_secs_f64(), served))
    }

    /// Runs one worker: warms up, waits at the start barrier and processes jobs. It reaches both barriers even if the
    /// queue fails or panics, so the other threads cannot deadlock. Returns the number of timed jobs and the tally of
    /// all jobs.
    fn work<Q: Queue>(&self, queue: &Q, start: &Barrier, finish: &Barrier) -> Result<(u64, Tally)> {
        let run = Duration::from_millis(self.run_ms);
        let mut tally = Tally::default();
        let warm = or_panicked(|| self.pump(queue, &mut tally, WARM_UP.min(run), self.jobs / 10 / self.workers as u64));
        let before = tally.records;
        start.wait();
        let outcome = warm.and_then(|()| or_panicked(|| self.pump(queue, &mut tally, run, self.jobs)));
        finish.wait();
        outcome?;
        Ok((tally.records - before, tally))
    }

    /// Takes and acks jobs until `run` has elapsed, `quota` jobs are done or the queue is empty.
    fn pump<Q: Queue>(&self, queue: &Q, tally: &mut Tally, run: Duration, quota: u64) -> Result<()> {
        let end = tally.records + quota;
        let start = Instant::now();
        while tally.records < end && start.elapsed() < run {
            let served =
                if self.batch == 1 { queue.serve_one(tally)? } else { queue.serve_batch(self.batch, tally)? };
            if served == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Parses the words of the `Display` output.
    pub(crate) fn parse(words: &[&str]) -> Result<Self> {
        let [level, workers, batch, run_ms, jobs] = words else {
            return Err(format!("cannot parse the queue cell `{}`", words.join(" ")).into());
        };
        Ok(Cell {
            level: level.parse()?,
            workers: workers.parse()?,
            batch: batch.parse()?,
            run_ms: run_ms.parse()?,
            jobs: jobs.parse()?,
        })
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cell { level, workers, batch, run_ms, jobs } = self;
        write!(f, "{level} {workers} {batch} {run_ms} {jobs}")
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::{Arc, Mutex};

    use super::Cell;
    use crate::harness::{Batch, Level, Result, Tally};
    use crate::queue::harness::{Card, Peer, Queue};

    /// The kind of data that the faulty test queue loses.
    #[derive(Clone, Copy, PartialEq, Eq)]
    enum Forgets {
        Nothing,
        AJob,
        /// An acked job reappears when the queue is reopened.
        AnAck,
    }

    struct Forgetful {
        forgets: Forgets,
        jobs: Arc<Mutex<Vec<Vec<u8>>>>,
    }

    impl Peer for Forgetful {
        type Queue = ForgetfulQueue;

        fn card(&self) -> Card {
            Card { name: "forgetful", package: "", appended: "", synced: None, notes: &[] }
        }

        fn open(&self, _dir: &Path, _level: Level) -> Result<ForgetfulQueue> {
            Ok(ForgetfulQueue { forgets: self.forgets, jobs: Arc::clone(&self.jobs) })
        }
    }

    struct ForgetfulQueue {
        forgets: Forgets,
        jobs: Arc<Mutex<Vec<Vec<u8>>>>,
    }

    impl Queue for ForgetfulQueue {
        fn send(&self, jobs: Batch<'_>, _level: Level) -> Result<()> {
            let forgotten = usize::from(self.forgets == Forgets::AJob);
            let records = jobs.records().skip(forgotten).map(<[u8]>::to_vec);
            self.jobs.lock().expect("not poisoned").extend(records);
            Ok(())
        }

        fn serve_one(&self, tally: &mut Tally) -> Result<usize> {
            self.serve_batch(1, tally)
        }

        fn serve_batch(&self, max: usize, tally: &mut Tally) -> Result<usize> {
            let mut jobs = self.jobs.lock().expect("not poisoned");
            let left = jobs.len().saturating_sub(max);
            let taken = jobs.split_off(left);
            taken.iter().for_each(|job| tally.add(job));
            Ok(taken.len())
        }
    }

    impl Drop for ForgetfulQueue {
        fn drop(&mut self) {
            if self.forgets == Forgets::AnAck {
                self.jobs.lock().expect("not poisoned").push(vec![0; 100]);
            }
        }
    }

    #[test]
    fn measure_fails_unless_each_job_is_processed_once() {
        for (workers, batch) in [(1, 1), (4, 1), (1, 100)] {
            let cell = Cell { level: Level::Appended, workers, batch, run_ms: 10, jobs: 2_000 };
            let measure =
                |forgets| cell.measure(&Forgetful { forgets, jobs: Arc::default() }, Path::new("")).map(|_| ());
            measure(Forgets::Nothing).expect("a correct queue failed the check");
            measure(Forgets::AJob).expect_err("a lost job was not detected");
            measure(Forgets::AnAck).expect_err("a lost ack was not detected");
        }
    }
}

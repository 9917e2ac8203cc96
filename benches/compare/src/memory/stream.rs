//! Workloads F to M, throughput: producers send at full speed to groups of consumers, and every group receives every
//! value once.

use std::fmt;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Barrier;
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use crate::figures::{Figures, RATE};
use crate::harness::{Calls, Result};
use crate::memory::cores::Cores;
use crate::memory::harness::{Consumer, Peer, Producer};
use crate::memory::payload::{Line, Page, Payload, PayloadKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stream {
    pub(crate) producers: usize,
    /// Number of groups. Each group receives every value, and delivers it to one of its members.
    pub(crate) groups: usize,
    pub(crate) members: usize,
    pub(crate) payload: PayloadKind,
    pub(crate) capacity: usize,
    pub(crate) calls: Calls,
    pub(crate) run_ms: u64,
}

/// Name of the measurement for the fraction of values that were overwritten before a group read them.
pub(crate) const LOST: &str = "lost";
/// Values in a batch.
pub(crate) const BATCH: usize = 64;

/// Time that producers run before the measurement starts.
const WARM_UP: Duration = Duration::from_millis(50);
/// Bit position of the producer ID in a value's number, which keeps the numbers of different producers distinct.
const PRODUCER_SHIFT: u32 = 48;
/// Values sent between clock reads. One read costs as much as a dozen sends with the fastest peer.
const LOOKS_EVERY: usize = 1024;

impl Stream {
    /// Runs the workload over `peer` in this process.
    pub(crate) fn measure<P: Peer>(&self, peer: &P) -> Result<Figures> {
        match self.payload {
            PayloadKind::Word => peer.stream::<u64>(self),
            PayloadKind::Line => peer.stream::<Line>(self),
            PayloadKind::Page => peer.stream::<Page>(self),
        }
    }

    /// Runs the workload on the peer's handles: one per producer, and one per member of each group.
    pub(crate) fn run<T: Payload>(
        &self,
        producers: Vec<impl Producer<T>>,
        groups: Vec<Vec<impl Consumer<T>>>,
    ) -> Result<Figures> {
        assert_eq!(producers.len(), self.producers, "wrong number of producers");
        assert_eq!(groups.len(), self.groups, "wrong number of groups");
        assert!(groups.iter().all(|members| members.len() == self.members), "wrong number of members in a group");
        let cores = &Cores::for_threads(self.producers + self.groups * self.members)?;
        let start_line = &Barrier::new(self.producers);
        let (sent, seen) = thread::scope(|scope| {
            let mut threads = 0;
            let mut nth = || {
                threads += 1;
                threads - 1
            };
            let producers: Vec<_> = producers
                .into_iter()
                .enumerate()
                .map(|(id, producer)| {
                    let nth = nth();
                    scope.spawn(move || self.produce(id as u64, producer, start_line, || cores.take(nth)))
                })
                .collect();
            let groups: Vec<Vec<_>> = groups
                .into_iter()
                .map(|members| {
                    let consume = |consumer| {
                        let nth = nth();
                        scope.spawn(move || cores.take(nth).and_then(|()| self.consume(consumer)))
                    };
                    members.into_iter().map(consume).collect()
                })
                .collect();
            let sent: Result<Vec<Sent>> = producers.into_iter().map(joined).collect();
            let seen: Result<Vec<Seen>> =
                groups.into_iter().map(|members| members.into_iter().map(joined).collect()).collect();
            (sent, seen)
        });
        self.figures::<T>(&sent?, &seen?)
    }

    /// Runs one producer: warms up, waits at the start barrier and sends. It reaches the barrier even if the peer fails
    /// or panics, so the other threads cannot deadlock.
    fn produce<T: Payload>(
        &self,
        id: u64,
        mut producer: impl Producer<T>,
        start_line: &Barrier,
        settle: impl FnOnce() -> Result<()>,
    ) -> Result<Sent> {
        let mut source = Source { next: id << PRODUCER_SHIFT, batch: Vec::with_capacity(BATCH) };
        let first = source.next;
        let warm = or_panicked(|| {
            settle()?;
            self.pump(&mut producer, &mut source, WARM_UP)
        });
        let warmed = source.next;
        start_line.wait();
        let start = Instant::now();
        warm.and_then(|()| or_panicked(|| self.pump(&mut producer, &mut source, Duration::from_millis(self.run_ms))))?;
        Ok(Sent { start, first, timed: source.next - warmed, in_all: source.next - first })
    }

    /// Sends values until `run` has elapsed.
    fn pump<T: Payload>(&self, producer: &mut impl Producer<T>, source: &mut Source<T>, run: Duration) -> Result<()> {
        let start = Instant::now();
        while start.elapsed() < run {
            match self.calls {
                Calls::Single => {
                    for _ in 0..LOOKS_EVERY {
                        producer.send(T::of(source.next))?;
                        source.next += 1;
                    }
                }
                Calls::Batch => {
                    for _ in 0..LOOKS_EVERY / BATCH {
                        producer.send_batch(source.batch())?;
                    }
                }
            }
        }
        Ok(())
    }

    fn consume<T: Payload>(&self, mut consumer: impl Consumer<T>) -> Result<Seen> {
        let (mut values, mut sum) = (0_u64, 0_u64);
        or_panicked(|| {
            let mut see = |value: &T| {
                values += 1;
                sum = sum.wrapping_add(value.sum());
            };
            match self.calls {
                Calls::Single => while consumer.receive(&mut see)? {},
                Calls::Batch => while consumer.receive_batch(&mut see)? {},
            }
            Ok(())
        })?;
        Ok(Seen { end: Instant::now(), values, sum, lost: consumer.lost() })
    }

    /// Checks that every group received every value once or reported it as lost. Returns the receive rate per group and
    /// the lost fraction.
    fn figures<T: Payload>(&self, sent: &[Sent], seen: &[Seen]) -> Result<Figures> {
        let in_all: u64 = sent.iter().map(|sent| sent.in_all).sum();
        let expected = sent.iter().fold(0_u64, |sum, sent| sum.wrapping_add(sent.numbers())).wrapping_mul(T::WEIGHT);
        for group in seen {
            if group.values + group.lost != in_all {
                let Seen { values, lost, .. } = group;
                return Err(format!("a group saw {values} values and lost {lost} of {in_all}").into());
            }
            if group.lost == 0 && group.sum != expected {
                return Err(format!("a group saw {in_all} values, but not the ones that were sent").into());
            }
        }
        let start = sent.iter().map(|sent| sent.start).min().ok_or("the cell has no producers")?;
        let end = seen.iter().map(|seen| seen.end).max().ok_or("the cell has no consumers")?;
        let timed: u64 = sent.iter().map(|sent| sent.timed).sum();
        let lost: u64 = seen.iter().map(|seen| seen.lost).sum();
        let lost_share = lost as f64 / (in_all * seen.len() as u64) as f64;
        let rate = timed as f64 * (1.0 - lost_share) / end.duration_since(start).as_secs_f64();
        Ok(vec![(RATE, rate), (LOST, lost_share)])
    }

    pub(crate) fn parse(words: &[&str]) -> Result<Self> {
        let [producers, groups, members, payload, capacity, calls, run_ms] = words else {
            return Err(format!("cannot parse the stream cell `{}`", words.join(" ")).into());
        };
        Ok(Stream {
            producers: producers.parse()?,
            groups: groups.parse()?,
            members: members.parse()?,
            payload: PayloadKind::parse(payload)?,
            capacity: capacity.parse()?,
            calls: match *calls {
                "single" => Calls::Single,
                "batch" => Calls::Batch,
                _ => return Err(format!("calls `{calls}` are neither single nor batch").into()),
            },
            run_ms: run_ms.parse()?,
        })
    }
}

impl fmt::Display for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Stream { producers, groups, members, payload, capacity, calls, run_ms } = self;
        let calls = match calls {
            Calls::Single => "single",
            Calls::Batch => "batch",
        };
        write!(f, "{producers} {groups} {members} {} {capacity} {calls} {run_ms}", payload.name())
    }
}

/// A generator of consecutively numbered values.
struct Source<T> {
    /// The number of the next value.
    next: u64,
    batch: Vec<T>,
}

impl<T: Payload> Source<T> {
    /// Generates the next batch into a reused `Vec`, as an application would.
    fn batch(&mut self) -> &mut Vec<T> {
        self.batch.clear();
        self.batch.extend((self.next..self.next + BATCH as u64).map(T::of));
        self.next += BATCH as u64;
        &mut self.batch
    }
}

/// The result of one producer.
struct Sent {
    start: Instant,
    /// The number of the producer's first value.
    first: u64,
    /// Values sent during the measurement.
    timed: u64,
    /// Values sent in total, including the warm-up.
    in_all: u64,
}

impl Sent {
    /// Returns the wrapping sum of the numbers `first..first + in_all`.
    fn numbers(&self) -> u64 {
        let ramp = u128::from(self.in_all) * u128::from(self.in_all.saturating_sub(1)) / 2;
        self.first.wrapping_mul(self.in_all).wrapping_add(ramp as u64)
    }
}

/// The values received by one consumer, or by one group.
struct Seen {
    end: Instant,
    values: u64,
    sum: u64,
    lost: u64,
}

/// Combines the results of a group's members.
impl FromIterator<Seen> for Seen {
    fn from_iter<I: IntoIterator<Item = Seen>>(members: I) -> Self {
        members
            .into_iter()
            .reduce(|a, b| Seen {
                end: a.end.max(b.end),
                values: a.values + b.values,
                sum: a.sum.wrapping_add(b.sum),
                lost: a.lost + b.lost,
            })
            .unwrap_or_else(|| Seen { end: Instant::now(), values: 0, sum: 0, lost: 0 })
    }
}

fn joined<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().unwrap_or_else(|_| Err("a thread panicked".into()))
}

/// Runs `work` and converts a panic into an error. The panic message goes to standard error.
fn or_panicked<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    // Unwind safety does not matter: after a panic the cell has failed and its state is discarded.
    panic::catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err("a thread panicked".into()))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::sync::{Arc, Mutex};

    use super::Stream;
    use crate::figures::RATE;
    use crate::harness::{Calls, Result};
    use crate::memory::PayloadKind;
    use crate::memory::harness::{Consumer, Producer};

    /// A test producer with one channel per group. `keep` can drop or alter each value.
    struct Faulty {
        groups: Vec<mpsc::SyncSender<u64>>,
        keep: fn(u64) -> Option<u64>,
    }

    impl Producer<u64> for Faulty {
        fn send(&mut self, value: u64) -> Result<()> {
            for group in &self.groups {
                if let Some(value) = (self.keep)(value) {
                    group.send(value)?;
                }
            }
            Ok(())
        }
    }

    /// A member of a group that shares a receiver.
    struct Member(Arc<Mutex<mpsc::Receiver<u64>>>);

    impl Consumer<u64> for Member {
        fn receive(&mut self, see: &mut impl FnMut(&u64)) -> Result<bool> {
            let value = self.0.lock().expect("not poisoned").recv();
            Ok(value.inspect(see).is_ok())
        }
    }

    fn run(keep: fn(u64) -> Option<u64>, calls: Calls) -> Result<crate::figures::Figures> {
        let stream =
            Stream { producers: 2, groups: 2, members: 2, payload: PayloadKind::Word, capacity: 16, calls, run_ms: 10 };
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..2).map(|_| mpsc::sync_channel(16)).unzip();
        let producers = (0..2).map(|_| Faulty { groups: senders.clone(), keep }).collect();
        drop(senders);
        let groups = receivers.into_iter().map(|receiver| {
            let receiver = Arc::new(Mutex::new(receiver));
            vec![Member(Arc::clone(&receiver)), Member(receiver)]
        });
        stream.run(producers, groups.collect())
    }

    #[test]
    fn stream_passes_when_every_value_arrives_once() {
        for calls in [Calls::Single, Calls::Batch] {
            let figures = run(Some, calls).expect("a correct channel failed the check");
            assert!(figures.iter().any(|(name, rate)| *name == RATE && *rate > 0.0), "{figures:?}");
        }
    }

    #[test]
    fn stream_fails_when_a_value_is_lost() {
        let error = run(|value| (value != 7).then_some(value), Calls::Single).expect_err("a lost value passed");
        assert!(error.to_string().contains("lost 0 of"), "{error}");
    }

    #[test]
    fn stream_fails_when_a_value_is_altered() {
        let error =
            run(|value| Some(if value == 7 { 8 } else { value }), Calls::Batch).expect_err("an altered value passed");
        assert!(error.to_string().contains("not the ones"), "{error}");
    }

    #[test]
    fn producer_panic_fails_stream_without_deadlock() {
        run(|_| panic!("deliberate test panic"), Calls::Single).expect_err("the cell passed despite a panic");
    }
}

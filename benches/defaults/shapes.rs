//! Memory channels in random shapes, each beside its fastest peer.
//!
//! A shape has a kind of callers, 1 to 32 senders, 1 to 4 receivers, a capacity of 2 to 10,000, a type of value, some work on each
//! side, and up to two busy threads beside it. Each channel runs it three times for 60 ms, and its median counts. `--seed` and
//! `--shapes` choose the shapes, and `HEADWATER_BENCH_SAMPLES` prints each one. Report a seed that you have not tuned to.
//!
//! The peers have no batches to send, so they send such values one by one, and receive what is ready. kanal is left out of
//! `select!`, because a cancelled receive can lose a value.

use std::hint::black_box;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use ::crossfire::mpmc as crossfire;
use headwater::channel;
use tokio::sync::mpsc;

use crate::busy::{beside_busy_threads, compute};
use crate::rounds::{Options, per_second};
use crate::waiting::runtime;

const RUN: Duration = Duration::from_millis(60);
const BATCH: usize = 32;

/// The name and the rate of each channel. Headwater comes first.
type Rates = Vec<(&'static str, f64)>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Threads,
    Tasks,
    ThreadsToTasks,
    TasksToThreads,
    Batches,
    Select,
}

/// Each kind with its description, and the peer that most of its users have today.
const KINDS: [(Kind, &str, &str); 6] = [
    (Kind::Threads, "Threads", "crossbeam"),
    (Kind::Tasks, "Tasks", "tokio"),
    (Kind::ThreadsToTasks, "Threads to tasks", "tokio"),
    (Kind::TasksToThreads, "Tasks to threads", "tokio"),
    (Kind::Batches, "Threads with batches of 32", "crossbeam"),
    (Kind::Select, "Tasks that `select!` over two channels", "tokio"),
];

#[derive(Clone, Copy, Debug)]
struct Shape {
    kind: Kind,
    senders: usize,
    receivers: usize,
    capacity: usize,
    value: &'static str,
    send_work: usize,
    receive_work: usize,
    busy: usize,
}

trait Value: Send + Unpin + 'static {
    fn new(number: u64) -> Self;
}

impl<const N: usize> Value for [u64; N] {
    fn new(number: u64) -> Self {
        [number; N]
    }
}

impl Value for String {
    fn new(_: u64) -> Self {
        "x".repeat(50)
    }
}

impl Shape {
    fn random(kind: Kind, seed: &mut u64) -> Self {
        let mut pick = |choices: &[usize]| {
            *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            choices[(*seed >> 33) as usize % choices.len()]
        };
        Self {
            kind,
            senders: pick(&[1, 1, 2, 3, 4, 8, 32]),
            receivers: pick(&[1, 1, 1, 2, 4]),
            capacity: pick(&[2, 8, 16, 32, 100, 256, 1000, 10_000]),
            value: ["8 B", "32 B", "256 B", "String"][pick(&[0, 1, 2, 3])],
            send_work: pick(&[0, 0, 20, 100, 500]),
            receive_work: pick(&[0, 0, 20, 100, 500]),
            busy: pick(&[0, 0, 0, 1, 2]),
        }
    }

    #[inline(always)]
    fn produce<T: Value>(self, count: &mut u64) -> T {
        compute(self.send_work);
        *count += 1;
        T::new(*count)
    }

    #[inline(always)]
    fn consume<T: Value>(self, value: T, count: &mut u64) {
        black_box(value);
        compute(self.receive_work);
        *count += 1;
    }
}

/// A sender or a receiver, which returns the number of its values.
enum Caller {
    Thread(Box<dyn FnOnce() -> u64 + Send>),
    Task(Pin<Box<dyn Future<Output = u64> + Send>>),
}

/// Runs the callers until `stop` has ended the senders, and returns the values per second.
fn race(senders: Vec<Caller>, receivers: Vec<Caller>, stop: &AtomicBool) -> f64 {
    let (runtime, start) = (&runtime(), Instant::now());
    let spawn = |caller| -> Box<dyn FnOnce() -> Option<u64>> {
        match caller {
            Caller::Thread(work) => {
                let thread = thread::spawn(work);
                Box::new(|| thread.join().ok())
            }
            Caller::Task(work) => {
                let task = runtime.spawn(work);
                Box::new(|| runtime.block_on(task).ok())
            }
        }
    };
    let sides = [receivers, senders].map(|callers| Vec::from_iter(callers.into_iter().map(spawn)));
    thread::sleep(RUN);
    stop.store(true, Relaxed);
    let [received, sent] = sides.map(|joins| joins.into_iter().map(|join| join().expect("a panic")).sum::<u64>());
    assert_eq!(received, sent, "a value was lost");
    per_second(received, start.elapsed())
}

macro_rules! caller {
    (Thread $work:block) => {
        Caller::Thread(Box::new(move || $work))
    };
    (Task $work:block) => {
        Caller::Task(Box::pin(async move $work))
    };
}

/// Returns the rate of one channel. `$create` gives a sender and all receivers. Each sender repeats `$send` until the stop, and each
/// receiver repeats `$receive` until that breaks. Both count their values in `$count`.
macro_rules! rate {
    ($shape:ident, $count:ident, $create:expr, $sending:ident |$sender:ident| $send:expr, $receiving:ident |$receiver:ident| $receive:expr) => {{
        let ((sender, receivers), stop) = ($create, Arc::new(AtomicBool::new(false)));
        let senders = vec![(sender, Arc::clone(&stop)); $shape.senders].into_iter().map(|($sender, stop)| {
            caller!($sending {
                let mut $count = 0;
                while !stop.load(Relaxed) {
                    $send;
                }
                $count
            })
        });
        #[allow(unused_mut, reason = "only some receivers need it")]
        let receivers = receivers.into_iter().map(|mut $receiver| {
            caller!($receiving {
                let mut $count = 0;
                loop {
                    $receive;
                }
                $count
            })
        });
        race(senders.collect(), receivers.collect(), &stop)
    }};
}

/// Returns [`rate!`] for single values. `$send` returns a `Result`, and `$receive` an `Option`.
macro_rules! singles {
    ($shape:ident, $create:expr, $sending:ident |$sender:ident, $value:ident| $send:expr, $receiving:ident |$receiver:ident| $receive:expr) => {
        rate!(
            $shape,
            count,
            $create,
            $sending | $sender | {
                let $value = $shape.produce::<T>(&mut count);
                assert!($send.is_ok(), "closed");
            },
            $receiving
                | $receiver
                | match $receive {
                    Some(value) => $shape.consume::<T>(value, &mut count),
                    None => break,
                }
        )
    };
}

/// Returns the value of a receive from Headwater in a task.
macro_rules! acked {
    ($received:expr) => {
        match $received {
            Ok(received) => received.ack_async().await.ok(),
            Err(_) => None,
        }
    };
}

fn shared<S, R: Clone>(shape: Shape, (sender, receiver): (S, R)) -> (S, Vec<R>) {
    (sender, vec![receiver; shape.receivers])
}

fn alone<S, R>((sender, receiver): (S, R)) -> (S, Vec<R>) {
    (sender, vec![receiver])
}

fn threads<T: Value>(shape: Shape) -> Rates {
    macro_rules! peer {
        ($create:path) => {
            singles!(
                shape,
                shared(shape, $create(shape.capacity)),
                Thread | tx,
                value | tx.send(value),
                Thread | rx | rx.recv().ok()
            )
        };
    }
    let ours = singles!(
        shape,
        shared(shape, channel::bounded::<T>(shape.capacity)),
        Thread | tx,
        value | tx.send(value),
        Thread | rx | rx.recv().ok().and_then(|received| received.ack().ok())
    );
    vec![
        ("Headwater", ours),
        ("crossbeam", peer!(crossbeam_channel::bounded::<T>)),
        ("flume", peer!(flume::bounded::<T>)),
        ("kanal", peer!(kanal::bounded::<T>)),
        ("crossfire", peer!(crossfire::bounded_blocking::<T>)),
    ]
}

fn tasks<T: Value>(shape: Shape) -> Rates {
    macro_rules! run {
        ($create:expr, $send:ident, |$rx:ident| $receive:expr) => {
            singles!(shape, $create, Task | tx, value | tx.$send(value).await, Task | $rx | $receive)
        };
    }
    let capacity = shape.capacity;
    let mut rates = vec![
        (
            "Headwater",
            run!(shared(shape, channel::bounded::<T>(capacity)), send_async, |rx| acked!(rx.recv_async().await)),
        ),
        ("flume", run!(shared(shape, flume::bounded::<T>(capacity)), send_async, |rx| rx.recv_async().await.ok())),
        ("kanal", run!(shared(shape, kanal::bounded_async::<T>(capacity)), send, |rx| rx.recv().await.ok())),
        ("crossfire", run!(shared(shape, crossfire::bounded_async::<T>(capacity)), send, |rx| rx.recv().await.ok())),
    ];
    if shape.receivers == 1 {
        rates.push(("tokio", run!(alone(mpsc::channel::<T>(capacity)), send, |rx| rx.recv().await)));
    }
    rates
}

fn threads_to_tasks<T: Value>(shape: Shape) -> Rates {
    macro_rules! run {
        ($create:expr, $send:ident, |$rx:ident| $receive:expr) => {
            singles!(shape, $create, Thread | tx, value | tx.$send(value), Task | $rx | $receive)
        };
    }
    let capacity = shape.capacity;
    let (sender, receiver) = kanal::bounded::<T>(capacity);
    let mut rates = vec![
        ("Headwater", run!(shared(shape, channel::bounded::<T>(capacity)), send, |rx| acked!(rx.recv_async().await))),
        ("flume", run!(shared(shape, flume::bounded::<T>(capacity)), send, |rx| rx.recv_async().await.ok())),
        ("kanal", run!(shared(shape, (sender, receiver.to_async())), send, |rx| rx.recv().await.ok())),
        (
            "crossfire",
            run!(shared(shape, crossfire::bounded_blocking_async::<T>(capacity)), send, |rx| rx.recv().await.ok()),
        ),
    ];
    if shape.receivers == 1 {
        rates.push(("tokio", run!(alone(mpsc::channel::<T>(capacity)), blocking_send, |rx| rx.recv().await)));
    }
    rates
}

fn tasks_to_threads<T: Value>(shape: Shape) -> Rates {
    macro_rules! run {
        ($create:expr, $send:ident, |$rx:ident| $receive:expr) => {
            singles!(shape, $create, Task | tx, value | tx.$send(value).await, Thread | $rx | $receive)
        };
    }
    let capacity = shape.capacity;
    let (sender, receiver) = kanal::bounded::<T>(capacity);
    let ours = shared(shape, channel::bounded::<T>(capacity));
    let mut rates = vec![
        ("Headwater", run!(ours, send_async, |rx| rx.recv().ok().and_then(|received| received.ack().ok()))),
        ("flume", run!(shared(shape, flume::bounded::<T>(capacity)), send_async, |rx| rx.recv().ok())),
        ("kanal", run!(shared(shape, (sender.to_async(), receiver)), send, |rx| rx.recv().ok())),
        ("crossfire", run!(shared(shape, crossfire::bounded_async_blocking::<T>(capacity)), send, |rx| rx.recv().ok())),
    ];
    if shape.receivers == 1 {
        rates.push(("tokio", run!(alone(mpsc::channel::<T>(capacity)), send, |rx| rx.blocking_recv())));
    }
    rates
}

fn batches<T: Value>(shape: Shape) -> Rates {
    macro_rules! run {
        ($create:path, |$tx:ident, $values:ident| $send:expr, |$rx:ident| $receive:expr) => {
            rate!(
                shape,
                count,
                shared(shape, $create(shape.capacity)),
                Thread | $tx | {
                    let mut $values = Vec::from_iter((0..BATCH).map(|_| shape.produce::<T>(&mut count)));
                    assert!($send, "closed");
                },
                Thread
                    | $rx
                    | match $receive {
                        Some(values) => values.into_iter().for_each(|value| shape.consume::<T>(value, &mut count)),
                        None => break,
                    }
            )
        };
    }
    macro_rules! peer {
        ($create:path $(, $flatten:ident)?) => {
            run!($create, |tx, values| values.drain(..).all(|value| tx.send(value).is_ok()), |rx| rx.recv().ok().map(|first| {
                let mut values = Vec::with_capacity(BATCH);
                values.push(first);
                values.extend(std::iter::from_fn(|| rx.try_recv().ok()$(.$flatten())?).take(BATCH - 1));
                values
            }))
        };
    }
    let ours = run!(channel::bounded::<T>, |tx, values| tx.send_batch(&mut values).is_ok(), |rx| {
        rx.recv_batch(BATCH).ok().and_then(|received| received.ack().ok())
    });
    vec![
        ("Headwater", ours),
        ("crossbeam", peer!(crossbeam_channel::bounded::<T>)),
        ("flume", peer!(flume::bounded::<T>)),
        ("kanal", peer!(kanal::bounded::<T>, flatten)),
        ("crossfire", peer!(crossfire::bounded_blocking::<T>)),
    ]
}

/// Each sender alternates between the two channels.
fn select<T: Value>(shape: Shape) -> Rates {
    macro_rules! run {
        ($create:path, $split:expr, $send:ident, $receive:ident, $some:ident, |$received:ident| $value:expr) => {{
            let [(one_tx, one_rx), (other_tx, other_rx)] = [(); 2].map(|()| $create(shape.capacity));
            rate!(
                shape,
                count,
                $split(([one_tx, other_tx], (one_rx, other_rx))),
                Task | tx | {
                    let value = shape.produce::<T>(&mut count);
                    assert!(tx[count as usize % 2].$send(value).await.is_ok(), "closed");
                },
                Task | rx | {
                    let $received = tokio::select! {
                        $some(received) = rx.0.$receive() => received,
                        $some(received) = rx.1.$receive() => received,
                        else => break,
                    };
                    shape.consume::<T>($value, &mut count);
                }
            )
        }};
    }
    let ours = run!(channel::bounded::<T>, |ends| shared(shape, ends), send_async, recv_async, Ok, |received| {
        received.ack_async().await.expect("ack failed")
    });
    let mut rates = vec![
        ("Headwater", ours),
        ("flume", run!(flume::bounded::<T>, |ends| shared(shape, ends), send_async, recv_async, Ok, |value| value)),
        ("crossfire", run!(crossfire::bounded_async::<T>, |ends| shared(shape, ends), send, recv, Ok, |value| value)),
    ];
    if shape.receivers == 1 {
        rates.push(("tokio", run!(mpsc::channel::<T>, alone, send, recv, Some, |value| value)));
    }
    rates
}

fn run_once<T: Value>(shape: Shape) -> Rates {
    beside_busy_threads(shape.busy, || match shape.kind {
        Kind::Threads => threads::<T>(shape),
        Kind::Tasks => tasks::<T>(shape),
        Kind::ThreadsToTasks => threads_to_tasks::<T>(shape),
        Kind::TasksToThreads => tasks_to_threads::<T>(shape),
        Kind::Batches => batches::<T>(shape),
        Kind::Select => select::<T>(shape),
    })
}

/// Returns Headwater's ratio to each peer, from the fastest peer to the slowest.
fn ratios(shape: Shape) -> Rates {
    let runs = [(); 3].map(|()| match shape.value {
        "8 B" => run_once::<[u64; 1]>(shape),
        "32 B" => run_once::<[u64; 4]>(shape),
        "256 B" => run_once::<[u64; 32]>(shape),
        _ => run_once::<String>(shape),
    });
    let median = |channel: usize| sorted(runs.iter().map(|rates| rates[channel].1))[1];
    let mut ratios = Vec::from_iter((1..runs[0].len()).map(|peer| (runs[0][peer].0, median(0) / median(peer))));
    ratios.sort_by(|one, other| one.1.total_cmp(&other.1));
    if std::env::var_os("HEADWATER_BENCH_SAMPLES").is_some() {
        println!("{ratios:.2?} at {:.1} M/s: {shape:?}", median(0) / 1e6);
    }
    ratios
}

fn sorted(figures: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut figures = Vec::from_iter(figures);
    figures.sort_by(f64::total_cmp);
    figures
}

fn geometric_mean(figures: &[f64]) -> f64 {
    (figures.iter().map(|figure| figure.ln()).sum::<f64>() / figures.len() as f64).exp()
}

/// Prints the ratios for each kind of callers.
pub(crate) fn print(options: &Options) {
    let mut seed = options.number("--seed", 1.0, 1.0) as u64;
    let count = options.number("--shapes", 50.0, 1.0).ceil() as usize;
    println!(
        "\n| {count} random shapes of | The best peer | Worst tenth | Worst | The usual peer |\n|---|--:|--:|--:|---|"
    );
    for (kind, description, usual) in KINDS {
        let shapes = Vec::from_iter((0..count).map(|_| ratios(Shape::random(kind, &mut seed))));
        let to_best = sorted(shapes.iter().map(|ratios| ratios[0].1));
        let to_usual = sorted(shapes.iter().flatten().filter(|(peer, _)| *peer == usual).map(|(_, ratio)| *ratio));
        let (mean, tenth, worst) = (geometric_mean(&to_best), to_best[count / 10], to_best[0]);
        println!("| {description} | {mean:.2} | {tenth:.2} | {worst:.2} | {usual}, {:.2} |", geometric_mean(&to_usual));
    }
}

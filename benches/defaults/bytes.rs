//! The bytes that reach the disk for each byte of a record, for each way of sending, acking and committing.
//!
//! Each way runs in its blocking and its async form, on a new broker. After two seconds at full speed, in which the log
//! grows large enough for the kernel's large folios, it slows to 100 calls a second. Once the log has adapted to that,
//! three seconds are measured, and then one at full speed. Acks and commits work off a backlog, and count the bytes of the
//! records that they finish.
//!
//! The bytes are those that the block device has written, so they include the file system's journal, and the machine must be
//! otherwise idle. Where the device is unknown, as on overlayfs, they are the bytes that the process has made dirty.

use std::fs::File;
use std::future::Future;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use headwater::codec::Bytes;
use headwater::{Acks, AtomicBatch, Broker, Job, JobResult, Producer, Record, Start, StopHandle, Topic};
use tokio::runtime::Runtime;

use crate::log::{open, scratch_dir, value};
use crate::rounds::Options;
use crate::tasks::{connect, fill, queue};
use crate::{VALUE_BYTES, close, scaled};

const PERIOD: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(60);
const BATCH: usize = 10;

/// A way's name, its number of callers, the size of its backlog, the milliseconds in which its log gets a few fsyncs
/// at the slow rate, and the loop of one caller.
type Way = (&'static str, usize, f64, f64, fn(Arc<Run>) -> Pin<Box<dyn Future<Output = Result<()>> + Send>>);

const WAYS: &[Way] = &[
    ("Send", 1, 0.0, 1.5e3, |run| Box::pin(send(run, Acks::Synced))),
    ("Send, 16 callers", 16, 0.0, 1.5e3, |run| Box::pin(send(run, Acks::Synced))),
    ("Send, `Acks::Appended`", 1, 0.0, 22e3, |run| Box::pin(send(run, Acks::Appended))),
    ("Send to a remote broker", 1, 0.0, 1.5e3, |run| Box::pin(send_remote(run))),
    ("Batch of 10", 1, 0.0, 1.5e3, |run| Box::pin(send_batch(run))),
    ("`send_nowait`, then its future", 1, 0.0, 1.5e3, |run| Box::pin(send_nowait(run, false))),
    ("`send_nowait`, then a flush", 1, 0.0, 1.5e3, |run| Box::pin(send_nowait(run, true))),
    ("Send with an expected offset", 1, 0.0, 1.5e3, |run| Box::pin(send_if(run))),
    ("Idempotent send", 1, 0.0, 1.5e3, |run| Box::pin(send_idempotent(run))),
    ("Atomic batch", 1, 0.0, 1.5e3, |run| Box::pin(send_atomic(run))),
    ("Ack", 1, 2e5, 1.5e3, |run| Box::pin(ack(run, false))),
    ("Ack with an output", 1, 2e5, 1.5e3, |run| Box::pin(ack(run, true))),
    ("Ack of 10", 1, 1e6, 1.5e3, |run| Box::pin(ack_all(run))),
    ("Worker, 16 slots", 1, 2e6, 1.5e3, |run| Box::pin(work(run))),
    #[cfg(feature = "channel")]
    ("Channel, `Acks::Appended`, sent and acked", 1, 0.0, 22e3, |run| Box::pin(pass(run))),
    ("Commit", 1, 2e5, 1.5e3, |run| Box::pin(commit(run, false))),
    ("Commit with an output", 1, 2e5, 1.5e3, |run| Box::pin(commit(run, true))),
];

/// What the callers of one measurement share.
struct Run {
    broker: Broker,
    topic: Topic,
    value: Vec<u8>,
    is_async: bool,
    /// The time of the next call, or `None` at full speed.
    next_call: Mutex<Option<Instant>>,
    records: AtomicU64,
    stop: StopHandle,
}

impl Run {
    /// Waits until the next call is due, and counts its `records`. Returns whether the measurement goes on.
    async fn turn(&self, records: usize) -> bool {
        match self.next_due() {
            Some(due) if self.is_async => tokio::time::sleep_until(due.into()).await,
            due => due.into_iter().for_each(sleep_until),
        }
        self.count(records)
    }

    fn next_due(&self) -> Option<Instant> {
        let mut next = self.next_call.lock().expect("a caller panicked");
        next.as_mut().map(|next| std::mem::replace(next, *next + PERIOD))
    }

    fn count(&self, records: usize) -> bool {
        self.records.fetch_add(records as u64, Relaxed);
        !self.stop.is_stopped()
    }

    fn record(&self) -> Record<'_> {
        Record::new(&self.value)
    }

    /// Returns a producer for the output of atomic batches.
    fn output_producer(&self) -> Result<Producer> {
        Ok(self.broker.topic("output").atomic_batches().create()?.producer()?)
    }

    fn output(&self, producer: &mut Producer) -> Result<AtomicBatch> {
        let mut batch = AtomicBatch::new();
        batch.produce(producer, self.record())?;
        Ok(batch)
    }
}

fn sleep_until(due: Instant) {
    thread::sleep(due.saturating_duration_since(Instant::now()));
}

pub(crate) fn print(options: &Options) {
    println!("\n| Disk bytes per record byte | 100/s, blocking | async | Full speed, blocking | async |");
    println!("|---|--:|--:|--:|--:|");
    for &way in WAYS {
        let [[slow, fast], [slow_async, fast_async]] = [false, true].map(|is_async| measure(options, way, is_async));
        println!("| {} | {slow:.1} | {slow_async:.1} | {fast:.1} | {fast_async:.1} |", way.0);
    }
}

/// Returns the disk bytes per record byte at 100 calls a second and at full speed.
fn measure(options: &Options, (_, callers, backlog, settling, call): Way, is_async: bool) -> [f64; 2] {
    let (dir, runtime) = (scratch_dir(), Runtime::new().expect("cannot start tokio"));
    let (broker, topic) = open(dir.path());
    if backlog > 0.0 {
        fill(&topic, scaled(options, backlog).max(50_000));
    }
    let (next_call, records, stop) = (Mutex::default(), AtomicU64::new(0), StopHandle::new());
    let run =
        Arc::new(Run { broker: broker.clone(), topic, value: value(VALUE_BYTES), is_async, next_call, records, stop });
    let wait = |milliseconds| thread::sleep(Duration::from_millis(scaled(options, milliseconds)));
    let bytes_during = |milliseconds| {
        let (bytes, records) = (bytes_written(dir.path()), run.records.load(Relaxed));
        wait(milliseconds);
        let bytes = bytes_written(dir.path()) - bytes;
        bytes as f64 / ((run.records.load(Relaxed) - records) * VALUE_BYTES as u64) as f64
    };
    let figures = thread::scope(|scope| {
        for _ in 0..callers {
            // In its blocking form, a caller's future never waits.
            scope.spawn(|| {
                match call(Arc::clone(&run)) {
                    caller if is_async => runtime.block_on(runtime.spawn(caller)).expect("a task panicked"),
                    caller => runtime.block_on(caller),
                }
                .expect("a call failed")
            });
        }
        wait(2e3);
        *run.next_call.lock().expect("a caller panicked") = Some(Instant::now());
        wait(settling);
        let slow = bytes_during(3e3);
        *run.next_call.lock().expect("a caller panicked") = None;
        let fast = bytes_during(1e3);
        run.stop.stop();
        [slow, fast]
    });
    close(broker, dir);
    figures
}

/// Writes out the file system of `dir`, and returns the number of bytes that its disk has written so far.
fn bytes_written(dir: &Path) -> u64 {
    let file = File::open(dir).expect("cannot open the directory");
    rustix::fs::syncfs(&file).expect("cannot sync the file system");
    let device = file.metadata().expect("no metadata").dev();
    let number =
        |path: &str, at: usize| std::fs::read_to_string(path).ok()?.split_whitespace().nth(at)?.parse::<u64>().ok();
    // The seventh field is the written sectors, and the twelfth word the value of `write_bytes`.
    let sectors =
        number(&format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device)), 6);
    sectors.map(|sectors| sectors * 512).or_else(|| number("/proc/self/io", 11)).expect("no I/O statistics")
}

async fn send(run: Arc<Run>, acks: Acks) -> Result<()> {
    send_with(&run, run.topic.producer_builder().acks(acks).build()?).await
}

async fn send_remote(run: Arc<Run>) -> Result<()> {
    let (_listener, remote) = connect(&run.broker);
    send_with(&run, remote.topic("log").open()?.producer()?).await
}

async fn send_with(run: &Run, mut producer: Producer) -> Result<()> {
    while run.turn(1).await {
        if run.is_async { producer.send_async(run.record()).await } else { producer.produce(run.record()) }?;
    }
    Ok(())
}

async fn send_batch(run: Arc<Run>) -> Result<()> {
    let (mut producer, records) = (run.topic.producer()?, vec![run.record(); BATCH]);
    while run.turn(BATCH).await {
        if run.is_async { producer.send_batch_async(&records).await } else { producer.send_batch(&records) }?;
    }
    Ok(())
}

async fn send_nowait(run: Arc<Run>, flushes: bool) -> Result<()> {
    let mut producer = run.topic.producer()?;
    while run.turn(1).await {
        let sent = producer.produce_nowait(run.record())?;
        match (flushes, run.is_async) {
            (true, true) => producer.flush_async().await?,
            (true, false) => producer.flush()?,
            (false, true) => _ = sent.await?,
            (false, false) => _ = sent.wait()?,
        }
    }
    Ok(())
}

async fn send_if(run: Arc<Run>) -> Result<()> {
    let (mut producer, mut next) = (run.topic.producer()?, 0);
    while run.turn(1).await {
        next = match run.is_async {
            true => producer.send_batch_if_next_offset_async(0, next, &[run.record()]).await?.end,
            false => producer.send_batch_if_next_offset(0, next, &[run.record()])?.end,
        };
    }
    Ok(())
}

async fn send_idempotent(run: Arc<Run>) -> Result<()> {
    let (mut producer, mut next) = (run.topic.producer_builder().build_idempotent("bench")?, 0);
    while run.turn(1).await {
        if run.is_async {
            producer.send_async(next, run.record()).await
        } else {
            producer.produce(next, run.record())
        }?;
        next += 1;
    }
    Ok(())
}

async fn send_atomic(run: Arc<Run>) -> Result<()> {
    let mut producer = run.output_producer()?;
    while run.turn(1).await {
        let batch = run.output(&mut producer)?;
        if run.is_async { batch.send_async().await } else { batch.send() }?;
    }
    Ok(())
}

async fn ack(run: Arc<Run>, has_output: bool) -> Result<()> {
    let (queue, mut producer) = (queue(&run.broker), run.output_producer()?);
    while run.turn(1).await {
        let job = if run.is_async { queue.take_async().await? } else { queue.take(TIMEOUT)?.context("no job")? };
        match (has_output, run.is_async) {
            (true, true) => job.ack_with_async(run.output(&mut producer)?).await?,
            (true, false) => job.ack_with(run.output(&mut producer)?)?,
            (false, true) => job.ack_async().await?,
            (false, false) => job.ack()?,
        }
    }
    Ok(())
}

async fn ack_all(run: Arc<Run>) -> Result<()> {
    let queue = queue(&run.broker);
    while run.turn(BATCH).await {
        match run.is_async {
            true => queue.ack_all_async(queue.take_batch_async(BATCH).await?).await?,
            false => queue.ack_all(queue.take_batch(BATCH, TIMEOUT)?)?,
        }
    }
    Ok(())
}

async fn work(run: Arc<Run>) -> Result<()> {
    let (worker, run) = (queue(&run.broker).worker(Bytes).concurrency(16).until(&run.stop), &*run);
    if run.is_async {
        worker
            .run_async(|_: Job<Vec<u8>>| async move {
                run.turn(1).await;
                JobResult::Ok(())
            })
            .await?;
    } else {
        worker.run(|_: Job<Vec<u8>>| {
            run.next_due().into_iter().for_each(sleep_until);
            run.count(1);
            JobResult::Ok(())
        })?;
    }
    Ok(())
}

#[cfg(feature = "channel")]
async fn pass(run: Arc<Run>) -> Result<()> {
    let (sender, receiver) = run.broker.channel("log", Bytes).acks(Acks::Appended).open()?;
    while run.turn(1).await {
        if run.is_async {
            sender.send_async(run.value.clone()).await?;
            receiver.recv_async().await?.ack_async().await?;
        } else {
            sender.send(run.value.clone())?;
            receiver.recv()?.ack()?;
        }
    }
    Ok(())
}

async fn commit(run: Arc<Run>, has_output: bool) -> Result<()> {
    let mut consumer = run.broker.consumer("bench", Start::Earliest).topics(["log"]).max_poll_records(1).build()?;
    let mut producer = run.output_producer()?;
    while run.turn(1).await {
        let batch =
            if run.is_async { consumer.poll_async().await? } else { consumer.poll(TIMEOUT)?.context("no record")? };
        match (has_output, run.is_async) {
            (true, true) => batch.commit_with_async(run.output(&mut producer)?).await?,
            (true, false) => batch.commit_with(run.output(&mut producer)?)?,
            (false, true) => batch.commit_async().await?,
            (false, false) => batch.commit()?,
        }
    }
    Ok(())
}

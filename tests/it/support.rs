//! Shared test helpers: brokers on real and simulated file systems, consumers, waiting with a deadline, and a gate that
//! blocks a file system operation until the test releases it.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, Instant};

use headwater::fs::Simulated;
use headwater::fs::simulated::{OpKind, Operation};
use headwater::{
    Acks, Broker, BrokerBuilder, Consumer, OwnedRecord, Producer, Start, Topic, TopicName, TopicPartition,
};

#[path = "../../src/tests/waiting.rs"]
pub(crate) mod waiting;

pub(crate) use waiting::until as wait_until;

/// Timeout for events that must happen. It is long enough for a heavily loaded machine.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A duration that never elapses during a test.
pub(crate) const FOREVER: Duration = Duration::from_secs(100_000);
/// The minimum segment size, in bytes.
pub(crate) const SMALL: u64 = 64 << 10;
/// Data directory on the simulated file system.
pub(crate) const DATA: &str = "/data";

/// Returns a broker builder for the simulated file system `fs`.
pub(crate) fn builder_on(fs: &Simulated) -> BrokerBuilder {
    Broker::builder().fs(fs.clone()).data_dir(DATA).min_free_bytes(0)
}

/// Opens a broker on the simulated file system `fs`.
pub(crate) fn open_on(fs: &Simulated) -> Broker {
    builder_on(fs).open().expect("the broker opens")
}

/// Returns a simulated file system without background write-back, so that `crash(0)` loses all unsynced data.
pub(crate) fn simulated_fs() -> Simulated {
    Simulated::new(1).without_write_back()
}

/// Returns a temporary directory that is removed on drop.
pub(crate) fn directory() -> tempfile::TempDir {
    tempfile::tempdir().expect("a directory")
}

/// Opens a broker on a real directory.
pub(crate) fn open_dir(path: &Path) -> Broker {
    Broker::open(path).expect("the broker opens")
}

/// Closes a broker cleanly.
pub(crate) fn close(broker: Broker) {
    broker.close(TEST_TIMEOUT).expect("the broker closes");
}

/// Opens or creates a topic with the minimum segment size.
pub(crate) fn small_topic(broker: &Broker, name: &str) -> Topic {
    broker.topic(name).segment_bytes(SMALL).open_or_create().expect("the topic opens")
}

/// Returns a producer that does not linger, and whose records are acked as soon as they are in the page cache.
pub(crate) fn unsynced_producer(topic: &Topic) -> Producer {
    topic.producer_builder().acks(Acks::Appended).linger(Duration::ZERO).build().expect("a producer")
}

/// Returns a producer that buffers records until the batch is full, or the caller waits or flushes.
pub(crate) fn lingering_producer(topic: &Topic, acks: Acks) -> Producer {
    topic.producer_builder().acks(acks).linger(FOREVER).build().expect("a producer")
}

/// Receives and acks the values that are ready.
pub(crate) fn drain_channel<T>(receiver: &headwater::channel::Receiver<T>) -> anyhow::Result<Vec<T>> {
    std::iter::from_fn(|| receiver.try_recv().transpose()).map(|value| Ok(value?.ack()?)).collect()
}

pub(crate) fn partition_of(topic: &str, partition: u32) -> TopicPartition {
    TopicPartition { topic: TopicName::new(topic).expect("a good name"), partition }
}

/// Returns a consumer without a group that reads the topic from the start.
pub(crate) fn reader(topic: &Topic) -> Consumer {
    topic.consumer(Start::Earliest).build().expect("a consumer")
}

/// Partition, offset and value of a record that was read.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ReadRecord {
    pub(crate) partition: u32,
    pub(crate) offset: u64,
    pub(crate) value: String,
}

/// Returns the records that the consumer can read without waiting.
pub(crate) fn drain(consumer: &mut Consumer) -> Vec<ReadRecord> {
    let mut read = Vec::new();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        read.extend(batch.iter().map(|record| ReadRecord {
            partition: record.partition(),
            offset: record.offset(),
            value: String::from_utf8_lossy(record.value()).into_owned(),
        }));
        batch.mark_processed();
    }
    read
}

/// Returns all values of a topic, ordered by partition and offset.
pub(crate) fn values(topic: &Topic) -> Vec<String> {
    let mut read = drain(&mut reader(topic));
    read.sort();
    read.into_iter().map(|record| record.value).collect()
}

/// Returns owned copies of all records of a topic, in poll order.
pub(crate) fn records(topic: &Topic) -> Vec<OwnedRecord> {
    let mut consumer = reader(topic);
    let mut read = Vec::new();
    while let Some(batch) = consumer.poll(Duration::ZERO).expect("a poll") {
        read.extend(batch.iter().map(|record| record.to_owned_record()));
    }
    read
}

/// Returns `v<number>` for each number.
pub(crate) fn numbered(numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("v{number}")).collect()
}

/// Joins a thread and propagates its panic. Panics with `what` if the thread does not finish within `TEST_TIMEOUT`.
#[track_caller]
pub(crate) fn join_thread<T>(what: &str, thread: JoinHandle<T>) -> T {
    wait_until(what, || thread.is_finished());
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Joins a thread like [`join_thread`], but restarts the timeout whenever `progress` changes. On a busy machine each hand-over
/// between two threads can cost a time slice, so thousands of them fit into no fixed time.
#[track_caller]
pub(crate) fn join_progressing<T>(what: &str, thread: JoinHandle<T>, progress: impl Fn() -> u64) -> T {
    while !thread.is_finished() {
        let before = progress();
        wait_until(what, || {
            // Constant polling would take a core from the threads that race.
            thread::sleep(Duration::from_millis(1));
            thread.is_finished() || progress() != before
        });
    }
    join_thread(what, thread)
}

/// Runs a future on this thread, which sleeps until it is woken.
#[track_caller]
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        assert!(Instant::now() < deadline, "a future was not woken");
        thread::park_timeout(TEST_TIMEOUT);
    }
}

/// A waker that counts how often it is woken.
#[derive(Default)]
pub(crate) struct CountingWaker(AtomicUsize);

impl CountingWaker {
    pub(crate) fn times(&self) -> usize {
        self.0.load(Ordering::SeqCst)
    }
}

impl Wake for CountingWaker {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

/// Blocks one kind of operation on a simulated file system until the gate is opened or dropped.
pub(crate) struct Gate(Arc<(Mutex<GateState>, Condvar)>);

#[derive(Default)]
struct GateState {
    is_open: bool,
    waiting: usize,
}

impl Gate {
    /// Blocks all further operations of `kind` on paths for which `is_meant` returns true.
    pub(crate) fn hold(fs: &Simulated, kind: OpKind, is_meant: impl Fn(&Path) -> bool + Send + Sync + 'static) -> Self {
        let held: Arc<(Mutex<GateState>, Condvar)> = Arc::default();
        let theirs = Arc::clone(&held);
        fs.on_operation(move |_, operation: Operation<'_>| {
            if operation.kind != kind || !is_meant(operation.path) {
                return;
            }
            let (state, changed) = &*theirs;
            let mut state = state.lock().expect("not poisoned");
            state.waiting += 1;
            while !state.is_open {
                state = changed.wait(state).expect("not poisoned");
            }
            state.waiting -= 1;
        });
        Self(held)
    }

    /// Waits until at least one operation is blocked at the gate.
    pub(crate) fn wait_until_blocked(&self) {
        wait_until("an operation blocks at the gate", || self.0.0.lock().expect("not poisoned").waiting > 0);
    }

    /// Releases the blocked operations, and lets all later ones pass.
    pub(crate) fn open(&self) {
        self.0.0.lock().expect("not poisoned").is_open = true;
        self.0.1.notify_all();
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        self.open();
    }
}

/// Returns the files of partition 0 whose names end with `ending`, sorted by name.
pub(crate) fn files(fs: &Simulated, topic: &Topic, ending: &str) -> Vec<PathBuf> {
    let dir = Path::new(DATA).join("topics").join(format!("{}-0", topic.id()));
    let is_meant = |path: &PathBuf| path.starts_with(&dir) && path.to_string_lossy().ends_with(ending);
    fs.files().into_iter().filter(is_meant).collect()
}

/// Returns the segment files of partition 0 in offset order, without preallocated ones.
pub(crate) fn segments(fs: &Simulated, topic: &Topic) -> Vec<PathBuf> {
    let is_segment = |path: &PathBuf| !path.to_string_lossy().contains("spare-");
    files(fs, topic, ".log").into_iter().filter(is_segment).collect()
}

/// Returns a command that runs this test program. The kernel does not start an emulator for it, so `.ci/cross` names that.
pub(crate) fn this_program() -> std::process::Command {
    let program = std::env::current_exe().expect("this test program");
    let mut words = std::env::var_os("HEADWATER_EMULATOR").filter(|_| cfg!(unix)).into_iter().chain([program.into()]);
    let mut command = std::process::Command::new(words.next().expect("a program"));
    command.args(words);
    command
}

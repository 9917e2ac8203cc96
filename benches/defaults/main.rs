//! The speed of the code that users write first: default settings and records of 100 B, each beside a baseline.
//!
//! ```text
//! cargo bench --manifest-path benches/defaults/Cargo.toml [-- ROW... --rounds N --scale X]
//! ```
//! Each round measures both sides, which take turns to go first, and a ratio compares the two sides of one round. The
//! modules describe their rows. `--scale` multiplies the amount of work. Files are created under `HEADWATER_BENCH_DIR` or
//! Cargo's target directory, which must not be a tmpfs. The benchmark needs Linux, and the row `java` a JDK.
//!
//! `beside-release` compares rows with a release. It uses `--list`, which prints the rows that have a rate or a latency, and
//! `HEADWATER_BENCH_SAMPLES`, which adds the unrounded figures of each round.

use std::time::Duration;

use headwater::Broker;
use tempfile::TempDir;

#[cfg(feature = "memory-first")]
use crate::buffer_lines::Load;
#[cfg(feature = "unbounded")]
use crate::buffer_lines::Shape;
#[cfg(feature = "channel")]
use crate::channel::CAPACITY;
use crate::neighbour::Stream;
use crate::rounds::{Options, remove, spread};

mod append;
#[cfg(feature = "channel")]
mod buffer;
#[cfg(feature = "unbounded")]
mod buffer_batches;
#[cfg(feature = "unbounded")]
mod buffer_lines;
#[cfg(feature = "memory-first")]
mod buffer_memory;
#[cfg(feature = "unbounded")]
mod buffer_remote;
#[cfg(feature = "unbounded")]
mod busy;
mod bytes;
#[cfg(feature = "channel")]
#[cfg_attr(not(feature = "unbounded"), allow(unused_imports))]
mod channel;
#[cfg_attr(not(feature = "unbounded"), allow(dead_code))]
mod channel_peers;
mod cold;
mod daemon;
#[path = "../common/fill.rs"]
mod fill;
mod group;
mod idle;
mod java;
#[path = "../common/log.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod log;
mod neighbour;
mod pipeline;
mod replay;
#[path = "../common/rounds.rs"]
#[allow(dead_code, reason = "this benchmark uses only part of the shared module")]
mod rounds;
#[cfg(feature = "unbounded")]
mod shapes;
mod synced;
mod tasks;
mod threads;
#[cfg_attr(not(feature = "channel"), allow(dead_code))]
mod waiting;

const VALUE_BYTES: usize = 100;

/// Headwater's figure and the baseline's, for each round.
type Rounds = Vec<(f64, f64)>;

/// A row's name, its work and baseline, the unit of its figures, and the function that measures it.
type Row = (&'static str, &'static str, &'static str, &'static str, fn(&Options) -> Rounds);

const MAPPED: &str = "a mapped file with CRC-32C";
const DISK: &str = "the disk's fastest synced write";
const LEAST: &str = "the least code";
#[cfg(feature = "unbounded")]
const MPMC: &str = "disk-mpmc";
#[cfg(feature = "unbounded")]
const COMMITS: &str = "a consumer that commits";
#[cfg(feature = "memory-first")]
const APPENDED: &str = "the channel with `Acks::Appended`";
const CHANNELS: &str = "the fastest of four channels";
#[cfg(feature = "unbounded")]
const UNBOUNDED: &str = "the fastest of five channels";
#[cfg(feature = "unbounded")]
const STD: &str = "std's channel";

const ROWS: &[Row] = &[
    ("loop", "Poll a backlog, read every byte, commit", MAPPED, "M/s", replay::with_commits),
    ("pipeline", "`send_nowait`, fsync, consume and commit", "`write` and one fsync", "M/s", pipeline::compare),
    ("append", "Single sends to the page cache", "khata-rs with checksums", "M/s", |options| {
        append::compare(options, None)
    }),
    ("append-keys", "The same with keys", "khata-rs with checksums", "M/s", |options| {
        append::compare(options, Some(b"key-0123"))
    }),
    ("singles", "Replay of single sends", MAPPED, "M/s", replay::singles),
    ("batches", "Replay of batches", MAPPED, "M/s", replay::batches),
    ("cold", "Replay of 1 KiB records from the disk", "`read` of the files", "M/s", |options| {
        cold::compare(options, 1)
    }),
    ("cold64", "The same, 64 partitions", "`read` of the files", "M/s", |options| cold::compare(options, 64)),
    ("sync1", "Fsynced sends, 1 thread", DISK, "k/s", |options| synced::sends(options, 1)),
    ("sync16", "Fsynced sends, 16 threads", DISK, "k/s", |options| synced::sends(options, 16)),
    ("spread", "Fsynced sends, 16 threads on 64 partitions", DISK, "k/s", synced::spread),
    ("tasks", "Fsynced sends, 64 tasks", DISK, "k/s", tasks::sends),
    ("remote", "Fsynced sends to a remote broker, 64 tasks", DISK, "k/s", tasks::remote),
    ("worker", "Async typed worker, 64 slots, a backlog", DISK, "k/s", tasks::worker),
    ("jobs", "Jobs, 4 senders and 4 workers", DISK, "k/s", synced::jobs),
    ("keyed", "Fsynced keyed batches, 64 partitions", DISK, "k/s", synced::keyed),
    ("neighbour", "1/p99 beside single sends", LEAST, "/s", |it| neighbour::compare(it, Stream::Singles)),
    ("neighbour-batches", "1/p99 beside batches", LEAST, "/s", |it| neighbour::compare(it, Stream::Batches)),
    ("neighbour-retention", "1/p99 beside retention", LEAST, "/s", |it| neighbour::compare(it, Stream::Retention)),
    ("neighbour-synced", "1/p99 beside fsynced batches", LEAST, "/s", |it| neighbour::compare(it, Stream::Synced)),
    ("java", "Java producer, `acks=all`", "`acks=1`", "MB/s", java::compare),
    ("latency", "Median latency to a blocking reader at 20,000/s", CHANNELS, "µs", threads::latency),
    ("memory", "Memory topic, 1 to 1", "rtrb, spinning", "M/s", threads::memory),
    ("group", "Memory topic, 2 producers to 2 members of a group", CHANNELS, "M/s", group::compare),
    ("idle1000", "A value each millisecond to 1,000 tasks", "tokio's broadcast", "k/CPU s", waiting::idle_tasks),
    #[cfg(feature = "channel")]
    ("channel11", "Channel, 1 thread to 1", CHANNELS, "M/s", |it| channel::threads::<4>(it, 1, 1, CAPACITY)),
    #[cfg(feature = "channel")]
    ("channel41", "Channel, 4 threads to 1", CHANNELS, "M/s", |it| channel::threads::<4>(it, 4, 1, CAPACITY)),
    #[cfg(feature = "channel")]
    ("channel44", "Channel, 4 threads to 4", CHANNELS, "M/s", |it| channel::threads::<4>(it, 4, 4, CAPACITY)),
    #[cfg(feature = "channel")]
    ("channel-tight", "Channel, 4 threads to 4, capacity 1", CHANNELS, "M/s", |it| channel::threads::<4>(it, 4, 4, 1)),
    #[cfg(feature = "channel")]
    ("channel-small", "Channel, 2 threads to 2, 8 B, capacity 100", CHANNELS, "M/s", |it| {
        channel::threads::<1>(it, 2, 2, 100)
    }),
    #[cfg(feature = "channel")]
    ("channel-large", "Channel, 16 threads to 2, 256 B, capacity 10,000", CHANNELS, "M/s", |it| {
        channel::threads::<32>(it, 16, 2, 10_000)
    }),
    #[cfg(feature = "channel")]
    ("channel-reply", "Channel, a request and its reply", CHANNELS, "M/s", channel::replies),
    #[cfg(feature = "channel")]
    ("channel-alone", "Channel, send and receive on one thread", CHANNELS, "M/s", channel::alone),
    #[cfg(feature = "channel")]
    ("channel-tasks", "Channel, 4 tasks to 1", CHANNELS, "M/s", |it| channel::tasks(it, 4, CAPACITY)),
    #[cfg(feature = "channel")]
    ("channel-tasks2000", "Channel, 2,000 tasks to 1", CHANNELS, "M/s", |it| channel::tasks(it, 2000, CAPACITY)),
    #[cfg(feature = "channel")]
    ("channel-crowd", "Channel, 100 tasks to 1, capacity 8", CHANNELS, "M/s", |it| channel::tasks(it, 100, 8)),
    #[cfg(feature = "channel")]
    ("channel-actors", "Channel, a circle of 1,000 actors", CHANNELS, "M/s", channel::actors),
    #[cfg(feature = "channel")]
    ("channel-create", "Channel, create, use once and drop", CHANNELS, "M/s", channel::creation),
    #[cfg(feature = "channel")]
    ("channel-mailboxes", "Channel, mailboxes of 16", CHANNELS, "per MB", channel::mailboxes),
    #[cfg(feature = "unbounded")]
    ("channel-unbounded11", "Unbounded channel, 1 thread to 1", UNBOUNDED, "M/s", |it| channel::unbounded(it, 1)),
    #[cfg(feature = "unbounded")]
    ("channel-unbounded", "Unbounded channel, 4 threads to 1", UNBOUNDED, "M/s", |it| channel::unbounded(it, 4)),
    #[cfg(feature = "unbounded")]
    ("busy-channel", "A request and its reply beside busy threads", STD, "k/s", busy::memory_channel),
    #[cfg(feature = "unbounded")]
    ("busy-topic", "The same through topics", STD, "k/s", busy::topic),
    #[cfg(feature = "unbounded")]
    ("busy-buffer", "The same through durable channels", STD, "k/s", busy::durable_channel),
    #[cfg(feature = "channel")]
    ("channel-idle", "Channel, a value each millisecond to one of 32 threads", CHANNELS, "k/CPU s", channel::idle),
    #[cfg(feature = "channel")]
    ("buffer", "Durable channel, 4 to 4", "a producer and a queue", "k/s", buffer::durable),
    #[cfg(feature = "unbounded")]
    ("buffer-live", "Durable channel, 1 thread to 1", MPMC, "k/s", |it| buffer_lines::threads(it, Shape::Live, 1, 1)),
    #[cfg(feature = "unbounded")]
    ("buffer-paced", "The same, at most 512 under way", MPMC, "k/s", |it| {
        buffer_lines::threads(it, Shape::Paced, 1, 1)
    }),
    #[cfg(feature = "unbounded")]
    ("buffer-backlog", "The same, all sent first", MPMC, "k/s", |it| buffer_lines::threads(it, Shape::Backlog, 1, 1)),
    #[cfg(feature = "unbounded")]
    ("buffer-each", "Only draining that backlog", MPMC, "k/s", |it| buffer_lines::threads(it, Shape::Drain, 1, 1)),
    #[cfg(feature = "unbounded")]
    ("buffer-background", "Draining with fsyncs in the background", MPMC, "k/s", buffer_lines::background),
    #[cfg(feature = "unbounded")]
    ("buffer-senders", "Durable channel, 4 threads to 1", MPMC, "k/s", |it| {
        buffer_lines::threads(it, Shape::Live, 4, 1)
    }),
    #[cfg(feature = "unbounded")]
    ("buffer-clones", "Durable channel, 1 thread to 4", MPMC, "k/s", |it| buffer_lines::threads(it, Shape::Live, 1, 4)),
    #[cfg(feature = "unbounded")]
    ("buffer-serde", "Durable channel, 1 thread to 1, postcard", MPMC, "k/s", buffer_lines::serde),
    #[cfg(feature = "unbounded")]
    ("buffer-tasks", "Durable channel, 1 task to 1", MPMC, "k/s", buffer_lines::tasks),
    #[cfg(feature = "memory-first")]
    ("first-paced", "Memory first, at most 512 under way", "hopper", "k/s", |it| {
        buffer_memory::keeping_up(it, Load::on_channel)
    }),
    #[cfg(feature = "memory-first")]
    ("first-tasks", "The same with tasks", "hopper", "k/s", |it| buffer_memory::keeping_up(it, Load::on_tasks)),
    #[cfg(feature = "memory-first")]
    ("first-backlog", "Memory first, all sent first", APPENDED, "k/s", |it| {
        buffer_memory::backlog(it, Load::on_channel)
    }),
    #[cfg(feature = "memory-first")]
    ("first-backlog-tasks", "The same with tasks", APPENDED, "k/s", |it| buffer_memory::backlog(it, Load::on_tasks)),
    #[cfg(feature = "unbounded")]
    ("buffer-link", "Remote channel, single values, 30 ms", "one per round trip", "k/s", buffer_remote::slow_link),
    #[cfg(feature = "unbounded")]
    ("jobs-batches", "A backlog of jobs in batches of 1,000", COMMITS, "k/s", |it| buffer_batches::jobs(it, false)),
    #[cfg(feature = "unbounded")]
    ("jobs-remote", "The same from a remote broker", COMMITS, "k/s", |it| buffer_batches::jobs(it, true)),
    #[cfg(feature = "unbounded")]
    ("jobs-partitions", "Single jobs from 256 partitions", "one partition", "k/s", buffer_batches::partitions),
    #[cfg(feature = "unbounded")]
    ("buffer-drain", "Durable channel, a backlog in batches", COMMITS, "k/s", buffer_batches::drain),
    #[cfg(feature = "unbounded")]
    ("buffer-owned", "The same backlog", "a consumer that copies each value", "k/s", buffer_batches::drain_owned),
    #[cfg(feature = "unbounded")]
    ("buffer-send", "Durable channel, sending batches of 100", "a producer", "k/s", buffer_batches::send),
    #[cfg(feature = "unbounded")]
    ("buffer-remote", "Remote channel, batches both ways", "a producer and a consumer", "k/s", buffer_batches::remote),
    ("cluster", "Fsynced batches of 100, three nodes", "one standalone broker", "k/s", daemon::cluster),
    ("tail", "Tailing a file into a topic", "copying the file, with one fsync", "M/s", daemon::tail),
];

fn main() {
    if std::env::var_os(idle::CHILD).is_some() {
        return idle::print();
    }
    let names = Vec::from_iter(ROWS.iter().map(|row| row.0));
    if std::env::args().any(|word| word == "--list") {
        return println!("{}", names.join("\n"));
    }
    let tables = ["shapes", "bytes", "held", "first-costs", "idle"];
    let options = Options::parse(&[&names[..], &tables].concat(), &["--scale", "--seed", "--shapes"]);
    println!("| Row | Work | Headwater | Against | Baseline | Ratio |\n|---|---|--:|---|--:|--:|");
    for (name, work, against, unit, measure) in ROWS.iter().filter(|row| options.wants(row.0)) {
        let rounds = measure(&options);
        if std::env::var_os("HEADWATER_BENCH_SAMPLES").is_some() {
            rounds.iter().for_each(|(ours, theirs)| println!("sample {ours} {theirs} {unit}"));
        }
        let ours = spread(1, rounds.iter().map(|round| round.0));
        let theirs = spread(1, rounds.iter().map(|round| round.1));
        let ratio = spread(2, rounds.iter().map(|round| round.0 / round.1));
        println!("| `{name}` | {work} | {ours} {unit} | {against} | {theirs} {unit} | {ratio} |");
    }
    #[cfg(feature = "unbounded")]
    if options.wants("shapes") {
        shapes::print(&options);
    }
    if options.wants("bytes") {
        bytes::print(&options);
    }
    #[cfg(feature = "unbounded")]
    if options.wants("held") {
        buffer_remote::print_held(&options);
    }
    #[cfg(feature = "memory-first")]
    if options.wants("first-costs") {
        buffer_memory::print_costs(&options);
    }
    if options.wants("idle") {
        idle::print_from_child();
    }
}

/// Returns `amount` multiplied by `--scale`, and at least 1.
fn scaled(options: &Options, amount: f64) -> u64 {
    (amount * options.number("--scale", 1.0, 0.001)).ceil() as u64
}

/// Closes a broker and deletes its directory.
fn close(broker: Broker, dir: TempDir) {
    broker.close(Duration::from_secs(600)).expect("cannot close the broker");
    remove(dir);
}

//! Cluster nodes are killed while producers write in transactions. A `read_committed` consumer must see each
//! transaction completely or not at all, no matter when it reads.
//!
//! - `HEADWATER_SEED`: seed for the producers' actions and the kills. The outcome also depends on timing.
//! - `HEADWATER_TRANSACTIONS_SECONDS`: duration of the test.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::client::{METADATA, metadata_v4};
use crate::cluster::ask;
use crate::daemon::Daemon;
use crate::random::{Random, show_seed};
use crate::size::setting;
use crate::support::{directory, join_thread, wait_until};
use crate::transactions::{Reader, TransactionalProducer, coordinator, leader};

const TOPICS: [&str; 4] = ["a", "b", "c", "d"];
const PRODUCERS: u32 = 3;
/// The transaction timeout, after which the coordinator aborts an open transaction.
const TIMEOUT: Duration = Duration::from_secs(4);

/// The outcome of a transaction, as its producer knows it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Committed,
    /// Aborted, or abandoned without EndTxn.
    Dropped,
    /// EndTxn returned an error, but an earlier attempt may have taken effect.
    Unknown,
}

#[derive(Debug)]
struct Transaction {
    /// The topic and the value of each record, in send order.
    numbers: Vec<(&'static str, u32)>,
    outcome: Outcome,
}

/// Creates a temporary directory, in RAM if possible. This test cuts no power, and runs more transactions without disk
/// waits.
fn memory() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").unwrap_or_else(|_| directory())
}

/// A daemon that can be killed and restarted with the same arguments.
struct Process {
    arguments: Vec<String>,
    daemon: Option<Daemon>,
}

impl Process {
    fn start(&mut self) {
        let arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        let mut daemon = Daemon::start(&arguments);
        daemon.address();
        self.daemon = Some(daemon);
    }
}

/// Starts three nodes. Returns their processes and their Kafka addresses.
fn start(dir: &Path) -> (Vec<Process>, Vec<SocketAddr>) {
    let peers = crate::ports::addresses(3);
    let ports =
        Vec::from_iter(crate::ports::addresses(3).iter().map(|it| it.parse::<SocketAddr>().expect("an address")));
    let process = |at: usize| {
        let (name, port) = (["x", "y", "z"][at], ports[at].to_string());
        let data = dir.join(name).display().to_string();
        let seeds = peers.join(",");
        let serve = ["serve", "--dir", &data, "--listen", &port, "--node", name, "--cluster", &peers[at]];
        let arguments = [&serve[..], &["--seeds", &seeds, "--cluster-insecure"]].concat();
        let mut process = Process { arguments: arguments.into_iter().map(str::to_owned).collect(), daemon: None };
        process.start();
        process
    };
    ((0..3).map(process).collect(), ports)
}

/// Runs transactions until `is_over` is set, and one has been committed and one dropped, which takes long on a busy machine.
/// Each value encodes its producer, its transaction and its position in it.
fn load(nodes: &[SocketAddr], by: u32, mut random: Random, is_over: &AtomicBool) -> Vec<Transaction> {
    let mut loader = TransactionalProducer::new(nodes, &format!("loader-{by}"), TIMEOUT);
    let mut transactions = Vec::new();
    let has = |transactions: &[Transaction], outcome| transactions.iter().any(|it| it.outcome == outcome);
    // Relaxed: the flag only requests a stop and publishes no data.
    while !is_over.load(Ordering::Relaxed)
        || !has(&transactions, Outcome::Committed)
        || !has(&transactions, Outcome::Dropped)
    {
        let first = by << 24 | (transactions.len() as u32) << 4;
        let count = 2 + random.below(4) as u32;
        let numbers: Vec<_> = (first..first + count).map(|number| (random.pick(&TOPICS), number)).collect();
        let fate = run(&mut loader, &numbers, &mut random);
        transactions.push(Transaction { numbers, outcome: fate });
    }
    transactions
}

fn run(loader: &mut TransactionalProducer, numbers: &[(&'static str, u32)], random: &mut Random) -> Outcome {
    let topics: BTreeSet<_> = numbers.iter().map(|(topic, _)| *topic).collect();
    let is_open = topics.iter().all(|topic| loader.add(topic) == 0);
    if !is_open || !numbers.iter().all(|(topic, number)| loader.send(topic, *number) == 0) {
        // The transaction has timed out.
        loader.init_producer_id();
        return Outcome::Dropped;
    }
    match random.below(8) {
        // The producer restarts with a new epoch while a record is in flight. The record may arrive before or after the
        // abort.
        0 | 1 => {
            let mut late = loader.clone();
            let (topic, number) = (numbers[0].0, numbers[0].1 + 15);
            let held_up = Duration::from_millis(random.below(400));
            let sending = thread::spawn(move || {
                thread::sleep(held_up);
                late.send(topic, number)
            });
            loader.init_producer_id();
            join_thread("the delayed send to finish", sending);
            Outcome::Dropped
        }
        // Abandon the transaction, so that the coordinator must abort it after the timeout.
        2 => {
            let (nodes, name) = (loader.nodes.clone(), format!("heir-{}", numbers[0].1));
            *loader = TransactionalProducer::new(&nodes, &name, TIMEOUT);
            Outcome::Dropped
        }
        3 | 4 if loader.end(false) == 0 => Outcome::Dropped,
        _ if loader.end(true) == 0 => Outcome::Committed,
        _ => {
            loader.init_producer_id();
            Outcome::Unknown
        }
    }
}

#[test]
fn transactions_stay_atomic_while_nodes_are_killed() {
    let seed = setting("HEADWATER_SEED").unwrap_or_else(|| u64::from(std::process::id()));
    let lasts = Duration::from_secs(setting("HEADWATER_TRANSACTIONS_SECONDS").unwrap_or(12));
    show_seed(&format!("HEADWATER_SEED={seed} HEADWATER_TRANSACTIONS_SECONDS={}", lasts.as_secs()));
    let mut random = Random::new(seed);
    let dir = memory();
    let (mut processes, nodes) = start(dir.path());
    for topic in TOPICS {
        wait_until("the topic to be created", || {
            let made = ask(nodes[0], METADATA, 4, &metadata_v4(&[topic], true));
            made.is_ok() && crate::cluster::Metadata::ask_of(nodes[0], topic).is_ok_and(|known| known.leader.is_some())
        });
    }

    let (is_over, is_read) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let loaders: Vec<_> = (1..=PRODUCERS)
        .map(|by| {
            let (nodes, random, is_over) = (nodes.clone(), Random::new(random.next()), Arc::clone(&is_over));
            thread::spawn(move || load(&nodes, by, random, &is_over))
        })
        .collect();
    let readers = TOPICS.map(|topic| {
        let (mut reader, is_read) = (Reader::new(&nodes, topic), Arc::clone(&is_read));
        thread::spawn(move || {
            // Relaxed: the flag only requests a stop and publishes no data.
            while !is_read.load(Ordering::Relaxed) {
                reader.read();
            }
            wait_until("all transactions to end", || reader.read());
            reader.numbers
        })
    });

    let (since, mut kills) = (Instant::now(), 0);
    while since.elapsed() < lasts {
        thread::sleep(Duration::from_millis(1000 + random.below(3000)));
        let target = match random.below(3) {
            0 => coordinator(&nodes),
            1 => leader(&nodes, random.pick(&TOPICS)),
            _ => random.pick(&nodes),
        };
        let process =
            &mut processes[nodes.iter().position(|node| *node == target).expect("the target is one of the nodes")];
        // Dropping the daemon sends SIGKILL.
        drop(process.daemon.take());
        kills += 1;
        thread::sleep(Duration::from_millis(random.below(2000)));
        process.start();
    }
    is_over.store(true, Ordering::Relaxed);
    let transactions: Vec<_> =
        loaders.into_iter().flat_map(|loader| join_thread("a producer to finish", loader)).collect();
    is_read.store(true, Ordering::Relaxed);
    let seen = readers.map(|reader| join_thread("a reader to finish", reader));

    let of = |fate| transactions.iter().filter(|transaction| transaction.outcome == fate).count();
    println!(
        "{kills} nodes killed; {} transactions committed, {} dropped, {} unknown",
        of(Outcome::Committed),
        of(Outcome::Dropped),
        of(Outcome::Unknown),
    );
    let mut places = BTreeMap::new();
    for (topic, numbers) in TOPICS.into_iter().zip(&seen) {
        let mut again = Reader::new(&nodes, topic);
        wait_until("the second read to finish", || again.read());
        assert_eq!(again.numbers, *numbers, "a later reader of {topic} got different records");
        let mut last = BTreeMap::new();
        for number in numbers {
            let before = last.insert(number >> 24, *number);
            assert!(before < Some(*number), "{topic} has {number:x} after {before:x?}");
            places.insert(*number, topic);
        }
    }
    for Transaction { numbers, outcome: fate } in &transactions {
        let there: Vec<_> = numbers.iter().filter(|(topic, number)| places.remove(number) == Some(*topic)).collect();
        let is_right = match fate {
            Outcome::Committed => there.len() == numbers.len(),
            Outcome::Dropped => there.is_empty(),
            Outcome::Unknown => there.is_empty() || there.len() == numbers.len(),
        };
        assert!(is_right, "the transaction {numbers:x?} is {fate:?}, but the readers got {there:x?}");
    }
    assert!(places.is_empty(), "the readers got uncommitted records {places:x?}");
    assert!(of(Outcome::Committed) > 0 && of(Outcome::Dropped) > 0 && kills > 0);
}

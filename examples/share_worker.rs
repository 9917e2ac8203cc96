//! One queue for in-process workers and for Kafka share consumers in any language.
//!
//! ```text
//! cargo run --features network --example share_worker -- --dir data --listen 127.0.0.1:9092
//! seq 1000 | kcat -b 127.0.0.1:9092 -P -t jobs
//! ```
//! The program is a broker with a Kafka listener, and a worker of the queue `workers` on the topic `jobs`. A
//! `KafkaShareConsumer` with `group.id=workers` that subscribes to `jobs` takes jobs from the same queue. If a worker of
//! either kind dies, the others get the jobs that it held.
//!
//! It prints `listening ADDR` once clients can connect, then `done JOB` for each job, and runs until SIGTERM or SIGINT.
//! With `--node`, it is a node of a cluster without TLS, whose other nodes can be `headwater serve`.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "examples print their results")]

use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use headwater::{Broker, ClusterConfig, Result};

const USAGE: &str = "usage: share_worker --dir DIR --listen ADDR [--node NAME --cluster ADDR --seeds ADDR,ADDR,...]";
/// A job that is not acked within this time goes to another worker.
const VISIBILITY: Duration = Duration::from_secs(15);
/// Simulated duration of a job.
const WORK: Duration = Duration::from_millis(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

struct Options {
    dir: String,
    listen: String,
    cluster: Option<ClusterConfig>,
}

impl Options {
    fn parse(mut words: impl Iterator<Item = String>) -> Option<Self> {
        let (mut dir, mut listen, mut node, mut address, mut seeds) = (None, None, None, None, None);
        while let Some(word) = words.next() {
            let option = match &*word {
                "--dir" => &mut dir,
                "--listen" => &mut listen,
                "--node" => &mut node,
                "--cluster" => &mut address,
                "--seeds" => &mut seeds,
                _ => return None,
            };
            *option = Some(words.next()?);
        }
        let cluster = match (node, address, seeds) {
            (None, None, None) => None,
            (Some(node), Some(address), Some(seeds)) => {
                Some(ClusterConfig::new(node, address).seeds(seeds.split(',')).insecure())
            }
            _ => return None,
        };
        Some(Self { dir: dir?, listen: listen?, cluster })
    }
}

fn main() -> ExitCode {
    let Some(options) = Options::parse(std::env::args().skip(1)) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    match run(options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("share_worker: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: Options) -> Result<()> {
    let (stop, stopped) = mpsc::channel();
    ctrlc::set_handler(move || {
        let _ = stop.send(());
    })
    .expect("cannot install the signal handler");

    let builder = Broker::builder().data_dir(&options.dir);
    let broker = match options.cluster {
        Some(cluster) => builder.cluster(cluster).open()?,
        None => builder.open()?,
    };
    let listener = broker.listen(&options.listen)?;
    println!("listening {}", listener.addr());

    while let Err(error) = work(&broker, &stopped) {
        // A job can outlast its visibility timeout, and a cluster can be without a leader or move the queue to another
        // node. The job in hand is then delivered again.
        if !(error.is_retriable() || error.is_partition_failed() || error.kind() == "delivery_expired") {
            return Err(error);
        }
        eprintln!("share_worker: {error}; retrying");
        if stopped.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            break;
        }
    }
    // Clients retry the requests that are cut off.
    let _ = listener.close(Duration::from_secs(5));
    broker.close(Duration::from_secs(30))
}

/// Opens the queue and processes jobs until a signal arrives.
fn work(broker: &Broker, stopped: &Receiver<()>) -> Result<()> {
    broker.topic("jobs").partitions(3).open_or_create()?;
    let queue = broker.queue("workers").topic("jobs").visibility_timeout(VISIBILITY).build()?;
    while stopped.try_recv().is_err() {
        if let Some(job) = queue.take(POLL_INTERVAL)? {
            std::thread::sleep(WORK);
            // The ack follows the work, so a crash between the two repeats the job and does not lose it.
            println!("done {}", String::from_utf8_lossy(job.record().value()));
            job.ack()?;
        }
    }
    Ok(())
}

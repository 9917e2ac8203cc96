//! A worker on another node than its queue's, beside a remote worker.
//!
//! ```text
//! cargo bench --features network --bench forwarding -- [rate] [fsyncs] [--jobs 1000] [--rounds 7]
//! ```
//! # Method
//! Three nodes run in this process, and the first has the queue open. One worker uses the handle of the second node. The other
//! uses `Broker::connect` with the listener of the first, which is its shortest path. They take turns to empty the queue of
//! `--jobs` jobs of 100 B with one thread, and of eight times as many with 16. `rate` runs on the disk. `fsyncs` counts those of
//! all nodes on simulated disks.
#![allow(clippy::print_stdout, reason = "benchmarks print their results")]

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use headwater::fs::Simulated;
use headwater::fs::simulated::OpKind;
use headwater::{Broker, ClusterConfig, Job, JobResult, Queue, Record, codec::Utf8};

#[path = "common/rounds.rs"]
#[allow(dead_code, reason = "each benchmark uses a part of it")]
mod rounds;

use rounds::{Options, per_second, print_figure};

fn main() -> Result<()> {
    let options = Options::parse(&["rate", "fsyncs"], &["--jobs"]);
    ["rate", "fsyncs"].into_iter().filter(|row| options.wants(row)).try_for_each(|row| compare(&options, row))
}

fn compare(options: &Options, row: &str) -> Result<()> {
    let (dir, fsyncs) = (tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?, Arc::new(AtomicU64::new(0)));
    let sockets = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
    let seeds = sockets.map(|socket| socket.local_addr().expect("an address").to_string());
    let mut nodes = Vec::new();
    for (number, address) in seeds.iter().enumerate() {
        let mut builder = Broker::builder().data_dir(dir.path().join(number.to_string()));
        if row == "fsyncs" {
            let (disk, fsyncs) = (Simulated::memory(), Arc::clone(&fsyncs));
            disk.on_operation(move |_, it| {
                _ = fsyncs.fetch_add((it.kind == OpKind::SyncData).into(), Ordering::Relaxed)
            });
            builder = builder.fs(disk).data_dir("/data");
        }
        let cluster = ClusterConfig::new(format!("n{number}"), address).seeds(&seeds).bootstrap_expect(3).insecure();
        nodes.push(builder.cluster(cluster).open()?);
    }
    let (mails, listener) = (nodes[0].topic("mails").create()?, nodes[0].listen("127.0.0.1:0")?);
    // The leaders move to their preferred nodes in the first seconds.
    std::thread::sleep(Duration::from_secs(6));
    let open = |broker: &Broker| broker.queue("mailers").topic("mails").dead_letter("dead").build();
    let owner = open(&nodes[0])?;
    let (forwarded, remote) =
        (open(&nodes[1])?, open(&Broker::connect([listener.addr().to_string()]).insecure().open()?)?);
    for (threads, factor) in [(1, 1), (16, 8)] {
        let jobs = options.number("--jobs", 1000.0, 20.0) as u64 * factor;
        let measure = |queue: &Queue| {
            let records = vec![Record::new(&[b'x'; 100]); jobs as usize];
            mails.producer().expect("a producer").send_batch(&records).expect("cannot send");
            let (acked, synced, since) =
                (owner.metrics().expect("known").acked, fsyncs.load(Ordering::Relaxed), Instant::now());
            let worker = queue.worker(Utf8).concurrency(threads).until_empty();
            worker.run(|_: Job<String>| JobResult::Ok(())).expect("the worker has failed");
            let (time, synced) = (since.elapsed(), fsyncs.load(Ordering::Relaxed) - synced);
            assert_eq!(owner.metrics().expect("known").acked - acked, jobs);
            if row == "rate" { per_second(jobs, time) } else { synced as f64 / jobs as f64 }
        };
        let pairs = options.interleave(|| measure(&forwarded), || measure(&remote));
        print_figure(&format!("{row}, {threads} threads: on another node"), 2, pairs.iter().map(|it| it.0));
        print_figure(&format!("{row}, {threads} threads: remote"), 2, pairs.iter().map(|it| it.1));
        print_figure(&format!("{row}, {threads} threads: ratio"), 2, pairs.iter().map(|it| it.0 / it.1));
    }
    Ok(())
}

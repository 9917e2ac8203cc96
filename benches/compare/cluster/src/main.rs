//! Compares replicated writes on three loopback processes: Headwater embedded in each process, and JetStream with three
//! replicas. The systems run one after the other.
//!
//! - Each *caller* sends one record and waits until a quorum has fsynced it. Headwater's callers are threads in one of
//!   the nodes, which is the intended use. JetStream's callers are connections to one server.
//! - A *batch* is 1,000 records of 1 KiB. JetStream has no fsynced batches, so it gets one message of the same total
//!   size.
//! - By default JetStream fsyncs every two minutes. Only `sync_interval: always` gives the same guarantee as Headwater.
//!   Both settings are measured.
//! - In each *round*, every system starts with an empty directory and runs alone. The tables show the median, minimum
//!   and maximum.
//! - `fail-over` kills a leader while 64 callers on another node send 1 KiB records to all partitions. It measures the
//!   longest time that one of them waits for an ack. The load continues while the killed node restarts.
//!
//! `cargo run --release -- [--only callers,fail-over,join,shards] [--seconds N] [--rounds N] [--partitions N]
//! [--kills N] [--dir DIR] [--nats PROGRAM]`
//!
//! `sync_interval: always` needs nats-server 2.10 or later; see `benches/compare/README.md`.

#[path = "../../src/machine.rs"]
mod machine;
mod callers;
mod headwater;
mod jetstream;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use crate::callers::{Load, Rate};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The loads to measure, as (callers, records per send, bytes per record).
const CELLS: [(usize, usize, usize); 7] =
    [(1, 1, 100), (16, 1, 100), (256, 1, 100), (1, 1, 1024), (16, 1, 1024), (256, 1, 1024), (4, 1000, 1024)];
/// The default shard count of a cluster bootstrapped with three nodes.
const SHARDS_DEFAULT: u32 = 3;
const SHARDS: [u32; 4] = [1, 2, 4, 8];

/// The measurements that `--only` can select.
const PARTS: [&str; 4] = ["callers", "fail-over", "join", "shards"];

struct Options {
    parts: Vec<String>,
    time: Duration,
    kills: usize,
    rounds: usize,
    /// Number of Headwater partitions, and of JetStream streams.
    partitions: usize,
    dir: PathBuf,
    nats: PathBuf,
}

fn main() -> ExitCode {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let done = match words.first().map(String::as_str) {
        Some(headwater::NODE) => headwater::node(&words[1..]),
        _ => options(&words).and_then(|options| compare(&options)),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn options(words: &[String]) -> Result<Options> {
    let mut options = Options {
        parts: PARTS.map(Into::into).into(),
        time: Duration::from_secs(2),
        kills: 10,
        rounds: 3,
        partitions: 16,
        dir: PathBuf::from("target/compare"),
        nats: "nats-server".into(),
    };
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let value = words.next().ok_or_else(|| format!("{word} needs a value"))?;
        match word.as_str() {
            "--only" => {
                options.parts = value.split(',').map(Into::into).collect();
                if let Some(strange) = options.parts.iter().find(|part| !PARTS.contains(&part.as_str())) {
                    return Err(format!("unknown measurement {strange}; choose from {}", PARTS.join(", ")).into());
                }
            }
            "--seconds" => options.time = Duration::try_from_secs_f64(value.parse()?)?,
            "--rounds" => options.rounds = value.parse::<NonZeroUsize>()?.get(),
            "--partitions" => options.partitions = value.parse::<NonZeroUsize>()?.get(),
            "--kills" => options.kills = value.parse()?,
            "--dir" => options.dir = value.into(),
            "--nats" => options.nats = value.into(),
            _ => return Err(format!("unknown argument {word}").into()),
        }
    }
    Ok(options)
}

fn compare(options: &Options) -> Result<()> {
    std::fs::create_dir_all(&options.dir)?;
    let dir = options.dir.canonicalize()?;
    let command: Vec<String> = std::env::args().skip(1).collect();
    println!("# Three nodes on one machine\n");
    println!("- command: `headwater-compare-cluster {}`", command.join(" "));
    println!(
        "- date: {}\n- machine: {}\n- file system: {}",
        machine::date(),
        machine::summary(),
        machine::file_system(&dir)
    );

    let does = |part: &str| options.parts.iter().any(|wanted| wanted == part);
    let start = || headwater::Cluster::start(&dir, SHARDS_DEFAULT, options.partitions);
    if does("callers") {
        callers(options, &dir)?;
    }
    if does("fail-over") && options.kills > 0 {
        fail_over(&mut start()?, options.kills)?;
    }
    if does("join") {
        println!("\n## Catch-up of an empty node\n\n{}", start()?.catch_up()?);
    }
    if does("shards") { shards(options, &dir) } else { Ok(()) }
}

/// One system's results under one load, one per round, sorted by rate.
#[derive(Default)]
struct Rounds(Vec<Rate>);

impl Rounds {
    fn add(&mut self, rate: Rate) {
        self.0.push(rate);
        self.0.sort_by(|one, other| one.per_second().total_cmp(&other.per_second()));
    }

    fn median(&self) -> Rate {
        self.0[self.0.len() / 2]
    }

    fn rate(&self) -> String {
        let [median, lowest, highest] =
            [self.median(), self.0[0], self.0[self.0.len() - 1]].map(|rate| rate.per_second());
        format!("{median:.0} ({lowest:.0}–{highest:.0})")
    }

    fn latency(&self) -> String {
        format!("{}, {}", micros(self.median().p50), micros(self.median().p99))
    }

    fn times(&self, other: &Self) -> f64 {
        self.median().per_second() / other.median().per_second()
    }
}

fn callers(options: &Options, dir: &Path) -> Result<()> {
    let loads = CELLS.map(|(callers, records, bytes)| Load { callers, records, bytes, time: options.time });
    let [mut ours, mut synced, mut lazy]: [[Rounds; CELLS.len()]; 3] = Default::default();
    let measure = |rounds: &mut [Rounds], run: &mut dyn FnMut(Load) -> Result<Rate>| {
        // Flush the previous system's dirty pages, so that this system does not pay for them.
        rustix::fs::sync();
        rounds.iter_mut().zip(loads).try_for_each(|(rounds, load)| run(load).map(|rate| rounds.add(rate)))
    };
    for _ in 0..options.rounds {
        let mut cluster = headwater::Cluster::start(dir, SHARDS_DEFAULT, options.partitions)?;
        measure(&mut ours, &mut move |load| cluster.load(load))?;
        for (rounds, sync) in [(&mut synced, "always"), (&mut lazy, "2m")] {
            let cluster = jetstream::Cluster::start(&options.nats, dir, sync, options.partitions);
            let cluster =
                cluster.map_err(|error| format!("{}: {error}; pass its path with --nats", options.nats.display()))?;
            measure(rounds, &mut |load| cluster.load(load))?;
        }
    }
    println!("\n## Sends per second, acked by a quorum\n");
    println!(
        "| callers | each sends | Headwater | p50, p99 | JetStream, synced | p50, p99 | × | JetStream, default | × |"
    );
    println!("|--:|--:|--:|--:|--:|--:|--:|--:|--:|");
    for (at, Load { callers, records, bytes, .. }) in loads.into_iter().enumerate() {
        let (ours, synced, lazy) = (&ours[at], &synced[at], &lazy[at]);
        print!("| {callers} | {records} × {bytes} B | {} | {} ", ours.rate(), ours.latency());
        print!("| {} | {} | {:.1} ", synced.rate(), synced.latency(), ours.times(synced));
        println!("| {} | {:.1} |", lazy.rate(), ours.times(lazy));
    }
    Ok(())
}

fn fail_over(ours: &mut headwater::Cluster, kills: usize) -> Result<()> {
    println!("\n## Failover under load\n");
    ours.start_background_load()?;
    let mut gaps = Vec::new();
    for kill in 0..kills {
        let gap = ours.kill_leader(1 + kill % 2)?;
        eprintln!("kill {} of {kills}: {} ms", kill + 1, gap.as_millis());
        gaps.push(gap);
    }
    gaps.sort();
    let [median, p99, longest] = [50, 99, 100].map(|percent| gaps[(kills * percent).div_ceil(100) - 1].as_millis());
    println!(
        "{kills} leaders killed: sends resumed after {median} ms (median), {p99} ms (p99), {longest} ms (maximum)."
    );
    Ok(())
}

fn shards(options: &Options, dir: &Path) -> Result<()> {
    println!(
        "\n## By the number of shards: 64 callers of 100 B\n\n| shards | records/s | idle CPU of a node |\n|--:|--:|--:|"
    );
    for shards in SHARDS {
        let mut cluster = headwater::Cluster::start(dir, shards, options.partitions)?;
        let idle = cluster.idle(Duration::from_secs(5))?;
        let mut rounds = Rounds::default();
        for _ in 0..options.rounds {
            rounds.add(cluster.load(Load { callers: 64, records: 1, bytes: 100, time: options.time })?);
        }
        println!("| {shards} | {} | {idle:.2} % |", rounds.rate());
    }
    let mut many = headwater::Cluster::start(dir, 64, options.partitions)?;
    println!("| 64 | | {:.2} % |", many.idle(Duration::from_secs(10))?);
    Ok(())
}

fn micros(time: Duration) -> String {
    if time < Duration::from_millis(10) {
        format!("{} µs", time.as_micros())
    } else {
        format!("{} ms", time.as_millis())
    }
}

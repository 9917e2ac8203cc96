//! Row 4, with real processes and a real disk: a writer is repeatedly killed with SIGKILL at random moments, and every
//! record that it reported as acknowledged must survive. The writer is this test binary, run with [`DIRECTORY`] set.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use headwater::{Acks, Broker, Record, Start};

use crate::random::Random;

/// Environment variable through which the parent passes the data directory to the writer.
const DIRECTORY: &str = "HEADWATER_CRASH_CHILD";
const SEED: &str = "HEADWATER_CRASH_CHILD_SEED";
const TOPIC: &str = "killed";

/// Writes records until killed if this process is the child. Returns immediately in the parent.
pub(crate) fn write_if_child() {
    let (Ok(directory), Some(seed)) = (std::env::var(DIRECTORY), crate::size::setting(SEED)) else { return };
    let outcome = write(Path::new(&directory), seed);
    let error = outcome.expect_err("the writer returns only on an error");
    let _ = writeln!(std::io::stdout(), "error {error}");
    std::process::exit(3);
}

/// Appends with `send`, `send_batch` and `produce_nowait`, and prints each acknowledgement before the next call.
fn write(directory: &Path, seed: u64) -> Result<std::convert::Infallible, Box<dyn std::error::Error>> {
    let mut random = Random::new(seed);
    let broker = Broker::open(directory)?;
    let topic = broker.topic(TOPIC).segment_bytes(256 << 10).open_or_create()?;
    let acks = if seed.is_multiple_of(2) { Acks::Appended } else { Acks::Synced };
    let mut producer = topic.producer_builder().acks(acks).build()?;
    let mut stdout = std::io::stdout().lock();
    for number in 0.. {
        let values: Vec<Vec<u8>> =
            (0..1 + random.below(4)).map(|at| value(seed, number * 8 + at, random.index(9000))).collect();
        let records: Vec<Record<'_>> = values.iter().map(Record::new).collect();
        let offsets: Vec<u64> = match random.below(3) {
            0 => vec![producer.produce(Record::new(&values[0])).map_err(|refused| refused.to_string())?.offset],
            1 => producer.send_batch(&records)?.iter().map(|metadata| metadata.offset).collect(),
            _ => {
                let tickets = records.iter().map(|record| producer.produce_nowait(record.clone()));
                let tickets = tickets.collect::<Result<Vec<_>, _>>().map_err(|refused| refused.to_string())?;
                tickets.into_iter().map(|ticket| ticket.wait()).collect::<Result<_, _>>()?
            }
        };
        for (offset, value) in offsets.iter().zip(&values) {
            writeln!(stdout, "ack {offset} {:08x}", crc32fast::hash(value))?;
        }
        stdout.flush()?;
    }
    unreachable!("the loop has no end")
}

/// Returns a record value that starts with `seed` and `number`, so that it identifies the record.
fn value(seed: u64, number: u64, size: usize) -> Vec<u8> {
    let mut random = Random::new(seed ^ (number << 20));
    let mut bytes = seed.to_le_bytes().to_vec();
    bytes.extend_from_slice(&number.to_le_bytes());
    while bytes.len() < size {
        bytes.extend_from_slice(&random.next().to_le_bytes());
    }
    bytes
}

/// Kills a writer `kills` times and verifies the log after each kill. Returns the number of acknowledged records.
pub(crate) fn kill_repeatedly(kills: u64, test: &str) -> Result<u64, String> {
    let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
    let data = directory.path().join("data");
    let mut random = Random::new(0x5eed);
    let mut acked = BTreeMap::new();
    for kill in 0..kills {
        let at = |problem: String| format!("kill {kill}: {problem}");
        run_and_kill(&data, kill, test, &mut random, &mut acked).map_err(at)?;
        verify(&data, &acked).map_err(at)?;
    }
    Ok(acked.len() as u64)
}

/// Starts a writer, kills it after a random number of acknowledgements, and adds them all to `acked`.
fn run_and_kill(
    data: &Path,
    kill: u64,
    test: &str,
    random: &mut Random,
    acked: &mut BTreeMap<u64, String>,
) -> Result<(), String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let child = Command::new(program)
        .args(["--exact", test, "--nocapture"])
        .env(DIRECTORY, data)
        .env(SEED, kill.to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn();
    let mut child = child.map_err(|error| error.to_string())?;
    let mut lines = BufReader::new(child.stdout.take().expect("stdout is piped"));
    let acks_before_kill = random.below(400);
    let mut line = String::new();
    let mut seen = 0;
    loop {
        line.clear();
        let read = lines.read_line(&mut line).map_err(|error| error.to_string())?;
        // A line without a newline was cut short by the kill, and does not count as an acknowledgement.
        if read == 0 || !line.ends_with('\n') {
            break;
        }
        if line.starts_with("error") {
            return Err(format!("the writer failed: {line}"));
        }
        let mut words = line.split_whitespace();
        let (Some("ack"), Some(offset), Some(crc)) = (words.next(), words.next(), words.next()) else { continue };
        let offset = offset.parse().map_err(|_| format!("cannot parse the writer's line {line:?}"))?;
        if let Some(before) = acked.insert(offset, crc.into()) {
            return Err(format!("offset {offset} was acked twice; the first checksum was {before}"));
        }
        seen += 1;
        if seen == acks_before_kill + 1 {
            // The writer has run ahead to an arbitrary point. Its later acknowledgements are still in the pipe.
            child.kill().map_err(|error| error.to_string())?;
        }
    }
    let _ = child.kill();
    child.wait().map_err(|error| error.to_string())?;
    if seen <= acks_before_kill { Err("the writer exited before it was killed".into()) } else { Ok(()) }
}

/// Opens the data directory and checks that every acknowledged record is present.
fn verify(data: &Path, acked: &BTreeMap<u64, String>) -> Result<(), String> {
    let refused = |error: headwater::Error| error.to_string();
    let broker = Broker::open(data).map_err(refused)?;
    let topic = broker.topic(TOPIC).open().map_err(refused)?;
    let mut consumer = topic.consumer(Start::Earliest).max_poll_records(100_000).build().map_err(refused)?;
    let mut next = 0;
    while let Some(batch) = consumer.poll(Duration::ZERO).map_err(refused)? {
        for record in &batch {
            if record.offset() != next {
                return Err(format!("offset {} follows {next}", record.offset()));
            }
            next += 1;
            let crc = format!("{:08x}", crc32fast::hash(record.value()));
            if acked.get(&record.offset()).is_some_and(|acked| *acked != crc) {
                return Err(format!("the record at offset {} differs from the one acked", record.offset()));
            }
        }
    }
    match acked.last_key_value() {
        Some((last, _)) if *last >= next => Err(format!("offset {last} was acked, but the log ends at {next}")),
        _ => Ok(()),
    }
}

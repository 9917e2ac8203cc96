//! Appends records to the topic `check` and prints each ack. Crash tests kill this program, then check with
//! `durable_dump` that every acked record survived.
//!
//! `durable_writer DIR --acks appended|synced --seed S [--records N] [--segment-bytes N] [--value-bytes N] [--partitions N]
//! [--tasks N] [--sync-every N] [--wait-if-full]`
//!
//! Prints `ack <offset> <crc32 of value>` after each ack and before the next append, so every printed line stands for
//! an acked record. On an error it prints `error <kind> <message>` and exits with status 3. Each value is derived from
//! the seed and the record's number.
//!
//! With `--partitions` above 1, each send is a batch with one record for every partition, and an offset is printed as
//! `<partition>:<offset>`. With `--tasks`, that many tokio tasks send to one partition at once, so acks can be out of order.
//!
//! Two options are for one partition without tasks. With `--sync-every`, every Nth record is sent with `Acks::Synced`, and the
//! line `synced` follows its ack. With `--wait-if-full`, a full disk prints `full`, and the send is repeated after a line of input.

use std::io::Write;
use std::num::NonZeroU64;
use std::process::ExitCode;

use headwater::{Acks, Broker, Error, Producer, Record};

const USAGE: &str = "usage: durable_writer DIR --acks appended|synced --seed S [--records N] [--segment-bytes N] \
                     [--value-bytes N] [--partitions N] [--tasks N] [--sync-every N] [--wait-if-full]";

#[derive(Clone)]
struct Options {
    dir: String,
    acks: Acks,
    seed: u64,
    records: u64,
    segment_bytes: u64,
    value_bytes: usize,
    partitions: u32,
    tasks: usize,
    sync_every: Option<NonZeroU64>,
    waits_if_full: bool,
}

impl Options {
    fn parse(mut words: impl Iterator<Item = String>) -> Option<Self> {
        let (mut dir, mut acks, mut seed, mut tasks) = (None, None, None, 0);
        let (mut records, mut segment_bytes, mut value_bytes, mut partitions) = (100_000, 64 << 20, 100, 1);
        let (mut sync_every, mut waits_if_full) = (None, false);
        while let Some(word) = words.next() {
            match &*word {
                "--acks" => {
                    acks = Some(match &*words.next()? {
                        "appended" => Acks::Appended,
                        "synced" => Acks::Synced,
                        _ => return None,
                    });
                }
                "--seed" => seed = Some(words.next()?.parse().ok()?),
                "--records" => records = words.next()?.parse().ok()?,
                "--segment-bytes" => segment_bytes = words.next()?.parse().ok()?,
                "--value-bytes" => value_bytes = words.next()?.parse().ok()?,
                "--partitions" => partitions = words.next()?.parse().ok()?,
                "--tasks" => tasks = words.next()?.parse().ok()?,
                "--sync-every" => sync_every = Some(words.next()?.parse().ok()?),
                "--wait-if-full" => waits_if_full = true,
                word if word.starts_with("--") || dir.is_some() => return None,
                _ => dir = Some(word),
            }
        }
        Some(Self {
            dir: dir?,
            acks: acks?,
            seed: seed?,
            records,
            segment_bytes,
            value_bytes,
            partitions,
            tasks,
            sync_every,
            waits_if_full,
        })
        .filter(|_| tasks == 0 || partitions == 1)
    }
}

fn main() -> ExitCode {
    let Some(options) = Options::parse(std::env::args().skip(1)) else {
        let _ = writeln!(std::io::stderr(), "{USAGE}");
        return ExitCode::from(2);
    };
    match write(&options) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(std::io::stdout(), "error {} {error}", error.kind());
            ExitCode::from(3)
        }
    }
}

fn write(options: &Options) -> Result<(), Error> {
    let broker = Broker::open(&options.dir)?;
    let mut topic = broker.topic("check").segment_bytes(options.segment_bytes);
    if options.partitions != 1 {
        topic = topic.partitions(options.partitions);
    }
    let topic = topic.open_or_create()?;
    let producer = topic.producer_builder().acks(options.acks).build()?;
    if options.tasks > 0 {
        send_from_tasks(producer, options)?;
    } else {
        send(producer, topic.producer_builder().acks(Acks::Synced).build()?, options)?;
    }
    broker.close(std::time::Duration::from_secs(60))
}

fn send(mut producer: Producer, mut syncing: Producer, options: &Options) -> Result<(), Error> {
    // Standard output is line-buffered, so each ack is written out before the next append starts.
    let mut stdout = std::io::stdout().lock();
    let mut values = vec![Vec::new(); options.partitions as usize];
    for first in (0..options.records).step_by(values.len()) {
        values.truncate((options.records - first).try_into().unwrap_or(usize::MAX));
        (first..).zip(&mut values).for_each(|(number, value)| fill(value, options, number));
        let printed = if options.partitions == 1 {
            let is_synced = options.sync_every.is_some_and(|every| (first + 1) % every == 0);
            let producer = if is_synced { &mut syncing } else { &mut producer };
            let sent = loop {
                match producer.produce(Record::new(&values[0])) {
                    Err(Error::StorageFull { .. }) if options.waits_if_full && wait_for_room() => {}
                    sent => break sent?,
                }
            };
            let mark = if is_synced { "\nsynced" } else { "" };
            writeln!(stdout, "ack {} {:08x}{mark}", sent.offset, crc32fast::hash(&values[0]))
        } else {
            let records: Vec<_> = (0..).zip(&values).map(|(at, value)| Record::new(value).partition(at)).collect();
            producer.send_batch(&records)?.iter().zip(&values).try_for_each(|(sent, value)| {
                writeln!(stdout, "ack {}:{} {:08x}", sent.partition, sent.offset, crc32fast::hash(value))
            })
        };
        if printed.is_err() {
            break; // Standard output was closed.
        }
    }
    Ok(())
}

/// Reports a full disk and waits for a line of input. Returns `false` if there is none.
fn wait_for_room() -> bool {
    writeln!(std::io::stdout(), "full").is_ok()
        && std::io::stdin().read_line(&mut String::new()).is_ok_and(|len| len > 0)
}

#[tokio::main]
async fn send_from_tasks(producer: Producer, options: &Options) -> Result<(), Error> {
    let mut tasks = tokio::task::JoinSet::new();
    for first in 0..options.tasks as u64 {
        let (mut producer, options, mut value) = (producer.clone(), options.clone(), Vec::new());
        tasks.spawn(async move {
            for number in (first..options.records).step_by(options.tasks) {
                fill(&mut value, &options, number);
                let sent = producer.send_async(Record::new(&value)).await?;
                if writeln!(std::io::stdout(), "ack {} {:08x}", sent.offset, crc32fast::hash(&value)).is_err() {
                    break; // Standard output was closed.
                }
            }
            Ok(())
        });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Fills `value` with pseudo-random bytes (SplitMix64) derived from the seed and the record's number.
fn fill(value: &mut Vec<u8>, options: &Options, number: u64) {
    let mut state = options.seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ number;
    value.clear();
    while value.len() < options.value_bytes {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let x = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value.extend_from_slice(&(x ^ (x >> 31)).to_le_bytes());
    }
    value.truncate(options.value_bytes);
}

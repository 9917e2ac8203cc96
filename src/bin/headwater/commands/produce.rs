//! `headwater produce`: sends one record from the command line, or one record per line of stdin.

use std::io::{BufRead, BufReader, IsTerminal, Write, stdin};

use clap::{Args, ValueEnum};
use headwater::{Acks, OwnedRecord, PartitionId, Record, RecordMetadata, Timestamp, TopicName};
use serde::Serialize;

use crate::args::position::time;
use crate::backend::Backend;
use crate::backend::target::{IfMissing, Target};
use crate::exit::{Failure, print_stderr};
use crate::output::Output;

/// The maximum number of records per send.
const BATCH: usize = 1000;

#[derive(Args)]
pub(crate) struct Produce {
    /// Topic to send to. It must exist
    topic: String,
    /// Record value [default: one record per line of standard input]
    value: Option<String>,
    /// Record key [default: no key]
    #[arg(long, conflicts_with = "separator")]
    key: Option<String>,
    /// Split each input line into key and value at the first occurrence of this text
    #[arg(long, value_name = "TEXT", conflicts_with = "value")]
    separator: Option<String>,
    /// Header to add to each record; can be repeated
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = pair)]
    headers: Vec<(String, String)>,
    /// Record timestamp, such as 2013-06-01T08:30 (UTC), -1h or Unix milliseconds [default: now]
    #[arg(long, value_parser = time, allow_hyphen_values = true)]
    time: Option<Timestamp>,
    /// Partition to send to [default: chosen by the key's hash, as in Kafka clients]
    #[arg(long, value_name = "NUMBER")]
    partition: Option<PartitionId>,
    #[command(flatten)]
    acks: AcksOption,
    #[command(flatten)]
    target: Target,
}

/// The `--acks` option of the commands that send records.
#[derive(Args)]
pub(crate) struct AcksOption {
    /// Durability that a record must reach before it is acknowledged
    #[arg(long, value_enum, default_value = "synced")]
    acks: AcksLevel,
}

#[derive(Clone, Copy, ValueEnum)]
enum AcksLevel {
    /// Flushed to disk with fsync; survives a power failure
    Synced,
    /// Written to the page cache; survives a process crash, but not a power failure
    Appended,
    /// Flushed to disk on a quorum of nodes; requires a cluster
    Replicated,
}

impl AcksOption {
    pub(crate) fn acks(&self) -> Acks {
        match self.acks {
            AcksLevel::Synced => Acks::Synced,
            AcksLevel::Appended => Acks::Appended,
            AcksLevel::Replicated => Acks::Replicated,
        }
    }
}

/// Parses a `name=value` argument.
pub(crate) fn pair(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("the `=` is missing; use NAME=VALUE")?;
    Ok((name.into(), value.into()))
}

pub(crate) fn produce(options: &Produce, output: &mut Output) -> Result<(), Failure> {
    let topic = TopicName::new(&options.topic).map_err(headwater::Error::from)?;
    let mut store = options.target.open(IfMissing::Fail)?;
    let mut sender = Sender { options, topic: &topic, store: &mut *store, output, sent: 0 };
    match &options.value {
        Some(value) => sender.send(&[sender.record(value.as_bytes())?])?,
        None => sender.send_lines()?,
    }
    let sent = sender.sent;
    if options.value.is_none() && !output.is_json() {
        writeln!(output, "{sent} records sent to {topic}")?;
    }
    store.close()
}

struct Sender<'a> {
    options: &'a Produce,
    topic: &'a TopicName,
    store: &'a mut dyn Backend,
    output: &'a mut Output,
    sent: u64,
}

/// The topic, partition and offset of a sent record, as printed with `--json`.
#[derive(Serialize)]
struct Sent<'a> {
    topic: &'a str,
    partition: PartitionId,
    offset: u64,
}

impl Sender<'_> {
    fn send_lines(&mut self) -> Result<(), Failure> {
        if stdin().is_terminal() {
            print_stderr("type one record per line; press Ctrl-D to finish");
        }
        let mut input = BufReader::with_capacity(1 << 16, stdin());
        let (mut line, mut batch, mut number) = (Vec::new(), Vec::new(), 0);
        while input.read_until(b'\n', &mut line).map_err(|error| Failure::file("the standard input", &error))? > 0 {
            number += 1;
            match self.record(line.strip_suffix(b"\n").unwrap_or(&line)) {
                Ok(record) => batch.push(record),
                Err(failure) => {
                    self.send(&batch)?;
                    let before = format_args!("this is line {number}, and {} records before it were sent", self.sent);
                    return Err(failure.with_detail(before));
                }
            }
            line.clear();
            // Send as soon as no complete line is buffered, so that slow input does not wait for a full batch.
            if batch.len() == BATCH || !input.buffer().contains(&b'\n') {
                self.send(&batch)?;
                batch.clear();
            }
        }
        if batch.is_empty() { Ok(()) } else { self.send(&batch) }
    }

    fn record(&self, line: &[u8]) -> Result<OwnedRecord, Failure> {
        let Produce { key, separator, headers, time, .. } = self.options;
        let (key, value) = match separator.as_ref().filter(|separator| !separator.is_empty()) {
            None => (key.as_ref().map(|key| key.clone().into_bytes()), line),
            Some(separator) => {
                let at = line.windows(separator.len()).position(|part| part == separator.as_bytes());
                let shown =
                    || format!("separator {separator:?} is missing from the line {:?}", String::from_utf8_lossy(line));
                let at = at.ok_or_else(|| Failure::usage(shown()))?;
                (Some(line[..at].to_vec()), &line[at + separator.len()..])
            }
        };
        let header = |(name, value): &(String, String)| (name.clone(), Some(value.clone().into_bytes()));
        Ok(OwnedRecord {
            key,
            value: Some(value.to_vec()),
            headers: headers.iter().map(header).collect(),
            timestamp: time.unwrap_or_else(|| std::time::SystemTime::now().into()),
        })
    }

    fn send(&mut self, records: &[OwnedRecord]) -> Result<(), Failure> {
        let mut borrowed: Vec<Record<'_>> = records.iter().map(OwnedRecord::as_record).collect();
        if let Some(partition) = self.options.partition {
            borrowed = borrowed.into_iter().map(|record| record.partition(partition)).collect();
        }
        let sent = self.store.send(self.topic, self.options.acks.acks(), &borrowed)?;
        self.sent += sent.len() as u64;
        // In text mode, records from stdin get one summary line instead of a line each.
        if self.output.is_json() || self.options.value.is_some() {
            for RecordMetadata { partition, offset } in sent {
                let place = Sent { topic: self.topic.as_str(), partition, offset };
                self.output.print(&place, format_args!("{}-{partition} at offset {offset}", self.topic))?;
            }
        }
        Ok(())
    }
}

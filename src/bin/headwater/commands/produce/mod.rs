//! `headwater produce`: sends one record from the command line, or one record per line of stdin.

mod input;

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{IsTerminal, Read, Write, stdin};
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, ValueEnum};
use headwater::{Acks, OwnedRecord, PartitionId, Record, RecordMetadata, Timestamp, TopicName};
use serde::Serialize;

use crate::args::position::time;
use crate::args::topic::topic_and_operand;
use crate::backend::target::{IfMissing, Target};
use crate::backend::{Backend, PartialSend};
use crate::commands::produce::input::{
    BUFFER_BYTES, Delimiter, InputFormat, Lines, find, parse_delimiter, parse_input_format,
};
use crate::exit::{Failure, print_stderr};
use crate::help;
use crate::output::Output;

/// The maximum number of records per send.
const BATCH: usize = 1000;
/// The number of bytes of an input line that an error message shows.
const SHOWN_BYTES: usize = 80;

const EXAMPLES: &str = "\
Examples:
  headwater produce orders 'two pears' -k alice -H source=shop
  printf 'alice:1\\nbob:2\\n' | headwater produce -b localhost -t orders -K :
  headwater produce orders -k alice --tombstone";

#[derive(Args)]
#[command(after_long_help = [EXAMPLES, help::PRODUCE].join("\n\n"), group = ArgGroup::new("splitting"))]
pub(crate) struct Produce {
    /// Topic to send to. It must exist
    #[arg(value_name = "TOPIC")]
    first: Option<OsString>,
    /// Record value [default: one record per line of standard input]
    #[arg(value_name = "VALUE")]
    second: Option<OsString>,
    /// Topic name, instead of the operand
    #[arg(long, short)]
    topic: Option<String>,
    /// Record key; with -K, the key of lines that have none [default: no key]
    #[arg(long, short, conflicts_with = "separator")]
    key: Option<String>,
    /// Split each input line into key and value at the first occurrence of this text, which every line must contain
    #[arg(long, value_name = "TEXT", group = "splitting")]
    separator: Option<String>,
    /// Like --separator, but with escapes such as \t, and a line without this text is a value without a key
    #[arg(long, short = 'K', value_name = "TEXT", value_parser = parse_delimiter, group = "splitting")]
    key_delimiter: Option<Delimiter>,
    /// End records at this text, such as \0, and keep all other bytes [default: LF or CRLF]
    #[arg(long, short = 'D', value_name = "TEXT", value_parser = parse_delimiter, conflicts_with = "format")]
    record_delimiter: Option<Delimiter>,
    /// Both delimiters in rpk's notation, such as '%k %v\n'
    #[arg(long, short, value_parser = parse_input_format, group = "splitting")]
    format: Option<InputFormat>,
    /// A property of Kafka's console producer: parse.key, key.separator or null.marker; can be repeated
    #[arg(long = "property", alias = "reader-property", value_name = "NAME=VALUE", value_parser = pair, group = "splitting")]
    properties: Vec<(String, String)>,
    /// Read the lines of this file instead of standard input
    #[arg(long, short = 'l')]
    file: Option<PathBuf>,
    /// Send empty values and keys as null. A null value is a tombstone, which deletes its key from a compacted topic
    #[arg(long, short = 'Z')]
    empty_as_null: bool,
    /// Like -Z; with --key and no input, send one tombstone for that key
    #[arg(long)]
    tombstone: bool,
    /// Header to add to each record, also as NAME:VALUE, or as NAME for a null value; can be repeated
    #[arg(long = "header", short = 'H', value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// Record timestamp, such as 2013-06-01T08:30 (UTC), -1h or Unix milliseconds [default: now]
    #[arg(long, alias = "timestamp", value_parser = time, allow_hyphen_values = true)]
    time: Option<Timestamp>,
    /// Partition to send to [default: -1, which chooses by the key's hash, as in Kafka clients]
    #[arg(long, short, value_name = "NUMBER", allow_negative_numbers = true)]
    #[arg(value_parser = clap::value_parser!(i64).range(-1..=i64::from(PartitionId::MAX)))]
    partition: Option<i64>,
    /// Do not print the summary line
    #[arg(long, short)]
    quiet: bool,
    /// Has no effect; it selects this mode in kcat
    #[arg(short = 'P', hide = true)]
    _producer_mode: bool,
    #[command(flatten)]
    acks: AcksOption,
    #[command(flatten)]
    target: Target,
}

/// The `--acks` option of the commands that send records.
#[derive(Args)]
pub(crate) struct AcksOption {
    /// Durability that a record must reach before it is acknowledged
    #[arg(long, alias = "request-required-acks", value_enum, default_value = "synced", allow_negative_numbers = true)]
    acks: AcksLevel,
}

#[derive(Clone, Copy, ValueEnum)]
enum AcksLevel {
    /// Flushed to disk with fsync; survives a power failure. Also `all` or `-1`
    #[value(aliases = ["all", "-1"])]
    Synced,
    /// Written to the page cache; survives a process crash, but not a power failure. Also `1` or `0`
    #[value(aliases = ["1", "0"])]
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
    let (topic, value) = topic_and_operand(options.topic.as_deref(), [&options.first, &options.second])?;
    let syntax = Syntax::new(options)?;
    if let Some(value) = value {
        check_value_operand(options, &syntax, value)?;
    }
    let mut store = options.target.open(IfMissing::Fail)?;
    let mut sender =
        Sender { options, syntax: &syntax, topic: &topic, store: &mut *store, output, sent: 0, keyless: 0 };
    let deletes_key = options.tombstone && options.key.is_some() && options.file.is_none();
    match value {
        Some(value) => sender.send_one(value.as_encoded_bytes())?,
        None if deletes_key && stdin().is_terminal() => sender.send_one(b"")?,
        None => {
            // Report a missing topic before waiting for input.
            sender.store.partitions(&topic)?;
            sender.send_lines()?;
            if deletes_key && sender.sent == 0 {
                sender.send_one(b"")?;
            } else if !sender.output.is_json() && !options.quiet {
                writeln!(sender.output, "{} records sent to {topic}", sender.sent)?;
            }
        }
    }
    if sender.keyless > 0 {
        print_stderr(format_args!(
            "warning: {} lines lack the key delimiter and were sent without a key",
            sender.keyless
        ));
    }
    store.close()
}

fn check_value_operand(options: &Produce, syntax: &Syntax<'_>, value: &OsStr) -> Result<(), Failure> {
    if syntax.separator.is_some() || syntax.delimiter.is_some() || options.file.is_some() {
        return Err(Failure::usage(format!(
            "the value {value:?} cannot be used with --separator, -K, -D or -l, which apply to input lines; pass \
             --key KEY for its key, or -l FILE to read a file"
        )));
    }
    if options.tombstone && !value.is_empty() {
        return Err(Failure::usage(format!("a tombstone has no value; omit {value:?}, or pass it with --key")));
    }
    // kcat reads an operand after `-t TOPIC` as a file name.
    if options.topic.is_some() && Path::new(value).is_file() {
        print_stderr(format_args!("warning: sending the text {value:?}; to send the lines of that file, pass -l FILE"));
    }
    Ok(())
}

/// How the input is divided into records, keys and values.
struct Syntax<'a> {
    /// The end of a record, or `None` for the end of a line.
    delimiter: Option<&'a [u8]>,
    /// The end of the key, if lines have keys.
    separator: Option<&'a [u8]>,
    /// The key or value that stands for null.
    null: Option<&'a [u8]>,
}

impl<'a> Syntax<'a> {
    fn new(options: &'a Produce) -> Result<Self, Failure> {
        let (mut has_key, mut key_separator) = (false, "\t");
        let mut null = (options.empty_as_null || options.tombstone).then_some("");
        for (name, value) in &options.properties {
            match &**name {
                "parse.key" => has_key = parse_switch(name, value)?,
                "key.separator" if !value.is_empty() => key_separator = value,
                "null.marker" => null = Some(value),
                _ => {
                    let known = "use parse.key, key.separator or null.marker";
                    return Err(Failure::usage(format!("--property {name}={value} is not supported; {known}")));
                }
            }
        }
        let format = options.format.as_ref();
        let escaped = options.key_delimiter.as_ref().or(format.and_then(|format| format.after_key.as_ref()));
        let literal = options.separator.as_deref().filter(|text| !text.is_empty()).or(has_key.then_some(key_separator));
        let delimiter = options.record_delimiter.as_ref().or(format.and_then(|format| format.after_value.as_ref()));
        Ok(Self {
            delimiter: delimiter.map(|it| &it.0[..]),
            separator: escaped.map(|it| &it.0[..]).or(literal.map(str::as_bytes)),
            null: null.map(str::as_bytes),
        })
    }
}

/// Parses the value of a Boolean `--property`.
pub(crate) fn parse_switch(name: &str, value: &str) -> Result<bool, Failure> {
    let parsed = value.trim().to_ascii_lowercase().parse();
    parsed.map_err(|_| Failure::usage(format!("--property {name}={value} is invalid; use true or false")))
}

struct Sender<'a> {
    options: &'a Produce,
    syntax: &'a Syntax<'a>,
    topic: &'a TopicName,
    store: &'a mut dyn Backend,
    output: &'a mut Output,
    /// The number of acknowledged records, which is also the number of the last line that was sent.
    sent: u64,
    /// The number of lines that have no key although `-K` was given.
    keyless: u64,
}

/// The topic, partition and offset of a sent record, as printed with `--json`.
#[derive(Serialize)]
struct Sent<'a> {
    topic: &'a str,
    partition: PartitionId,
    offset: u64,
}

impl Sender<'_> {
    fn send_one(&mut self, value: &[u8]) -> Result<(), Failure> {
        let record = self.record(value)?;
        let sent = self.send(&[record]).map_err(|partial| partial.failure)?;
        self.print(sent)
    }

    fn send_lines(&mut self) -> Result<(), Failure> {
        let (name, input): (String, Box<dyn Read>) = match &self.options.file {
            Some(path) => {
                let file = File::open(path).map_err(|error| Failure::file(path.display(), &error))?;
                (path.display().to_string(), Box::new(file))
            }
            None => ("the standard input".into(), Box::new(stdin())),
        };
        if self.options.file.is_none() && stdin().is_terminal() {
            print_stderr("type one record per line; press Ctrl-D to finish");
        }
        let (mut lines, mut batch) = (Lines::new(input, self.syntax.delimiter), Vec::new());
        loop {
            let line = lines.read().map_err(|error| Failure::file(&name, &error));
            let is_long = matches!(line, Ok(Some(line)) if line.len() >= BUFFER_BYTES);
            match line.and_then(|line| line.map(|line| self.record(line)).transpose()) {
                Ok(Some(record)) => batch.push(record),
                Ok(None) => return self.send_batch(&mut batch),
                Err(failure) => {
                    self.send_batch(&mut batch)?;
                    return Err(failure.with_detail(self.stopped_after(0)));
                }
            }
            // Send as soon as no complete line is buffered, so that slow input does not wait for a full batch. A long
            // line therefore starts a batch. It also ends it, so that an error about its size names the line.
            if batch.len() == BATCH || is_long || !lines.has_buffered_line() {
                self.send_batch(&mut batch)?;
            }
        }
    }

    /// Sends the records of consecutive lines, and empties `batch`.
    fn send_batch(&mut self, batch: &mut Vec<OwnedRecord>) -> Result<(), Failure> {
        if batch.is_empty() {
            return Ok(());
        }
        let sent = self.send(batch).map_err(|partial| self.explain(partial))?;
        batch.clear();
        // In text mode, records from stdin get one summary line instead of a line each.
        match if self.output.is_json() { self.print(sent) } else { Ok(()) } {
            // The remaining lines must be sent even if nobody reads their offsets.
            Err(Failure::BrokenPipe) => Ok(()),
            printed => printed.map_err(|failure| failure.with_detail(format_args!("{} records were sent", self.sent))),
        }
    }

    /// Describes a failure in the line that follows the acknowledged batches and `more` stored records.
    fn stopped_after(&self, more: usize) -> String {
        let sent = self.sent + more as u64;
        format!("this is line {}, and {sent} records before it were sent", sent + 1)
    }

    /// Adds to the failure of a batch which lines were stored.
    fn explain(&self, PartialSend { failure, stored, is_certain }: PartialSend) -> Failure {
        let leading = stored.iter().take_while(|is_stored| **is_stored).count();
        let later = stored[leading..].iter().filter(|is_stored| **is_stored).count();
        let (sent, last) = (self.sent + leading as u64, self.sent + stored.len() as u64);
        failure.with_detail(match (is_certain, later) {
            (true, 0) => self.stopped_after(leading),
            (true, _) => {
                format!("{}, and so were {later} of the later lines up to {last}", self.stopped_after(leading))
            }
            (false, _) => {
                format!("{sent} records were sent, and lines {} to {last} may or may not be stored", sent + 1)
            }
        })
    }

    fn record(&mut self, line: &[u8]) -> Result<OwnedRecord, Failure> {
        let Produce { key, key_delimiter, headers, time, .. } = self.options;
        let fixed_key = key.as_deref().map(str::as_bytes);
        let (key, value) = match self.syntax.separator.map(|separator| (separator, find(line, separator))) {
            None => (fixed_key, line),
            Some((separator, Some(at))) => (Some(&line[..at]), &line[at + separator.len()..]),
            Some(_) if key_delimiter.is_some() => {
                self.keyless += u64::from(fixed_key.is_none());
                (fixed_key, line)
            }
            Some((separator, None)) => {
                let [separator, shown] = [separator, &line[..line.len().min(SHOWN_BYTES)]].map(String::from_utf8_lossy);
                let more = if line.len() > SHOWN_BYTES { "…" } else { "" };
                return Err(Failure::usage(format!(
                    "separator {separator:?} is missing from the line {shown:?}{more}"
                )));
            }
        };
        let unless_null = |bytes: &[u8]| (self.syntax.null != Some(bytes)).then(|| bytes.to_vec());
        let header = |text: &String| match text.split_once('=').or_else(|| text.split_once(':')) {
            Some((name, value)) => (name.to_owned(), Some(value.into())),
            None => (text.clone(), None),
        };
        Ok(OwnedRecord {
            key: key.and_then(unless_null),
            value: unless_null(value),
            headers: headers.iter().map(header).collect(),
            timestamp: time.unwrap_or_else(|| std::time::SystemTime::now().into()),
        })
    }

    fn send(&mut self, records: &[OwnedRecord]) -> Result<Vec<RecordMetadata>, PartialSend> {
        let mut borrowed: Vec<Record<'_>> = records.iter().map(OwnedRecord::as_record).collect();
        if let Some(partition) = self.options.partition.and_then(|partition| partition.try_into().ok()) {
            borrowed = borrowed.into_iter().map(|record| record.partition(partition)).collect();
        }
        let sent = self.store.send_tracked(self.topic, self.options.acks.acks(), &borrowed)?;
        self.sent += sent.len() as u64;
        Ok(sent)
    }

    fn print(&mut self, sent: Vec<RecordMetadata>) -> Result<(), Failure> {
        if self.options.quiet && !self.output.is_json() {
            return Ok(());
        }
        sent.into_iter().try_for_each(|RecordMetadata { partition, offset }| {
            let place = Sent { topic: self.topic.as_str(), partition, offset };
            self.output.print(&place, format_args!("{}-{partition} at offset {offset}", self.topic))
        })
    }
}

//! `headwater import`: sends the rows of a CSV file or the lines of a JSON Lines file to a topic.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, stdin};
use std::path::PathBuf;
use std::time::{Instant, SystemTime};

use clap::{Args, ValueEnum};
use headwater::{OwnedRecord, PartitionId, Record, Timestamp, TopicName};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::args::position::time;
use crate::backend::Backend;
use crate::backend::target::{IfMissing, Target};
use crate::commands::dump_verify::is_corruption_report;
use crate::commands::produce::AcksOption;
use crate::exit::{Exit, Failure, print_stderr};
use crate::format::json_fields::Fields;
use crate::format::json_line::ExportedRecord;
use crate::output::Output;
use crate::signal::StopSignal;

/// The number of records at which a batch is full and is sent.
const BATCH: usize = 2000;
/// The total size of the record values, in bytes, at which a batch is full and is sent.
const BATCH_BYTES: usize = 512 << 10;
/// The maximum number of CSV rows that are scanned to detect a timestamp column.
const ROWS_AHEAD: usize = 1000;

/// The error message for input that is not UTF-8.
const NO_UTF8: &str = "invalid UTF-8; convert the file, for example with `iconv -f LATIN1 -t UTF-8`";

/// The `--time` value that gives every record the current time.
const NOW: &str = "now";

/// The error kind for an input line that cannot be parsed.
const UNREADABLE: &str = "invalid_record";

#[derive(Args)]
pub(crate) struct Import {
    /// File to import; `-` means standard input
    file: PathBuf,
    /// Topic to import into. It is created if it does not exist
    #[arg(long)]
    topic: String,
    /// Column or JSON field to use as the record key [default: no key]
    #[arg(long, value_name = "COLUMN")]
    key: Option<String>,
    /// Column or JSON field to use as the record timestamp, or `now` for the current time [default: the CSV column that
    /// holds timestamps with a UTC offset, if there is exactly one; otherwise now]
    #[arg(long, value_name = "COLUMN")]
    time: Option<String>,
    /// How to handle a record whose timestamp column is empty [default: stop with an error]
    #[arg(long, value_enum)]
    time_missing: Option<MissingTime>,
    /// Input format [default: from the file extension: .csv, .json, .jsonl or .ndjson]
    #[arg(long, value_enum)]
    format: Option<InputFormat>,
    /// Number of partitions, if the topic has to be created
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    partitions: PartitionId,
    #[command(flatten)]
    acks: AcksOption,
    #[command(flatten)]
    target: Target,
}

/// The policy for a record whose timestamp column is empty.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum MissingTime {
    /// Skip the record
    Skip,
    /// Use the current time
    Now,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum InputFormat {
    /// A header line, then one row per record. Each row becomes a JSON object
    Csv,
    /// One JSON value per line. Lines written by `export` are restored with their key, headers and timestamp
    Json,
}

#[derive(Serialize)]
struct Imported<'a> {
    topic: &'a str,
    records: u64,
    /// The number of records that were skipped because they had no timestamp.
    skipped: u64,
    /// The column that supplied the timestamps, or `None` if the current time was used.
    time: Option<&'a str>,
    seconds: f64,
}

pub(crate) fn import(options: &Import, output: &mut Output) -> Result<(), Failure> {
    let topic = TopicName::new(&options.topic).map_err(headwater::Error::from)?;
    let form = options.input_format()?;
    let started = Instant::now();
    let stop = StopSignal::install_with_deadline()?;
    let (input, progress) = open(&options.file)?;
    let mut store = options.target.open(IfMissing::Create)?;
    let mut batch = Batch {
        options,
        store: &mut *store,
        topic: &topic,
        stop,
        records: Vec::new(),
        bytes: 0,
        topic_exists: false,
        sent: 0,
        skipped: 0,
    };
    let named = options.time.as_deref().filter(|name| *name != NOW);
    let read = match form {
        InputFormat::Csv => options.read_csv(input, &mut batch),
        InputFormat::Json => options.read_lines(BufReader::new(input), named, &mut batch),
    };
    progress.finish_and_clear();
    // After a parse error or a signal, still send the records read so far. After a send error, do not try again.
    let is_to_be_sent = match &read {
        Ok(_) => true,
        Err(Failure::Error { exit: Exit::Interrupted, .. } | Failure::Error { kind: UNREADABLE, .. }) => {
            !batch.records.is_empty()
        }
        Err(_) => false,
    };
    let sent = if is_to_be_sent { batch.send() } else { Ok(()) };
    let Batch { sent: records, skipped, .. } = batch;
    let before = |failure: Failure| match records {
        0 => failure,
        records => failure.with_detail(format_args!("{records} records before that were imported")),
    };
    let time = read.and_then(|time| sent.map(|()| time)).map_err(before)?;
    let (time, seconds) = (time.as_deref(), started.elapsed().as_secs_f64());
    let of = time.map_or_else(|| "set to the current time (see --time)".into(), |column| format!("from {column}"));
    let less = if skipped > 0 { format!("; skipped {skipped} without a timestamp") } else { String::new() };
    let words = format!("{records} records imported to {topic} in {seconds:.1} s; timestamps {of}{less}");
    output.print(&Imported { topic: topic.as_str(), records, skipped, time, seconds }, words)?;
    store.close()
}

/// Opens the file to import, or stdin if `path` is `-`. Also returns a progress bar, which is hidden for stdin.
fn open(path: &PathBuf) -> Result<(Box<dyn Read>, ProgressBar), Failure> {
    if path.as_os_str() == "-" {
        return Ok((Box::new(stdin()), ProgressBar::hidden()));
    }
    let failed = |error| Failure::file(path.display(), &error);
    let file = File::open(path).map_err(failed)?;
    let style = ProgressStyle::with_template("{bar:40} {bytes} of {total_bytes}, {eta} left")
        .expect("the progress bar template is valid");
    let progress = ProgressBar::new(file.metadata().map_err(failed)?.len()).with_style(style);
    Ok((Box::new(progress.wrap_read(file)), progress))
}

/// The records that are waiting to be sent, and the import's running totals.
struct Batch<'a> {
    options: &'a Import,
    store: &'a mut dyn Backend,
    topic: &'a TopicName,
    stop: StopSignal,
    records: Vec<OwnedRecord>,
    bytes: usize,
    /// Whether the destination topic is known to exist. It is created only at the first send, so an error on the first
    /// input line leaves no empty topic behind.
    topic_exists: bool,
    sent: u64,
    skipped: u64,
}

impl Batch<'_> {
    /// Adds a record and sends the batch if it is full. `None` stands for an input row that was skipped for lack of a
    /// timestamp, and is only counted.
    fn add(&mut self, record: Option<OwnedRecord>) -> Result<(), Failure> {
        let Some(record) = record else {
            self.skipped += 1;
            return Ok(());
        };
        self.bytes += record.value.as_ref().map_or(0, Vec::len);
        self.records.push(record);
        if self.stop.is_requested() {
            return Err(Failure::interrupted());
        }
        if self.records.len() >= BATCH || self.bytes >= BATCH_BYTES { self.send() } else { Ok(()) }
    }

    fn send(&mut self) -> Result<(), Failure> {
        if !self.topic_exists {
            match self.store.create(self.topic, Some(self.options.partitions), &[]) {
                Err(Failure::Error { kind: "topic_exists", .. }) => {}
                made => made?,
            }
            self.topic_exists = true;
        }
        if !self.records.is_empty() {
            let records: Vec<Record<'_>> = self.records.iter().map(OwnedRecord::as_record).collect();
            self.store.send(self.topic, self.options.acks.acks(), &records)?;
            self.sent += records.len() as u64;
            self.records.clear();
            self.bytes = 0;
        }
        Ok(())
    }
}

impl Import {
    fn input_format(&self) -> Result<InputFormat, Failure> {
        let extension = self.file.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
        match (self.format, extension) {
            (Some(form), _) => Ok(form),
            (None, "csv") => Ok(InputFormat::Csv),
            (None, "json" | "jsonl" | "ndjson") => Ok(InputFormat::Json),
            _ => Err(Failure::usage(format!(
                "cannot detect the format of {}; pass --format csv or --format json",
                self.file.display()
            ))),
        }
    }

    fn parse_error(&self, line: u64, why: impl std::fmt::Display) -> Failure {
        Failure::new(Exit::Failed, UNREADABLE, format!("{} line {line}: {why}", self.file.display()))
    }

    /// Fails if `--time-missing` was given although the input has no timestamp column, which `has_times` indicates.
    fn check_time_missing(&self, has_times: bool) -> Result<(), Failure> {
        match self.time_missing {
            Some(_) if !has_times => Err(Failure::usage("--time-missing needs a timestamp column; pass --time COLUMN")),
            _ => Ok(()),
        }
    }

    /// Parses `text`, a value of the timestamp column named `column`. If it is empty, applies `--time-missing`: returns
    /// `None` for `skip` and the current time for `now`, and fails without that option.
    fn parse_timestamp(&self, column: &str, text: &str) -> Result<Option<Timestamp>, String> {
        match self.time_missing {
            _ if !text.is_empty() => time(text).map(Some).map_err(|error| format!("{column}: {error}")),
            Some(MissingTime::Skip) => Ok(None),
            Some(MissingTime::Now) => Ok(Some(SystemTime::now().into())),
            None => Err(format!(
                "timestamp column {column} is empty; pass `--time-missing skip` to skip such records, or \
                 `--time-missing now` to use the current time"
            )),
        }
    }

    /// Adds the rows of a CSV file to `batch`. Returns the name of the timestamp column, if there is one.
    fn read_csv(&self, input: Box<dyn Read>, batch: &mut Batch<'_>) -> Result<Option<String>, Failure> {
        let mut rows = csv::Reader::from_reader(input);
        let names = rows.headers().map_err(|error| self.parse_error(1, reason(&error)))?.clone();
        if let Some(name) =
            names.iter().enumerate().find(|(at, name)| names.iter().take(*at).any(|other| other == *name))
        {
            return Err(self.parse_error(1, format_args!("duplicate column name {:?}", name.1)));
        }
        let column = |name: &str| {
            let known = || names.iter().collect::<Vec<_>>().join(", ");
            let at = names.iter().position(|known| known == name);
            at.ok_or_else(|| Failure::usage(format!("column {name:?} does not exist; the columns are {}", known())))
        };
        let key = self.key.as_deref().map(column).transpose()?;
        let mut time_at = self.time.as_deref().filter(|name| *name != NOW).map(column).transpose()?;
        let names_json: Vec<String> = names.iter().map(quoted).collect();
        let (mut rows, mut ahead) = (rows.into_records(), Vec::new());
        // Read ahead to detect the timestamp column, because it may be empty in the first rows.
        let mut timestamp_columns = Vec::new();
        while self.time.is_none() && timestamp_columns.is_empty() && ahead.len() < ROWS_AHEAD {
            let Some(row) = rows.next() else { break };
            timestamp_columns = row.as_ref().map(find_timestamp_columns).unwrap_or_default();
            ahead.push(row);
        }
        if let [only] = timestamp_columns[..] {
            time_at = Some(only);
        }
        self.check_time_missing(time_at.is_some())?;
        for row in ahead.into_iter().chain(rows) {
            let row = row.map_err(|error| self.parse_error(rows_line(&error), reason(&error)))?;
            let line = row.position().map_or(0, csv::Position::line);
            let timestamp = match time_at {
                Some(at) => {
                    self.parse_timestamp(&names[at], &row[at]).map_err(|error| self.parse_error(line, error))?
                }
                None => Some(SystemTime::now().into()),
            };
            let fields = names_json.iter().zip(&row).map(|(name, cell)| format!("{name}:{}", json(cell)));
            let value = format!("{{{}}}", fields.collect::<Vec<_>>().join(","));
            let key = key.map(|at| row[at].as_bytes().to_vec());
            let record = |timestamp| OwnedRecord { key, value: Some(value.into()), headers: Vec::new(), timestamp };
            batch.add(timestamp.map(record))?;
        }
        Ok(time_at.map(|at| names[at].to_owned()))
    }

    /// Adds a record to `batch` for each line of a JSON Lines file. `time_of` is the field that `--time` names. Returns
    /// the name of the field that supplied the timestamps, if any.
    fn read_lines(
        &self,
        mut input: impl BufRead,
        time_of: Option<&str>,
        batch: &mut Batch<'_>,
    ) -> Result<Option<String>, Failure> {
        self.check_time_missing(time_of.is_some())?;
        let (mut line, mut times) = (String::new(), time_of);
        for number in 1.. {
            line.clear();
            let read = input.read_line(&mut line).map_err(|error| match error.kind() {
                io::ErrorKind::InvalidData => self.parse_error(number, NO_UTF8),
                _ => Failure::file(self.file.display(), &error),
            });
            if read? == 0 {
                break;
            }
            // Strip the byte order mark that some programs write.
            let text = line.trim_start_matches('\u{feff}').trim();
            if text.is_empty() {
                continue;
            }
            let is_plain = self.key.is_some() || self.time.is_some();
            if !is_plain && is_corruption_report(text) {
                print_stderr(format!(
                    "line {number} is a damage report from `dump`, not a record, and was skipped: {text}"
                ));
                continue;
            }
            let record = match ExportedRecord::read(text).filter(|_| !is_plain) {
                Some(written) => {
                    times = Some("time");
                    written.into_record().map(Some)
                }
                None => self.record(text, time_of),
            };
            batch.add(record.map_err(|error| self.parse_error(number, error))?)?;
        }
        Ok(times.map(str::to_owned))
    }

    /// Builds a record whose value is the JSON `text`, taking its timestamp from the field named `time_of` or else the
    /// current time. Returns `None` if that field is empty and `--time-missing skip` was given.
    fn record(&self, text: &str, time_of: Option<&str>) -> Result<Option<OwnedRecord>, String> {
        serde_json::from_str::<&RawValue>(text).map_err(|error| invalid_json_message(&error))?;
        let field = |name: &str| {
            let fields: Fields<'_> = serde_json::from_str(text).map_err(|error| invalid_json_message(&error))?;
            let Some(value) = fields.get(name).map(RawValue::get) else { return Ok(None) };
            let plain = |text: &str| serde_json::from_str::<Cow<'_, str>>(text).map(Cow::into_owned);
            if value.starts_with('"') {
                plain(value).map(Some).map_err(|error| error.to_string())
            } else {
                Ok(Some(value.to_owned()))
            }
        };
        let timestamp = match time_of {
            Some(name) => {
                self.parse_timestamp(name, field(name)?.filter(|text| text != "null").as_deref().unwrap_or_default())?
            }
            None => Some(SystemTime::now().into()),
        };
        let key_of = |name: &String| field(name)?.ok_or_else(|| format!("key field {name:?} is missing"));
        let key = self.key.as_ref().map(key_of).transpose()?.map(String::into_bytes);
        Ok(timestamp.map(|timestamp| OwnedRecord { key, value: Some(text.into()), headers: Vec::new(), timestamp }))
    }
}

/// Returns the error message for a CSV row that cannot be parsed.
fn reason(error: &csv::Error) -> String {
    match error.kind() {
        csv::ErrorKind::Utf8 { .. } => NO_UTF8.into(),
        csv::ErrorKind::UnequalLengths { expected_len, len, .. } => {
            format!("expected {expected_len} fields as in the header, found {len}; check for an unclosed `\"`")
        }
        _ => error.to_string(),
    }
}

/// Returns the error message for a line of invalid JSON. It omits serde's line number, which is always 1.
fn invalid_json_message(error: &serde_json::Error) -> String {
    let words = error.to_string();
    let what = words.split(" at line ").next().unwrap_or_default();
    format!("invalid JSON: {what} at column {}", error.column())
}

fn rows_line(error: &csv::Error) -> u64 {
    error.position().map_or(0, csv::Position::line)
}

/// Returns the indexes of the cells in `row` that are timestamps with a UTC offset.
fn find_timestamp_columns(row: &csv::StringRecord) -> Vec<usize> {
    let moments = row.iter().enumerate().filter(|(_, cell)| cell.parse::<jiff::Timestamp>().is_ok());
    moments.map(|(at, _)| at).collect()
}

/// Converts a CSV cell to JSON: null if it is empty, a number if it is a valid JSON number, and a string otherwise.
fn json(cell: &str) -> String {
    let may_be_number = cell.starts_with(|first: char| first == '-' || first.is_ascii_digit());
    match cell {
        "" => "null".into(),
        number if may_be_number && serde_json::from_str::<&RawValue>(number).is_ok_and(|raw| raw.get() == number) => {
            number.into()
        }
        text => quoted(text),
    }
}

fn quoted(text: &str) -> String {
    serde_json::to_string(text).expect("a string always serializes to JSON")
}

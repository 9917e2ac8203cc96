//! `headwater dump` and `headwater verify`: read a data directory without a broker, even if it is corrupt.

use std::collections::BTreeMap;
use std::io::Write;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use clap::Args;
use headwater::inspect::{Directory, Item, PartitionReport};
use headwater::{Corruption, Error, IsolationLevel, Offset, PartitionId, TopicPartition};
use serde::Serialize;
use serde::de::IgnoredAny;

use crate::args::isolation::IsolationOption;
use crate::backend::target::DEFAULT_DIR;
use crate::exit::{Exit, Failure, print_stderr};
use crate::format::{Layout, PrintOptions, Printer};
use crate::output::{COMMON_HEADING, Output, Row};

/// The options that select the directory and partitions to inspect.
#[derive(Args)]
pub(crate) struct InspectOptions {
    /// Data directory, unless --dir is given, and then the topics to read
    #[arg(value_name = "DIR|TOPIC")]
    operands: Vec<PathBuf>,
    /// Data directory. It is only read, and may be in use by a broker [default: data]
    #[arg(long, alias = "data-dir", help_heading = COMMON_HEADING)]
    dir: Option<PathBuf>,
    /// Read only this topic; can be repeated. By default `dump` skips internal topics, and `verify` lists them only if
    /// they are corrupt
    #[arg(long = "topic", short, value_name = "TOPIC", value_delimiter = ',')]
    topics: Vec<String>,
    /// Read only these partitions, separated by commas [default: all]
    #[arg(long = "partition", short, value_name = "NUMBER", value_delimiter = ',')]
    partitions: Vec<PartitionId>,
}

#[derive(Args)]
pub(crate) struct Dump {
    #[command(flatten)]
    files: InspectOptions,
    #[command(flatten)]
    isolation: IsolationOption,
    /// Output format, as in `consume`. Corrupt ranges are always reported on standard error, and with json also among
    /// the records
    #[arg(long, short, value_parser = Layout::parse, default_value = "json")]
    format: Layout,
    #[command(flatten)]
    printing: PrintOptions,
}

impl InspectOptions {
    fn dir(&self) -> &Path {
        self.dir.as_ref().or(self.operands.first()).map_or(Path::new(DEFAULT_DIR), PathBuf::as_path)
    }

    /// Returns the topics that were named, as operands or with `--topic`.
    fn topics(&self) -> Vec<String> {
        let operands = self.operands.iter().skip(usize::from(self.dir.is_none()));
        operands.map(|name| name.display().to_string()).chain(self.topics.iter().cloned()).collect()
    }

    /// Converts an error from opening the directory, whose operand may have been meant as a topic.
    fn explain(&self, error: Error) -> Failure {
        if self.dir.is_none() && !self.operands.is_empty() && !self.dir().exists() {
            return Failure::from(error).with_detail("the first operand is the directory; pass a topic with -t TOPIC");
        }
        error.into()
    }

    fn partitions(&self, directory: &Directory, with_internal: bool) -> Result<Vec<TopicPartition>, Failure> {
        let topics = self.topics();
        let is_wanted = |place: &TopicPartition| {
            let is_default = topics.is_empty() && (with_internal || !place.topic.is_internal());
            (is_default || topics.iter().any(|topic| topic == place.topic.as_str()))
                && (self.partitions.is_empty() || self.partitions.contains(&place.partition))
        };
        let mut partitions = directory.partitions();
        partitions.retain(is_wanted);
        if let Some(topic) = topics.iter().find(|topic| partitions.iter().all(|place| place.topic.as_str() != *topic)) {
            let words =
                format!("{} has no topic {topic}, or the topic lacks the requested partition", self.dir().display());
            return Err(Failure::new(Exit::NotFound, "unknown_topic", words));
        }
        Ok(partitions)
    }
}

/// Returns whether a JSON line is a corruption report written by `dump`.
pub(crate) fn is_corruption_report(line: &str) -> bool {
    const FIELDS: [&str; 6] = ["damage", "file", "partition", "position", "reason", "topic"];
    line.contains(r#""damage":{"from":"#)
        && serde_json::from_str::<BTreeMap<String, IgnoredAny>>(line).is_ok_and(|fields| fields.keys().eq(FIELDS))
}

/// A corrupt range of a segment file or of the shared write-ahead log, as printed with `--json`.
#[derive(Serialize)]
pub(crate) struct CorruptionReport {
    topic: String,
    partition: PartitionId,
    damage: Range,
    file: String,
    position: u64,
    reason: &'static str,
}

/// The range of unreadable offsets; `to` is exclusive.
#[derive(Serialize)]
struct Range {
    from: Offset,
    to: Offset,
}

impl From<&Corruption> for CorruptionReport {
    fn from(damage: &Corruption) -> Self {
        Self {
            topic: damage.partition.topic.to_string(),
            partition: damage.partition.partition,
            damage: Range { from: damage.from, to: damage.to },
            file: damage.path.display().to_string(),
            position: damage.position,
            reason: damage.reason,
        }
    }
}

impl CorruptionReport {
    pub(crate) fn message(&self) -> String {
        let Self { topic, partition, damage: Range { from, to }, file, position, reason } = self;
        if from == to {
            return format!("{file}, byte {position}: {reason}");
        }
        format!(
            "{topic}-{partition}: offsets {from} to {to} (exclusive) cannot be read: {file}, byte {position}: {reason}"
        )
    }
}

pub(crate) fn dump(options: &Dump, output: &mut Output) -> Result<(), Failure> {
    let new_printer = || Printer::with_options(options.format.clone(), &options.printing);
    let (mut printer, mut topic) = (new_printer()?, None);
    let directory = Directory::salvage(options.files.dir()).map_err(|error| options.files.explain(error))?;
    let mut damaged = directory.wal_corruption().len() as u64;
    for damage in directory.wal_corruption() {
        report_corruption(&CorruptionReport::from(damage), &printer, output)?;
    }
    for place in options.files.partitions(&directory, false)? {
        // The columns of a table are those of one topic.
        if topic.replace(place.topic.clone()).is_some_and(|previous| previous != place.topic) {
            printer = new_printer()?;
        }
        let mut written = Ok(());
        let print = |seen: Item<'_>| {
            written = match &seen {
                Item::Record(record) => printer.print(output, &place.topic, place.partition, *record),
                Item::Damage(damage) => report_corruption(&CorruptionReport::from(damage), &printer, output),
            };
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let report = match options.isolation.level() {
            IsolationLevel::ReadUncommitted => directory.read(&place, print),
            _ => directory.read_committed(&place, print),
        };
        written?;
        let Some(report) = unless_deleted(report)? else { continue };
        damaged += report.damaged;
        if report.uncommitted > 0 {
            print_stderr(format_args!(
                "warning: {} records of {place} are left out, because their transactions are not known to be committed; \
                 `--isolation-level read_uncommitted` includes them",
                report.uncommitted
            ));
        }
    }
    output.flush()?;
    directory.check()?;
    conclude(damaged)
}

/// Wraps the result of scanning a partition's files in `Some`. Returns `None` instead of an error if a running broker
/// deleted the topic during the scan.
fn unless_deleted(report: Result<PartitionReport, Error>) -> Result<Option<PartitionReport>, Error> {
    if matches!(report, Err(Error::TopicDeleted { .. })) { Ok(None) } else { report.map(Some) }
}

fn report_corruption(damaged: &CorruptionReport, printer: &Printer, output: &mut Output) -> Result<(), Failure> {
    print_stderr(damaged.message());
    if printer.is_json() {
        serde_json::to_writer(&mut *output, damaged).map_err(std::io::Error::from)?;
        writeln!(output)?;
    }
    Ok(())
}

const UNKNOWN_STATE: &str = "unknown";

/// The result of verifying one partition.
#[derive(Serialize)]
struct Verified {
    topic: String,
    partition: PartitionId,
    first: Offset,
    end: Offset,
    records: u64,
    segments: usize,
    /// `whole` if the log is intact, `torn` if recovery will truncate an incomplete write at its end, `damaged` if
    /// it is corrupt, or `unknown` if segments may be missing.
    state: &'static str,
    damage: Vec<CorruptionReport>,
}

impl Verified {
    fn new(report: &PartitionReport, damage: Vec<CorruptionReport>) -> Self {
        let state = match (&damage[..], &report.torn) {
            ([], _) if report.has_unknown_bounds => UNKNOWN_STATE,
            ([], None) => "whole",
            ([], Some(_)) => "torn",
            _ => "damaged",
        };
        Self {
            topic: report.partition.topic.to_string(),
            partition: report.partition.partition,
            first: report.offsets.start,
            end: report.offsets.end,
            records: report.records,
            segments: report.segments,
            state,
            damage,
        }
    }

    /// Returns a row for the shared write-ahead log, if it is corrupt.
    fn of_wal(corruption: &[Corruption]) -> Option<Self> {
        let TopicPartition { topic, partition } = &corruption.first()?.partition;
        Some(Self {
            topic: topic.to_string(),
            partition: *partition,
            first: 0,
            end: 0,
            records: 0,
            segments: 0,
            state: "damaged",
            damage: corruption.iter().map(CorruptionReport::from).collect(),
        })
    }
}

impl Row for Verified {
    const HEAD: &'static [&'static str] = &["TOPIC", "PARTITION", "FIRST", "END", "RECORDS", "SEGMENTS", "STATE"];

    fn cells(&self) -> Vec<String> {
        let Self { topic, partition, first, end, records, segments, state, .. } = self;
        vec![
            topic.clone(),
            partition.to_string(),
            first.to_string(),
            end.to_string(),
            records.to_string(),
            segments.to_string(),
            (*state).into(),
        ]
    }
}

pub(crate) fn verify(options: &InspectOptions, output: &mut Output) -> Result<(), Failure> {
    let directory = Directory::open(options.dir()).map_err(|error| options.explain(error))?;
    let mut verified = Vec::from_iter(Verified::of_wal(directory.wal_corruption()));
    for place in options.partitions(&directory, true)? {
        let mut damage = Vec::new();
        let report = directory.read(&place, |seen| {
            if let Item::Damage(found) = &seen {
                damage.push(CorruptionReport::from(found));
            }
            ControlFlow::Continue(())
        });
        let is_shown = !place.topic.is_internal() || !options.topics().is_empty() || !damage.is_empty();
        if let Some(report) = unless_deleted(report)?.filter(|report| is_shown || report.has_unknown_bounds) {
            if let Some(offsets) = report.behind_torn.as_ref().filter(|_| !output.is_json() && !damage.is_empty()) {
                print_stderr(format_args!(
                    "{place}: valid batches of offsets {offsets:?} follow the torn tail; a broker quarantines them"
                ));
            }
            verified.push(Verified::new(&report, damage));
        }
    }
    output.table(&verified)?;
    output.flush()?;
    let damage = || verified.iter().flat_map(|partition| &partition.damage);
    if !output.is_json() {
        damage().for_each(|damaged| print_stderr(damaged.message()));
    }
    directory.check()?;
    directory.check_node()?;
    conclude(damage().count() as u64)?;
    match verified.iter().filter(|partition| partition.state == UNKNOWN_STATE).count() {
        0 => Ok(()),
        count => Err(Failure::new(
            Exit::Corrupt,
            "damaged",
            format!(
                "{count} partition(s) have no valid `control` file, so their first or last segments may be missing; \
                 copy the directory again, or start a broker on it to accept the records that are there"
            ),
        )),
    }
}

fn conclude(damaged: u64) -> Result<(), Failure> {
    match damaged {
        0 => Ok(()),
        places => Err(Failure::new(
            Exit::Corrupt,
            "damaged",
            format!(
                "found {places} corrupt range(s); restore the files from a backup, or pass `--on-damage skip` to \
                 `serve`, `consume` or `backup`"
            ),
        )),
    }
}

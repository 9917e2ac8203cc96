//! `headwater consume`: prints a topic's records to stdout, up to an end position or continuously.

use std::io::{IsTerminal, Write, stdout};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use headwater::client::Positions;
use headwater::{IsolationLevel, PartitionId, Start, TopicName, TopicPartition};

use crate::args::position::parse_position;
use crate::backend::target::{IfMissing, Target};
use crate::backend::{Backend, Reader, RecordCallback};
use crate::exit::{Exit, Failure, print_stderr};
use crate::format::{Format, Printer};
use crate::output::Output;
use crate::signal::StopSignal;

/// The longest time that one poll waits for records, which is also the longest delay before Ctrl-C is noticed.
const POLL_TIMEOUT: Duration = Duration::from_millis(250);
/// The time that a group member without `--follow` waits for a partition assignment before the command fails.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Args)]
pub(crate) struct Consume {
    /// Topic to read
    topic: String,
    #[command(flatten)]
    range: RangeOptions,
    /// Keep waiting for new records until Ctrl-C
    #[arg(long, short, conflicts_with = "until")]
    follow: bool,
    /// Consume in this consumer group: start at its committed offsets, and commit the records that were printed
    #[arg(long, conflicts_with = "partition")]
    group: Option<String>,
    /// Output format [default: value, or json with --json]
    #[arg(long, value_enum)]
    format: Option<Format>,
    #[command(flatten)]
    target: Target,
}

/// The options that select which records of a topic to read.
#[derive(Args)]
pub(crate) struct RangeOptions {
    /// Start position: an offset, a time such as 2013-06-01 (UTC) or -1h, earliest or latest. With `consume --group`, a
    /// committed offset takes precedence, unless it has been deleted from the log [default: earliest]
    #[arg(long, value_name = "POSITION", value_parser = parse_position, allow_hyphen_values = true)]
    from: Option<Start>,
    /// End position (exclusive), in the same forms as --from [default: the log end offset when the command starts]
    #[arg(long, value_name = "POSITION", value_parser = parse_position, allow_hyphen_values = true)]
    until: Option<Start>,
    /// Read only this partition [default: all]
    #[arg(long, value_name = "NUMBER")]
    partition: Option<PartitionId>,
    /// Stop after this many records [default: no limit]
    #[arg(long, short = 'n', value_name = "RECORDS")]
    pub(crate) limit: Option<u64>,
    /// Whether to read the records of open and aborted transactions
    #[arg(long, value_enum, value_name = "LEVEL", default_value = "read_uncommitted")]
    isolation_level: Isolation,
}

/// Kafka's `isolation.level`.
#[derive(Clone, Copy, ValueEnum)]
enum Isolation {
    /// Read all records, including those of open and aborted transactions
    #[value(name = "read_uncommitted", alias = "read-uncommitted")]
    ReadUncommitted,
    /// Skip aborted records, and stop at the first record of an open transaction
    #[value(name = "read_committed", alias = "read-committed")]
    ReadCommitted,
}

impl RangeOptions {
    pub(crate) fn isolation_level(&self) -> IsolationLevel {
        match self.isolation_level {
            Isolation::ReadUncommitted => IsolationLevel::ReadUncommitted,
            Isolation::ReadCommitted => IsolationLevel::ReadCommitted,
        }
    }

    fn start(&self) -> Start {
        self.from.unwrap_or(Start::Earliest)
    }

    /// Returns the offset that `--from` refers to in each partition of `topic`, or only in the one that `--partition`
    /// selects.
    pub(crate) fn starts(&self, store: &mut dyn Backend, topic: &TopicName) -> Result<Positions, Failure> {
        self.resolve(store, topic, self.start())
    }

    /// Returns the exclusive end offset that `--until` refers to in each partition of `topic`, or only in the one that
    /// `--partition` selects.
    pub(crate) fn ends(&self, store: &mut dyn Backend, topic: &TopicName) -> Result<Positions, Failure> {
        self.resolve(store, topic, self.until.unwrap_or(Start::Latest))
    }

    fn resolve(&self, store: &mut dyn Backend, topic: &TopicName, place: Start) -> Result<Positions, Failure> {
        let mut places = store.positions(topic, place)?;
        if let Some(partition) = self.partition {
            let count = places.len();
            places.retain(|place, _| place.partition == partition);
            if places.is_empty() {
                let words = format!(
                    "partition {partition} does not exist; topic {topic} has partitions 0 to {}",
                    count.saturating_sub(1)
                );
                return Err(Failure::new(Exit::NotFound, "unknown_partition", words));
            }
        }
        Ok(places)
    }
}

pub(crate) fn consume(options: &Consume, output: &mut Output) -> Result<(), Failure> {
    let format = options.format.unwrap_or(if output.is_json() { Format::Json } else { Format::Value });
    let topic = TopicName::new(&options.topic).map_err(headwater::Error::from)?;
    let mut stop = StopSignal::install_with_deadline()?;
    let mut store = options.target.open(IfMissing::Fail)?;
    store.set_isolation_level(options.range.isolation_level());
    let ends = if options.follow { None } else { Some(options.range.ends(&mut *store, &topic)?) };
    let reader = match &options.group {
        Some(group) => {
            reset_if_deleted(&mut *store, group, &topic, options.range.from)?;
            store.member(group, &topic, options.range.start())?
        }
        None => {
            let starts = options.range.starts(&mut *store, &topic)?;
            store.reader(starts)?
        }
    };
    let mut printer = Printer::new(format);
    let mut reading = BoundedReader::new(reader, ends, options.range.limit);
    // Flush after each poll for a terminal or `--follow`. With a group, records must be flushed before they are
    // committed.
    let flush_each_poll = options.follow || options.group.is_some() || stdout().is_terminal();
    while !stop.is_requested()
        && reading.poll(&mut |topic, partition, record| printer.print(output, topic, partition, record))?
    {
        if flush_each_poll {
            output.flush()?;
        }
        if options.group.is_some() {
            reading.commit()?;
        }
    }
    output.flush()?;
    // Ctrl-C is the normal way to end `--follow`. Otherwise it means that the output is incomplete.
    let is_interrupted = stop.is_requested() && !options.follow && !reading.is_done()?;
    reading.end()?;
    store.close()?;
    if is_interrupted { Err(Failure::interrupted()) } else { Ok(()) }
}

/// Handles a consumer group whose committed offset points to deleted records. If `--from` was given, moves the group to
/// that position and prints a warning. Otherwise fails, so that records are never skipped silently.
fn reset_if_deleted(
    store: &mut dyn Backend,
    group: &str,
    topic: &TopicName,
    from: Option<Start>,
) -> Result<(), Failure> {
    let starts = store.positions(topic, Start::Earliest)?;
    let mut deleted = store.committed(group)?;
    deleted.retain(|(place, offset)| starts.get(place).is_some_and(|start| offset < start));
    let Some((place, offset)) = deleted.first() else { return Ok(()) };
    let Some(from) = from else {
        let words = format!(
            "group {group:?} is at offset {offset} of {place}, but the records before {} were deleted; pass \
             `--from earliest` to skip them",
            starts[place]
        );
        return Err(Failure::new(Exit::Failed, "offset_out_of_range", words));
    };
    let targets = store.positions(topic, from)?;
    let moved: Vec<_> = deleted.iter().map(|(place, _)| (place.clone(), targets[place])).collect();
    store.set_offsets(group, &moved)?;
    for ((place, was), (_, target)) in deleted.iter().zip(&moved) {
        let count = target.saturating_sub(*was);
        print_stderr(format_args!(
            "warning: group {group:?} skips {count} records of {place} (offsets {was}..{target}): its committed offset \
             was deleted from the log"
        ));
    }
    Ok(())
}

/// A [`Reader`] that stops at given end offsets or after a number of records.
pub(crate) struct BoundedReader<'a> {
    reader: Box<dyn Reader + 'a>,
    /// The exclusive end offset of each partition, or `None` with `--follow`.
    ends: Option<Positions>,
    remaining: u64,
    /// The offset to commit for each partition: the one after the last record that `poll` has delivered to its caller.
    done: Positions,
    /// The last time at which the reader had an assigned partition, or else its creation time.
    last_assigned: Instant,
}

impl<'a> BoundedReader<'a> {
    pub(crate) fn new(reader: Box<dyn Reader + 'a>, ends: Option<Positions>, limit: Option<u64>) -> Self {
        Self {
            reader,
            ends,
            remaining: limit.unwrap_or(u64::MAX),
            done: Positions::new(),
            last_assigned: Instant::now(),
        }
    }

    /// Polls once and calls `see` on each fetched record that is before its partition's end offset and within
    /// `--limit`. Returns false without polling if `--limit` or all end offsets had already been reached.
    pub(crate) fn poll(&mut self, see: &mut RecordCallback<'_>) -> Result<bool, Failure> {
        if self.is_done()? {
            return Ok(false);
        }
        let Self { reader, ends, remaining: left, done, last_assigned: since } = self;
        let mut is_cut = false;
        reader.poll(POLL_TIMEOUT, &mut |topic, partition, record| {
            let place = TopicPartition { topic: topic.clone(), partition };
            let is_past_end =
                ends.as_ref().is_some_and(|ends| ends.get(&place).is_some_and(|end| record.offset() >= *end));
            if *left == 0 || is_past_end {
                is_cut = true;
                return Ok(());
            }
            see(topic, partition, record)?;
            *left -= 1;
            done.insert(place, record.offset() + 1);
            Ok(())
        })?;
        if !is_cut {
            *done = reader.positions();
        }
        if !reader.positions().is_empty() {
            *since = Instant::now();
        }
        Ok(true)
    }

    /// Returns whether `--limit` records have been read, or every assigned partition has been read up to its end
    /// offset.
    pub(crate) fn is_done(&self) -> Result<bool, Failure> {
        Ok(self.remaining == 0 || self.is_at_end()?)
    }

    fn is_at_end(&self) -> Result<bool, Failure> {
        let Some(ends) = &self.ends else { return Ok(false) };
        let positions = self.reader.positions();
        if positions.is_empty() && self.last_assigned.elapsed() > ASSIGNMENT_TIMEOUT {
            let words = "no partition was assigned because other members of the group own them all; see `headwater groups describe`";
            return Err(Failure::new(Exit::Conflict, "group_in_use", words));
        }
        let is_read = |(place, at): (&TopicPartition, &u64)| ends.get(place).is_none_or(|end| at >= end);
        Ok(!positions.is_empty() && positions.iter().all(is_read))
    }

    /// Commits the consumer group's offsets for the records that `poll` has delivered so far.
    pub(crate) fn commit(&mut self) -> Result<(), Failure> {
        self.reader.commit(&self.done)
    }

    /// Leaves the consumer group, if the reader is a member of one.
    pub(crate) fn end(self) -> Result<(), Failure> {
        self.reader.leave()
    }
}

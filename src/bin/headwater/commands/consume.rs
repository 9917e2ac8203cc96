//! `headwater consume`: records from a topic to the standard output, once or for as long as they come.

use std::io::{IsTerminal, Write, stdout};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use headwater::client::Positions;
use headwater::{IsolationLevel, PartitionId, Start, TopicName, TopicPartition};

use crate::args::position::place;
use crate::backend::target::{Missing, Target};
use crate::backend::{Reader, See, Store};
use crate::exit::{Exit, Failure, note};
use crate::format::{Format, Printer};
use crate::output::Output;
use crate::signal::Stop;

/// How long one poll waits: as late may a Ctrl-C be noticed.
const WAIT: Duration = Duration::from_millis(250);
/// How long a member waits for a share before it says that there is none.
const SHARE: Duration = Duration::from_secs(30);

#[derive(Args)]
pub(crate) struct Consume {
    /// The topic
    topic: String,
    #[command(flatten)]
    range: Range,
    /// Goes on when the end is reached, until Ctrl-C
    #[arg(long, short, conflicts_with = "until")]
    follow: bool,
    /// Reads for a group: goes on where that has committed, and commits what was written
    #[arg(long, conflicts_with = "partition")]
    group: Option<String>,
    /// How records are written [default: value, or json with --json]
    #[arg(long, value_enum)]
    format: Option<Format>,
    #[command(flatten)]
    target: Target,
}

/// A part of a topic.
#[derive(Args)]
pub(crate) struct Range {
    /// Where to begin: an offset, a time such as 2013-06-01 or -1h, earliest, latest. Where a group has committed it goes on
    /// from there instead, unless the log no longer has that offset [default: earliest]
    #[arg(long, value_name = "PLACE", value_parser = place, allow_hyphen_values = true)]
    from: Option<Start>,
    /// Where to end, as --from; what lies there is left out [default: the end as it is now]
    #[arg(long, value_name = "PLACE", value_parser = place, allow_hyphen_values = true)]
    until: Option<Start>,
    /// Only this partition
    #[arg(long, value_name = "NUMBER")]
    partition: Option<PartitionId>,
    /// At most so many records
    #[arg(long, short = 'n', value_name = "RECORDS")]
    pub(crate) limit: Option<u64>,
    /// Which records of transactions are read
    #[arg(long, value_enum, value_name = "LEVEL", default_value = "read_uncommitted")]
    isolation_level: Isolation,
}

/// Kafka's `isolation.level`.
#[derive(Clone, Copy, ValueEnum)]
enum Isolation {
    /// All, also those of open and aborted transactions
    #[value(name = "read_uncommitted", alias = "read-uncommitted")]
    ReadUncommitted,
    /// Only committed ones; the end is the first record of an open transaction
    #[value(name = "read_committed", alias = "read-committed")]
    ReadCommitted,
}

impl Range {
    pub(crate) fn isolation_level(&self) -> IsolationLevel {
        match self.isolation_level {
            Isolation::ReadUncommitted => IsolationLevel::ReadUncommitted,
            Isolation::ReadCommitted => IsolationLevel::ReadCommitted,
        }
    }

    fn start(&self) -> Start {
        self.from.unwrap_or(Start::Earliest)
    }

    /// Where it begins, by partition.
    pub(crate) fn starts(&self, store: &mut dyn Store, topic: &TopicName) -> Result<Positions, Failure> {
        self.places(store, topic, self.start())
    }

    /// Where it ends.
    pub(crate) fn ends(&self, store: &mut dyn Store, topic: &TopicName) -> Result<Positions, Failure> {
        self.places(store, topic, self.until.unwrap_or(Start::Latest))
    }

    fn places(&self, store: &mut dyn Store, topic: &TopicName, place: Start) -> Result<Positions, Failure> {
        let mut places = store.positions(topic, place)?;
        if let Some(partition) = self.partition {
            let count = places.len();
            places.retain(|place, _| place.partition == partition);
            if places.is_empty() {
                let words = format!("topic {topic} has partitions 0 to {}, not {partition}", count.saturating_sub(1));
                return Err(Failure::new(Exit::NotFound, "unknown_partition", words));
            }
        }
        Ok(places)
    }
}

pub(crate) fn consume(options: &Consume, output: &mut Output) -> Result<(), Failure> {
    let format = options.format.unwrap_or(if output.is_json() { Format::Json } else { Format::Value });
    let topic = TopicName::new(&options.topic).map_err(headwater::Error::from)?;
    let mut stop = Stop::listen_briefly()?;
    let mut store = options.target.open(Missing::Refused)?;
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
    let mut reading = Reading::new(reader, ends, options.range.limit);
    // A person, or who follows, wants to see a record when it comes.
    let is_watched = options.follow || options.group.is_some() || stdout().is_terminal();
    while !stop.is_told()
        && reading.poll(&mut |topic, partition, record| printer.print(output, topic, partition, record))?
    {
        if is_watched {
            output.flush()?;
        }
        if options.group.is_some() {
            reading.commit()?;
        }
    }
    output.flush()?;
    // Who follows ends so; anybody else has not seen all that was asked for.
    let is_cut = stop.is_told() && !options.follow && !reading.is_done()?;
    reading.end()?;
    store.close()?;
    if is_cut { Err(Failure::stopped()) } else { Ok(()) }
}

/// Handles committed offsets whose records were deleted. The group moves to `from` with a warning if that was given;
/// otherwise the command fails, so that nobody skips records without having asked for it.
fn reset_if_deleted(store: &mut dyn Store, group: &str, topic: &TopicName, from: Option<Start>) -> Result<(), Failure> {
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
        note(format_args!(
            "warning: group {group:?} skips {count} records of {place} (offsets {was}..{target}): its committed offset \
             was deleted from the log"
        ));
    }
    Ok(())
}

/// A reader that knows where to end.
pub(crate) struct Reading<'a> {
    reader: Box<dyn Reader + 'a>,
    /// `None` where there is no end.
    ends: Option<Positions>,
    left: u64,
    /// Up to where everything was shown.
    done: Positions,
    /// Since when it has had nothing to read.
    since: Instant,
}

impl<'a> Reading<'a> {
    pub(crate) fn new(reader: Box<dyn Reader + 'a>, ends: Option<Positions>, limit: Option<u64>) -> Self {
        Self { reader, ends, left: limit.unwrap_or(u64::MAX), done: Positions::new(), since: Instant::now() }
    }

    /// Shows what comes next; false if that was all.
    pub(crate) fn poll(&mut self, see: &mut See<'_>) -> Result<bool, Failure> {
        if self.is_done()? {
            return Ok(false);
        }
        let Self { reader, ends, left, done, since } = self;
        let mut is_cut = false;
        reader.poll(WAIT, &mut |topic, partition, record| {
            let place = TopicPartition { topic: topic.clone(), partition };
            let is_behind =
                ends.as_ref().is_some_and(|ends| ends.get(&place).is_some_and(|end| record.offset() >= *end));
            if *left == 0 || is_behind {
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

    /// Whether everything was shown that was wanted.
    pub(crate) fn is_done(&self) -> Result<bool, Failure> {
        Ok(self.left == 0 || self.is_at_end()?)
    }

    fn is_at_end(&self) -> Result<bool, Failure> {
        let Some(ends) = &self.ends else { return Ok(false) };
        let positions = self.reader.positions();
        if positions.is_empty() && self.since.elapsed() > SHARE {
            let words = "the group's other members read all partitions; `headwater groups describe` shows them";
            return Err(Failure::new(Exit::InTheWay, "group_in_use", words));
        }
        let is_read = |(place, at): (&TopicPartition, &u64)| ends.get(place).is_none_or(|end| at >= end);
        Ok(!positions.is_empty() && positions.iter().all(is_read))
    }

    /// Tells the group what was shown.
    pub(crate) fn commit(&mut self) -> Result<(), Failure> {
        self.reader.commit(&self.done)
    }

    /// Leaves the group, if there is one.
    pub(crate) fn end(self) -> Result<(), Failure> {
        self.reader.leave()
    }
}

//! `headwater consume`: prints the records of topics to stdout, up to an end position or continuously.

mod last;

use std::collections::BTreeSet;
use std::io::{IsTerminal, Write, stdout};
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};
use headwater::client::Positions;
use headwater::{IsolationLevel, Offset, PartitionId, Search, Start, TopicName, TopicPartition};

use crate::args::isolation::IsolationOption;
use crate::args::offset::{OffsetRange, Origin, TimeRange, parse_offset_range, parse_origin};
use crate::args::position::parse_position;
use crate::args::topic::TopicsArg;
use crate::backend::target::{IfMissing, Target};
use crate::backend::{Backend, ReadBackend, Reader, RecordCallback};
use crate::commands::produce::{pair, parse_switch};
use crate::exit::{Exit, Failure, print_stderr};
use crate::format::{Format, Layout, PrintOptions, Printer};
use crate::help;
use crate::output::Output;
use crate::signal::StopSignal;

/// The longest time that one poll waits for records, which is also the longest delay before Ctrl-C is noticed.
const POLL_TIMEOUT: Duration = Duration::from_millis(250);
/// The time that a group member without `--follow` waits for a partition assignment before the command fails.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(30);

const EXAMPLES: &str = "\
Examples:
  headwater consume orders --last 10
  headwater consume orders --dir /var/lib/headwater --from latest --follow
  headwater consume -b localhost -t orders -p 0 -o 100:200 -f '%o %k %s\\n'
  headwater consume -b localhost orders refunds -g billing --follow";

#[derive(Args)]
#[command(after_long_help = [EXAMPLES, help::CONSUME, help::RECORD_FIELDS].join("\n\n"))]
pub(crate) struct Consume {
    #[command(flatten)]
    topics: TopicsArg,
    #[command(flatten)]
    range: RangeOptions,
    /// Keep waiting for new records until Ctrl-C. Before a format string, -f means --format
    #[arg(long, short, conflicts_with = "until")]
    follow: bool,
    /// Exit at the end of the partitions. This is the default
    #[arg(long, short, conflicts_with_all = ["follow", "timeout_ms"])]
    exit: bool,
    /// Like --follow, but exit when no record has arrived for this long
    #[arg(long, value_name = "MILLISECONDS", conflicts_with = "until")]
    timeout_ms: Option<u64>,
    /// Consume in this consumer group: start at its committed offsets, and commit the records that were printed
    #[arg(long, short, visible_short_alias = 'G', conflicts_with_all = ["partition", "last"])]
    group: Option<String>,
    #[command(flatten)]
    search: SearchOptions,
    /// Output format: value, json, csv, tsv, or a format string such as '%k %s\n' [default: value, or json with --json]
    ///
    /// A format string has the tokens of kcat and rpk: %t topic, %p partition, %o offset, %k key, %s or %v value, %K key
    /// length, %S or %V value length, %T or %d timestamp, %h headers, %H number of headers, %i record number, and %% for
    /// a percent sign.
    #[arg(long, value_parser = Layout::parse, allow_hyphen_values = true)]
    format: Option<Layout>,
    #[command(flatten)]
    printing: PrintOptions,
    /// A property of Kafka's console consumer, such as print.key=true or key.separator=:; can be repeated
    #[arg(long = "property", alias = "formatter-property", value_name = "NAME=VALUE", value_parser = pair)]
    #[arg(conflicts_with_all = ["format", "json_records", "key_delimiter", "record_delimiter"])]
    properties: Vec<(String, String)>,
    /// The same as --format json
    #[arg(short = 'J', conflicts_with = "format")]
    json_records: bool,
    /// Write the records of each fetch at once, even to a pipe
    #[arg(long, short)]
    unbuffered: bool,
    /// Do not print hints
    #[arg(long, short)]
    quiet: bool,
    /// Has no effect; it selects this mode in kcat
    #[arg(short = 'C', hide = true)]
    _consumer_mode: bool,
    #[command(flatten)]
    target: Target,
}

/// The conditions that a record must meet to be printed.
#[derive(Args)]
#[command(next_help_heading = None, group = ArgGroup::new("terms").multiple(true).conflicts_with_all(["group", "last"]))]
struct SearchOptions {
    /// Print only the records with exactly this key. -n counts the printed records
    #[arg(long, group = "terms", allow_hyphen_values = true)]
    key: Option<String>,
    /// Print only the records that have this text in their key, value or headers, ignoring case. There is no index
    #[arg(long, alias = "grep", value_name = "TEXT", group = "terms", allow_hyphen_values = true)]
    search: Option<String>,
    /// Read --key and --search as hexadecimal bytes, such as "00 ff"
    #[arg(long, requires = "terms")]
    hex: bool,
}

/// The options that select which records of a topic to read.
#[derive(Args)]
pub(crate) struct RangeOptions {
    /// Start: an offset, earliest, latest, or a time such as 2013-06-01 (UTC) or -1h, which selects records by timestamp. With
    /// `consume --group`, a committed offset takes precedence, unless it has been deleted from the log [default: earliest]
    #[arg(long, value_name = "POSITION", value_parser = parse_origin, allow_hyphen_values = true)]
    from: Option<Origin>,
    /// The same as --from earliest
    #[arg(long, conflicts_with = "from")]
    from_beginning: bool,
    /// End (exclusive), in the same forms as --from [default: the log end offset when the command starts]
    #[arg(long, value_name = "POSITION", value_parser = parse_position, allow_hyphen_values = true)]
    until: Option<Start>,
    /// Start or range in each partition, as in kcat and rpk: beginning, end, stored, 42, -10 (its last 10 records), +10,
    /// 10:20, s@MILLISECONDS, e@MILLISECONDS, or @2013-06-01:2013-06-02
    #[arg(long, short, value_parser = parse_offset_range, allow_hyphen_values = true)]
    offset: Vec<OffsetRange>,
    /// Start at the last RECORDS records of all partitions together, which are chosen by their timestamps
    #[arg(long, visible_alias = "tail", value_name = "RECORDS")]
    last: Option<u64>,
    /// Read only these partitions, separated by commas [default: all]
    #[arg(long, short, alias = "partitions", value_name = "NUMBER", value_delimiter = ',')]
    partition: Vec<PartitionId>,
    /// Stop after this many records [default: no limit]
    #[arg(long, short = 'n', visible_short_alias = 'c', value_name = "RECORDS")]
    #[arg(visible_alias = "max-messages", aliases = ["num", "count"])]
    pub(crate) limit: Option<u64>,
    #[command(flatten)]
    isolation: IsolationOption,
}

impl RangeOptions {
    /// Returns the start and the end that the options give, and fails if they give either one twice.
    fn bounds(&self) -> Result<OffsetRange, Failure> {
        let beginning = self.from_beginning.then_some(Origin::At(Start::Earliest));
        let given = [self.from, beginning, self.last.map(Origin::BeforeEnd)];
        let mut starts = given.into_iter().chain(self.offset.iter().map(|range| range.from)).flatten();
        let mut ends = self.until.into_iter().chain(self.offset.iter().filter_map(|range| range.until));
        let bounds = OffsetRange { from: starts.next(), until: ends.next() };
        if starts.next().is_some() {
            return Err(Failure::usage(
                "the start is given twice; pass one of --from, --from-beginning, --offset and --last",
            ));
        }
        if ends.next().is_some() {
            return Err(Failure::usage("the end is given twice; pass either --until or a range with --offset"));
        }
        Ok(bounds)
    }

    /// Returns the timestamps of the records to read.
    pub(crate) fn times(&self) -> Result<TimeRange, Failure> {
        self.bounds().map(OffsetRange::times)
    }

    /// Returns the offset at which to start in each partition of `ends`, which [`ends`](Self::ends) has returned.
    pub(crate) fn starts_before(&self, store: &mut dyn ReadBackend, ends: &Positions) -> Result<Positions, Failure> {
        let origin = self.bounds()?.from.unwrap_or(Origin::At(Start::Earliest));
        let start = match origin {
            // Kafka's protocol cannot look up a time before 1970.
            Origin::At(Start::Timestamp(time)) if time.0 < 0 => Start::Earliest,
            Origin::At(start) => start,
            Origin::AfterStart(_) | Origin::BeforeEnd(_) | Origin::Stored => Start::Earliest,
        };
        if let Start::Offset(_) = start {
            // An offset is valid up to the log end offset, even if it is behind an open transaction.
            store.set_isolation_level(IsolationLevel::ReadUncommitted);
        }
        let mut starts = Positions::new();
        for topic in ends.keys().map(|place| &place.topic).collect::<BTreeSet<_>>() {
            let partitions =
                Vec::from_iter(ends.keys().filter(|place| place.topic == *topic).map(|place| place.partition));
            starts.extend(store.positions_in(topic, &partitions, start)?);
        }
        store.set_isolation_level(self.isolation.level());
        if let Some(place) = ends.keys().find(|place| !starts.contains_key(place)) {
            let message = format!("partition {place} was deleted while the command was starting");
            return Err(Failure::new(Exit::NotFound, "unknown_partition", message));
        }
        if let Origin::At(Start::Offset(wanted)) = origin {
            warn_of_deleted(wanted, &starts);
        }
        let times = self.times()?;
        match origin {
            Origin::At(_) => Ok(starts),
            Origin::AfterStart(count) => {
                starts
                    .iter_mut()
                    .for_each(|(place, start)| *start = start.saturating_add(count).min(ends[place]).max(*start));
                Ok(starts)
            }
            Origin::BeforeEnd(count) if self.last.is_some() => {
                last::of_all_partitions(store, &starts, ends, times, count)
            }
            Origin::BeforeEnd(count) => last::of_each_partition(store, &starts, ends, times, count),
            Origin::Stored => {
                Err(Failure::usage("`stored` is the offset of a consumer group; use `consume --group GROUP`"))
            }
        }
    }

    /// Sets the isolation level of `store`, and returns the exclusive end offset of each selected partition of `topic`.
    pub(crate) fn ends(&self, store: &mut dyn ReadBackend, topic: &TopicName) -> Result<Positions, Failure> {
        let partitions = store.select_partitions(topic, &self.partition)?;
        self.final_ends(store, topic, &partitions, self.end_of_selection()?)
    }

    /// Returns the position before which all selected records are. Any record up to the log end can have an early timestamp.
    fn end_of_selection(&self) -> Result<Start, Failure> {
        Ok(self.bounds()?.until.filter(|until| !matches!(until, Start::Timestamp(_))).unwrap_or(Start::Latest))
    }

    /// Sets the isolation level of `store`, and resolves the `end` of a read that does not wait for more. Warns if an open
    /// transaction makes it end early.
    fn final_ends(
        &self,
        store: &mut dyn ReadBackend,
        topic: &TopicName,
        partitions: &[PartitionId],
        end: Start,
    ) -> Result<Positions, Failure> {
        store.set_isolation_level(IsolationLevel::ReadUncommitted);
        let written = store.positions_in(topic, partitions, end)?;
        if self.isolation.level() == IsolationLevel::ReadUncommitted {
            return Ok(written);
        }
        store.set_isolation_level(IsolationLevel::ReadCommitted);
        let ends = store.positions_in(topic, partitions, end)?;
        for (place, end) in ends.iter().filter(|(place, end)| written.get(*place) > Some(*end)) {
            print_stderr(format_args!(
                "warning: {place} has an open transaction, so offsets {end}..{} are left out",
                written[place]
            ));
        }
        Ok(ends)
    }
}

/// Prints a warning if any partition starts after the offset `wanted`, because its earlier records have been deleted.
fn warn_of_deleted(wanted: Offset, starts: &Positions) {
    let mut later = starts.iter().filter(|(_, start)| **start > wanted);
    let Some((place, start)) = later.next() else { return };
    let others = match later.count() {
        0 => String::new(),
        count => format!("; {count} more partition(s) also start after offset {wanted}"),
    };
    print_stderr(format_args!(
        "warning: offsets {wanted}..{start} of {place} have been deleted, so reading starts at {start}{others}"
    ));
}

impl Consume {
    /// Returns whether the command waits for new records.
    fn follows(&self) -> bool {
        self.follow || self.timeout_ms.is_some()
    }

    /// Sets the isolation level of `store`, and returns the exclusive end offset of each selected partition.
    fn ends(&self, store: &mut dyn ReadBackend, topics: &[TopicName]) -> Result<Positions, Failure> {
        store.set_isolation_level(self.range.isolation.level());
        let end = match self.group {
            // A group commits its position, so it stops at the first record that is too late.
            Some(_) => self.range.bounds()?.until.unwrap_or(Start::Latest),
            None => self.range.end_of_selection()?,
        };
        let mut ends = Positions::new();
        for topic in topics {
            // A read without an end, or in a group, would never report what it has skipped.
            let partitions = match self.follows() || self.group.is_some() {
                true => store.select_partitions(topic, &self.range.partition)?,
                false => store.select_reachable(topic, &self.range.partition)?,
            };
            ends.extend(match self.follows() {
                true => store.positions_in(topic, &partitions, end)?,
                false => self.range.final_ends(store, topic, &partitions, end)?,
            });
        }
        Ok(ends)
    }

    fn printer(&self, is_json: bool) -> Result<Printer, Failure> {
        let layout = match &self.format {
            Some(layout) => layout.clone(),
            None if is_json || self.json_records => Layout::Named(Format::Json),
            None if self.properties.is_empty() => Layout::Named(Format::Value),
            None => Layout::parse(&console_format(&self.properties)?).map_err(Failure::usage)?,
        };
        Printer::with_options(layout, &self.printing)
    }
}

/// Converts the properties of Kafka's console consumer to a format string, which has the fields in Kafka's order.
fn console_format(properties: &[(String, String)]) -> Result<String, Failure> {
    let mut fields = [
        ("print.timestamp", "Timestamp:%T", false),
        ("print.partition", "Partition:%p", false),
        ("print.offset", "Offset:%o", false),
        ("print.headers", "%h", false),
        ("print.key", "%k", false),
        ("print.value", "%s", true),
    ];
    let (mut separator, mut end) = (r"\t".to_owned(), r"\n".to_owned());
    for (name, value) in properties {
        let literal = || value.replace('%', "%%").replace('{', "%{");
        match fields.iter_mut().find(|(property, ..)| property == name) {
            Some((.., is_printed)) => *is_printed = parse_switch(name, value)?,
            None if name == "key.separator" => separator = literal(),
            None if name == "line.separator" => end = literal(),
            None => {
                let known = fields.map(|(property, ..)| property).join(", ");
                return Err(Failure::usage(format!(
                    "--property {name} is not supported; use {known}, key.separator or line.separator, or --format"
                )));
            }
        }
    }
    let printed: Vec<&str> = fields.iter().filter(|(.., is_printed)| *is_printed).map(|(_, token, _)| *token).collect();
    Ok(printed.join(&separator) + &end)
}

pub(crate) fn consume(options: &Consume, output: &mut Output) -> Result<(), Failure> {
    let (topics, bounds) = (options.topics.names()?, options.range.bounds()?);
    let mut printer = options.printer(output.is_json())?;
    let follows = options.follows();
    if follows && bounds.until.is_some() {
        return Err(Failure::usage("--follow and --timeout-ms read without an end; omit the end from --offset"));
    }
    if bounds.from == Some(Origin::At(Start::Latest))
        && !(follows || options.exit || options.quiet)
        && options.group.is_none()
    {
        print_stderr("hint: reading starts and stops at the end; pass --follow to wait for new records");
    }
    // Invalid terms must fail before the command joins a group.
    let search = Search::new(options.search.key.as_deref(), options.search.search.as_deref(), options.search.hex)?;
    let mut stop = StopSignal::install_with_deadline()?;
    let print = |reader: Box<dyn Reader + '_>, ends| {
        // A group would commit the records that it has passed over.
        let times = if options.group.is_some() { TimeRange::default() } else { bounds.times() };
        let mut reading = BoundedReader::new(reader, (!follows).then_some(ends), times, options.range.limit);
        reading.search = Some(search);
        print_records(options, &mut reading, &mut printer, &mut stop, output)
    };
    let is_interrupted;
    if let Some(group) = &options.group {
        let mut store = options.target.open(IfMissing::Fail).map_err(|failure| match failure {
            Failure::Error { kind: "locked" | "member_directory", .. } => {
                failure.with_detail("--group commits offsets, so omit it to read the directory as it is")
            }
            failure => failure,
        })?;
        let ends = options.ends(&mut *store, &topics)?;
        let reader = join(&mut *store, group, &topics, bounds.from, options.range.isolation.level())?;
        is_interrupted = print(reader, ends)?;
        store.close()?;
    } else {
        let mut store = if follows { options.target.open_to_follow() } else { options.target.open_to_read(&topics) }?;
        let ends = options.ends(&mut *store, &topics)?;
        if ends.is_empty() {
            return store.close();
        }
        let starts = options.range.starts_before(&mut *store, &ends)?;
        let follows_topics = follows && options.range.partition.is_empty();
        is_interrupted = print(if follows_topics { store.topic_reader(starts) } else { store.reader(starts) }?, ends)?;
        store.close()?;
    }
    if is_interrupted { Err(Failure::interrupted()) } else { Ok(()) }
}

/// Prints the records of `reading`, and returns whether a signal has left the output incomplete.
fn print_records(
    options: &Consume,
    reading: &mut BoundedReader<'_>,
    printer: &mut Printer,
    stop: &mut StopSignal,
    output: &mut Output,
) -> Result<bool, Failure> {
    let follows = options.follows();
    // With a group, records must be flushed before they are committed.
    let flush_each_poll = follows || options.unbuffered || options.group.is_some() || stdout().is_terminal();
    let (mut last_record, mut read) = (Instant::now(), reading.read);
    while !stop.is_requested()
        && reading.poll(&mut |topic, partition, record| printer.show(output, topic, partition, record))?
    {
        if flush_each_poll {
            output.flush()?;
        }
        if options.group.is_some() {
            reading.commit()?;
        }
        if reading.read != read {
            (last_record, read) = (Instant::now(), reading.read);
        } else if options.timeout_ms.is_some_and(|limit| last_record.elapsed() >= Duration::from_millis(limit)) {
            break;
        }
    }
    output.flush()?;
    // Ctrl-C is the normal way to end `--follow`. Otherwise it means that the output is incomplete.
    Ok(stop.is_requested() && !follows && !reading.is_done()?)
}

/// Joins `group`. `from` applies to the partitions in which the group has no usable committed offset.
fn join<'a>(
    store: &'a mut dyn Backend,
    group: &str,
    topics: &[TopicName],
    from: Option<Origin>,
    isolation_level: IsolationLevel,
) -> Result<Box<dyn Reader + 'a>, Failure> {
    let from = match from {
        None | Some(Origin::Stored) => None,
        Some(Origin::At(start)) => Some(start),
        Some(Origin::AfterStart(_) | Origin::BeforeEnd(_)) => {
            let message =
                "a group cannot start at a relative offset; omit --group, or move it with `headwater groups reset`";
            return Err(Failure::usage(message));
        }
    };
    // A committed offset is valid up to the log end offset, even if it is behind an open transaction.
    store.set_isolation_level(IsolationLevel::ReadUncommitted);
    for topic in topics {
        reset_if_out_of_range(store, group, topic, from)?;
        if let Some(Start::Offset(wanted)) = from {
            let mut starts = store.positions(topic, Start::Offset(wanted))?;
            store.committed(group)?.iter().for_each(|(place, _)| _ = starts.remove(place));
            warn_of_deleted(wanted, &starts);
        }
    }
    store.set_isolation_level(isolation_level);
    store.join(group, topics, from.unwrap_or(Start::Earliest))
}

/// Handles a consumer group whose committed offset is outside the log. If `--from` was given, moves the group to that
/// position and prints a warning. Otherwise fails, so that records are never skipped silently.
fn reset_if_out_of_range(
    store: &mut dyn Backend,
    group: &str,
    topic: &TopicName,
    from: Option<Start>,
) -> Result<(), Failure> {
    // The offsets are read first, because other members may commit beyond an end that was read earlier.
    let mut lost = store.committed(group)?;
    let ranges = store.ranges(topic)?;
    let range = |place: &TopicPartition| ranges.get(place.partition as usize).filter(|_| place.topic == *topic);
    lost.retain(|(place, offset)| range(place).is_some_and(|range| !(range.start..=range.end).contains(offset)));
    let Some((place, offset)) = lost.first() else { return Ok(()) };
    let Some(from) = from else {
        let log = &ranges[place.partition as usize];
        let cause = match *offset < log.start {
            true => format!("the records before {} were deleted; pass `--from earliest` to skip them", log.start),
            false => {
                format!("the log ends at {}; pass `--from earliest` or `--from latest` to move the group", log.end)
            }
        };
        let message = format!("group {group:?} is at offset {offset} of {place}, but {cause}");
        return Err(Failure::new(Exit::Failed, "offset_out_of_range", message));
    };
    let targets = store.positions(topic, from)?;
    let moved: Vec<_> = lost.iter().map(|(place, _)| (place.clone(), targets[place])).collect();
    store.set_offsets(group, &moved)?;
    for ((place, was), (_, target)) in lost.iter().zip(&moved) {
        print_stderr(match target.checked_sub(*was) {
            Some(count) => format!(
                "warning: group {group:?} skips {count} records of {place} (offsets {was}..{target}): its committed \
                 offset was deleted from the log"
            ),
            None => format!(
                "warning: group {group:?} returns to offset {target} of {place}: its committed offset {was} is beyond \
                 the end of the log"
            ),
        });
    }
    Ok(())
}

/// A [`Reader`] that stops at given end offsets or after a number of records.
pub(crate) struct BoundedReader<'a> {
    reader: Box<dyn Reader + 'a>,
    /// The exclusive end offset of each partition, or `None` with `--follow`.
    ends: Option<Positions>,
    /// The timestamps of the records that `poll` delivers.
    times: TimeRange,
    remaining: u64,
    /// The number of records read, including those that do not match the times or the search.
    pub(crate) read: u64,
    /// The condition for the records that `poll` delivers.
    search: Option<Search>,
    /// The offset to commit for each partition: the one after the last record that `poll` has delivered to its caller.
    done: Positions,
    /// The last time at which the reader had an assigned partition, or else its creation time.
    last_assigned: Instant,
}

impl<'a> BoundedReader<'a> {
    pub(crate) fn new(
        mut reader: Box<dyn Reader + 'a>,
        ends: Option<Positions>,
        times: TimeRange,
        limit: Option<u64>,
    ) -> Self {
        if let Some(ends) = &ends {
            reader.set_ends(ends);
        }
        Self {
            reader,
            ends,
            times,
            remaining: limit.unwrap_or(u64::MAX),
            read: 0,
            search: None,
            done: Positions::new(),
            last_assigned: Instant::now(),
        }
    }

    /// Polls once and calls `see` on each selected record that is before its partition's end offset and within
    /// `--limit`. Returns false without polling if `--limit` or all end offsets had already been reached.
    pub(crate) fn poll(&mut self, see: &mut RecordCallback<'_>) -> Result<bool, Failure> {
        if self.is_done()? {
            return Ok(false);
        }
        let Self { reader, ends, times, remaining: left, read, search, done, last_assigned: since } = self;
        let mut is_cut = false;
        reader.poll(POLL_TIMEOUT, &mut |topic, partition, record| {
            let place = TopicPartition { topic: topic.clone(), partition };
            let is_past_end =
                ends.as_ref().is_some_and(|ends| ends.get(&place).is_some_and(|end| record.offset() >= *end));
            if *left == 0 || is_past_end {
                is_cut = true;
                return Ok(());
            }
            *read += 1;
            if times.contains(record.timestamp()) && search.as_mut().is_none_or(|search| search.matches(&record)) {
                see(topic, partition, record)?;
                *left -= 1;
            }
            done.insert(place, record.offset() + 1);
            Ok(())
        })?;
        if !is_cut {
            // A position beyond the end is behind records that an earlier poll has fetched but not delivered.
            let mut positions = reader.positions();
            positions.retain(|place, at| ends.as_ref().and_then(|ends| ends.get(place)).is_none_or(|end| *at <= *end));
            done.extend(positions);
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
        let done = std::mem::take(&mut self.done);
        self.reader.commit(&done)?;
        if !done.is_empty() {
            // The time for which the output has blocked does not count as waiting for an assignment.
            self.last_assigned = Instant::now();
        }
        Ok(())
    }
}

//! `headwater import`: sends the rows of a table or the values of a JSON text to a topic.
//!
//! A file is checked to its end before the first record is stored, so a corrected file can be imported again without
//! duplicates. JSON from a pipe may never end, so its records are stored as they arrive.

mod options;
mod sink_files;
mod source;
mod batch;
mod times;
mod limits;
mod reader;
mod json;
mod table;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use std::{panic, thread};

use headwater::input::error::InputError;
use headwater::{PartitionId, TopicConfig, TopicName};
use serde::Serialize;

use crate::args::position::format_time;
use crate::args::topic::topic_and_operand;
use crate::backend::target::IfMissing;
use crate::backend::{Backend, PartialSend};
use crate::commands::import::batch::{Batch, BatchQueue};
use crate::commands::import::limits::{Expired, Limits, MaxAge};
pub(crate) use crate::commands::import::options::Import;
use crate::commands::import::options::InputFormat;
use crate::commands::import::reader::{Detected, Pass, Reader, Tally};
use crate::commands::import::source::Input;
use crate::commands::import::times::now;
use crate::exit::{Exit, Failure, escape_control_chars, print_stderr};
use crate::hint::with_target;
use crate::output::Output;
use crate::signal::{StopSignal, is_stop_requested};

/// The topic setting that makes the age of records count from their arrival.
const AGE_FROM_APPEND: &str = "retention.from.append";

#[derive(Serialize)]
struct Imported<'a> {
    topic: &'a str,
    records: u64,
    /// The number of records that were skipped because they had no timestamp.
    skipped: u64,
    /// The column that supplied the timestamps, or `None` if the current time was used.
    time: Option<&'a str>,
    seconds: f64,
    /// The number of records whose timestamps were already past the topic's retention.
    expired: u64,
    dry_run: bool,
    detected: &'a Detected,
    notes: &'a [String],
}

pub(crate) fn import(options: &Import, output: &mut Output) -> Result<(), Failure> {
    let (topic, file) = topic_and_operand(options.topic.as_deref(), [&options.first, &options.second])
        .map_err(|error| error.with_detail("the usage is `headwater import TOPIC FILE`"))?;
    let file = Path::new(file.ok_or_else(|| {
        Failure::usage(
            "a topic and a file are required; use `headwater import TOPIC FILE`, with `-` for standard input",
        )
    })?);
    let started = Instant::now();
    let _signal = StopSignal::install_with_deadline()?;
    let mut sender = Sender::new(options, &topic, output.is_json());
    let reader = sender.run(file).map_err(|failure| sender.add_progress(failure))?;

    let Tally { records, skipped, .. } = reader.tally;
    let records = records.saturating_sub(options.skip_records);
    let (time, seconds) = (reader.time_column(), started.elapsed().as_secs_f64());
    let of = time.map_or_else(|| "set to the current time (see --time)".into(), |column| format!("from {column}"));
    let less = if skipped > 0 { format!("; skipped {skipped} without a timestamp") } else { String::new() };
    let done = if options.dry_run { "checked for" } else { "imported to" };
    let noun = if records == 1 { "record" } else { "records" };
    let words =
        escape_control_chars(&format!("{records} {noun} {done} {topic} in {seconds:.1} s; timestamps {of}{less}"));
    let (topic, detected, dry_run) = (topic.as_str(), &reader.detected, options.dry_run);
    let (expired, notes) = (sender.expired.count, &sender.notes[..]);
    output.print(&Imported { topic, records, skipped, time, seconds, expired, dry_run, detected, notes }, words)?;
    sender.store.map_or(Ok(()), |store| store.close())
}

/// The destination of an import, and how far the import has got.
struct Sender<'a> {
    options: &'a Import,
    topic: &'a TopicName,
    /// `None` until a data directory that does not exist yet is needed.
    store: Option<Box<dyn Backend>>,
    /// The topic's number of partitions, or `None` while it does not exist.
    partitions: Option<PartitionId>,
    retention: Option<MaxAge>,
    /// The topic's settings, if it exists and the user may read them.
    config: Option<TopicConfig>,
    /// Whether a record has made the import ask for [`AGE_FROM_APPEND`].
    has_old_records: bool,
    /// The length of the run of stored records from the start of the import.
    sent: u64,
    /// What a failed send did with the records after that run.
    stragglers: Option<String>,
    expired: Expired,
    is_json: bool,
    notes: Vec<String>,
}

impl<'a> Sender<'a> {
    fn new(options: &'a Import, topic: &'a TopicName, is_json: bool) -> Self {
        let (store, partitions, retention, config, stragglers, expired, notes) = Default::default();
        Self {
            options,
            topic,
            store,
            partitions,
            retention,
            config,
            has_old_records: false,
            sent: 0,
            stragglers,
            expired,
            is_json,
            notes,
        }
    }

    fn run(&mut self, file: &Path) -> Result<Reader, Failure> {
        let (options, unreadable) = (self.options, |error| read_failure(file, error));
        let input = Input::open(file, &options.reading, &mut |note| {
            if note.starts_with("warning") { self.note(note) } else { self.tell(&note) }
        });
        let input = input.map_err(|error| unreadable(error.into()))?;
        let mut limits = self.find_limits()?;
        // A real import counts the expired records as it sends them, and needs no checking pass for that.
        limits.retention = limits.retention.filter(|_| options.dry_run);
        let tally = Tally { limits, resume_at: options.skip_records, ..Tally::default() };
        let (times, detected, notes) = Default::default();
        let mut reader = Reader { input, options: options.reading.clone(), tally, times, detected, notes };
        let is_json = matches!(reader.input.format, InputFormat::Json | InputFormat::Jsonl);
        let (is_stream, progress) = (reader.input.is_stream(), reader.input.progress.clone());

        progress.set_message("checking");
        let is_unnamed_text = reader.input.format != InputFormat::Xlsx && reader.input.named_format.is_none();
        let may_be_lines = is_unnamed_text && options.reading.key.is_none() && options.reading.times.column().is_none();
        let checked = if is_json { json::check(&mut reader) } else { table::check(&mut reader) };
        checked.map_err(|error| match error {
            InputError::Io(_) => unreadable(error),
            _ if may_be_lines && options.reading.format.is_none() => unreadable(error).with_detail(self.lines_advice()),
            _ => unreadable(error),
        })?;
        let is_one_column = reader.detected.table.as_ref().is_some_and(|plan| plan.columns.len() == 1);
        let is_log = file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("log"));
        if may_be_lines && !is_json && (is_one_column || is_log) {
            reader.notes.push(format!("the input was read as a table; {}", with_target(&self.lines_advice())));
        }
        if !is_stream {
            progress.suspend(|| self.report(&mut reader))?;
        }
        if !options.dry_run {
            progress.reset();
            progress.set_message("importing");
            let sent = self.send_all(reader, if is_json { json::read } else { table::read }, file);
            progress.finish_and_clear();
            reader = sent?;
        } else if is_stream {
            json::read(&mut reader, Pass::Check).map_err(unreadable)?;
        }
        progress.finish_and_clear();
        if is_stream {
            self.report(&mut reader)?;
        }
        if options.dry_run {
            self.expired = reader.tally.expired;
            if let Some(problem) = self.describe_expired() {
                self.note(format!("{problem}, so the import will set {AGE_FROM_APPEND}, and fail if it cannot"));
            }
        }
        Ok(reader)
    }

    fn lines_advice(&self) -> String {
        format!("to store plain lines, such as a log, use `headwater produce {} -l FILE`", self.topic)
    }

    /// Returns the limits of the topic, or those that it will have. Creates nothing.
    fn find_limits(&mut self) -> Result<Limits, Failure> {
        let of_new_topic = Limits::new(&TopicConfig::default());
        if self.options.target.is_missing() {
            return Ok(of_new_topic);
        }
        let target = &self.options.target;
        let store = if self.options.dry_run { target.open_to_inspect() } else { target.open(IfMissing::Create) }?;
        let store = self.store.insert(store);
        match store.partitions(self.topic) {
            Err(Failure::Error { kind: "unknown_topic", .. }) => return Ok(of_new_topic),
            partitions => self.partitions = Some(partitions?),
        }
        self.config = store.config_if_permitted(self.topic)?;
        let limits = self.config.as_ref().map(Limits::new).unwrap_or_default();
        self.retention = limits.retention;
        Ok(limits)
    }

    /// Reports what a whole pass over the input has found.
    fn report(&mut self, reader: &mut Reader) -> Result<(), Failure> {
        reader.detected.time_format =
            reader.times.as_ref().map(|times| times.description()).filter(|it| !it.is_empty());
        self.tell(&format!("detected {}", reader.detected.summary()));
        reader.notes.iter().for_each(|note| self.note(note.clone()));
        if self.partitions.is_some() && self.config.is_none() && reader.time_column().is_some() {
            self.note(
                "warning: you may not read the topic's settings, so its retention may delete old records at once"
                    .into(),
            );
        }
        let (skip, records) = (self.options.skip_records, reader.tally.records);
        if records == 0 {
            self.note("warning: the input has no records".into());
        }
        if skip > records {
            return Err(Failure::usage(format!("--skip-records is {skip}, but the input has only {records} records")));
        }
        Ok(())
    }

    /// Prints a line for people. With `--json`, stderr is left to the error object.
    fn tell(&self, words: &str) {
        if !self.is_json {
            print_stderr(escape_control_chars(words));
        }
    }

    fn note(&mut self, words: String) {
        self.tell(&words);
        self.notes.push(words);
    }

    /// Runs `read` on another thread, and sends the records that it queues. After a failure, that thread is left behind,
    /// because it may be blocked on a pipe.
    fn send_all(
        &mut self,
        mut reader: Reader,
        read: fn(&mut Reader, Pass<'_>) -> Result<(), InputError>,
        file: &Path,
    ) -> Result<Reader, Failure> {
        let exported_partitions = reader.tally.last_partition.map(|last| last.saturating_add(1));
        let queue = Arc::new(BatchQueue::default());
        let filled = Arc::clone(&queue);
        let reading = thread::Builder::new().spawn(move || {
            let result = read(&mut reader, Pass::Send(&filled));
            filled.close();
            result.map(|()| reader)
        });
        let reading = reading.map_err(|error| Failure::file("cannot start a thread", &error))?;
        let mut batch = Batch::default();
        loop {
            // A thread that has panicked does not close the queue.
            let has_exited = reading.is_finished();
            let is_last = queue.take(&mut batch) || has_exited;
            self.send(&batch, exported_partitions)?;
            // Ctrl-C also ends the program that writes to the pipe, so the end of the input proves nothing then.
            if is_stop_requested() {
                return Err(Failure::interrupted());
            }
            if is_last {
                break;
            }
        }
        let reader = reading.join().unwrap_or_else(|panic| panic::resume_unwind(panic));
        let reader = reader.map_err(|error| read_failure(file, error))?;
        self.open_topic(exported_partitions)?;
        let has_exported_partitions = reader.tally.last_partition.is_some_and(|last| last > 0);
        if has_exported_partitions && self.partitions != exported_partitions {
            let cause = match exported_partitions {
                Some(count) => format!("the topic does not have exactly {count}"),
                None => "the input is a pipe".into(),
            };
            self.note(format!("the records did not keep their exported partitions, because {cause}"));
        }
        Ok(reader)
    }

    /// Creates the data directory and the topic if they are missing.
    fn open_topic(&mut self, exported_partitions: Option<PartitionId>) -> Result<&mut dyn Backend, Failure> {
        let store = match self.store.take() {
            Some(store) => store,
            None => self.options.target.open(IfMissing::Create)?,
        };
        let store = self.store.insert(store);
        if self.partitions.is_none() {
            let partitions = self.options.partitions.or(exported_partitions).unwrap_or(1);
            self.partitions = Some(match store.create(self.topic, Some(partitions), &[]) {
                Err(Failure::Error { kind: "topic_exists", .. }) => store.partitions(self.topic)?,
                Err(denied @ Failure::Error { kind: "denied", .. }) => {
                    return Err(
                        denied.with_detail("the topic does not exist, and creating it needs the Create permission")
                    );
                }
                created => created.map(|()| partitions)?,
            });
            // Another broker may give a new topic a retention.
            self.config = store.config_if_permitted(self.topic).ok().flatten();
            self.retention = self.config.as_ref().and_then(|config| Limits::new(config).retention);
        }
        Ok(&mut **store)
    }

    fn send(&mut self, batch: &Batch, exported_partitions: Option<PartitionId>) -> Result<(), Failure> {
        if batch.timestamps().next().is_none() {
            return Ok(());
        }
        self.open_topic(exported_partitions)?;
        self.keep_old_records(batch)?;
        // In a topic with another number of partitions, each key belongs in another partition than it came from.
        let records = batch.records(self.partitions == exported_partitions);
        let (topic, acks) = (self.topic, self.options.acks.acks());
        let Err(PartialSend { failure, stored, is_certain }) =
            self.open_topic(exported_partitions)?.send_tracked(topic, acks, &records)
        else {
            self.sent += records.len() as u64;
            return Ok(());
        };
        let run = stored.iter().take_while(|is_stored| **is_stored).count();
        let (rest, others) = (records.len() - run, stored[run..].iter().filter(|is_stored| **is_stored).count());
        self.sent += run as u64;
        self.stragglers = match (is_certain, others) {
            (true, 0) => None,
            (true, _) => Some(format!("{others} of the next {rest} records were stored too")),
            (false, _) => Some(format!("some of the next {rest} records may have been stored too")),
        };
        Err(failure)
    }

    /// Makes the age of the topic's records count from their arrival, as a source pipeline does, if `batch` has an old one.
    ///
    /// # Errors
    /// If that is not possible, and the topic would delete a record of `batch` at once.
    fn keep_old_records(&mut self, batch: &Batch) -> Result<(), Failure> {
        let oldest = batch.timestamps().filter(|time| time.0 != -1).min();
        let oldest = oldest.filter(|_| self.retention.is_some() && !self.has_old_records);
        let is_old = |config: &&TopicConfig| oldest.is_some_and(|oldest| config.expires_early(oldest, now()));
        if let (Some(config), Some(store)) = (self.config.as_ref().filter(is_old), &mut self.store) {
            self.has_old_records = true;
            let is_chosen = config.overrides().iter().any(|(name, _)| *name == AGE_FROM_APPEND);
            let setting = [(AGE_FROM_APPEND.to_owned(), "true".to_owned())];
            match (!is_chosen).then(|| store.alter(self.topic, None, &setting, &[])) {
                Some(Ok(())) => {
                    self.retention = None;
                    self.note(format!(
                        "the records are old, so the topic's retention now counts from arrival ({AGE_FROM_APPEND})"
                    ));
                }
                Some(Err(Failure::Error { message, .. })) => {
                    self.note(format!("warning: old records expire by their timestamps: {message}"))
                }
                Some(Err(Failure::BrokenPipe)) | None => {}
            }
        }
        self.expired.add(self.retention, batch.timestamps());
        let Some(problem) = self.describe_expired() else { return Ok(()) };
        let remedy = format!("raise retention.ms, set {AGE_FROM_APPEND}=true on the topic, or pass `--time now`");
        Err(Failure::new(
            Exit::Failed,
            "invalid_record",
            format!("{problem}, so it would delete those records at once; {remedy}"),
        ))
    }

    fn describe_expired(&self) -> Option<String> {
        let (time, age) = (format_time(self.expired.first?), self.retention?.age.as_millis());
        Some(format!("timestamps such as {time} are already past the topic's retention of {age} ms"))
    }

    /// Adds to `failure` how far the import got, and how to resume it.
    fn add_progress(&self, failure: Failure) -> Failure {
        let resume =
            format!("to resume, repeat the command with `--skip-records {}`", self.options.skip_records + self.sent);
        let imported = format!("{} records before that were imported", self.sent);
        match (&self.stragglers, &failure) {
            (Some(others), _) => {
                failure.with_detail(format_args!("{imported}, and {others}; {resume}, which stores those again"))
            }
            _ if self.sent > 0 => failure.with_detail(format_args!("{imported}; {resume}")),
            (None, Failure::Error { exit: Exit::Failed | Exit::Interrupted, .. }) => {
                failure.with_detail("nothing was imported")
            }
            (None, _) => failure,
        }
    }
}

fn read_failure(file: &Path, error: InputError) -> Failure {
    let name = if file.as_os_str() == "-" { "standard input".into() } else { file.to_string_lossy() };
    let invalid = |message| Failure::new(Exit::Failed, "invalid_record", message);
    match error {
        _ if is_stop_requested() => Failure::interrupted(),
        InputError::Usage(message) => Failure::usage(format!("{name}: {message}")),
        InputError::Io(error) if error.kind() != io::ErrorKind::InvalidData => Failure::file(name, &error),
        InputError::Invalid { line: Some(_), .. } => invalid(format!("{name} {error}")),
        error => invalid(format!("{name}: {error}")),
    }
}

//! Makes records of the rows of a CSV file or a workbook.

use std::cell::RefCell;
use std::io::{self, Read};

use headwater::input::error::InputError;
use headwater::input::table::{Cells, Plan, ReadSeek, Source, is_null_spelling};
use headwater::input::text::TextReader;

use crate::commands::import::batch::Entry;
use crate::commands::import::limits::{ESCAPE_FACTOR, Limits};
use crate::commands::import::options::{InputFormat, ReadOptions};
use crate::commands::import::reader::{Detected, NOT_RESTORED, Pass, Reader};
use crate::commands::import::source::Input;
use crate::commands::import::times::{Times, check_options, now};
use crate::format::metadata::restore;

/// The number of rows in which the timestamp column is looked for, because it may be empty in the first rows.
const ROWS_AHEAD: u64 = 1000;
/// More bytes than a field needs in JSON besides its name and the text of its cell.
const FIELD_OVERHEAD: usize = 32;
/// The first column of a table that `export --metadata` wrote.
const METADATA_COLUMN: &str = "_partition";

/// Finds the layout and the column types, and checks all rows.
pub(super) fn check(reader: &mut Reader) -> Result<(), InputError> {
    let Reader { input, options, .. } = &*reader;
    if options.records.is_some() {
        return Err(InputError::Usage("--records applies to JSON, but the input is a table; see --format".into()));
    }
    let mut table_options = options.table.options();
    let is_tsv = input.format != InputFormat::Xlsx && options.format.or(input.named_format) == Some(InputFormat::Tsv);
    let implies_tabs = is_tsv && table_options.delimiter.is_none();
    if implies_tabs {
        table_options.delimiter = Some(b'\t');
    }
    let mut survey = Survey::new(options, reader.tally.limits);
    let detected = RefCell::new(Detected::default());
    let plan = with_source(input, &detected, |source| {
        Plan::scan_with(source, &table_options, &mut |cells| survey.add(cells))
    })?;
    if plan.columns.is_empty() && (options.key.is_some() || options.times.column().is_some()) {
        return Err(InputError::Usage("the input is empty, so it has no column for --key or --time".into()));
    }
    let is_stated = options.format.or(input.named_format).is_some() || options.table.given_option().is_some();
    if input.format == InputFormat::Csv && !is_stated && plan.columns.len() < 2 {
        return Err(InputError::Usage("cannot detect the format; pass --format csv or --format json".into()));
    }
    let Survey { times, needs_check, .. } = survey;
    options.key.as_deref().map(|name| plan.column(name)).transpose()?;
    let has_metadata = plan.columns.first().is_some_and(|column| column.name == METADATA_COLUMN);
    let is_export = has_metadata && reader.restores();
    let is_unsettled = times.as_ref().map_or(options.times.column().is_some(), |(_, times)| times.needs_another_pass);
    let needs_check = needs_check || is_export || is_unsettled;
    reader.times = match (times, options.times.column()) {
        (Some((_, times)), _) => Some(times),
        (None, name) => name.map(|name| Times::new(name, &options.times)),
    };
    check_options(&reader.options.times, reader.times.is_some())?;
    reader.notes.clone_from(&plan.notes);
    if has_metadata && !is_export {
        reader.notes.push(NOT_RESTORED.into());
    }
    if implies_tabs && matches!(&plan.columns[..], [only] if only.name.contains([',', ';', '|'])) {
        reader
            .notes
            .push("warning: the TSV file has no tabs, so it is one column; to split it, pass --delimiter".into());
    }
    reader.tally.records = plan.rows;
    let format = if reader.input.format == InputFormat::Xlsx { "workbook" } else { "csv" };
    reader.detected = Detected { format, table: Some(plan), ..detected.into_inner() };
    if needs_check { read(reader, Pass::Check) } else { Ok(()) }
}

/// Makes one pass over a table that [`check`] has scanned.
pub(super) fn read(reader: &mut Reader, pass: Pass<'_>) -> Result<(), InputError> {
    let restores = reader.restores();
    let Reader { input, options, tally, times, detected, .. } = reader;
    let plan = detected.table.as_ref().expect("the table has been scanned");
    let key_at = options.key.as_deref().map(|name| plan.column(name)).transpose()?;
    let time_at = times.as_ref().map(|times| plan.column(&times.name)).transpose()?;
    let may_be_export = restores && plan.columns.first().is_some_and(|column| column.name == METADATA_COLUMN);
    let mut value = Vec::new();
    tally.start_pass();
    with_source(input, &RefCell::default(), |source| {
        plan.read(source, |row| {
            let line = row.line();
            value.clear();
            row.write_json(&mut value);
            if may_be_export && let Some(restored) = str::from_utf8(&value).ok().and_then(restore) {
                let (partition, record) = restored.map_err(|why| InputError::at(line, why))?;
                return tally.add(pass, line, &Entry::restored(partition, &record, options.times.is_now().then(now)));
            }
            let timestamp = match times.as_mut().zip(time_at) {
                Some((times, at)) => times.read(line, row.text(at).filter(|text| !is_null_spelling(text)), false)?,
                None => Some(now()),
            };
            let Some(timestamp) = timestamp else {
                tally.skipped += 1;
                return Ok(());
            };
            tally.add(pass, line, &Entry::new(key_at.and_then(|at| row.text(at)), &value, timestamp))
        })
    })
}

/// Calls `read` with a source that opens `input` again for each pass.
fn with_source<T>(input: &Input, detected: &RefCell<Detected>, read: impl FnOnce(&Source<'_>) -> T) -> T {
    if input.format == InputFormat::Xlsx {
        read(&Source::Workbook(&|| Ok(Box::new(input.file()?) as Box<dyn ReadSeek>)))
    } else {
        read(&Source::Text(&|| Ok(Box::new(ObservedText { text: input.text()?, detected }) as Box<dyn Read>)))
    }
}

/// Text that notes its compression and encoding when its end is reached.
struct ObservedText<'a> {
    text: TextReader<'static>,
    detected: &'a RefCell<Detected>,
}

impl Read for ObservedText<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.text.read(buffer)?;
        if length == 0 {
            self.detected.borrow_mut().note_text(&self.text);
        }
        Ok(length)
    }
}

/// A quick check of the rows during the scan for column types. It spares an ordinary file a separate pass for the checks.
/// If it has any doubt, that pass runs and reports the exact error.
struct Survey<'a> {
    options: &'a ReadOptions,
    limits: Limits,
    rows: u64,
    is_seeking_times: bool,
    /// The timestamp column and its index.
    times: Option<(usize, Times)>,
    needs_check: bool,
}

impl<'a> Survey<'a> {
    fn new(options: &'a ReadOptions, limits: Limits) -> Self {
        Self { options, limits, rows: 0, is_seeking_times: true, times: None, needs_check: false }
    }

    fn add(&mut self, cells: &Cells) {
        self.rows += 1;
        if self.is_seeking_times {
            self.seek_times(cells);
        }
        if let Some((at, times)) = &mut self.times {
            let time = times.read(cells.line(), cells.text(*at).filter(|text| !is_null_spelling(text)), true);
            let is_expired = |time| self.limits.retention.is_some_and(|it| it.expires(time));
            let is_plain = |time| self.limits.check_time(time).is_ok() && !is_expired(time);
            self.needs_check |= !matches!(time, Ok(Some(time)) if is_plain(time));
        }
        let lengths =
            cells.names().iter().enumerate().map(|(at, name)| name.len() + cells.text(at).map_or(0, str::len));
        // The key repeats at most the whole row.
        let bytes: usize = lengths.map(|length| (ESCAPE_FACTOR + 1) * length + FIELD_OVERHEAD).sum();
        self.needs_check |= !self.limits.accepts_all_up_to(bytes);
    }

    /// Looks for the column that `--time` names. Without that option, the first row that has timestamps with a UTC
    /// offset decides: its column is used if there is exactly one.
    fn seek_times(&mut self, cells: &Cells) {
        let (names, options) = (cells.names(), &self.options.times);
        let is_candidate = |at: &usize| match options.time {
            Some(_) => options.column() == Some(&names[*at]),
            None => cells.text(*at).is_some_and(|text| text.parse::<jiff::Timestamp>().is_ok()),
        };
        let candidates: Vec<usize> = (0..names.len()).filter(is_candidate).collect();
        if let [at] = candidates[..] {
            self.times = Some((at, Times::new(&names[at], options)));
            self.needs_check |= self.rows > 1;
        }
        self.is_seeking_times = candidates.is_empty() && options.time.is_none() && self.rows < ROWS_AHEAD;
    }
}

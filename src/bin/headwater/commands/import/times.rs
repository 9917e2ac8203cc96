//! Turns the values of the timestamp column into record timestamps.

use std::time::SystemTime;

use headwater::Timestamp;
use headwater::input::error::InputError;
use headwater::input::time::{TimeColumn, TimeError, TimeErrorKind};

use crate::args::position;
use crate::commands::import::options::{MissingTime, TimeArgs};

/// The timestamp column, and what its values have shown so far.
pub(super) struct Times {
    pub(super) name: String,
    column: TimeColumn,
    missing: Option<MissingTime>,
    has_values: bool,
    /// Whether a value was ambiguous, or was read before the column's spelling was settled.
    pub(super) needs_another_pass: bool,
}

impl Times {
    pub(super) fn new(name: &str, options: &TimeArgs) -> Self {
        let (column, missing) = (TimeColumn::new(options.options()), options.time_missing);
        Self { name: name.into(), column, missing, has_values: false, needs_another_pass: false }
    }

    pub(super) fn description(&self) -> String {
        self.column.description()
    }

    /// Returns the timestamp for `text`, or `None` if the record is to be skipped. With `is_first_pass`, an ambiguous
    /// value gives the current time, because a later value may settle it.
    pub(super) fn read(
        &mut self,
        line: u64,
        text: Option<&str>,
        is_first_pass: bool,
    ) -> Result<Option<Timestamp>, InputError> {
        let Some(text) = text.filter(|text| !text.trim().is_empty()) else { return self.read_missing(line) };
        let is_news = self.column.observe(line, text).map_err(|error| self.explain(&error))?;
        self.needs_another_pass |= is_news && self.has_values;
        self.has_values = true;
        match self.column.milliseconds(line, text) {
            Ok(milliseconds) => Ok(Some(Timestamp(milliseconds))),
            Err(TimeError { kind: TimeErrorKind::AmbiguousOrder | TimeErrorKind::AmbiguousUnit, .. })
                if is_first_pass =>
            {
                self.needs_another_pass = true;
                Ok(Some(now()))
            }
            // A relative time, such as -1h.
            Err(error) if text.starts_with('-') => position::time(text).map(Some).map_err(|_| self.explain(&error)),
            Err(error) => Err(self.explain(&error)),
        }
    }

    fn read_missing(&self, line: u64) -> Result<Option<Timestamp>, InputError> {
        match self.missing {
            Some(MissingTime::Skip) => Ok(None),
            Some(MissingTime::Now) => Ok(Some(now())),
            None => Err(InputError::at(
                line,
                format_args!(
                    "timestamp column {} is empty; pass `--time-missing skip` to skip such records, or \
                     `--time-missing now` to use the current time",
                    self.name
                ),
            )),
        }
    }

    fn explain(&self, error: &TimeError) -> InputError {
        let remedy = match error.kind {
            TimeErrorKind::Invalid => "correct it, or pass its pattern, as in `--time-format '%d/%m/%Y %H:%M'`",
            TimeErrorKind::Mismatch(_) => "correct it, or change --time-format",
            TimeErrorKind::AmbiguousOrder => "pass `--time-format dmy`, `mdy` or `ymd`",
            TimeErrorKind::AmbiguousUnit => {
                "pass `--time-format unix`, `unix-ms`, `unix-us`, `unix-ns`, `excel`, or a pattern such as %Y%m%d%H"
            }
            TimeErrorKind::Inconsistent(_) => "correct it, or pass --time-format",
            TimeErrorKind::AmbiguousZone => "pass the zone that uses it, as in `--time-zone Asia/Kolkata`",
            TimeErrorKind::Repeated | TimeErrorKind::Skipped => "pass `--time-dst earlier` or `--time-dst later`",
        };
        InputError::at(error.line, format_args!("{}: {error}; {remedy}", self.name))
    }
}

pub(super) fn now() -> Timestamp {
    SystemTime::now().into()
}

/// Fails if an option about the timestamp column was given although there is none.
pub(super) fn check_options(options: &TimeArgs, has_column: bool) -> Result<(), InputError> {
    match options.dependent_option().filter(|_| !has_column) {
        Some(option) => Err(InputError::Usage(format!("{option} needs a timestamp column; pass --time COLUMN"))),
        None => Ok(()),
    }
}

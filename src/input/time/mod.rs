//! Reads a column of times in the usual spellings.
//!
//! One value often cannot tell whether the day or the month comes first, or what a number counts. [`TimeColumn`]
//! therefore collects evidence from all values, and refuses a column that stays ambiguous or contradicts itself.

mod number;
#[cfg(test)]
mod tests;
mod written;

use std::fmt;
use std::str::FromStr;

use jiff::civil::DateTime;
use jiff::fmt::strtime::BrokenDownTime;
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{Timestamp, ZonedDateTime};

use crate::input::time::number::Number;
pub use crate::input::time::number::NumberUnit;
#[cfg(feature = "parquet")]
pub(crate) use crate::input::time::number::likely_unit;
pub use crate::input::time::written::DateOrder;
use crate::input::time::written::{Written, abbreviation_offset};

/// The number of characters of a value that an error quotes.
const QUOTED_CHARS: usize = 60;

/// A spelling of times that the user has stated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TimeFormat {
    /// Numbers have this unit.
    Number(NumberUnit),
    /// Dates have this order.
    Order(DateOrder),
    /// Every value matches this `strptime` pattern.
    Pattern(String),
}

impl FromStr for TimeFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(match text.to_ascii_lowercase().as_str() {
            "unix" | "unix-s" | "%s" => Self::Number(NumberUnit::Seconds),
            "unix-ms" => Self::Number(NumberUnit::Milliseconds),
            "unix-us" => Self::Number(NumberUnit::Microseconds),
            "unix-ns" => Self::Number(NumberUnit::Nanoseconds),
            "excel" => Self::Number(NumberUnit::SpreadsheetDays),
            "dmy" => Self::Order(DateOrder::DayFirst),
            "mdy" => Self::Order(DateOrder::MonthFirst),
            "ymd" => Self::Order(DateOrder::YearFirst),
            _ if text.contains('%') => Self::Pattern(text.into()),
            _ => {
                return Err("expected dmy, mdy, ymd, unix, unix-ms, unix-us, unix-ns, excel, or a strptime pattern \
                            such as '%d/%m/%Y %H:%M'"
                    .into());
            }
        })
    }
}

/// Parses `UTC`, an offset such as `+05:30`, or a name from the system's time zone database.
///
/// # Errors
/// A message if `text` is none of these.
pub fn parse_zone(text: &str) -> Result<TimeZone, String> {
    if ["utc", "z", "gmt"].iter().any(|name| name.eq_ignore_ascii_case(text)) {
        return Ok(TimeZone::UTC);
    }
    // POSIX reads UTC+2 as two hours west of Greenwich, but people mean east.
    let offset = ["UTC", "GMT"].iter().find_map(|prefix| text.strip_prefix(prefix)).unwrap_or(text);
    let zone = if offset.starts_with(['+', '-']) {
        Written::parse(&format!("2000-01-01 00:00{offset}")).and_then(|written| written.offset).map(TimeZone::fixed)
    } else {
        DateTimeParser::new().parse_time_zone(text).ok()
    };
    zone.ok_or_else(|| {
        format!(
            "{text:?} is not a time zone; expected UTC, an offset such as +05:30, or a name in this system's time zone \
             database, such as Europe/Berlin"
        )
    })
}

/// The choice between the two readings of a local time that a clock change repeats or skips.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClockChange {
    /// The earlier instant.
    Earlier,
    /// The later instant.
    Later,
}

/// What the user has stated about a column of times.
#[derive(Clone, Debug, Default)]
pub struct TimeOptions {
    /// The spelling. Default: detected.
    pub format: Option<TimeFormat>,
    /// The zone of times that have no offset. Default: UTC.
    pub zone: Option<TimeZone>,
    /// How to read a time at a clock change. Default: it is refused.
    pub clock_change: Option<ClockChange>,
}

/// A value that cannot be read as a time.
#[derive(Clone, Debug)]
pub struct TimeError {
    /// The line of the value.
    pub line: u64,
    /// The start of the value.
    pub value: String,
    /// The cause.
    pub kind: TimeErrorKind,
}

/// The cause of a [`TimeError`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TimeErrorKind {
    /// The spelling is unknown, or the date does not exist.
    Invalid,
    /// The value does not match the pattern, for this reason.
    Mismatch(String),
    /// No value of the column shows the order of day, month and year.
    AmbiguousOrder,
    /// No value of the column shows what the numbers count.
    AmbiguousUnit,
    /// The value is spelled differently from the one on this line.
    Inconsistent(u64),
    /// The abbreviation of the zone is unknown or has several meanings.
    AmbiguousZone,
    /// A clock change repeats the local time.
    Repeated,
    /// A clock change skips the local time.
    Skipped,
}

impl TimeError {
    fn new(line: u64, text: &str, kind: TimeErrorKind) -> Self {
        Self { line, value: text.chars().take(QUOTED_CHARS).collect(), kind }
    }
}

/// Shows the value and the cause, without the line.
impl fmt::Display for TimeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} ", self.value)?;
        match &self.kind {
            TimeErrorKind::Invalid => f.write_str("is not a valid date or time in a known spelling"),
            TimeErrorKind::Mismatch(why) => write!(f, "does not match the time format: {why}"),
            TimeErrorKind::AmbiguousOrder => {
                f.write_str("is ambiguous: no value shows the order of day, month and year")
            }
            TimeErrorKind::AmbiguousUnit => f.write_str("is ambiguous: no value shows what the number counts"),
            TimeErrorKind::Inconsistent(line) => {
                write!(f, "has another unit or order of day and month than line {line}, so the column is ambiguous")
            }
            TimeErrorKind::AmbiguousZone => f.write_str("has an unknown or ambiguous time zone abbreviation"),
            TimeErrorKind::Repeated => f.write_str("is ambiguous: it occurs twice, because the clocks went back"),
            TimeErrorKind::Skipped => f.write_str("does not exist in the time zone, because the clocks went forward"),
        }
    }
}

impl std::error::Error for TimeError {}

/// A reader of one column of times. Pass every value to [`observe`](Self::observe), and then to
/// [`milliseconds`](Self::milliseconds). In a stream, the two calls can alternate: a value is then refused unless the
/// values up to it settle its meaning.
#[derive(Clone, Debug)]
pub struct TimeColumn {
    options: TimeOptions,
    /// The unit of the numbers, and the first line that showed it.
    unit: Option<(NumberUnit, u64)>,
    /// For each of [`DateOrder::ALL`], the first line that rules it out.
    ruled_out: [Option<u64>; 3],
    has_local_times: bool,
}

impl TimeColumn {
    /// Creates a reader that has seen no values.
    pub fn new(options: TimeOptions) -> Self {
        Self { options, unit: None, ruled_out: [None; 3], has_local_times: false }
    }

    /// Notes what `text` shows about the column's spelling. Returns whether that was new.
    ///
    /// # Errors
    /// [`TimeErrorKind::Inconsistent`] if it contradicts an earlier value.
    pub fn observe(&mut self, line: u64, text: &str) -> Result<bool, TimeError> {
        let text = text.trim();
        let inconsistent = |other| Err(TimeError::new(line, text, TimeErrorKind::Inconsistent(other)));
        if let Some(number) = Number::parse(text) {
            if matches!(self.options.format, Some(TimeFormat::Number(_) | TimeFormat::Pattern(_))) {
                return Ok(false);
            }
            return match (number.likely_unit(), self.unit) {
                (Some(unit), Some((known, other))) if unit != known => inconsistent(other),
                // 2024030410 may also be a date with an hour.
                (Some(NumberUnit::Seconds), None) if number.is_recent_compact_date() => Ok(false),
                (Some(unit), None) => {
                    self.unit = Some((unit, line));
                    Ok(true)
                }
                _ => Ok(false),
            };
        }
        let starts_with_year = text.as_bytes().get(..4).is_some_and(|year| year.iter().all(u8::is_ascii_digit));
        if starts_with_year || matches!(self.options.format, Some(TimeFormat::Order(_) | TimeFormat::Pattern(_))) {
            return Ok(false);
        }
        let Some(written) = Written::parse(text).filter(|it| it.evident_order().is_none()) else { return Ok(false) };
        let fits = DateOrder::ALL.map(|order| written.date(order).is_some());
        if !fits.contains(&true) {
            return Ok(false);
        }
        let before = self.ruled_out;
        let after = std::array::from_fn(|at| before[at].or((!fits[at]).then_some(line)));
        if !after.contains(&None) {
            return inconsistent((0..3).filter(|at| fits[*at]).find_map(|at| before[at]).unwrap_or(line));
        }
        self.ruled_out = after;
        Ok(after != before)
    }

    /// Returns the time in `text` as Unix milliseconds. Finer digits are dropped.
    ///
    /// # Errors
    /// [`TimeError`] if `text` is not a time, or if the values observed so far leave it ambiguous.
    pub fn milliseconds(&mut self, line: u64, text: &str) -> Result<i64, TimeError> {
        let text = text.trim();
        let has_pattern = matches!(self.options.format, Some(TimeFormat::Pattern(_)));
        let time = match Number::parse(text).filter(|_| !has_pattern) {
            Some(number) => self.read_number(number),
            None => self.nanoseconds(text).map(|time| (time / 1_000_000) as i64),
        };
        time.map_err(|kind| TimeError::new(line, text, kind))
    }

    /// Describes what was detected or assumed, such as `day first` or `Unix seconds`. It is empty for ISO 8601 times
    /// with an offset.
    pub fn description(&self) -> String {
        let mut orders = self.orders();
        let order = orders.next().filter(|_| orders.next().is_none()).map(DateOrder::description);
        let zone = (self.has_local_times && self.options.zone.is_none()).then_some("times without an offset as UTC");
        let parts = [self.unit.map(|(unit, _)| unit.description()), order, zone];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    fn orders(&self) -> impl Iterator<Item = DateOrder> {
        DateOrder::ALL.into_iter().zip(self.ruled_out).filter(|(_, line)| line.is_none()).map(|(order, _)| order)
    }

    /// Returns the time in `text`, which is no number, as Unix nanoseconds.
    fn nanoseconds(&mut self, text: &str) -> Result<i128, TimeErrorKind> {
        // The last day of the year 9999 often means "never", but `Timestamp` ends before it. The calendar repeats after 400 years.
        const CYCLE_NS: i128 = 146_097 * 86_400 * 1_000_000_000;
        let earlier =
            |this: &mut Self| this.read_text(&text.replacen("9999", "9599", 1)).ok().map(Timestamp::as_nanosecond);
        match self.read_text(text) {
            Err(error) if text.contains("9999") => earlier(self)
                .filter(|time| *time > 240_000_000_000 * 1_000_000_000)
                .map(|time| time + CYCLE_NS)
                .ok_or(error),
            time => time.map(Timestamp::as_nanosecond),
        }
    }

    fn read_text(&mut self, text: &str) -> Result<Timestamp, TimeErrorKind> {
        if let Some(TimeFormat::Pattern(pattern)) = &self.options.format {
            let mismatch = |error: jiff::Error| TimeErrorKind::Mismatch(error.to_string());
            let parts = BrokenDownTime::parse(pattern, text).map_err(mismatch)?;
            return match parts.iana_time_zone() {
                Some(_) => parts.to_zoned_datetime().map(|time| time.timestamp()).map_err(mismatch),
                None if parts.offset().is_some() || parts.timestamp().is_some() => {
                    parts.to_timestamp().map_err(mismatch)
                }
                None => self.read_local(parts.to_datetime().map_err(mismatch)?),
            };
        }
        // ISO 8601 with an offset is the most common spelling.
        if let Ok(time) = text.parse::<Timestamp>() {
            return Ok(time);
        }
        if let Some(written) = Written::parse(text) {
            return self.read_written(&written);
        }
        if text.ends_with(']') {
            let time = text.parse::<ZonedDateTime>().map_err(|_| TimeErrorKind::Invalid)?;
            return Ok(time.timestamp());
        }
        self.read_local(text.parse().map_err(|_| TimeErrorKind::Invalid)?)
    }

    fn read_number(&mut self, number: Number) -> Result<i64, TimeErrorKind> {
        let unit = match (&self.options.format, self.unit) {
            (Some(TimeFormat::Number(unit)), _) => *unit,
            // 130320241030 has the size of Unix milliseconds, but the user has said that it is a date.
            (Some(TimeFormat::Order(_)), Some((unit, _))) if unit.is_unix() => {
                return Err(TimeErrorKind::Mismatch(
                    "such a number needs a unit, or a pattern such as %d%m%Y%H%M".into(),
                ));
            }
            (_, Some((unit, _))) if unit.is_unix() || number.likely_unit() == Some(unit) => unit,
            (_, Some(_)) => return Err(TimeErrorKind::Invalid),
            (_, None) if number.is_zero() => NumberUnit::Milliseconds,
            (_, None) => return Err(TimeErrorKind::AmbiguousUnit),
        };
        let mut local =
            |time: Option<DateTime>| time.map(|it| self.read_local(it).map(Timestamp::as_millisecond)).transpose();
        let milliseconds = match unit {
            NumberUnit::Seconds => number.unix_milliseconds(1),
            NumberUnit::Milliseconds => number.unix_milliseconds(1_000),
            NumberUnit::Microseconds => number.unix_milliseconds(1_000_000),
            NumberUnit::Nanoseconds => number.unix_milliseconds(1_000_000_000),
            NumberUnit::SpreadsheetDays => local(number.spreadsheet_date())?,
            NumberUnit::CompactDate => local(number.compact_date())?,
        };
        let is_in_calendar =
            |time: &i64| unit == NumberUnit::Milliseconds || Timestamp::from_millisecond(*time).is_ok();
        milliseconds.filter(is_in_calendar).ok_or(TimeErrorKind::Invalid)
    }

    fn read_written(&mut self, written: &Written<'_>) -> Result<Timestamp, TimeErrorKind> {
        let date = match (&self.options.format, written.evident_order()) {
            (Some(TimeFormat::Order(order)), _) => written.date(*order),
            (_, Some(order)) => written.date(order),
            (_, None) => {
                let mut dates = self.orders().filter_map(|order| written.date(order));
                let first = dates.next();
                if dates.any(|other| Some(other) != first) {
                    return Err(TimeErrorKind::AmbiguousOrder);
                }
                first
            }
        };
        let time = date.ok_or(TimeErrorKind::Invalid)?.to_datetime(written.time.unwrap_or_default());
        let offset = match (written.offset, written.abbreviation) {
            (Some(offset), _) => offset,
            (None, None) => return self.read_local(time),
            (None, Some(abbreviation)) => match self.read_in_zone_as(time, abbreviation) {
                Some(time) => return Ok(time),
                None => abbreviation_offset(abbreviation).ok_or(TimeErrorKind::AmbiguousZone)?,
            },
        };
        offset.to_timestamp(time).map_err(|_| TimeErrorKind::Invalid)
    }

    /// Reads `time` in the user's zone, if that zone has `abbreviation` at that time.
    fn read_in_zone_as(&self, time: DateTime, abbreviation: &str) -> Option<Timestamp> {
        let zone = self.options.zone.as_ref()?;
        let readings = zone.to_ambiguous_timestamp(time);
        let mut readings = [readings.earlier(), readings.later()].into_iter().flatten();
        readings.find(|it| zone.to_offset_info(*it).abbreviation().eq_ignore_ascii_case(abbreviation))
    }

    fn read_local(&mut self, time: DateTime) -> Result<Timestamp, TimeErrorKind> {
        self.has_local_times = true;
        let utc = TimeZone::UTC;
        let readings = self.options.zone.as_ref().unwrap_or(&utc).to_ambiguous_timestamp(time);
        let reading = match (readings.offset(), self.options.clock_change) {
            (AmbiguousOffset::Fold { .. }, None) => return Err(TimeErrorKind::Repeated),
            (AmbiguousOffset::Gap { .. }, None) => return Err(TimeErrorKind::Skipped),
            (_, Some(ClockChange::Later)) => readings.later(),
            _ => readings.earlier(),
        };
        reading.map_err(|_| TimeErrorKind::Invalid)
    }
}

/// Returns the instant in a text that shows its own meaning, as Unix nanoseconds. Without an offset, it is in UTC.
#[cfg(feature = "parquet")]
pub(crate) fn parse_instant(text: &str) -> Option<i128> {
    let mut column = TimeColumn::new(TimeOptions::default());
    match Number::parse(text.trim()) {
        Some(number) if number.is_recent_compact_date() => {
            column.read_local(number.compact_date()?).ok().map(Timestamp::as_nanosecond)
        }
        Some(_) => None,
        None => column.nanoseconds(text.trim()).ok(),
    }
}

//! Times that are written as one number: Unix time, compact dates and spreadsheet serial numbers.

use jiff::SignedDuration;
use jiff::civil::{DateTime, date};

const BILLION: i128 = 1_000_000_000;

/// What a number in a time column counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NumberUnit {
    /// Seconds since 1970.
    Seconds,
    /// Milliseconds since 1970.
    Milliseconds,
    /// Microseconds since 1970.
    Microseconds,
    /// Nanoseconds since 1970.
    Nanoseconds,
    /// Days since 1899-12-30, in local time.
    SpreadsheetDays,
    /// The digits of a local date and time, such as `20240304` or `20240304103000`.
    CompactDate,
}

impl NumberUnit {
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Seconds => "Unix seconds",
            Self::Milliseconds => "Unix milliseconds",
            Self::Microseconds => "Unix microseconds",
            Self::Nanoseconds => "Unix nanoseconds",
            Self::SpreadsheetDays => "spreadsheet days",
            Self::CompactDate => "year, month and day without separators",
        }
    }

    pub(super) fn is_unix(self) -> bool {
        !matches!(self, Self::SpreadsheetDays | Self::CompactDate)
    }
}

/// A decimal number with nine exact digits after the point.
#[derive(Clone, Copy)]
pub(super) struct Number {
    billionths: i128,
}

impl Number {
    /// Parses a number with an optional sign, decimal point or comma, and exponent.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (sign, text) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
        let (whole, rest) = split_digits(text);
        let (fraction, rest) = rest.strip_prefix(['.', ',']).map_or(("", rest), split_digits);
        let exponent: i8 = if rest.is_empty() { 0 } else { rest.strip_prefix(['e', 'E'])?.parse().ok()? };
        // A spreadsheet shows a long number as 1.70955E+12 and saves it like that, without its other digits.
        if whole.is_empty() || (rest.starts_with("E+") && fraction.len() <= 5) {
            return None;
        }
        let length =
            usize::try_from(whole.len() as i64 + i64::from(exponent) + 9).ok().filter(|length| *length < 32)?;
        let digits = whole.bytes().chain(fraction.bytes()).chain(std::iter::repeat(b'0')).take(length);
        Some(Self { billionths: sign * digits.fold(0, |sum, digit| sum * 10 + i128::from(digit - b'0')) })
    }

    pub(super) fn is_zero(self) -> bool {
        self.billionths == 0
    }

    /// Returns the unit that the number's size suggests. The ranges of Unix time cover the years 1973 to 2286, and that
    /// of spreadsheet days 1954 to 2119.
    pub(super) fn likely_unit(self) -> Option<NumberUnit> {
        let whole = self.billionths / BILLION;
        match whole.unsigned_abs().checked_ilog10()? + 1 {
            5 if (20_000..80_000).contains(&whole) => Some(NumberUnit::SpreadsheetDays),
            8 | 12 | 14 if self.is_recent_compact_date() => Some(NumberUnit::CompactDate),
            9 | 10 => Some(NumberUnit::Seconds),
            12 | 13 => Some(NumberUnit::Milliseconds),
            15 | 16 => Some(NumberUnit::Microseconds),
            18 | 19 => Some(NumberUnit::Nanoseconds),
            _ => None,
        }
    }

    pub(super) fn is_recent_compact_date(self) -> bool {
        self.compact_date().is_some_and(|time| (1900..2200).contains(&time.year()))
    }

    /// Reads the digits as year, month and day, and optionally hour, minute and second.
    pub(super) fn compact_date(self) -> Option<DateTime> {
        let whole = u64::try_from(self.billionths / BILLION).ok()?;
        let length = whole.checked_ilog10()? + 1;
        let nanoseconds = (self.billionths % BILLION) as i32;
        if !matches!((length, nanoseconds), (8 | 10 | 12, 0) | (14, _)) {
            return None;
        }
        let digits = whole * 10_u64.pow(14 - length);
        let pair = |index: u32| (digits / 100_u64.pow(index) % 100) as i8;
        DateTime::new((digits / 100_u64.pow(5)) as i16, pair(4), pair(3), pair(2), pair(1), pair(0), nanoseconds).ok()
    }

    /// Reads the number as days, rounded to a millisecond. Spreadsheets count a 29 February 1900 that did not exist, so
    /// the days up to it are refused.
    pub(super) fn spreadsheet_date(self) -> Option<DateTime> {
        let milliseconds = i64::try_from((self.billionths.checked_mul(86_400)? + 500_000) / 1_000_000).ok()?;
        let time = date(1899, 12, 30).at(0, 0, 0, 0).checked_add(SignedDuration::from_millis(milliseconds)).ok();
        time.filter(|_| self.billionths >= 61 * BILLION)
    }

    /// Reads the number as Unix time with `per_second` units in a second, and returns milliseconds.
    pub(super) fn unix_milliseconds(self, per_second: i128) -> Option<i64> {
        i64::try_from(self.billionths.div_euclid(per_second * 1_000_000)).ok()
    }
}

/// Splits `text` after its leading ASCII digits.
pub(super) fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// Returns the unit that the size of the number in `text` suggests, as a column of times would read it.
#[cfg(feature = "parquet")]
pub(crate) fn likely_unit(text: &str) -> Option<NumberUnit> {
    Number::parse(text)?.likely_unit()
}

//! The columns that a user declares for Parquet files. A value must fit its column exactly, or its record is bad.

use std::borrow::Cow;
use std::str::FromStr;

use crate::connect::files::schema::{DECIMAL_DIGITS, Kind, text_of};
use crate::input::time::{NumberUnit, likely_unit, parse_instant};

const DAY_NANOS: i128 = 86_400_000_000_000;

/// The type of a declared column.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Declared {
    Boolean,
    Int32,
    Int64,
    Double,
    Decimal {
        precision: u8,
        scale: u8,
    },
    /// Days since 1970.
    Date,
    /// Microseconds since 1970, in UTC.
    Timestamp,
    /// Nanoseconds since 1970, in UTC.
    TimestampNanos,
    String,
}

impl FromStr for Declared {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let decimal = |text: &str| {
            let (precision, scale) = text.strip_prefix("decimal(")?.strip_suffix(')')?.split_once(',')?;
            let (precision, scale) = (precision.trim().parse().ok()?, scale.trim().parse().ok()?);
            ((1..=DECIMAL_DIGITS).contains(&precision) && scale <= precision)
                .then_some(Self::Decimal { precision, scale })
        };
        Ok(match &*text.to_ascii_lowercase() {
            "boolean" => Self::Boolean,
            "int32" => Self::Int32,
            "int64" => Self::Int64,
            "double" => Self::Double,
            "date" => Self::Date,
            "timestamp" => Self::Timestamp,
            "timestamp_ns" => Self::TimestampNanos,
            "string" => Self::String,
            other => decimal(other).ok_or_else(|| {
                format!(
                    "{text:?} is not a column type; the types are boolean, int32, int64, double, decimal(PRECISION,SCALE) with \
                     up to {DECIMAL_DIGITS} digits, date, timestamp, timestamp_ns and string"
                )
            })?,
        })
    }
}

impl Declared {
    /// Converts a JSON value other than null to the text of a cell: an integer, unless the type is boolean, double or
    /// string. A number may be in quotes. Returns `None` if the column cannot hold the value exactly.
    pub(super) fn convert(self, json: &str) -> Option<Cow<'_, str>> {
        let text = text_of(json);
        let has_leading_zero = matches!(text.as_bytes(), [b'0', b'0'..=b'9', ..]);
        let integer = match self {
            Self::String => return Some(text),
            Self::Int32 | Self::Int64 | Self::Decimal { .. } | Self::Double if has_leading_zero => return None,
            Self::Boolean => return matches!(json, "true" | "false").then_some(text),
            Self::Double => return Kind::is_exact_double(&text).then_some(text),
            Self::Int32 => i32::try_from(scaled(&text, 0)?).ok()?.into(),
            Self::Int64 => i64::try_from(scaled(&text, 0)?).ok()?.into(),
            Self::Decimal { precision, scale } => {
                scaled(&text, scale).filter(|it| it.abs() < 10_i128.pow(precision.into()))?
            }
            Self::Date => {
                let midnight = parse_instant(&text).filter(|time| time % DAY_NANOS == 0 && !text.contains(':'));
                midnight? / DAY_NANOS
            }
            Self::Timestamp => nanoseconds(&text).filter(|time| time % 1000 == 0)? / 1000,
            Self::TimestampNanos => i64::try_from(nanoseconds(&text)?).ok()?.into(),
        };
        Some(integer.to_string().into())
    }

    /// Returns why a record is bad whose field `name` could not be converted.
    pub(super) fn misfit(self, name: &str, json: &str) -> String {
        let has_nanoseconds = self == Self::Timestamp && Self::TimestampNanos.convert(json).is_some();
        let advice = if has_nanoseconds { "; it has nanoseconds, so declare it as `timestamp_ns`" } else { "" };
        format!("its field {name:?} does not fit the declared column exactly{advice}")
    }
}

/// Returns whether `text` is a number of milliseconds from 2286 to the year 9999, which is a common "never".
fn is_far_future(text: &str) -> bool {
    scaled(text, 0).is_some_and(|number| (10_i128.pow(13)..253_402_300_800_000).contains(&number.abs()))
}

/// Reads a time, or a number whose size shows its unit, as nanoseconds since 1970.
fn nanoseconds(text: &str) -> Option<i128> {
    match likely_unit(text) {
        Some(NumberUnit::Seconds) => scaled(text, 9),
        Some(NumberUnit::Microseconds) if !is_far_future(text) => scaled(text, 3),
        Some(NumberUnit::Nanoseconds) => scaled(text, 0),
        Some(NumberUnit::Milliseconds | NumberUnit::Microseconds) => scaled(text, 6),
        None if is_far_future(text) => scaled(text, 6),
        _ => parse_instant(text),
    }
}

/// Returns a decimal number times 10 to the power of `scale`, if that is an integer.
fn scaled(text: &str, scale: u8) -> Option<i128> {
    let (sign, unsigned) = text.strip_prefix('-').map_or((1, text), |rest| (-1, rest));
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let all = [integer, fraction].concat();
    let digits = all.trim_end_matches('0');
    let power =
        i64::from(exponent.parse::<i32>().ok()?) + i64::from(scale) + integer.len() as i64 - digits.len() as i64;
    match digits {
        _ if integer.is_empty() || !all.bytes().all(|byte| byte.is_ascii_digit()) => None,
        "" => Some(0),
        _ => digits.parse::<i128>().ok()?.checked_mul(sign * 10_i128.checked_pow(power.try_into().ok()?)?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_fits_its_column_exactly_or_not_at_all() {
        for (kind, json, cell) in [
            ("decimal(16,2)", "99999999999999.99", Some("9999999999999999")),
            ("decimal(16,2)", r#""-1.5""#, Some("-150")),
            ("decimal(16,2)", "12.3000e1", Some("12300")),
            ("decimal(16,2)", "0.001", None),
            ("decimal(4,2)", "100", None),
            ("decimal(38,0)", "1e2000000000", None),
            ("int32", "2147483648", None),
            ("int64", "5.0", Some("5")),
            ("int64", "true", None),
            ("double", "0.1", Some("0.1")),
            ("double", "9007199254740993", None),
            ("double", r#""NaN""#, None),
            ("date", r#""1969-12-31""#, Some("-1")),
            ("date", r#""2024-02-29T12:00""#, None),
            ("timestamp", r#""1970-01-01T01:00:01.5+01:00""#, Some("1500000")),
            ("timestamp", r#""1970-01-01 00:00:02""#, Some("2000000")),
            ("timestamp", "1798400000500", Some("1798400000500000")),
            ("timestamp", "1798400000500001", Some("1798400000500001")),
            ("timestamp", "1798400000500001000", Some("1798400000500001")),
            ("timestamp", "1798400000500001001", None),
            ("timestamp", "253402300799000", Some("253402300799000000")),
            ("timestamp", "1798400000.5", Some("1798400000500000")),
            ("timestamp", "20240304103000", Some("1709548200000000")),
            ("timestamp", r#""04/Mar/2024:11:30:00 +0100""#, Some("1709548200000000")),
            ("timestamp", r#""Mon, 04 Mar 2024 10:30:00 GMT""#, Some("1709548200000000")),
            ("timestamp", r#""04/03/2024 10:30""#, None),
            ("timestamp", "45000", None),
            ("timestamp", r#""9999-12-31T23:59:59.999999Z""#, Some("253402300799999999")),
            ("date", r#""9999-12-31""#, Some("2932896")),
            ("date", r#""4 March 2024""#, Some("19786")),
            ("int64", r#""01234""#, None),
            ("timestamp", r#""1970-01-01T00:00:00.000000001Z""#, None),
            ("string", "[1]", Some("[1]")),
        ] {
            assert_eq!(kind.parse::<Declared>().unwrap().convert(json).as_deref(), cell, "{json} as {kind}");
        }
    }
}

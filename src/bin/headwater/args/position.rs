//! Parsing of log positions (an offset, a time, `earliest` or `latest`) and of timestamps.

use std::time::SystemTime;

use headwater::{Start, Timestamp};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use crate::args::units::parse_duration;

/// Parses `earliest`, `latest`, their names in other tools, an offset, or a time as accepted by [`time`]. A plain number
/// is always an offset.
pub(crate) fn parse_position(text: &str) -> Result<Start, String> {
    match text {
        "earliest" | "beginning" | "start" | "oldest" => Ok(Start::Earliest),
        "latest" | "end" | "newest" => Ok(Start::Latest),
        offset if is_number(offset) => {
            offset.parse().map(Start::Offset).map_err(|_| format!("offset {text} is too large"))
        }
        moment => time(moment).map(Start::Timestamp),
    }
}

/// Parses a relative time (`-90s`, `-15m`, `-1h`, `-7d`, `-2w`), a date, a date and time, or Unix milliseconds. Dates
/// and times without a UTC offset are in UTC.
pub(crate) fn time(text: &str) -> Result<Timestamp, String> {
    let refuse = || {
        format!(
            "{text:?} is not a valid time or position; use a time such as 2013-06-01, 2013-06-01T08:30 or -1h; a \
             position may also be an offset, earliest or latest"
        )
    };
    if let Some(ago) = text.strip_prefix('-').and_then(|ago| parse_duration(ago).ok()) {
        return SystemTime::now().checked_sub(ago).map(Timestamp::from).ok_or_else(refuse);
    }
    if is_number(text) {
        return text.parse().map(Timestamp).map_err(|_| refuse());
    }
    let of_zone = |text: &str| text.parse::<jiff::Timestamp>().ok();
    let in_utc = |text: &str| {
        text.parse::<DateTime>().ok()?.to_zoned_datetime(TimeZone::UTC).ok().map(|zoned| zoned.timestamp())
    };
    of_zone(text).or_else(|| in_utc(text)).map(|time| Timestamp(time.as_millisecond())).ok_or_else(refuse)
}

/// Formats a timestamp in UTC, such as `2013-06-01T04:00:00Z`, or as Unix milliseconds if it is too far in the past or
/// future to be written as a date.
pub(crate) fn format_time(time: Timestamp) -> String {
    jiff::Timestamp::from_millisecond(time.0).map_or_else(|_| time.0.to_string(), |time| time.to_string())
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_parses_offsets_times_earliest_and_latest() {
        let june = Timestamp(1_370_044_800_000);
        for (text, expected) in [
            ("42", Start::Offset(42)),
            ("earliest", Start::Earliest),
            ("latest", Start::Latest),
            ("2013-06-01", Start::Timestamp(june)),
            ("2013-06-01T00:00", Start::Timestamp(june)),
            ("2013-06-01 00:00:00", Start::Timestamp(june)),
            ("2013-06-01T02:00:00+02:00", Start::Timestamp(june)),
        ] {
            assert_eq!(parse_position(text), Ok(expected), "{text}");
        }
        assert_eq!((time("1370044800000"), format_time(june)), (Ok(june), "2013-06-01T00:00:00Z".into()));
        let hour_ago = time("-1h").unwrap().0 - Timestamp::from(SystemTime::now()).0;
        assert!((-3_660_000..=-3_600_000).contains(&hour_ago), "{hour_ago}");
        for wrong in ["", "-", "-h", "-1y", "june", "2013-13-01", "99999999999999999999", "-99999999999999999999w"] {
            parse_position(wrong).expect_err(wrong);
        }
    }
}

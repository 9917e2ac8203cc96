//! Parsing of `--offset`, which takes the notations of kcat and rpk for where to start and stop reading.

use headwater::{Start, Timestamp};

use crate::args::position::{parse_position, time};
use crate::args::units::parse_duration;

/// Where to start reading in each partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    At(Start),
    /// This many offsets after the log start offset.
    AfterStart(u64),
    /// This many records before the end.
    BeforeEnd(u64),
    /// The committed offset of a consumer group.
    Stored,
}

/// The start, the exclusive end, or both.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OffsetRange {
    pub(crate) from: Option<Origin>,
    pub(crate) until: Option<Start>,
}

/// The timestamps that a range selects. The default selects all.
#[derive(Clone, Copy, Default)]
pub(crate) struct TimeRange {
    pub(crate) from: Option<Timestamp>,
    /// The exclusive end.
    pub(crate) until: Option<Timestamp>,
}

impl TimeRange {
    pub(crate) fn contains(self, time: Timestamp) -> bool {
        self.from.is_none_or(|from| from <= time) && self.until.is_none_or(|until| time < until)
    }
}

impl OffsetRange {
    /// Returns the bounds that are times.
    pub(crate) fn times(self) -> TimeRange {
        let from = if let Some(Origin::At(Start::Timestamp(time))) = self.from { Some(time) } else { None };
        let until = if let Some(Start::Timestamp(time)) = self.until { Some(time) } else { None };
        TimeRange { from, until }
    }
}

/// Parses a position, `stored`, `+N` or `-N`.
pub(crate) fn parse_origin(text: &str) -> Result<Origin, String> {
    let count = |sign| text.strip_prefix(sign).and_then(|count: &str| count.parse().ok());
    match (count('+'), count('-')) {
        (Some(count), _) => Ok(Origin::AfterStart(count)),
        (_, Some(count)) => Ok(Origin::BeforeEnd(count)),
        _ if text == "stored" => Ok(Origin::Stored),
        _ => parse_position(text).map(Origin::At),
    }
}

pub(crate) fn parse_offset_range(text: &str) -> Result<OffsetRange, String> {
    let range = match text.split_once('@') {
        Some(("s", start)) => time(start).ok().map(|start| between(Some(start), None)),
        Some(("e", end)) => time(end).ok().map(|end| between(None, Some(Start::Timestamp(end)))),
        Some(("", times)) => splits(times).find_map(|(start, end)| time_range(start, end)),
        Some(_) => None,
        None => {
            // Two numbers of the form YYYY-MM are more likely a month than a range, and their end precedes their start.
            let is_ascending = |(start, end): &(&str, &str)| matches!((start.parse::<u64>(), end.parse::<u64>()), (Ok(start), Ok(end)) if start <= end);
            splits(text)
                .chain(text.split_once('-').filter(is_ascending))
                .find_map(|(start, end)| offset_range(start, end))
        }
    };
    range.filter(|range| range.from.is_some() || range.until.is_some()).ok_or_else(|| {
        format!(
            "{text:?} is not a valid offset; use beginning, end, stored, 42, -10 (the last 10 records), a range such as \
             10:20, s@MILLISECONDS, e@MILLISECONDS, or times such as @2013-06-01:2013-06-02"
        )
    })
}

/// Returns the ways to read `text` as `START` or `START:END`. There can be several, because times contain colons.
fn splits(text: &str) -> impl Iterator<Item = (&str, &str)> {
    std::iter::once((text, "")).chain(text.match_indices(':').map(|(at, _)| (&text[..at], &text[at + 1..])))
}

fn offset_range(start: &str, end: &str) -> Option<OffsetRange> {
    let from = (!start.is_empty()).then(|| parse_origin(start)).transpose().ok()?;
    let until = (!end.is_empty()).then(|| parse_position(end)).transpose().ok()?;
    Some(OffsetRange { from, until })
}

/// Parses rpk's `@START:END`. A number of up to ten digits counts seconds, and the end may be a duration after the start.
fn time_range(start: &str, end: &str) -> Option<OffsetRange> {
    let moment = |text: &str| match text.parse::<u64>() {
        Ok(seconds) if text.len() <= 10 => Some(Timestamp(seconds as i64 * 1000)),
        _ => time(text).ok(),
    };
    let start = if start.is_empty() { None } else { Some(moment(start)?) };
    let until = match (end, parse_duration(end)) {
        ("", _) => None,
        ("end", _) => Some(Start::Latest),
        (_, Ok(length)) => {
            Some(Start::Timestamp(Timestamp(start?.0.checked_add(length.as_millis().try_into().ok()?)?)))
        }
        _ => Some(Start::Timestamp(moment(end)?)),
    };
    Some(between(start, until))
}

fn between(start: Option<Timestamp>, until: Option<Start>) -> OffsetRange {
    OffsetRange { from: start.map(|start| Origin::At(Start::Timestamp(start))), until }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_parses_the_notations_of_kcat_and_rpk() {
        let june = |hours: i64| Start::Timestamp(Timestamp(1_370_044_800_000 + hours * 3_600_000));
        let at = |start| Some(Origin::At(start));
        for (text, from, until) in [
            ("beginning", at(Start::Earliest), None),
            ("-3", Some(Origin::BeforeEnd(3)), None),
            ("+3", Some(Origin::AfterStart(3)), None),
            ("2:5", at(Start::Offset(2)), Some(Start::Offset(5))),
            ("2-5", at(Start::Offset(2)), Some(Start::Offset(5))),
            (":end", None, Some(Start::Latest)),
            ("s@1370044800000", at(june(0)), None),
            ("e@1370044800000", None, Some(june(0))),
            ("@1370044800:1370048400000", at(june(0)), Some(june(1))),
            ("@2013-06-01:2h", at(june(0)), Some(june(2))),
            ("@2013-06-01T01:00:00Z:2013-06-01T03:00:00Z", at(june(1)), Some(june(3))),
            ("2013-06-01T01:00", at(june(1)), None),
        ] {
            assert_eq!(parse_offset_range(text), Ok(OffsetRange { from, until }), "{text}");
        }
        for wrong in ["", ":", "@", "x@1", "s@", "@:1h", "1:2:3", "2013-06", "out.csv"] {
            parse_offset_range(wrong).expect_err(wrong);
        }
    }
}

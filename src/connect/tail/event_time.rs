//! Finds the time of an event in its record.

use std::borrow::Cow;

use regex::bytes::Regex;
use serde_json::value::RawValue;

use crate::common::sorted::SortedMap;
use crate::common::types::Timestamp;
use crate::input::time::{ClockChange, TimeColumn, TimeFormat, TimeOptions};

const DAY_MS: i64 = 86_400_000;

/// Where a record has its time, and how that is written.
#[derive(Clone, Debug, Default)]
pub(super) struct EventTime {
    /// A pattern whose first group, or else whose whole match, is the time.
    pub(super) pattern: Option<Regex>,
    /// A field of a JSON object. Dots lead into nested objects.
    pub(super) field: Option<String>,
    pub(super) options: TimeOptions,
}

impl EventTime {
    #[inline]
    pub(super) fn is_set(&self) -> bool {
        self.pattern.is_some() || self.field.is_some()
    }

    /// Returns the time in a record's value, or what is wrong with it.
    pub(super) fn read(&self, value: &[u8], now: Timestamp) -> Result<Timestamp, String> {
        let value = String::from_utf8_lossy(value);
        let value = value.as_bytes();
        let text = match (&self.pattern, &self.field) {
            (Some(pattern), _) => pattern
                .captures(value)
                .and_then(|found| found.get(1).or(found.get(0)))
                .map(|it| String::from_utf8_lossy(it.as_bytes())),
            (_, field) => field.as_deref().and_then(|field| find_field(value, field)),
        };
        let text = text.ok_or("it has no time where `time_pattern` or `time_field` looks for one")?;
        let time = match &self.options.format {
            // Syslog's times have no year. They are in the past, apart from a difference of time zones.
            Some(TimeFormat::Pattern(pattern))
                if !["%Y", "%y", "%F", "%D", "%s"].iter().any(|it| pattern.contains(it)) =>
            {
                let year: i32 = jiff::Timestamp::from_millisecond(now.0)
                    .map_or(0, |now| now.strftime("%Y").to_string().parse().unwrap_or(0));
                let in_year =
                    |year| self.parse(Some(TimeFormat::Pattern(format!("%Y {pattern}"))), &format!("{year} {text}"));
                [year + 1, year, year - 1].into_iter().filter_map(in_year).find(|time| *time <= now.0 + DAY_MS)
            }
            format => self.parse(format.clone(), &text),
        };
        time.map(Timestamp).ok_or_else(|| {
            let advice = if self.options.format.is_some() { "check" } else { "set" };
            format!(
                "its time {:?} is invalid or ambiguous; {advice} `time_format`",
                &text[..text.floor_char_boundary(60)]
            )
        })
    }

    fn parse(&self, format: Option<TimeFormat>, text: &str) -> Option<i64> {
        let zone = self.options.zone.clone();
        let mut column = TimeColumn::new(TimeOptions { format, zone, clock_change: Some(ClockChange::Earlier) });
        column.observe(0, text).and_then(|_| column.milliseconds(0, text)).ok()
    }
}

fn find_field<'a>(object: &'a [u8], name: &str) -> Option<Cow<'a, str>> {
    let fields: SortedMap<String, &RawValue> = serde_json::from_slice(object).ok()?;
    match fields.get(name).map(|value| value.get()) {
        Some(json) => Some(serde_json::from_str::<String>(json).map_or(json.into(), Cow::Owned)),
        None => name.split_once('.').and_then(|(outer, inner)| find_field(fields.get(outer)?.get().as_bytes(), inner)),
    }
}

//! Folders by date, below a topic's directory.

use crate::common::types::Timestamp;

const HOUR_MS: i64 = 3_600_000;
/// The timestamps that get a date: those of the years 1 to 9998.
const TIMESTAMPS: std::ops::Range<i64> = -62_135_596_800_000..253_370_764_800_000;
/// The name under which Hive and its readers put the rows without a value.
const UNKNOWN: &str = "__HIVE_DEFAULT_PARTITION__";

/// The folders into which a [`FileSink`](crate::connect::files::FileSink) sorts records by their timestamps, in UTC. Query
/// engines read the names as partition columns.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum DateFolders {
    /// All files of a topic are in its directory.
    #[default]
    None,
    /// `TOPIC/dt=2030-01-31/`.
    Day,
    /// `TOPIC/dt=2030-01-31/hr=23/`.
    Hour,
}

impl DateFolders {
    /// Returns the names of the columns that query engines make of the folders.
    pub(super) fn columns(self) -> &'static [&'static str] {
        match self {
            Self::None => &[],
            Self::Day => &["dt"],
            Self::Hour => &["dt", "hr"],
        }
    }

    /// Returns the problem if a folder hides one of `fields`. Query engines ignore the case of names.
    pub(super) fn clash<'a>(self, mut fields: impl Iterator<Item = &'a String>) -> Option<String> {
        let field = fields.find(|field| self.columns().iter().any(|column| column.eq_ignore_ascii_case(field)))?;
        Some(format!(
            "query engines read the date folder in place of the field {field:?}; rename the field, or change `date_folders`"
        ))
    }

    /// Returns the number of a timestamp's folder: its first hour since 1970.
    pub(super) fn period(self, timestamp: Timestamp) -> i64 {
        match self {
            Self::None => 0,
            _ if !TIMESTAMPS.contains(&timestamp.0) => i64::MAX,
            Self::Day => timestamp.0.div_euclid(24 * HOUR_MS) * 24,
            Self::Hour => timestamp.0.div_euclid(HOUR_MS),
        }
    }

    /// Returns the folder before that of `now`, if there are folders. Records that are not late go to this one or a later one.
    pub(super) fn previous(self, now: Timestamp) -> Option<String> {
        self.path(self.period(Timestamp(self.period(now).saturating_mul(HOUR_MS).saturating_sub(1))))
    }

    /// Returns the path of a [period](Self::period)'s folder, if there are folders.
    pub(super) fn path(self, period: i64) -> Option<String> {
        let time = jiff::Timestamp::from_millisecond(period.saturating_mul(HOUR_MS)).ok();
        let text = |pattern| time.map_or(UNKNOWN.into(), |time| time.strftime(pattern).to_string());
        match self {
            Self::None => None,
            Self::Day => Some(format!("dt={}", text("%Y-%m-%d"))),
            Self::Hour => Some(format!("dt={}/hr={}", text("%Y-%m-%d"), text("%H"))),
        }
    }
}

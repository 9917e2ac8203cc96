//! The state that the passes over the input share, whatever its format.

use headwater::PartitionId;
use headwater::input::error::InputError;
use headwater::input::table::Plan;
use headwater::input::text::TextReader;
use serde::Serialize;

use crate::commands::import::batch::{BatchQueue, Entry};
use crate::commands::import::limits::{Expired, Limits};
use crate::commands::import::options::ReadOptions;
use crate::commands::import::source::Input;
use crate::commands::import::times::Times;

/// The number of column names in the summary, and the length at which each is cut.
const SHOWN_NAMES: usize = 8;
const SHOWN_NAME_CHARS: usize = 40;

/// The note for exported records that are not restored.
pub(super) const NOT_RESTORED: &str = "warning: the input is an export, but with --key or --time COLUMN each value is the \
    whole exported record, including its metadata; to restore the records, omit these options or pass only `--time now`";

/// What a pass over the input is for.
#[derive(Clone, Copy)]
pub(super) enum Pass<'a> {
    /// Checks the records, and collects evidence about the timestamps.
    First,
    /// Checks the records with all evidence.
    Check,
    /// Checks the records and queues them.
    Send(&'a BatchQueue),
}

/// What was detected about the input, as printed with `--json`.
#[derive(Serialize, Default)]
pub(super) struct Detected {
    pub(super) format: &'static str,
    pub(super) compression: Option<String>,
    pub(super) encoding: Option<String>,
    /// How the timestamps were read, unless they were ISO 8601 with an offset.
    pub(super) time_format: Option<String>,
    pub(super) table: Option<Plan>,
}

impl Detected {
    /// Notes the compression and the encoding of `text`.
    pub(super) fn note_text(&mut self, text: &TextReader<'_>) {
        self.compression = text.compression().map(|compression| compression.to_string());
        self.encoding = Some(text.encoding().to_string());
    }

    /// Returns one line for people.
    pub(super) fn summary(&self) -> String {
        let parts = [
            Some(self.format.to_owned()),
            self.compression.clone(),
            self.encoding.clone(),
            self.table.as_ref().map(describe_table),
            self.time_format.as_ref().map(|format| format!("timestamps: {format}")),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }
}

/// Describes a table, with the first names from its header, so that a row of data that was taken for one is noticed.
fn describe_table(plan: &Plan) -> String {
    if plan.header_line.is_none() {
        return plan.to_string();
    }
    let shorten = |name: &str| match name.char_indices().nth(SHOWN_NAME_CHARS) {
        Some((end, _)) => format!("{:?}…", &name[..end]),
        None => format!("{name:?}"),
    };
    let mut columns = plan.columns.iter().filter(|column| !column.omitted);
    let mut names: Vec<_> = columns.by_ref().take(SHOWN_NAMES).map(|column| shorten(&column.name)).collect();
    names.extend(columns.next().map(|_| "…".into()));
    format!("{plan} named {}", names.join(", "))
}

/// Checks and counts the records of a pass, and queues them in the last one.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) limits: Limits,
    /// The value of `--skip-records`.
    pub(super) resume_at: u64,
    pub(super) records: u64,
    /// The number of records that were left out because they had no timestamp.
    pub(super) skipped: u64,
    /// The highest partition of the exported records.
    pub(super) last_partition: Option<PartitionId>,
    /// What a pass that sends nothing has found.
    pub(super) expired: Expired,
}

impl Tally {
    pub(super) fn start_pass(&mut self) {
        (self.records, self.skipped, self.expired) = (0, 0, Expired::default());
    }

    pub(super) fn add(&mut self, pass: Pass<'_>, line: u64, entry: &Entry<'_>) -> Result<(), InputError> {
        self.last_partition = self.last_partition.max(entry.partition);
        self.records += 1;
        if self.records > self.resume_at {
            self.limits.check(entry).map_err(|why| InputError::at(line, why))?;
            if let Pass::Send(queue) = pass {
                queue.push(entry);
            } else {
                self.expired.add(self.limits.retention, [entry.timestamp]);
            }
        }
        Ok(())
    }
}

/// The input, and everything that earlier passes have found out about it.
pub(super) struct Reader {
    pub(super) input: Input,
    pub(super) options: ReadOptions,
    pub(super) tally: Tally,
    pub(super) times: Option<Times>,
    pub(super) detected: Detected,
    /// Things that the user should know about how the input was read.
    pub(super) notes: Vec<String>,
}

impl Reader {
    /// Returns whether exported records are restored. `--key` and `--time COLUMN` ask for the objects as they are.
    pub(super) fn restores(&self) -> bool {
        self.options.key.is_none() && self.options.times.column().is_none()
    }

    /// Returns the column that supplied the timestamps.
    pub(super) fn time_column(&self) -> Option<&str> {
        let of_export = if self.detected.table.is_some() { "_time" } else { "time" };
        let restored = self.tally.last_partition.filter(|_| !self.options.times.is_now());
        restored.map(|_| of_export).or(self.times.as_ref().map(|times| times.name.as_str()))
    }
}

//! The result of comparing one table.

use serde::Serialize;

use crate::connect::sql::table_state::TableState;
use crate::connect::verify::database::{Datum, Shape};

/// The most examples of each kind of difference.
pub(super) const EXAMPLES_MAX: usize = 5;
/// The length in bytes at which the values in an example are cut off.
const EXAMPLE_BYTES_MAX: usize = 200;

/// Whether a copy equals its source table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Each row of the copy was right, or was only late.
    Equal,
    /// The copy has a difference that lag does not explain, or no longer follows its table.
    Different,
    /// No difference is certain, but the comparison has failed or has left rows undecided, or the table is being copied.
    #[default]
    Undecided,
}

/// The way in which a row differs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RowDifference {
    /// Both tables have the key, with different values.
    Changed,
    /// Only the source has the row.
    Missing,
    /// Only the target has the row.
    Extra,
    /// The row differed whenever it was read, but that may be lag.
    Undecided,
}

/// A row that differs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Example {
    /// How it differs.
    pub difference: RowDifference,
    /// The row's key, such as `(shop, id)=(7, 1001)`, or all its values if the table has no key. Long ones are cut off.
    pub key: String,
}

/// The result of comparing a table with its copy.
///
/// Without a key, a changed row counts as a missing and an extra one, and the counts are lower bounds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct TableReport {
    /// The source table, in the form that [`Pipeline::snapshot`](crate::connect::Pipeline::snapshot) takes.
    pub table: String,
    /// The name of the copy.
    pub target: String,
    /// The conclusion.
    pub verdict: Verdict,
    /// The number of source rows that were compared.
    pub rows: u64,
    /// The number of rows with different values.
    pub changed: u64,
    /// The number of rows that only the source has.
    pub missing: u64,
    /// The number of rows that only the target has.
    pub extra: u64,
    /// The number of rows whose difference may be lag.
    pub undecided: u64,
    /// Whether the target lacks the table.
    pub is_table_missing: bool,
    /// The captured columns that the copy lacks.
    pub missing_columns: Vec<String>,
    /// Whether the target keeps a table that the source no longer has or captures.
    pub is_table_extra: bool,
    /// The columns that the copy has got from the source, and that the source no longer has or captures.
    pub extra_columns: Vec<String>,
    /// The table's state: `current`, `being_copied`, `set_aside`, `incomplete` or `gone`. It is `None` if the sink has no
    /// record of the table.
    pub state: Option<&'static str>,
    /// Why the table is set aside or incomplete, or why the sink would refuse its snapshot.
    pub cause: Option<String>,
    /// Whether a new snapshot can repair the copy. It cannot if the source does not capture the table, or if the sink may
    /// not delete what the copy has.
    #[serde(skip)]
    pub is_repairable: bool,
    /// Whether all rows were compared. The comparison ends early after about 100,000 differences.
    pub is_complete: bool,
    /// Up to five rows for each way to differ.
    pub examples: Vec<Example>,
    /// The reason why something could not be decided.
    pub reason: Option<String>,
}

impl TableReport {
    pub(super) fn set_state(&mut self, state: Option<TableState>) {
        (self.state, self.cause) = match state {
            None => (None, None),
            Some(TableState::Current) => (Some("current"), None),
            Some(TableState::BeingCopied) => (Some("being_copied"), None),
            Some(TableState::SetAside(cause)) => (Some("set_aside"), Some(cause)),
            Some(TableState::Incomplete(cause)) => (Some("incomplete"), Some(cause)),
            Some(TableState::Gone) => (Some("gone"), None),
        };
    }

    pub(super) fn count(&mut self, difference: RowDifference, rows: u64) {
        *match difference {
            RowDifference::Changed => &mut self.changed,
            RowDifference::Missing => &mut self.missing,
            RowDifference::Extra => &mut self.extra,
            RowDifference::Undecided => &mut self.undecided,
        } += rows;
    }

    pub(super) fn add_example(&mut self, difference: RowDifference, key: impl FnOnce() -> String) {
        if self.examples.iter().filter(|example| example.difference == difference).count() < EXAMPLES_MAX {
            self.examples.push(Example { difference, key: key() });
        }
    }

    /// Returns the number of rows that are certain to differ.
    pub(super) fn different_rows(&self) -> u64 {
        self.changed + self.missing + self.extra
    }
}

/// Describes the first values of a row for an [`Example`].
pub(super) fn describe(shape: &Shape, values: &[Datum]) -> String {
    let cut = |parts: Vec<String>| match parts.join(", ") {
        text if text.len() > EXAMPLE_BYTES_MAX => format!("{}…", &text[..text.floor_char_boundary(EXAMPLE_BYTES_MAX)]),
        text => text,
    };
    let names = shape.columns[..values.len()].iter().map(|(name, _)| name.clone());
    format!("({})=({})", cut(names.collect()), cut(values.iter().map(Datum::to_string).collect()))
}

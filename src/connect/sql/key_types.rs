//! Notices keys that SQLite tells apart by their types alone, such as `1` and `'1'`. A column with one type merges their rows.

use crate::connect::sql::columns::Columns;
use crate::connect::sql::row::{Row, Value};

/// The types that a table's key columns have had, with three bits for each column. Columns beyond the 21st share theirs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(super) struct KeyTypes(u64);

const COLUMNS: usize = 21;

impl KeyTypes {
    /// Adds the types of a row's key, as far as a value of another type could be stored like them.
    #[inline]
    pub(super) fn with(self, columns: &Columns, row: &Row<'_>) -> Self {
        let mut bits = self.0;
        for ((name, _), affinity) in columns.columns.iter().zip(&columns.affinities) {
            let Some(place) = columns.key.iter().position(|key| key == name) else { continue };
            let bit = match (&**affinity, row.get(name)) {
                ("" | "BLOB", Some(Value::Number(_))) => 1,
                ("", Some(Value::Text(text))) if text.parse::<f64>().is_ok_and(f64::is_finite) => 2,
                ("BLOB", Some(Value::Text(_))) => 2,
                ("BLOB", Some(Value::Json(_))) => 4,
                _ => 0,
            };
            bits |= bit << (3 * (place % COLUMNS));
        }
        Self(bits)
    }

    /// Returns whether a column has had two such types.
    pub(super) fn are_mixed(self) -> bool {
        self.0 != 0 && (0..COLUMNS).any(|place| (self.0 >> (3 * place) & 7).count_ones() > 1)
    }
}

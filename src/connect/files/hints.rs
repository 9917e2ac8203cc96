//! What a Parquet column does not show about its JSON values: which were strings, and which nulls were written out.
//!
//! The file's metadata has it under the key `headwater.json`, as an object with `strings` and `nulls` for each column. Each
//! is `true` for all rows in question, `false` for none, or a bitmap of the file's rows in base64, lowest bit first.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::common::sorted::SortedMap;

pub(super) const METADATA_KEY: &str = "headwater.json";

/// The hints of each column of a file, by name.
pub(super) type Hints = SortedMap<String, ColumnHints>;

#[derive(Serialize, Deserialize)]
pub(super) struct ColumnHints {
    /// The values that were in quotes.
    pub(super) strings: Rows,
    /// The nulls that were `null`, and not an absent field.
    pub(super) nulls: Rows,
}

/// A set of rows.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "Stored", into = "Stored")]
pub(super) enum Rows {
    All(bool),
    Some(Vec<u8>),
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Stored {
    All(bool),
    Some(String),
}

impl From<Rows> for Stored {
    fn from(rows: Rows) -> Self {
        match rows {
            Rows::All(all) => Self::All(all),
            Rows::Some(bits) => Self::Some(STANDARD.encode(bits)),
        }
    }
}

impl TryFrom<Stored> for Rows {
    type Error = base64::DecodeError;

    fn try_from(stored: Stored) -> Result<Self, Self::Error> {
        match stored {
            Stored::All(all) => Ok(Self::All(all)),
            Stored::Some(text) => STANDARD.decode(text).map(Self::Some),
        }
    }
}

impl Rows {
    pub(super) fn has(&self, row: usize) -> bool {
        match self {
            Self::All(all) => *all,
            Self::Some(bits) => bits.get(row / 8).is_some_and(|byte| byte >> (row % 8) & 1 == 1),
        }
    }
}

/// A set of rows that is being collected.
#[derive(Clone, Default)]
pub(super) struct RowsBuilder {
    bits: Vec<u8>,
    count: usize,
}

impl RowsBuilder {
    pub(super) fn add(&mut self, row: usize) {
        self.bits.resize(self.bits.len().max(row / 8 + 1), 0);
        self.bits[row / 8] |= 1 << (row % 8);
        self.count += 1;
    }

    /// Returns the set. `candidates` is the number of rows that could have been in it.
    pub(super) fn finish(self, candidates: usize) -> Rows {
        if self.count == 0 || self.count == candidates { Rows::All(self.count > 0) } else { Rows::Some(self.bits) }
    }
}

//! The header that marks the cells of a CSV row which have stayed text, and how it follows them through a transform.

use serde_json::{Map, Value};

use crate::common::record::OwnedRecord;

/// The header that names, as a JSON array, the columns of a CSV row whose cells have stayed text against their detected types.
pub(in crate::connect) const TEXT_HEADER: &str = "hw-text";

/// The cells that a record's [`TEXT_HEADER`] names.
pub(super) struct KeptText(Vec<Value>);

impl KeptText {
    /// Returns `None` for a record without the header.
    pub(super) fn of(record: &OwnedRecord) -> Option<Self> {
        let (names, mut fields) = (names(record)?, fields(record)?);
        Some(Self(names.iter().filter_map(|name| fields.remove(name)).filter(Value::is_string).collect()))
    }

    /// Adds to the header the fields to which a transform has moved the cells.
    pub(super) fn follow(self, record: &mut OwnedRecord) {
        let (Some(mut names), Some(fields)) = (names(record), fields(record)) else { return };
        for (name, value) in fields {
            if self.0.contains(&value) && !names.contains(&name) {
                names.push(name);
            }
        }
        let names = Value::from(names).to_string();
        for (_, header) in record.headers.iter_mut().filter(|(name, _)| name == TEXT_HEADER) {
            *header = Some(names.clone().into_bytes());
        }
    }
}

fn names(record: &OwnedRecord) -> Option<Vec<String>> {
    let (_, header) = record.headers.iter().rfind(|(name, _)| name == TEXT_HEADER)?;
    serde_json::from_slice(header.as_deref()?).ok()
}

fn fields(record: &OwnedRecord) -> Option<Map<String, Value>> {
    serde_json::from_slice(record.value.as_deref()?).ok()
}

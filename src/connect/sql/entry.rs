//! What a sink remembers about a target table, in its row of `headwater_tables`.

use std::borrow::Cow;

use crate::connect::sink::SinkRecord;
use crate::connect::sql::columns::{COLUMNS_HEADER, Columns};
use crate::connect::sql::event::parse_key;

/// The last `hw-columns` header of a table, and its meaning.
#[derive(Debug, Default)]
pub(crate) struct Entry {
    pub(crate) header: Vec<u8>,
    pub(crate) columns: Option<Columns>,
}

impl Entry {
    /// Parses a stored header. One that is missing or invalid describes nothing.
    pub(crate) fn parse(header: Vec<u8>) -> Self {
        Columns::parse(&header).map_or_else(|_| Self::default(), |columns| Self { header, columns: Some(columns) })
    }

    /// Returns the entry that replaces this one, if `record` has another header.
    pub(crate) fn changed_by(&self, record: &SinkRecord<'_>) -> Result<Option<Self>, String> {
        let header = record.header(COLUMNS_HEADER).filter(|header| self.columns.is_none() || **header != self.header);
        header.map(|header| Ok(Self { header: header.into(), columns: Some(Columns::parse(header)?) })).transpose()
    }

    /// Returns the names of the key columns: those of the header, or without one those of the record's key.
    pub(crate) fn key(&self, record: &SinkRecord<'_>) -> Result<Cow<'_, [String]>, String> {
        Ok(match &self.columns {
            Some(columns) => Cow::Borrowed(&columns.key),
            None => parse_key(record)?.fields.into_iter().map(|field| field.name.into_owned()).collect(),
        })
    }
}

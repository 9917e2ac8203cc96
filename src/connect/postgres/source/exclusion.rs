//! Recognises a table that `schema.*` would capture with the values of another table's excluded column.

use crate::common::sorted::SortedSet;
use crate::connect::postgres::source::columns::Attribute;
use crate::connect::postgres::source::names::TableName;

/// An excluded column that may turn up in a new table.
pub(super) struct Suspect<'a> {
    table: &'a TableName,
    column: &'a str,
    /// The table's columns, by which a detached partition is recognised. It is `None` if the table is missing.
    columns: Option<SortedSet<String>>,
}

impl<'a> Suspect<'a> {
    /// Returns the column of a table that may have been renamed.
    pub(super) fn of_missing((table, column): &'a (TableName, String)) -> Self {
        Self { table, column, columns: None }
    }

    /// Returns the column of a table whose partitions may be detached.
    pub(super) fn of_partitioned((table, column): &'a (TableName, String), attributes: &[Attribute]) -> Self {
        Self { table, column, columns: Some(names(attributes)) }
    }

    /// Returns the reason not to begin capturing the table `name`, if it may have the column.
    pub(super) fn find_in(&self, name: &TableName, attributes: &[Attribute], excluded: &[String]) -> Option<String> {
        let (Self { table, column, columns }, own) = (self, names(attributes));
        let is_sent = own.contains(*column) && excluded.iter().all(|it| it != column);
        (is_sent && columns.as_ref().is_none_or(|columns| *columns == own)).then(|| {
            format!(
                "{name} is not captured, because it may have the excluded column {column:?} of {table} after a rename or \
                 a detach; exclude its column too, or list it in `tables`"
            )
        })
    }
}

fn names(attributes: &[Attribute]) -> SortedSet<String> {
    attributes.iter().filter(|it| !it.is_dropped).map(|it| it.column.name.clone()).collect()
}

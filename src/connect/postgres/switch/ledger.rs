//! The table `headwater_definitions`, which lists the definitions that the sink has created and may therefore remove.

use crate::common::sorted::SortedMap;
use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::quote::literal;
use crate::connect::postgres::switch::definition::{CopiedTable, Definition, Id, Kind, qualified};

pub(in crate::connect::postgres) const DEFINITIONS_TABLE: &str = "headwater_definitions";
pub(in crate::connect::postgres) const DEFINITIONS_COLUMNS: &str = "pipeline text, target text, kind text, name text, \
    definition text NOT NULL, detail text NOT NULL, result text NOT NULL, PRIMARY KEY (pipeline, target, kind, name)";

/// The `kind` of the [marker](crate::connect::postgres::switch::handover). Earlier releases ignore it.
const MARKER: &str = "stop";
/// The `kind` of the rows with the [pauses](crate::connect::postgres::switch::pauses), which they ignore too.
pub(super) const PAUSES: &str = "pauses";

/// A definition that the sink has created. Its texts are only compared, and never run.
pub(super) struct Entry {
    pub(super) definition: Definition,
    /// The target's text for the definition, once it has been read. A server does not always print an expression as it
    /// was given.
    pub(super) result: String,
}

/// One pipeline's part of the ledger. Each change is a statement, for the transaction that changes the definition.
#[derive(Clone)]
pub(super) struct Ledger {
    /// The table's quoted name, and the pipeline's name as a literal.
    pub(super) table: String,
    pub(super) pipeline: String,
}

impl Ledger {
    pub(super) fn new(schema: &str, pipeline: &str) -> Self {
        Self { table: qualified(schema, DEFINITIONS_TABLE), pipeline: literal(pipeline) }
    }

    /// Returns the entries of some tables and the foreign keys that refer to them, or without tables all entries.
    pub(super) fn read(&self, sql: &mut Connection, of: &[CopiedTable]) -> Result<SortedMap<Id, Entry>, PostgresError> {
        let (Self { table, pipeline }, names) = (self, of.iter().map(|it| literal(&it.target)).collect::<Vec<_>>());
        let of = (!of.is_empty()).then(|| format!("AND ARRAY[target, detail] && ARRAY[{}]", names.join(", ")));
        let rows = sql.query(&format!(
            "SELECT kind, target, name, definition, detail, result FROM {table} WHERE pipeline = {pipeline} AND kind <> '{PAUSES}' {}",
            of.unwrap_or_default()
        ))?;
        let parse = |[kind, table, name, text, detail, result]: [String; 6]| {
            let definition = Definition { text, detail, place: 0 };
            Some((Id { kind: Kind::parse(&kind)?, table, name }, Entry { definition, result }))
        };
        Ok(rows.into_iter().map(texts).filter_map(parse).collect())
    }

    pub(super) fn record(&self, id: &Id, definition: &Definition, result: &str) -> String {
        let values = [&definition.text, &definition.detail, result].map(literal).join(", ");
        format!("{}; INSERT INTO {} VALUES ({}, {values})", self.forget(id), self.table, self.key(id))
    }

    pub(super) fn forget(&self, id: &Id) -> String {
        format!("DELETE FROM {} WHERE (pipeline, target, kind, name) = ({})", self.table, self.key(id))
    }

    /// Returns the table and the condition that select the marker.
    pub(super) fn marker(&self) -> String {
        format!("{} WHERE (pipeline, target, kind) = ({}, '', '{MARKER}')", self.table, self.pipeline)
    }

    /// Returns the statements that give the marker the ID of the transaction or subtransaction in which they run.
    pub(super) fn mark(&self) -> String {
        let Self { table, pipeline } = self;
        format!(
            "DELETE FROM {}; INSERT INTO {table} VALUES ({pipeline}, '', '{MARKER}', '', '', '', ''); \
             UPDATE {table} SET definition = txid_current() + ((xmin::text::int8 - txid_current()) & 4294967295) \
             WHERE (pipeline, target, kind) = ({pipeline}, '', '{MARKER}')",
            self.marker()
        )
    }

    fn key(&self, id: &Id) -> String {
        format!("{}, {}", self.pipeline, [&id.table, &id.kind.name(), &id.name].map(|text| literal(text)).join(", "))
    }
}

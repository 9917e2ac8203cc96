//! Looks up the types of columns.

use std::collections::HashMap;

use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::value::{ColumnType, Scalar};
use crate::connect::runtime::error::ConnectorError;

/// A cache of column types by OID and modifier.
#[derive(Debug, Default)]
pub(in crate::connect::postgres) struct Types(HashMap<(u32, i32), ColumnType>);

impl Types {
    /// Returns how a type appears in events. A domain appears as its base type. Any other type outside `pg_catalog`
    /// appears as text, and so does one that has been dropped since the change was made.
    pub(in crate::connect::postgres) fn get(
        &mut self,
        sql: &mut Connection,
        oid: u32,
        modifier: i32,
    ) -> Result<ColumnType, ConnectorError> {
        if let Some(known) = self.0.get(&(oid, modifier)) {
            return Ok(known.clone());
        }
        let row = single(sql.query(&format!(
            "SELECT typtype = 'd', typbasetype, typtypmod, typinput = 'array_in'::regproc, typelem, ascii(typdelim::text),
                    typnamespace = 'pg_catalog'::regnamespace, format_type(oid, {modifier}), scale(0::money::numeric)
             FROM pg_type WHERE oid = {oid}"
        ))?);
        let text = || ColumnType { name: "text".into(), scalar: Scalar::Text, delimiter: None };
        let found = if row.flag(0) {
            self.get(sql, row.parse(1)?, row.parse(2)?)?
        } else if row.flag(3) {
            // The element is an array if it is a domain over one. Its length may vary, so it stays text.
            let element = Some(self.get(sql, row.parse(4)?, modifier)?).filter(|element| element.delimiter.is_none());
            let ColumnType { name, scalar, .. } = element.unwrap_or_else(text);
            ColumnType { name: name + "[]", scalar, delimiter: Some(row.parse(5)?) }
        } else if row.flag(6) {
            ColumnType { name: row.text(7).into(), scalar: Scalar::of(oid, row.parse(8)?), delimiter: None }
        } else {
            text()
        };
        self.0.insert((oid, modifier), found.clone());
        Ok(found)
    }
}

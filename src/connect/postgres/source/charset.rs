//! Converts text from the database's encoding to UTF-8.
//!
//! The server could do that, but it ends a `COPY` or a replication stream at the first character without a Unicode
//! equivalent, and again after each restart. Here such a character only makes its row a bad record. The server is still
//! the authority on the mapping: it is asked once for each distinct character.

use std::collections::HashMap;

use crate::connect::postgres::connection::Connection;
use crate::connect::postgres::quote::literal;
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::runtime::error::ConnectorError;

/// The encoding of a database that is not in UTF-8. Every such encoding is a superset of ASCII.
#[derive(Debug)]
pub(super) struct Charset {
    name: String,
    /// The converted form of each character that has occurred.
    characters: HashMap<Box<[u8]>, Box<[u8]>>,
}

impl Charset {
    /// Returns the database's encoding, unless it is UTF-8.
    pub(super) fn of(sql: &mut Connection) -> Result<Option<Self>, ConnectorError> {
        let name = single(sql.query("SHOW server_encoding")?).text(0).to_owned();
        Ok((name != "UTF8").then(|| Self { name, characters: HashMap::new() }))
    }

    /// Returns the encoding's name as an SQL string.
    pub(super) fn literal(&self) -> String {
        literal(&self.name)
    }

    /// Appends `text` as UTF-8. If a character has no equivalent, the result is not valid UTF-8.
    pub(super) fn decode(
        &mut self,
        sql: &mut Connection,
        mut text: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), ConnectorError> {
        // `SQL_ASCII` stands for bytes of any encoding, which are passed on as they are.
        while let Some(start) = text.iter().position(|byte| !byte.is_ascii()).filter(|_| self.name != "SQL_ASCII") {
            out.extend_from_slice(&text[..start]);
            let end = (start + self.width(text[start])).min(text.len());
            let character = &text[start..end];
            if !self.characters.contains_key(character) {
                let converted = self.look_up(sql, character)?;
                self.characters.insert(character.into(), converted.into());
            }
            out.extend_from_slice(&self.characters[character]);
            text = &text[end..];
        }
        out.extend_from_slice(text);
        Ok(())
    }

    /// Returns `text` in the database's encoding.
    pub(super) fn encode(&self, sql: &mut Connection, text: &str) -> Result<Vec<u8>, ConnectorError> {
        let query = format!(
            "SELECT json_agg(get_byte(bytes, n) ORDER BY n)
             FROM convert_to($1, {}) AS bytes, generate_series(0, length(bytes) - 1) AS n",
            self.literal()
        );
        Ok(single(sql.query_with(&query, &[text])?).list(0))
    }

    /// Returns the length of the character that begins with `first`, which is not ASCII.
    fn width(&self, first: u8) -> usize {
        match (self.name.as_str(), first) {
            ("EUC_TW", 0x8e) => 4,
            ("EUC_JP" | "EUC_JIS_2004", 0x8f) => 3,
            (name, _) if name.starts_with("EUC_") => 2,
            _ => 1,
        }
    }

    fn look_up(&self, sql: &mut Connection, character: &[u8]) -> Result<Vec<u8>, ConnectorError> {
        let escaped: String = character.iter().map(|byte| format!("\\{byte:o}")).collect();
        match sql.query(&format!("SELECT convert_from('{escaped}', {})", self.literal())) {
            Ok(rows) => Ok(single(rows).text(0).into()),
            // The byte 0xff never occurs in UTF-8.
            Err(error) if matches!(error.code(), "22P05" | "22021") => Ok([&[0xff], character].concat()),
            Err(error) => Err(error.into()),
        }
    }
}

//! Emits change events, and keeps the state of each table whose events the log has refused.

use crate::common::sorted::SortedSet;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::TABLE_HEADER;
use crate::connect::sql::memory::Memory;
use crate::connect::sql::naming::quoted_name;
use crate::connect::sql::notice::Notice;
use crate::connect::sql::table_state::{SourceNotes, TableState, table_key};
use crate::connect::sqlite::message::Message;

/// The states of a pipeline's tables, by the tables' names.
#[derive(Debug, Default)]
pub(super) struct TableStates {
    notes: SourceNotes,
    /// Whether a state has changed since the last report.
    pub(super) has_news: bool,
}

impl TableStates {
    pub(super) fn new(notes: SourceNotes) -> Self {
        Self { notes, has_news: true }
    }

    /// Returns the notes for a checkpoint.
    pub(super) fn notes(&self) -> SourceNotes {
        self.notes.clone()
    }

    pub(super) fn get(&self, table: &str) -> &TableState {
        match self.notes == SourceNotes::default() {
            true => &TableState::Current,
            false => self.notes.get(table_key(&qualified(table))),
        }
    }

    pub(super) fn set(&mut self, table: &str, state: TableState) {
        self.notes.set(table_key(&qualified(table)), state);
        self.has_news = true;
    }

    /// Notes the tables as gone that the pipeline had before a reset, and that are not among `known`.
    pub(super) fn recall<'a>(
        &mut self,
        context: &Context,
        known: impl Iterator<Item = &'a str>,
    ) -> Result<(), ConnectorError> {
        let known = SortedSet::from_iter(known.map(|table| table_key(&qualified(table))));
        let mut memory = Memory::load(context)?;
        memory.tables().filter(|key| !known.contains(key)).for_each(|key| self.notes.set(key, TableState::Gone));
        memory.save(context, &self.notes, known)
    }

    pub(super) fn is_set_aside(&self, table: &str) -> bool {
        matches!(self.get(table), TableState::SetAside(_))
    }

    /// Emits an event of `table`, unless that is set aside. An event without a `stream` has no position. Returns whether the
    /// log has refused the event, and the table has a new state because of that.
    pub(super) fn emit(
        &mut self,
        out: &mut Emitter<'_>,
        table: &str,
        (mut message, notice): (Message, Option<Notice>),
        stream: Option<u64>,
    ) -> Result<bool, ConnectorError> {
        if self.is_set_aside(table) {
            return Ok(false);
        }
        // A truncate or a change of a key concerns other keys too, and only one partition keeps their order.
        message.partition = Some(0);
        let rejected = out.rejected();
        let emitted = match notice.map(|notice| notice.encode()) {
            Some(notice) => {
                message.headers.push((TABLE_HEADER.into(), notice.clone()));
                out.with_notice(None, &notice, |out| message.emit(out, stream))
            }
            None => message.emit(out, stream),
        };
        let row = || format!("the row {:.200}", String::from_utf8_lossy(message.key.as_deref().unwrap_or_default()));
        let state = match emitted {
            Ok(()) if out.rejected() == rejected || matches!(self.get(table), TableState::Incomplete(_)) => {
                return Ok(false);
            }
            Ok(()) => TableState::Incomplete(format!("{} has become a dead letter", row())),
            Err(ConnectorError::BadRecord(reason)) => TableState::SetAside(format!("{}: {reason}", row())),
            Err(error) => return Err(error),
        };
        self.set(table, state);
        Ok(true)
    }

    /// Returns what the status says about a captured table.
    pub(super) fn problem(&self, table: &str) -> Option<String> {
        let advice = "correct that, and then request a snapshot of it";
        match self.get(table) {
            TableState::SetAside(cause) => {
                Some(format!("{table:?} is set aside, and its changes are skipped: {cause}; {advice}"))
            }
            TableState::Incomplete(cause) => {
                Some(format!("copies of {table:?} are incomplete, because {cause}; {advice}"))
            }
            _ => None,
        }
    }
}

/// Returns the name by which sinks know a table.
pub(super) fn qualified(table: &str) -> String {
    quoted_name("main", table)
}

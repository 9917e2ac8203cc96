//! Reads the changes of a replication slot, and tells the server how far they are durable.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::connect::context::Context;
use crate::connect::emitter::Emitter;
use crate::connect::error::ConnectorError;
use crate::connect::position::SourcePosition;
use crate::connect::postgres::connection::{Connection, CopyRead};
use crate::connect::postgres::quote::identifier;
use crate::connect::postgres::source::checkpoint::Progress;
use crate::connect::postgres::source::event::{Encoder, Layout, Origin};
use crate::connect::postgres::source::pgoutput::{Lsn, Message, RelationColumn, decode, decode_columns, encode_status};
use crate::connect::postgres::source::row::unexpected;
use crate::connect::postgres::source::table::Table;
use crate::platform::time::Deadline;

/// The most messages that a poll reads. The buffer alone is no bound, because messages may be skipped.
const POLL_MESSAGES_MAX: usize = 16_384;
/// The number of messages after which a poll ends at the next commit, where it can return a checkpoint.
const POLL_MESSAGES: usize = 2048;

/// A running `START_REPLICATION`.
pub(super) struct Stream {
    connection: Connection,
    /// The tables whose changes are emitted, by OID.
    relations: BTreeMap<u32, Relation>,
    transaction: Option<Transaction>,
    /// Every transaction that commits before this LSN has been emitted.
    pub(super) lsn: Lsn,
    /// The LSN at which the stream pauses for a snapshot.
    end: Lsn,
    /// The LSN of the last durable checkpoint.
    durable: Lsn,
    /// The messages since a poll last ended between two transactions.
    messages: usize,
    /// The time by which the server must answer a status update.
    reply_due: Option<Deadline>,
    timeout: Duration,
}

struct Relation {
    table: Table,
    /// The server's last description of the table, and the layout made from it.
    described: Option<(Vec<u8>, Layout)>,
}

struct Transaction {
    commit: Lsn,
    origin: Origin,
    /// The number of changes so far. It includes those of other tables, so that it does not depend on `tables`.
    changes: u64,
}

impl Transaction {
    /// Returns the position of the next change. A change's own LSN is no position: it goes backwards between
    /// transactions, and the rows of a `COPY` share one.
    fn next_position(&mut self) -> Option<SourcePosition> {
        self.changes += 1;
        Some(SourcePosition { stream: 0, at: u128::from(self.commit.0) << 64 | u128::from(self.changes) })
    }
}

impl Stream {
    /// Starts to read the changes of `tables` from a durable checkpoint, up to `end` if there is one.
    pub(super) fn start(
        mut connection: Connection,
        from: &Progress,
        end: Option<Lsn>,
        publication: &str,
        tables: &[Table],
        timeout: Duration,
    ) -> Result<Self, ConnectorError> {
        // Replication commands have no escape syntax for strings.
        let (slot, publication) = (identifier(&from.slot), identifier(publication).replace('\'', "''"));
        connection.start_copy(&format!(
            "START_REPLICATION SLOT {slot} LOGICAL {} (proto_version '1', publication_names '{publication}')",
            from.lsn
        ))?;
        let captured = tables.iter().filter(|table| from.tables.contains(&table.id));
        Ok(Self {
            connection,
            relations: captured
                .map(|table| (table.id.oid, Relation { table: table.clone(), described: None }))
                .collect(),
            transaction: None,
            lsn: from.lsn,
            end: end.unwrap_or(Lsn(u64::MAX)),
            durable: from.lsn,
            messages: 0,
            reply_due: None,
            timeout,
        })
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Returns whether every transaction before the end has been emitted.
    pub(super) fn has_ended(&self) -> bool {
        self.lsn >= self.end
    }

    /// Emits the changes that have arrived, waiting up to `wait` for the first message.
    pub(super) fn poll(
        &mut self,
        out: &mut Emitter<'_>,
        sql: &mut Connection,
        encoder: &mut Encoder,
        mut wait: Duration,
    ) -> Result<(), ConnectorError> {
        for _ in 0..POLL_MESSAGES_MAX {
            let data = match self.connection.read_copy(std::mem::take(&mut wait))? {
                CopyRead::Data(data) => data,
                CopyRead::Timeout if self.reply_due.is_none_or(|due| due.left().is_some()) => break,
                CopyRead::Timeout => {
                    return Err(ConnectorError::retry(format!(
                        "PostgreSQL has not answered for {:?}; if it is only busy, raise `timeout`",
                        self.timeout
                    )));
                }
                CopyRead::Done => return Err(ConnectorError::retry("PostgreSQL has ended the replication stream")),
            };
            (self.reply_due, self.messages) = (None, self.messages + 1);
            let message = decode(data).ok_or_else(|| unexpected("a malformed replication message"))?;
            match (message, &mut self.transaction) {
                (Message::Keepalive { end, wants_reply }, transaction) => {
                    if transaction.is_none() {
                        self.lsn = self.lsn.max(end).min(self.end);
                    }
                    if wants_reply {
                        self.send_status(out.context(), false)?;
                    }
                }
                (Message::Begin { commit, .. }, None) if commit >= self.end => self.lsn = self.end,
                (Message::Begin { commit, time_ms, xid }, None) => {
                    let origin = Origin { lsn: commit, xid: Some(xid), time_ms, read_ms: out.context().now().0 };
                    self.transaction = Some(Transaction { commit, origin, changes: 0 });
                    out.begin_transaction();
                }
                (Message::Commit { end }, Some(_)) => {
                    out.end_transaction()?;
                    (self.transaction, self.lsn) = (None, end);
                    if self.messages >= POLL_MESSAGES {
                        break;
                    }
                }
                (Message::Relation { oid, description }, _) => {
                    if let Some(relation) = self.relations.get_mut(&oid) {
                        relation.describe(sql, encoder, description)?;
                    }
                }
                (Message::Change { lsn, oid, mut change }, Some(transaction)) => {
                    let position = transaction.next_position();
                    if let Some(relation) = self.relations.get(&oid) {
                        change.is_old_whole &= relation.table.has_uniform_identity;
                        encoder.change(relation.layout()?, change, Origin { lsn, ..transaction.origin })?;
                        encoder.emit(out, relation.layout()?, position, true)?;
                    }
                }
                (Message::Truncate { lsn, oids }, Some(transaction)) => {
                    for oid in oids {
                        let position = transaction.next_position();
                        if let Some(relation) = self.relations.get(&u32::from_be_bytes(*oid)) {
                            encoder.truncate(relation.layout()?, Origin { lsn, ..transaction.origin });
                            encoder.emit(out, relation.layout()?, position, true)?;
                        }
                    }
                }
                (Message::Other, _) => {}
                _ => return Err(unexpected("replication messages out of order")),
            }
            if out.is_full() {
                // Without this, large rows could make every poll end inside a transaction.
                self.messages = POLL_MESSAGES;
                break;
            }
            if self.has_ended() {
                break;
            }
        }
        match &mut self.transaction {
            Some(transaction) => transaction.origin.read_ms = out.context().now().0,
            None => self.messages = 0,
        }
        Ok(())
    }

    /// Lets the server discard the WAL before `durable`.
    pub(super) fn confirm(&mut self, context: &Context, durable: Lsn) -> Result<(), ConnectorError> {
        self.durable = self.durable.max(durable);
        self.send_status(context, false)
    }

    /// Repeats the durable LSN, which keeps the server from closing the connection. With `wants_reply`, the server must
    /// answer within the timeout, and does so with the LSN up to which it has read.
    pub(super) fn send_status(&mut self, context: &Context, wants_reply: bool) -> Result<(), ConnectorError> {
        if wants_reply {
            self.reply_due.get_or_insert_with(|| Deadline::after(self.timeout));
        }
        Ok(self.connection.write_copy(&encode_status(self.durable, context.now().0, wants_reply))?)
    }
}

impl Relation {
    fn layout(&self) -> Result<&Layout, ConnectorError> {
        self.described
            .as_ref()
            .map(|(_, layout)| layout)
            .ok_or_else(|| unexpected("a change without its table's columns"))
    }

    /// Takes over the columns that the table had at this point of the WAL.
    fn describe(
        &mut self,
        sql: &mut Connection,
        encoder: &mut Encoder,
        description: &[u8],
    ) -> Result<(), ConnectorError> {
        let columns = decode_columns(description).ok_or_else(|| unexpected("a malformed table description"))?;
        let mut key: Vec<_> = (0..columns.len()).filter(|&index| columns[index].is_key).collect();
        if key.is_empty() {
            // With REPLICA IDENTITY FULL, only the catalog tells the key.
            self.table.refresh(sql)?;
            key = self.key_among(&columns)?;
        } else if self.described.as_ref().is_some_and(|(known, _)| known == description) {
            return Ok(());
        }
        key.sort_by_key(|&index| self.table.key.iter().position(|name| *name == columns[index].name));
        self.described = Some((description.into(), encoder.layout(sql, &self.table.name, &columns, key)?));
        Ok(())
    }

    /// Finds the present key among earlier columns: by name, or by position and type if a column has been renamed.
    fn key_among(&self, columns: &[RelationColumn]) -> Result<Vec<usize>, ConnectorError> {
        let (table, present) = (&self.table.name, &self.table.columns);
        let find = |name: &String| {
            columns.iter().position(|column| column.name == *name).or_else(|| {
                let index = present.iter().position(|column| column.name == *name)?;
                let earlier = columns.get(index)?;
                let is_renamed = present.iter().all(|column| column.name != earlier.name);
                (is_renamed && earlier.type_oid == present[index].type_oid).then_some(index)
            })
        };
        self.table.key.iter().map(find).collect::<Option<_>>().ok_or_else(|| {
            ConnectorError::fatal(format!(
                "the WAL has changes of {table} from before it had its key; start the pipeline once without the table, \
                 and then with it, to get a new snapshot"
            ))
        })
    }
}

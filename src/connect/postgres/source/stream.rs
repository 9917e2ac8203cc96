//! Reads the changes of a replication slot, and tells the server how far they are durable.

use std::time::Duration;

use crate::common::sorted::SortedMap;
use crate::connect::postgres::connection::{Connection, CopyRead, Mode};
use crate::connect::postgres::identity::{LINEAGE_PREFIX, MESSAGES_VERSION};
use crate::connect::postgres::quote::identifier;
use crate::connect::postgres::source::captured::Captured;
use crate::connect::postgres::source::checkpoint::{Anchor, Phase, Progress, SlotClaim};
use crate::connect::postgres::source::event::{Encoder, Origin};
use crate::connect::postgres::source::history::{History, check_system};
use crate::connect::postgres::source::lineage::{LINEAGE_BYTES_MAX, NotedLineages};
use crate::connect::postgres::source::pgoutput::{Cell, Change, Lsn, Message, decode, encode_status};
use crate::connect::postgres::source::relation::Relation;
use crate::connect::postgres::source::row::unexpected;
use crate::connect::postgres::source::slot::{self, Slot};
use crate::connect::postgres::source::synchronous::Horizon;
use crate::connect::postgres::source::table::Table;
use crate::connect::postgres::source::visibility;
use crate::connect::postgres::source::watch::Watch;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::SourcePosition;
use crate::platform::time::Deadline;

/// The most messages that a poll reads. The buffer alone is no bound, because messages may be skipped.
const POLL_MESSAGES_MAX: usize = 16_384;
/// The number of messages after which a poll ends at the next commit, where it can return a checkpoint.
const POLL_MESSAGES: usize = 2048;
/// The limit of a stream that does not pause.
pub(super) const NO_LIMIT: Lsn = Lsn(u64::MAX);

/// A running `START_REPLICATION`.
pub(super) struct Stream {
    connection: Connection,
    changes: Changes,
    history: History,
    transaction: Option<Transaction>,
    /// The next transaction, if it has been read but must wait because of the limit or for its lineages.
    held: Option<Anchor>,
    /// The last transaction that was emitted.
    pub(super) anchor: Anchor,
    /// Every transaction that commits before this LSN has been emitted.
    pub(super) lsn: Lsn,
    /// The stream pauses before the first transaction that commits at or after this LSN.
    pub(super) limit: Lsn,
    /// The LSN of the last durable checkpoint.
    durable: Lsn,
    /// The slot's position, and the limit for it.
    confirmed: Lsn,
    horizon: Horizon,
    /// The anchor at the start, and the commit LSN of the first transaction after it. After a failover, a checkpoint
    /// with that anchor may have a higher LSN, in a part of the WAL that this server has overwritten.
    start: (Anchor, Lsn),
    /// The messages since a poll last ended between two transactions.
    messages: usize,
    /// The time by which the server must answer a status update.
    reply_due: Option<Deadline>,
    timeout: Duration,
}

/// Turns the changes of a stream into events.
#[derive(Default)]
struct Changes {
    relations: SortedMap<u32, Relation>,
    /// The table that was described since the last change. Before a change of a partition, that is the partition.
    described: Option<u32>,
    /// The buffers for the old and the new row, if the database is not in UTF-8.
    converted: [Vec<u8>; 2],
    noted: NotedLineages,
}

struct Transaction {
    id: Anchor,
    origin: Origin,
    /// Whether the checkpoint covers it.
    is_repeat: bool,
    /// The number of changes so far. It includes those of other tables, so that it does not depend on `tables`.
    changes: u64,
    has_message: bool,
    /// The lineage of the next changes of each table that a sink writes.
    lineages: SortedMap<u32, String>,
}

impl Transaction {
    fn read_message(&mut self, prefix: &[u8], content: &[u8]) {
        self.has_message = true;
        if prefix == LINEAGE_PREFIX.as_bytes()
            && content.len() <= LINEAGE_BYTES_MAX
            && let Some((oid, lineage)) = str::from_utf8(content).ok().and_then(|text| text.split_once(' '))
            && let Ok(oid) = oid.parse()
        {
            self.lineages.insert(oid, lineage.into());
        }
    }

    /// Gives the event in `encoder` the lineage of this transaction's changes to a table.
    #[inline]
    fn add_lineage(&self, oid: u32, noted: &NotedLineages, encoder: &mut Encoder) {
        let from_message = self.lineages.get(&oid).map(String::as_str);
        encoder.lineage.extend(from_message.or_else(|| noted.of(oid, self.origin.xid?)));
    }

    /// Returns the position of the next change. A change's own LSN is no position: it goes backwards between
    /// transactions, and the rows of a `COPY` share one.
    fn next_position(&mut self) -> Option<SourcePosition> {
        self.changes += 1;
        Some(SourcePosition { stream: 0, at: u128::from(self.id.lsn.0) << 64 | u128::from(self.changes) })
    }
}

impl Stream {
    /// Starts to read the changes after a durable checkpoint.
    pub(super) fn start(
        progress: &mut Progress,
        watch: &mut Watch,
        encoder: &Encoder,
        out: &Emitter<'_>,
    ) -> Result<Self, ConnectorError> {
        let mut connection = watch.options.connect(Mode::Replication, Some(&watch.context))?;
        let (server, end) = slot::identify(&mut connection)?;
        check_system(progress, server)?;
        let (is_standby, slot) = (slot::check_server(&mut watch.sql)?, identifier(&progress.slot));
        if Slot::read_intact(&mut watch.sql, progress)?.lacks_failover && progress.claim == SlotClaim::Created {
            connection.query(&format!("ALTER_REPLICATION_SLOT {slot} (FAILOVER true)"))?;
        }
        // Replication commands have no escape syntax for strings.
        let publication = identifier(&watch.options.publication(watch.context.pipeline())).replace('\'', "''");
        let from = progress.anchor.lsn;
        let messages = if connection.server_version() >= MESSAGES_VERSION { ", messages 'true'" } else { "" };
        let command = format!(
            "START_REPLICATION SLOT {slot} LOGICAL {from} (proto_version '1', publication_names '{publication}'{messages})"
        );
        match &encoder.charset {
            Some(charset) => {
                connection.query(&format!("SET client_encoding = {}", charset.literal()))?;
                connection.start_copy_encoded(&charset.encode(&mut watch.sql, &command)?)?;
            }
            None => connection.start_copy(&command)?,
        }
        // Until now, another session could have moved the slot.
        let confirmed = Slot::read_intact(&mut watch.sql, progress)?.confirmed;
        let uncovered = out.stored_position(0).map(|at| Lsn((at >> 64) as u64));
        let history = History::expect(progress, uncovered, (server, end), confirmed, is_standby)?;
        progress.server = server;
        Ok(Self {
            connection,
            changes: Changes::default(),
            history,
            transaction: None,
            held: None,
            anchor: progress.anchor,
            lsn: confirmed,
            limit: NO_LIMIT,
            durable: progress.lsn,
            confirmed,
            horizon: Horizon::default(),
            start: (progress.anchor, NO_LIMIT),
            messages: 0,
            reply_due: None,
            timeout: watch.options.timeout,
        })
    }

    pub(super) fn is_in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Returns whether the next transaction waits because of the limit.
    pub(super) fn is_held(&self) -> bool {
        self.held.is_some_and(|held| held.lsn >= self.limit)
    }

    /// Returns whether every transaction that commits before `lsn` has been emitted, and no other is unfinished.
    pub(super) fn has_reached(&self, lsn: Lsn) -> bool {
        self.lsn >= lsn && self.transaction.is_none() && self.history.is_proven()
    }

    /// Returns whether any part of a transaction that commits at or after `lsn` has been emitted.
    pub(super) fn has_passed(&self, lsn: Lsn) -> bool {
        let last = self.transaction.as_ref().map_or(self.anchor, |transaction| transaction.id);
        last.transaction.is_some() && last.lsn >= lsn
    }

    /// Emits the changes that have arrived, waiting up to `wait` for the first message.
    pub(super) fn poll(
        &mut self,
        out: &mut Emitter<'_>,
        watch: &mut Watch,
        encoder: &mut Encoder,
        mut wait: Duration,
    ) -> Result<(), ConnectorError> {
        for _ in 0..POLL_MESSAGES_MAX {
            if self.is_held() {
                break;
            }
            if let Some(id) = self.held {
                let (xid, _) = id.transaction.unwrap_or_default();
                if !self.changes.noted.cover(xid, &encoder.database, watch)? {
                    watch.context.wait(wait.min(visibility::PAUSE));
                    break;
                }
                self.held = None;
                self.begin(id, out)?;
            }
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
                        self.history.reach(end)?;
                        self.lsn = self.lsn.max(end);
                    }
                    if wants_reply {
                        self.send_status(out.context(), false)?;
                    }
                }
                (Message::Begin { commit, time_ms, xid }, None) => {
                    self.history.reach(commit)?;
                    self.lsn = self.lsn.max(commit);
                    self.held = Some(Anchor { lsn: commit, transaction: Some((xid, time_ms)) });
                }
                (Message::Commit { end }, Some(transaction)) => {
                    out.end_transaction()?;
                    // An earlier release does not ask for messages, and would miss such an anchor.
                    if transaction.changes > 0 || !transaction.has_message {
                        self.anchor = transaction.id;
                    }
                    self.transaction = None;
                    self.lsn = end;
                    if self.messages >= POLL_MESSAGES {
                        break;
                    }
                }
                (Message::Relation { oid, description }, _) => {
                    self.changes.relations.insert(oid, Relation::new(description));
                    self.changes.described = Some(oid);
                }
                (Message::Change { .. } | Message::Truncate { .. }, Some(Transaction { is_repeat: true, .. })) => {
                    self.changes.described = None;
                }
                (Message::Change { lsn, oid, change }, Some(transaction)) => {
                    self.changes.emit((oid, lsn), change, transaction, out, watch, encoder)?;
                }
                (Message::Truncate { lsn, oids }, Some(transaction)) => {
                    self.changes.described = None;
                    for oid in oids.iter().copied().map(u32::from_be_bytes) {
                        let (position, relation) =
                            (transaction.next_position(), relation(&mut self.changes.relations, oid)?);
                        if let Some(prepared) = relation.prepare((oid, transaction.id), None, watch, encoder)? {
                            encoder.truncate(&prepared.layout, Origin { lsn, ..transaction.origin });
                            transaction.add_lineage(oid, &self.changes.noted, encoder);
                            watch.note_refusal(oid, encoder.emit(out, &prepared.layout, position, (true, None))?);
                        }
                    }
                }
                (Message::Logical { prefix, content }, Some(transaction)) => transaction.read_message(prefix, content),
                (Message::Other | Message::Logical { .. }, _) => {}
                _ => return Err(unexpected("replication messages out of order")),
            }
            if out.is_full() {
                // Without this, large rows could make every poll end inside a transaction.
                self.messages = POLL_MESSAGES;
                break;
            }
        }
        match &mut self.transaction {
            Some(transaction) => transaction.origin.read_ms = out.context().now().0,
            None => self.messages = 0,
        }
        Ok(())
    }

    fn begin(&mut self, id: Anchor, out: &mut Emitter<'_>) -> Result<(), ConnectorError> {
        let (is_repeat, (xid, time_ms)) = (self.history.begin(id)?, id.transaction.unwrap_or_default());
        if !is_repeat {
            (self.durable, self.start.1) = (self.durable.min(id.lsn), self.start.1.min(id.lsn));
        }
        let origin = Origin { lsn: id.lsn, xid: Some(xid), time_ms, read_ms: out.context().now().0 };
        self.transaction =
            Some(Transaction { id, origin, is_repeat, changes: 0, has_message: false, lineages: SortedMap::new() });
        out.begin_transaction();
        Ok(())
    }

    /// Lets the server discard the WAL before `durable`.
    pub(super) fn confirm(&mut self, watch: &mut Watch, durable: &Progress) -> Result<(), ConnectorError> {
        self.durable = if durable.anchor == self.start.0 { durable.lsn.min(self.start.1) } else { durable.lsn };
        self.advance_slot(watch, false)
    }

    /// Sends a status update that takes the slot as close to the durable LSN as the [`Horizon`] allows.
    pub(super) fn advance_slot(&mut self, watch: &mut Watch, wants_reply: bool) -> Result<(), ConnectorError> {
        match self.horizon.advance(&mut watch.sql, self.durable) {
            // The next session advances the slot.
            Err(_) if watch.context.is_stopping() => {}
            result => result?,
        }
        self.send_status(&watch.context, wants_reply)
    }

    /// Returns a message if a transaction has held the stream or the slot back for a while.
    pub(super) fn wait_problem(&self) -> Option<String> {
        self.changes.noted.problem().or_else(|| self.horizon.problem(self.durable))
    }

    /// Repeats the durable LSN, which keeps the server from closing the connection. With `wants_reply`, the server must
    /// answer within the timeout, and does so with the LSN up to which it has read.
    pub(super) fn send_status(&mut self, context: &Context, wants_reply: bool) -> Result<(), ConnectorError> {
        if wants_reply {
            self.reply_due.get_or_insert_with(|| Deadline::after(self.timeout));
        }
        // The slot must not pass a transaction that the server has yet to prove.
        let (durable, now) = (self.durable.min(self.lsn), context.now().0);
        let flushed = Some(durable.min(self.horizon.lsn)).filter(|flushed| *flushed > self.confirmed);
        self.confirmed = flushed.unwrap_or(self.confirmed);
        // The last update has no flush position, so that the server does not take the source for a synchronous standby.
        let flush = flushed.map(|flushed| encode_status(flushed, true, now, false));
        Ok(self.connection.write_copy(flush.into_iter().chain([encode_status(durable, false, now, wants_reply)]))?)
    }

    /// Ends the stream at a durable checkpoint, and blocks until the server has released the slot.
    pub(super) fn finish(mut self, watch: &mut Watch, durable: &Progress) -> Result<(), ConnectorError> {
        self.confirm(watch, durable)?;
        Ok(self.connection.finish_copy()?)
    }
}

impl Changes {
    #[inline]
    fn emit(
        &mut self,
        (oid, lsn): (u32, Lsn),
        change: Change<'_>,
        transaction: &mut Transaction,
        out: &mut Emitter<'_>,
        watch: &mut Watch,
        encoder: &mut Encoder,
    ) -> Result<(), ConnectorError> {
        let (position, commit) = (transaction.next_position(), transaction.id);
        if let Some(partition) = self.described.take().filter(|described| *described != oid) {
            check_partition(watch, oid, partition, commit)?;
        }
        let mut change = change;
        if let Some(charset) = &mut encoder.charset {
            let [old, new] = &mut self.converted;
            let mut decode = |text: &[u8], out: &mut Vec<u8>| charset.decode(&mut watch.sql, text, out);
            change.old = change.old.map(|row| row.convert(old, &mut decode)).transpose()?;
            change.new = change.new.map(|row| row.convert(new, &mut decode)).transpose()?;
        }
        let relation = relation(&mut self.relations, oid)?;
        let Some(prepared) = relation.prepare((oid, commit), Some(&change), watch, encoder)? else { return Ok(()) };
        change.is_old_whole &= prepared.has_uniform_identity;
        // A row may have moved to a key that the snapshot has passed, without the values that no sink has yet.
        if let (true, Some(old), Some(new)) = (prepared.is_copying, &change.old, &change.new)
            && !prepared.layout.keeps_key(old, new)
            && new
                .clone()
                .zip(old.clone())
                .any(|cells| matches!(cells, (Cell::Unchanged, Cell::Null | Cell::Unchanged)))
        {
            watch.change(oid, |table| table.needs_one_piece = true);
            watch.invalidate(oid, "a row with a large value got another key during its snapshot");
        }
        encoder.change(&prepared.layout, change, Origin { lsn, ..transaction.origin })?;
        transaction.add_lineage(oid, &self.noted, encoder);
        watch.note_refusal(oid, encoder.emit(out, &prepared.layout, position, (true, None))?);
        Ok(())
    }
}

fn relation(relations: &mut SortedMap<u32, Relation>, oid: u32) -> Result<&mut Relation, ConnectorError> {
    relations.get_mut(&oid).ok_or_else(|| unexpected("a change without its table's columns"))
}

/// Notices a change of a partition that has left its table again before the catalog was read.
fn check_partition(watch: &mut Watch, oid: u32, partition: u32, commit: Anchor) -> Result<(), ConnectorError> {
    if watch.screen.follows(partition) {
        watch.read_after(commit)?;
        // The partition has an excluded column, and was attached only for a while. A snapshot replaces these changes.
        if watch.get(oid).is_some_and(|captured| captured.table.places.is_empty()) {
            watch.change(oid, |captured| captured.phase = Phase::New);
        }
    }
    let is_unknown = |watch: &Watch| {
        // The sinks delete the rows of a removed partition after this change.
        let is_removed = |captured: &Captured| captured.removed.iter().any(|it| it.members.contains(&partition));
        let table = watch.get(oid).filter(|it| it.is_trusted() && !is_removed(it)).map(|captured| &captured.table);
        table.is_some_and(|table| table.is_partitioned() && table.members.iter().all(|member| member.oid != partition))
    };
    if is_unknown(watch) {
        watch.read_after(commit)?;
    }
    if is_unknown(watch) {
        watch.invalidate(oid, "a partition was dropped or detached");
    }
    // The table that has the partition now, or that it has become, does not get this change.
    let has_partition = |table: &Table| table.members.iter().any(|member| member.oid == partition);
    if !watch.get(oid).is_some_and(|captured| has_partition(&captured.table)) {
        let owner = watch.tables().map(|captured| &captured.table).find(|table| has_partition(table));
        if let Some(owner) = owner.map(|table| table.oid) {
            watch.invalidate(owner, "its rows were changed while they were in a partition of another table");
        }
    }
    Ok(())
}

//! The course of a source from `open` to `close`: a snapshot if one is due, and then the stream.
//!
//! A snapshot shows its tables at one LSN, and enters the log at exactly that point among the changes. At the first
//! start, that is where the slot begins. A table that is added later gets its snapshot from a temporary slot: the stream
//! runs up to that slot's LSN with the other tables, pauses for the snapshot, and continues with all. A checkpoint lists
//! only the tables whose snapshot is complete, so an interrupted snapshot is simply due again.

use std::time::Duration;

use crate::connect::context::Context;
use crate::connect::emitter::Emitter;
use crate::connect::error::ConnectorError;
use crate::connect::position::Checkpoint;
use crate::connect::postgres::connection::{Connection, Mode};
use crate::connect::postgres::source::checkpoint::Progress;
use crate::connect::postgres::source::event::Encoder;
use crate::connect::postgres::source::options::Options;
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::publication;
use crate::connect::postgres::source::row::{Fields, single};
use crate::connect::postgres::source::setup::Setup;
use crate::connect::postgres::source::slot::{self, Slot};
use crate::connect::postgres::source::snapshot::SnapshotReader;
use crate::connect::postgres::source::stream::Stream;
use crate::connect::postgres::source::table::Table;
use crate::platform::time::Deadline;

/// The longest time between two checks of the server.
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);

/// A source that has its slot.
pub(super) struct Session {
    options: Options,
    context: Context,
    /// The connection for catalog queries.
    sql: Connection,
    tables: Vec<Table>,
    encoder: Encoder,
    /// The last checkpoint, which may not be durable yet.
    progress: Progress,
    stream: Option<Stream>,
    /// The snapshot that is being read, or that waits for the stream to reach it.
    snapshot: Option<SnapshotReader>,
    monitor_due: Deadline,
    /// The latest request to catch up, and the end of the server's WAL at that time.
    goal: (Option<u64>, Lsn),
}

impl Session {
    pub(super) fn start(options: &Options, mut setup: Setup, out: &mut Emitter<'_>) -> Result<Self, ConnectorError> {
        let context = out.context().clone();
        let mut encoder =
            Encoder::new(&mut setup.sql, context.pipeline(), options.topic_per_table.then(|| out.topic()))?;
        let publication = setup.publish(options)?;
        let (progress, start) = setup.position(options, &publication, out)?;
        let mut snapshot = None;
        if let Some(start) = start {
            let due: Vec<_> = setup.tables.iter().filter(|table| !progress.tables.contains(&table.id)).collect();
            let connection = options.connect(Mode::Sql, Some(&context))?;
            snapshot = Some(SnapshotReader::begin(connection, &start, &publication, &due, &mut encoder)?);
        }
        let (Setup { sql, tables, .. }, options) = (setup, options.clone());
        let (monitor_due, goal) = (Deadline::after(Duration::ZERO), (None, Lsn(0)));
        Ok(Self { options, context, sql, tables, encoder, progress, stream: None, snapshot, monitor_due, goal })
    }

    pub(super) fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        self.monitor(true)?;
        let request = self.context.control.catch_up_request();
        if request > self.goal.0 {
            self.goal = (request, single(self.sql.query("SELECT pg_current_wal_flush_lsn()")?).parse(0)?);
        }
        let wait = wait.min(self.monitor_due.left().unwrap_or_default());
        if let Some(snapshot) = &mut self.snapshot
            && (self.progress.lsn >= snapshot.lsn || self.progress.tables.is_empty())
        {
            if snapshot.poll(out, &mut self.encoder, wait)? {
                self.progress.lsn = snapshot.lsn;
                self.progress.tables = self.tables.iter().map(|table| table.id).collect();
                self.snapshot = None;
                out.commit(self.progress.encode())?;
                self.context.set_snapshot(None);
            }
            return Ok(None);
        }
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let stream = self.start_stream()?;
                self.stream.insert(stream)
            }
        };
        stream.poll(out, &mut self.sql, &mut self.encoder, wait)?;
        if stream.has_ended() {
            self.progress.lsn = stream.lsn;
            self.stream = None;
            return out.commit(self.progress.encode()).map(|()| None);
        }
        if stream.is_in_transaction() || stream.lsn == self.progress.lsn {
            return Ok(None);
        }
        self.progress.lsn = stream.lsn;
        Ok(Some(self.progress.encode()))
    }

    fn start_stream(&mut self) -> Result<Stream, ConnectorError> {
        let mut connection = self.options.connect(Mode::Replication, Some(&self.context))?;
        let (server, end) = slot::identify(&mut connection)?;
        slot::check_history(&self.progress, server, end)?;
        self.encoder.prepare(&mut connection)?;
        let (pause, publication) =
            (self.snapshot.as_ref().map(|snapshot| snapshot.lsn), self.options.publication(self.context.pipeline()));
        let stream = Stream::start(connection, &self.progress, pause, &publication, &self.tables, self.options.timeout);
        // Only now can nobody else move the slot.
        Slot::read_intact(&mut self.sql, &self.progress)?;
        stream
    }

    /// Returns whether changes that were committed before the latest request to catch up may still arrive.
    pub(super) fn is_behind(&self) -> bool {
        self.stream.is_none() || self.snapshot.is_some() || self.progress.lsn < self.goal.1
    }

    pub(super) fn confirm(&mut self, durable: Lsn) -> Result<(), ConnectorError> {
        self.stream.as_mut().map_or(Ok(()), |stream| stream.confirm(&self.context, durable))
    }

    /// Sends a status update, reports the slot's size and looks for changed tables, if that is due.
    ///
    /// The queries also notice a shutdown, which ends ordinary sessions at once. The error then closes the stream, for
    /// which the server would otherwise wait as long as the log is full.
    pub(super) fn monitor(&mut self, is_reading: bool) -> Result<(), ConnectorError> {
        if is_reading && self.monitor_due.left().is_some() {
            return Ok(());
        }
        self.monitor_due = Deadline::after(MONITOR_INTERVAL.min(self.options.timeout / 4));
        if let Some(stream) = &mut self.stream {
            stream.send_status(&self.context, is_reading)?;
        }
        if let Some(snapshot) = self.snapshot.as_ref().filter(|_| !is_reading) {
            snapshot.yield_to_waiters(&mut self.sql)?;
        }
        self.context.set_retained_bytes(Slot::read_intact(&mut self.sql, &self.progress)?.retained_bytes);
        if !publication::is_unchanged(&mut self.sql, self.progress.publication, &self.tables)? {
            return Err(ConnectorError::retry("a table was dropped or renamed, or the publication was changed"));
        }
        Ok(())
    }
}

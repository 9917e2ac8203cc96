//! The course of a source from `open` to `close`: the first snapshot, and then the stream with later snapshots in it.
//!
//! A snapshot shows its tables at one LSN, and enters the log at exactly that point among the changes. At the first
//! start, that is where the slot begins. A later snapshot comes from a temporary slot: the stream runs up to that slot's
//! LSN, pauses for the snapshot, and continues. One of those also completes a first snapshot that was interrupted.

use std::time::Duration;

use crate::broker::pipeline_status::SnapshotProgress;
use crate::connect::postgres::source::checkpoint::{Phase, Progress};
use crate::connect::postgres::source::event::{Encoder, Origin, Renames, Shape};
use crate::connect::postgres::source::export::Export;
use crate::connect::postgres::source::options::Options;
use crate::connect::postgres::source::pgoutput::Lsn;
use crate::connect::postgres::source::setup::Setup;
use crate::connect::postgres::source::slot::{self, Slot};
use crate::connect::postgres::source::snapshot::SnapshotReader;
use crate::connect::postgres::source::stream::{NO_LIMIT, Stream};
use crate::connect::postgres::source::synchronous;
use crate::connect::postgres::source::table::Table;
use crate::connect::postgres::source::watch::Watch;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::sql::memory::Memory;
use crate::platform::time::Deadline;

/// The longest time between two checks of the server.
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// How much WAL the stream may have left to read when a snapshot is requested. Until the stream gets there, the snapshot
/// keeps vacuum from removing rows.
const BACKLOG_BYTES_MAX: u64 = 16 << 20;
/// The pause after the server has refused a temporary slot.
const EXPORT_PAUSE: Duration = Duration::from_secs(2);
/// The longest wait for the stream while a temporary slot may become ready.
const EXPORT_POLL: Duration = Duration::from_millis(10);

/// The rows that a snapshot reads between two checkpoints, for each table of the source. A checkpoint lists all tables.
const CHECKPOINT_ROWS_PER_TABLE: u64 = 16;

/// A source that has its slot.
pub(super) struct Session {
    watch: Watch,
    memory: Memory,
    encoder: Encoder,
    /// The last checkpoint, which may not be durable yet, and the generation of the watch that it has.
    progress: (Progress, u64),
    stream: Option<Stream>,
    snapshot: Snapshots,
    /// The progress of the snapshots since the last time when no table needed one.
    copied: Option<SnapshotProgress>,
    monitor_due: Deadline,
    /// The time at which a snapshot's next checkpoint is due, unless `checkpoint_due_rows` records are emitted sooner.
    checkpoint_due: Deadline,
    checkpoint_due_rows: u64,
    /// The latest request to catch up, and the end of the server's WAL at that time.
    goal: (Option<u64>, Lsn),
}

/// The steps towards a snapshot.
enum Snapshots {
    /// None is under way. The tables are looked at again at this time.
    Idle(Deadline),
    /// The stream must first get to this LSN.
    Behind(Lsn),
    Exporting(Export),
    /// The snapshot waits for the stream to reach it, or is being read.
    Imported(SnapshotReader),
}

impl Session {
    pub(super) fn start(mut setup: Setup, out: &mut Emitter<'_>) -> Result<Self, ConnectorError> {
        let options = &setup.options.clone();
        check_compaction(options, setup.catalog.tables.iter().chain(&setup.catalog.unpublished), out)?;
        let encoder = Encoder::new(&mut setup.sql, setup.server.system, options, out)?;
        let (mut progress, start) = setup.position(options, out)?;
        if !progress.has_started {
            out.commit(progress.encode())?;
            progress.has_started = start.is_none();
        }
        let confirmed = setup.confirmed();
        let watch =
            Watch::new((options.clone(), out.context().clone(), setup.sql), (&progress, confirmed), setup.catalog)?;
        let now = Deadline::after(Duration::ZERO);
        let snapshot = match start {
            Some(start) => Snapshots::Imported(SnapshotReader::import(&watch, &start, None)?),
            None => Snapshots::Idle(now),
        };
        let mut this = Self {
            watch,
            memory: setup.memory,
            encoder,
            progress: (progress, 0),
            stream: None,
            snapshot,
            copied: None,
            monitor_due: now,
            checkpoint_due: now,
            checkpoint_due_rows: 0,
            goal: (None, Lsn(0)),
        };
        this.commit(out)?;
        Ok(this)
    }

    pub(super) fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        let request = self.watch.context.control.catch_up_request();
        if request > self.goal.0 {
            (self.goal, self.monitor_due) =
                ((request, slot::wal_end(&mut self.watch.sql)?), Deadline::after(Duration::ZERO));
            self.watch.expire();
        }
        if self.monitor_due.left().is_none() {
            self.monitor(true)?;
            check_compaction(&self.watch.options, self.watch.tables().map(|captured| &captured.table), out)?;
            self.report_snapshot();
        }
        let mut wait = wait.min(self.monitor_due.left().unwrap_or_default());
        if self.is_at_snapshot() {
            return self.read_snapshot(out, wait);
        }
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => self.stream.insert(Stream::start(&mut self.progress.0, &mut self.watch, &self.encoder, out)?),
        };
        if let Err(error) = self.snapshot.advance(stream, &mut self.watch, &mut wait) {
            self.watch.context.control.set_problems("export", [format!("cannot take a snapshot: {error}")]);
            (self.snapshot, stream.limit) = (Snapshots::Idle(Deadline::after(EXPORT_PAUSE)), NO_LIMIT);
        }
        stream.poll(out, &mut self.watch, &mut self.encoder, wait)?;
        if stream.is_in_transaction() {
            return Ok(None);
        }
        let control = std::sync::Arc::clone(&self.watch.context.control);
        let requests = control.snapshot_requests();
        if !requests.is_empty() {
            let unknown = self.watch.request_snapshots(&requests);
            self.commit(out)?;
            self.report_snapshot();
            control.answer_snapshot_requests(requests.len(), unknown);
        }
        self.checkpoint(out)
    }

    fn is_at_snapshot(&self) -> bool {
        let Snapshots::Imported(reader) = &self.snapshot else { return false };
        self.stream.as_ref().is_none_or(|stream| stream.has_reached(reader.lsn))
    }

    fn read_snapshot(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        if matches!(&self.snapshot, Snapshots::Imported(reader) if !reader.is_reading()) {
            self.commit(out)?;
            // After a restart, the slot's position shows that the server still has the history of this snapshot.
            self.confirm(&self.progress.0.clone())?;
            // In older minor releases of PostgreSQL, a stream that was running when a table was published could go on
            // leaving it out. A new stream is safe.
            if self
                .watch
                .tables()
                .any(|captured| captured.phase == Phase::New && captured.is_due(self.watch.options.snapshot))
                && let Some(stream) = self.stream.take()
            {
                stream.finish(&mut self.watch, &self.progress.0)?;
            }
            self.report_snapshot();
        }
        let Snapshots::Imported(reader) = &mut self.snapshot else { return Ok(None) };
        let mut unreported = SnapshotProgress::default();
        let has_ended = match reader.is_reading() {
            true => reader.poll(
                out,
                (&mut self.watch, &mut self.encoder),
                self.copied.as_mut().unwrap_or(&mut unreported),
                wait,
            )?,
            false => {
                reader.begin(out, &mut self.watch, &mut self.encoder)?;
                (self.progress.0.has_started, self.progress.1) = (true, 0);
                self.checkpoint_due_rows = 0;
                false
            }
        };
        self.watch.context.set_snapshot(self.copied.clone());
        if !has_ended {
            if out.emitted() < self.checkpoint_due_rows && self.checkpoint_due.left().is_some() {
                return Ok(None);
            }
            let checkpoint = self.checkpoint(out)?;
            if checkpoint.is_some() {
                self.checkpoint_due = Deadline::after(MONITOR_INTERVAL);
                self.checkpoint_due_rows = out.emitted() + CHECKPOINT_ROWS_PER_TABLE * self.watch.table_count() as u64;
            }
            return Ok(checkpoint);
        }
        if let Snapshots::Imported(reader) =
            std::mem::replace(&mut self.snapshot, Snapshots::Idle(Deadline::after(Duration::ZERO)))
        {
            reader.finish(&mut self.watch);
        }
        self.stream.iter_mut().for_each(|stream| stream.limit = NO_LIMIT);
        self.watch.poll()?;
        self.commit(out)?;
        self.report_snapshot();
        Ok(None)
    }

    /// Shows in the status that tables wait for a snapshot, or that none does.
    fn report_snapshot(&mut self) {
        let waiting =
            self.watch.tables().filter(|it| it.phase != Phase::Current && it.is_waiting(self.watch.options.snapshot));
        let waiting = Vec::from_iter(waiting.map(|captured| &captured.table));
        self.copied = waiting.first().map(|first| {
            self.copied.take().unwrap_or_else(|| SnapshotProgress {
                table: first.name.to_string(),
                rows: 0,
                estimated_rows: waiting.iter().filter_map(|table| table.estimated_rows).reduce(u64::saturating_add),
            })
        });
        // The first snapshot ends only with its checkpoint.
        if self.progress.0.has_started || self.copied.is_some() {
            self.watch.context.set_snapshot(self.copied.clone());
        }
    }

    /// Returns a checkpoint, if there is anything new for one. The stream must be between two transactions.
    fn checkpoint(&mut self, out: &mut Emitter<'_>) -> Result<Option<Checkpoint>, ConnectorError> {
        let (progress, generation) = &mut self.progress;
        let before = (progress.lsn, progress.anchor, *generation);
        if let Some(stream) = &self.stream {
            // A new transaction takes the LSN back if the server has overwritten that part of the WAL.
            progress.lsn = if stream.anchor == progress.anchor { progress.lsn.max(stream.lsn) } else { stream.lsn };
            progress.anchor = stream.anchor;
            self.watch.reached(stream.lsn);
        }
        for table in std::mem::take(&mut self.watch.departed) {
            let shape = Shape {
                table: &table,
                columns: Vec::new(),
                key: Vec::new(),
                parents: &[],
                is_copying: false,
                is_stale: false,
                renames: Renames::default(),
            };
            let (layout, now) = (self.encoder.layout(&mut self.watch.sql, shape)?, out.context().now().0);
            self.encoder.truncate(&layout, Origin { lsn: progress.lsn, xid: None, time_ms: now, read_ms: now });
            self.encoder.emit(out, &layout, None, (false, None))?;
        }
        if std::mem::replace(generation, self.watch.generation()) != *generation {
            self.watch.store(progress);
            // A table that is refused at present has no OID in the checkpoint, and may have copies too.
            let refused = progress.tables.iter().filter(|table| table.oid == 0).map(|table| table.name);
            let captured = self.watch.tables().map(|it| it.table.name.checksum());
            let present = captured.chain(refused);
            self.memory.save(&self.watch.context, &progress.notes, present)?;
        }
        Ok((before != (progress.lsn, progress.anchor, *generation)).then(|| progress.encode()))
    }

    fn commit(&mut self, out: &mut Emitter<'_>) -> Result<(), ConnectorError> {
        let checkpoint = self.checkpoint(out)?;
        out.commit(checkpoint.unwrap_or_else(|| self.progress.0.encode()))
    }

    /// Returns whether changes that were committed before the latest request to catch up may still arrive.
    pub(super) fn is_behind(&self) -> bool {
        self.stream.as_ref().is_none_or(|stream| !stream.has_reached(self.goal.1)) || self.watch.is_behind()
    }

    pub(super) fn confirm(&mut self, durable: &Progress) -> Result<(), ConnectorError> {
        self.stream.as_mut().map_or(Ok(()), |stream| stream.confirm(&mut self.watch, durable))
    }

    /// Sends a status update, reports the slot's size and looks for changed tables.
    ///
    /// The queries also notice a shutdown, which ends ordinary sessions at once. The error then closes the stream, for
    /// which the server would otherwise wait as long as the log is full.
    pub(super) fn monitor(&mut self, is_reading: bool) -> Result<(), ConnectorError> {
        self.monitor_due = Deadline::after(MONITOR_INTERVAL.min(self.watch.options.timeout / 4));
        if let (Snapshots::Imported(reader), Some(stream)) = (&self.snapshot, &mut self.stream)
            && reader.has_expired()
        {
            (self.snapshot, stream.limit) = (Snapshots::Idle(Deadline::after(EXPORT_PAUSE)), NO_LIMIT);
        }
        let wants_reply = is_reading && !self.is_at_snapshot();
        if let Some(stream) = &mut self.stream {
            stream.advance_slot(&mut self.watch, wants_reply)?;
        }
        let Watch { sql, context, .. } = &mut self.watch;
        if let (Snapshots::Imported(reader), false) = (&self.snapshot, is_reading) {
            reader.yield_to_waiters(sql)?;
        }
        context.set_retained_bytes(Slot::read_intact(sql, &self.progress.0)?.retained_bytes);
        context.control.set_problems("standby", slot::standby_problems(sql, &self.progress.0.slot)?);
        let held_back = self.stream.as_ref().and_then(Stream::wait_problem);
        context.control.set_problems("synchronous", synchronous::problem(sql)?.into_iter().chain(held_back));
        self.watch.poll()
    }
}

impl Snapshots {
    /// Takes the next step towards a snapshot, if a table needs one. It shortens `wait` so that the stream leaves time
    /// for the step after that. An error does not affect the stream.
    fn advance(&mut self, stream: &mut Stream, watch: &mut Watch, wait: &mut Duration) -> Result<(), ConnectorError> {
        if matches!(self, Self::Idle(due) if due.left().is_none()) {
            *self = if watch.tables().any(|captured| captured.is_due(watch.options.snapshot)) {
                Self::Behind(Lsn(slot::wal_end(&mut watch.sql)?.0.saturating_sub(BACKLOG_BYTES_MAX)))
            } else {
                watch.context.control.set_problems("export", []);
                Self::Idle(Deadline::after(5 * EXPORT_POLL))
            };
        }
        if matches!(self, Self::Behind(lsn) if stream.has_reached(*lsn)) {
            *self = Self::Exporting(Export::request(watch)?);
        }
        if let Self::Exporting(export) = self {
            *wait = EXPORT_POLL.min(*wait);
            match export.poll(watch, if stream.is_held() { *wait } else { Duration::ZERO })? {
                None => stream.limit = export.limit,
                Some(reader) if stream.has_passed(reader.lsn) => {
                    (*self, stream.limit) = (Self::Idle(Deadline::after(Duration::ZERO)), NO_LIMIT);
                }
                Some(reader) => {
                    watch.context.control.set_problems("export", []);
                    (stream.limit, *self) = (reader.lsn, Self::Imported(reader));
                    stream.send_status(&watch.context, true)?;
                }
            }
        }
        Ok(())
    }
}

/// Refuses a compacted topic in which different rows would have the same key.
fn check_compaction<'a>(
    options: &Options,
    tables: impl Iterator<Item = &'a Table>,
    out: &Emitter<'_>,
) -> Result<(), ConnectorError> {
    let tables = Vec::from_iter(tables);
    if !options.topic_per_table && tables.len() > 1 && out.is_topic_compacted()? {
        return Err(ConnectorError::fatal(format!(
            "the topic {} is compacted, so a row of one table would replace another table's row with the same key; set \
             `topic_per_table`, or set the topic's cleanup.policy to delete",
            out.topic()
        )));
    }
    for Table { name, .. } in tables.into_iter().filter(|table| table.key.columns.is_empty()) {
        let topic = if options.topic_per_table { name.topic(out.topic()) } else { out.topic().into() };
        if out.is_compacted(&topic)? {
            return Err(ConnectorError::fatal(format!(
                "the topic {topic} is compacted, but {name} has no key; set the topic's cleanup.policy to delete"
            )));
        }
    }
    Ok(())
}

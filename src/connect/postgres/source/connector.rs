//! [`PostgresSource`] and its options.

use std::fmt;
use std::time::Duration;

use crate::connect::postgres::config::PostgresConfig;
use crate::connect::postgres::source::checkpoint::Progress;
use crate::connect::postgres::source::options::{Options, Snapshot};
use crate::connect::postgres::source::session::Session;
use crate::connect::postgres::source::setup::{self, Setup};
use crate::connect::postgres::source::slot::Slot;
use crate::connect::postgres::source::synchronous;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::position::Checkpoint;
use crate::connect::runtime::source::{RetentionProbe, Source};

/// A source that captures the rows and changes of PostgreSQL tables, as JSON events with Debezium's field names.
///
/// It creates a publication and a replication slot, copies the tables as they were when the slot began, and then reads
/// the slot. Each change is stored exactly once, in commit order, in partition 0. A snapshot starts with a truncate event
/// for each table, and reads in key order. After an interruption, it resumes as a [later snapshot](#migrations), and may
/// repeat some rows. If the server has lost the slot or has no second one free, the first snapshot starts again instead.
///
/// The server needs version 13 or later, and before version 19 `wal_level = logical`; a standby needs version 16. Each table needs a primary
/// key, a unique index as its replica identity, or `REPLICA IDENTITY FULL`. The role needs the `REPLICATION` attribute and
/// `SELECT` on the tables. It must also own them and have `CREATE` on the database, unless an administrator has created
/// the [publication](Self::publication).
///
/// From version 18 on, the events have the stored generated columns, unless they are computed from an excluded column. An
/// administrator's publication needs `publish_generated_columns = stored` for that. The server sends no other generated columns.
///
/// The server keeps WAL for the slot while the pipeline is stopped or has failed.
/// [Drop](crate::connect::SourceBuilder::drop_pipeline) a pipeline that you no longer need.
/// The status shows the size of that WAL unless the pipeline is stopped, and `max_slot_wal_keep_size` limits it.
///
/// A partitioned table needs a primary key, because a new partition does not inherit the replica identity. From version
/// 18 on, `REPLICA IDENTITY FULL` needs all generated columns to be published. A row
/// with a character that Unicode lacks is one bad record.
///
/// To capture from a standby, turn `hot_standby_feedback` on, and create the publication on the primary.
///
/// ```no_run
/// use headwater::connect::Secret;
/// use headwater::connect::postgres::{PostgresConfig, PostgresSource};
///
/// let broker = headwater::Broker::open("data")?;
/// let config = PostgresConfig::new("postgres://cdc@127.0.0.1/shop").password(Secret::env("CDC_PASSWORD"));
/// let source = PostgresSource::new(config).tables(["public.orders", "public.customers"]);
/// let pipeline = broker.source("shop", source).start()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Migrations
/// PostgreSQL publishes no DDL, so the source reads the catalog once a second while transactions commit, or as seldom as
/// every ten seconds if that is slow. After a change of a table's content that sends no rows, it takes a new snapshot of
/// that table. That includes truncating a partition, and attaching one with rows. These need no snapshot:
///
/// - An added column, unless the table is rewritten, has no key, or its type has other types' labels or fields in it.
///   The source repeats one row, so that sinks learn of the column and of the value that old rows have in it.
/// - A column that is dropped while the pipeline runs, in the same way. With [`Snapshot::Never`], a row of the table must
///   change before the next restart.
/// - A longer `varchar`, a higher precision, and new labels of a column's own enum type, or one while the pipeline is stopped.
/// - An added array of an enum, and new labels of that enum while the pipeline runs, if all labels are ASCII words.
/// - A new partition that is empty, or that is created with `PARTITION OF` while the pipeline runs.
/// - A column that is renamed while the pipeline runs, if the table has a key and no other column had the name.
/// - A table that is renamed while the pipeline runs, if it has a key and is still selected. It must not take part in
///   inheritance, have [its own topic](Self::topic_per_table), or swap names with another captured table.
/// - A partition that is dropped or detached while the pipeline runs. The sinks delete the rows within its bounds. Those
///   must be a range of integers, dates or timestamps in one column, or a list of integers, dates, booleans, texts or UUIDs.
///
/// The last three need [`Snapshot::Initial`].
///
/// The source does not notice a partition that one transaction creates, fills and truncates.
///
/// A later snapshot needs a second replication slot for a moment. It lets the changes of all tables
/// through every 2 to 30 seconds. A table without a key, or with a key of an uncommon type, is
/// read in one piece. A snapshot locks one table or partition at a time, which makes `ALTER TABLE` and `TRUNCATE` wait.
/// If the log is full meanwhile, it gives way.
///
/// If the log refuses a row, for example because it is too large, the source sets that table aside. It skips the table's
/// changes and shows the cause in the status, while the other tables go on and the slot advances. A restart or a requested
/// snapshot tries the table again. With [`Snapshot::Never`], the pipeline fails instead. With a dead-letter topic, the row
/// goes there, and the table is reported as incomplete until its next snapshot.
///
/// A table that is missing or has lost its key raises a warning, and the other tables go on. PostgreSQL refuses the
/// updates of a published table without a key, so the source takes it out of its own publication until it has one again.
/// It cannot do so while it is stopped, or in an administrator's publication. The copy of a dropped table keeps its
/// rows.
/// One pipeline captures up to about 38,000 tables.
///
/// # Failover
/// On version 17 and later, standbys may synchronise the slot. The source continues on any server that has the slot and
/// the last transaction in the log. It stops if that transaction was lost in a failover or a restore. If only a
/// migration may have been lost, it copies that table again. That can also follow a restart of the server, if no captured
/// row has changed since the migration.
///
/// A lost or advanced slot also stops the pipeline, and so does an unrelated server. [The
/// manual](crate::docs::databases#surviving-a-postgresql-failover) has the settings for a failover. The URL may
/// [list several hosts](PostgresConfig).
///
/// The source never acts as a synchronous standby, even if `synchronous_standby_names` is `*` or has its `application_name`.
/// It does not advance its slot past a commit that may still wait for a standby, and its `flush_lsn` in
/// `pg_stat_replication` is null. The status and `check` report a setting that names the source, or that only the source
/// matches.
pub struct PostgresSource {
    pub(in crate::connect::postgres) options: Options,
    /// The result of `open`, until the first poll, which can store checkpoints.
    setup: Option<Setup>,
    session: Option<Session>,
    /// What the last check has found.
    caution: Option<String>,
}

impl PostgresSource {
    /// Creates a source for the database in `config`. It needs [`tables`](Self::tables).
    pub fn new(config: PostgresConfig) -> Self {
        let options = Options {
            config,
            tables: Vec::new(),
            excluded_columns: Vec::new(),
            holds_similar_tables: true,
            snapshot: Snapshot::default(),
            topic_per_table: false,
            slot: None,
            publication: None,
            timeout: Duration::from_secs(60),
            server_start: None,
        };
        Self { options, setup: None, session: None, caution: None }
    }

    /// Adds tables to capture. The names are written as in SQL, such as `sales."Orders"`; the default schema is `public`.
    ///
    /// `sales.*` stands for all tables of a schema, including those that are created later. A partitioned table includes
    /// its partitions, under its own name. The tables that inherit from one are captured under their own names. A table
    /// gets a new snapshot if it is added to an existing pipeline, or if another table takes its name.
    /// An administrator's publication must also include the tables that `sales.*` finds later.
    #[must_use]
    pub fn tables(mut self, tables: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.options.tables.extend(tables.into_iter().map(Into::into));
        self
    }

    /// Adds columns that never reach the log, such as `sales.customers.card`. They cannot be part of a key. The tables
    /// that inherit a column exclude it too.
    ///
    /// An exclusion follows both the column and its name. The column stays excluded when it or its table is renamed, and so
    /// is a column that takes its name. The source raises a warning with the new name. It remembers this across restarts,
    /// and when the pipeline is reset or dropped, until it runs without the entry. `check` knows only the entries.
    ///
    /// In doubt, a table is held back, and the status says so. That applies to a table that has lost its excluded column, and
    /// to a new table in `schema.*` that may be a copy or a detached partition: one with a column of an excluded name, or
    /// with the same other columns. Exclude its column too, or list it in [`tables`](Self::tables). A captured table
    /// that is not listed is held back in the same way when it gains a column of an excluded name, also by a rename.
    ///
    /// The source cannot notice that a statement copies the values to another column of a captured table. Exclude that
    /// column before it is filled.
    #[must_use]
    pub fn exclude_columns(mut self, columns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.options.excluded_columns.extend(columns.into_iter().map(Into::into));
        self
    }

    /// Sets whether a new table is held back if it has the same other columns as one with an
    /// [excluded column](Self::exclude_columns). The default is true. Without this, only a column of an excluded name holds a
    /// table back, and every other new table raises a warning when it is first captured.
    #[must_use]
    pub fn hold_similar_tables(mut self, hold: bool) -> Self {
        self.options.holds_similar_tables = hold;
        self
    }

    /// Sets whether existing rows are copied. The default is [`Snapshot::Initial`].
    #[must_use]
    pub fn snapshot(mut self, snapshot: Snapshot) -> Self {
        self.options.snapshot = snapshot;
        self
    }

    /// Writes each table to its own topic, `TOPIC.schema.table`, where `TOPIC` is the pipeline's topic. Changes of
    /// different tables then have no order. Characters that a topic's name cannot have become `_`, and a checksum is
    /// appended.
    ///
    /// Without this, the source refuses a compacted topic for more than one table, because compaction would mix their
    /// keys. It always refuses one for a table without a key.
    #[must_use]
    pub fn topic_per_table(mut self, is_enabled: bool) -> Self {
        self.options.topic_per_table = is_enabled;
        self
    }

    /// Names the replication slot. The default is `headwater_` and the pipeline's name, with a checksum if that has to be
    /// changed to fit, because it is long or has characters other than `a-z`, `0-9` and `_`.
    ///
    /// The source refuses a slot that it has not created. The exception is a slot named here together with
    /// [`Snapshot::Never`] and an existing publication: the source reads it from its position, and never drops it.
    #[must_use]
    pub fn slot(mut self, name: impl Into<String>) -> Self {
        self.options.slot = Some(name.into());
        self
    }

    /// Names the publication. The default is the slot's name.
    ///
    /// The source never changes or drops a publication that it has not created. That one must publish all four operations
    /// for all [`tables`](Self::tables). Its column lists and row filters apply to the snapshot too.
    #[must_use]
    pub fn publication(mut self, name: impl Into<String>) -> Self {
        self.options.publication = Some(name.into());
        self
    }

    /// Sets how long the source and the server wait for each other before they take the connection for dead. It ranges
    /// from a second to a day, and is one minute by default. It replaces the server's `wal_sender_timeout`.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.options.timeout = timeout;
        self
    }

    /// Checks the options without any I/O.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] if there are no tables, or if the URL, a name or the timeout is invalid.
    pub fn validate(&self) -> Result<(), ConnectorError> {
        self.options.validate()
    }
}

impl Source for PostgresSource {
    fn connector(&self) -> &'static str {
        "postgres"
    }

    fn takes_snapshots(&self) -> bool {
        true
    }

    fn open(&mut self, context: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        self.setup = Some(Setup::inspect(&self.options, context.pipeline(), Some(context), Progress::decode(from)?)?);
        Ok(())
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        if let Some(setup) = self.setup.take() {
            self.session = Some(Session::start(setup, out)?);
        }
        self.session.as_mut().ok_or_else(|| ConnectorError::retry("the source is not open"))?.poll(out, wait)
    }

    fn is_behind(&self) -> bool {
        self.session.as_ref().is_none_or(Session::is_behind)
    }

    fn confirm(&mut self, durable: &Checkpoint) -> Result<(), ConnectorError> {
        match (&mut self.session, Progress::decode(Some(durable))?) {
            (Some(session), Some(durable)) => session.confirm(&durable),
            _ => Ok(()),
        }
    }

    fn keep_alive(&mut self) -> Result<(), ConnectorError> {
        self.session.as_mut().map_or(Ok(()), |session| session.monitor(false))
    }

    fn retention_probe(&self, pipeline: &str) -> Option<RetentionProbe> {
        let (options, slot) = (self.options.clone(), self.options.slot(pipeline));
        Some(Box::new(move || {
            Some(Slot::read(&mut options.choose_server(&slot, true, None).ok()?.1, &slot).ok()??.retained_bytes)
        }))
    }

    fn close(&mut self) {
        (self.setup, self.session) = (None, None);
    }

    fn check(&mut self, pipeline: &str) -> Result<(), ConnectorError> {
        let mut setup = Setup::inspect(&self.options, pipeline, None, None)?;
        self.caution = setup.sql.untested_version();
        synchronous::problem(&mut setup.sql)?.map_or(Ok(()), |problem| Err(ConnectorError::fatal(problem)))
    }

    fn cautions(&self) -> Vec<String> {
        Vec::from_iter(self.caution.clone())
    }

    fn remove(&mut self, pipeline: &str, last: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        setup::remove(&self.options, pipeline, Progress::decode(last)?.as_ref())
    }
}

impl fmt::Debug for PostgresSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresSource").field("options", &self.options).finish_non_exhaustive()
    }
}

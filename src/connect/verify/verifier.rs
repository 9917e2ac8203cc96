//! [`Verifier`], which compares one table after another.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::pipeline::Pipeline;
use crate::connect::verify::database::{
    Shape, SourceDatabase, SourceTables, Table, TargetDatabase, TargetTable, TargetTables,
};
use crate::connect::verify::delivery::{Delivery, wait_until_delivered};
use crate::connect::verify::recheck::Recheck;
use crate::connect::verify::report::{TableReport, Verdict};
use crate::connect::verify::rows::{Pair, RowHasher};
use crate::connect::verify::{keyed, keyless};
use crate::platform::time::Deadline;

/// How often the comparison of a table starts, if it fails or a migration comes in between.
const ATTEMPTS: u32 = 3;

/// Compares the tables of a PostgreSQL or SQLite source with their copies in the database of a sink. It writes to neither.
///
/// It needs the privileges of the two connectors, and `SELECT` on the copies. Its memory does not depend on the size of a
/// table or on the number of differences. See [the module](crate::connect::verify) for how it works.
///
/// ```
/// # #[cfg(feature = "sqlite")] {
/// use headwater::connect::sqlite::{SqliteSink, SqliteSource};
/// use headwater::connect::verify::{Verdict, Verifier};
/// use headwater::{Broker, Start};
/// use std::time::Duration;
///
/// # let dir = tempfile::tempdir()?;
/// # let (shop, copy) = (dir.path().join("shop.sqlite"), dir.path().join("copy.sqlite"));
/// # rusqlite::Connection::open(&shop)?.execute_batch("CREATE TABLE orders (id INTEGER PRIMARY KEY)")?;
/// let (source, sink) = (SqliteSource::new(&shop).tables(["orders"]), SqliteSink::new(&copy));
/// let verifier = Verifier::new("shop", &source, &sink);
///
/// let broker = Broker::in_memory()?;
/// let source = broker.source("shop", source).start()?;
/// let sink = broker.sink("copy", Start::Earliest, sink).topics(["shop"]).start()?;
///
/// let mut verifier = verifier.pipelines(&source, &sink);
/// for table in verifier.tables()? {
///     let report = verifier.verify(&table, Duration::from_secs(60));
///     if report.verdict == Verdict::Different {
///         source.snapshot(&report.table)?;
///     }
/// #   assert_eq!(report.verdict, Verdict::Equal);
/// }
/// # }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Verifier {
    delivery: Delivery,
    target_tables: TargetTables,
    source: Option<Box<dyn SourceDatabase>>,
    target: Option<Box<dyn TargetDatabase>>,
}

impl Verifier {
    /// Returns a verifier for the copy that `sink` makes of `source`, whose pipeline is called `source_name`. It
    /// connects when it is first used.
    pub fn new(source_name: &str, source: impl Into<SourceTables>, sink: impl Into<TargetTables>) -> Self {
        let delivery = Delivery { pipeline: source_name.into(), source: source.into(), wait_for_pipelines: None };
        Self { delivery, target_tables: sink.into(), source: None, target: None }
    }

    /// Sets the running pipelines of the source and the sink. Without them, any difference may be lag, and stays
    /// [undecided](Verdict::Undecided).
    #[must_use]
    pub fn pipelines(self, source: &Pipeline, sink: &Pipeline) -> Self {
        let (source, sink) = (source.clone(), sink.clone());
        self.remote_pipelines(move |timeout| wait_until_delivered(&source, &sink, timeout))
    }

    /// Replaces [`pipelines`](Self::pipelines) if they run in another process. `wait` must have that process call
    /// [`wait_until_delivered`] with the given timeout, and return the result.
    #[must_use]
    pub fn remote_pipelines(
        mut self,
        wait: impl Fn(Duration) -> Result<(), ConnectorError> + Send + Sync + 'static,
    ) -> Self {
        self.delivery.wait_for_pipelines = Some(Arc::new(wait));
        self
    }

    /// Returns the tables that the source should capture, including those that match a pattern or inherit from another.
    ///
    /// # Errors
    /// An error of the source's database, or [`ConnectorError::Fatal`] if the source reads an outbox.
    pub fn tables(&mut self) -> Result<Vec<Table>, ConnectorError> {
        connected(&mut self.source, || (self.delivery.source.0)(&self.delivery.pipeline))?.tables()
    }

    /// Returns whether `name`, which is written as in the source's `tables`, means one of the [tables](Self::tables).
    pub fn is_named(&self, table: &Table, name: &str) -> bool {
        self.source.as_ref().map_or(table.label == name, |source| source.is_named(table, name))
    }

    /// Returns the topic that has the changes of one of the [tables](Self::tables), if the source's topic is `topic`.
    pub fn topic_of(&self, table: &Table, topic: &str) -> String {
        self.source.as_ref().map_or(topic.into(), |source| source.topic(table, topic))
    }

    /// Compares `table` with its copy. `timeout` limits each wait for rows that may be late, and not the time for reading
    /// the table. An error of a database becomes the report's [`reason`](TableReport::reason).
    pub fn verify(&mut self, table: &Table, timeout: Duration) -> TableReport {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut report = TableReport { table: table.label.clone(), ..TableReport::default() };
            let Err(error) = self.attempt(table, timeout, &mut report) else {
                let lacks_parts = report.is_table_missing || !report.missing_columns.is_empty();
                report.verdict = match &report.reason {
                    _ if lacks_parts || report.different_rows() > 0 => Verdict::Different,
                    Some(_) => Verdict::Undecided,
                    None => Verdict::Equal,
                };
                return report;
            };
            // A connection may be in the middle of a result.
            (self.source, self.target) = (None, None);
            if attempts == ATTEMPTS {
                let TableReport { table, target, .. } = report;
                return TableReport { table, target, reason: Some(error.to_string()), ..TableReport::default() };
            }
        }
    }

    fn attempt(&mut self, table: &Table, timeout: Duration, report: &mut TableReport) -> Result<(), ConnectorError> {
        let Self { delivery, target_tables, source, target } = self;
        let target_database = connected(target, || (target_tables.0)())?;
        report.target = target_database.name_of(table)?;
        let mut source = connected(source, || (delivery.source.0)(&delivery.pipeline))?.open(table)?;
        let shape = source.shape().clone();
        let altered = || ConnectorError::retry("the table or its copy was altered during the comparison");

        let lacking = match target_database.open(table, &shape)? {
            Some(copy) => missing_columns(&*copy, &shape).first().map(|name| format!("the column {name:?}")),
            None => Some("the table".into()),
        };
        if let Some(lacking) = lacking {
            if let Err(error) = delivery.wait(Deadline::after(timeout), &|| true) {
                report.reason = Some(format!("the target lacks {lacking}, but {error}"));
                return Ok(());
            }
            if source.has_changed()? {
                return Err(altered());
            }
        }
        let Some(mut target) = target_database.open(table, &shape)? else {
            report.is_table_missing = true;
            return Ok(());
        };
        report.missing_columns = missing_columns(&*target, &shape);

        let is_keyed = shape.key_len > 0 && (0..shape.key_len).all(|at| target.has_column(at)) && target.keeps_keys();
        let mut pair = Pair { source: &mut *source, target: &mut *target, shape, hasher: RowHasher::default() };
        let compare = if is_keyed { keyed::compare } else { keyless::compare };
        compare(&mut pair, &Recheck { delivery, timeout }, report)?;
        if source.has_changed()? || target.has_changed()? { Err(altered()) } else { Ok(()) }
    }
}

fn missing_columns(copy: &dyn TargetTable, shape: &Shape) -> Vec<String> {
    let missing = shape.columns.iter().enumerate().filter(|(index, _)| !copy.has_column(*index));
    missing.map(|(_, (name, _))| name.clone()).collect()
}

/// Returns the database in `slot`, after connecting if there is none.
fn connected<D: ?Sized>(
    slot: &mut Option<Box<D>>,
    connect: impl FnOnce() -> Result<Box<D>, ConnectorError>,
) -> Result<&mut D, ConnectorError> {
    let database = slot.take().map_or_else(connect, Ok)?;
    Ok(slot.insert(database))
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier").field("source", &self.delivery.pipeline).finish_non_exhaustive()
    }
}

//! [`Verifier`], which compares one table after another.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::common::config::Start;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::pipeline::Pipeline;
use crate::connect::sql::table_state::TableState;
use crate::connect::verify::copy_state::CopyState;
use crate::connect::verify::database::{
    Shape, SourceDatabase, SourceTables, Table, TargetDatabase, TargetTable, TargetTables,
};
use crate::connect::verify::delivery::{Delivery, wait_until_delivered};
use crate::connect::verify::leftovers::{self, Leftover};
use crate::connect::verify::recheck::Recheck;
use crate::connect::verify::report::{TableReport, Verdict};
use crate::connect::verify::rows::{Pair, RowHasher};
use crate::connect::verify::{keyed, keyless};
use crate::platform::time::Deadline;

/// How often the comparison of a table starts, if it fails or a migration comes in between.
const ATTEMPTS: u32 = 3;
/// The most refusals that an error explains. It only names the other tables.
const REFUSALS_EXPLAINED: usize = 3;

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
///     if report.verdict == Verdict::Different && report.is_repairable {
///         source.snapshot(&report.table)?;
///     }
/// #   assert_eq!(report.verdict, Verdict::Equal);
/// }
/// for (table, report) in verifier.leftovers("copy", Duration::from_secs(60))? {
///     println!("{} is left over from {table}", report.target);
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
        let (wait_for_pipelines, is_stalled) = Default::default();
        let delivery = Delivery { pipeline: source_name.into(), source: source.into(), wait_for_pipelines, is_stalled };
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
        self.delivery.is_stalled = Arc::default();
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

    /// Checks that the sink would accept the snapshots of these [tables](Self::tables), if its pipeline has the start
    /// position `start`. The pipelines need not have started.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] if a target has rows that the sink has not written and is not in its `replace_tables`, or
    /// has rows of a pipeline that was dropped. Otherwise an error of one of the databases.
    pub fn check_targets(&mut self, tables: &[Table], start: Start) -> Result<(), ConnectorError> {
        let Self { delivery, target_tables, source, target } = self;
        let source = connected(source, || (delivery.source.0)(&delivery.pipeline))?;
        let database = connected(target, || (target_tables.0)())?;
        let starts_late = start != Start::Earliest && source.has_started()?;
        let (mut refusals, mut others) = (Vec::new(), Vec::new());
        for table in tables {
            // No table can have an invalid name.
            let Ok(target) = database.name_of(table) else { continue };
            let copy = CopyState::read(database, table, &target)?;
            match copy.refusal(table) {
                None => {}
                Some(_) if copy.continues_foreign_rows(starts_late) || source.obstacle(table)?.is_some() => {}
                Some(refusal) if refusals.len() < REFUSALS_EXPLAINED => refusals.push(refusal),
                Some(_) => others.push(target),
            }
        }
        refusals
            .extend((!others.is_empty()).then(|| format!("the sink also refuses the tables {}", others.join(", "))));
        if refusals.is_empty() { Ok(()) } else { Err(ConnectorError::fatal(refusals.join("; "))) }
    }

    /// Returns the tables that the source has dropped or renamed, or no longer selects, and whose copies still exist, each
    /// with its report. `sink_name` is the sink's pipeline. `timeout` limits the wait for a rename that may be late.
    ///
    /// # Errors
    /// An error of one of the databases.
    pub fn leftovers(
        &mut self,
        sink_name: &str,
        timeout: Duration,
    ) -> Result<Vec<(Table, TableReport)>, ConnectorError> {
        let (mut found, mut delay) = (self.find_leftovers(sink_name)?, None);
        if found.iter().any(|leftover| !leftover.is_noted) {
            delay = self.delivery.wait(Deadline::after(timeout), &|| true).err();
            found = self.find_leftovers(sink_name)?;
        }
        let report = |Leftover { table, target, is_noted }| {
            let mut report = TableReport { table: table.label.clone(), target, ..TableReport::default() };
            report.set_state(Some(TableState::Gone));
            match delay.as_ref().filter(|_| !is_noted) {
                Some(error) => report.reason = Some(format!("only the target has {}, but {error}", report.target)),
                None => (report.verdict, report.is_table_extra) = (Verdict::Different, true),
            }
            (table, report)
        };
        Ok(found.into_iter().map(report).collect())
    }

    fn find_leftovers(&mut self, sink_name: &str) -> Result<Vec<Leftover>, ConnectorError> {
        let Self { delivery, target_tables, source, target } = self;
        let source = connected(source, || (delivery.source.0)(&delivery.pipeline))?;
        let target = connected(target, || (target_tables.0)())?;
        leftovers::find((&delivery.pipeline, source), (sink_name, target)).inspect_err(|_| self.target = None)
    }

    /// Compares `table` with its copy. `timeout` limits each wait for rows that may be late, and not the time for reading
    /// the table. An error of a database becomes the report's [`reason`](TableReport::reason).
    ///
    /// Once the pipelines have not caught up within `timeout`, later waits last only three seconds, until one of them succeeds
    /// or you call [`tables`](Self::tables).
    pub fn verify(&mut self, table: &Table, timeout: Duration) -> TableReport {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let mut report = TableReport { table: table.label.clone(), ..TableReport::default() };
            let Err(error) = self.attempt(table, timeout, &mut report) else { return report };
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

        let mut copy = CopyState::read(target_database, table, &report.target)?;
        let mut refusal = source.refusal()?;
        report.set_state(copy.table_state());
        if let Some(suspicion) = suspicion(target_database, table, &shape, &copy, refusal.as_deref())? {
            if let Err(error) = delivery.wait(Deadline::after(timeout), &|| true) {
                report.reason = Some(format!("{suspicion}, but {error}"));
                return Ok(());
            }
            if source.has_changed()? {
                return Err(altered());
            }
            (copy, refusal) = (CopyState::read(target_database, table, &report.target)?, source.refusal()?);
            report.set_state(copy.table_state());
        }
        let state = copy.table_state();
        if let Some(refusal) = refusal {
            report.set_state(Some(TableState::SetAside(format!("the source does not capture it, because {refusal}"))));
            report.is_table_missing = target_database.table_id(&report.target)?.is_none();
            report.verdict = Verdict::Different;
            return Ok(());
        }
        if state == Some(TableState::BeingCopied) {
            report.reason = Some("the table is being copied".into());
            return Ok(());
        }

        report.extra_columns = copy.extra_columns(target_database, &shape)?;
        let unsent = shape.unsent.clone();
        match target_database.open(table, &shape)? {
            None => report.is_table_missing = true,
            Some(mut target) => {
                report.missing_columns = missing_columns(&*target, &shape, &copy);
                source.omit((0..shape.columns.len()).filter(|at| !target.has_column(*at)).collect());
                let has_key = shape.key_len > 0 && (0..shape.key_len).all(|at| target.has_column(at));
                let compare = if has_key && target.keeps_keys() { keyed::compare } else { keyless::compare };
                let mut pair = Pair { source: &mut *source, target: &mut *target, shape, hasher: RowHasher::default() };
                compare(&mut pair, &Recheck { delivery, timeout }, report)?;
                if source.has_changed()? || target.has_changed()? {
                    return Err(altered());
                }
            }
        }
        let copy = CopyState::read(target_database, table, &report.target)?;
        if copy.table_state() != state && (is_detached(state.as_ref()) || is_detached(copy.table_state().as_ref())) {
            return Err(ConnectorError::retry("the table's state has changed during the comparison"));
        }
        conclude(table, &copy, &unsent, report);
        Ok(())
    }
}

/// Returns whether a copy in this state gets no changes at present.
fn is_detached(state: Option<&TableState>) -> bool {
    matches!(state, Some(TableState::BeingCopied | TableState::SetAside(_) | TableState::Gone))
}

/// Returns what is wrong with a table as a whole. The pipelines may be about to correct it.
fn suspicion(
    database: &mut dyn TargetDatabase,
    table: &Table,
    shape: &Shape,
    copy: &CopyState,
    refusal: Option<&str>,
) -> Result<Option<String>, ConnectorError> {
    if let Some(refusal) = refusal {
        return Ok(Some(format!("the source does not capture the table, because {refusal}")));
    }
    let (state, extra) = (copy.table_state(), copy.extra_columns(database, shape)?);
    let missing = database.open(table, shape)?.map(|target| missing_columns(&*target, shape, copy));
    Ok(match missing.as_deref() {
        _ if state == Some(TableState::BeingCopied) => Some("the table is being copied".into()),
        None => Some("the target lacks the table".into()),
        Some([name, ..]) => Some(format!("the target lacks the column {name:?}")),
        Some([]) if is_detached(state.as_ref()) => Some("the copy gets no changes".into()),
        Some([]) => extra.first().map(|name| format!("only the target has the column {name:?}")),
    })
}

/// Completes the report of a table that has been compared.
fn conclude(table: &Table, copy: &CopyState, unsent: &[String], report: &mut TableReport) {
    let state = copy.table_state();
    // No snapshot brings a column that the server does not send.
    let (unsent, sent): (Vec<_>, Vec<_>) = report.missing_columns.iter().partition(|name| unsent.contains(name));
    let lacks_parts = report.is_table_missing || !sent.is_empty();
    let generated = unsent.first().map(|name| {
        format!(
            "the server does not send the generated column {name:?}; add it to `exclude_columns`, generate it in the copy too, or \
             publish it as a stored column of PostgreSQL 18 or later"
        )
    });
    let needs_rows = lacks_parts || report.different_rows() > 0 || is_detached(state.as_ref());
    report.verdict = match &report.reason {
        _ if needs_rows || generated.is_some() || !report.extra_columns.is_empty() => Verdict::Different,
        Some(_) => Verdict::Undecided,
        None => Verdict::Equal,
    };
    // The sink drops no column of a table that a user has created.
    let is_useful = needs_rows || if report.extra_columns.is_empty() { generated.is_none() } else { copy.is_created() };
    report.is_repairable = is_useful && copy.accepts_snapshot() && state != Some(TableState::Gone);
    report.set_state(state);
    if report.verdict == Verdict::Different && report.cause.is_none() {
        report.cause = copy.refusal(table).or(generated);
    }
}

fn missing_columns(target: &dyn TargetTable, shape: &Shape, copy: &CopyState) -> Vec<String> {
    let missing = shape
        .columns
        .iter()
        .enumerate()
        .filter(|(index, (name, _))| !target.has_column(*index) && !copy.is_excluded(name));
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

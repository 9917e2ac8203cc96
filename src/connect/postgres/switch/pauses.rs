//! Stores the *pauses*: the ranges of transaction IDs between the sink's own. Someone else has written each row with such an ID.
//!
//! The ledger has one row with the latest pauses, and one for each full list of earlier ones. A pause is forgotten only after a scan
//! of the tables. On a server without other transactions, there are none.

use std::ops::Range;

use crate::common::sorted::SortedSet;
use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::PostgresError;
use crate::connect::postgres::switch::ledger::{Ledger, PAUSES};

/// The number of pauses in a full list.
const LIST_LEN: usize = 64;
/// The size of the database for each full list that may wait for a scan. It makes the scans cheaper than the commits between them.
const BYTES_PER_LIST: u64 = 4 << 20;
/// The most full lists that wait for a scan. They take about 6 MB.
const LISTS_MAX: u64 = 4096;
/// How many of the latest pauses with rows are kept after a scan, and how many with open transactions. One is enough to show a switch.
const KEPT_MAX: usize = 1024;
const TABLES_PER_QUERY: usize = 100;

/// The first transaction ID of a pause, and its end.
type Pause = [u64; 2];

/// Returns the condition for a row that a finished transaction with one of `ids` has written. A row has only the low 32 bits of its ID.
pub(super) fn is_written_in(Range { start, end }: &Range<u64>) -> String {
    let distance = format!("((xmin::text::int8 - {start}) & 4294967295)");
    // The visible rows of an open transaction are the sink's own.
    format!(
        "CASE WHEN {distance} < {end} - {start} THEN txid_status({start} + {distance}) IS DISTINCT FROM 'in progress' ELSE false END"
    )
}

/// The pauses of one pipeline.
pub(super) struct Pauses {
    ledger: Ledger,
    /// The quoted name of `headwater_offsets`.
    offsets: String,
    /// Whether a list has become full since the last [`prune`](Self::prune).
    pub(super) has_new_list: bool,
    /// The number of full lists that may wait for a scan, as of the last look at the database's size, which visits all its files.
    lists_limit: u64,
}

impl Pauses {
    pub(super) fn new(ledger: Ledger, offsets: String) -> Self {
        Self { ledger, offsets, has_new_list: false, lists_limit: 0 }
    }

    /// Returns the IDs of the transactions since the marker, if there are any.
    pub(super) fn current(&self, sql: &mut Connection) -> Result<Option<Range<u64>>, PostgresError> {
        self.since_marker(sql, "txid_snapshot_xmax(txid_current_snapshot())")
    }

    /// Returns the IDs between the marker and the SQL expression `end`, if there are any.
    fn since_marker(&self, sql: &mut Connection, end: &str) -> Result<Option<Range<u64>>, PostgresError> {
        let Self { ledger, offsets, .. } = self;
        // A restore from a dump gives the marker and the rows other IDs.
        let query = format!(
            "SELECT definition::int8 + 1, {end} FROM {} AND definition::int8 & 4294967295 = xmin::text::int8",
            ledger.marker()
        );
        let ids =
            sql.query(&query)?.pop().map(texts).and_then(|[start, end]| Some(start.parse().ok()?..end.parse().ok()?));
        let Some(ids) = ids.filter(|ids: &Range<u64>| !ids.is_empty()) else { return Ok(None) };
        // The pipeline may have run meanwhile, in an earlier release or without `schema_from`.
        let commits =
            format!("SELECT FROM {offsets} WHERE pipeline = {} AND {} LIMIT 1", ledger.pipeline, is_written_in(&ids));
        Ok(sql.query(&commits)?.is_empty().then_some(ids))
    }

    /// Stores the pause that ends with the open transaction. Call it before moving the marker, and not in a subtransaction.
    pub(super) fn store_current(&mut self, sql: &mut Connection) -> Result<(), PostgresError> {
        let Some(Range { start, end }) = self.since_marker(sql, "txid_current()")? else { return Ok(()) };
        self.store(sql, &[[start, end]])
    }

    /// Stores the IDs that others have got during the sink's transaction: the finished and the `active` ones. Call it after moving
    /// the marker.
    ///
    /// The server does not tell the sink's released savepoints from those of another open transaction. They all count as the sink's,
    /// unless one of its tables `has_other_writer`.
    pub(super) fn store_concurrent(
        &mut self,
        sql: &mut Connection,
        active: &[u64],
        has_other_writer: bool,
    ) -> Result<(), PostgresError> {
        let query = format!(
            "SELECT min(id), max(id) + 1 FROM (\
                 SELECT id, id - row_number() OVER (ORDER BY id) \
                 FROM generate_series(txid_current() + 1, (SELECT definition::int8 - 1 FROM {})) id \
                 WHERE {has_other_writer} OR id & 4294967295 = ANY ({}) OR txid_status(id) <> 'in progress'\
             ) ids (id, run) GROUP BY run ORDER BY run",
            self.ledger.marker(),
            array(active)
        );
        let pauses = select_pauses(sql, &query)?;
        self.store(sql, &pauses)
    }

    fn store(&mut self, sql: &mut Connection, pauses: &[Pause]) -> Result<(), PostgresError> {
        let Some(&[start, _]) = pauses.first() else { return Ok(()) };
        let mut latest = self.read(sql, "name = ''")?;
        latest.retain(|pause| pause[0] < start);
        let mut archive = String::new();
        if latest.len() >= LIST_LEN {
            archive = self.archive(&std::mem::take(&mut latest));
            self.has_new_list = true;
        }
        latest.extend(pauses);
        sql.query(&format!("{archive}; {}", self.write("", &latest))).map(drop)
    }

    /// Returns whether one of `tables` has a row that was written in a stored pause.
    pub(super) fn have_rows(&self, sql: &mut Connection, tables: &[String]) -> Result<bool, PostgresError> {
        let pauses = self.read(sql, "true")?;
        Ok(!with_rows(sql, &pauses, tables)?.is_empty())
    }

    /// Scans `tables` if there are many full lists, and forgets the pauses that have left no row.
    pub(super) fn prune(&mut self, sql: &mut Connection, tables: &[String]) -> Result<(), PostgresError> {
        const IS_FULL: &str = "name <> ''";
        let lists = self.lists(IS_FULL);
        let count = number(sql, &format!("SELECT count(*) FROM {lists}"))?;
        if count > self.lists_limit {
            let size = number(sql, "SELECT pg_database_size(current_database())")?;
            self.lists_limit = (size / BYTES_PER_LIST).min(LISTS_MAX);
        }
        if count <= self.lists_limit {
            return Ok(());
        }
        let pauses = self.read(sql, IS_FULL)?;
        // The scan cannot see the rows of a transaction that is open when it starts.
        let needed = [with_open_transactions(sql, &pauses)?, with_rows(sql, &pauses, tables)?];
        let kept = SortedSet::from_iter(needed.iter().flat_map(|pauses| pauses.iter().rev().take(KEPT_MAX).copied()));
        sql.query(&format!("DELETE FROM {lists}; {}", self.archive(&Vec::from_iter(kept)))).map(drop)
    }

    /// Returns the table and the condition that select some lists.
    fn lists(&self, condition: &str) -> String {
        let Ledger { table, pipeline } = &self.ledger;
        format!("{table} WHERE (pipeline, target, kind) = ({pipeline}, '', '{PAUSES}') AND {condition}")
    }

    /// Returns the pauses of the lists that meet `condition`, in order. A restore from a dump makes them void.
    fn read(&self, sql: &mut Connection, condition: &str) -> Result<Vec<Pause>, PostgresError> {
        let query = format!("SELECT definition FROM {} AND detail = xmin::text", self.lists(condition));
        let mut pauses = SortedSet::new();
        for [list] in sql.query(&query)?.into_iter().map(texts) {
            let bounds: Vec<u64> = serde_json::from_str(&list).unwrap_or_default();
            pauses.extend(bounds.as_chunks::<2>().0.iter().copied());
        }
        Ok(pauses.into_iter().collect())
    }

    /// Returns the statement that stores a list under the end of its last pause.
    fn archive(&self, pauses: &[Pause]) -> String {
        pauses.last().map(|[_, end]| self.write(&format!("{end:020}"), pauses)).unwrap_or_default()
    }

    fn write(&self, name: &str, pauses: &[Pause]) -> String {
        let Ledger { table, pipeline } = &self.ledger;
        let bounds = pauses.as_flattened();
        format!(
            "INSERT INTO {table} VALUES ({pipeline}, '', '{PAUSES}', '{name}', '{bounds:?}', txid_current() & 4294967295, '') \
             ON CONFLICT (pipeline, target, kind, name) DO UPDATE SET definition = excluded.definition, detail = excluded.detail"
        )
    }
}

fn number(sql: &mut Connection, query: &str) -> Result<u64, PostgresError> {
    let [value] = texts(sql.query(query)?.pop().unwrap_or_default());
    Ok(value.parse().unwrap_or_default())
}

fn select_pauses(sql: &mut Connection, query: &str) -> Result<Vec<Pause>, PostgresError> {
    let rows = sql.query(query)?.into_iter().map(texts);
    Ok(rows.filter_map(|[start, end]| Some([start.parse().ok()?, end.parse().ok()?])).collect())
}

/// Returns IDs as an SQL array.
fn array(ids: &[u64]) -> String {
    format!("'{{{}}}'::int8[]", format!("{ids:?}").trim_matches(['[', ']']))
}

/// Returns those of `pauses` that have the ID of an open transaction or of one of its subtransactions, in order.
fn with_open_transactions(sql: &mut Connection, pauses: &[Pause]) -> Result<Vec<Pause>, PostgresError> {
    let [starts, ends] = [0, 1].map(|side| array(&Vec::from_iter(pauses.iter().map(|pause| pause[side]))));
    let query = format!(
        "SELECT low, high FROM unnest({starts}, {ends}) pauses (low, high) WHERE 'in progress' IN (\
             SELECT txid_status(generate_series(greatest(low, txid_snapshot_xmin(txid_current_snapshot())), high - 1))\
         ) ORDER BY low"
    );
    select_pauses(sql, &query)
}

/// Returns those of the ordered `pauses` in which a row of `tables` was written.
fn with_rows(sql: &mut Connection, pauses: &[Pause], tables: &[String]) -> Result<Vec<Pause>, PostgresError> {
    let Some([first, _]) = pauses.first() else { return Ok(Vec::new()) };
    let bounds = array(pauses.as_flattened());
    let mut found = SortedSet::new();
    for tables in tables.chunks(TABLES_PER_QUERY) {
        let rows = Vec::from_iter(tables.iter().map(|table| format!("SELECT xmin FROM {table}"))).join(" UNION ALL ");
        // `OFFSET 0` keeps the planner from copying the bounds for each table.
        let query = format!(
            "SELECT DISTINCT bucket / 2 FROM (\
                 SELECT width_bucket({first} + ((id::text::int8 - {first}) & 4294967295), {bounds}) \
                 FROM ({rows} OFFSET 0) ids (id) OFFSET 0\
             ) buckets (bucket) WHERE bucket % 2 = 1"
        );
        let indexes = sql.query(&query)?.into_iter().map(texts).filter_map(|[index]| index.parse::<usize>().ok());
        found.extend(indexes.filter_map(|index| pauses.get(index).copied()));
    }
    Ok(found.into_iter().collect())
}

//! The table `headwater_offsets`, in which the sink commits its position together with the rows.
//!
//! Every transaction of a pipeline first takes the same advisory lock, and then reads the offsets. So a new connection
//! waits for a `COMMIT` that an earlier one has sent, and an instance that has been overtaken notices that before it
//! writes a row.

use std::collections::HashMap;

use crate::common::types::{PartitionId, TopicId, TopicName};
use crate::connect::postgres::connection::{Connection, texts};
use crate::connect::postgres::error::{LOCK_NOT_AVAILABLE, PostgresError};
use crate::connect::postgres::quote::literal;
use crate::connect::postgres::sink::statement::join;
use crate::connect::postgres::sink::table::TableName;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::fingerprint::Fingerprint;
use crate::connect::runtime::position::SinkOffset;

pub(super) const OFFSETS_TABLE: &str = "headwater_offsets";
pub(super) const OFFSETS_COLUMNS: &str = "pipeline text, topic_id text, partition integer, topic text NOT NULL, \
                                          next_offset bigint NOT NULL, last_record text, \
                                          PRIMARY KEY (pipeline, topic_id, partition)";

/// The first half of the advisory lock's key: "hwtr" in ASCII. The second half is a hash of the pipeline's name.
const LOCK_CLASS: i32 = 0x6877_7472;

type Positions = HashMap<(TopicId, PartitionId), SinkOffset>;

/// The offsets of one pipeline.
pub(super) struct Offsets {
    table: TableName,
    pipeline: String,
    /// The offsets from which this instance continues.
    committed: Positions,
    /// The offsets in the table when the transaction began.
    stored: Positions,
    /// The source of the fingerprints, if the table can store them.
    fingerprints: Option<Context>,
}

impl Offsets {
    pub(super) fn new(table: TableName, pipeline: &str) -> Self {
        Self {
            table,
            pipeline: pipeline.into(),
            committed: Positions::new(),
            stored: Positions::new(),
            fingerprints: None,
        }
    }

    /// Reads the offsets, once every earlier transaction of the pipeline has ended.
    pub(super) fn load(
        &mut self,
        connection: &mut Connection,
        context: &Context,
    ) -> Result<Vec<SinkOffset>, ConnectorError> {
        let problem = self.add_fingerprint_column(connection)?;
        self.fingerprints = problem.is_none().then(|| context.clone());
        context.control.set_problems("fingerprints", problem);
        self.begin(connection, "")?;
        if self.fingerprints.is_some() {
            let sql = format!(
                "SELECT topic, topic_id, partition, next_offset, last_record FROM {} WHERE pipeline = $1",
                self.table
            );
            for [position @ .., last] in connection.query_with(&sql, &[&self.pipeline])?.into_iter().map(texts::<5>) {
                if let Some(((_, offset), last)) = parse(position).zip(Fingerprint::parse(&last)) {
                    context.expect_fingerprint(&offset, last);
                }
            }
        }
        connection.query("ROLLBACK")?;
        self.committed.clone_from(&self.stored);
        Ok(self.committed.values().cloned().collect())
    }

    /// Fails if the pipeline has appended to `target` with its offsets in another schema, because it would repeat those rows. The
    /// sink's saved state names both tables, except after an upgrade from 0.1.3 or earlier.
    pub(super) fn check_not_moved(
        &self,
        connection: &mut Connection,
        context: &Context,
        target: &TableName,
    ) -> Result<(), ConnectorError> {
        let Self { table, pipeline, .. } = self;
        let saved = String::from_utf8_lossy(&context.saved_state()).into_owned();
        // A pipeline of another broker may have the same name.
        let ids = join(context.ownership.state().topics.into_iter().map(|(_, id)| id.to_string()), ",");
        let own = format!("WHERE pipeline = {} AND topic_id = ANY('{{{ids}}}')", literal(pipeline));
        // The statement changes nothing if `former` has no offsets of the pipeline.
        let move_from = |former: &TableName| {
            format!(
                "restore its `schema`, or move the offsets: WITH moved AS (DELETE FROM {former} {own} RETURNING *) \
                 INSERT INTO {table} TABLE moved ON CONFLICT (pipeline, topic_id, partition) \
                 DO UPDATE SET next_offset = excluded.next_offset, last_record = excluded.last_record"
            )
        };
        let problem = match saved.strip_prefix(&format!("{target}\0")) {
            Some(schema) if schema == table.schema => return Ok(()),
            Some(schema) => {
                let former = TableName { schema: schema.into(), ..table.clone() };
                // A new role may be unable to read the former table, also after the move.
                let is_left = has_row(connection, &format!("{former} {own}"))?.unwrap_or(self.committed.is_empty());
                is_left.then(|| format!("its offsets are in {former}; {}", move_from(&former)))
            }
            None if saved.is_empty() && self.is_behind_group(context) => {
                let others = self.other_tables(connection)?;
                let names = join(others.iter().map(TableName::to_string), " or ");
                others.first().map(|first| {
                    format!(
                        "{table} lacks its latest offsets, which may be in {names}; reset the pipeline only if {target} has lost the \
                         rows of those records too, as in a restore, and otherwise {}",
                        move_from(first)
                    )
                })
            }
            None => None,
        };
        if let Some(problem) = problem
            && has_row(connection, &target.to_string())? != Some(false)
        {
            return Err(ConnectorError::fatal(format!(
                "the pipeline would append its records to {target} again, because {problem}"
            )));
        }
        context.save_state(format!("{target}\0{}", table.schema).as_bytes())
    }

    /// Returns whether the pipeline has delivered records that this table does not know of. Its group commits after the target.
    fn is_behind_group(&self, context: &Context) -> bool {
        let state = context.ownership.state();
        context.ownership.committed().into_iter().any(|(place, delivered)| {
            let is_read = state.topics.values().any(|id| *id == place.0) && !state.sink.resets.contains(&place);
            is_read && delivered > self.committed.get(&place).map_or(state.sink.start_of(place), |it| it.offset)
        })
    }

    /// Lists the offset tables of other schemas. Reading them could run another role's code.
    fn other_tables(&self, connection: &mut Connection) -> Result<Vec<TableName>, ConnectorError> {
        let sql = "SELECT nspname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace \
                   WHERE relname = $1 AND relkind = 'r' AND nspname <> $2 ORDER BY pg_get_userbyid(relowner) <> current_user, 1 LIMIT 10";
        let schemas = connection.query_with(sql, &[OFFSETS_TABLE, &self.table.schema])?.into_iter().map(texts);
        Ok(schemas.map(|[schema]| TableName { schema, ..self.table.clone() }).collect())
    }

    /// Adds the column that the tables of releases up to 0.1.3 lack. Returns the problem if the server refuses.
    fn add_fingerprint_column(&self, connection: &mut Connection) -> Result<Option<String>, ConnectorError> {
        let sql = format!("SELECT FROM pg_attribute WHERE attrelid = {} AND attname = 'last_record'", self.table.oid());
        if !connection.query(&sql)?.is_empty() {
            return Ok(None);
        }
        let alter = format!("ALTER TABLE {} ADD IF NOT EXISTS last_record text", self.table);
        match connection.query(&format!("SET LOCAL lock_timeout = '10s'; {alter}")) {
            Err(error) if matches!(error.code(), "42501" | LOCK_NOT_AVAILABLE) => Ok(Some(format!(
                "the sink cannot notice a restore of the broker: {error}; run {alter}, and restart the pipeline"
            ))),
            result => Ok(result.map(|_| None)?),
        }
    }

    /// Begins a transaction, with the statement `setup`, and takes the pipeline's lock.
    pub(super) fn begin(&mut self, connection: &mut Connection, setup: &str) -> Result<(), ConnectorError> {
        let Self { table, pipeline, .. } = self;
        let lock = crc32fast::hash(format!("{table} {pipeline}").as_bytes()) >> 1;
        let rows = connection.query(&format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = '30s'; \
             SELECT pg_advisory_xact_lock({LOCK_CLASS}, {lock}); SET LOCAL lock_timeout = 0; {setup}; \
             SELECT topic, topic_id, partition, next_offset FROM {table} WHERE pipeline = {}",
            literal(pipeline)
        ));
        let rows = rows.map_err(|error| match error.code() {
            LOCK_NOT_AVAILABLE => ConnectorError::retry(format!(
                "another session of the pipeline has an open transaction; if it is stuck, find the advisory lock with objid \
                 {lock} in pg_locks, and end its session"
            )),
            _ => error.into(),
        })?;
        self.stored = rows.into_iter().skip(1).map(texts).map(parse).collect::<Option<_>>().ok_or_else(|| {
            ConnectorError::fatal(format!(
                "{table} has an invalid row for the pipeline {pipeline}; correct or delete it"
            ))
        })?;
        Ok(())
    }

    /// Fails if the stored offset of a partition is not the one from which this instance has read.
    pub(super) fn check(&self, at: &SinkOffset) -> Result<(), ConnectorError> {
        let place = (at.topic_id, at.partition);
        if self.stored.get(&place) == self.committed.get(&place) {
            return Ok(());
        }
        let (table, SinkOffset { topic, partition, .. }) = (&self.table, at);
        Err(ConnectorError::retry(format!(
            "another instance of the pipeline has moved the offset of {topic}-{partition} in {table}"
        )))
    }

    /// Stores the offsets, and commits the transaction. Returns the refusal of a deferred constraint.
    pub(super) fn commit(
        &mut self,
        connection: &mut Connection,
        next: &[SinkOffset],
    ) -> Result<Result<(), PostgresError>, ConnectorError> {
        next.iter().try_for_each(|at| self.check(at))?;
        let array = |text: &dyn Fn(&SinkOffset) -> String| {
            format!("{{{}}}", join(next.iter().map(|at| format!("\"{}\"", text(at))), ","))
        };
        let last_record = |at: &SinkOffset| Some(self.fingerprints.as_ref()?.fingerprint(at)?.to_string());
        let (columns, values) = match self.fingerprints {
            Some(_) => {
                ("topic, next_offset, last_record", "excluded.topic, excluded.next_offset, excluded.last_record")
            }
            None => ("topic, next_offset", "excluded.topic, excluded.next_offset"),
        };
        let sql = format!(
            "INSERT INTO {} (pipeline, topic_id, partition, {columns}) SELECT $1, topic_id, partition, {columns} \
             FROM unnest($2::text[], $3::integer[], $4::text[], $5::bigint[], $6::text[]) \
                 given (topic_id, partition, topic, next_offset, last_record) \
             ON CONFLICT (pipeline, topic_id, partition) DO UPDATE SET ({columns}) = ({values})",
            self.table
        );
        let (ids, partitions) = (array(&|at| at.topic_id.to_string()), array(&|at| at.partition.to_string()));
        let (topics, offsets) = (array(&|at| at.topic.to_string()), array(&|at| at.offset.to_string()));
        let last_records = array(&|at| last_record(at).unwrap_or_default());
        connection.query_with(&sql, &[&self.pipeline, &ids, &partitions, &topics, &offsets, &last_records])?;
        match connection.query("COMMIT") {
            Err(error) if error.is_caused_by_row() => return Ok(Err(error)),
            result => result?,
        };
        self.committed.extend(next.iter().map(|at| ((at.topic_id, at.partition), at.clone())));
        Ok(Ok(()))
    }

    /// Deletes the offsets of `topics`. Other rows may belong to a pipeline of the same name in another broker.
    pub(super) fn remove(&mut self, connection: &mut Connection, topics: &[TopicId]) -> Result<(), ConnectorError> {
        self.begin(connection, "")?;
        let ids = format!("{{{}}}", join(topics.iter().map(TopicId::to_string), ","));
        let sql = format!("DELETE FROM {} WHERE pipeline = $1 AND topic_id = ANY($2)", self.table);
        connection.query_with(&sql, &[&self.pipeline, &ids])?;
        Ok(connection.query("COMMIT").map(drop)?)
    }
}

/// Returns whether the text after a `FROM` selects a row, or `None` if the server refuses to tell. A missing table has no rows.
fn has_row(connection: &mut Connection, from: &str) -> Result<Option<bool>, ConnectorError> {
    match connection.query(&format!("SET LOCAL lock_timeout = '10s'; SELECT FROM {from} LIMIT 1")) {
        Err(error) if error.code() == "42P01" => Ok(Some(false)),
        Err(error) if error.code().starts_with("42") => Ok(None),
        rows => Ok(Some(!rows?.is_empty())),
    }
}

fn parse([topic, id, partition, offset]: [String; 4]) -> Option<((TopicId, PartitionId), SinkOffset)> {
    let (topic, topic_id) = (TopicName::new(&topic).ok()?, TopicId(u128::from_str_radix(&id, 16).ok()?));
    let (partition, offset) = (partition.parse().ok()?, offset.parse().ok()?);
    Some(((topic_id, partition), SinkOffset { topic, topic_id, partition, offset }))
}

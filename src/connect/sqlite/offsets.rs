//! The table `headwater_offsets`, in which the sink commits its position together with the rows.

use crate::common::sorted::SortedMap;
use crate::common::types::{PartitionId, TopicId, TopicName};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::fingerprint::Fingerprint;
use crate::connect::runtime::position::SinkOffset;
use crate::connect::sqlite::database::{Database, Failure};

/// The next offset of each partition.
pub(super) type Offsets = SortedMap<(TopicId, PartitionId), SinkOffset>;

pub(super) fn create_table(database: &Database) -> rusqlite::Result<()> {
    database.run(
        "CREATE TABLE IF NOT EXISTS headwater_offsets (
            pipeline TEXT NOT NULL, topic_id TEXT NOT NULL, partition INTEGER NOT NULL,
            topic TEXT NOT NULL, next_offset INTEGER NOT NULL, last_record TEXT,
            PRIMARY KEY (pipeline, topic_id, partition)) WITHOUT ROWID",
    )?;
    // Releases up to 0.1.3 have created the table without this column.
    if database.integer("SELECT count(*) FROM pragma_table_info('headwater_offsets') WHERE name = 'last_record'")? == 0
    {
        database.run("ALTER TABLE headwater_offsets ADD last_record TEXT")?;
    }
    Ok(())
}

/// Passes the stored fingerprints to the runtime.
pub(super) fn expect_fingerprints(database: &Database, context: &Context) -> rusqlite::Result<()> {
    let sql = "SELECT topic, topic_id, partition, next_offset, last_record FROM headwater_offsets WHERE pipeline = ?";
    let mut query = database.connection.prepare(sql)?;
    let mut rows = query.query([context.pipeline()])?;
    while let Some(row) = rows.next()? {
        let last = row.get::<_, String>(4).ok().and_then(|text| Fingerprint::parse(&text));
        if let Some((offset, last)) = parse(row).zip(last) {
            context.expect_fingerprint(&offset, last);
        }
    }
    Ok(())
}

pub(super) fn load(database: &Database, pipeline: &str) -> Result<Offsets, Failure> {
    let sql = "SELECT topic, topic_id, partition, next_offset FROM headwater_offsets WHERE pipeline = ?";
    let mut query = database.connection.prepare_cached(sql)?;
    let (mut rows, mut offsets) = (query.query([pipeline])?, Offsets::new());
    while let Some(row) = rows.next()? {
        let offset = parse(row).ok_or_else(|| {
            Failure::Setup(format!(
                "headwater_offsets has an invalid row for the pipeline {pipeline}; correct or delete it"
            ))
        })?;
        offsets.insert((offset.topic_id, offset.partition), offset);
    }
    Ok(offsets)
}

fn parse(row: &rusqlite::Row<'_>) -> Option<SinkOffset> {
    let (topic, id, partition, offset): (String, String, PartitionId, i64) = row.try_into().ok()?;
    let (topic, topic_id) = (TopicName::new(&topic).ok()?, TopicId(u128::from_str_radix(&id, 16).ok()?));
    Some(SinkOffset { topic, topic_id, partition, offset: offset.try_into().ok()? })
}

pub(super) fn store(database: &Database, context: &Context, next: &SinkOffset) -> rusqlite::Result<()> {
    let last = context.fingerprint(next).map(|last| last.to_string());
    let row = (
        context.pipeline(),
        next.topic_id.to_string(),
        next.partition,
        next.topic.as_str(),
        next.offset.cast_signed(),
        last,
    );
    let sql = "INSERT OR REPLACE INTO headwater_offsets VALUES (?, ?, ?, ?, ?, ?)";
    database.connection.prepare_cached(sql)?.execute(row).map(drop)
}

pub(super) fn delete(database: &Database, pipeline: &str, topic: TopicId) -> rusqlite::Result<()> {
    let sql = "DELETE FROM headwater_offsets WHERE pipeline = ? AND topic_id = ?";
    database.connection.execute(sql, (pipeline, topic.to_string())).map(drop)
}

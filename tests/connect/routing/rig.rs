//! A broker with one of the two targets, and the events for it.

use std::time::SystemTime;

use headwater::connect::postgres::PostgresSink;
use headwater::connect::sqlite::SqliteSink;
use headwater::connect::{Pipeline, Sink, SinkBuilder};
use headwater::{Broker, OwnedRecord, Start};
use rusqlite::types::Value as Cell;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::postgres_server::Server;
use crate::support::{LONG, failure};

enum Target {
    Postgres(Server),
    Sqlite(TempDir),
}

/// A target, and a broker with the topic `in`.
pub(super) struct Rig {
    pub(super) broker: Broker,
    pub(super) renames: Vec<(&'static str, &'static str)>,
    pub(super) replaced: Vec<&'static str>,
    pub(super) start: Start,
    target: Target,
}

impl Rig {
    pub(super) fn postgres() -> Self {
        Self::new(Target::Postgres(Server::start()))
    }

    pub(super) fn sqlite() -> Self {
        Self::new(Target::Sqlite(tempfile::tempdir().expect("a directory")))
    }

    fn new(target: Target) -> Self {
        let broker = Broker::in_memory().expect("a broker");
        broker.topic("in").create().expect("a topic");
        Self { broker, renames: Vec::new(), replaced: Vec::new(), start: Start::Earliest, target }
    }

    /// Continues with another broker that has the same names, and returns the first.
    pub(super) fn replace_broker(&mut self) -> Broker {
        let broker = Broker::in_memory().expect("a broker");
        broker.topic("in").create().expect("a topic");
        std::mem::replace(&mut self.broker, broker)
    }

    /// Returns the first value for PostgreSQL, and the second for SQLite.
    pub(super) fn pick<T>(&self, postgres: T, sqlite: T) -> T {
        if matches!(self.target, Target::Postgres(_)) { postgres } else { sqlite }
    }

    pub(super) fn server(&self) -> &Server {
        let Target::Postgres(server) = &self.target else { panic!("the target is not PostgreSQL") };
        server
    }

    pub(super) fn server_mut(&mut self) -> &mut Server {
        let Target::Postgres(server) = &mut self.target else { panic!("the target is not PostgreSQL") };
        server
    }

    /// Deletes all records that the topic has so far, as retention would.
    pub(super) fn delete_records(&self) {
        let topic = self.broker.topic("in").open().expect("a topic");
        topic.delete_records_before(0, topic.offsets(0).expect("offsets").end).expect("deleted");
    }

    /// Runs one statement. Returns a line for each row, with `|` between values and nothing for NULL.
    #[track_caller]
    pub(super) fn sql(&self, sql: &str) -> String {
        let directory = match &self.target {
            Target::Postgres(server) => return server.sql("postgres", sql),
            Target::Sqlite(directory) => directory,
        };
        let database = rusqlite::Connection::open(directory.path().join("copy")).expect("opened");
        database.busy_timeout(LONG).expect("set");
        let mut statement = database.prepare(sql).expect(sql);
        let width = statement.column_count();
        let show = |cell| match cell {
            Cell::Null => String::new(),
            Cell::Integer(integer) => integer.to_string(),
            Cell::Real(real) => real.to_string(),
            Cell::Text(text) => text,
            Cell::Blob(blob) => String::from_utf8_lossy(&blob).into_owned(),
        };
        let rows = statement.query_map([], |row| (0..width).map(|at| row.get(at).map(show)).collect());
        rows.expect(sql).map(|row: Result<Vec<_>, _>| row.expect(sql).join("|")).collect::<Vec<_>>().join("\n")
    }

    /// Returns all rows of a table in the order of its first column.
    #[track_caller]
    pub(super) fn rows(&self, table: &str) -> String {
        self.sql(&format!("SELECT * FROM {table} ORDER BY 1"))
    }

    pub(super) fn send(&self, all: impl IntoIterator<Item = OwnedRecord>) {
        let mut producer = self.broker.topic("in").open().and_then(|topic| topic.producer()).expect("a producer");
        all.into_iter().for_each(|record| _ = producer.produce(record.as_record()).expect("sent"));
        producer.flush().expect("flushed");
    }

    /// Returns a pipeline that writes to the target, without topics.
    pub(super) fn pipeline(&self, name: &str) -> SinkBuilder {
        let renames = self.renames.iter();
        let sink: Box<dyn Sink> = match &self.target {
            Target::Postgres(server) => {
                let sink =
                    PostgresSink::new(server.url("postgres")).schema("public").replace_tables(self.replaced.clone());
                Box::new(renames.fold(sink, |sink, (from, to)| sink.rename_table(*from, *to)))
            }
            Target::Sqlite(directory) => {
                let sink = SqliteSink::new(directory.path().join("copy")).replace_tables(self.replaced.clone());
                Box::new(renames.fold(sink, |sink, (from, to)| sink.rename_table(*from, *to)))
            }
        };
        self.broker.sink(name, self.start, sink)
    }

    pub(super) fn run(&self) -> Pipeline {
        self.pipeline("copy").topics(["in"]).start().expect("started")
    }

    /// Sends records, and runs a new instance of the pipeline until it has caught up. Returns the problem that it reports.
    #[track_caller]
    pub(super) fn problem(&self, all: impl IntoIterator<Item = OwnedRecord>) -> String {
        self.send(all);
        finish(&self.run())
    }

    /// Does the same, and expects no problem.
    #[track_caller]
    pub(super) fn deliver(&self, all: impl IntoIterator<Item = OwnedRecord>) {
        assert_eq!(self.problem(all), "");
    }

    /// Sends records, and runs a new instance of the pipeline until it fails. Returns its error.
    #[track_caller]
    pub(super) fn failure(&self, all: impl IntoIterator<Item = OwnedRecord>) -> String {
        self.send(all);
        failure(&self.run())
    }
}

/// Stops a pipeline once it has caught up without an error, and returns the problem that it reported, if any.
#[track_caller]
pub(super) fn finish(pipeline: &Pipeline) -> String {
    assert_eq!(pipeline.wait_until_caught_up(LONG), Ok(()));
    let status = pipeline.status();
    pipeline.stop(LONG).expect("stopped");
    assert_eq!(status.errors, 0);
    status.error.unwrap_or_default()
}

#[track_caller]
pub(super) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

/// A source table, as its events name and describe it.
#[derive(Clone)]
pub(super) struct Table {
    pub(super) source: Value,
    /// The `hw-columns` header, or null for events without one.
    pub(super) header: Value,
}

impl Table {
    /// Returns a table whose header has only a key and columns. `name` is `database.schema.table`, and `columns` has the
    /// form `*id integer; name text`, where a star marks the key.
    pub(super) fn new(name: &str, columns: &str) -> Self {
        let name: Vec<_> = name.split('.').collect();
        let columns = columns.split("; ").map(|column| column.split_once(' ').expect("a type"));
        let key: Vec<_> = columns.clone().filter_map(|(name, _)| name.strip_prefix('*')).collect();
        let columns: Vec<_> = columns.map(|(name, kind)| [name.trim_start_matches('*'), kind]).collect();
        let source = json!({ "name": "shop", "db": name[0], "schema": name[1], "table": name[2] });
        Self { source, header: json!({ "key": key, "columns": columns }) }
    }

    /// Returns a table of a source that takes snapshots, and says so.
    pub(super) fn captured(name: &str, columns: &str) -> Self {
        Self::new(name, columns).with("origin", "postgresql:1:1").with("snapshot", true)
    }

    /// Sets a field of the header.
    pub(super) fn with(mut self, field: &str, value: impl Into<Value>) -> Self {
        self.header[field] = value.into();
        self
    }

    pub(super) fn without_header(&self) -> Self {
        Self { header: Value::Null, ..self.clone() }
    }

    /// Returns the events of a snapshot. Only the `t` has the header.
    pub(super) fn snapshot<const N: usize>(&self, rows: [&str; N]) -> impl Iterator<Item = OwnedRecord> + use<N> {
        [self.truncate()].into_iter().chain(rows.map(|row| self.without_header().event("r", "null", row)))
    }

    /// Returns the events of a snapshot that announces its beginning and its end. It must have a row.
    pub(super) fn announced<const N: usize>(&self, rows: [&str; N]) -> Vec<OwnedRecord> {
        let (mut events, id) = (Vec::from_iter(self.snapshot(rows)), &self.source["table"]);
        events[0].headers.push(("hw-table".into(), Some(json!({ "begin": id }).to_string().into())));
        events[N].headers.push(("hw-table".into(), Some(json!({ "end": id }).to_string().into())));
        events
    }

    /// Returns an event. `after` may be followed by more fields of the envelope.
    pub(super) fn event(&self, op: &str, before: &str, after: &str) -> OwnedRecord {
        let value = format!(r#"{{"before":{before},"after":{after},"source":{},"op":"{op}"}}"#, self.source);
        let mut record =
            OwnedRecord { value: Some(value.into()), timestamp: SystemTime::now().into(), ..OwnedRecord::default() };
        if !self.header.is_null() {
            record.headers.push(("hw-columns".into(), Some(self.header.to_string().into())));
        }
        record
    }

    pub(super) fn insert(&self, after: &str) -> OwnedRecord {
        self.event("c", "null", after)
    }

    pub(super) fn update(&self, before: &str, after: &str) -> OwnedRecord {
        self.event("u", before, after)
    }

    pub(super) fn delete(&self, before: &str) -> OwnedRecord {
        self.event("d", before, "null")
    }

    pub(super) fn truncate(&self) -> OwnedRecord {
        self.event("t", "null", "null")
    }
}

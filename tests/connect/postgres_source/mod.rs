//! The PostgreSQL source, against a real server.

mod events;
mod exclusions;
mod failover;
mod faults;
mod hosts;
mod migrations;
mod recovery;
mod setup;
mod snapshots;
mod trouble;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use headwater::Broker;
use headwater::connect::postgres::{PostgresConfig, PostgresSource};
use headwater::connect::{Checkpoint, ConnectorError, Context, Emitter, Pipeline, PipelineState, Source};
use serde_json::{Value, json};

use crate::postgres_server::Server;
use crate::support::{LONG, failure, header, records, until};

const ITEMS: &str = "CREATE TABLE items (id int PRIMARY KEY, name text)";

/// A database, and a broker whose pipeline and topic are called `shop`.
#[derive(Clone)]
struct Shop {
    broker: Broker,
    server: Arc<Mutex<Server>>,
    database: &'static str,
}

impl Shop {
    fn new(schema: &str) -> Self {
        Self::on(Server::start(), schema)
    }

    fn on(server: Server, schema: &str) -> Self {
        server.sql("postgres", schema);
        Self { broker: Broker::in_memory().expect("a broker"), server: Arc::new(server.into()), database: "postgres" }
    }

    fn server(&self) -> MutexGuard<'_, Server> {
        self.server.lock().expect("not poisoned")
    }

    #[track_caller]
    fn sql(&self, sql: &str) -> String {
        self.server().sql(self.database, sql)
    }

    #[track_caller]
    fn until_true(&self, query: &str) {
        until(query, || self.sql(query) == "t");
    }

    fn version(&self) -> u32 {
        self.sql("SHOW server_version_num").parse::<u32>().expect("a number") / 10_000
    }

    fn source(&self, tables: &[&str]) -> PostgresSource {
        self.source_as("postgres", tables)
    }

    fn source_as(&self, role: &str, tables: &[&str]) -> PostgresSource {
        PostgresSource::new(PostgresConfig::new(self.server().url_as(role, self.database)))
            .tables(tables.iter().copied())
    }

    fn spawn(&self, source: impl Source + 'static) -> Pipeline {
        self.broker.source("shop", source).start().expect("started")
    }

    /// Starts the pipeline, and waits until it has stored everything that the database has.
    #[track_caller]
    fn start(&self, source: impl Source + 'static) -> Pipeline {
        let pipeline = self.spawn(source);
        pipeline.wait_until_caught_up(LONG).expect("caught up");
        pipeline
    }

    /// Stores everything that the database has, and stops the pipeline.
    #[track_caller]
    fn run(&self, source: impl Source + 'static) {
        self.start(source).stop(LONG).expect("stopped");
        self.until_true("SELECT count(*) = 0 FROM pg_replication_slots WHERE active");
    }

    /// Asserts that the pipeline fails with a message that contains `expected`.
    #[track_caller]
    fn assert_refused(&self, source: PostgresSource, expected: &str) {
        let error = failure(&self.spawn(source));
        assert!(error.contains(expected), "{error}");
    }

    fn events(&self) -> Vec<Value> {
        records(&self.broker, "shop").iter().map(|record| json(record.value.as_deref())).collect()
    }

    /// Returns each event as its operation, table and key, such as `c items 1`.
    fn summary(&self) -> Vec<String> {
        let describe = |record: &headwater::OwnedRecord| {
            let (key, event) = (json(record.key.as_deref()), json(record.value.as_deref()));
            let names =
                [&event["op"], &event["source"]["table"]].map(|name| name.as_str().expect("a string").to_owned());
            names
                .into_iter()
                .chain(key.as_object().expect("an object").values().map(Value::to_string))
                .collect::<Vec<_>>()
                .join(" ")
        };
        records(&self.broker, "shop").iter().map(describe).collect()
    }

    /// Applies the events of a table with the key `id`, and compares the result with the table. Each event must fit the
    /// state before it, so a repeat fails too.
    #[track_caller]
    fn assert_copy_is_exact(&self, table: &str) {
        let mut rows = BTreeMap::new();
        for event in self.events().iter().filter(|event| event["source"]["table"] == table) {
            let (operation, after) = (event["op"].as_str().expect("a string"), &event["after"]);
            if operation == "t" {
                rows.clear();
            } else if operation == "u" || operation == "d" {
                let id = event["before"]["id"].as_i64().or(after["id"].as_i64());
                assert!(rows.remove(&id).is_some(), "no row for {event}");
            }
            assert!(after.is_null() || rows.insert(after["id"].as_i64(), after.clone()).is_none(), "repeated {event}");
        }
        let expected = self.sql(&format!("SELECT coalesce(json_agg(t ORDER BY id), '[]') FROM {table} t"));
        let (copy, expected) = (Vec::from_iter(rows.into_values()), json(Some(expected.as_bytes())));
        assert_eq!(copy.len(), expected.as_array().expect("an array").len());
        assert!(Value::from(copy) == expected, "the copy of {table} has other values");
    }

    /// Applies the events of `schema.table` as the header `hw-columns` tells a sink to, and compares the result with the
    /// table, whose first column is its key. Returns the number of snapshots.
    #[track_caller]
    fn assert_copy_is_equal(&self, name: &str) -> usize {
        let (schema, table) = name.split_once('.').expect("a schema");
        let (mut rows, mut columns, mut snapshots) = (BTreeMap::<i64, Value>::new(), Vec::<String>::new(), 0);
        for record in records(&self.broker, "shop") {
            let event = json(record.value.as_deref());
            if event["source"]["schema"] != schema || event["source"]["table"] != table {
                continue;
            }
            if let Some(described) = header(&record, "hw-columns").map(|text| json(Some(text.as_bytes()))) {
                let names = described["columns"].as_array().expect("columns").iter();
                let names = names.map(|column| column[0].as_str().expect("a name").to_owned()).collect();
                let has_changed = std::mem::replace(&mut columns, names) != columns;
                for row in rows.values_mut().filter(|_| has_changed) {
                    let renames = described["renamed"].as_array().into_iter().flatten();
                    let former = |name: &String| {
                        renames.clone().filter(|pair| pair[1] == **name).find_map(|pair| row.get(pair[0].as_str()?))
                    };
                    let value =
                        |name: &String| row.get(name).or(former(name)).unwrap_or(&described["fill"][name]).clone();
                    *row = columns.iter().map(|name| (name.clone(), value(name))).collect();
                }
            }
            let notice = header(&record, "hw-table").map_or(Value::Null, |text| json(Some(text.as_bytes())));
            for range in notice["removed"].as_array().into_iter().flatten().map(|conditions| &conditions[0]) {
                let [from, to] = ["from", "to"].map(|bound| range[bound].as_i64().expect("a bound"));
                rows.retain(|key, _| !(from..to).contains(key));
            }
            if event["op"] == "t" {
                rows.clear();
                snapshots += usize::from(event["source"]["snapshot"] == "true");
                continue;
            }
            let key = |row: &Value| row[&columns[0]].as_i64();
            let old = rows.remove(&key(&event["before"]).or(key(&event["after"])).expect("a key"));
            if let Some(after) = event["after"].as_object().filter(|_| old.is_some() || event["unchanged"].is_null()) {
                let mut row = old.unwrap_or(json!({}));
                row.as_object_mut().expect("an object").extend(after.clone());
                rows.insert(key(&row).expect("a key"), row);
            }
        }
        let expected =
            self.sql(&format!("SELECT coalesce(json_agg(t), '[]') FROM (SELECT * FROM {name} ORDER BY 1) t"));
        let (copy, expected) = (Value::from_iter(rows.into_values()), json(Some(expected.as_bytes())));
        assert!(copy == expected, "{name}: the copy has {:.300}, not {:.300}", copy.to_string(), expected.to_string());
        snapshots
    }

    /// Wraps a source so that `action` runs once between two polls, when the topic has grown by more than ten records.
    fn midway<F>(&self, source: PostgresSource, action: F) -> Midway<F> {
        let moment = Moment::TopicBeyond(self.end_offset() + 10);
        Midway { source, moment, pending: Some((self.clone(), action)) }
    }

    /// Wraps a source so that `action` runs once, directly after a checkpoint that has more than ten rows of a snapshot. An
    /// interruption at another moment would repeat the rows since the last checkpoint.
    fn at_snapshot_checkpoint<F>(&self, source: PostgresSource, action: F) -> Midway<F> {
        Midway { source, moment: Moment::Checkpoint { is_reached: false }, pending: Some((self.clone(), action)) }
    }

    fn end_offset(&self) -> u64 {
        self.broker.topic("shop").open().map_or(0, |topic| topic.offsets(0).expect("partition 0").end)
    }
}

fn json(bytes: Option<&[u8]>) -> Value {
    serde_json::from_slice(bytes.expect("not null")).expect("JSON")
}

/// Blocks until the running pipeline reports a problem that contains `expected`.
#[track_caller]
fn await_problem(pipeline: &Pipeline, expected: &str) {
    until(expected, || pipeline.status().error.is_some_and(|error| error.contains(expected)));
    assert_eq!(pipeline.status().state, PipelineState::Running);
}

fn interrupt(_: &Shop) -> Result<(), ConnectorError> {
    Err(ConnectorError::retry("interrupted"))
}

enum Moment {
    TopicBeyond(u64),
    Checkpoint { is_reached: bool },
}

impl Moment {
    fn has_come(&self, shop: &Shop) -> bool {
        let has_rows = || shop.broker.pipelines()[0].snapshot.as_ref().is_some_and(|progress| progress.rows > 10);
        match *self {
            Self::TopicBeyond(offset) => shop.end_offset() > offset,
            Self::Checkpoint { is_reached } => is_reached && has_rows(),
        }
    }
}

struct Midway<F> {
    source: PostgresSource,
    moment: Moment,
    /// Dropped after the action. The shop holds the broker that runs this source, so neither it nor its server would end.
    pending: Option<(Shop, F)>,
}

impl<F: FnOnce(&Shop) -> Result<(), ConnectorError> + Send> Source for Midway<F> {
    fn connector(&self) -> &'static str {
        self.source.connector()
    }

    fn open(&mut self, context: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        self.source.open(context, from)
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        if let Some((shop, action)) = self.pending.take_if(|(shop, _)| self.moment.has_come(shop)) {
            action(&shop)?;
        }
        let checkpoint = self.source.poll(out, wait)?;
        if let Moment::Checkpoint { is_reached } = &mut self.moment {
            *is_reached = checkpoint.is_some();
        }
        Ok(checkpoint)
    }

    fn is_behind(&self) -> bool {
        self.source.is_behind()
    }

    fn confirm(&mut self, durable: &Checkpoint) -> Result<(), ConnectorError> {
        self.source.confirm(durable)
    }

    fn close(&mut self) {
        self.source.close();
    }
}

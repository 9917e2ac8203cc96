//! The SQLite sink and source, on real database files.

mod sink;
mod outbox;
mod capture;
mod replace;
mod recovery;

use std::path::{Path, PathBuf};

use headwater::Broker;
use headwater::connect::{Pipeline, PipelineState};
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use tempfile::TempDir;

use crate::support::{LONG, until};

/// A broker, and a directory for databases.
struct Site {
    broker: Broker,
    dir: TempDir,
}

impl Site {
    fn new() -> Self {
        let broker = Broker::in_memory().expect("a broker");
        broker.topic("in").create().expect("a topic");
        Self { broker, dir: tempfile::tempdir().expect("a directory") }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Opens or creates a database, and runs `sql` in it.
    fn database(&self, name: &str, sql: &str) -> Connection {
        let database = connect(&self.path(name));
        run(&database, sql);
        database
    }
}

fn connect(path: &Path) -> Connection {
    let database = Connection::open(path).expect("opened");
    database.busy_timeout(LONG).expect("set");
    run(&database, "PRAGMA synchronous = OFF");
    database
}

#[track_caller]
fn run(database: &Connection, sql: &str) {
    database.execute_batch(sql).expect(sql);
}

/// Returns the rows of a query, in a form that shows each value's type and all its bits.
#[track_caller]
fn query(database: &Connection, sql: &str) -> Vec<String> {
    let show = |value: ValueRef<'_>| match value {
        ValueRef::Null => "NULL".into(),
        ValueRef::Integer(integer) => integer.to_string(),
        ValueRef::Real(real) => format!("{real:?}"),
        ValueRef::Text(text) => {
            str::from_utf8(text).map_or_else(|_| format!("text{text:?}"), |text| format!("'{text}'"))
        }
        ValueRef::Blob(blob) => format!("{blob:?}"),
    };
    let mut statement = database.prepare(sql).expect(sql);
    let width = statement.column_count();
    let rows = statement.query_map([], |row| (0..width).map(|at| row.get_ref(at).map(show)).collect());
    rows.expect(sql).map(|row: Result<Vec<_>, _>| row.expect(sql).join(" ")).collect()
}

#[track_caller]
fn catch_up(pipeline: &Pipeline) {
    pipeline.wait_until_caught_up(LONG).expect("caught up");
}

#[track_caller]
fn finish(pipeline: Pipeline) {
    catch_up(&pipeline);
    pipeline.stop(LONG).expect("stopped");
}

/// Blocks until the pipeline is retrying with an error that contains `text`.
#[track_caller]
fn until_retrying(pipeline: &Pipeline, text: &str) {
    until(text, || {
        let status = pipeline.status();
        assert_ne!(status.state, PipelineState::Failed, "{:?}", status.error);
        status.error.is_some_and(|error| error.contains(text))
    });
}

#[track_caller]
fn assert_contains(text: impl ToString, part: &str) {
    assert!(text.to_string().contains(part), "{:?} does not contain {part:?}", text.to_string());
}

//! The PostgreSQL source beside Debezium's engine. Both turn the same WAL into JSON events in a file.
//!
//! The source's time includes connecting, and ends when all events are fsynced. Debezium's starts with its first batch
//! and has no fsync. Its JVM runs all rounds, after one that is not counted. `DEBEZIUM_ROWS` sets the size of the tables.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::capture::{NARROW, TYPICAL, changes, copy_slot, fill, measure};
use crate::postgres_server::Server;
use crate::rounds::{compare, setting};

const JVM_OPTIONS: [&str; 3] = ["-XX:+UseParallelGC", "-Xms2g", "-Xmx2g"];
/// Larger batches, less waiting, and no optional work for each event.
const TUNING: [&str; 5] = [
    "max.batch.size=8192",
    "max.queue.size=32768",
    "poll.interval.ms=5",
    "extended.headers.enabled=false",
    "statistics.metrics.enabled=false",
];

pub(crate) fn run() {
    let Ok(classpath) = std::env::var("DEBEZIUM_CLASSPATH") else {
        return eprintln!("skipping Debezium: DEBEZIUM_CLASSPATH is not set; run `tests/connect/run bench`");
    };
    let (server, rows) = (Server::start(), setting("DEBEZIUM_ROWS", 300_000));
    let directory = tempfile::tempdir().expect("a directory");
    for (shape @ (table, ..), rows, batch) in [(NARROW, rows, 1000), (TYPICAL, rows / 5, 1000), (NARROW, rows / 5, 1)] {
        let case = format!("Capture, {table}, {batch} per transaction: Debezium");
        if std::env::var("CASE").is_ok_and(|word| !case.contains(&word)) {
            continue;
        }
        fill(&server, shape, rows, batch);
        let mut engine = Engine::start(&classpath, &server, &directory.path().join("events"));
        let mut peer = || {
            copy_slot(&server);
            engine.capture(rows)
        };
        peer();
        compare(&case, 10.0, rows, || measure(changes(&server, table), rows).time, peer);
    }
}

/// A JVM that runs `Capture.java` on the slot `round`.
struct Engine(Child);

impl Engine {
    fn start(classpath: &str, server: &Server, output: &Path) -> Self {
        let mut java = Command::new("java");
        java.args(JVM_OPTIONS).args(["-cp", classpath]);
        java.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/connect/debezium/Capture.java")).arg(output).args(TUNING);
        java.args(["database.hostname=127.0.0.1", "database.user=postgres", "database.dbname=postgres"]);
        java.arg(format!("database.port={}", server.port()));
        java.args(["slot.name=round", "publication.name=bench", "snapshot.mode=no_data"]);
        Self(java.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("Java starts"))
    }

    /// Captures `events` events, and returns the time that Debezium took.
    fn capture(&mut self, events: u64) -> Duration {
        writeln!(self.0.stdin.as_mut().expect("piped"), "{events}").expect("Debezium is running");
        let mut line = String::new();
        BufReader::new(self.0.stdout.as_mut().expect("piped")).read_line(&mut line).expect("text");
        Duration::from_nanos(line.trim().parse().expect("Debezium prints its time"))
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

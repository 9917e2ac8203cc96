//! The PostgreSQL source beside PostgreSQL's own tools, which copy the same data to a file without decoding it.
//!
//! The source's time includes connecting, and ends when all events are fsynced. `ROWS` sets the size of the tables, and
//! `TRANSACTION_ROWS` that of the transaction whose memory is measured.

use std::io::Write;
use std::process::Command;
use std::time::{Duration, Instant};

use headwater::Broker;
use headwater::connect::PipelineState;
use headwater::connect::postgres::{PostgresConfig, PostgresSource, Snapshot};

use crate::postgres_server::{Server, bin};
use crate::rounds::{compare, setting};

/// The name, the columns, and the values of row `n`.
pub(crate) type Shape = (&'static str, &'static str, &'static str);

pub(crate) const NARROW: Shape =
    ("narrow", "id bigint PRIMARY KEY, amount int, name text", "n, n % 1000, 'customer ' || n");
pub(crate) const TYPICAL: Shape = (
    "typical",
    "id bigint PRIMARY KEY, customer bigint, store int, quantity smallint, price numeric(10,2), tax numeric(10,2),
     weight float8, is_paid boolean, is_gift boolean, created timestamptz, updated timestamptz, due date, token uuid,
     status varchar(16), email text, street text, city text, note text, details jsonb, tags text[]",
    "n, n * 7, n % 500, n % 9, n % 9999 / 7.0, n % 999 / 7.0, n / 3.0, n % 2 = 0, false, now() - n * interval '1 s', now(),
     current_date + n % 90, md5(n::text)::uuid, 'shipped', 'user' || n || '@example.com', n % 999 || ' Long Street',
     'Springfield', CASE WHEN n % 3 = 0 THEN 'Please leave the parcel at the back door.' END,
     jsonb_build_object('channel', 'web', 'visits', n % 50), ARRAY['new', 'sale']",
);

pub(crate) fn run() {
    let (server, rows) = (Server::start(), setting("ROWS", 1_000_000));
    let is_selected = |case: &str| std::env::var("CASE").map_or(true, |word| case.contains(&word));

    // This comes first, because the allocator keeps memory from earlier cases.
    if is_selected("memory") {
        let rows = setting("TRANSACTION_ROWS", 2_000_000);
        let end = fill(&server, NARROW, rows, rows);
        let peak = measure(changes(&server, "narrow"), rows).peak_kb;
        println!("| Memory for one transaction of {rows} rows ({end} of WAL) | {} MB | | | 100 MB |", peak / 1000);
    }
    for (shape @ (table, ..), rows, batch) in [(NARROW, rows, 1000), (TYPICAL, rows / 2, 1000), (NARROW, rows / 5, 1)] {
        let capture = format!("Capture, {table}, {batch} per transaction: `pg_recvlogical`");
        let snapshot = format!("Snapshot, {table}: `COPY … TO STDOUT`");
        let has_snapshot = batch > 1 && is_selected(&snapshot);
        if !is_selected(&capture) && !has_snapshot {
            continue;
        }
        fill(&server, shape, rows, batch);
        let end = server.sql("postgres", "SELECT pg_current_wal_flush_lsn()");
        if is_selected(&capture) {
            compare(&capture, 1.0, rows, || measure(changes(&server, table), rows).time, || receive(&server, &end));
        }
        if has_snapshot {
            server.sql("postgres", &format!("VACUUM ANALYZE {table}"));
            let peer = || {
                time_to_file(
                    bin("psql").args(["-X", "-d", &server.url("postgres"), "-c", &format!("COPY {table} TO STDOUT")]),
                    "-o",
                )
            };
            let bytes = std::cell::Cell::new(0);
            let ours = || {
                drop_slot(&server, "round");
                let measured = measure(source(&server, table), rows + 1);
                bytes.set(measured.bytes);
                measured.time
            };
            compare(&snapshot, 0.7, rows, ours, peer);
            compare(&format!("Snapshot, {table}: writing its keys and values, with one fsync"), "", rows, ours, || {
                write_file(bytes.get())
            });
        }
    }
    let capture = "Capture, 1,000 narrow tables, 100 per transaction: `pg_recvlogical`";
    if is_selected(capture) {
        let (rows, end) = fill_many(&server, rows / 100);
        compare(capture, 1.0, rows, || measure(changes(&server, "many.*"), rows).time, || receive(&server, &end));
    }
}

/// Reads the slot's changes up to `end` with `pg_recvlogical`.
fn receive(server: &Server, end: &str) -> Duration {
    copy_slot(server);
    let mut command = bin("pg_recvlogical");
    command.args(["-d", &server.url("postgres"), "--start", "--no-loop", "-S", "round", "-E", end]);
    time_to_file(command.args(["-o", "proto_version=1", "-o", "publication_names=bench"]), "-f")
}

/// Creates 1,000 tables and the slot `start`, and then runs transactions that each insert 10 rows into 10 of the tables.
/// Returns the number of rows, and the end of the WAL.
fn fill_many(server: &Server, transactions: u64) -> (u64, String) {
    let (sql, (_, columns, values)) = (|sql: &str| server.sql("postgres", sql), NARROW);
    ["start", "round"].into_iter().for_each(|slot| drop_slot(server, slot));
    sql(&format!(
        "DO $$ BEGIN DROP PUBLICATION IF EXISTS bench; CREATE PUBLICATION bench; CREATE SCHEMA many;
         FOR t IN 0..999 LOOP
             EXECUTE format('CREATE TABLE many.t%s ({columns}) WITH (autovacuum_enabled = false)', t);
             EXECUTE format('ALTER PUBLICATION bench ADD TABLE many.t%s', t); COMMIT;
         END LOOP; END $$"
    ));
    sql("SELECT pg_create_logical_replication_slot('start', 'pgoutput')");
    sql(&format!(
        "DO $$ BEGIN FOR step IN 0..{transactions} * 10 - 1 LOOP
             SET LOCAL synchronous_commit = off;
             EXECUTE 'INSERT INTO many.t' || step % 1000 || $q$ SELECT {values} FROM generate_series($1, $1 + 9) n$q$
                 USING step * 10;
             IF step % 10 = 9 THEN COMMIT; END IF;
         END LOOP; END $$"
    ));
    sql("CHECKPOINT");
    (transactions * 100, sql("SELECT pg_current_wal_flush_lsn()"))
}

/// Creates a table and the slot `start`, and then inserts `rows` rows in transactions of `batch`. Returns the WAL's size.
pub(crate) fn fill(server: &Server, (table, columns, values): Shape, rows: u64, batch: u64) -> String {
    let sql = |sql: &str| server.sql("postgres", sql);
    ["start", "round"].into_iter().for_each(|slot| drop_slot(server, slot));
    sql(&format!(
        "DROP PUBLICATION IF EXISTS bench; DROP TABLE IF EXISTS {table};
         CREATE TABLE {table} ({columns}) WITH (autovacuum_enabled = false); CREATE PUBLICATION bench FOR TABLE {table}"
    ));
    let start = sql("SELECT lsn FROM pg_create_logical_replication_slot('start', 'pgoutput')");
    sql(&format!(
        "DO $$ BEGIN FOR low IN 1..{rows} BY {batch} LOOP
             SET LOCAL synchronous_commit = off;
             INSERT INTO {table} SELECT {values} FROM generate_series(low, least(low + {batch} - 1, {rows})) n; COMMIT;
         END LOOP; END $$"
    ));
    sql("CHECKPOINT");
    sql(&format!("SELECT pg_size_pretty(pg_current_wal_lsn() - '{start}')"))
}

fn drop_slot(server: &Server, name: &str) {
    let drop =
        format!("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{name}'");
    // The previous round's server process may still have it.
    assert!((0..1000).any(|_| server.try_sql("postgres", &drop).is_ok()), "the slot {name} stays active");
}

/// Makes the slot `round` a copy of `start`, so that every round reads the same WAL.
pub(crate) fn copy_slot(server: &Server) {
    drop_slot(server, "round");
    server.sql("postgres", "SELECT pg_copy_logical_replication_slot('start', 'round')");
}

fn source(server: &Server, table: &str) -> PostgresSource {
    PostgresSource::new(PostgresConfig::new(server.url("postgres"))).tables([table]).slot("round").publication("bench")
}

pub(crate) fn changes(server: &Server, table: &str) -> PostgresSource {
    copy_slot(server);
    source(server, table).snapshot(Snapshot::Never)
}

/// The cost of one run of a source.
pub(crate) struct Measured {
    pub(crate) time: Duration,
    /// The most anonymous memory of the process.
    peak_kb: u64,
    /// The size of the events' keys and values.
    bytes: u64,
}

/// Stores `events` events on disk.
pub(crate) fn measure(source: PostgresSource, events: u64) -> Measured {
    let directory = tempfile::tempdir().expect("a directory");
    let broker = Broker::open(directory.path()).expect("a broker");
    let (start, mut peak) = (Instant::now(), 0);
    let pipeline = broker.source("bench", source).start().expect("started");
    loop {
        let status = pipeline.status();
        assert!(status.state != PipelineState::Failed && status.errors == 0, "{status:?}");
        // The last flush of a transaction or snapshot has a checkpoint, and so an fsync.
        if status.records >= events && status.snapshot.is_none() {
            return Measured { time: start.elapsed(), peak_kb: peak, bytes: status.bytes };
        }
        peak = peak.max(anonymous_memory().unwrap_or(0));
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Returns the resident size of the heap and the stacks in kB, on Linux.
pub(crate) fn anonymous_memory() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    status.split_once("RssAnon:")?.1.split_whitespace().next()?.parse().ok()
}

/// Runs a program whose `option` names its output file.
fn time_to_file(command: &mut Command, option: &str) -> Duration {
    let directory = tempfile::tempdir().expect("a directory");
    let start = Instant::now();
    assert!(command.arg(option).arg(directory.path().join("output")).status().expect("the program").success());
    start.elapsed()
}

/// Writes at most `bytes` bytes to a new file, and fsyncs it.
fn write_file(bytes: u64) -> Duration {
    let (mut file, block, start) = (tempfile::tempfile().expect("a file"), vec![b'x'; 1 << 20], Instant::now());
    (0..bytes >> 20).try_for_each(|_| file.write_all(&block)).and_then(|()| file.sync_data()).expect("written");
    start.elapsed()
}

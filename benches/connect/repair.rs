//! The cost of repairing the copies of a PostgreSQL table with `REPAIR_ROWS` rows in 20 partitions, and of dropping one of them.
//!
//! The source, a PostgreSQL sink and a SQLite sink run in this process, whose heap and stacks are measured.

use std::time::{Duration, Instant};

use headwater::connect::postgres::{PostgresSink, PostgresSource};
use headwater::connect::sqlite::SqliteSink;
use headwater::{Broker, Start};

use crate::capture::{NARROW, anonymous_memory};
use crate::postgres_server::Server;
use crate::rounds::setting;

const PARTITIONS: u64 = 20;
const PATIENCE: Duration = Duration::from_secs(3600);

pub(crate) fn run() {
    let (server, (table, columns, values)) = (Server::start_with(&["max_wal_size=4GB"]), NARROW);
    let each = setting("REPAIR_ROWS", 10_000_000) / PARTITIONS;
    let (rows, sql) = (each * PARTITIONS, |sql: &str| server.sql("postgres", sql));
    server.create_database("copy");
    sql(&format!("CREATE TABLE {table} ({columns}) PARTITION BY RANGE (id)"));
    for (partition, from, to) in (0..PARTITIONS).map(|n| (n, n * each, (n + 1) * each)) {
        sql(&format!("CREATE TABLE part_{partition} PARTITION OF {table} FOR VALUES FROM ({from}) TO ({to})"));
    }
    sql(&format!("INSERT INTO {table} SELECT {values} FROM generate_series(0, {rows} - 1) n; ANALYZE {table}"));

    let directory = tempfile::tempdir().expect("a directory");
    let broker = Broker::open(directory.path().join("log")).expect("a broker");
    let source = PostgresSource::new(server.url("postgres").into()).tables([table]);
    let source = broker.source("bench", source).start().expect("started");
    let (postgres, sqlite) = (PostgresSink::new(server.url("copy")), SqliteSink::new(directory.path().join("copy")));
    let postgres = broker.sink("postgres", Start::Earliest, postgres).topics(["bench"]).start().expect("started");
    let sqlite = broker.sink("sqlite", Start::Earliest, sqlite).topics(["bench"]).start().expect("started");
    let pipelines = [&source, &postgres, &sqlite];
    let catch_up = || pipelines.iter().for_each(|it| it.wait_until_caught_up(PATIENCE).expect("caught up"));
    catch_up();

    let (start, mut peak) = (Instant::now(), 0);
    server.sql("copy", &format!("DELETE FROM {table} WHERE id = {rows} - 1"));
    source.snapshot(table).expect("requested");
    std::thread::scope(|scope| {
        let repair = scope.spawn(catch_up);
        while !repair.is_finished() {
            peak = peak.max(anonymous_memory().unwrap_or(0));
            std::thread::sleep(Duration::from_millis(2));
        }
    });
    let took = start.elapsed();
    assert_eq!(server.sql("copy", &format!("SELECT count(*) FROM {table}")), rows.to_string());
    println!("| Memory for repairing two copies of {rows} rows (in {took:.0?}) | {} MB | | | 100 MB |", peak / 1000);

    let (records, id) = (source.status().records, server.sql("copy", "SELECT txid_current()"));
    sql("DROP TABLE part_0");
    catch_up();
    let counts = format!("SELECT count(*), count(*) FILTER (WHERE xmin::text::int8 > {id}) FROM {table}");
    let (counts, records) = (server.sql("copy", &counts), source.status().records - records);
    let (left, written) = counts.split_once('|').expect("two columns");
    assert_eq!(left, (rows - each).to_string());
    println!(
        "| Other rows written when one of {PARTITIONS} partitions is dropped ({records} events) | {written} | | | 0 |"
    );
}

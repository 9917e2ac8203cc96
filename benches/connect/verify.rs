//! The memory with which a verifier compares two equal PostgreSQL tables of `VERIFY_ROWS` rows.

use std::time::{Duration, Instant};

use headwater::connect::postgres::{PostgresSink, PostgresSource};
use headwater::connect::verify::{Verdict, Verifier};

use crate::capture::{NARROW, anonymous_memory};
use crate::postgres_server::Server;
use crate::rounds::setting;

pub(crate) fn run() {
    let (server, rows, (table, columns, values)) = (Server::start(), setting("VERIFY_ROWS", 10_000_000), NARROW);
    server.create_database("copy");
    for database in ["postgres", "copy"] {
        let fill = format!("INSERT INTO {table} SELECT {values} FROM generate_series(1, {rows}) n");
        server.sql(database, &format!("CREATE TABLE {table} ({columns}); {fill}; ANALYZE {table}"));
    }
    let source = PostgresSource::new(server.url("postgres").into()).tables([table]);
    let mut verifier = Verifier::new("bench", &source, &PostgresSink::new(server.url("copy")));
    let table = verifier.tables().expect("the tables").remove(0);
    let (start, mut peak) = (Instant::now(), 0);
    let comparison = std::thread::spawn(move || verifier.verify(&table, Duration::from_secs(60)));
    while !comparison.is_finished() {
        peak = peak.max(anonymous_memory().unwrap_or(0));
        std::thread::sleep(Duration::from_millis(2));
    }
    let (report, took) = (comparison.join().expect("a report"), start.elapsed());
    assert_eq!((report.verdict, report.rows), (Verdict::Equal, rows), "{report:?}");
    println!("| Memory for verifying {rows} rows (in {took:.0?}) | {} MB | | | 100 MB |", peak / 1000);
}

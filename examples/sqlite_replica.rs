//! Replicates a SQLite table to another database, exactly once: `cargo run --example sqlite_replica --features sqlite`.
//!
//! One pipeline captures the table's changes into a topic, and another applies them to the copy. The example writes to
//! the table before the pipelines start, while they run and while they are stopped, and then compares the two tables.

#![allow(clippy::print_stdout, reason = "examples print their results")]

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use headwater::connect::Pipeline;
use headwater::connect::sqlite::{SqliteSink, SqliteSource};
use headwater::{Broker, Start};
use rusqlite::Connection;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts both pipelines. They continue where they last stopped.
fn replicate(broker: &Broker, dir: &Path) -> Result<[Pipeline; 2], Box<dyn Error>> {
    broker.topic("shop").open_or_create()?;

    let source = SqliteSource::new(dir.join("shop.sqlite")).tables(["orders"]);
    let capture = broker.source("shop", source).topic("shop").start()?;

    let sink = SqliteSink::new(dir.join("copy.sqlite"));
    let apply = broker.sink("copy", Start::Earliest, sink).topics(["shop"]).start()?;

    Ok([capture, apply])
}

fn orders(database: &Connection) -> rusqlite::Result<Vec<(i64, String, f64)>> {
    database
        .prepare("SELECT id, customer, total FROM orders ORDER BY id")?
        .query_map([], |row| row.try_into())?
        .collect()
}

fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let shop = Connection::open(dir.path().join("shop.sqlite"))?;
    shop.execute_batch(
        "PRAGMA journal_mode = WAL;
         CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, total REAL);
         INSERT INTO orders VALUES (1, 'Ada', 19.9), (2, 'Grace', 5.25), (3, 'Edsger', 120);",
    )?;
    let broker = Broker::open(dir.path().join("log"))?;

    // The first start copies the rows that exist. From then on, triggers record each change.
    let pipelines = replicate(&broker, dir.path())?;
    pipelines[0].wait_until_caught_up(TIMEOUT)?;
    shop.execute_batch("UPDATE orders SET total = 24.9 WHERE id = 1; DELETE FROM orders WHERE id = 2")?;
    pipelines.iter().try_for_each(|pipeline| pipeline.stop(TIMEOUT))?;

    // Changes wait in the database while the pipelines are stopped.
    shop.execute_batch("INSERT INTO orders VALUES (4, 'Barbara', 42); UPDATE orders SET id = 5 WHERE id = 3")?;
    replicate(&broker, dir.path())?.iter().try_for_each(|pipeline| pipeline.wait_until_caught_up(TIMEOUT))?;

    let copy = orders(&Connection::open(dir.path().join("copy.sqlite"))?)?;
    assert_eq!(copy, orders(&shop)?);
    println!("The copy has the same {} rows as the source:", copy.len());
    for (id, customer, total) in copy {
        println!("{id:>3}  {customer:<8} {total:>7.2}");
    }
    Ok(())
}

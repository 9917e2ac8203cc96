//! The PostgreSQL sink beside `psql`, which writes the same rows to the same table. `ROWS` sets their number.
//!
//! The records are in the log before the clock starts, as the peer's rows are in a file. Both times include connecting.

use std::io::{BufWriter, Write};
use std::time::{Duration, Instant};

use headwater::connect::CONTINUES_HEADER;
use headwater::connect::postgres::PostgresSink;
use headwater::{Broker, Record, Start};

use crate::postgres_server::Server;
use crate::rounds::{compare, setting};

const COLUMNS: &str = "customer integer, total numeric(10,2), paid boolean, placed timestamptz, note text";
const HEADER: &str = r#"{"key":["id"],"columns":[["id","bigint"],["customer","integer"],["total","numeric(10,2)"],["paid","boolean"],["placed","timestamp with time zone"],["note","text"]]}"#;

/// The number of streamed changes in a source transaction.
const TRANSACTION_ROWS: u64 = 100;

/// Returns the values of a row other than its ID.
fn row(id: u64) -> (u64, String, bool, String, String) {
    let (total, placed) =
        (format!("{}.{:02}", id % 9973, id % 100), format!("2024-02-29T12:{:02}:{:02}Z", id / 60 % 60, id % 60));
    (id % 10_007, total, id.is_multiple_of(2), placed, format!("order {id}, to be left at the door"))
}

fn json(id: u64) -> String {
    let (customer, total, paid, placed, note) = row(id);
    format!(
        r#"{{"id":{id},"customer":{customer},"total":"{total}","paid":{paid},"placed":"{placed}","note":"{note}"}}"#
    )
}

struct Bench {
    server: Server,
    broker: Broker,
    directory: tempfile::TempDir,
}

impl Bench {
    /// Fills the topic `op` with change events as the PostgreSQL source writes them, or `plain` with plain records.
    fn fill(&self, op: &str, rows: u64) {
        let mut producer = self.broker.topic(op).create().and_then(|topic| topic.producer()).expect("a producer");
        for id in 0..rows {
            let (key, after, is_snapshot) = (format!(r#"{{"id":{id}}}"#), json(id), op == "r");
            let event = format!(
                r#"{{"before":null,"after":{after},"source":{{"connector":"postgresql","name":"shop","ts_ms":1709208000000,"snapshot":"{is_snapshot}","db":"shop","schema":"public","table":"orders","txId":735,"lsn":24023128}},"op":"{op}","ts_ms":1709208000000}}"#
            );
            let mut record = if op == "plain" { Record::new(&after) } else { Record::new(&event).key(&key) };
            if op != "plain" && (!is_snapshot || id.is_multiple_of(1024)) {
                record = record.header("hw-columns", HEADER);
            }
            if matches!(op, "c" | "u") && !(id + 1).is_multiple_of(TRANSACTION_ROWS) && id + 1 < rows {
                record = record.header(CONTINUES_HEADER, "");
            }
            drop(producer.produce_nowait(record).expect("sent"));
        }
        producer.flush().expect("flushed");
    }

    /// Fills the topic `keyless` with updates of a table without a key, whose rows have only their IDs so far.
    fn fill_keyless(&self, rows: u64) {
        let mut producer = self.broker.topic("keyless").create().and_then(|it| it.producer()).expect("a producer");
        let header = HEADER.replace(r#""key":["id"]"#, r#""key":[],"keyless":true"#);
        for id in 0..rows {
            let event = format!(
                r#"{{"before":{{"id":{id},"customer":null,"total":null,"paid":null,"placed":null,"note":null}},"after":{},"source":{{"connector":"postgresql","name":"shop","db":"shop","schema":"public","table":"orders"}},"op":"u"}}"#,
                json(id)
            );
            drop(producer.produce_nowait(Record::new(&event).key("{}").header("hw-columns", &header)).expect("sent"));
        }
        producer.flush().expect("flushed");
    }

    /// Writes a file with a line for each row, and returns its path.
    fn write_file(&self, name: &str, rows: u64, line: impl Fn(u64) -> String) -> String {
        let path = self.directory.path().join(name);
        let mut file = BufWriter::new(std::fs::File::create(&path).expect("created"));
        (0..rows).try_for_each(|id| writeln!(file, "{}", line(id))).and_then(|()| file.flush()).expect("written");
        path.display().to_string()
    }

    /// Creates the table anew with `setup`, and measures `write`, which must leave `rows` rows.
    fn measure(&self, setup: &str, rows: u64, write: impl FnOnce()) -> Duration {
        self.server
            .sql("postgres", &format!("DROP TABLE IF EXISTS orders, headwater_offsets, headwater_tables; {setup}"));
        self.server.sql("postgres", "CHECKPOINT");
        let start = Instant::now();
        write();
        let took = start.elapsed();
        assert_eq!(self.server.sql("postgres", "SELECT count(note) FROM orders"), rows.to_string());
        took
    }

    /// Compares the delivery of `topic` with `psql` and its `arguments`.
    fn compare(&self, case: &str, target: f64, topic: &str, setup: &str, rows: u64, arguments: &[&str]) {
        let url = self.server.url("postgres");
        let mut round = 0;
        let ours = || {
            round += 1;
            let sink =
                if topic == "plain" { PostgresSink::new(&*url).append_to("orders") } else { PostgresSink::new(&*url) };
            let builder = self.broker.sink(&format!("{topic}-{round}"), Start::Earliest, sink).topics([topic]);
            let mut pipeline = None;
            let took = self.measure(setup, rows, || {
                let pipeline = pipeline.insert(builder.start().expect("started"));
                pipeline.wait_until_caught_up(Duration::from_secs(600)).expect("delivered");
            });
            pipeline.into_iter().for_each(|pipeline| pipeline.stop(Duration::from_secs(60)).expect("stopped"));
            took
        };
        let mut psql = self.server.psql("postgres");
        psql.args(["-h", "127.0.0.1"]).args(arguments);
        let peer = || self.measure(setup, rows, || assert!(psql.status().expect("psql runs").success()));
        compare(case, target, rows, ours, peer);
    }
}

pub(crate) fn run() {
    let rows = setting("ROWS", 1_000_000);
    let directory = tempfile::tempdir().expect("a directory");
    let broker = Broker::open(directory.path().join("log")).expect("a broker");
    let bench = Bench { server: Server::start_with(&["fsync=on", "max_wal_size=4GB"]), broker, directory };
    let file = bench.write_file("rows", rows, |id| {
        let (customer, total, paid, placed, note) = row(id);
        format!("{id}\t{customer}\t{total}\t{paid}\t{placed}\t{note}")
    });
    let copy = format!("\\copy orders FROM '{file}'");
    let [keyed, heap] = ["PRIMARY KEY", ""].map(|key| format!("CREATE TABLE orders (id bigint {key}, {COLUMNS})"));
    for (case, topic, setup) in [
        ("PostgreSQL sink, snapshot rows, against `COPY … FROM`", "r", &keyed),
        ("PostgreSQL sink, streamed inserts, against `COPY … FROM`", "c", &keyed),
        ("PostgreSQL sink, plain records into a table without an index, against `COPY … FROM`", "plain", &heap),
    ] {
        bench.fill(topic, rows);
        bench.compare(case, 0.5, topic, setup, rows, &["-c", &copy]);
    }

    let rows = rows / 20;
    bench.fill("u", rows);
    let file = bench.write_file("updates", rows, |id| {
        let (customer, total, paid, placed, note) = row(id);
        format!("UPDATE orders SET customer = {customer}, total = {total}, paid = {paid}, placed = '{placed}', note = '{note}' WHERE id = {id};")
    });
    let setup = format!("{keyed}; INSERT INTO orders SELECT generate_series(0, {rows} - 1)");
    let case = "PostgreSQL sink, updates, against `UPDATE` statements in one transaction";
    bench.compare(case, 1.0, "u", &setup, rows, &["--single-transaction", "-f", &file]);

    bench.fill_keyless(rows);
    let setup = setup.replace("PRIMARY KEY", "UNIQUE");
    let case = "PostgreSQL sink, updates without a key but with a unique index, against `UPDATE` statements";
    bench.compare(case, 1.0, "keyless", &setup, rows, &["--single-transaction", "-f", &file]);
}

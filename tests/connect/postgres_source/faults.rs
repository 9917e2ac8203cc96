//! The faults that users of other change capture tools report, and bad days of the server.

use std::io::Write;
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::time::Duration;

use headwater::connect::postgres::{PostgresConfig, PostgresSource};
use headwater::connect::{CONTINUES_HEADER, ConnectorError, Pipeline, PipelineState, Source};
use headwater::{Broker, Retention};
use serde_json::json;

use super::{ITEMS, Shop, await_problem, interrupt};
use crate::postgres_server::Server;
use crate::support::{LONG, header, records, until};

const OTHER: &str = "CREATE TABLE other AS SELECT generate_series(1, 10000) AS n";

/// The captured tables are idle while others are written, and the slot keeps ever more WAL.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn slot_advances_while_captured_tables_are_idle() {
    let shop = Shop::new(ITEMS);
    let pipeline = shop.start(shop.source(&["items"]));
    shop.sql(OTHER);
    let end = shop.sql("SELECT pg_current_wal_lsn()");
    shop.until_true(&format!("SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots"));
    assert!(pipeline.status().retained_bytes.is_some_and(|bytes| bytes > 0));
    // The confirmed LSN is in the checkpoint, or the restart would report a gap.
    pipeline.stop(LONG).unwrap();
    shop.sql("INSERT INTO items VALUES (1)");
    shop.run(shop.source(&["items"]));
    assert_eq!(shop.summary(), ["t items", "c items 1"]);
}

/// More rows than the log of [`with_small_log`] holds.
const FLOOD: &str = "INSERT INTO items SELECT n, repeat('x', 1000) FROM generate_series(1, 60000) n";

fn with_small_log() -> Shop {
    let mut shop = Shop::new(ITEMS);
    shop.broker = Broker::builder().in_memory().disk_budget(24 << 20).open().expect("a broker");
    let topic = shop.broker.topic("shop").segment_bytes(4 << 20).retention(Retention::forever().until_consumed());
    topic.create().expect("created");
    shop
}

/// Starts a pipeline whose log is too small for the transaction that follows, and waits until it is blocked.
fn blocked(timeout_seconds: u64) -> (Shop, Pipeline) {
    let shop = with_small_log();
    let pipeline = shop.start(shop.source(&["items"]).timeout(Duration::from_secs(timeout_seconds)));
    shop.sql(FLOOD);
    until("the log to fill", || shop.end_offset() > 1 && pipeline.status().state == PipelineState::Retrying);
    (shop, pipeline)
}

/// The slot is confirmed before the data is safe, and a crash loses changes.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn slot_keeps_a_transaction_until_all_of_it_is_stored() {
    let (shop, pipeline) = blocked(60);
    let blocked_at = shop.sql("SELECT now()");
    shop.until_true(&format!("SELECT reply_time > '{blocked_at}' FROM pg_stat_replication"));
    let _ = pipeline.stop(LONG);
    shop.until_true("SELECT NOT active FROM pg_replication_slots");
    let pending = "SELECT count(*) FROM pg_logical_slot_peek_binary_changes('headwater_shop', NULL, NULL,
                   'proto_version', '1', 'publication_names', 'headwater_shop') WHERE get_byte(data, 0) = ascii('I')";
    assert_eq!(shop.sql(pending), "60000");
}

/// Rows are skipped after a restart, because their LSNs go backwards between transactions and repeat within a `COPY`.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn restart_inside_a_transaction_neither_skips_nor_repeats() {
    let shop = Shop::new(ITEMS);
    shop.run(shop.source(&["items"]));
    let mut early = shop.server().session("postgres");
    early.sql("BEGIN; INSERT INTO items VALUES (0, 'written first, committed last')");
    let mut copy =
        shop.server().psql("postgres").args(["-c", "COPY items FROM STDIN"]).stdin(Stdio::piped()).spawn().unwrap();
    let rows: String = (1..=40_000).map(|id| format!("{id}\tcopied\n")).collect();
    copy.stdin.take().unwrap().write_all(rows.as_bytes()).unwrap();
    assert!(copy.wait().unwrap().success());
    early.sql("COMMIT");

    let pipeline = shop.start(shop.midway(shop.source(&["items"]), |shop: &Shop| {
        assert!(shop.end_offset() < 40_000, "the transaction is complete already");
        interrupt(shop)
    }));
    assert!(pipeline.status().errors > 0);
    shop.assert_copy_is_exact("items");
    let records = records(&shop.broker, "shop");
    let ends: Vec<_> =
        (0..records.len()).filter(|&index| header(&records[index], CONTINUES_HEADER).is_none()).collect();
    assert_eq!(ends, [0, 40_000, 40_001]);
}

/// An unchanged TOAST value becomes null.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn unchanged_toast_value_is_named_and_left_out() {
    let shop = Shop::new(
        "CREATE TABLE docs (id text PRIMARY KEY, n int, body text);
         ALTER TABLE docs ALTER body SET STORAGE EXTERNAL, ALTER id SET STORAGE EXTERNAL;
         INSERT INTO docs VALUES ('a', 0, repeat('x', 9000))",
    );
    let pipeline = shop.start(shop.source(&["docs"]));
    shop.sql("UPDATE docs SET n = 1; UPDATE docs SET id = repeat('k', 2500); UPDATE docs SET n = 2");
    shop.sql("ALTER TABLE docs REPLICA IDENTITY FULL; UPDATE docs SET n = 3");
    pipeline.wait_until_caught_up(LONG).unwrap();
    let (id, body) = ("k".repeat(2500), "x".repeat(9000));
    let parts = |event: &serde_json::Value| json!([event["before"], event["after"], event["unchanged"]]);
    assert_eq!(
        Vec::from_iter(shop.events()[2..].iter().map(parts)),
        [
            json!([null, {"id": "a", "n": 1}, ["body"]]),
            json!([{"id": "a"}, {"id": id, "n": 1}, ["body"]]),
            json!([null, {"id": id, "n": 2}, ["body"]]),
            json!([{"id": id, "n": 2, "body": body}, {"id": id, "n": 3, "body": body}, null]),
        ]
    );
    assert_eq!(shop.summary()[5], format!("u docs \"{id}\""));
}

/// Changes between the snapshot and the start of the stream are lost or repeated.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn snapshot_and_stream_meet_exactly_under_load() {
    let shop = Shop::new(&format!("{ITEMS}; CREATE TABLE later (LIKE items INCLUDING ALL); CREATE TABLE done ()"));
    let load = "DO $$ BEGIN FOR n IN 1..1000000 LOOP
                    EXIT WHEN EXISTS (SELECT FROM done);
                    INSERT INTO items VALUES (n); INSERT INTO later VALUES (n); DELETE FROM items WHERE id = n / 2;
                    COMMIT; PERFORM pg_sleep(0.001);
                END LOOP; END $$";
    let mut load = shop.server().psql("postgres").args(["-c", load]).spawn().unwrap();
    shop.until_true("SELECT count(*) > 10 FROM items");
    for tables in [&["items"][..], &["items", "later"]] {
        let pipeline = shop.spawn(shop.source(tables));
        let streamed = format!("c {}", tables[tables.len() - 1]);
        until("a change", || shop.summary().iter().any(|event| event.starts_with(&streamed)));
        pipeline.stop(LONG).unwrap();
    }
    shop.sql("INSERT INTO done DEFAULT VALUES");
    assert!(load.wait().unwrap().success());
    shop.run(shop.source(&["items", "later"]));
    shop.assert_copy_is_exact("items");
    shop.assert_copy_is_equal("public.later");
    assert_eq!(shop.summary().iter().filter(|event| event.starts_with('t')).count(), 2);
}

/// The slot was lost or advanced, and the server skips ahead without an error.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn advanced_or_lost_slot_stops_the_pipeline() {
    let shop = Shop::new(ITEMS);
    shop.run(shop.source(&["items"]));
    shop.sql("INSERT INTO items VALUES (1)");
    shop.sql("SELECT pg_replication_slot_advance('headwater_shop', pg_current_wal_lsn())");
    shop.assert_refused(shop.source(&["items"]), "the slot was advanced");
    shop.sql("SELECT pg_drop_replication_slot('headwater_shop')");
    shop.assert_refused(shop.source(&["items"]), "no longer exists");
    shop.sql("SELECT pg_create_logical_replication_slot('headwater_shop', 'pgoutput')");
    shop.assert_refused(shop.source(&["items"]), "reset the pipeline");

    shop.broker.source("shop", shop.source(&["items"])).drop_pipeline().unwrap();
    shop.run(shop.source(&["items"]));
    assert_eq!(shop.summary(), ["t items", "t items", "r items 1"]);
}

/// A huge transaction is buffered in memory, and backpressure starves the keepalives.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn connection_survives_a_full_log_inside_a_huge_transaction() {
    let (shop, pipeline) = blocked(8);
    let (process, blocked_at) = (shop.sql("SELECT active_pid FROM pg_replication_slots"), shop.sql("SELECT now()"));
    let retained = pipeline.status().retained_bytes;
    shop.sql(OTHER);
    until("the slot's size to grow", || pipeline.status().retained_bytes > retained);
    shop.until_true(&format!("SELECT reply_time > '{blocked_at}'::timestamptz + '9 s' FROM pg_stat_replication"));

    shop.broker.topic("shop").open().unwrap().alter(|config| config.retention = Retention::bytes(4 << 20)).unwrap();
    until("the rest of the transaction", || shop.broker.housekeep().is_ok() && shop.end_offset() == 60_001);
    assert_eq!(shop.sql("SELECT active_pid FROM pg_replication_slots"), process);
}

/// Publishing a table without a key makes the application's updates fail.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_without_a_key_is_never_published() {
    let shop = Shop::new(&format!(
        "{ITEMS}; CREATE TABLE heir () INHERITS (items); INSERT INTO heir VALUES (1);
         CREATE TABLE bare (id int); CREATE TABLE deferred (id int PRIMARY KEY DEFERRABLE);
         CREATE TABLE nameless (id int PRIMARY KEY); ALTER TABLE nameless REPLICA IDENTITY NOTHING;
         CREATE TABLE parted (id int PRIMARY KEY) PARTITION BY HASH (id);
         CREATE TABLE part PARTITION OF parted FOR VALUES WITH (MODULUS 1, REMAINDER 0);
         ALTER TABLE part REPLICA IDENTITY NOTHING;
         CREATE TABLE growing (id int NOT NULL UNIQUE) PARTITION BY RANGE (id);
         ALTER TABLE growing REPLICA IDENTITY USING INDEX growing_id_key"
    ));
    for table in ["bare", "deferred"] {
        shop.assert_refused(
            shop.source(&["items", table]),
            &format!("public.{table}: it has no key; give it a primary key"),
        );
    }
    shop.assert_refused(shop.source(&["nameless"]), "run ALTER TABLE public.nameless REPLICA IDENTITY DEFAULT");
    shop.assert_refused(shop.source(&["parted"]), "run ALTER TABLE public.part REPLICA IDENTITY DEFAULT");
    shop.assert_refused(shop.source(&["growing"]), "is partitioned, so it needs a primary key");
    assert_eq!(shop.sql("SELECT count(*) FROM pg_publication"), "0");
    await_problem(&shop.start(shop.source(&["items"])), "run ALTER TABLE public.heir REPLICA IDENTITY FULL");
    shop.sql("UPDATE heir SET name = 'still allowed'");
}

/// Added columns vanish, and NaN, infinities and decimals are mangled.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn changes_have_the_columns_of_their_time() {
    let shop = Shop::new(&format!("{ITEMS}; CREATE TYPE mood AS ENUM ('glad')"));
    shop.run(shop.source(&["items"]));
    shop.sql(
        "INSERT INTO items VALUES (1, 'a');
         ALTER TABLE items ADD price numeric(30,10), ADD ratio float8, ADD mood mood;
         INSERT INTO items VALUES (2, 'b', 12345678901234567890.0123456789, 'NaN', 'glad');
         ALTER TABLE items DROP name, DROP mood, ALTER price TYPE text; DROP TYPE mood;
         ALTER TABLE items RENAME ratio TO rate; INSERT INTO items VALUES (3, 'free', '-Infinity')",
    );
    shop.run(shop.source(&["items"]));
    assert_eq!(
        Vec::from_iter(shop.events()[1..4].iter().map(|event| event["after"].clone())),
        [
            json!({"id": 1, "name": "a"}),
            json!({"id": 2, "name": "b", "price": "12345678901234567890.0123456789", "ratio": "NaN", "mood": "glad"}),
            json!({"id": 3, "price": "free", "rate": "-Infinity"}),
        ]
    );
    let described = header(&records(&shop.broker, "shop")[3], "hw-columns").unwrap();
    let columns = r#"{"key":["id"],"columns":[["id","integer"],["price","text"],["rate","double precision"]],"#;
    assert!(described.starts_with(columns) && described.contains(r#""stale":true"#), "{described}");
    shop.assert_copy_is_equal("public.items");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn slot_that_a_crash_takes_back_repeats_nothing() {
    let shop = Shop::new(ITEMS);
    let pipeline = shop.start(shop.source(&["items"]));
    shop.sql("INSERT INTO items VALUES (1)");
    let end = shop.sql("SELECT pg_current_wal_lsn()");
    let is_confirmed = format!("SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots");
    shop.until_true(&is_confirmed);
    shop.server().crash();
    shop.server().start_again();
    shop.sql("INSERT INTO items VALUES (2)");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(shop.summary(), ["t items", "c items 1", "c items 2"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn snapshot_that_is_lost_before_its_import_is_taken_again() {
    let shop = Shop::new(ITEMS);
    shop.sql("INSERT INTO items VALUES (1)");
    let mut session = shop.server().session("postgres");
    // The delay of each login leaves time between the export and the import.
    let url = format!("{}?options=-c%20post_auth_delay%3D1", shop.server().url("postgres"));
    let pipeline = shop.spawn(PostgresSource::new(PostgresConfig::new(url)).tables(["items"]));
    let end_exporter = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                        WHERE backend_type = 'walsender' AND state = 'idle in transaction';";
    until("an exported snapshot", || session.sql(end_exporter).trim() == "t");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(shop.summary(), ["t items", "r items 1"]);
}

/// Poolers and hosted servers report their own outages as `XX000`.
#[test]
fn internal_error_is_retried() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("postgres://user@{}/shop?sslmode=disable", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let (mut stream, fields) = (listener.accept().unwrap().0, b"SFATAL\0VFATAL\0CXX000\0Mno free connection\0\0");
        stream.write_all(&[b"E", &(fields.len() as u32 + 4).to_be_bytes()[..], fields].concat()).unwrap();
        let _ = std::io::copy(&mut stream, &mut std::io::sink());
    });
    let error = PostgresSource::new(PostgresConfig::new(url)).tables(["items"]).check("shop").unwrap_err();
    assert_eq!(error, ConnectorError::retry("PostgreSQL: no free connection (SQLSTATE XX000)"));
    server.join().unwrap();
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn snapshot_that_a_full_log_blocks_gives_way_to_ddl() {
    let shop = with_small_log();
    shop.sql(FLOOD);
    let pipeline = shop.spawn(shop.source(&["items"]));
    until("the log to fill", || shop.end_offset() > 1 && pipeline.status().state == PipelineState::Retrying);
    shop.sql("SET lock_timeout = '60 s'; ALTER TABLE items ADD price int");
}

/// A server that shuts down waits until its replication clients have confirmed all WAL, or are gone.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn fast_shutdown_does_not_wait_for_an_idle_or_blocked_pipeline() {
    let shut_down = |shop: Shop| {
        let stopping = std::thread::spawn(move || shop.server().stop());
        until("the shutdown", || stopping.is_finished());
    };
    let (shop, _pipeline) = blocked(3600);
    shut_down(shop);

    let shop = Shop::new(ITEMS);
    let pipeline = shop.start(shop.source(&["items"]).timeout(Duration::from_secs(3600)));
    shop.sql(OTHER);
    shut_down(shop.clone());
    shop.server().start_again();
    shop.sql("INSERT INTO items VALUES (1)");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(shop.summary(), ["t items", "c items 1"]);
}

/// The frozen server process also keeps the slot active, as after a connection that died without a word.
#[test]
#[cfg(unix)]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn silent_peer_is_detected_and_its_active_slot_is_retried() {
    /// Keeps a process of the test's server stopped.
    struct Frozen(String);
    impl Drop for Frozen {
        fn drop(&mut self) {
            let _ = Command::new("sh").args(["-c", "kill -CONT $0", &self.0]).status();
        }
    }
    let shop = Shop::new(ITEMS);
    let pipeline = shop.start(shop.source(&["items"]).timeout(Duration::from_secs(3)));
    let frozen = Frozen(shop.sql("SELECT active_pid FROM pg_replication_slots"));
    assert!(Command::new("sh").args(["-c", "kill -STOP $0", &frozen.0]).status().unwrap().success());
    until("a retry", || pipeline.status().error.is_some_and(|error| error.contains("in use by the server process")));
    assert_eq!(pipeline.status().state, PipelineState::Retrying);
    drop(frozen);
    shop.sql("INSERT INTO items VALUES (1)");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(shop.summary(), ["t items", "c items 1"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn invalidated_slot_stops_the_pipeline() {
    let shop = Shop::on(Server::start_with(&["max_slot_wal_keep_size=0"]), ITEMS);
    shop.run(shop.source(&["items"]));
    until("the invalidation", || {
        shop.sql("CREATE TABLE filler (); DROP TABLE filler; SELECT pg_switch_wal(); CHECKPOINT");
        shop.sql("SELECT wal_status FROM pg_replication_slots") == "lost"
    });
    shop.assert_refused(shop.source(&["items"]), "raise max_slot_wal_keep_size");
}

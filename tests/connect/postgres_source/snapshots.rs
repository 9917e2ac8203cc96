//! Snapshots: their order, their interruption, and tables that need one later.

use headwater::connect::CONTINUES_HEADER;
use headwater::connect::postgres::Snapshot;

use super::{ITEMS, Shop, await_problem, interrupt};
use crate::postgres_server::{Server, Session};
use crate::support::{LONG, header, records, until};

const FILL: &str = "INSERT INTO items SELECT n, repeat('x', 200) FROM generate_series(1, 30000) n; ANALYZE items";

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn truncations_come_first_in_one_transaction_and_parents_precede_children() {
    let shop = Shop::new(
        "CREATE TABLE customers (id int PRIMARY KEY, boss int REFERENCES customers); INSERT INTO customers VALUES (1);
         CREATE TABLE orders (id int PRIMARY KEY REFERENCES customers); INSERT INTO orders VALUES (1);
         CREATE TABLE lines (id int PRIMARY KEY REFERENCES orders); INSERT INTO lines VALUES (1);
         CREATE TABLE empty (id int PRIMARY KEY)",
    );
    shop.run(shop.source(&["lines", "customers", "orders", "empty", "public.lines"]));
    assert_eq!(
        shop.summary(),
        ["t empty", "t lines", "t orders", "t customers", "r customers 1", "r orders 1", "r lines 1"]
    );
    let continues = records(&shop.broker, "shop").into_iter().map(|record| header(&record, CONTINUES_HEADER).is_some());
    assert_eq!(Vec::from_iter(continues), [true, true, true, false, false, false, false]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn interrupted_first_snapshot_reports_progress_and_resumes() {
    let shop = Shop::new(&format!("{ITEMS}; {FILL}"));
    let pipeline = shop.start(shop.at_snapshot_checkpoint(shop.source(&["items"]), |shop: &Shop| {
        let progress = shop.broker.pipelines()[0].snapshot.clone().unwrap();
        assert_eq!((progress.table.as_str(), progress.estimated_rows), ("public.items", Some(30_000)));
        assert!((10..30_000).contains(&progress.rows), "{progress:?}");
        shop.sql("DELETE FROM items WHERE id < 5; UPDATE items SET name = 'new' WHERE id IN (7, 29000)");
        interrupt(shop)
    }));
    assert_eq!((pipeline.status().snapshot, shop.assert_copy_is_equal("public.items")), (None, 1));
    assert_eq!(shop.summary().iter().filter(|event| *event == "r items 5").count(), 1);
    assert_eq!(shop.sql("SELECT slot_name FROM pg_replication_slots"), "headwater_shop");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn interrupted_first_snapshot_starts_again_without_a_second_slot() {
    let shop = Shop::new(&format!("{ITEMS}; {FILL}"));
    shop.sql(
        "SELECT pg_create_physical_replication_slot('other_' || n)
         FROM generate_series(2, current_setting('max_replication_slots')::int) n",
    );
    shop.run(shop.midway(shop.source(&["items"]), |shop: &Shop| {
        shop.sql("DELETE FROM items WHERE id < 5");
        interrupt(shop)
    }));
    assert_eq!(shop.summary().iter().filter(|event| *event == "t items").count(), 2);
    shop.assert_copy_is_exact("items");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn interrupted_first_snapshot_starts_again_without_its_slot() {
    let shop = Shop::new(&format!("{ITEMS}; {FILL}"));
    shop.run(shop.midway(shop.source(&["items"]), |shop: &Shop| {
        shop.sql("DELETE FROM items WHERE id < 5");
        shop.sql("SELECT pg_drop_replication_slot('headwater_shop')");
        interrupt(shop)
    }));
    shop.assert_copy_is_exact("items");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn added_table_gets_its_snapshot_in_commit_order_even_if_interrupted() {
    let shop = Shop::new(&format!("{ITEMS}; {FILL}; CREATE TABLE first (id int PRIMARY KEY)"));
    shop.run(shop.source(&["first"]));
    shop.sql("INSERT INTO first VALUES (1)");
    shop.run(shop.at_snapshot_checkpoint(shop.source(&["first", "items"]), |shop: &Shop| {
        shop.sql("INSERT INTO first VALUES (2); DELETE FROM items WHERE id % 100 = 0");
        interrupt(shop)
    }));
    let summary = shop.summary();
    assert_eq!(summary[..4], ["t first", "c first 1", "t items", "r items 1"]);
    assert_eq!(shop.assert_copy_is_equal("public.items"), 1);
    let rows = summary.iter().filter(|event| event.starts_with("r items")).count();
    assert!(rows <= 30_000, "the snapshot has read {rows} rows, so it has not resumed");
    assert_eq!(shop.sql("SELECT slot_name FROM pg_replication_slots"), "headwater_shop");

    // A table that leaves and returns has missed changes.
    shop.run(shop.source(&["items"]));
    assert_eq!(shop.sql("SELECT tablename FROM pg_publication_tables"), "items");
    shop.sql("DELETE FROM first WHERE id = 1");
    shop.run(shop.source(&["first", "items"]));
    assert_eq!(shop.summary()[summary.len()..], ["t first", "r first 2"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_that_is_replaced_or_unpublished_while_running_gets_a_new_snapshot() {
    let shop = Shop::new(ITEMS);
    let pipeline = shop.start(shop.source(&["items"]));
    shop.sql(&format!("ALTER TABLE items RENAME TO old; {ITEMS}; INSERT INTO items VALUES (1)"));
    until("the new table", || shop.summary() == ["t items", "t items", "r items 1"]);
    shop.sql("ALTER PUBLICATION headwater_shop DROP TABLE items; INSERT INTO items VALUES (2)");
    until("the missed row", || shop.summary()[3..] == ["t items", "r items 1", "r items 2"]);
    shop.sql("DROP TABLE items");
    await_problem(&pipeline, "public.items does not exist");
    shop.sql(&format!("{ITEMS}; INSERT INTO items VALUES (3)"));
    until("the third table", || shop.summary()[6..] == ["t items", "r items 3"]);
    until("the problem to end", || pipeline.status().error.is_none());
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn without_a_snapshot_only_changes_arrive_and_a_gap_is_refused() {
    let shop = Shop::new(&format!("{ITEMS}; INSERT INTO items VALUES (1)"));
    let source = || shop.source(&["items"]).snapshot(Snapshot::Never);
    shop.run(source());
    shop.sql("INSERT INTO items VALUES (2)");
    shop.run(source());
    assert_eq!(shop.summary(), ["c items 2"]);
    shop.sql("ALTER PUBLICATION headwater_shop DROP TABLE items");
    shop.assert_refused(source(), "changes of public.items are missing");
}

/// Opens a transaction, which a new slot must wait for. Returns its session, and a query that tells whether a slot does.
fn open_transaction(shop: &Shop) -> (Session, String) {
    let mut session = shop.server().session("postgres");
    session.sql("BEGIN");
    let xid = session.sql("SELECT txid_current()");
    (session, format!("SELECT count(*) = 1 FROM pg_locks WHERE transactionid = '{xid}' AND NOT granted"))
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn slot_that_was_created_just_before_a_kill_is_recognised() {
    let shop = Shop::new(&format!("{ITEMS}; INSERT INTO items VALUES (1)"));
    let (mut writer, is_awaited) = open_transaction(&shop);
    let pipeline = shop.spawn(shop.source(&["items"]));
    shop.until_true(&is_awaited);
    pipeline.stop(LONG).unwrap();
    shop.until_true("SELECT count(*) = 0 FROM pg_replication_slots");
    writer.sql("COMMIT");
    // A killed process cancels nothing, so the server would have completed the slot.
    shop.sql("SELECT pg_create_logical_replication_slot('headwater_shop', 'pgoutput')");
    shop.run(shop.source(&["items"]));
    assert_eq!(shop.summary(), ["t items", "r items 1"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn snapshot_has_a_column_that_was_added_while_the_slot_waited() {
    let shop = Shop::new(&format!("{ITEMS}; INSERT INTO items VALUES (1)"));
    let (mut writer, is_awaited) = open_transaction(&shop);
    let pipeline = shop.spawn(shop.source(&["items"]));
    shop.until_true(&is_awaited);
    writer.sql("ALTER TABLE items ADD price int DEFAULT 7; COMMIT");
    pipeline.wait_until_caught_up(LONG).unwrap();
    shop.assert_copy_is_exact("items");
}

/// To a snapshot from before `ALTER TABLE`, a rewritten table looks empty.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_that_is_rewritten_as_the_snapshot_begins_loses_no_rows() {
    let shop = Shop::new(&format!("{ITEMS}; INSERT INTO items VALUES (1)"));
    let (mut writer, mut is_awaited) = open_transaction(&shop);
    let pipeline = shop.spawn(shop.source(&["items"]));
    // A new slot waits for two generations of transactions. The third commits after its snapshot.
    for generation in 2..=3 {
        shop.until_true(&is_awaited);
        let mut previous = writer;
        (writer, is_awaited) = open_transaction(&shop);
        if generation == 3 {
            writer.sql("ALTER TABLE items ALTER id TYPE bigint");
        }
        previous.sql("COMMIT");
    }
    shop.until_true("SELECT count(*) = 1 FROM pg_locks WHERE relation = 'items'::regclass AND NOT granted");
    writer.sql("COMMIT");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(shop.summary(), ["t items", "t items", "r items 1"]);
}

/// The key's text needs escapes and conversion, and its collation is not that of its bytes.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn snapshot_in_parts_reads_each_row_of_each_partition_once() {
    let mut shop = Shop::new("CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0");
    shop.database = "latin";
    shop.sql(
        r#"CREATE TABLE t (id int, k text COLLATE "und-x-icu", PRIMARY KEY (k, id)) PARTITION BY HASH (id);
           CREATE TABLE t0 PARTITION OF t FOR VALUES WITH (MODULUS 2, REMAINDER 0);
           CREATE TABLE t1 PARTITION OF t FOR VALUES WITH (MODULUS 2, REMAINDER 1);
           INSERT INTO t SELECT n, chr(40 + n % 200) || E'\t\\''\n' FROM generate_series(1, 3000) n"#,
    );
    let pipeline = shop.start(shop.source(&["t"]));
    pipeline.snapshot("t").unwrap();
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!((shop.assert_copy_is_equal("public.t"), shop.end_offset()), (2, 2 * 3001));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn changes_pass_between_the_parts_of_a_snapshot() {
    let shop = Shop::new(&format!(
        "{ITEMS}; ALTER TABLE items ALTER name SET STORAGE EXTERNAL; {FILL}; CREATE TABLE first (id int PRIMARY KEY);
         UPDATE items SET name = repeat('y', 9000) WHERE id > 29990"
    ));
    shop.run(shop.source(&["first"]));
    shop.run(shop.midway(shop.source(&["first", "items"]), |shop: &Shop| {
        shop.sql("INSERT INTO first VALUES (1); UPDATE items SET name = 'new' WHERE id IN (1, 20000)");
        shop.sql("UPDATE items SET id = id WHERE id = 29999; SELECT pg_sleep(2.1)");
        Ok(())
    }));
    let summary = shop.summary();
    let place = |event: &str| summary.iter().position(|found| found == event).unwrap();
    assert!(place("c first 1") < place("r items 20000"));
    assert_eq!(shop.assert_copy_is_equal("public.items"), 1);

    // The row moves behind the snapshot, and its event lacks the large value.
    shop.run(shop.source(&["first"]));
    shop.run(shop.midway(shop.source(&["first", "items"]), |shop: &Shop| {
        shop.sql("UPDATE items SET id = 0 WHERE id = 29999; SELECT pg_sleep(2.1)");
        Ok(())
    }));
    shop.assert_copy_is_equal("public.items");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn changes_go_on_while_a_snapshot_waits_for_a_slot_a_transaction_or_a_lock() {
    let schema = format!("{ITEMS}; INSERT INTO items VALUES (1); CREATE TABLE other (id int PRIMARY KEY)");
    let shop = Shop::on(Server::start_with(&["max_replication_slots=2"]), &schema);
    let pipeline = shop.start(shop.source(&["items", "other"]));
    let passes = |id: u32| {
        shop.sql(&format!("INSERT INTO other VALUES ({id})"));
        until("the change", || shop.summary().contains(&format!("c other {id}")));
    };
    shop.sql("SELECT pg_create_physical_replication_slot('taken')");
    pipeline.snapshot("items").unwrap();
    await_problem(&pipeline, "no free replication slot");
    passes(1);
    let (mut writer, is_awaited) = open_transaction(&shop);
    shop.sql("SELECT pg_drop_replication_slot('taken')");
    shop.until_true(&is_awaited);
    passes(2);
    assert!(pipeline.status().snapshot.is_some());
    // An exclusive lock gives its transaction an ID, so it must come after the slot's second wait has begun.
    let (mut second, is_awaited) = open_transaction(&shop);
    writer.sql("COMMIT");
    shop.until_true(&is_awaited);
    writer.sql("BEGIN; LOCK items");
    second.sql("COMMIT");
    await_problem(&pipeline, "lock timeout");
    passes(3);
    writer.sql("COMMIT");
    pipeline.wait_until_caught_up(LONG).unwrap();
    shop.assert_copy_is_equal("public.items");
    let status = pipeline.status();
    assert_eq!((status.error, status.snapshot, status.errors), (None, None, 0));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn snapshot_locks_one_partition_at_a_time() {
    let shop = Shop::new(
        "CREATE TABLE u (id int PRIMARY KEY);
         CREATE TABLE t (id int PRIMARY KEY, name text) PARTITION BY HASH (id);
         DO $$ BEGIN FOR n IN 0..19 LOOP
             EXECUTE format('CREATE TABLE t%s PARTITION OF t FOR VALUES WITH (MODULUS 20, REMAINDER %1$s)', n);
         END LOOP; END $$;
         INSERT INTO t SELECT n, repeat('x', 200) FROM generate_series(1, 30000) n",
    );
    shop.run(shop.midway(shop.source(&["u", "t"]), |shop: &Shop| {
        let locks =
            "SELECT count(*) FROM pg_locks JOIN pg_class c ON c.oid = relation WHERE c.oid >= 16384 AND relkind = 'r'";
        assert_eq!(shop.sql(locks), "1");
        Ok(())
    }));
    shop.assert_copy_is_exact("t");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn temporary_slot_that_a_killed_instance_has_left_is_removed() {
    let shop = Shop::new(ITEMS);
    let pipeline = shop.start(shop.source(&["items"]));
    let (mut other, is_awaited) = open_transaction(&shop);
    shop.sql("ALTER TABLE items RENAME name TO label");
    shop.until_true(&is_awaited);
    let name = shop.sql("SELECT slot_name FROM pg_replication_slots WHERE temporary");
    pipeline.stop(LONG).unwrap();
    shop.until_true("SELECT count(*) = 0 FROM pg_replication_slots WHERE temporary");
    // This session stands for a server process that has not noticed the kill.
    other.sql("COMMIT");
    other.sql(&format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput', true)"));
    shop.run(shop.source(&["items"]));
    assert_eq!(shop.sql("SELECT count(*) FROM pg_replication_slots WHERE temporary"), "0");
}

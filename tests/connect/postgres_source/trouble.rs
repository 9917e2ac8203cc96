//! A row that the log refuses, or a lock, concerns only its table.

use headwater::connect::OnBadRecord;

use super::{ITEMS, Shop, await_problem};
use crate::support::{LONG, until};

const OTHERS: &str = "CREATE TABLE others (id int PRIMARY KEY)";
const GROW: &str = "UPDATE items SET name = repeat('x', 2000000)";

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn row_that_is_too_large_sets_its_table_aside_while_the_slot_advances() {
    let shop = Shop::new(&format!("{ITEMS}; {OTHERS}; INSERT INTO items VALUES (1, 'a')"));
    let pipeline = shop.start(shop.source(&["items", "others"]));
    shop.sql(&format!("{GROW}; INSERT INTO items VALUES (2, 'b'); INSERT INTO others VALUES (3)"));
    let end = shop.sql("SELECT pg_current_wal_lsn()");
    await_problem(&pipeline, r#"public.items is set aside, and its changes are skipped: the row {"id":1}"#);
    shop.until_true(&format!("SELECT bool_and(confirmed_flush_lsn >= '{end}') FROM pg_replication_slots"));
    assert!(shop.summary().ends_with(&["r items 1", "c others 3"].map(String::from)), "{:?}", shop.summary());

    shop.sql("UPDATE items SET name = 'short'");
    pipeline.snapshot("items").unwrap();
    until("the repair", || pipeline.wait_until_caught_up(LONG).is_ok() && pipeline.status().error.is_none());
    assert_eq!(shop.assert_copy_is_equal("public.items"), 2);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn dead_letter_leaves_its_table_incomplete_until_a_snapshot_also_after_a_restart() {
    let shop = Shop::new(&format!("{ITEMS}; INSERT INTO items VALUES (1, 'a')"));
    let start = || {
        let builder = shop.broker.source("shop", shop.source(&["items"]));
        let pipeline = builder.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap();
        pipeline.wait_until_caught_up(LONG).unwrap();
        pipeline
    };
    let pipeline = start();
    shop.sql(&format!("{GROW}; UPDATE items SET name = 'b'"));
    pipeline.wait_until_caught_up(LONG).unwrap();
    pipeline.stop(LONG).unwrap();
    shop.until_true("SELECT NOT active FROM pg_replication_slots");

    let pipeline = start();
    await_problem(
        &pipeline,
        r#"copies of public.items are incomplete, because the row {"id":1} has become a dead letter"#,
    );
    assert_eq!(shop.assert_copy_is_equal("public.items"), 1);
    pipeline.snapshot("items").unwrap();
    until("the repair", || pipeline.wait_until_caught_up(LONG).is_ok() && pipeline.status().error.is_none());
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn publication_waits_for_a_locked_table_without_holding_back_another() {
    let shop = Shop::new(&format!("{ITEMS}; {OTHERS}; CREATE TABLE locked (id int PRIMARY KEY)"));
    shop.run(shop.source(&["items"]));
    let mut other = shop.server().session("postgres");
    other.sql("BEGIN; LOCK locked IN SHARE MODE");
    let pipeline = shop.spawn(shop.source(&["items", "locked", "others"]));
    until("the other table", || shop.summary().contains(&"t others".to_owned()));
    await_problem(&pipeline, "locked");
    other.sql("COMMIT");
    until("the locked table", || shop.summary().contains(&"t locked".to_owned()));
}

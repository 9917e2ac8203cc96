//! URLs with several hosts, and servers with synchronous replication.

use headwater::connect::postgres::{PostgresConfig, PostgresSink, PostgresSource};
use headwater::connect::{Sink, Source};

use super::{ITEMS, Shop, await_problem};
use crate::postgres_server::Server;
use crate::support::{LONG, until};

fn url(ports: [u16; 2], parameters: &str) -> PostgresConfig {
    let [first, second] = ports;
    PostgresConfig::new(format!("postgres://postgres@127.0.0.1:{first},127.0.0.1:{second}/postgres?{parameters}"))
}

fn set_standby_names(shop: &Shop, names: &str) {
    shop.sql(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"));
    shop.sql("SELECT pg_reload_conf()");
    shop.until_true(&format!("SELECT current_setting('synchronous_standby_names') = '{names}'"));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn hosts_that_are_down_or_of_the_wrong_kind_are_skipped() {
    let (shop, mut other) = (Shop::new(ITEMS), Server::start_with(&["default_transaction_read_only=on"]));
    let ports = [other.port(), shop.server().port()];
    let source = |parameters| PostgresSource::new(url(ports, parameters)).tables(["items"]);
    let error = |parameters| source(parameters).check("shop").unwrap_err().to_string();
    assert!(error("target_session_attrs=any").contains("does not exist"));
    assert_eq!(error("target_session_attrs=standby").matches("is a primary").count(), 2);
    source("target_session_attrs=read-write").check("shop").unwrap();
    PostgresSink::new(url(ports, "target_session_attrs=read-write")).check("copy").unwrap();

    other.stop();
    shop.sql("INSERT INTO items VALUES (1)");
    shop.run(source(""));
    assert_eq!(shop.summary(), ["t items", "r items 1"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn source_stays_with_the_server_that_has_its_slot() {
    let (shop, mut other) = (Shop::new(ITEMS), Server::start());
    let ports = [other.port(), shop.server().port()];
    let source = |parameters| PostgresSource::new(url(ports, parameters)).tables(["items"]);
    other.stop();
    let pipeline = shop.start(source(""));
    other.start_again();

    // The snapshot needs two more connections.
    shop.sql("INSERT INTO items VALUES (1, 'a'); ALTER TABLE items ALTER name TYPE text USING upper(name)");
    pipeline.wait_until_caught_up(LONG).unwrap();
    pipeline.stop(LONG).unwrap();
    for (id, parameters) in [(2, ""), (3, "load_balance_hosts=random")] {
        shop.sql(&format!("INSERT INTO items VALUES ({id})"));
        shop.run(source(parameters));
    }
    shop.assert_copy_is_equal("public.items");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn source_never_confirms_a_commit_as_a_synchronous_standby() {
    let shop = Shop::new(ITEMS);
    let pipeline = shop.start(shop.source(&["items"]));
    for (id, names) in [(1, "*"), (2, "FIRST 1 (other, Headwater)")] {
        set_standby_names(&shop, names);
        await_problem(&pipeline, &format!("synchronous_standby_names is '{names}'"));
        let error = shop.source(&["items"]).check("shop").unwrap_err().to_string();
        assert!(error.contains("synchronous standby"), "{error}");

        let mut writer = shop.server().session("postgres");
        let (state, end) = std::thread::scope(|scope| {
            scope.spawn(|| writer.sql(&format!("INSERT INTO items VALUES ({id})")));
            until("the change", || shop.summary().contains(&format!("c items {id}")));
            let end = shop.sql("SELECT pg_current_wal_flush_lsn()");
            shop.until_true(&format!("SELECT bool_or(write_lsn >= '{end}') FROM pg_stat_replication"));
            let state = shop.sql(
                "SELECT sync_state, (SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep')
                 FROM pg_stat_replication WHERE state = 'streaming'",
            );
            shop.sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'");
            (state, end)
        });
        assert_eq!(state, "async|1");
        shop.until_true(&format!("SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots"));
    }
    set_standby_names(&shop, "");
    until("the recovery", || pipeline.status().error.is_none());
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn source_waits_for_the_server_that_has_its_slot() {
    let (shop, mut other) = (Shop::new(ITEMS), Server::start());
    other.sql("postgres", ITEMS);
    let pipeline = shop.start(PostgresSource::new(url([other.port(), shop.server().port()], "")).tables(["items"]));
    other.stop();
    until("the retry", || pipeline.status().error.is_some_and(|error| error.contains("does not answer")));
    other.start_again();
    other.sql("postgres", "INSERT INTO items VALUES (1)");
    until("the change", || shop.summary().contains(&"c items 1".to_owned()));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn open_transaction_does_not_hold_the_slot_back_if_the_standby_names_cannot_match() {
    let shop = Shop::new(ITEMS);
    let _pipeline = shop.start(shop.source(&["items"]));
    set_standby_names(&shop, "other");
    std::thread::scope(|scope| {
        // The commit waits for the standby, so its transaction stays active.
        let mut writer = shop.server().session("postgres");
        scope.spawn(move || writer.sql("INSERT INTO items VALUES (1)"));
        until("the change", || shop.summary().contains(&"c items 1".to_owned()));
        let end = shop.sql("SELECT pg_current_wal_flush_lsn()");
        let is_confirmed = format!("SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots");
        let waited = scope.spawn({
            let shop = &shop;
            move || shop.until_true(&is_confirmed)
        });
        let waited = waited.join();
        set_standby_names(&shop, "");
        waited.unwrap();
    });
}

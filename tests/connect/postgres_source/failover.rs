//! Servers whose history may differ from the one in the log: restored, promoted or in recovery.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{ITEMS, Shop, await_problem};
use crate::postgres_server::Server;
use crate::support::{LONG, until};

fn data(shop: &Shop) -> PathBuf {
    shop.server().directory().join("data")
}

fn replace_directory(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().expect("cp runs").success());
}

/// Returns a streaming standby, with the primary's broker.
fn standby_of(primary: &Shop) -> Shop {
    primary.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    let standby = Shop { server: std::sync::Arc::new(Server::start().into()), ..primary.clone() };
    [primary, &standby].iter().for_each(|shop| shop.server().stop());
    replace_directory(&data(primary), &data(&standby));
    std::fs::remove_dir_all(data(&standby).join("pg_replslot/standby")).expect("removed");
    let (sockets, own) = (primary.server().directory().display().to_string(), data(&standby));
    let settings = format!(
        "unix_socket_directories='{}'\nhot_standby_feedback=on\nprimary_slot_name=standby\n\
         primary_conninfo='host={sockets} port={} user=postgres dbname=postgres'\n",
        own.parent().expect("a parent").display(),
        primary.server().port()
    );
    std::fs::write(data(&standby).join("postgresql.auto.conf"), settings).expect("written");
    std::fs::write(data(&standby).join("standby.signal"), "").expect("written");
    [primary, &standby].iter().for_each(|shop| shop.server().start_again());
    standby
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn restored_disk_is_refused_only_if_it_lacks_a_transaction_of_the_log() {
    let shop = Shop::new(ITEMS);
    shop.run(shop.source(&["items"]));
    shop.sql("INSERT INTO items VALUES (1)");
    shop.run(shop.source(&["items"]));
    let (data, backup) = (data(&shop), data(&shop).with_file_name("backup"));
    let with_stop = |from: &Path, to: &Path| {
        shop.server().stop();
        replace_directory(from, to);
        shop.server().start_again();
    };
    with_stop(&data, &backup);

    // The log loses nothing here, but its LSN is ahead of the next transaction.
    shop.sql("CREATE TABLE other AS SELECT generate_series(1, 10000)");
    shop.run(shop.source(&["items"]));
    with_stop(&backup, &data);
    shop.sql("INSERT INTO items VALUES (2)");
    shop.run(shop.source(&["items"]));
    assert_eq!(shop.summary(), ["t items", "c items 1", "c items 2"]);

    with_stop(&backup, &data);
    shop.sql("CREATE TABLE other AS SELECT generate_series(1, 20000)");
    shop.assert_refused(shop.source(&["items"]), "it was restored");
    shop.sql("INSERT INTO items VALUES (3)");
    shop.assert_refused(shop.source(&["items"]), "it was restored");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn promoted_server_with_the_slot_continues() {
    let shop = Shop::new(ITEMS);
    let pipeline = shop.start(shop.source(&["items"]));
    shop.sql("INSERT INTO items VALUES (1)");
    pipeline.wait_until_caught_up(LONG).unwrap();
    shop.server().stop();
    std::fs::write(data(&shop).join("postgresql.auto.conf"), "hot_standby_feedback=on\n").unwrap();
    std::fs::write(data(&shop).join("standby.signal"), "").unwrap();
    shop.server().start_again();
    until("a report", || pipeline.status().error.is_some_and(|error| error.contains("the server is a standby")));
    shop.sql("SELECT pg_promote()");
    shop.sql("INSERT INTO items VALUES (2)");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(shop.summary(), ["t items", "c items 1", "c items 2"]);
    if shop.version() >= 17 {
        assert_eq!(shop.sql("SELECT failover FROM pg_replication_slots"), "t");
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn standby_is_captured_through_a_migration_and_its_promotion_from_version_16() {
    let primary = Shop::new(&format!("{ITEMS}; INSERT INTO items VALUES (1, 'a')"));
    let standby = standby_of(&primary);
    standby.assert_refused(standby.source(&["items"]), "have an administrator run CREATE PUBLICATION");
    primary.sql("CREATE PUBLICATION headwater_shop FOR TABLE items");
    standby.until_true("SELECT count(*) = 1 FROM pg_publication");
    let pipeline = standby.spawn(standby.source(&["items"]));
    let await_events = |count| {
        until("the events", || {
            primary.sql("SELECT pg_log_standby_snapshot(), pg_logical_emit_message(true, '', '')");
            standby.end_offset() >= count
        });
    };
    await_events(2);
    primary.sql("ALTER TABLE items ALTER name TYPE text USING upper(name)");
    await_events(4);
    primary.server().stop();
    await_problem(&pipeline, "not connected to its primary");
    standby.sql("SELECT pg_promote()");
    standby.sql("INSERT INTO items VALUES (2)");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!((standby.assert_copy_is_equal("public.items"), pipeline.status().error), (2, None));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn migration_that_a_restore_takes_back_is_copied_again_when_it_is_repeated() {
    let shop = Shop::new(&format!("{ITEMS}; INSERT INTO items VALUES (1, 'a')"));
    shop.run(shop.source(&["items"]));
    let (data, backup) = (data(&shop), data(&shop).with_file_name("backup"));
    for (from, to, suffix) in [(&data, &backup, "first"), (&backup, &data, "second")] {
        shop.server().stop();
        replace_directory(from, to);
        shop.server().start_again();
        shop.sql(&format!("ALTER TABLE items ALTER name TYPE text USING name || '{suffix}'"));
        shop.run(shop.source(&["items"]));
    }
    shop.run(shop.source(&["items"]));
    assert_eq!(shop.assert_copy_is_equal("public.items"), 3);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn primary_that_waits_for_a_missing_standby_is_reported_from_version_17() {
    let shop = Shop::new(ITEMS);
    let pipeline = shop.start(shop.source(&["items"]));
    shop.sql("SELECT pg_create_physical_replication_slot('standby', true)");
    shop.sql("ALTER SYSTEM SET synchronized_standby_slots = standby");
    shop.sql("SELECT pg_reload_conf()");
    await_problem(&pipeline, "until a standby connects to the slot standby");
    shop.sql("ALTER SYSTEM RESET synchronized_standby_slots");
    shop.sql("SELECT pg_reload_conf()");
    until("the recovery", || pipeline.status().error.is_none());
}

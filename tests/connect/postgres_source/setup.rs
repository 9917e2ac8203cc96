//! Privileges, publications and slots: what the source creates, refuses and removes.

use std::time::Duration;

use headwater::Broker;
use headwater::connect::Source;
use headwater::connect::postgres::{PostgresConfig, PostgresSource, Snapshot};
use serde_json::json;

use super::{ITEMS, Shop};
use crate::postgres_server::Server;
use crate::support::LONG;

const CREATED: &str = "SELECT (SELECT count(*) FROM pg_replication_slots), (SELECT count(*) FROM pg_publication)";

#[test]
fn invalid_options_are_refused_without_a_server() {
    let source = || PostgresSource::new(PostgresConfig::new("postgres://cdc:hunter2@127.0.0.1:1/shop"));
    let items = || source().tables(["items"]);
    for (source, expected) in [
        (source(), "no tables"),
        (source().tables(["a.b.c"]), "not the name of a table"),
        (items().slot("Shop"), "not the name of a slot"),
        (items().publication("p".repeat(64)), "not the name of a publication"),
        (items().timeout(Duration::ZERO), "from a second to a day"),
    ] {
        let error = source.validate().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        assert!(!format!("{source:?}").contains("hunter2"));
    }
    assert_eq!(items().validate(), Ok(()));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn check_changes_nothing_and_remove_drops_what_was_created() {
    let shop = Shop::new(ITEMS);
    shop.source(&["items"]).check("shop").unwrap();
    assert_eq!(shop.sql(CREATED), "0|0");
    let pipeline = shop.start(shop.source(&["items"]));
    shop.source(&["items"]).check("shop").unwrap();
    assert_eq!(shop.sql(CREATED), "1|1");
    pipeline.stop(LONG).unwrap();
    shop.assert_refused(shop.source(&["items"]).slot("other"), "uses the slot headwater_shop");
    shop.assert_refused(shop.source(&["items"]).publication("other"), "correct the `publication` option");
    let elsewhere = Shop { database: "template1", ..shop.clone() }.source(&["items"]);
    let error = shop.broker.source("shop", elsewhere).drop_pipeline().unwrap_err().to_string();
    assert!(error.contains("belongs to another database"), "{error}");
    shop.broker.source("shop", shop.source(&["items"])).drop_pipeline().unwrap();
    assert_eq!(shop.sql(CREATED), "0|0");
    shop.source(&["items"]).remove("shop", None).unwrap();
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn slot_and_publication_of_another_broker_are_left_alone() {
    let shop = Shop::new(&format!("{ITEMS}; CREATE TABLE other (id int PRIMARY KEY)"));
    shop.run(shop.source(&["items"]));
    let stranger = Shop { broker: Broker::in_memory().unwrap(), ..shop.clone() };
    for snapshot in [Snapshot::Initial, Snapshot::Never] {
        stranger.assert_refused(shop.source(&["other"]).snapshot(snapshot), "no record of creating it");
    }
    stranger.broker.source("shop", shop.source(&["other"])).drop_pipeline().unwrap();
    stranger.run(shop.source(&["other"]).slot("second"));
    shop.sql("INSERT INTO items VALUES (1)");
    shop.run(shop.source(&["items"]));
    assert_eq!(shop.summary(), ["t items", "c items 1"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn named_slot_is_read_from_its_position_and_never_dropped() {
    let shop = Shop::new(&format!("{ITEMS}; CREATE PUBLICATION old FOR TABLE items"));
    shop.sql("SELECT pg_create_logical_replication_slot('old', 'pgoutput')");
    shop.sql("INSERT INTO items VALUES (1)");
    shop.assert_refused(shop.source(&["items"]).slot("old"), "no record of creating it");
    let source = || shop.source(&["items"]).slot("old").snapshot(Snapshot::Never);
    shop.run(source());
    assert_eq!(shop.summary(), ["c items 1"]);
    shop.broker.source("shop", source()).drop_pipeline().unwrap();
    assert_eq!(shop.sql(CREATED), "1|1");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn each_missing_privilege_is_named_and_its_advice_works() {
    let shop = Shop::new(
        "CREATE ROLE cdc LOGIN; CREATE SCHEMA s; CREATE TABLE s.items (id int PRIMARY KEY); INSERT INTO s.items VALUES (1);
         ALTER TABLE s.items ENABLE ROW LEVEL SECURITY; CREATE TABLE unlisted (id int PRIMARY KEY)",
    );
    let source = || shop.source_as("cdc", &["s.items"]);
    for (cause, remedy) in [
        ("42501", "ALTER ROLE cdc REPLICATION"),
        ("CREATE privilege", r#"CREATE PUBLICATION "headwater_shop" FOR TABLE ONLY "s"."items""#),
        ("privilege", "GRANT USAGE ON SCHEMA s TO cdc"),
        ("privilege", "GRANT SELECT ON s.items TO cdc"),
        ("row-level security", "ALTER ROLE cdc BYPASSRLS"),
    ] {
        let error = source().check("shop").unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
        shop.assert_refused(source(), remedy);
        shop.sql(remedy);
    }
    shop.sql("ALTER PUBLICATION headwater_shop ADD TABLE unlisted");
    shop.run(source());
    shop.sql("INSERT INTO unlisted VALUES (1); INSERT INTO s.items VALUES (2); TRUNCATE unlisted, s.items");
    shop.run(source());
    assert_eq!(shop.summary(), ["t items", "r items 1", "c items 2", "t items"]);
    shop.broker.source("shop", source()).drop_pipeline().unwrap();
    assert_eq!(shop.sql(CREATED), "0|1");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn publication_of_an_administrator_must_be_complete() {
    let shop = Shop::new(&format!("{ITEMS}; CREATE PUBLICATION p WITH (publish = 'insert, update, truncate')"));
    let source = || shop.source(&["items"]).publication("p");
    shop.assert_refused(source(), "omits delete");
    shop.sql("ALTER PUBLICATION p SET (publish = 'insert, update, delete, truncate')");
    shop.assert_refused(source(), r#"run ALTER PUBLICATION "p" ADD TABLE ONLY public.items"#);
    shop.sql("DROP PUBLICATION p; CREATE PUBLICATION p FOR ALL TABLES");
    let pipeline = shop.start(source());
    shop.sql("ALTER PUBLICATION p SET (publish = 'insert')");
    assert!(crate::support::failure(&pipeline).contains("omits update"));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn column_list_and_row_filter_apply_to_the_snapshot_from_version_15() {
    let shop = Shop::new(&format!("{ITEMS}; INSERT INTO items VALUES (1, 'secret'), (2, 'secret')"));
    shop.sql("CREATE PUBLICATION p FOR TABLE items (id) WHERE (id % 2 = 0)");
    shop.sql("CREATE ROLE cdc LOGIN REPLICATION; GRANT SELECT (id) ON items TO cdc");
    let pipeline = shop.start(shop.source_as("cdc", &["items"]).publication("p"));
    shop.sql("INSERT INTO items VALUES (3, 'secret'), (4, 'secret')");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(
        Vec::from_iter(shop.events()[1..].iter().map(|event| event["after"].clone())),
        [json!({"id": 2}), json!({"id": 4})]
    );
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn unsuitable_tables_and_servers_are_refused_with_advice() {
    let shop = Shop::on(
        Server::start_with(&["max_replication_slots=1"]),
        &format!(
            r#"{ITEMS}; CREATE TABLE "Orders" (id int PRIMARY KEY); CREATE VIEW seen AS SELECT 1;
               CREATE UNLOGGED TABLE fleeting (id int PRIMARY KEY);
               CREATE TABLE derived (n int, id int GENERATED ALWAYS AS (n) STORED PRIMARY KEY)"#
        ),
    );
    shop.assert_refused(shop.source(&["nothing"]), "public.nothing does not exist in the database postgres");
    shop.assert_refused(shop.source(&["Orders"]), r#"if you mean public."Orders""#);
    // The server would cut the name off, and then find the table.
    shop.sql(&format!("CREATE TABLE {} (id int PRIMARY KEY)", "x".repeat(63)));
    shop.assert_refused(shop.source(&[&"x".repeat(64)]), "does not exist");
    shop.assert_refused(shop.source(&["seen"]), "not an ordinary table");
    shop.assert_refused(shop.source(&["fleeting"]), "SET LOGGED");
    if shop.version() < 18 {
        shop.assert_refused(shop.source(&["derived"]), "it is generated");
    }
    shop.sql("SELECT pg_create_physical_replication_slot('taken')");
    shop.assert_refused(shop.source(&["items"]), "raise max_replication_slots");
    assert_eq!(shop.sql(CREATED), "1|0");
    shop.sql("SELECT pg_drop_replication_slot('taken')");
    shop.run(shop.source(&["items"]));

    let other = Shop::on(Server::start_with(&["wal_level=replica"]), ITEMS);
    if other.version() < 19 {
        other.assert_refused(other.source(&["items"]), "ALTER SYSTEM SET wal_level = logical");
    } else {
        other.run(other.source(&["items"]));
        other.sql("INSERT INTO items VALUES (1, 'a')");
        other.run(other.source(&["items"]));
        other.assert_copy_is_exact("items");
    }
    let other = Shop::new(ITEMS);
    shop.assert_refused(other.source(&["items"]), "is another one");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn timeouts_and_defaults_of_the_role_do_not_apply() {
    let shop = Shop::new(&format!(
        "{ITEMS}; INSERT INTO items SELECT n, repeat('x', 200) FROM generate_series(1, 50000) n;
         CREATE ROLE cdc LOGIN SUPERUSER; ALTER ROLE cdc SET statement_timeout = '1s';
         ALTER ROLE cdc SET idle_in_transaction_session_timeout = '1s'; ALTER ROLE cdc SET wal_sender_timeout = '1ms';
         ALTER ROLE cdc SET default_transaction_read_only = on; ALTER ROLE cdc SET quote_all_identifiers = on;
         ALTER ROLE cdc SET default_transaction_isolation = 'serializable'"
    ));
    shop.sql("DO $$ BEGIN ALTER ROLE cdc SET idle_session_timeout = '1s'; EXCEPTION WHEN undefined_object THEN END $$");
    let pipeline = shop.start(shop.midway(shop.source_as("cdc", &["items"]), |shop: &Shop| {
        shop.until_true("SELECT bool_and(now() - state_change > '1.5 s') FROM pg_stat_activity WHERE usename = 'cdc'");
        Ok(())
    }));
    shop.sql("DELETE FROM items WHERE id = 1");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!((shop.end_offset(), pipeline.status().errors), (50_002, 0));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn partitions_that_would_fill_the_lock_table_together_need_their_own_grants() {
    let shop = Shop::on(
        Server::start_with(&["max_locks_per_transaction=10", "max_connections=10"]),
        "CREATE ROLE cdc LOGIN REPLICATION; CREATE TABLE t (id int PRIMARY KEY) PARTITION BY LIST (id);
         GRANT SELECT ON t TO cdc; CREATE PUBLICATION headwater_shop FOR TABLE t WITH (publish_via_partition_root);
         CREATE TABLE rest PARTITION OF t DEFAULT; INSERT INTO t VALUES (0)",
    );
    shop.run(shop.source_as("cdc", &["t"]));
    assert_eq!(shop.summary(), ["t t", "r t 0"]);
    shop.sql("DO $$ BEGIN FOR n IN 1..30 LOOP EXECUTE format('CREATE TABLE t%s PARTITION OF t FOR VALUES IN (%1$s)', n); END LOOP; END $$");
    let error = shop.source_as("cdc", &["t"]).check("shop").unwrap_err().to_string();
    assert!(error.contains("grant SELECT on each, such as public.rest"), "{error}");
    shop.sql("GRANT SELECT ON ALL TABLES IN SCHEMA public TO cdc");
    shop.source_as("cdc", &["t"]).check("shop").unwrap();
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_that_the_publication_excepts_is_not_copied_from_version_19() {
    let shop = Shop::new(&format!(
        "{ITEMS}; CREATE TABLE pay (id int PRIMARY KEY); CREATE TABLE parts (id int PRIMARY KEY) PARTITION BY HASH (id);
         CREATE TABLE part PARTITION OF parts FOR VALUES WITH (MODULUS 1, REMAINDER 0);
         INSERT INTO pay VALUES (1); INSERT INTO parts VALUES (1); INSERT INTO items VALUES (1);
         CREATE PUBLICATION headwater_shop FOR ALL TABLES EXCEPT (TABLE pay, parts) WITH (publish_via_partition_root)"
    ));
    shop.assert_refused(shop.source(&["part"]), "after EXCEPT");
    let pipeline = shop.start(shop.source(&["public.*"]));
    super::await_problem(&pipeline, "omits the table public.parts");
    assert_eq!(shop.summary(), ["t items", "r items 1"]);

    shop.sql("ALTER PUBLICATION headwater_shop SET ALL TABLES");
    crate::support::until("the snapshots", || shop.summary().iter().filter(|it| it.starts_with("r pa")).count() == 2);
    shop.sql("ALTER PUBLICATION headwater_shop SET ALL TABLES EXCEPT (TABLE pay)");
    super::await_problem(&pipeline, "omits the table public.pay");
}

/// A relay changes the version that the server reports.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn version_that_no_test_has_seen_is_named_by_the_check() {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    let shop = Shop::new(ITEMS);
    let (relay, port) = (TcpListener::bind("127.0.0.1:0").unwrap(), shop.server().port());
    let url = shop.server().url("postgres").replace(&port.to_string(), &relay.local_addr().unwrap().port().to_string());
    std::thread::spawn(move || {
        for mut client in relay.incoming().flatten() {
            let mut server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            std::thread::spawn(move || {
                let mut buffer = [0; 8192];
                while let Ok(length @ 1..) = server.read(&mut buffer) {
                    let name = b"server_version\0";
                    let at = buffer[..length].windows(name.len()).position(|it| it == name);
                    at.into_iter().for_each(|at| buffer[at + name.len()..][..2].copy_from_slice(b"99"));
                    let _ = client.write_all(&buffer[..length]);
                }
            });
        }
    });
    let mut sink = headwater::connect::postgres::PostgresSink::new(PostgresConfig::new(url.clone()));
    headwater::connect::Sink::check(&mut sink, "copy").unwrap();
    assert!(headwater::connect::Sink::cautions(&sink).concat().contains("PostgreSQL 99"));
    let direct = shop.server().url("postgres");
    for (url, is_named) in [(direct, false), (url, true)] {
        // The catalog queries for a later version fail on an old server.
        if !is_named || shop.version() >= 18 {
            let mut source = PostgresSource::new(PostgresConfig::new(url)).tables(["items"]);
            source.check("shop").unwrap();
            assert_eq!(source.cautions().concat().contains("PostgreSQL 99"), is_named);
        }
    }
}

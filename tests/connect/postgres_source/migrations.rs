//! DDL that changes a table's content without sending rows, and DDL that does not.

use headwater::connect::postgres::Snapshot;

use super::{ITEMS, Shop, await_problem};
use crate::support::{LONG, header, records, until};

const PLAIN: &str =
    "CREATE TABLE t (id int PRIMARY KEY, n int, s varchar(9)); INSERT INTO t VALUES (1, 1, 'a'), (2, 2, 'b')";
const PARTED: &str = "CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
    CREATE TABLE a PARTITION OF t FOR VALUES FROM (0) TO (10); CREATE TABLE b PARTITION OF t FOR VALUES FROM (10) TO (20);
    CREATE TABLE c (LIKE t INCLUDING ALL); INSERT INTO t VALUES (1, 1), (11, 1)";
const INDEXED: &str = "CREATE TABLE t (id int NOT NULL, n int); CREATE UNIQUE INDEX k ON t (id);
    ALTER TABLE t REPLICA IDENTITY USING INDEX k; INSERT INTO t VALUES (1, 1)";
const TYPED: &str = "CREATE TYPE e AS ENUM ('x', 'y'); CREATE TYPE f AS ENUM ('x'); CREATE DOMAIN d AS f[];
    CREATE TABLE t (id int PRIMARY KEY, e e, d d); INSERT INTO t VALUES (1, 'x', '{x}')";
const LISTED: &str =
    "CREATE TYPE e AS ENUM ('x'); CREATE TABLE t (id int PRIMARY KEY, l e[]); INSERT INTO t VALUES (1, '{x,NULL}')";

/// When a migration needs a snapshot.
#[derive(PartialEq)]
enum Needs {
    Never,
    IfStopped,
    Always,
}
use Needs::{Always, IfStopped, Never};

/// The table, the statements, and whether they need a snapshot.
const MIGRATIONS: &[(&str, &str, Needs)] = &[
    (PLAIN, "ALTER TABLE t ADD plan text NOT NULL DEFAULT 'free'", Never),
    (
        PLAIN,
        "UPDATE t SET n = 5; ALTER TABLE t ADD a int[] DEFAULT '{7}', ADD b int; ALTER TABLE t ALTER a SET DEFAULT '{8}'; INSERT INTO t VALUES (3)",
        Never,
    ),
    (
        PLAIN,
        "ALTER TABLE t ALTER s TYPE varchar(20), ALTER n SET NOT NULL, ALTER n SET DEFAULT 4; CREATE INDEX ON t (n)",
        Never,
    ),
    (PLAIN, "CLUSTER t USING t_pkey; TRUNCATE t; INSERT INTO t VALUES (3)", Never),
    (PLAIN, "ALTER TABLE t REPLICA IDENTITY FULL; DELETE FROM t WHERE id = 1", Never),
    (PLAIN, "ALTER TABLE t ALTER n TYPE int USING n * 100", Always),
    (PLAIN, "ALTER TABLE t ADD serial serial", Always),
    (PLAIN, "ALTER TABLE t DROP s, ADD s varchar(9)", Always),
    (
        PLAIN,
        "ALTER TABLE t ADD m int; UPDATE t SET m = 100 * n WHERE id = 1; ALTER TABLE t DROP n; ALTER TABLE t RENAME m TO n",
        Always,
    ),
    (
        PLAIN,
        "ALTER TABLE t ADD x int DEFAULT 1; INSERT INTO t VALUES (3); ALTER TABLE t DROP x, ADD x int DEFAULT 2",
        Always,
    ),
    (PLAIN, "ALTER TABLE t RENAME n TO m", IfStopped),
    (PLAIN, "ALTER TABLE t RENAME n TO m; INSERT INTO t VALUES (3, 3); ALTER TABLE t RENAME m TO n", Always),
    (
        PLAIN,
        "ALTER TABLE t DROP CONSTRAINT t_pkey, REPLICA IDENTITY FULL; INSERT INTO t VALUES (1, 9); DELETE FROM t WHERE n = 9; ALTER TABLE t ADD PRIMARY KEY (id)",
        Always,
    ),
    (PARTED, "CREATE TABLE n PARTITION OF t DEFAULT; INSERT INTO t VALUES (21, 1)", IfStopped),
    (PARTED, "CREATE TABLE n (LIKE c INCLUDING ALL); COMMIT; ALTER TABLE t ATTACH PARTITION n DEFAULT", Never),
    (PARTED, "ALTER TABLE t ADD plan text DEFAULT 'free'", Never),
    (PARTED, "INSERT INTO c VALUES (21, 1); ALTER TABLE t ATTACH PARTITION c DEFAULT", Always),
    (
        PARTED,
        "CREATE TABLE n (LIKE c INCLUDING ALL); INSERT INTO n VALUES (21, 1); ALTER TABLE t ATTACH PARTITION n DEFAULT",
        Always,
    ),
    (
        PARTED,
        "ALTER TABLE t ATTACH PARTITION c DEFAULT; INSERT INTO t VALUES (21, 1); ALTER TABLE t DETACH PARTITION c",
        Always,
    ),
    (PARTED, "ALTER TABLE t DETACH PARTITION a; UPDATE a SET n = 2; ALTER TABLE t ATTACH PARTITION a DEFAULT", Always),
    (PARTED, "ALTER TABLE a SET UNLOGGED; UPDATE t SET n = 2; ALTER TABLE a SET LOGGED", Always),
    (PLAIN, "ALTER TABLE t DROP n", IfStopped),
    (
        PLAIN,
        "CREATE TYPE f AS ENUM ('x'); ALTER TABLE t ADD f f[]; UPDATE t SET f = '{x}'; ALTER TYPE f RENAME VALUE 'x' TO 'w'",
        Always,
    ),
    (
        INDEXED,
        "CREATE UNIQUE INDEX l ON t (id); ALTER TABLE t REPLICA IDENTITY USING INDEX l; DROP INDEX k; UPDATE t SET n = 2",
        Never,
    ),
    (PARTED, "TRUNCATE a", Always),
    (PARTED, "DROP TABLE b", IfStopped),
    (
        PARTED,
        "DROP TABLE b; CREATE TABLE n PARTITION OF t FOR VALUES FROM (5 + 5) TO (15); INSERT INTO t VALUES (12, 2)",
        Always,
    ),
    (PLAIN, "UPDATE t SET n = 7 WHERE id = 2; ALTER TABLE t RENAME id TO k; DELETE FROM t WHERE k = 1", IfStopped),
    (PLAIN, "ALTER TABLE t ADD x int; ALTER TABLE t RENAME n TO m; ALTER TABLE t RENAME x TO n", Always),
    (TYPED, "ALTER TYPE e ADD VALUE 'z'; COMMIT; INSERT INTO t VALUES (2, 'z')", Never),
    (TYPED, "ALTER TYPE e RENAME VALUE 'x' TO 'w'", Always),
    (TYPED, "ALTER TYPE f RENAME VALUE 'x' TO 'w'", Always),
    (LISTED, "ALTER TYPE e ADD VALUE 'z'; COMMIT; INSERT INTO t VALUES (2, '{{x},{z}}')", IfStopped),
    (LISTED, "ALTER TABLE t ADD m e[] DEFAULT '{x}'; INSERT INTO t VALUES (2)", Never),
    (LISTED, "ALTER TYPE e RENAME VALUE 'x' TO 'w'", Always),
    (
        LISTED,
        "ALTER TYPE e ADD VALUE 'z'; COMMIT; INSERT INTO t VALUES (2, '{x,z}'); ALTER TYPE e RENAME VALUE 'z' TO 'w'",
        Always,
    ),
    (
        TYPED,
        "ALTER TYPE e ADD VALUE 'z'; COMMIT; INSERT INTO t VALUES (2, 'z'); ALTER TYPE e RENAME VALUE 'z' TO 'w'",
        Always,
    ),
    (
        INDEXED,
        "ALTER TABLE t REPLICA IDENTITY FULL; DROP INDEX k; INSERT INTO t VALUES (1, 2); DELETE FROM t WHERE n = 1; CREATE UNIQUE INDEX k ON t (id); ALTER TABLE t REPLICA IDENTITY USING INDEX k",
        Always,
    ),
];

fn migrate(is_stopped: bool) {
    let shop = Shop::new("SELECT");
    let script = |part: fn(&(&'static str, &'static str, Needs)) -> &'static str| {
        let each = MIGRATIONS.iter().enumerate();
        String::from_iter(each.map(|(index, case)| {
            format!("CREATE SCHEMA IF NOT EXISTS s{index}; SET search_path = s{index}; {}; COMMIT;", part(case))
        }))
    };
    shop.sql(&script(|case| case.0));
    let tables = Vec::from_iter((0..MIGRATIONS.len()).map(|index| format!("s{index}.t")));
    let source = || shop.source(&Vec::from_iter(tables.iter().map(String::as_str)));
    let mut pipeline = shop.start(source());
    if is_stopped {
        pipeline.stop(LONG).expect("stopped");
    }
    shop.sql(&script(|case| case.1));
    if is_stopped {
        shop.until_true("SELECT NOT active FROM pg_replication_slots");
        pipeline = shop.spawn(source());
    }
    pipeline.wait_until_caught_up(LONG).expect("caught up");
    for (table, (_, statements, needs)) in tables.iter().zip(MIGRATIONS) {
        let snapshots = shop.assert_copy_is_equal(table);
        // A running source may see a state in the middle, and then take two snapshots.
        assert_eq!(snapshots > 1, *needs == Always || *needs == IfStopped && is_stopped, "{statements}");
    }
    assert_eq!(pipeline.status().error, None);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn migrations_while_running_leave_equal_copies() {
    migrate(false);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn migrations_while_stopped_leave_equal_copies() {
    migrate(true);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn dropped_column_repeats_one_row() {
    let shop = Shop::new(PLAIN);
    let pipeline = shop.start(shop.source(&["t"]));
    shop.sql("ALTER TABLE t DROP n");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!((shop.assert_copy_is_equal("public.t"), shop.end_offset()), (1, 4));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_that_loses_its_key_leaves_the_publication_until_it_has_one() {
    let shop = Shop::new(PLAIN);
    let pipeline = shop.start(shop.source(&["t"]));
    shop.sql("ALTER TABLE t DROP CONSTRAINT t_pkey");
    await_problem(&pipeline, "public.t: it has no key");
    until("the application's update", || shop.server().try_sql("postgres", "UPDATE t SET n = 7").is_ok());
    shop.sql("ALTER TABLE t ADD PRIMARY KEY (id)");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!((shop.assert_copy_is_equal("public.t"), pipeline.status().error), (2, None));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn schema_brings_new_tables_with_their_rows() {
    for snapshot in [Snapshot::Initial, Snapshot::Never] {
        let shop = Shop::new("CREATE SCHEMA s; CREATE TABLE s.headwater_tables (id int PRIMARY KEY)");
        shop.assert_refused(shop.source(&["typo.*"]), r#"the schema "typo" does not exist"#);
        let pipeline = shop.start(shop.source(&["s.*"]).snapshot(snapshot));
        shop.sql("CREATE TABLE s.a (id int PRIMARY KEY); INSERT INTO s.a VALUES (1); CREATE TABLE s.bare (id int)");
        pipeline.wait_until_caught_up(LONG).unwrap();
        await_problem(&pipeline, "s.bare: it has no key");
        shop.sql("INSERT INTO s.a VALUES (2); DROP TABLE s.bare");
        pipeline.wait_until_caught_up(LONG).unwrap();
        assert_eq!(shop.summary(), ["t a", "r a 1", "c a 2"]);
        assert_eq!(pipeline.status().error, None);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn inheriting_table_is_captured_and_emptied_when_it_leaves() {
    let shop = Shop::new(&format!(
        "{ITEMS}; CREATE TABLE heir (PRIMARY KEY (id)) INHERITS (items); INSERT INTO heir VALUES (1)"
    ));
    shop.run(shop.source(&["items"]));
    let described = header(&records(&shop.broker, "shop")[2], "hw-columns").unwrap();
    assert!(described.contains(r#""inherits":[["public","items"]]"#), "{described}");
    shop.sql("DROP TABLE heir");
    shop.run(shop.source(&["items"]));
    shop.run(shop.source(&["items"]));
    assert_eq!(shop.summary(), ["t items", "t heir", "r heir 1", "t heir"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn without_snapshots_a_conversion_is_reported_until_one_is_requested() {
    let shop = Shop::new(PLAIN);
    let source = || shop.source(&["t"]).snapshot(Snapshot::Never);
    shop.run(source());
    shop.sql("ALTER TABLE t ALTER n TYPE int USING n * 100");
    shop.run(source());
    let pipeline = shop.start(source());
    await_problem(&pipeline, "copies of public.t may be wrong");
    pipeline.snapshot("*").unwrap();
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!((shop.assert_copy_is_equal("public.t"), pipeline.status().error), (1, None));
}

/// Recovery loses the command IDs that tell an attached table from a new partition.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_that_is_filled_and_attached_just_before_a_crash_arrives() {
    let shop = Shop::new(PARTED);
    shop.run(shop.source(&["t"]));
    shop.sql(
        "CREATE TABLE n (LIKE c INCLUDING ALL); INSERT INTO n VALUES (21, 1); ALTER TABLE t ATTACH PARTITION n DEFAULT",
    );
    shop.server().crash();
    shop.server().start_again();
    shop.run(shop.source(&["t"]));
    shop.assert_copy_is_equal("public.t");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn changes_before_a_drop_are_stored_although_the_catalog_is_read_first() {
    let shop = Shop::new(&format!("{ITEMS}; {PLAIN}"));
    shop.run(shop.source(&["public.*"]));
    shop.sql("INSERT INTO items SELECT generate_series(1, 20)");
    shop.run(shop.midway(shop.source(&["public.*"]), |shop: &Shop| {
        shop.sql("INSERT INTO items VALUES (0); DROP TABLE items; SELECT pg_sleep(1.1)");
        Ok(())
    }));
    assert_eq!(shop.summary().last().unwrap(), "c items 0");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn without_snapshots_the_source_waits_for_a_table_and_copies_only_a_new_one() {
    let shop = Shop::new(&format!("{ITEMS}; CREATE SCHEMA s; SET search_path = s; {PLAIN}"));
    shop.run(shop.source(&["items"]).snapshot(Snapshot::Never));
    shop.sql("INSERT INTO items VALUES (1); ALTER TABLE items RENAME TO away");
    let pipeline = shop.spawn(shop.source(&["items", "later"]).snapshot(Snapshot::Never));
    until("a retry", || pipeline.status().error.is_some_and(|error| error.contains("public.items does not exist")));
    shop.sql("ALTER TABLE away RENAME TO items");
    pipeline.wait_until_caught_up(LONG).unwrap();
    shop.sql("CREATE TABLE later (id int PRIMARY KEY); INSERT INTO later VALUES (2)");
    pipeline.wait_until_caught_up(LONG).unwrap();
    pipeline.stop(LONG).unwrap();
    shop.run(shop.source(&["items", "later", "s.*"]).snapshot(Snapshot::Never));
    assert_eq!(shop.summary(), ["c items 1", "t later", "r later 2"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_that_was_a_partition_of_another_for_a_while_is_copied_again() {
    let shop = Shop::new(&format!("{PLAIN}; CREATE TABLE p (LIKE t INCLUDING ALL) PARTITION BY RANGE (id)"));
    shop.run(shop.source(&["t", "p"]));
    shop.sql("ALTER TABLE p ATTACH PARTITION t DEFAULT; UPDATE t SET n = 9; ALTER TABLE p DETACH PARTITION t");
    shop.run(shop.source(&["t", "p"]));
    assert_eq!([shop.assert_copy_is_equal("public.t"), shop.assert_copy_is_equal("public.p")], [2, 2]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_that_becomes_a_partition_in_another_schema_is_reported() {
    let shop = Shop::new(&format!(
        "{PLAIN}; CREATE SCHEMA o; CREATE TABLE o.p (LIKE t INCLUDING ALL) PARTITION BY RANGE (id)"
    ));
    let pipeline = shop.start(shop.source(&["public.*"]));
    shop.sql("ALTER TABLE o.p ATTACH PARTITION t DEFAULT");
    await_problem(&pipeline, "public.t is not captured, because it is a partition");
}

/// The server streams a transaction as soon as its commit is in the WAL, and shows it to queries a moment later. A missing
/// synchronous standby stretches that moment.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn partition_that_is_streamed_before_the_catalog_shows_it_needs_no_snapshot() {
    let shop = Shop::new(PARTED);
    let pipeline = shop.start(shop.source(&["t"]));
    shop.sql("ALTER SYSTEM SET synchronous_standby_names = missing");
    shop.sql("SELECT pg_reload_conf()");
    shop.until_true("SELECT current_setting('synchronous_standby_names') = 'missing'");
    let mut writer = shop.server().session("postgres");

    std::thread::scope(|scope| {
        scope.spawn(|| writer.sql("BEGIN; SET LOCAL synchronous_commit = on; CREATE TABLE d PARTITION OF t DEFAULT; INSERT INTO t VALUES (21, 1); COMMIT"));
        shop.until_true("SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'");
        shop.until_true("SELECT sent_lsn >= pg_current_wal_flush_lsn() FROM pg_stat_replication");
        shop.sql("SELECT pg_sleep(0.3)");
        shop.sql("ALTER SYSTEM RESET synchronous_standby_names");
        shop.sql("SELECT pg_reload_conf()");
    });
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(shop.assert_copy_is_equal("public.t"), 1);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn partition_whose_detach_was_interrupted_leaves_the_copy_from_version_14() {
    let shop = Shop::new(PARTED);
    let pipeline = shop.start(shop.source(&["t"]));
    let mut reader = shop.server().session("postgres");
    reader.sql("BEGIN; SELECT count(*) FROM t");
    shop.sql("ALTER ROLE postgres SET lock_timeout = 200");
    assert!(shop.server().try_sql("postgres", "ALTER TABLE t DETACH PARTITION a CONCURRENTLY").is_err());
    shop.sql("ALTER ROLE postgres RESET lock_timeout");
    reader.sql("COMMIT");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(shop.assert_copy_is_equal("public.t"), 1);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn label_that_leaves_its_name_to_a_new_one_while_stopped_is_noticed() {
    let shop = Shop::new(TYPED);
    shop.run(shop.source(&["t"]));
    shop.sql("ALTER TYPE e ADD VALUE 'z'; COMMIT; INSERT INTO t VALUES (2, 'z')");
    shop.sql("ALTER TYPE e RENAME VALUE 'z' TO 'w'; ALTER TYPE e ADD VALUE 'z'");
    shop.run(shop.source(&["t"]));
    shop.assert_copy_is_equal("public.t");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn row_filter_that_is_lifted_while_stopped_brings_the_other_rows_from_version_15() {
    let shop = Shop::new(PLAIN);
    shop.sql("CREATE PUBLICATION headwater_shop FOR TABLE t WHERE (id > 1)");
    shop.run(shop.source(&["t"]));
    shop.sql("ALTER PUBLICATION headwater_shop ADD TABLES IN SCHEMA public");
    shop.run(shop.source(&["t"]));
    shop.assert_copy_is_equal("public.t");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn child_that_is_dropped_before_the_snapshot_that_unlinks_it_is_emptied() {
    let shop = Shop::new(&format!("{ITEMS}; CREATE TABLE heir (PRIMARY KEY (id)) INHERITS (items)"));
    let pipeline = shop.start(shop.source(&["public.*"]));
    assert_eq!(shop.events()[0]["heirs"], serde_json::json!([["public", "heir"]]));
    let mut writer = shop.server().session("postgres");
    writer.sql("BEGIN; SELECT txid_current()");
    shop.sql("ALTER TABLE heir NO INHERIT items");
    await_problem(&pipeline, "public.heir is being copied again");
    shop.sql("DROP TABLE heir");
    until("the truncation", || shop.summary() == ["t items", "t heir", "t heir"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn without_snapshots_a_dropped_column_that_no_event_has_shown_is_reported_after_a_restart() {
    let shop = Shop::new(PLAIN);
    let source = || shop.source(&["t"]).snapshot(Snapshot::Never);
    let pipeline = shop.start(source());
    shop.sql("ALTER TABLE t DROP s");
    pipeline.wait_until_caught_up(LONG).unwrap();
    pipeline.stop(LONG).unwrap();
    shop.sql("ALTER TABLE t ADD s varchar(9)");
    await_problem(&shop.start(source()), "copies of public.t may be wrong");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn change_right_after_the_key_is_dropped_does_not_claim_that_key() {
    let shop = Shop::new(&format!("{PLAIN}; ALTER TABLE t REPLICA IDENTITY FULL"));
    let pipeline = shop.start(shop.source(&["t"]));
    shop.sql("ALTER TABLE t DROP CONSTRAINT t_pkey; INSERT INTO t VALUES (1)");
    until("the insert", || shop.end_offset() > 3);
    pipeline.stop(LONG).unwrap();
    let described = header(&records(&shop.broker, "shop")[3], "hw-columns").unwrap();
    assert!(described.contains(r#""stale":true"#), "{described}");
}

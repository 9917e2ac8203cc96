//! Comparing a copy with its source.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::connect::postgres::{PostgresConfig, PostgresSink, PostgresSource};
use headwater::connect::sqlite::{SqliteSink, SqliteSource};
use headwater::connect::verify::{RowDifference, SourceTables, TableReport, TargetTables, Verdict, Verifier};
use headwater::connect::{ConnectorError, Pipeline, Sink, Source};
use headwater::{Broker, Start};

use crate::postgres_server::Server;
use crate::support::LONG;

/// A SQLite file, or a database of a PostgreSQL server.
#[derive(Clone, Copy)]
enum Database<'a> {
    Sqlite(&'a tempfile::TempDir, &'static str),
    Postgres(&'a Server, &'static str),
}

impl<'a> Database<'a> {
    fn create(server: &'a Server, name: &'static str) -> Self {
        server.create_database(name);
        Self::Postgres(server, name)
    }

    fn path(&self) -> PathBuf {
        let Self::Sqlite(dir, name) = self else { panic!("not a file") };
        dir.path().join(name)
    }

    fn config(&self) -> PostgresConfig {
        let Self::Postgres(server, name) = self else { panic!("not on a server") };
        PostgresConfig::new(server.url(name))
    }

    /// Returns a function that runs statements in one session.
    fn session(&self) -> Box<dyn FnMut(&str) + Send> {
        match self {
            Self::Sqlite(..) => {
                let connection = rusqlite::Connection::open(self.path()).expect("opened");
                connection.busy_timeout(LONG).expect("set");
                connection.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF").expect("set");
                Box::new(move |sql| connection.execute_batch(sql).expect(sql))
            }
            Self::Postgres(server, name) => {
                let mut session = server.session(name);
                Box::new(move |sql| drop(session.sql(sql)))
            }
        }
    }

    fn sql(&self, sql: &str) {
        self.session()(sql);
    }
}

/// A running source with its sinks.
struct Copying {
    broker: Broker,
    source: Pipeline,
    tables: SourceTables,
    /// Every sink waits for this lock before each record.
    gate: Arc<Mutex<()>>,
}

impl Copying {
    fn start<S: Source + 'static>(source: S) -> Self
    where
        for<'a> &'a S: Into<SourceTables>,
    {
        let (broker, tables) = (Broker::in_memory().expect("a broker"), (&source).into());
        let source = broker.source("shop", source).start().expect("started");
        source.wait_until_caught_up(LONG).expect("caught up");
        Self { broker, source, tables, gate: Arc::default() }
    }

    fn of(database: Database<'_>, tables: &[&str]) -> Self {
        match database {
            Database::Sqlite(..) => Self::start(SqliteSource::new(database.path()).tables(tables.to_vec())),
            Database::Postgres(..) => Self::start(PostgresSource::new(database.config()).tables(tables.to_vec())),
        }
    }

    fn sink<S: Sink + 'static>(&self, sink: S) -> (Pipeline, Verifier)
    where
        for<'a> &'a S: Into<TargetTables>,
    {
        let (verifier, gate) = (Verifier::new("shop", self.tables.clone(), &sink), Arc::clone(&self.gate));
        let name = format!("copy{}", self.broker.pipelines().len());
        let sink = self.broker.sink(&name, Start::Earliest, sink).topics(["shop"]).map(move |record| {
            drop(gate.lock());
            record
        });
        let sink = sink.start().expect("started");
        sink.wait_until_caught_up(LONG).expect("caught up");
        let verifier = verifier.pipelines(&self.source, &sink);
        (sink, verifier)
    }

    fn to(&self, target: Database<'_>) -> (Pipeline, Verifier) {
        match target {
            Database::Sqlite(..) => self.sink(SqliteSink::new(target.path())),
            Database::Postgres(..) => self.sink(PostgresSink::new(target.config()).schema("public")),
        }
    }
}

/// Returns the report of each table, by its name without the schema `public`.
fn reports(verifier: &mut Verifier, timeout: Duration) -> BTreeMap<String, TableReport> {
    let tables = verifier.tables().expect("listed");
    tables.iter().map(|table| (table.to_string().replace("public.", ""), verifier.verify(table, timeout))).collect()
}

#[track_caller]
fn assert_equal(verifier: &mut Verifier) -> BTreeMap<String, TableReport> {
    let reports = reports(verifier, LONG);
    assert!(reports.values().all(|it| it.verdict == Verdict::Equal && it.is_complete), "{reports:#?}");
    reports
}

/// Asserts the numbers of changed, missing and extra rows.
#[track_caller]
fn assert_differs(report: &TableReport, rows: [u64; 3]) {
    let found = (report.verdict, [report.changed, report.missing, report.extra], report.undecided);
    assert_eq!(found, (Verdict::Different, rows, 0), "{report:#?}");
}

fn examples(report: &TableReport, difference: RowDifference) -> Vec<&str> {
    report.examples.iter().filter(|it| it.difference == difference).map(|it| &*it.key).collect()
}

/// Returns the start of a statement that has the numbers from 1 to `last` as `n` in `numbers`.
fn numbers(last: u32) -> String {
    format!("WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {last})")
}

/// Calls `test` with each pair of a source and a target that includes PostgreSQL.
fn with_postgres(test: fn(Database<'_>, Database<'_>)) {
    let (server, dir) = (Server::start(), tempfile::tempdir().expect("a directory"));
    test(Database::Sqlite(&dir, "shop"), Database::create(&server, "first"));
    test(Database::create(&server, "shop"), Database::Sqlite(&dir, "copy"));
    server.sql("shop", "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots");
    test(Database::create(&server, "other"), Database::create(&server, "second"));
}

fn with_sqlite(test: fn(Database<'_>, Database<'_>)) {
    let dir = tempfile::tempdir().expect("a directory");
    test(Database::Sqlite(&dir, "shop"), Database::Sqlite(&dir, "copy"));
}

fn each_kind_of_difference_is_found(source: Database<'_>, target: Database<'_>) {
    source.sql(&format!(
        "CREATE TABLE pairs (v text, n integer, name text, PRIMARY KEY (name, n));
         {} INSERT INTO pairs SELECT 'v', n / 2, CASE n % 2 WHEN 0 THEN 'a' ELSE 'B' END FROM numbers;
         CREATE TABLE narrow (id integer PRIMARY KEY, gone text, v text); INSERT INTO narrow VALUES (1, 'x', 'y');
         CREATE TABLE lost (id integer PRIMARY KEY); CREATE TABLE empty (id integer PRIMARY KEY)",
        numbers(6000)
    ));
    let copying = Copying::of(source, &["pairs", "narrow", "lost", "empty"]);
    let (sink, mut verifier) = copying.to(target);
    assert_eq!(assert_equal(&mut verifier)["pairs"].rows, 6000);

    // A running sink would notice the dropped table, and have it copied again.
    sink.stop(LONG).expect("stopped");
    let mut verifier = verifier.remote_pipelines(|_| Ok(()));
    target.sql(
        "UPDATE pairs SET v = NULL WHERE name = 'B' AND n = 2999; DELETE FROM pairs WHERE n = 50;
         INSERT INTO pairs (name, n) VALUES ('b', 1); ALTER TABLE pairs ADD own text;
         ALTER TABLE narrow DROP COLUMN gone; UPDATE narrow SET v = 'Y'; DROP TABLE lost",
    );
    let found = reports(&mut verifier, LONG);
    assert_differs(&found["pairs"], [1, 2, 1]);
    assert_eq!(examples(&found["pairs"], RowDifference::Changed), ["(name, n)=(B, 2999)"]);
    assert_eq!(examples(&found["pairs"], RowDifference::Extra), ["(name, n)=(b, 1)"]);
    assert_differs(&found["narrow"], [1, 0, 0]);
    assert_eq!(found["narrow"].missing_columns, ["gone"]);
    assert_eq!((found["lost"].is_table_missing, found["lost"].verdict), (true, Verdict::Different));
    assert_eq!(found["empty"].verdict, Verdict::Equal);
}

#[test]
fn sqlite_each_kind_of_difference_is_found() {
    with_sqlite(each_kind_of_difference_is_found);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_each_kind_of_difference_is_found() {
    with_postgres(each_kind_of_difference_is_found);
}

fn lag_is_no_difference(source: Database<'_>, target: Database<'_>) {
    source.sql("CREATE TABLE t (id integer PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'a'), (2, 'b')");
    let copying = Copying::of(source, &["t"]);
    let (sink, mut verifier) = copying.to(target);
    let closed = copying.gate.lock().expect("not poisoned");
    source.sql("UPDATE t SET v = 'c' WHERE id = 1; DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (3, 'd')");
    copying.source.wait_until_caught_up(LONG).expect("caught up");
    let late = &reports(&mut verifier, Duration::from_secs(2))["t"];
    assert_eq!((late.verdict, late.undecided, late.changed + late.missing + late.extra), (Verdict::Undecided, 3, 0));
    drop(closed);
    assert_equal(&mut verifier);

    // The sink has everything that is in the topic, and the source has not read the change.
    copying.source.stop(LONG).expect("stopped");
    sink.wait_until_caught_up(LONG).expect("caught up");
    source.sql("DELETE FROM t");
    let late = &reports(&mut verifier, LONG)["t"];
    assert_eq!((late.verdict, late.reason.as_deref()), (Verdict::Undecided, Some("pipeline \"shop\" has stopped")));
    let late = &reports(&mut verifier.remote_pipelines(|_| Ok(())), Duration::from_secs(2))["t"];
    assert_eq!((late.verdict, late.undecided), (Verdict::Undecided, 2), "{late:?}");
}

#[test]
fn sqlite_lag_is_no_difference() {
    with_sqlite(lag_is_no_difference);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_lag_is_no_difference() {
    with_postgres(lag_is_no_difference);
}

/// Runs the statements that `write` returns for 0, 1, 2 and so on, until `test` returns.
fn while_writing(source: Database<'_>, write: fn(u64) -> String, test: impl FnOnce()) {
    let (is_done, mut session) = (AtomicBool::new(false), source.session());
    std::thread::scope(|scope| {
        scope.spawn(|| (0..).take_while(|_| !is_done.load(Ordering::Relaxed)).for_each(|n| session(&write(n))));
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(test));
        is_done.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

fn rows_that_change_all_the_time_are_decided(source: Database<'_>, target: Database<'_>) {
    source.sql(&format!(
        "CREATE TABLE t (id integer PRIMARY KEY, n integer); {} INSERT INTO t SELECT -n, 0 FROM numbers",
        numbers(50)
    ));
    let copying = Copying::of(source, &["t"]);
    let (_sink, mut verifier) = copying.to(target);
    // The query leaves the source a turn to write to SQLite, and keeps the load below what the sink can apply.
    let write = |n| {
        format!(
            "UPDATE t SET n = n + 1 WHERE id = -1; INSERT INTO t VALUES ({n}, 0); DELETE FROM t WHERE id = {n} - 9 AND id >= 0;
             {} SELECT 1 FROM numbers WHERE n = 0",
            numbers(10_000)
        )
    };
    while_writing(source, write, || {
        (0..3).for_each(|_| drop(assert_equal(&mut verifier)));
        target.sql("UPDATE t SET n = 7 WHERE id = -2");
        assert_differs(&reports(&mut verifier, LONG)["t"], [1, 0, 0]);
    });
}

#[test]
fn sqlite_rows_that_change_all_the_time_are_decided() {
    with_sqlite(rows_that_change_all_the_time_are_decided);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_rows_that_change_all_the_time_are_decided() {
    with_postgres(rows_that_change_all_the_time_are_decided);
}

#[test]
fn sqlite_values_keep_their_type_and_keys_their_collation() {
    with_sqlite(|source, target| {
        source.sql(
            "CREATE TABLE t (k PRIMARY KEY, i INTEGER, r REAL, b BLOB, n NUMERIC, rowid TEXT) WITHOUT ROWID;
             INSERT INTO t VALUES (1, 1.5, 1, 'text', 2.0, 1), ('1', 'x', 9e999, x'00', '007', x'ff'), (x'31', 1, -0.0, 1, 9e999, ''),
                 (1.5, NULL, 'Infinity', 1.0, 0.1, CAST(x'ff' AS TEXT));
             CREATE TABLE names (name TEXT COLLATE NOCASE PRIMARY KEY); INSERT INTO names VALUES ('a'), ('B')",
        );
        let copying = Copying::of(source, &["T", "names"]);
        let (_sink, mut verifier) = copying.sink(SqliteSink::new(target.path()).rename_table("main.t", "renamed"));
        assert_eq!(assert_equal(&mut verifier)["t"].target, "renamed");
        target.sql("UPDATE renamed SET b = 1 WHERE k = 1.5; UPDATE names SET name = 'A' WHERE name = 'a'");
        target.sql("INSERT INTO names VALUES (NULL)");
        let found = reports(&mut verifier, LONG);
        assert_differs(&found["t"], [1, 0, 0]);
        assert_differs(&found["names"], [0, 1, 2]);
    });
}

#[test]
fn source_without_tables_and_sink_that_appends_are_refused() {
    with_sqlite(|source, target| {
        source.sql("CREATE TABLE t (id INTEGER PRIMARY KEY)");
        let (outbox, sink) = (SqliteSource::new(source.path()), SqliteSink::new(target.path()).append_to("t"));
        assert!(matches!(Verifier::new("shop", &outbox, &sink).tables(), Err(ConnectorError::Fatal(_))));
        let mut verifier = Verifier::new("shop", &SqliteSource::new(source.path()).tables(["t"]), &sink);
        assert!(reports(&mut verifier, LONG)["t"].reason.as_ref().is_some_and(|it| it.contains("appends")));
        let refusal = Copying::start(outbox).source.snapshot("t");
        assert!(matches!(refusal, Err(ConnectorError::Fatal(it)) if it.contains("cannot take snapshots")));
    });
}

/// Types, each with two values that differ.
const VALUES: &[[&str; 3]] = &[
    ["boolean", "true", "false"],
    ["bigint", "-9223372036854775808", "0"],
    ["numeric", "1.50", "NaN"],
    ["real", "0.1", "-Infinity"],
    ["double precision", "1e300", "3"],
    ["money", "-1234.50", "0"],
    ["character(3)", "a", "é"],
    ["text", "a\\\"{,} \n", "NULL"],
    ["bytea", "\\x00ff", ""],
    ["date", "0044-03-15 BC", "infinity"],
    ["timestamptz", "2024-02-29 12:00:00.5+02", "-infinity"],
    ["interval", "1 year -2 days 3 s", "0"],
    ["uuid", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a12"],
    ["jsonb", "{\"a\": [1.0, null]}", "\"a\""],
    ["bit(3)", "101", "000"],
    ["integer[]", "{{1,2},{3,NULL}}", "[0:1]={7,8}"],
    ["bytea[]", "{\"\\\\x01\"}", "{}"],
    ["mood", "sad", "happy"],
    ["mood[]", "{happy,sad}", "{NULL}"],
    ["feeling", "sad", "happy"],
    ["spot", "(1,\"a b\")", "(2,)"],
    ["citext", "a", "B"],
];

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_values_and_keys_of_any_type_equal_what_the_sinks_store() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let source = Database::create(&server, "shop");
    let mut sql = source.session();
    sql(
        "CREATE TYPE mood AS ENUM ('sad', 'happy'); CREATE DOMAIN feeling AS mood; CREATE TYPE spot AS (n int, t text);
         CREATE EXTENSION citext; CREATE TABLE plain (id int PRIMARY KEY, j json, x xml, p point, b box[]);
         INSERT INTO plain VALUES (1, '{ \"a\":1 }', '<a/>', '(1,2)', '{(1,1),(0,0);(2,2),(0,0)}');
         CREATE TABLE words (a citext, b int, PRIMARY KEY (a, b));
         INSERT INTO words SELECT chr(65 + n % 26 + n / 26 % 2 * 32), n FROM generate_series(1, 500) n",
    );
    let mut tables = vec!["plain".to_owned(), "words".to_owned()];
    for (index, [type_name, one, other]) in VALUES.iter().enumerate() {
        sql(&format!(
            "CREATE TABLE t{index} (k {type_name} PRIMARY KEY, v {type_name});
             INSERT INTO t{index} VALUES ('{one}', '{one}'), ('{other}', '{other}')"
        ));
        tables.push(format!("t{index}"));
    }
    let copying = Copying::start(PostgresSource::new(source.config()).tables(tables));
    for target in [Database::Sqlite(&dir, "copy"), Database::create(&server, "copy")] {
        let (sink, verifier) = copying.to(target);
        // Without pipelines to wait for, the rows that differ are reported at once.
        let mut verifier = verifier.remote_pipelines(|_| Err(ConnectorError::fatal("unknown")));
        assert_eq!(assert_equal(&mut verifier)["words"].rows, 500);
        sink.stop(LONG).unwrap();
        for index in 0..VALUES.len() {
            target.sql(&format!("UPDATE t{index} SET v = (SELECT v FROM t{index} ORDER BY k LIMIT 1)"));
        }
        target.sql("INSERT INTO t17 (k) VALUES ('no such mood')");
        for (name, report) in reports(&mut verifier, LONG).iter().filter(|(name, _)| name.starts_with('t')) {
            assert_eq!(report.undecided, if name == "t17" { 2 } else { 1 }, "{report:?}");
        }
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_target_with_types_of_its_own_equals_unless_it_has_rounded() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let (source, target) = (Database::Sqlite(&dir, "shop"), Database::create(&server, "copy"));
    source.sql(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, price REAL, at TEXT, flag INTEGER, doc TEXT, code TEXT, r REAL, any, b BLOB);
         INSERT INTO t VALUES (1, 1.5, '2024-01-02 03:04', 1, '{\"b\":1,\"a\":2}', 'a', 1e20, 1.0, 'text'),
             (2, 2, NULL, 0, '1', '', 2, x'01', x'01');
         CREATE TABLE days (day TEXT PRIMARY KEY, n INTEGER); INSERT INTO days VALUES ('2024-1-2', 1), ('2024-1-3', 2);
         CREATE TABLE mixed (k PRIMARY KEY); INSERT INTO mixed VALUES (1), (2.5), ('a'), (x'01')",
    );
    target.sql(
        "CREATE TABLE t (id numeric(9, 1) PRIMARY KEY, price numeric(9, 2), at timestamptz, flag boolean, doc jsonb, code char(3));
         CREATE TABLE days (day date PRIMARY KEY, n smallint)",
    );
    let copying = Copying::of(source, &["t", "days", "mixed"]);
    let (sink, mut verifier) = copying.to(target);
    assert_equal(&mut verifier);

    sink.stop(LONG).unwrap();
    source.sql("UPDATE t SET price = 1.501 WHERE id = 1; UPDATE t SET at = 'no time' WHERE id = 2");
    source.sql("UPDATE days SET day = '2024-1-3 12:00' WHERE n = 2");
    target.sql("INSERT INTO days VALUES ('2024-01-04', 3)");
    let found = reports(&mut verifier.remote_pipelines(|_| Ok(())), LONG);
    assert_differs(&found["t"], [2, 0, 0]);
    assert_differs(&found["days"], [0, 1, 2]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_partitions_and_what_the_publication_selects_are_compared_from_version_15() {
    let server = Server::start();
    let (source, target) = (Database::create(&server, "shop"), Database::create(&server, "copy"));
    source.sql(
        "CREATE TABLE parts (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) STORED) PARTITION BY HASH (id);
         CREATE TABLE part0 PARTITION OF parts FOR VALUES WITH (MODULUS 2, REMAINDER 0);
         CREATE TABLE part1 PARTITION OF parts FOR VALUES WITH (MODULUS 2, REMAINDER 1);
         INSERT INTO parts SELECT generate_series(1, 300);
         CREATE TABLE \"Some\" (id int PRIMARY KEY, v text, secret text);
         INSERT INTO \"Some\" SELECT generate_series(1, 10), 'v', 's';
         CREATE PUBLICATION chosen FOR TABLE parts, \"Some\" (id, v) WHERE (id > 5) WITH (publish_via_partition_root)",
    );
    let captured = PostgresSource::new(source.config())
        .tables(["parts", "\"Some\""])
        .publication("chosen")
        .exclude_columns(["parts.twice"]);
    let copying = Copying::start(captured);
    let (_sink, mut verifier) = copying.sink(PostgresSink::new(target.config()).rename_table("Some", "other.few"));
    let found = assert_equal(&mut verifier);
    assert_eq!((found["parts"].rows, found["\"Some\""].rows), (300, 5));
    target.sql("INSERT INTO other.few VALUES (1, 'v'); DELETE FROM parts WHERE id > 298");
    let found = reports(&mut verifier, LONG);
    assert_differs(&found["\"Some\""], [0, 0, 1]);
    assert_differs(&found["parts"], [0, 2, 0]);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_schemas_heirs_excluded_columns_and_tables_without_a_key_are_compared() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let source = Database::create(&server, "shop");
    source.sql(
        "CREATE TABLE parent (id int PRIMARY KEY, secret text); INSERT INTO parent VALUES (1, 's');
         CREATE SCHEMA other; CREATE TABLE other.child (v int, PRIMARY KEY (id)) INHERITS (parent);
         INSERT INTO other.child VALUES (1, 's', 1), (2, 's', 2);
         CREATE TABLE log (n int, v text); ALTER TABLE log REPLICA IDENTITY FULL;
         INSERT INTO log VALUES (1, 'a'), (1, 'a'), (2, NULL), (3, 'hot');
         CREATE TABLE headwater_definitions (name text PRIMARY KEY)",
    );
    let captured = PostgresSource::new(source.config()).tables(["public.*"]).exclude_columns(["parent.secret"]);
    let copying = Copying::start(captured);
    for target in [Database::Sqlite(&dir, "copy"), Database::create(&server, "copy")] {
        let (_sink, mut verifier) = copying.to(target);
        let rows =
            Vec::from_iter(assert_equal(&mut verifier).into_iter().map(|(name, it)| format!("{name} {}", it.rows)));
        assert_eq!(rows, ["log 4", "other.child 2", "parent 1"]);
        let write =
            |_| "UPDATE log SET n = n + 1 WHERE v = 'hot'; SELECT FROM generate_series(1, 99999) n WHERE n = 0".into();
        while_writing(source, write, || drop(assert_equal(&mut verifier)));

        target.sql(
            "DELETE FROM log WHERE v = 'a'; INSERT INTO log VALUES (1, 'a'), (2, NULL); DELETE FROM child WHERE id = 2",
        );
        let found = reports(&mut verifier, LONG);
        assert_differs(&found["log"], [0, 1, 1]);
        assert_eq!(examples(&found["log"], RowDifference::Missing), ["(n, v)=(1, a)"]);
        assert_eq!(examples(&found["log"], RowDifference::Extra), ["(n, v)=(2, NULL)"]);
        assert_differs(&found["other.child"], [0, 1, 0]);
        assert_eq!(found["parent"].verdict, Verdict::Equal);
    }
}

fn snapshot_on_command_repairs_a_copy(source: Database<'_>, target: Database<'_>) {
    source.sql("CREATE TABLE t (id integer PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'a'), (2, 'b')");
    let copying = Copying::of(source, &["t"]);
    let (_sink, mut verifier) = copying.to(target);
    for damage in ["UPDATE t SET id = 3 WHERE id = 2", "ALTER TABLE t DROP COLUMN v"] {
        target.sql(damage);
        let report = &reports(&mut verifier, LONG)["t"];
        assert_eq!(report.verdict, Verdict::Different, "{report:?}");
        copying.source.snapshot(&report.table).expect("requested");
        assert_equal(&mut verifier);
        assert_eq!(copying.source.snapshot_refusal(&report.table), None);
    }
    copying.source.snapshot("absent").expect("requested");
    copying.source.wait_until_caught_up(LONG).expect("caught up");
    assert_eq!(copying.source.pending_snapshots(), [""; 0]);
    assert!(copying.source.snapshot_refusal("absent").is_some());
    copying.source.stop(LONG).expect("stopped");
    assert!(matches!(copying.source.snapshot("t"), Err(ConnectorError::Fatal(it)) if it.contains("has stopped")));
}

#[test]
fn sqlite_snapshot_on_command_repairs_a_copy() {
    with_sqlite(snapshot_on_command_repairs_a_copy);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_snapshot_on_command_repairs_a_copy() {
    with_postgres(snapshot_on_command_repairs_a_copy);
}

/// Returns the source table of each copy that is left over.
fn leftovers(verifier: &mut Verifier, sink: &str) -> Vec<String> {
    let found = verifier.leftovers(sink, LONG).expect("listed");
    for (_, report) in &found {
        let facts = (report.verdict, report.state, report.is_table_extra, report.is_repairable);
        assert_eq!(facts, (Verdict::Different, Some("gone"), true, false), "{report:?}");
    }
    found.iter().map(|(table, _)| table.to_string().replace("public.", "")).collect()
}

fn tables_and_columns_that_are_left_over_are_named(source: Database<'_>, target: Database<'_>) {
    source.sql(
        "CREATE TABLE dropped (id integer PRIMARY KEY);
         CREATE TABLE kept (id integer PRIMARY KEY, old text); INSERT INTO kept VALUES (1, 'a')",
    );
    // The sink drops no column of a table that it has not created.
    target.sql("CREATE TABLE kept (id integer PRIMARY KEY, old text, own text); CREATE TABLE own (id integer)");
    let copying = Copying::of(source, &["dropped", "kept"]);
    let (sink, mut verifier) = copying.to(target);
    assert_eq!(assert_equal(&mut verifier)["kept"].state, Some("current"));
    assert_eq!(leftovers(&mut verifier, sink.name()), [""; 0]);

    source
        .sql("BEGIN; DROP TABLE kept; CREATE TABLE kept (id integer PRIMARY KEY); INSERT INTO kept VALUES (1); COMMIT");
    copying.source.wait_until_caught_up(LONG).expect("caught up");
    let report = &reports(&mut verifier, LONG)["kept"];
    assert_eq!((report.verdict, &*report.extra_columns), (Verdict::Different, &["old".to_owned()][..]), "{report:?}");
    target.sql("ALTER TABLE kept DROP COLUMN old");
    assert_equal(&mut verifier);

    source.sql("DROP TABLE dropped");
    let mut verifier = verifier.remote_pipelines(|_| Ok(()));
    assert_eq!(leftovers(&mut verifier, sink.name()), ["dropped"]);
    assert_eq!(leftovers(&mut verifier, "another"), [""; 0]);
    sink.stop(LONG).expect("stopped");
    target.sql("DROP TABLE dropped");
    assert_eq!(leftovers(&mut verifier, sink.name()), [""; 0]);
}

#[test]
fn sqlite_tables_and_columns_that_are_left_over_are_named() {
    with_sqlite(tables_and_columns_that_are_left_over_are_named);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_tables_and_columns_that_are_left_over_are_named() {
    with_postgres(tables_and_columns_that_are_left_over_are_named);
}

fn target_with_foreign_rows_is_refused_and_not_repairable(source: Database<'_>, target: Database<'_>) {
    for name in ["theirs", "ours"] {
        source.sql(&format!("CREATE TABLE {name} (id integer PRIMARY KEY); INSERT INTO {name} VALUES (1)"));
        target.sql(&format!("CREATE TABLE {name} (id integer PRIMARY KEY)"));
    }
    target.sql("INSERT INTO theirs VALUES (1)");
    let copying = Copying::of(source, &["theirs", "ours"]);
    let (_sink, mut verifier) = copying.to(target);
    let tables = verifier.tables().expect("listed");
    let refusal = verifier.check_targets(&tables, Start::Earliest).expect_err("refused").to_string();
    assert!(refusal.contains("theirs") && !refusal.contains("ours"), "{refusal}");

    // The rows are equal, but the copy will not follow.
    let found = reports(&mut verifier, LONG);
    let facts = |name: &str| (found[name].verdict, found[name].state, found[name].is_repairable);
    assert_eq!(facts("theirs"), (Verdict::Different, Some("set_aside"), false), "{found:#?}");
    assert_eq!(facts("ours"), (Verdict::Equal, Some("current"), true), "{found:#?}");
}

#[test]
fn sqlite_target_with_foreign_rows_is_refused_and_not_repairable() {
    with_sqlite(target_with_foreign_rows_is_refused_and_not_repairable);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_target_with_foreign_rows_is_refused_and_not_repairable() {
    with_postgres(target_with_foreign_rows_is_refused_and_not_repairable);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_table_that_the_source_refuses_differs_and_staging_tables_are_ignored() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let source = Database::create(&server, "shop");
    source.sql(
        "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); CREATE TABLE u (id int PRIMARY KEY);
         CREATE TABLE headwater_staging_0 (id int PRIMARY KEY)",
    );
    let copying = Copying::of(source, &["public.*"]);
    let (_sink, mut verifier) = copying.to(Database::Sqlite(&dir, "copy"));
    assert!(assert_equal(&mut verifier).keys().eq(["t", "u"]));
    source.sql("ALTER TABLE t DROP CONSTRAINT t_pkey");
    let report = &reports(&mut verifier, LONG)["t"];
    assert_eq!((report.verdict, report.state, report.is_repairable), (Verdict::Different, Some("set_aside"), false));
    assert!(report.cause.as_ref().is_some_and(|cause| cause.contains("no key")), "{report:?}");
}

#[test]
fn stuck_pipeline_gets_the_whole_timeout_only_once() {
    let dir = tempfile::tempdir().unwrap();
    let (source, timeout) = (Database::Sqlite(&dir, "shop"), Duration::from_secs(5));
    source.sql("CREATE TABLE a (id integer PRIMARY KEY); CREATE TABLE b (id integer PRIMARY KEY)");
    let copying = Copying::of(source, &["a", "b"]);
    let (sink, verifier) = copying.to(Database::Sqlite(&dir, "copy"));
    sink.stop(LONG).unwrap();
    source.sql("INSERT INTO a VALUES (1); INSERT INTO b VALUES (1)");
    let (sender, waits) = std::sync::mpsc::channel();
    let mut verifier = verifier.remote_pipelines(move |wait| {
        sender.send(wait).unwrap();
        std::thread::sleep(wait);
        Err(ConnectorError::retry("stuck"))
    });
    let found = reports(&mut verifier, timeout);
    assert!(found.values().all(|it| it.verdict == Verdict::Undecided), "{found:?}");
    assert!(waits.try_iter().filter(|wait| *wait > Duration::from_secs(3)).count() <= 1);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_column_that_is_excluded_under_a_former_name_is_not_missing() {
    let (server, dir) = (Server::start(), tempfile::tempdir().unwrap());
    let source = Database::create(&server, "shop");
    source.sql("CREATE TABLE t (id int PRIMARY KEY, card text); INSERT INTO t VALUES (1, 's')");
    let copying = Copying::start(PostgresSource::new(source.config()).tables(["public.*"]).exclude_columns(["t.card"]));
    let (_sink, mut verifier) = copying.to(Database::Sqlite(&dir, "copy"));
    for migration in ["SELECT", "ALTER TABLE t RENAME card TO pan", "ALTER TABLE t RENAME TO u"] {
        source.sql(migration);
        assert_eq!(assert_equal(&mut verifier).len(), 1);
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_generated_column_is_copied_or_reported_as_missing() {
    let server = Server::start();
    let (source, target) = (Database::create(&server, "shop"), Database::create(&server, "copy"));
    source.sql(
        "CREATE TABLE t (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (2 * id) STORED); INSERT INTO t VALUES (1)",
    );
    // An earlier release has created this publication.
    source.sql(
        "CREATE PUBLICATION headwater_shop FOR TABLE t WITH (publish_via_partition_root);
         COMMENT ON PUBLICATION headwater_shop IS 'Managed by Headwater for the replication slot headwater_shop'",
    );
    let copying = Copying::of(source, &["t"]);
    let (_sink, mut verifier) = copying.to(target);
    source.sql("INSERT INTO t VALUES (2)");
    if server.sql("shop", "SELECT current_setting('server_version_num')::int >= 180000") == "t" {
        assert_equal(&mut verifier);
        assert_eq!(server.sql("copy", "SELECT sum(twice) FROM t"), "6");
        return;
    }
    let found = &reports(&mut verifier, LONG)["t"];
    assert_eq!(
        (found.verdict, &found.missing_columns[..], found.is_repairable),
        (Verdict::Different, &["twice".to_owned()][..], false)
    );
    assert!(found.cause.as_ref().is_some_and(|cause| cause.contains("exclude_columns")), "{found:#?}");
    target.sql("ALTER TABLE t ADD twice int GENERATED ALWAYS AS (2 * id) STORED");
    assert_equal(&mut verifier);
}

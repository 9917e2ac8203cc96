//! `SqliteSource::tables` into `SqliteSink`. The source database is the oracle for the copy.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use headwater::connect::sqlite::{SqliteSink, SqliteSource};
use headwater::connect::{CONTINUES_HEADER, OnBadRecord, Pipeline, SourceBuilder};
use headwater::{Broker, CleanupPolicy, Start};
use rusqlite::Connection;

use super::{Site, assert_contains, catch_up, connect, finish, query, run, until_retrying};
use crate::support::{LONG, Random, failure, header, records, until, until_error, values};

impl Site {
    pub(super) fn capture(&self, tables: &[&str]) -> SourceBuilder {
        self.broker.source("app", SqliteSource::new(self.path("app")).tables(tables.iter().copied())).topic("in")
    }

    fn apply(&self) -> Pipeline {
        self.broker
            .sink("copy", Start::Earliest, SqliteSink::new(self.path("copy")))
            .topics(["in"])
            .start()
            .expect("started")
    }

    /// Brings the copy up to date, and checks that `sql` returns the same rows from it as from the source.
    #[track_caller]
    pub(super) fn assert_equal(&self, source: &Pipeline, sql: &str) {
        catch_up(source);
        finish(self.apply());
        let [expected, mut found] = ["app", "copy"].map(|name| query(&connect(&self.path(name)), sql));
        assert!(!expected.is_empty());
        found.extend((found.len() < expected.len()).then(|| "no more rows".into()));
        assert_eq!(expected.iter().zip(&found).find(|(expected, found)| expected != found), None);
        assert_eq!(expected.len(), found.len());
    }

    /// Does the same with a source of `table` that runs only during the call.
    #[track_caller]
    fn assert_equal_after_start(&self, table: &str, sql: &str) {
        let source = self.capture(&[table]).start().expect("started");
        self.assert_equal(&source, sql);
        source.stop(LONG).expect("stopped");
    }
}

#[expect(clippy::print_stdout, reason = "a failure must show its seed")]
fn seeded_by_time() -> Random {
    let seed = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_nanos() as u64;
    println!("seed {seed}");
    Random::from_seed(seed)
}

fn fill(app: &Connection, rows: u32, insert: &str) {
    run(
        app,
        &format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) {insert} FROM n"),
    );
}

#[test]
fn every_value_keeps_its_type_in_every_kind_of_column() {
    let site = Site::new();
    let app = site.database("app", "CREATE TABLE t (k INT PRIMARY KEY, i INT, r REAL, t TEXT, b BLOB, n DECIMAL, a)");
    let literals = [
        "NULL",
        "0",
        "-9223372036854775808",
        "9223372036854775807",
        "1.0",
        "-0.0",
        "0.1 + 0.2",
        "1e300",
        "5e-324",
        "9e999",
        "-9e999",
        "''",
        "'007'",
        "'1e5'",
        "'NaN'",
        "'Infinity'",
        "'AA=='",
        r#"'{"blob":"AA=="}'"#,
        "'é\"\\' || char(0, 10)",
        "CAST(x'ff' AS TEXT)",
        "x''",
        "x'00ff'",
    ];
    let mut random = seeded_by_time();
    let mut write = |tag: &str| {
        for (at, value) in literals.iter().enumerate() {
            run(&app, &format!("INSERT INTO t SELECT '{tag}{at}', v, v, v, v, v, v FROM (SELECT {value} AS v)"));
        }
        for _ in 0..1000 {
            let real = f64::from_bits(random.below(u64::MAX));
            app.execute("INSERT INTO t VALUES (randomblob(9), ?1, ?1, ?1, ?1, ?1, ?1)", [real]).unwrap();
        }
    };
    run(&app, "PRAGMA journal_mode = WAL");
    write("snapshot");
    let source = site.capture(&["t"]).start().unwrap();
    catch_up(&source);
    write("trigger");
    run(&app, "UPDATE t SET k = 1.5 WHERE k = 'trigger3'; DELETE FROM t WHERE k > x'f0'");
    site.assert_equal(&source, "SELECT * FROM t ORDER BY k");
}

#[test]
fn events_have_debeziums_shape() {
    let site = Site::new();
    let app =
        site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY, b BLOB); INSERT INTO t VALUES (1, x'00ff')");
    let source = site.capture(&["t"]).start().unwrap();
    catch_up(&source);
    run(
        &app,
        "BEGIN IMMEDIATE; UPDATE t SET b = NULL; UPDATE t SET id = 2; DELETE FROM t;
         INSERT INTO t (id) VALUES (3); COMMIT",
    );
    finish(source);
    let found = records(&site.broker, "in").into_iter().map(|record| {
        let event: serde_json::Value = serde_json::from_slice(record.value.as_ref().unwrap()).unwrap();
        let more = header(&record, CONTINUES_HEADER).map_or("end", |_| "more");
        let [op, before, after] = ["op", "before", "after"].map(|field| event[field].clone());
        let key = String::from_utf8(record.key.unwrap()).unwrap();
        format!("{op} {key} {before} {} {} {} {more}", after["id"], after["b"], event["source"]["snapshot"])
    });
    assert_eq!(
        found.collect::<Vec<_>>(),
        [
            r#""t" {} null null null "true" more"#,
            r#""r" {"id":1} null 1 "AP8=" "true" end"#,
            r#""u" {"id":1} null 1 null "false" more"#,
            r#""u" {"id":2} {"id":1} 2 null "false" more"#,
            r#""d" {"id":2} {"id":2} null null "false" more"#,
            r#""c" {"id":3} null 3 null "false" end"#,
        ]
    );
}

#[test]
fn rows_that_replace_deletes_are_deleted_in_the_copy() {
    for recursive in ["OFF", "ON"] {
        let site = Site::new();
        let app = site.database("app", "CREATE TABLE t (k TEXT COLLATE NOCASE PRIMARY KEY, mail UNIQUE, n)");
        run(
            &app,
            "INSERT INTO t VALUES ('a', 1, 0), ('b', 2, 0), ('c', 3, 0), ('d', 4, 0),
                ('e', 5, 0), ('f', 6, 0), ('g', 7, 0)",
        );
        let source = site.capture(&["t"]).start().unwrap();
        catch_up(&source);
        run(&app, &format!("PRAGMA recursive_triggers = {recursive}"));
        run(
            &app,
            "INSERT OR REPLACE INTO t VALUES ('A', 2, 1); INSERT OR IGNORE INTO t VALUES ('x', 3, 1);
             UPDATE OR REPLACE t SET mail = 4 WHERE k = 'c'; UPDATE OR REPLACE t SET k = 'f' WHERE k = 'e';
             INSERT INTO t VALUES ('y', 7, 1) ON CONFLICT (mail) DO UPDATE SET n = 2, k = 'G'",
        );
        site.assert_equal(&source, "SELECT * FROM t ORDER BY mail");
    }
}

#[test]
fn applications_own_triggers_and_cascades_are_captured() {
    let site = Site::new();
    let app = site.database(
        "app",
        r#"CREATE TABLE "new" (id INTEGER PRIMARY KEY, n, version DEFAULT 0);
           CREATE TABLE "a ""b'" ("x""y" INTEGER PRIMARY KEY,
               parent REFERENCES "new" ON DELETE CASCADE, twice AS ("x""y" * 2))"#,
    );
    let source = site.capture(&["new", "a \"b'", "NEW"]).start().unwrap();
    catch_up(&source);
    // SQLite runs the newest trigger first.
    run(
        &app,
        r#"CREATE TRIGGER bump AFTER UPDATE OF n ON "new" BEGIN UPDATE "new" SET version = version + 1 WHERE n = 5; END;
           INSERT INTO "new" (id) VALUES (1), (2); INSERT INTO "a ""b'" VALUES (1, 1), (2, 2);
           UPDATE "new" SET n = 5 WHERE id = 1; DELETE FROM "new" WHERE id = 2"#,
    );
    site.assert_equal(&source, r#"SELECT * FROM "new", "a ""b'""#);
}

#[test]
fn row_that_a_newer_trigger_hides_by_failing_is_copied() {
    let site = Site::new();
    let app = site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY); CREATE TABLE audit (id UNIQUE)");
    finish(site.capture(&["t"]).start().unwrap());
    run(
        &app,
        "INSERT INTO audit VALUES (1); CREATE TRIGGER own AFTER INSERT ON t BEGIN INSERT INTO audit VALUES (new.id); END",
    );
    assert!(app.execute("INSERT OR FAIL INTO t VALUES (1)", []).is_err());
    assert_eq!(query(&app, "SELECT * FROM t"), ["1"]);
    site.assert_equal(&site.capture(&["t"]).start().unwrap(), "SELECT * FROM t");
}

#[test]
fn migrations_are_followed() {
    let site = Site::new();
    let app =
        site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY, a); INSERT INTO t VALUES (1, 1), (2, 2), (3, 3)");
    finish(site.capture(&["t"]).start().unwrap());
    run(&app, "UPDATE t SET a = 0; ALTER TABLE t ADD b DEFAULT 'old'; INSERT INTO t VALUES (4, 4, 'new'); VACUUM");
    let source = site.capture(&["t"]).start().unwrap();
    site.assert_equal(&source, "SELECT * FROM t");
    let truncates = || values(&site.broker, "in").iter().filter(|event| event.contains(r#""op":"t""#)).count();
    assert_eq!(truncates(), 1);

    run(&app, "ALTER TABLE t RENAME a TO c; UPDATE t SET c = 9 WHERE id = 1");
    site.assert_equal(&source, "SELECT id, b, c FROM t");

    run(
        &app,
        "CREATE TABLE u (id INTEGER PRIMARY KEY, c, b); INSERT INTO u SELECT * FROM t WHERE id > 1; DROP TABLE t",
    );
    until_retrying(&source, "no table \"t\"");
    run(&app, "ALTER TABLE u RENAME TO t");
    site.assert_equal(&source, "SELECT id, b, c FROM t");
    assert_eq!(truncates(), 2);

    run(&app, "BEGIN IMMEDIATE");
    for name in query(&app, "SELECT name FROM sqlite_schema WHERE type = 'trigger'") {
        run(&app, &format!("DROP TRIGGER {name}"));
    }
    run(&app, "ALTER TABLE t DROP b; DELETE FROM t WHERE id = 2; COMMIT");
    site.assert_equal(&source, "SELECT id, c FROM t");
}

/// Returns the header `hw-columns` of the last event.
fn last_columns(site: &Site) -> serde_json::Value {
    let record = records(&site.broker, "in").pop().expect("an event");
    serde_json::from_str(&header(&record, "hw-columns").expect("a header")).expect("JSON")
}

#[test]
fn origin_outlasts_the_pipeline_and_differs_between_databases() {
    let origins = [Site::new(), Site::new()].map(|site| {
        site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY)");
        let [first, second] = [(); 2].map(|()| {
            finish(site.capture(&["t"]).start().unwrap());
            site.capture(&["t"]).drop_pipeline().unwrap();
            last_columns(&site)
        });
        assert_eq!((&first["origin"], &first["snapshot"]), (&second["origin"], &true.into()));
        first["origin"].as_str().unwrap().strip_prefix("sqlite:").unwrap().to_owned()
    });
    assert_ne!(origins[0], origins[1]);
}

#[test]
fn column_that_is_added_to_an_empty_table_is_announced() {
    let site = Site::new();
    let app = site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY)");
    finish(site.capture(&["t"]).start().unwrap());
    run(&app, "ALTER TABLE t ADD plan TEXT DEFAULT 'free'");
    finish(site.capture(&["t"]).start().unwrap());
    assert_eq!(last_columns(&site)["columns"][1][0], "plan");
}

#[test]
fn snapshot_is_taken_on_request() {
    let site = Site::new();
    site.database(
        "app",
        r#"CREATE TABLE t (id INTEGER PRIMARY KEY); CREATE TABLE "a.b" (id INTEGER PRIMARY KEY);
           INSERT INTO t VALUES (1); INSERT INTO "a.b" VALUES (1)"#,
    );
    let source = site.capture(&["t", "a.b"]).start().unwrap();
    catch_up(&source);
    let requests = [("T", "t t, r t"), (r#""main"."a.b""#, "t a.b, r a.b"), ("a.b", "t a.b, r a.b"), ("b", "")];
    for (request, expected) in requests.into_iter().chain([("*", "t t, t a.b, r t, r a.b")]) {
        let before = values(&site.broker, "in").len();
        source.snapshot(request).unwrap();
        catch_up(&source);
        let describe = |event: &String| {
            let event: serde_json::Value = serde_json::from_str(event).unwrap();
            format!("{} {}", event["op"], event["source"]["table"]).replace('"', "")
        };
        assert_eq!(values(&site.broker, "in")[before..].iter().map(describe).collect::<Vec<_>>().join(", "), expected);
        assert_eq!(
            source.snapshot_refusal(request).is_some_and(|it| it.contains("snapshot of b")),
            expected.is_empty()
        );
    }
}

#[test]
fn rows_that_a_failed_statement_keeps_are_captured() {
    let site = Site::new();
    let app = site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY)");
    let source = site.capture(&["t"]).start().unwrap();
    catch_up(&source);
    for id in 1..3 {
        app.execute("INSERT OR FAIL INTO t VALUES (?1), (?1)", [id]).unwrap_err();
        site.assert_equal(&source, "SELECT * FROM t");
    }
}

#[test]
fn compacted_topic_takes_only_one_table() {
    let site = Site::new();
    site.broker.topic("compacted").cleanup_policy(CleanupPolicy::Compact).create().unwrap();
    site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY); CREATE TABLE u (id INTEGER PRIMARY KEY)");
    assert_contains(failure(&site.capture(&["t", "u"]).topic("compacted").start().unwrap()), "is compacted");
    assert_eq!(records(&site.broker, "compacted").len(), 0);
    finish(site.capture(&["t", "T"]).topic("compacted").start().unwrap());
}

#[test]
fn sink_does_not_write_to_the_table_that_its_events_come_from() {
    let site = Site::new();
    let app = site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)");
    finish(site.capture(&["t"]).start().unwrap());
    let sink = || SqliteSink::new(site.path("app"));
    let start = |sink| site.broker.sink("copy", Start::Earliest, sink).topics(["in"]).start().unwrap();
    assert_contains(start(sink()).wait_until_caught_up(LONG).unwrap_err(), "is the source of these events");
    #[cfg(unix)]
    {
        std::os::unix::fs::symlink(site.path("app"), site.path("link")).unwrap();
        let linked = start(SqliteSink::new(site.path("link")));
        assert_contains(linked.wait_until_caught_up(LONG).unwrap_err(), "is the source of these events");
    }
    finish(start(sink().rename_table("t", "u")));
    assert_eq!(query(&app, "SELECT * FROM t, u"), ["1 1"]);
}

#[test]
fn null_key_stops_a_later_snapshot() {
    let site = Site::new();
    site.database("app", "CREATE TABLE t (k PRIMARY KEY); CREATE TABLE u (k PRIMARY KEY); INSERT INTO u VALUES (NULL)");
    finish(site.capture(&["t"]).start().unwrap());
    let source = site.capture(&["t", "u"]).start().unwrap();
    assert_contains(source.wait_until_caught_up(LONG).unwrap_err(), "is NULL in a row");
}

#[test]
fn triggers_go_with_their_table_or_their_pipeline() {
    let site = Site::new();
    let app = site
        .database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY, u UNIQUE); CREATE TABLE u (id INTEGER PRIMARY KEY)");
    finish(site.capture(&["t", "u"]).start().unwrap());
    finish(site.capture(&["t"]).start().unwrap());
    assert_eq!(query(&app, "SELECT DISTINCT tbl_name FROM sqlite_schema WHERE type = 'trigger'"), ["'t'"]);
    site.capture(&["t"]).drop_pipeline().unwrap();
    let left =
        "SELECT name FROM sqlite_schema WHERE name LIKE 'headwater:%' UNION ALL SELECT outbox FROM headwater_sources";
    assert_eq!(query(&app, left), [""; 0]);
}

#[test]
fn snapshot_lets_the_application_write_and_resumes_after_a_stop() {
    let site = Site::new();
    let app = site.database("app", "CREATE TABLE t (a TEXT, b INT, PRIMARY KEY (a COLLATE NOCASE, b)) WITHOUT ROWID");
    fill(&app, 10_000, "INSERT INTO t SELECT char(65 + i % 26 + i % 3 % 2 * 32), i");
    let (writer, (sender, written)) = (site.database("app", "PRAGMA busy_timeout = 0"), std::sync::mpsc::channel());
    // The transform runs between two steps of the snapshot, so this write fails if the source keeps any lock.
    let mut is_first = true;
    let builder = site.capture(&["t"]).map(move |record| {
        if std::mem::take(&mut is_first) {
            sender.send(writer.execute("UPDATE t SET b = b WHERE b = 25", [])).unwrap();
        }
        record
    });
    let source = builder.start().unwrap();
    assert_eq!(written.recv_timeout(LONG).unwrap(), Ok(1));
    source.stop(LONG).unwrap();
    site.assert_equal(&site.capture(&["t"]).start().unwrap(), "SELECT * FROM t ORDER BY b");
    assert_eq!(values(&site.broker, "in").iter().filter(|event| event.contains(r#""op":"r""#)).count(), 10_000);
}

#[test]
fn changes_are_read_without_the_write_lock() {
    let site = Site::new();
    let app = site.database("app", "PRAGMA journal_mode = WAL; CREATE TABLE t (id INTEGER PRIMARY KEY)");
    finish(site.capture(&["t"]).start().unwrap());
    fill(&app, 5000, "INSERT INTO t SELECT i");
    run(&app, "ALTER TABLE t ADD needs_new_triggers");
    // A sink on the same database does this until it has the end of the transaction.
    run(&app, "BEGIN IMMEDIATE");
    let source = site.capture(&["t"]).start().unwrap();
    until("the transaction", || source.status().records >= 5000);
    run(&app, "COMMIT");
}

/// Returns the operation of each event from the index `from` on, with `<` if it begins a snapshot and `>` if it ends one.
fn operations(site: &Site, from: usize) -> String {
    let describe = |record: &headwater::OwnedRecord| {
        let event: serde_json::Value = serde_json::from_slice(record.value.as_ref().expect("a value")).expect("JSON");
        let notice = header(record, "hw-table").unwrap_or_default();
        let mark = |field, mark| if notice.contains(field) { mark } else { "" };
        format!("{}{}{}", mark("begin", "<"), event["op"].as_str().expect("text"), mark("end", ">"))
    };
    records(&site.broker, "in")[from..].iter().map(describe).collect::<Vec<_>>().join(" ")
}

#[test]
fn changes_and_snapshots_leave_an_open_transaction_able_to_write() {
    let site = Site::new();
    let app = site.database("app", "PRAGMA journal_mode = WAL; CREATE TABLE t (id INTEGER PRIMARY KEY, n)");
    fill(&app, 10_000, "INSERT INTO t SELECT i, 0");
    let (writer, (sender, written)) = (connect(&site.path("app")), std::sync::mpsc::channel());
    // Each transaction reads, stays open for a quarter of the snapshot, and then writes.
    let mut events = 0;
    let builder = site.capture(&["t"]).map(move |record| {
        events += 1;
        if events % 2500 == 1 {
            let updated = writer.execute_batch("UPDATE t SET n = n + 1 WHERE id = 1");
            run(&writer, if events > 1 { "COMMIT" } else { "" });
            run(&writer, if events < 10_000 { "BEGIN; SELECT max(id) FROM t" } else { "" });
            sender.send(updated).unwrap();
        }
        record
    });
    let source = builder.start().unwrap();
    let failures = (0..5).filter(|_| written.recv_timeout(LONG).unwrap().is_err()).count();
    // On a slow machine, a regular cleanup can fall into one of them.
    assert!(failures <= 1, "{failures} transactions have failed");
    site.assert_equal(&source, "SELECT * FROM t");
}

#[test]
fn rebuild_that_restores_the_triggers_is_noticed() {
    let site = Site::new();
    let app = site.database(
        "app",
        "CREATE TABLE t (id INTEGER PRIMARY KEY, a, b); INSERT INTO t VALUES (1, 1, 1), (2, 2, 2), (3, 3, 3)",
    );
    let with_saved_triggers = |migration: &str| {
        let saved = query(&app, "SELECT sql FROM sqlite_schema WHERE tbl_name = 't' AND type = 'trigger'");
        let drops = query(&app, r#"SELECT 'DROP TRIGGER "' || name || '"' FROM sqlite_schema WHERE type = 'trigger'"#);
        let [saved, drops] =
            [saved, drops].map(|all| Vec::from_iter(all.iter().map(|it| it.trim_matches('\''))).join(";"));
        run(&app, &format!("BEGIN IMMEDIATE; {drops}; {migration}; {saved}; COMMIT; VACUUM"));
    };
    let rebuild = |columns: &str, values: &str| {
        with_saved_triggers(&format!(
            "CREATE TABLE u (id INTEGER PRIMARY KEY, {columns}); INSERT INTO u SELECT id, {values} FROM t WHERE id <> 2;
             DROP TABLE t; ALTER TABLE u RENAME TO t"
        ));
    };
    let source = site.capture(&["t"]).start().unwrap();
    catch_up(&source);
    rebuild("a, b", "a + 1, b");
    site.assert_equal(&source, "SELECT * FROM t");
    with_saved_triggers("UPDATE t SET b = 0");
    site.assert_equal(&source, "SELECT * FROM t");
    source.stop(LONG).unwrap();

    rebuild("a, b", "a + 1, b");
    site.assert_equal_after_start("t", "SELECT * FROM t");
    rebuild("a", "a + 1");
    run(&app, "INSERT INTO t VALUES (4, 4); UPDATE t SET a = a + 1");
    site.assert_equal(&site.capture(&["t"]).start().unwrap(), "SELECT * FROM t");
}

#[test]
fn column_can_be_dropped_unless_it_is_the_last() {
    let site = Site::new();
    let app = site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY, a, b); INSERT INTO t VALUES (1, 1, 1)");
    finish(site.capture(&["t"]).start().unwrap());
    assert_contains(app.execute_batch("ALTER TABLE t DROP b").unwrap_err(), "drop this trigger first");
    run(&app, "ALTER TABLE t DROP a; INSERT INTO t VALUES (2, 2); ALTER TABLE t ADD a DEFAULT 9");
    site.assert_equal(&site.capture(&["t"]).start().unwrap(), "SELECT id, a, b FROM t");
}

#[test]
fn snapshots_announce_their_begin_and_end() {
    let site = Site::new();
    site.database(
        "app",
        "CREATE TABLE t (id INTEGER PRIMARY KEY); CREATE TABLE empty (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1), (2)",
    );
    finish(site.capture(&["t", "empty"]).start().unwrap());
    assert_eq!(operations(&site, 0), "<t <t> r r>");
}

#[test]
fn snapshot_ends_although_its_remaining_rows_are_deleted() {
    for (condition, last) in [("id > 1", "d r>"), ("1", "d t>")] {
        let site = Site::new();
        fill(&site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY)"), 3000, "INSERT INTO t SELECT i");
        let mut writer = Some(connect(&site.path("app")));
        let builder = site.capture(&["t"]).map(move |record| {
            writer.take().into_iter().for_each(|app| run(&app, &format!("DELETE FROM t WHERE {condition}")));
            record
        });
        finish(builder.start().unwrap());
        let events = records(&site.broker, "in");
        assert_eq!(operations(&site, events.len() - 2), last);
        assert!(events.iter().all(|event| header(event, "hw-columns").unwrap().contains(r#""copying":true"#)));
    }
}

#[test]
fn renames_copy_nothing_unless_a_name_is_reused() {
    let site = Site::new();
    let app = site
        .database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY, a, b); INSERT INTO t VALUES (1, 1, 2), (2, 3, 4)");
    site.assert_equal_after_start("t", "SELECT * FROM t");
    for (migration, table, expected) in [
        ("ALTER TABLE t RENAME a TO c; ALTER TABLE t RENAME id TO k", "t", "r"),
        ("ALTER TABLE t RENAME TO u; ALTER TABLE u RENAME c TO d", "u", "r"),
        ("ALTER TABLE u RENAME b TO x; ALTER TABLE u RENAME d TO b; ALTER TABLE u RENAME x TO d", "u", "<t r r>"),
    ] {
        let before = records(&site.broker, "in").len();
        run(&app, migration);
        let columns = query(&app, &format!("SELECT group_concat(name) FROM pragma_table_info('{table}')"));
        let select = format!("SELECT {} FROM {table}", columns[0].trim_matches('\''));
        site.assert_equal_after_start(table, &select);
        assert_eq!(operations(&site, before), expected, "{migration}");
    }
}

const TWO_TABLES: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, body); CREATE TABLE u (id INTEGER PRIMARY KEY)";

#[test]
fn row_that_is_too_large_sets_only_its_table_aside() {
    let site = Site::new();
    let app = site.database("app", TWO_TABLES);
    let source = site.capture(&["t", "u"]).start().unwrap();
    catch_up(&source);
    run(&app, "INSERT INTO t VALUES (1, zeroblob(2000000)), (2, 0); INSERT INTO u VALUES (1)");
    site.assert_equal(&source, "SELECT * FROM u");
    until_error(&source, r#""t" is set aside"#);
    source.stop(LONG).unwrap();

    let source = site.capture(&["t", "u"]).start().unwrap();
    catch_up(&source);
    until_error(&source, r#"the row {"id":1}"#);
    run(&app, "UPDATE t SET body = 0");
    source.snapshot("t").unwrap();
    site.assert_equal(&source, "SELECT * FROM t");
    assert_eq!(source.status().error, None);
}

#[test]
fn dead_letter_makes_its_table_incomplete_until_a_snapshot() {
    let site = Site::new();
    let app = site.database("app", TWO_TABLES);
    let start = || site.capture(&["t", "u"]).on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap();
    finish(start());
    run(&app, "INSERT INTO t VALUES (1, zeroblob(2000000)); UPDATE t SET body = 0");
    finish(start());
    let source = start();
    until_error(&source, r#"copies of "t" are incomplete"#);
    source.snapshot("t").unwrap();
    site.assert_equal(&source, "SELECT * FROM t");
    assert_eq!(source.status().error, None);
}

#[test]
fn dropped_table_is_gone_and_the_others_go_on() {
    let site = Site::new();
    let app = site.database("app", TWO_TABLES);
    let source = site.capture(&["t", "u"]).start().unwrap();
    catch_up(&source);
    run(&app, "DROP TABLE t; INSERT INTO u VALUES (1)");
    site.assert_equal(&source, "SELECT * FROM u");
    until_error(&source, r#"no table "t""#);
    let sink = site.apply();
    until_error(&sink, "is left over");
    sink.stop(LONG).unwrap();
    run(&app, "CREATE TABLE t (keyless); INSERT INTO u VALUES (2)");
    site.assert_equal(&source, "SELECT * FROM u");
    until_error(&source, "no primary key");
}

fn change_a_row(app: &Connection, random: &mut Random, step: u64) {
    let [one, other] = [(); 2].map(|()| random.below(4000));
    run(
        app,
        &match random.below(5) {
            0 => format!("INSERT OR REPLACE INTO t (id, u, n) VALUES ({one}, {other}, {step})"),
            1 => format!("UPDATE OR REPLACE t SET id = {other} WHERE id = {one}"),
            2 => format!("UPDATE OR REPLACE t SET u = {other} WHERE id = {one}"),
            3 => format!("UPDATE t SET n = n + 1 WHERE id BETWEEN {one} AND {one} + 5"),
            _ => format!("DELETE FROM t WHERE id = {one}"),
        },
    );
}

#[test]
fn copy_is_exact_after_random_writes_and_restarts() {
    let (site, mut random) = (Site::new(), seeded_by_time());
    let app = site.database("app", "PRAGMA journal_mode = WAL; CREATE TABLE t (id INTEGER PRIMARY KEY, u UNIQUE, n)");
    fill(&app, 3000, "INSERT INTO t SELECT i, i, 0");
    for round in 0..12 {
        let pipelines = [site.capture(&["t"]).start().unwrap(), site.apply()];
        for step in 0..random.below(300) {
            change_a_row(&app, &mut random, step);
        }
        if round == 6 {
            run(&app, "ALTER TABLE t ADD added DEFAULT 1");
        }
        pipelines.iter().for_each(|pipeline| pipeline.stop(LONG).unwrap());
    }
    site.assert_equal(&site.capture(&["t"]).start().unwrap(), "SELECT * FROM t ORDER BY id");
    until("the changes to be deleted", || query(&app, r#"SELECT count(*) FROM "headwater:app:changes""#) == ["0"]);
}

/// Starts a capture of `t` and a reader of the outbox, each with a sink to the same copy.
fn start_all(dir: &Path) -> [Pipeline; 4] {
    let broker = Broker::open(dir.join("log")).expect("a broker");
    let (source, sink) = (|| SqliteSource::new(dir.join("app")), || SqliteSink::new(dir.join("copy")));
    [
        broker.source("changes", source().tables(["t"])).start(),
        broker.source("messages", source()).start(),
        broker.sink("apply", Start::Earliest, sink()).topics(["changes"]).start(),
        broker.sink("append", Start::Earliest, sink().append_to("sent")).topics(["messages"]).start(),
    ]
    .map(|pipeline| pipeline.expect("started"))
}

/// The test runs itself as the process that it kills. `HEADWATER_SQLITE_KILLS` sets how often.
#[test]
fn copy_is_exact_after_kills() {
    if let Some(dir) = std::env::var_os("HEADWATER_SQLITE_TEST_DIR") {
        let _pipelines = start_all(dir.as_ref());
        std::io::stdin().read_line(&mut String::new()).unwrap();
        return;
    }
    let (site, mut random) = (Site::new(), seeded_by_time());
    let app = site.database(
        "app",
        "PRAGMA journal_mode = WAL; CREATE TABLE t (id INTEGER PRIMARY KEY, u UNIQUE, n); CREATE TABLE sent (n);
         CREATE TABLE headwater_outbox (id INTEGER PRIMARY KEY AUTOINCREMENT, value);
         CREATE TRIGGER send AFTER INSERT ON sent
         BEGIN INSERT INTO headwater_outbox (value) VALUES (json_object('n', NEW.n)); END",
    );
    fill(&app, 3000, "INSERT INTO t SELECT i, i, 0");
    let sent = || {
        let copy = site.path("copy").exists().then(|| connect(&site.path("copy")));
        copy.and_then(|copy| copy.query_row("SELECT count(*) FROM sent", [], |row| row.get(0)).ok()).unwrap_or(0_i64)
    };
    for _ in 0..std::env::var("HEADWATER_SQLITE_KILLS").map_or(10, |kills| kills.parse().unwrap()) {
        let before = sent();
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.arg("copy_is_exact_after_kills").env("HEADWATER_SQLITE_TEST_DIR", site.dir.path());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        run(&app, "INSERT INTO sent VALUES (random())");
        until("a delivery", || sent() > before);
        for step in 0..random.below(500) {
            change_a_row(&app, &mut random, step);
            run(&app, "INSERT INTO sent VALUES (random())");
        }
        child.kill().unwrap();
        child.wait().unwrap();
    }
    start_all(site.dir.path()).into_iter().for_each(finish);
    let copy = connect(&site.path("copy"));
    for sql in ["SELECT * FROM t ORDER BY id", "SELECT * FROM sent ORDER BY rowid"] {
        assert!(query(&copy, sql) == query(&app, sql), "{sql} differs");
    }
}

#[test]
fn name_of_a_renamed_and_dropped_column_is_not_sent_as_its_value() {
    let site = Site::new();
    let app = site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY, x, b); INSERT INTO t VALUES (1, 1, 1)");
    finish(site.capture(&["t"]).start().unwrap());
    run(&app, "ALTER TABLE t RENAME x TO interim; ALTER TABLE t DROP interim; INSERT INTO t VALUES (2, 2)");
    site.assert_equal_after_start("t", "SELECT id, b FROM t");
    assert_eq!(values(&site.broker, "in").iter().find(|value| value.contains("interim")), None);
}

#[test]
fn copy_is_whole_in_a_topic_with_several_partitions_and_when_they_grow() {
    let site = Site::new();
    let app = site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY)");
    fill(&app, 100, "INSERT INTO t SELECT i");
    let source = site.capture(&["t"]).topic_config(|config| config.partitions = 4).start().unwrap();
    site.assert_equal(&source, "SELECT * FROM t");
    let topic = site.broker.topic("in").open().unwrap();
    assert_eq!(topic.config().expect("known").partitions, 4);
    topic.alter(|config| config.partitions = 7).unwrap();
    run(&app, "UPDATE t SET id = id + 100; UPDATE t SET id = id + 100");
    site.assert_equal(&source, "SELECT * FROM t");
}

#[test]
fn outbox_spreads_its_keys_over_the_partitions() {
    let site = Site::new();
    let app = site.database("app", "CREATE TABLE headwater_outbox (id INTEGER PRIMARY KEY AUTOINCREMENT, key, value)");
    fill(&app, 100, "INSERT INTO headwater_outbox SELECT i, i, i");
    let source = site.broker.source("app", SqliteSource::new(site.path("app")));
    finish(source.topic_config(|config| config.partitions = 4).start().unwrap());
    let topic = site.broker.topic("app").open().unwrap();
    assert!((0..4).all(|partition| !topic.offsets(partition).unwrap().is_empty()));
}

#[test]
fn copy_that_an_earlier_release_has_made_from_several_partitions_is_repaired() {
    let site = Site::new();
    site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1), (2)");
    let source = site.capture(&["t"]).topic_config(|config| config.partitions = 2).start().unwrap();
    catch_up(&source);
    let mut producer = site.broker.topic("in").open().unwrap().producer().unwrap();
    producer.produce(headwater::Record::tombstone("key").partition(1)).unwrap();
    site.assert_equal(&source, "SELECT * FROM t");
    let copy = site.database(
        "copy",
        "DELETE FROM t WHERE id = 2;
         UPDATE headwater_tables SET columns = json_remove(CAST(columns AS TEXT), '$.state.partition')",
    );
    let sink = site.apply();
    until("the lost row", || query(&copy, "SELECT * FROM t") == ["1", "2"]);
    crate::support::until_healed(&sink);
}

#[test]
fn source_warns_while_other_partitions_have_its_older_events() {
    let site = Site::new();
    site.database("app", "CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)");
    let start = || site.capture(&["t"]).topic_config(|config| config.partitions = 3).start().unwrap();
    finish(start());
    let event = values(&site.broker, "in").pop().unwrap();
    let topic = site.broker.topic("in").open().unwrap();
    for (partition, value) in [(1, "other"), (2, "other"), (2, event.as_str())] {
        topic.producer().unwrap().produce(headwater::Record::new(value).partition(partition)).unwrap();
    }
    let source = start();
    until("the warning", || source.status().error.is_some_and(|error| error.contains("--partition 2`")));
    topic.delete_records_before(2, 2).unwrap();
    until("the end of the warning", || source.status().error.is_none());
}

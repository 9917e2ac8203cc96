//! `SqliteSource` on an application's outbox table.

use headwater::Broker;
use headwater::connect::sqlite::SqliteSource;
use headwater::connect::{OnBadRecord, Pipeline, Source, SourceBuilder};
use rusqlite::Connection;

use super::{Site, assert_contains, catch_up, finish, query, run};
use crate::support::{LONG, failure, header, records, until, values};

const OUTBOX: &str = "CREATE TABLE headwater_outbox (id INTEGER PRIMARY KEY AUTOINCREMENT, value)";

impl Site {
    fn outbox(&self) -> SourceBuilder {
        self.broker.source("out", SqliteSource::new(self.path("app")))
    }

    fn read_outbox(&self) -> Pipeline {
        self.outbox().start().expect("started")
    }
}

/// Inserts a row for each number of the range.
fn insert(app: &Connection, numbers: std::ops::Range<u32>) {
    let (first, end) = (numbers.start, numbers.end);
    let numbers = format!("WITH RECURSIVE n(i) AS (SELECT {first} UNION ALL SELECT i + 1 FROM n WHERE i + 1 < {end})");
    run(app, &format!("{numbers} INSERT INTO headwater_outbox (value) SELECT i FROM n"));
}

fn until_empty(app: &Connection) {
    until("the outbox to be empty", || query(app, "SELECT count(*) FROM headwater_outbox") == ["0"]);
}

#[test]
fn committed_rows_become_records_and_are_deleted() {
    let site = Site::new();
    let app = site.database("app", "");
    let pipeline = site.read_outbox();
    catch_up(&pipeline);
    run(
        &app,
        r#"BEGIN; INSERT INTO headwater_outbox (value) VALUES ('rolled back'); ROLLBACK;
           INSERT INTO headwater_outbox (topic, key, headers, value)
           VALUES (NULL, 7, '{"trace":"a\"b","n":1.50,"none":null}', x'00ff'),
               (NULL, 'gone', NULL, NULL), ('other', NULL, NULL, '')"#,
    );
    catch_up(&pipeline);
    until_empty(&app);
    let [first, tombstone] = &records(&site.broker, "out")[..] else { panic!("not two records") };
    assert_eq!((first.key.as_deref(), first.value.as_deref()), (Some(&b"7"[..]), Some(&[0, 255][..])));
    assert_eq!(["trace", "n"].map(|name| header(first, name).unwrap()), ["a\"b", "1.50"]);
    assert_eq!((tombstone.key.as_deref(), tombstone.value.as_deref()), (Some(&b"gone"[..]), None));
    assert_eq!(values(&site.broker, "other"), [""]);
}

#[test]
fn each_row_is_stored_once_across_restarts() {
    let site = Site::new();
    let app = site.database("app", &format!("PRAGMA journal_mode = WAL; {OUTBOX}"));
    for round in 0..5 {
        insert(&app, round * 3000..(round + 1) * 3000);
        let pipeline = site.read_outbox();
        until("some progress", || pipeline.status().records > 0);
        pipeline.stop(LONG).unwrap();
    }
    catch_up(&site.read_outbox());
    until_empty(&app);
    assert!(values(&site.broker, "out").into_iter().eq((0..15_000).map(|n| n.to_string())));
}

#[test]
fn bad_row_stays_in_the_outbox_or_becomes_a_dead_letter() {
    let site = Site::new();
    let app = site.database("app", "");
    finish(site.read_outbox());
    run(
        &app,
        r#"INSERT INTO headwater_outbox (topic, headers, value) VALUES (NULL, NULL, 'a'),
           ('no such name', NULL, 'b'), ('__acls', NULL, 'c'), (NULL, '[]', 'd'),
           (NULL, '{"hw-more":""}', 'e'), (NULL, NULL, NULL), (NULL, NULL, 'f')"#,
    );
    assert_contains(failure(&site.read_outbox()), "row 2 of the table \"headwater_outbox\" is invalid");
    assert_eq!(query(&app, "SELECT count(*) FROM headwater_outbox WHERE id >= 2"), ["6"]);
    finish(site.outbox().on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap());
    assert_eq!(values(&site.broker, "out"), ["a", "f"]);
    assert_eq!(values(&site.broker, "dead"), ["b", "c", "d", "e", ""]);
    assert_eq!(header(&records(&site.broker, "dead")[0], "hw-outbox-topic").unwrap(), "no such name");
}

#[test]
fn restored_database_stops_the_pipeline_although_its_ids_have_caught_up() {
    let site = Site::new();
    insert(&site.database("app", OUTBOX), 0..2);
    finish(site.read_outbox());
    std::fs::copy(site.path("app"), site.path("backup")).unwrap();
    insert(&site.database("app", ""), 2..4);
    finish(site.read_outbox());

    std::fs::rename(site.path("backup"), site.path("app")).unwrap();
    insert(&site.database("app", ""), 4..8);
    assert_contains(failure(&site.read_outbox()), "restored from a backup");
    site.outbox().drop_pipeline().unwrap();
    finish(site.read_outbox());
    assert_eq!(values(&site.broker, "out"), ["0", "1", "2", "3", "4", "5", "6", "7"]);
}

/// The backup has the same claim and the same last row as the database that was read.
#[test]
fn restore_is_noticed_among_rows_that_were_read_without_a_write() {
    let site = Site::new();
    let app = site.database("app", &format!("PRAGMA journal_mode = WAL; {OUTBOX}"));
    finish(site.read_outbox());
    run(&app, &format!("VACUUM INTO '{}'", site.path("backup").display()));
    insert(&app, 0..3);
    run(&app, "BEGIN IMMEDIATE");
    finish(site.read_outbox());
    finish(site.read_outbox());
    assert_eq!(values(&site.broker, "out"), ["0", "1", "2"]);
    drop(app);

    std::fs::rename(site.path("backup"), site.path("app")).unwrap();
    site.database("app", "INSERT INTO headwater_outbox (value) VALUES (0), ('other'), (2)");
    assert_contains(failure(&site.read_outbox()), "restored from a backup");
}

#[cfg(unix)]
#[test]
fn replaced_database_stops_the_pipeline() {
    let site = Site::new();
    insert(&site.database("app", OUTBOX), 0..1);
    insert(&site.database("new", OUTBOX), 1..4);
    let pipeline = site.read_outbox();
    catch_up(&pipeline);
    until_empty(&site.database("app", ""));
    std::fs::rename(site.path("new"), site.path("app")).unwrap();
    assert_contains(failure(&pipeline), "deleted or replaced");
    assert_contains(failure(&site.read_outbox()), "is not the one that the pipeline has read");
    assert_eq!(query(&site.database("app", ""), "SELECT count(*) FROM headwater_outbox"), ["3"]);
}

#[test]
fn reused_row_id_stops_the_pipeline_and_keeps_the_row() {
    for reuse in ["INSERT INTO headwater_outbox VALUES (1, 'x')", "DELETE FROM sqlite_sequence"] {
        let site = Site::new();
        let app = site.database("app", OUTBOX);
        insert(&app, 0..3);
        let pipeline = site.read_outbox();
        until_empty(&app);
        run(&app, &format!("BEGIN IMMEDIATE; {reuse}; INSERT INTO headwater_outbox (value) VALUES ('y'); COMMIT"));
        assert_contains(failure(&pipeline), "no longer rise");
        assert_eq!(query(&app, "SELECT count(*) FROM headwater_outbox WHERE value = 'y'"), ["1"]);
    }
}

#[test]
fn row_put_into_a_gap_that_was_read_is_not_deleted() {
    let site = Site::new();
    let app = site.database("app", &format!("{OUTBOX}; INSERT INTO headwater_outbox VALUES (10, 'a')"));
    let writer = site.database("app", "");
    let builder = site.outbox().map(move |record| {
        run(&writer, "INSERT INTO headwater_outbox VALUES (5, 'late')");
        record
    });
    assert_contains(failure(&builder.start().unwrap()), "no longer rise");
    assert_eq!(query(&app, "SELECT value FROM headwater_outbox WHERE id = 5"), ["'late'"]);
}

#[test]
fn restored_broker_stops_the_pipeline() {
    let site = Site::new();
    let app = site.database("app", OUTBOX);
    let start = |broker: &Broker| broker.source("out", SqliteSource::new(site.path("app"))).start().unwrap();
    let broker = Broker::open(site.path("log")).unwrap();
    finish(start(&broker));
    broker.backup(site.path("backup")).unwrap();
    insert(&app, 0..3);
    finish(start(&broker));
    assert_contains(failure(&start(&Broker::open(site.path("backup")).unwrap())), "the broker was restored");
}

#[test]
fn outbox_has_one_reader() {
    let site = Site::new();
    let app = site.database("app", OUTBOX);
    let first = site.read_outbox();
    catch_up(&first);
    let second = site.broker.source("second", SqliteSource::new(site.path("app"))).start().unwrap();
    assert_contains(failure(&second), "the pipeline out reads the table");

    let other = Broker::in_memory().unwrap();
    let successor = other.source("out", SqliteSource::new(site.path("app"))).start().unwrap();
    assert_contains(failure(&first), "another broker has started the pipeline");
    insert(&app, 0..1);
    finish(successor);
    assert_eq!(values(&other, "out"), ["0"]);
}

#[test]
fn check_creates_nothing_and_finds_mistakes() {
    let site = Site::new();
    let source = || SqliteSource::new(site.path("app"));
    assert_contains(source().check("out").unwrap_err(), "does not exist");
    assert_eq!(site.dir.path().read_dir().unwrap().count(), 0);

    let app = site.database(
        "app",
        "CREATE TABLE plain (id INTEGER PRIMARY KEY, value); CREATE TABLE keyless (a); CREATE VIEW v AS SELECT 1;
         CREATE TABLE nulls (k TEXT PRIMARY KEY); INSERT INTO nulls VALUES (NULL)",
    );
    source().check("out").unwrap();
    source().tables(["PLAIN"]).check("out").unwrap();
    for (mut source, expected) in [
        (source().outbox("plain"), "AUTOINCREMENT"),
        (source().outbox("headwater_sources"), "reserved"),
        (source().tables(["plain", "missing"]), "no table \"missing\""),
        (source().tables(["keyless"]), "no primary key"),
        (source().tables(["nulls"]), "is NULL in a row"),
        (source().tables(["v"]), "a view"),
        (source().tables([""; 0]), "is empty"),
        (source().tables(["plain"]).outbox("o"), "one pipeline"),
    ] {
        assert_contains(source.check("out").unwrap_err(), expected);
        assert_contains(failure(&site.broker.source("out", source).start().unwrap()), expected);
    }
    assert_eq!(query(&app, "SELECT name FROM sqlite_schema WHERE name LIKE 'headwater%'"), [""; 0]);
}

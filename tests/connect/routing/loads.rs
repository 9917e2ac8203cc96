//! Snapshots that are loaded beside their targets, and trouble that concerns one table.

use headwater::Start;
use headwater::connect::sqlite::SqliteSource;

use super::rig::{Rig, Table, assert_contains, finish};
use crate::support::{LONG, until};

for_both_sinks!(
    reader_sees_the_old_rows_until_the_snapshot_has_ended,
    first_copy_appears_whole,
    events_in_several_partitions_are_reported_and_erase_nothing,
    first_snapshot_claims_its_table_before_it_exists,
    source_that_is_reset_on_another_server_ends_its_own_claim,
    first_copy_appears_whole_in_a_table_of_the_user,
    snapshot_that_has_lost_records_replaces_nothing,
    snapshot_whose_staging_table_was_dropped_replaces_nothing,
    snapshot_ends_although_a_transform_drops_its_last_row,
    target_keeps_its_view_and_index_across_a_snapshot,
    bad_value_sets_aside_only_its_table,
    table_that_cannot_be_created_stops_no_other,
    table_whose_name_the_target_cannot_have_stops_no_other,
);

fn t() -> Table {
    Table::captured("shop.public.t", "*id integer; v text")
}

fn u() -> Table {
    Table::captured("shop.public.u", "*id integer")
}

fn staging_tables(rig: &Rig) -> String {
    let tables = rig.pick("(SELECT relname AS name FROM pg_class) c", "sqlite_schema");
    rig.sql(&format!("SELECT count(*) FROM {tables} WHERE name LIKE '%headwater_staging%'"))
}

fn reader_sees_the_old_rows_until_the_snapshot_has_ended(rig: &mut Rig) {
    rig.deliver(t().announced([r#"{"id":1,"v":"old"}"#, r#"{"id":2,"v":"old"}"#]));
    let new = Table::captured("shop.public.t", "*id integer; v integer").with("copying", true);
    let mut events = new.announced([r#"{"id":1,"v":10}"#, r#"{"id":3,"v":30}"#]);
    events.insert(2, new.update("null", r#"{"id":1,"v":11}"#));
    let last = events.pop();
    // Each call is a new instance of the pipeline.
    for event in events {
        rig.deliver([event]);
        assert_eq!(rig.rows("t"), "1|old\n2|old");
    }
    rig.deliver(last);
    assert_eq!([rig.rows("t"), staging_tables(rig)], ["1|11\n3|30", "0"]);
}

fn snapshot_that_has_lost_records_replaces_nothing(rig: &mut Rig) {
    rig.deliver(t().announced([r#"{"id":1,"v":"old"}"#]));
    let mut events = t().announced([r#"{"id":1,"v":"new"}"#, r#"{"id":2,"v":"new"}"#]).into_iter();
    rig.deliver(events.next());
    rig.send(events.next());
    rig.pipeline("copy").topics(["in"]).reset(Start::Latest).expect("reset");
    assert_contains(&rig.problem(events), "has left out records");
    assert_eq!([rig.rows("t"), staging_tables(rig)], ["1|old", "0"]);
}

fn snapshot_whose_staging_table_was_dropped_replaces_nothing(rig: &mut Rig) {
    rig.deliver(t().announced([r#"{"id":1,"v":"old"}"#]));
    let mut events = t().announced([r#"{"id":1,"v":"new"}"#, r#"{"id":2,"v":"new"}"#]);
    let last = events.pop();
    rig.deliver(events);
    let tables = "(SELECT oid::regclass::text AS name, relkind AS type FROM pg_class) c WHERE type = 'r'";
    let tables = rig.pick(tables, "sqlite_schema WHERE type = 'table'");
    let staging = rig.sql(&format!("SELECT name FROM {tables} AND name LIKE '%headwater_staging%'"));
    rig.sql(&format!("DROP TABLE {staging}"));
    assert_contains(&rig.problem(last), "is out of date");
    assert_eq!(rig.rows("t"), "1|old");
}

fn first_snapshot_claims_its_table_before_it_exists(rig: &mut Rig) {
    let events = [
        t().announced([r#"{"id":1,"v":"a"}"#]),
        t().with("origin", "postgresql:2:1").announced([r#"{"id":2,"v":"b"}"#]),
    ];
    let mut events = events.concat();
    // The same pipeline may move to another server, so the second snapshot comes from another one.
    for value in events[2..].iter_mut().filter_map(|event| event.value.as_mut()) {
        let mut event: serde_json::Value = serde_json::from_slice(value).expect("JSON");
        event["source"]["name"] = "other".into();
        *value = event.to_string().into();
    }
    assert_contains(&rig.failure(events), "cannot also copy");
    assert_eq!(rig.rows("t"), "1|a");
}

fn source_that_is_reset_on_another_server_ends_its_own_claim(rig: &mut Rig) {
    // The claim of a source that does not exist would end anyway.
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("shop");
    rusqlite::Connection::open(&path).expect("opened").execute_batch("CREATE TABLE t (id)").expect("created");
    let source = rig.broker.source("shop", SqliteSource::new(path)).start().expect("started");
    source.wait_until_caught_up(LONG).expect("caught up");

    let moved = Table::captured("other.public.t", "*id integer; v text").with("origin", "postgresql:2:1");
    let unfinished = t().announced([r#"{"id":1,"v":"a"}"#, r#"{"id":2,"v":"b"}"#]).into_iter().take(2);
    rig.deliver(unfinished.chain(moved.announced([r#"{"id":3,"v":"c"}"#])));
    assert_eq!([rig.rows("t"), staging_tables(rig)], ["3|c", "0"]);
}

fn first_copy_appears_whole(rig: &mut Rig) {
    let mut events = t().announced([r#"{"id":1,"v":"a"}"#, r#"{"id":2,"v":"b"}"#]);
    let (last, tables) = (events.pop(), rig.pick("pg_class WHERE relname", "sqlite_schema WHERE name"));
    rig.deliver(events);
    assert_eq!(rig.sql(&format!("SELECT count(*) FROM {tables} = 't'")), "0");
    rig.deliver(last.into_iter().chain([t().insert(r#"{"id":3,"v":"c"}"#)]));
    assert_eq!([rig.rows("t"), staging_tables(rig)], ["1|a\n2|b\n3|c", "0"]);
}

fn first_copy_appears_whole_in_a_table_of_the_user(rig: &mut Rig) {
    rig.sql("CREATE TABLE t (id integer PRIMARY KEY, v text, note text NOT NULL DEFAULT 'own')");
    let mut events = t().announced([r#"{"id":1,"v":"a"}"#, r#"{"id":2,"v":"b"}"#]);
    let last = events.pop();
    rig.deliver(events);
    assert_eq!(rig.rows("t"), "");
    rig.deliver(last);
    assert_eq!([rig.rows("t"), staging_tables(rig)], ["1|a|own\n2|b|own", "0"]);
}

fn snapshot_ends_although_a_transform_drops_its_last_row(rig: &mut Rig) {
    rig.send(t().announced([r#"{"id":1,"v":"kept"}"#, r#"{"id":2,"v":"dropped"}"#]));
    let pipeline = rig.pipeline("copy").topics(["in"]).transform(|_, record| {
        let is_kept = !String::from_utf8_lossy(record.value.as_deref().expect("no tombstone")).contains("dropped");
        Ok(is_kept.then_some(record))
    });
    assert_eq!([finish(&pipeline.start().expect("started")), rig.rows("t")], ["", "1|kept"]);
}

fn target_keeps_its_view_and_index_across_a_snapshot(rig: &mut Rig) {
    rig.deliver(t().announced([r#"{"id":1,"v":"old"}"#]));
    rig.sql("CREATE VIEW names AS SELECT v FROM t");
    rig.sql("CREATE INDEX by_name ON t (v)");
    rig.deliver(t().announced([r#"{"id":2,"v":"new"}"#]));
    assert_eq!(rig.rows("names"), "new");
    rig.sql("DROP INDEX by_name");
}

fn bad_value_sets_aside_only_its_table(rig: &mut Rig) {
    rig.sql("CREATE TABLE t (id integer PRIMARY KEY, v text CHECK (v <> 'bad'))");
    rig.deliver(t().announced([r#"{"id":1,"v":"a"}"#]).into_iter().chain(u().announced([r#"{"id":1}"#])));
    let changes = [t().insert(r#"{"id":2,"v":"bad"}"#), t().insert(r#"{"id":3,"v":"c"}"#), u().insert(r#"{"id":2}"#)];
    assert_contains(&rig.problem(changes), "is out of date");
    assert_eq!([rig.rows("t"), rig.rows("u")], ["1|a", "1\n2"]);

    let refused = t().announced([r#"{"id":2,"v":"bad"}"#, r#"{"id":3,"v":"c"}"#]);
    assert_contains(&rig.problem(refused), "correct the row or the target");
    assert_eq!([rig.rows("t"), staging_tables(rig)], ["1|a", "0"]);
    rig.deliver(t().announced([r#"{"id":3,"v":"c"}"#]));
    assert_eq!(rig.rows("t"), "3|c");
}

fn table_that_cannot_be_created_stops_no_other(rig: &mut Rig) {
    let too_many = Vec::from_iter((0..2001).map(|number| format!("c{number} text"))).join("; ");
    for (id, columns) in [(1, &*too_many), (2, " text")] {
        let t = Table::captured("shop.public.t", &format!("*id integer; {columns}"));
        let events = t.announced([r#"{"id":1}"#]).into_iter().chain(u().announced([&format!(r#"{{"id":{id}}}"#)]));
        assert_contains(&rig.problem(events.chain([t.insert(r#"{"id":2}"#)])), "correct the row or the target");
        assert_eq!([rig.rows("u"), staging_tables(rig)], [&id.to_string(), "0"]);
    }
    rig.deliver(t().announced([r#"{"id":1,"v":"a"}"#]));
    assert_eq!(rig.rows("t"), "1|a");
}

fn table_whose_name_the_target_cannot_have_stops_no_other(rig: &mut Rig) {
    let reserved = Table::captured("shop.public.headwater_offsets", "*id integer");
    let mut events = reserved.announced([r#"{"id":1}"#, r#"{"id":2}"#]);
    let last = events.pop();
    assert_contains(&rig.problem(events), "does not copy");
    assert_contains(&rig.problem(last.into_iter().chain(u().announced([r#"{"id":1}"#]))), "`rename_table`");
    assert_eq!(rig.rows("u"), "1");
    rig.renames.push(("headwater_offsets", "t"));
    rig.deliver(reserved.announced([r#"{"id":3}"#]));
    assert_eq!(rig.rows("t"), "3");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_under_a_view_keeps_its_rows_and_follows_once_the_view_is_dropped() {
    let rig = Rig::postgres();
    let [short, long] =
        [3, 9].map(|n| Table::captured("shop.public.t", &format!("*id integer; v character varying({n})")));
    rig.deliver(short.announced([r#"{"id":1,"v":"a"}"#]).into_iter().chain(u().announced([r#"{"id":1}"#])));
    rig.sql("CREATE VIEW names AS SELECT v FROM t");
    assert_contains(
        &rig.problem([long.insert(r#"{"id":2,"v":"longer"}"#), u().insert(r#"{"id":2}"#)]),
        "used by a view",
    );
    assert_contains(&rig.problem(long.announced([r#"{"id":2,"v":"longer"}"#])), "cannot replace its rows");
    assert_contains(&rig.problem([long.insert(r#"{"id":3,"v":"later"}"#)]), "used by a view");
    assert_eq!([rig.rows("t"), rig.rows("u")], ["1|a", "1\n2"]);

    let pipeline = rig.run();
    pipeline.wait_until_caught_up(LONG).unwrap();
    rig.sql("DROP VIEW names");
    until("the new rows", || rig.rows("t") == "2|longer\n3|later");
    assert_eq!(finish(&pipeline), "");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn lock_on_one_table_sets_aside_only_that_table() {
    let rig = Rig::postgres();
    rig.deliver(t().announced([r#"{"id":1,"v":"a"}"#]).into_iter().chain(u().announced([r#"{"id":1}"#])));
    let mut other = rig.server().session("postgres");
    other.sql("BEGIN; LOCK t IN SHARE MODE");
    assert_contains(&rig.problem([t().insert(r#"{"id":2,"v":"b"}"#), u().insert(r#"{"id":2}"#)]), "kept it locked");
    assert_eq!([rig.rows("t"), rig.rows("u")], ["1|a", "1\n2"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn change_of_a_table_without_a_key_uses_a_unique_index_of_the_target() {
    let (rig, keyless) =
        (Rig::postgres(), Table::captured("shop.public.t", "id integer; v text").with("keyless", true));
    rig.deliver(keyless.announced([r#"{"id":1,"v":"a"}"#, r#"{"id":null,"v":"b"}"#]));
    rig.sql("CREATE UNIQUE INDEX by_id ON t (id)");
    rig.deliver([
        keyless.update(r#"{"id":1,"v":"a"}"#, r#"{"id":1,"v":"new"}"#),
        keyless.update(r#"{"id":null,"v":"b"}"#, r#"{"id":2,"v":"b"}"#),
    ]);
    assert_eq!(rig.rows("t"), "1|new\n2|b");
    until("the statistics", || {
        rig.sql("SELECT idx_scan FROM pg_stat_user_indexes WHERE indexrelname = 'by_id'") != "0"
    });
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn keys_that_differ_only_in_their_type_are_reported() {
    let rig = Rig::postgres();
    let t = Table::captured("shop.public.t", "*id text; v bytea").with("affinities", vec!["", "BLOB"]);
    rig.deliver(t.announced([r#"{"id":1,"v":{"real":"inf"}}"#, r#"{"id":"a","v":null}"#]));
    assert_eq!(rig.sql("SELECT convert_from(v, 'UTF8') FROM t WHERE id = '1'"), "inf");
    assert_contains(&rig.problem([t.insert(r#"{"id":"1","v":null}"#)]), "values of several types");
    rig.deliver(t.announced([r#"{"id":"1","v":null}"#]));
}

fn events_in_several_partitions_are_reported_and_erase_nothing(rig: &mut Rig) {
    let topic = rig.broker.topic("in").open().expect("a topic");
    topic.alter(|config| config.partitions = 2).expect("altered");
    let mut producer = topic.producer().expect("a producer");
    let mut problem = |partition, events: Vec<headwater::OwnedRecord>| {
        for event in events {
            producer.produce(event.as_record().partition(partition)).expect("sent");
        }
        rig.problem([])
    };
    assert_eq!(problem(1, t().announced([r#"{"id":1,"v":"a"}"#])), "");
    let overtaken = t().announced([r#"{"id":9,"v":"z"}"#]);
    assert_contains(&problem(0, vec![t().insert(r#"{"id":2,"v":"b"}"#)]), "several partitions");
    assert_contains(&problem(1, t().announced([r#"{"id":1,"v":"a"}"#])), "several partitions");
    assert_contains(&problem(0, overtaken), "several partitions");
    assert_eq!(rig.rows("t"), "1|a\n2|b");
    assert_eq!(problem(0, t().announced([r#"{"id":3,"v":"c"}"#])), "");
    assert_eq!(rig.rows("t"), "3|c");
}

/// Checks that the target `t` has its old row until the last event of a second snapshot.
fn assert_replaced_at_once(rig: &Rig) {
    rig.deliver(t().announced([r#"{"id":1,"v":"old"}"#]));
    let mut events = t().announced([r#"{"id":2,"v":"new"}"#, r#"{"id":3,"v":"new"}"#]);
    let last = events.pop();
    rig.deliver(events);
    assert_eq!(rig.rows("t"), "1|old");
    rig.deliver(last);
    assert_eq!([rig.rows("t"), staging_tables(rig)], ["2|new\n3|new", "0"]);
}

#[test]
fn virtual_table_keeps_its_rows_until_the_snapshot_has_ended() {
    let rig = Rig::sqlite();
    rig.sql("CREATE VIRTUAL TABLE t USING fts5 (id, v)");
    assert_replaced_at_once(&rig);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn view_keeps_its_rows_until_the_snapshot_has_ended() {
    let rig = Rig::postgres();
    rig.sql("CREATE TABLE base (id int PRIMARY KEY, v text); CREATE VIEW t AS TABLE base");
    assert_replaced_at_once(&rig);
}

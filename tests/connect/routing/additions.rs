//! Rows and columns that someone else has added to a copy, and the snapshots that would erase them.

use headwater::connect::Pipeline;
use headwater::connect::sqlite::SqliteSource;
use headwater::{OwnedRecord, Start};

use super::rig::{Rig, Table, assert_contains};
use crate::support::{LONG, until_error, until_healed};

for_both_sinks!(
    automatic_snapshot_erases_stale_rows_but_no_added_one,
    automatic_snapshot_erases_no_value_of_an_added_column,
    only_a_snapshot_that_the_user_requests_erases_added_rows,
    one_request_erases_only_once,
    reset_does_not_adopt_added_rows,
    new_column_of_the_source_overwrites_no_added_one,
    column_with_a_computed_default_is_kept,
);

fn t() -> Table {
    Table::captured("db.public.t", "*id integer")
}

fn snapshot() -> Vec<OwnedRecord> {
    t().announced([r#"{"id":1}"#, r#"{"id":2}"#])
}

fn automatic_snapshot_erases_stale_rows_but_no_added_one(rig: &mut Rig) {
    let changes = || [t().insert(r#"{"id":3}"#), t().insert(r#"{"id":4}"#), t().delete(r#"{"id":1}"#)];
    rig.deliver(snapshot());
    rig.deliver(changes().into_iter().chain(snapshot()));
    assert_eq!(rig.rows("t"), "1\n2");
    rig.sql("INSERT INTO t VALUES (9)");
    assert_contains(&rig.problem(changes().into_iter().chain(snapshot())), "at least 1 of its rows");
    assert_eq!(rig.rows("t"), "2\n3\n4\n9");
    rig.sql("DELETE FROM t WHERE id = 9");
    rig.deliver([]);
    assert_eq!(rig.rows("t"), "1\n2");
}

fn automatic_snapshot_erases_no_value_of_an_added_column(rig: &mut Rig) {
    rig.deliver(snapshot());
    rig.sql("ALTER TABLE t ADD note text DEFAULT 'none (yet)'");
    rig.deliver(snapshot());
    rig.sql("UPDATE t SET note = 'mine' WHERE id = 2");
    assert_contains(&rig.problem(snapshot()), r#"the column "note""#);
    assert_eq!(rig.rows("t"), "1|none (yet)\n2|mine");
}

fn only_a_snapshot_that_the_user_requests_erases_added_rows(rig: &mut Rig) {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("shop");
    let shop = rusqlite::Connection::open(&path).expect("opened");
    let run = |sql: &str| shop.execute_batch(&format!("BEGIN IMMEDIATE; {sql}; COMMIT")).expect(sql);
    run("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)");
    let source = rig.broker.source("in", SqliteSource::new(&path).tables(["t"])).start().expect("started");
    let sink = rig.run();
    let catch_up = |pipeline: &Pipeline| pipeline.wait_until_caught_up(LONG).expect("caught up");
    for id in [2, 3] {
        [&source, &sink].into_iter().for_each(catch_up);
        rig.sql("INSERT INTO t VALUES (9)");
        run(&format!("DROP TABLE t; CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES ({id})"));
        until_error(&sink, "which someone else has added");
        assert_eq!(rig.rows("t"), format!("{}\n9", id - 1));
        source.snapshot("t").expect("requested");
        until_healed(&sink);
        assert_eq!(rig.rows("t"), id.to_string());
    }
}

fn one_request_erases_only_once(rig: &mut Rig) {
    let mut requested = snapshot();
    requested[0].headers.last_mut().expect("a notice").1 = Some(r#"{"begin":"t","request":7}"#.into());
    rig.deliver(snapshot());
    rig.sql("INSERT INTO t VALUES (8)");
    rig.deliver(requested.clone());
    rig.sql("INSERT INTO t VALUES (9)");
    assert_contains(&rig.problem(requested), "at least 1 of its rows");
    assert_eq!(rig.rows("t"), "1\n2\n9");
}

fn reset_does_not_adopt_added_rows(rig: &mut Rig) {
    rig.deliver(snapshot().into_iter().chain([t().insert(r#"{"id":3}"#), t().delete(r#"{"id":1}"#)]));
    rig.sql("INSERT INTO t VALUES (9)");
    rig.pipeline("copy").topics(["in"]).reset(Start::Offset(3)).expect("reset");
    rig.deliver([]);
    assert_contains(&rig.problem(snapshot()), "at least 1 of its rows");
}

fn new_column_of_the_source_overwrites_no_added_one(rig: &mut Rig) {
    rig.deliver(snapshot());
    rig.sql("ALTER TABLE t ADD note text");
    rig.sql("UPDATE t SET note = 'mine'");
    let (wider, row) = (Table::captured("db.public.t", "*id integer; note text"), r#"{"id":3,"note":null}"#);
    assert_contains(&rig.problem([wider.insert(row)]), r#"the column "note""#);
    assert_contains(&rig.problem(wider.announced([row])), r#"erase the column "note""#);
    assert_eq!(rig.rows("t"), "1|mine\n2|mine");
}

fn column_with_a_computed_default_is_kept(rig: &mut Rig) {
    rig.sql("CREATE TABLE t (id integer PRIMARY KEY, due date DEFAULT CURRENT_DATE)");
    rig.deliver(snapshot());
    rig.sql("UPDATE t SET due = '2001-01-01'");
    assert_contains(&rig.problem(snapshot()), r#"the column "due""#);
}

/// A sequence counts the attempts, because a rollback does not undo it.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn blocked_swap_waits_until_its_target_changes() {
    let rig = Rig::postgres();
    rig.deliver(snapshot());
    rig.sql(
        "CREATE SEQUENCE attempts; \
         CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE 'attempt %', nextval('attempts'); END$$; \
         CREATE TRIGGER refuse BEFORE INSERT ON t EXECUTE FUNCTION refuse(); ALTER TABLE t ENABLE ALWAYS TRIGGER refuse",
    );
    rig.send(snapshot());
    let (sink, start) = (rig.run(), std::time::Instant::now());
    crate::support::until("three attempts", || {
        std::thread::sleep(std::time::Duration::from_millis(200));
        rig.sql("SELECT last_value FROM attempts") == "3"
    });
    assert!(start.elapsed().as_secs() >= 24);
    rig.sql("DROP TRIGGER refuse ON t");
    until_healed(&sink);
}

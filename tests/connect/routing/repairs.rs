//! Sinks that ask a PostgreSQL source on the same broker for the snapshots that they need.

use headwater::Start;
use headwater::connect::postgres::{PostgresSource, Snapshot};
use headwater::connect::sqlite::SqliteSource;
use headwater::connect::{OnBadRecord, Pipeline};

use super::rig::{Rig, assert_contains, finish};
use crate::postgres_server::Server;
use crate::support::{LONG, records, until, values};

for_both_sinks!(
    with a source:
    late_sink_gets_all_tables_with_one_snapshot,
    late_sink_finds_a_source_that_has_been_idle_since_its_restart,
    sink_with_a_later_start_asks_for_nothing,
    dropped_table_is_copied_again,
    snapshot_takes_the_place_of_replayed_dead_letters,
    replay_delivers_a_repaired_row_that_every_snapshot_loses,
    late_sink_gets_no_snapshot_from_a_source_that_takes_none,
);

/// Starts a source of the tables `t` and `u`, and blocks until their snapshot is in the topic.
fn capture(rig: &Rig) -> (Server, Pipeline) {
    let server = Server::start();
    server.sql(
        "postgres",
        "CREATE TABLE t (id int PRIMARY KEY, v text); CREATE TABLE u (LIKE t INCLUDING ALL); \
         INSERT INTO t VALUES (1, 'a'), (2, 'b'); INSERT INTO u VALUES (3, 'c')",
    );
    let source = PostgresSource::new(server.url("postgres").into()).tables(["t", "u"]);
    let pipeline = rig.broker.source("in", source).start().expect("started");
    until("the snapshot", || records(&rig.broker, "in").len() == 5);
    (server, pipeline)
}

/// Returns the number of snapshots of single tables that the topic has.
fn snapshots(rig: &Rig) -> usize {
    values(&rig.broker, "in").iter().filter(|value| value.contains(r#""op":"t""#)).count()
}

/// Blocks until the topic has `count` snapshots, and the sink has applied them and reports no problem.
#[track_caller]
fn until_repaired(rig: &Rig, source: &Pipeline, sink: &Pipeline, count: usize) {
    let is_healthy = |it: &Pipeline| it.wait_until_caught_up(LONG).is_ok() && it.status().error.is_none();
    until("the repair", || is_healthy(sink) && snapshots(rig) >= count && source.status().snapshot.is_none());
    until("the snapshot's end", || is_healthy(source) && is_healthy(sink));
    assert_eq!(snapshots(rig), count);
}

fn late_sink_gets_all_tables_with_one_snapshot(rig: &mut Rig) {
    let (server, source) = capture(rig);
    rig.delete_records();
    server.sql("postgres", "UPDATE t SET v = 'new' WHERE id = 1");
    until("the update", || records(&rig.broker, "in").len() == 1);
    let sink = rig.run();
    until_repaired(rig, &source, &sink, 2);
    assert_eq!([finish(&sink), rig.rows("t"), rig.rows("u")], ["", "1|new\n2|b", "3|c"]);
    until_repaired(rig, &source, &rig.run(), 2);
}

fn late_sink_finds_a_source_that_has_been_idle_since_its_restart(rig: &mut Rig) {
    let (server, source) = capture(rig);
    assert_eq!(source.wait_until_caught_up(LONG), Ok(()));
    server.sql("postgres", "CREATE TABLE other ()");
    assert_eq!(source.wait_until_caught_up(LONG), Ok(()));
    source.stop(LONG).expect("stopped");
    server.sql("postgres", "DROP TABLE other");
    let source = rig.broker.source("in", PostgresSource::new(server.url("postgres").into()).tables(["t", "u"]));
    let source = source.start().expect("started");
    assert_eq!(source.wait_until_caught_up(LONG), Ok(()));
    rig.delete_records();
    until_repaired(rig, &source, &rig.run(), 2);
}

fn sink_with_a_later_start_asks_for_nothing(rig: &mut Rig) {
    let (server, source) = capture(rig);
    rig.start = Start::Latest;
    rig.deliver([]);
    server.sql("postgres", "UPDATE t SET v = 'new' WHERE id = 1");
    until("the update", || records(&rig.broker, "in").len() == 6);
    assert_contains(&rig.problem([]), "has not received its snapshot");
    assert_eq!(source.wait_until_caught_up(LONG), Ok(()));
    assert_eq!((snapshots(rig), source.status().snapshot), (2, None));
}

fn dropped_table_is_copied_again(rig: &mut Rig) {
    let (_server, source) = capture(rig);
    let sink = rig.run();
    until_repaired(rig, &source, &sink, 2);
    rig.sql("DROP TABLE t");
    until_repaired(rig, &source, &sink, 3);
    assert_eq!(rig.rows("t"), "1|a\n2|b");
}

fn snapshot_takes_the_place_of_replayed_dead_letters(rig: &mut Rig) {
    let (server, source) = capture(rig);
    let refuse = |_: &str, record: headwater::OwnedRecord| match String::from_utf8_lossy(
        record.value.as_deref().unwrap_or_default(),
    )
    .contains("bad")
    {
        true => Err("refused".into()),
        false => Ok(Some(record)),
    };
    let sink = rig.pipeline("copy").topics(["in"]).on_bad_record(OnBadRecord::DeadLetter("dead".into()));
    let sink = sink.transform(refuse).start().expect("started");
    server.sql("postgres", "UPDATE t SET v = 'bad'; UPDATE t SET v = 'newer' WHERE id = 1; DELETE FROM t WHERE id = 2");
    until("the changes", || records(&rig.broker, "in").len() == 9);
    assert_eq!(sink.wait_until_caught_up(LONG), Ok(()));
    source.stop(LONG).expect("stopped");

    let replay = rig.pipeline("replay").topics(["dead"]).start().expect("started");
    assert_eq!(replay.wait_until_caught_up(LONG), Ok(()));
    assert_contains(&replay.status().error.unwrap_or_default(), "replayed dead letters");
    assert_eq!((records(&rig.broker, "dead").len(), rig.rows("t").as_str()), (2, "1|newer"));
    let source = rig.broker.source("in", PostgresSource::new(server.url("postgres").into()).tables(["t", "u"]));
    until_repaired(rig, &source.start().expect("started"), &replay, 3);
    assert_eq!([finish(&sink), rig.rows("t")], ["", "1|newer"]);
}

fn replay_delivers_a_repaired_row_that_every_snapshot_loses(rig: &mut Rig) {
    rig.sql("CREATE TABLE t (id integer PRIMARY KEY, v text CHECK (v NOT IN ('a', 'b')))");
    let (server, source) = capture(rig);
    let sink = rig.pipeline("copy").topics(["in"]).on_bad_record(OnBadRecord::DeadLetter("dead".into()));
    let sink = sink.start().expect("started");
    assert_eq!((source.wait_until_caught_up(LONG), sink.wait_until_caught_up(LONG)), (Ok(()), Ok(())));
    let correct = |mut record: headwater::OwnedRecord| {
        let correct = |text: &str| text.replace(r#""v":"a""#, r#""v":"A""#).replace(r#""v":"b""#, r#""v":"B""#);
        record.value = record.value.map(|value| correct(&String::from_utf8_lossy(&value)).into());
        record
    };
    // The source is stopped while the first replay runs, so that only the second can read the new dead letters.
    source.stop(LONG).expect("stopped");
    let replay = |name| rig.pipeline(name).topics(["dead"]).map(correct).start().expect("started");
    assert_contains(&finish(&replay("first")), "replayed dead letters");
    assert_eq!(rig.rows("t"), "1|A\n2|B");
    let source = rig.broker.source("in", PostgresSource::new(server.url("postgres").into()).tables(["t", "u"]));
    let source = source.start().expect("started");
    source.snapshot("t").expect("requested");
    assert_eq!(source.wait_until_caught_up(LONG), Ok(()));
    server.sql("postgres", "UPDATE t SET v = 'newer' WHERE id = 2");
    until("the update", || rig.rows("t") == "2|newer");

    assert_contains(&finish(&replay("second")), "first change the sink that rejected the rows");
    assert_eq!((source.wait_until_caught_up(LONG), sink.wait_until_caught_up(LONG)), (Ok(()), Ok(())));
    assert_eq!((snapshots(rig), rig.rows("t").as_str()), (3, "1|A\n2|newer"));
}

/// No table of the topic is ever known here, as in the topic of a table that was dropped.
fn late_sink_gets_no_snapshot_from_a_source_that_takes_none(rig: &mut Rig) {
    let server = Server::start();
    server.sql("postgres", "CREATE TABLE t (id int PRIMARY KEY)");
    let source = PostgresSource::new(server.url("postgres").into()).tables(["t"]).snapshot(Snapshot::Never);
    let source = rig.broker.source("in", source).start().expect("started");
    assert_eq!(source.wait_until_caught_up(LONG), Ok(()));
    server.sql("postgres", "INSERT INTO t VALUES (1)");
    until("the insert", || records(&rig.broker, "in").len() == 1);
    rig.delete_records();
    let sink = rig.run();
    until_repaired(rig, &source, &sink, 0);
    assert_eq!(finish(&sink), "");
    rig.deliver([]);
}

#[test]
fn late_sink_gets_a_snapshot_from_a_sqlite_source() {
    let (rig, directory) = (Rig::sqlite(), tempfile::tempdir().unwrap());
    let path = directory.path().join("shop");
    let schema = "CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)";
    rusqlite::Connection::open(&path).unwrap().execute_batch(schema).unwrap();
    let source = rig.broker.source("in", SqliteSource::new(&path).tables(["t"])).start().unwrap();
    assert_eq!(source.wait_until_caught_up(LONG), Ok(()));
    rig.delete_records();
    until_repaired(&rig, &source, &rig.run(), 1);
    assert_eq!(rig.rows("t"), "1");
}

/// Starts a source of one table in a database of its own, all of which are called `shop`.
fn capture_sqlite(rig: &Rig, name: &str, table: &str) -> (tempfile::TempDir, Pipeline) {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("shop");
    let schema = format!(
        "CREATE TABLE {table} (id INTEGER PRIMARY KEY); INSERT INTO {table} VALUES (1);
         CREATE TABLE headwater_origin AS SELECT 'cloned' AS id"
    );
    rusqlite::Connection::open(&path).and_then(|it| it.execute_batch(&schema)).expect("created");
    let source =
        rig.broker.source(name, SqliteSource::new(&path).tables([table])).topic("in").start().expect("started");
    assert_eq!(source.wait_until_caught_up(LONG), Ok(()));
    (directory, source)
}

#[test]
fn late_sink_asks_every_source_of_its_topic() {
    let rig = Rig::sqlite();
    let sources = [capture_sqlite(&rig, "a", "t"), capture_sqlite(&rig, "b", "u")];
    rig.delete_records();
    let sink = rig.run();
    sources.iter().for_each(|(_, source)| until_repaired(&rig, source, &sink, 2));
    assert_eq!([rig.rows("t"), rig.rows("u")], ["1", "1"]);
}

#[test]
fn clone_of_a_source_does_not_empty_its_copy() {
    let mut rig = Rig::sqlite();
    let _sources = [capture_sqlite(&rig, "eu", "t"), capture_sqlite(&rig, "us", "t")];
    assert_contains(&rig.failure([]), "may read a clone of the server");
    assert_eq!(rig.rows("t"), "1");
    rig.sql("DELETE FROM headwater_tables");
    rig.replaced.push("t");
    rig.deliver([]);
}

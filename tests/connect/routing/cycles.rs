//! Copies in both directions.

use headwater::connect::Pipeline;
use headwater::connect::postgres::{PostgresSink, PostgresSource};
use headwater::connect::sqlite::{SqliteSink, SqliteSource};
use headwater::{Broker, Start};

use super::lineage::REFUSE_MESSAGES;
use super::rig::{Rig, assert_contains, finish};
use crate::postgres_server::Server;
use crate::support::{LONG, until, until_error};

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn copy_back_to_the_source_is_set_aside_also_after_a_restart() {
    ["t", "view_of_t"].into_iter().for_each(copy_back_into);
}

fn copy_back_into(target: &'static str) {
    let (mut rig, directory) = (Rig::postgres(), tempfile::tempdir().expect("no error"));
    let path = directory.path().join("copy");
    let caught_up = |pipeline: Pipeline| pipeline.wait_until_caught_up(LONG).map(|()| pipeline).expect("no error");
    rig.replaced = vec!["*"];
    rig.sql("CREATE TABLE t (id int PRIMARY KEY, balance int); INSERT INTO t VALUES (1, 0)");
    rig.sql("CREATE VIEW view_of_t AS TABLE t");
    rig.renames = vec![("t", target)];
    let source = PostgresSource::new(rig.server().url("postgres").into()).tables(["t"]);
    let source = caught_up(rig.broker.source("out", source).start().expect("no error"));
    let forth =
        || rig.broker.sink("forth", Start::Earliest, SqliteSink::new(&path)).topics(["out"]).start().expect("no error");
    let sink = caught_up(forth());
    let back = caught_up(rig.broker.source("in", SqliteSource::new(&path).tables(["t"])).start().expect("no error"));
    source.stop(LONG).expect("no error");
    rig.sql("UPDATE t SET balance = 100");
    assert_contains(&rig.problem([]), "through the sink forth");

    finish(&sink);
    caught_up(forth());
    back.snapshot("t").expect("no error");
    caught_up(back);
    assert_contains(&rig.problem([]), "through the sink forth");
    assert_eq!(rig.rows("t"), "1|100");
}

/// The cycle goes from PostgreSQL through two SQLite files and back, with a broker for each step.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn change_that_returns_through_other_brokers_is_not_applied() {
    for is_written_in_postgres in [true, false] {
        let (rig, directory) = (Rig::postgres(), tempfile::tempdir().unwrap());
        let [one, two] = ["one", "two"].map(|name| directory.path().join(name));
        let [first, second] = [(); 2].map(|()| Broker::in_memory().unwrap());
        let caught_up = |pipeline: Pipeline| pipeline.wait_until_caught_up(LONG).map(|()| pipeline).unwrap();
        rig.sql("CREATE TABLE t (id bigint PRIMARY KEY, balance bigint)");
        let url = format!("{}?application_name=shop", rig.server().url("postgres"));
        let source = PostgresSource::new(url.into()).tables(["t"]).slot("shop").publication("shop");
        caught_up(first.source("out", source).start().unwrap());
        let to_one =
            caught_up(first.sink("copy", Start::Earliest, SqliteSink::new(&one)).topics(["out"]).start().unwrap());
        caught_up(second.source("out", SqliteSource::new(&one).tables(["t"])).start().unwrap());
        caught_up(second.sink("copy", Start::Earliest, SqliteSink::new(&two)).topics(["out"]).start().unwrap());
        caught_up(rig.broker.source("in", SqliteSource::new(&two).tables(["t"])).start().unwrap());
        let back = caught_up(rig.run());

        let file = rusqlite::Connection::open(&one).unwrap();
        for sql in ["INSERT INTO t VALUES (1, 0)"].into_iter().chain(["UPDATE t SET balance = balance + 1"; 20]) {
            if is_written_in_postgres { drop(rig.sql(sql)) } else { file.execute_batch(sql).unwrap() }
        }
        until_error(if is_written_in_postgres { &back } else { &to_one }, "have come back");
        until("all deposits", || {
            rig.rows("t") == "1|20" && file.query_row("SELECT balance FROM t", [], |row| row.get(0)) == Ok(20)
        });
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn cycle_of_sinks_without_messages_doubles_no_row() {
    let server = Server::start();
    server.sql("postgres", "CREATE USER loader");
    let caught_up = |pipeline: Pipeline| pipeline.wait_until_caught_up(LONG).map(|()| pipeline).unwrap();
    for database in ["a", "b"] {
        server.create_database(database);
        server.sql(database, REFUSE_MESSAGES);
        server.sql(database, "GRANT CREATE ON SCHEMA public TO loader");
        server.sql(database, "SET ROLE loader; CREATE TABLE t (v int); ALTER TABLE t REPLICA IDENTITY FULL");
    }
    let [_forth, (_broker, back)] = [("a", "b"), ("b", "a")].map(|(from, to)| {
        let broker = Broker::in_memory().unwrap();
        caught_up(broker.source(from, PostgresSource::new(server.url(from).into()).tables(["t"])).start().unwrap());
        let sink = PostgresSink::new(server.url_as("loader", to));
        let sink = caught_up(broker.sink("copy", Start::Earliest, sink).topics([from]).start().unwrap());
        (broker, sink)
    });
    server.sql("a", "INSERT INTO t VALUES (1)");
    until_error(&back, "have come back");
    assert_eq!(["a", "b"].map(|database| server.sql(database, "TABLE t")), ["1", "1"]);
}

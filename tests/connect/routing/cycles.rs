//! Copies in both directions.

use headwater::Start;
use headwater::connect::Pipeline;
use headwater::connect::postgres::PostgresSource;
use headwater::connect::sqlite::{SqliteSink, SqliteSource};

use super::rig::{Rig, assert_contains, finish};
use crate::support::LONG;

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

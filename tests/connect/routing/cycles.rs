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
    let (mut rig, directory) = (Rig::postgres(), tempfile::tempdir().unwrap());
    let path = directory.path().join("copy");
    let caught_up = |pipeline: Pipeline| pipeline.wait_until_caught_up(LONG).map(|()| pipeline).unwrap();
    rig.replaced = vec!["*"];
    rig.sql("CREATE TABLE t (id int PRIMARY KEY, balance int); INSERT INTO t VALUES (1, 0)");
    let source = PostgresSource::new(rig.server().url("postgres").into()).tables(["t"]);
    let source = caught_up(rig.broker.source("out", source).start().unwrap());
    let forth = || rig.broker.sink("forth", Start::Earliest, SqliteSink::new(&path)).topics(["out"]).start().unwrap();
    let sink = caught_up(forth());
    let back = caught_up(rig.broker.source("in", SqliteSource::new(&path).tables(["t"])).start().unwrap());
    source.stop(LONG).unwrap();
    rig.sql("UPDATE t SET balance = 100");
    assert_contains(&rig.problem([]), "through the sink forth");

    finish(&sink);
    caught_up(forth());
    back.snapshot("t").unwrap();
    caught_up(back);
    assert_contains(&rig.problem([]), "through the sink forth");
    assert_eq!(rig.rows("t"), "1|100");
}

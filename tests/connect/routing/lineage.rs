//! The lineage that a source gives to the changes of a sink which cannot write logical messages.

use headwater::connect::Pipeline;
use headwater::connect::postgres::{PostgresSink, PostgresSource};
use headwater::connect::sqlite::{SqliteSink, SqliteSource};
use headwater::{OwnedRecord, Start};

use super::rig::{Rig, Table, assert_contains, finish};
use crate::support::{LONG, alerts_until, records, until, until_error, until_healed};

/// Takes from all but superusers the right to write logical messages, so that a sink acts as on PostgreSQL 13.
pub(super) const REFUSE_MESSAGES: &str = "UPDATE pg_proc SET proacl = ARRAY[makeaclitem(proowner, proowner, 'EXECUTE', false)] WHERE proname = 'pg_logical_emit_message'";

/// A sink that writes the table `t`, and a source that captures it into the topic `out`.
struct Chain {
    sink: Pipeline,
    source: Pipeline,
    rig: Rig,
}

fn table() -> Table {
    Table::captured("db.public.t", "*id integer").with("origin", "postgresql:1:1")
}

fn row(id: u32) -> OwnedRecord {
    table().insert(&format!(r#"{{"id":{id}}}"#))
}

fn caught_up(pipeline: Pipeline) -> Pipeline {
    pipeline.wait_until_caught_up(LONG).expect("caught up");
    pipeline
}

impl Chain {
    /// Starts both pipelines with ordinary roles, after the statements `setup`.
    fn postgres(setup: &[&str]) -> Self {
        let rig = Rig::postgres();
        rig.sql("CREATE USER loader; GRANT CREATE ON SCHEMA public TO loader");
        rig.sql("CREATE USER reader REPLICATION; GRANT CREATE ON DATABASE postgres TO reader");
        rig.sql("CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t OWNER TO reader; GRANT ALL ON t TO loader");
        for sql in setup {
            rig.sql(sql);
        }
        let source = PostgresSource::new(rig.server().url_as("reader", "postgres").into()).tables(["t"]);
        let source = caught_up(rig.broker.source("out", source).start().expect("started"));
        rig.send(table().announced([r#"{"id":1}"#]));
        let sink = PostgresSink::new(rig.server().url_as("loader", "postgres"));
        let sink = caught_up(rig.broker.sink("copy", Start::Earliest, sink).topics(["in"]).start().expect("started"));
        Self { sink, source, rig }
    }

    fn deliver(&self, event: OwnedRecord) {
        self.rig.send([event]);
        self.sink.wait_until_caught_up(LONG).expect("delivered");
    }

    /// Waits until the row `id` is captured, and returns its lineage.
    fn lineage(&self, id: u32) -> Option<String> {
        let is_row = |event: &OwnedRecord| {
            String::from_utf8_lossy(event.value.as_deref().unwrap_or_default()).contains(&format!(r#""id":{id}"#))
        };
        let find = || records(&self.rig.broker, "out").into_iter().find(is_row);
        until("the row to be captured", || find().is_some());
        let (_, value) = find()?.headers.into_iter().find(|(name, _)| name == "hw-lineage")?;
        Some(String::from_utf8_lossy(&value?).into())
    }

    fn check_that_lineages_do_not_replace_each_other(&self) {
        let [one, two, three] = ["1", "2", "3"].map(|digit| digit.repeat(16));
        let from = |id, hash: &str| {
            let mut event = row(id);
            event.headers.push(("hw-lineage".into(), Some(hash.into())));
            event
        };
        self.source.pause(LONG).expect("paused");
        // The first two share a transaction.
        self.sink.pause(LONG).expect("paused");
        self.rig.send([from(2, &one), from(3, &two)]);
        self.sink.resume();
        until_healed(&self.sink);
        self.deliver(from(4, &three));
        self.source.resume();
        for (id, hash) in [(2, &one), (3, &two), (4, &three)] {
            assert_contains(&self.lineage(id).expect("a lineage"), hash);
        }
        assert!(!self.lineage(4).expect("a lineage").contains(&one));
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn changes_after_the_sinks_last_commit_have_no_lineage() {
    let chain = Chain::postgres(&[REFUSE_MESSAGES]);
    let rig = &chain.rig;
    assert_eq!(finish(&chain.sink), "");
    assert!(chain.lineage(1).is_some());
    rig.sql("INSERT INTO t VALUES (2)");
    assert_eq!(chain.lineage(2), None);

    // This is how the row looks in a dump that is restored on another server.
    rig.sql(
        "UPDATE headwater_lineage SET last_xid = last_xid + 1000, origin = 'postgresql:2:2'; INSERT INTO t VALUES (3)",
    );
    assert_eq!(chain.lineage(3), None);

    let mut alerts = rig.broker.alerts().unwrap();
    rig.sql("REVOKE SELECT ON headwater_lineage FROM PUBLIC; INSERT INTO t VALUES (4)");
    alerts_until(&mut alerts, "cannot read public.headwater_lineage");
    assert_eq!(chain.lineage(4), None);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn commit_that_waits_for_a_standby_keeps_its_lineage() {
    let chain = Chain::postgres(&[REFUSE_MESSAGES]);
    let rig = &chain.rig;
    rig.sql("ALTER SYSTEM SET synchronous_standby_names = missing");
    rig.sql("SELECT pg_reload_conf()");
    until("the setting", || rig.sql("SHOW synchronous_standby_names") == "missing");
    // Commits wait only once the checkpointer has read the setting.
    rig.sql("CHECKPOINT");
    rig.send([row(2)]);
    until_error(&chain.source, "synchronous standby");
    rig.sql("ALTER SYSTEM RESET synchronous_standby_names");
    rig.sql("SELECT pg_reload_conf()");
    assert!(chain.lineage(2).is_some());
    until_healed(&chain.source);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn source_waits_for_a_locked_table_of_lineages() {
    let chain = Chain::postgres(&[REFUSE_MESSAGES]);
    chain.source.pause(LONG).unwrap();
    chain.deliver(row(2));
    let mut session = chain.rig.server().session("postgres");
    session.sql("BEGIN; LOCK headwater_lineage");
    chain.source.resume();
    until_error(&chain.source, "cannot read public.headwater_lineage");
    session.sql("COMMIT");
    assert!(chain.lineage(2).is_some());
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn lineage_survives_a_crash_of_a_server_that_publishes_all_tables() {
    let mut chain = Chain::postgres(&[REFUSE_MESSAGES, "CREATE PUBLICATION everything FOR ALL TABLES"]);
    chain.source.pause(LONG).unwrap();
    chain.deliver(row(2));
    chain.rig.server_mut().crash();
    chain.rig.server_mut().start_again();
    chain.source.resume();
    assert!(chain.lineage(2).is_some());
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn lineage_follows_a_revoked_right_a_new_grant_and_a_dropped_table() {
    let chain = Chain::postgres(&[]);
    assert!(chain.lineage(1).is_some());
    let grant = "UPDATE pg_proc SET proacl = NULL WHERE proname = 'pg_logical_emit_message'";
    for (id, sql) in (2..).zip([REFUSE_MESSAGES, "DROP TABLE headwater_lineage", grant, "SELECT"]) {
        chain.rig.sql(sql);
        chain.rig.send([row(id)]);
        assert!(chain.lineage(id).is_some(), "after {sql}");
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn newer_lineage_does_not_replace_an_unread_one_in_postgres() {
    Chain::postgres(&[REFUSE_MESSAGES]).check_that_lineages_do_not_replace_each_other();
}

#[test]
fn newer_lineage_does_not_replace_an_unread_one_in_sqlite() {
    let (rig, directory) = (Rig::sqlite(), tempfile::tempdir().unwrap());
    let path = directory.path().join("copy");
    rig.send(table().announced([r#"{"id":1}"#]));
    let sink =
        caught_up(rig.broker.sink("copy", Start::Earliest, SqliteSink::new(&path)).topics(["in"]).start().unwrap());
    let source = caught_up(rig.broker.source("out", SqliteSource::new(&path).tables(["t"])).start().unwrap());
    Chain { sink, source, rig }.check_that_lineages_do_not_replace_each_other();
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn sink_that_cannot_mark_its_changes_raises_an_alert() {
    let rig = Rig::postgres();
    rig.sql("SELECT pg_create_logical_replication_slot('shop', 'pgoutput')");
    rig.sql("CREATE USER loader; GRANT CREATE ON SCHEMA public TO loader");
    rig.sql(REFUSE_MESSAGES);
    rig.sql("CREATE TABLE headwater_lineage (target oid, origin text, last_xid bigint, lineage text, UNIQUE (target, lineage))");
    rig.send(table().announced([r#"{"id":1}"#]));
    let mut alerts = rig.broker.alerts().unwrap();
    let sink = PostgresSink::new(rig.server().url_as("loader", "postgres"));
    finish(&rig.broker.sink("copy", Start::Earliest, sink).topics(["in"]).start().unwrap());
    alerts_until(&mut alerts, "cannot mark its own");
    assert_eq!(rig.rows("t"), "1");
}

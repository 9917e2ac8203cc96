//! Migrations of a real source that the sinks follow without a snapshot.

use headwater::connect::Pipeline;
use headwater::connect::postgres::PostgresSource;

use super::rig::{Rig, assert_contains};
use crate::postgres_server::Server;
use crate::support::{LONG, until, values};

for_both_sinks!(
    with a source:
    renames_copy_no_table,
    rename_of_a_column_outlasts_a_dropped_event_and_a_restart,
    dropped_partitions_lose_exactly_their_rows,
    dropped_table_is_reported_until_its_copy_is_dropped,
);

/// A source of a whole schema, and a sink of it.
struct Copy {
    server: Server,
    source: Pipeline,
    sink: Pipeline,
}

impl Copy {
    fn start(rig: &Rig, schema: &str) -> Self {
        let server = Server::start();
        server.sql("postgres", schema);
        let source = PostgresSource::new(server.url("postgres").into()).tables(["public.*"]);
        let copy = Self { source: rig.broker.source("in", source).start().expect("started"), sink: rig.run(), server };
        copy.migrate("SELECT");
        copy
    }

    /// Runs statements in the source, and returns the sink's problem once it has followed them.
    fn migrate(&self, sql: &str) -> String {
        self.server.sql("postgres", sql);
        assert_eq!([&self.source, &self.sink].map(|it| it.wait_until_caught_up(LONG)), [Ok(()), Ok(())]);
        self.sink.status().error.unwrap_or_default()
    }
}

fn snapshots(rig: &Rig) -> usize {
    values(&rig.broker, "in").iter().filter(|value| value.contains(r#""op":"t""#)).count()
}

fn renames_copy_no_table(rig: &mut Rig) {
    let copy = Copy::start(rig, "CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'a'), (2, 'b')");
    for sql in [
        "ALTER TABLE t RENAME v TO w",
        r#"ALTER TABLE t RENAME TO "T""#,
        r#"ALTER TABLE "T" RENAME TO t"#,
        "ALTER TABLE t RENAME TO u",
        "UPDATE u SET w = 'c' WHERE id = 2; ALTER TABLE u RENAME id TO k; INSERT INTO u VALUES (3, 'd')",
        "ALTER TABLE u RENAME w TO x; ALTER TABLE u RENAME TO t",
    ] {
        assert_eq!(copy.migrate(sql), "", "{sql}");
    }
    assert_eq!((rig.sql("SELECT k, x FROM t ORDER BY k"), snapshots(rig)), ("1|a\n2|c\n3|d".into(), 1));
    assert_eq!([rig.rows("t"), rig.sql("SELECT count(*) FROM headwater_tables")], ["1|a\n2|c\n3|d", "1"]);
}

fn rename_of_a_column_outlasts_a_dropped_event_and_a_restart(rig: &mut Rig) {
    let mut copy = Copy::start(rig, "CREATE TABLE t (id int PRIMARY KEY, v text); INSERT INTO t VALUES (1, 'a')");
    for (sql, drops_events) in [("ALTER TABLE t RENAME v TO w", true), ("INSERT INTO t VALUES (2, 'b')", false)] {
        copy.source.stop(LONG).expect("stopped");
        let source =
            rig.broker.source("in", PostgresSource::new(copy.server.url("postgres").into()).tables(["public.*"]));
        copy.source =
            source.transform(move |_, record| Ok((!drops_events).then_some(record))).start().expect("started");
        assert_eq!([copy.migrate("SELECT"), copy.migrate(sql)], ["", ""]);
    }
    assert_eq!(rig.sql("SELECT id, w FROM t ORDER BY id"), "1|a\n2|b");
}

fn dropped_partitions_lose_exactly_their_rows(rig: &mut Rig) {
    let copy = Copy::start(
        rig,
        "CREATE TABLE t (id int, at timestamptz, region text, PRIMARY KEY (id, at, region)) PARTITION BY RANGE (at);
         CREATE TABLE first PARTITION OF t FOR VALUES FROM ('2026-01-01Z') TO ('2026-01-02Z');
         CREATE TABLE second PARTITION OF t FOR VALUES FROM ('2026-01-02Z') TO ('2026-01-03Z') PARTITION BY LIST (region);
         CREATE TABLE eu PARTITION OF second FOR VALUES IN ('e''u', 'uk'); CREATE TABLE us PARTITION OF second DEFAULT;
         CREATE TABLE rest PARTITION OF t DEFAULT;
         INSERT INTO t VALUES (1, '2025-12-31 23:59:59.9Z', 'uk'), (2, '2026-01-01Z', 'uk'), (3, '2026-01-01 00:00:00.5Z', 'uk'),
             (4, '2026-01-02Z', 'e''u'), (5, '2026-01-02 00:00:00.5Z', 'us'), (6, '2026-01-03Z', 'uk')",
    );
    let versions = rig.pick("SELECT xmin FROM t WHERE id IN (1, 6)", "SELECT id FROM t WHERE id IN (1, 6)");
    let before = rig.sql(versions);
    for (sql, left) in [("DROP TABLE first", "1\n4\n5\n6"), ("DROP TABLE eu", "1\n5\n6"), ("DROP TABLE second", "1\n6")]
    {
        assert_eq!([copy.migrate(sql), rig.sql("SELECT id FROM t ORDER BY id")], ["", left], "{sql}");
    }
    assert_eq!((snapshots(rig), rig.sql(versions)), (1, before));
}

fn dropped_table_is_reported_until_its_copy_is_dropped(rig: &mut Rig) {
    let copy = Copy::start(
        rig,
        "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE u (LIKE t INCLUDING ALL); INSERT INTO t VALUES (1)",
    );
    until("the problem", || copy.migrate("DROP TABLE IF EXISTS t").contains("is left over"));
    copy.sink.stop(LONG).expect("stopped");
    assert_contains(&rig.problem([]), "is left over");
    assert_eq!(rig.rows("t"), "1");
    rig.sql("DROP TABLE t");
    rig.deliver([]);
}

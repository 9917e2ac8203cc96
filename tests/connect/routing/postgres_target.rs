//! The features that only a PostgreSQL target has: an identity of its own, triggers, rules, and types that round.

use std::time::SystemTime;

use headwater::connect::OnBadRecord;
use headwater::connect::postgres::PostgresSink;
use headwater::{OwnedRecord, Start};

use super::rig::{Rig, Table, assert_contains, finish};
use crate::support::{alerts_until, failure, header, records};

const AUDIT: &str = "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE audit (id int); \
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO audit VALUES (new.id); RETURN new; END'; \
    CREATE TRIGGER note AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION note()";
const LOADER: &str = "CREATE ROLE loader LOGIN; GRANT ALL ON SCHEMA public TO loader; GRANT ALL ON ALL TABLES IN SCHEMA public TO loader";

fn t() -> Table {
    Table::captured("shop.public.t", "*id integer")
}

fn plain(value: String) -> OwnedRecord {
    OwnedRecord { value: Some(value.into()), timestamp: SystemTime::now().into(), ..OwnedRecord::default() }
}

impl Rig {
    fn sink_as(&self, user: &str) -> PostgresSink {
        PostgresSink::new(self.server().url_as(user, "postgres"))
    }

    fn run_sink(&self, sink: PostgresSink) -> headwater::connect::Pipeline {
        let pipeline = self.broker.sink("copy", Start::Earliest, sink).topics(["in"]);
        pipeline.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().expect("started")
    }

    /// Returns the table `t` of the target's own database, under another name for that database.
    fn own_table(&self) -> Table {
        let sql = "SELECT 'postgresql:' || system_identifier || ':' || oid FROM pg_control_system(), pg_database \
                   WHERE datname = current_database()";
        t().with("origin", self.sql(sql))
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_with_the_servers_own_identity_is_refused_until_confirmed() {
    let rig = Rig::postgres();
    rig.sql(&format!("CREATE TABLE t AS SELECT 1 AS id; {LOADER}"));
    rig.send([rig.own_table().truncate()]);
    assert_contains(&failure(&rig.run_sink(rig.sink_as("loader"))), "source of its own changes");
    assert_eq!(rig.rows("t"), "1");
    assert_eq!(finish(&rig.run_sink(rig.sink_as("postgres").schema("copy"))), "");
    rig.sql("REVOKE EXECUTE ON FUNCTION pg_control_system FROM PUBLIC; CREATE PUBLICATION p FOR TABLE t");
    rig.sql("SELECT pg_create_logical_replication_slot('s', 'pgoutput')");
    assert_contains(&failure(&rig.run_sink(rig.sink_as("loader"))), "source of its own changes");
    assert_eq!(finish(&rig.run_sink(rig.sink_as("loader").rename_table("t", "t").replace_tables(["t"]))), "");
    assert_eq!(rig.rows("t"), "");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn promoted_clone_is_not_its_source() {
    let mut rig = Rig::postgres();
    rig.sql("CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); CREATE PUBLICATION p FOR TABLE t");
    rig.server_mut().stop();
    std::fs::write(rig.server().directory().join("data/standby.signal"), "").unwrap();
    rig.server_mut().start_again();
    rig.sql("SELECT pg_promote()");
    rig.replaced.push("*");
    rig.deliver(rig.own_table().snapshot([r#"{"id":2}"#]));
    assert_eq!(rig.rows("t"), "2");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn triggers_are_off_or_reported_unless_the_user_wants_them() {
    let rig = Rig::postgres();
    rig.sql(&format!("{AUDIT}; {LOADER}"));
    rig.send([t().truncate()]);
    let deliver = |id, sink| {
        rig.send([t().insert(&format!(r#"{{"id":{id}}}"#))]);
        finish(&rig.run_sink(sink))
    };
    assert_contains(&deliver(1, rig.sink_as("loader")), r#"triggers or rules of "public"."t" (note)"#);
    assert_eq!(deliver(2, rig.sink_as("loader").replica_role(false)), "");
    assert_eq!(deliver(3, rig.sink_as("postgres")), "");
    assert_eq!(deliver(4, rig.sink_as("postgres").replica_role(false)), "");
    assert_eq!([rig.rows("t"), rig.rows("audit")], ["1\n2\n3\n4", "1\n2\n4"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn view_is_written_by_its_trigger() {
    let rig = Rig::postgres();
    rig.sql(&AUDIT.replace("TABLE t (id int PRIMARY KEY)", "VIEW t AS SELECT 0 AS id").replace("AFTER", "INSTEAD OF"));
    rig.deliver([Table::new("shop.public.t", "id integer").insert(r#"{"id":1}"#)]);
    assert_eq!(rig.rows("audit"), "1");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn triggers_and_rules_run_for_every_appended_row() {
    let rig = Rig::postgres();
    rig.sql(&format!("{AUDIT}; CREATE RULE keep AS ON INSERT TO t DO ALSO INSERT INTO audit VALUES (-new.id)"));
    rig.send((1..=100).map(|id| plain(format!(r#"{{"id":{id}}}"#))));
    assert_eq!(finish(&rig.run_sink(rig.sink_as("postgres").append_to("t"))), "");
    assert_eq!(rig.sql("SELECT count(*), sum(id) FROM audit"), "200|0");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn value_that_is_rounded_cut_or_unreadable_is_a_bad_record() {
    // A type, a value that it holds, and one that it does not.
    let cases = [
        ("numeric(10,2)", r#""1.2300""#, r#""1.2345""#),
        ("numeric(10,2)", "1234e-2", "1234e-3"),
        ("numeric(10)", r#""NaN""#, "0.5"),
        ("price", "1.5", "1.55"),
        ("price[]", "[1.5,null]", r#"[[1],["1.55"]]"#),
        ("money", r#""-1.25""#, r#""1.255""#),
        ("integer", "1", "1.5"),
        ("real", "0.1", "0.123456789"),
        ("real", "16777216", "16777217"),
        ("double precision", "0.30000000000000004", r#""0.300000000000000041""#),
        ("date", r#""2024-02-29T00:00:00""#, r#""2024-02-29T00:00:01""#),
        ("time(1)", r#""12:00:00.500""#, r#""12:00:00.55""#),
        ("time", r#""12:00:00""#, r#""2024-02-29 12:00:00""#),
        ("time", r#""12:00:00+00""#, r#""12:00:00+02""#),
        ("timestamp", r#""2024-02-29T12:00:00Z""#, r#""2024-02-29T12:00:00-05:30""#),
        ("timestamptz(3)", r#""2024-02-29T12:00:00.123000456+02:00""#, r#""2024-02-29T12:00:00.1234567Z""#),
        ("timestamp", r#""2024-02-29T12:00:00.123456789Z""#, r#""2024-02-29T12:00:00.123456789+01:00""#),
        ("numeric(10,2)", "0.30000000000000004", r#""0.30000000000000004""#),
        ("numeric(10,2)", "19.989999999999998", "19.9899999999999"),
        ("numeric(10,2)[]", "[0.30000000000000004]", "[1e-999]"),
        ("double precision", "0.1000000000000000055511", "9007199254740993"),
        ("timestamptz(0)", r#""infinity""#, r#""0044-03-15T12:00:00.5Z BC""#),
        ("interval(1)", r#""P1DT-3.5S""#, r#""PT3.55S""#),
        ("interval day", r#""P1Y2M3D""#, r#""P1DT1M""#),
        ("interval hour to minute", r#""01:02:00""#, r#""01:02:03""#),
        ("character(3)", r#""é  ""#, r#""a ""#),
        ("varchar(3)", r#""a ""#, r#""abc ""#),
        (r#""char""#, r#""a""#, r#""ab""#),
        ("name", r#""a""#, &format!("\"{}\"", "x".repeat(64))),
        ("tsquery", r#""a & b""#, r#""a b""#),
        ("jsonpath", r#""$.a""#, r#""$..""#),
        ("hstore", r#""a=>1""#, r#""a=>""#),
    ];
    let rig = Rig::postgres();
    let columns: Vec<_> = cases.iter().enumerate().map(|(at, (kind, ..))| format!("c{at} {kind}")).collect();
    rig.sql(&format!(
        "CREATE EXTENSION hstore; CREATE DOMAIN price AS numeric(5,1); CREATE TABLE t ({})",
        columns.join(", ")
    ));
    let row = |at, value| format!(r#"{{"c{at}":{value}}}"#);
    rig.send(cases.iter().enumerate().flat_map(|(at, (_, good, bad))| [row(at, good), row(at, bad)]).map(plain));
    finish(&rig.run_sink(rig.sink_as("postgres").append_to("t")));
    let letters = records(&rig.broker, "dead");
    let dead: Vec<_> = letters.iter().map(|it| String::from_utf8_lossy(it.value.as_deref().unwrap())).collect();
    assert_eq!(dead, cases.iter().enumerate().map(|(at, (.., bad))| row(at, bad)).collect::<Vec<_>>());
    assert_contains(&header(&letters[0], "hw-error").unwrap(), r#"column "c0" would be rounded or cut"#);
    assert_eq!(rig.sql("SELECT count(*) FROM t"), cases.len().to_string());
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn key_that_is_an_exclusion_constraint_finds_its_rows() {
    let rig = Rig::postgres();
    // Version 18 has keys of this kind.
    let key = match rig.sql("SHOW server_version_num").parse::<u32>().unwrap() {
        180_000.. => "PRIMARY KEY (id, valid WITHOUT OVERLAPS)",
        _ => "EXCLUDE USING gist (id WITH =, valid WITH &&)",
    };
    rig.sql(&format!("CREATE TABLE t (id int4range, valid int4range, v text, {key})"));
    let rows = [r#"{"id":"[1,2)","valid":"[1,5)","v":"a"}"#, r#"{"id":"[1,2)","valid":"[1,5)","v":"b"}"#];
    rig.deliver(Table::captured("shop.public.t", "*id int4range; *valid int4range; v text").snapshot(rows));
    assert_eq!(rig.rows("t"), "[1,2)|[1,5)|b");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn snapshot_keeps_a_users_column_and_view_on_a_created_table() {
    let rig = Rig::postgres();
    let table = |columns| Table::captured("shop.public.t", columns);
    rig.deliver(table("*id integer; a text; b text; c integer").snapshot([]));
    rig.sql("ALTER TABLE t ADD own text DEFAULT 'own'; CREATE VIEW v AS SELECT b FROM t");
    rig.deliver(table("*id integer; c text").snapshot([r#"{"id":1,"c":"x"}"#]));
    assert_eq!(rig.rows("t"), "1||x|own");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn database_that_is_restored_from_a_dump_is_complete_until_a_table_is_replaced() {
    let rig = Rig::postgres();
    rig.deliver(t().snapshot([r#"{"id":1}"#]));
    for table in ["t", "headwater_tables"] {
        rig.sql(&format!(
            "ALTER TABLE {table} RENAME TO old; CREATE TABLE {table} (LIKE old INCLUDING ALL); \
             INSERT INTO {table} TABLE old; DROP TABLE old"
        ));
    }
    rig.deliver([]);
    assert_eq!(rig.rows("t"), "1");
    rig.sql("DROP TABLE t; CREATE TABLE t (id int PRIMARY KEY)");
    assert_contains(&rig.problem([t().insert(r#"{"id":2}"#)]), "it was dropped");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn change_event_may_not_lose_even_its_last_digits() {
    let rig = Rig::postgres();
    rig.sql("CREATE TABLE t (n numeric(10,2))");
    let insert = Table::new("shop.public.t", "n double precision").insert(r#"{"n":0.30000000000000004}"#);
    assert_contains(&rig.failure([insert]), "would be rounded");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn snapshot_renames_a_column_with_what_a_user_has_added() {
    let rig = Rig::postgres();
    let table = |columns| Table::captured("shop.public.t", columns);
    rig.deliver(table("*id integer; a text; b text").snapshot([]));
    rig.sql("ALTER TABLE t ALTER a TYPE varchar(9); CREATE INDEX on_a ON t (a); CREATE INDEX on_b ON t (b)");
    rig.deliver(table("*no integer; c text; b text").snapshot([r#"{"no":1,"c":"c","b":"b"}"#]));
    assert_eq!(rig.sql("SELECT *, pg_typeof(c) FROM t"), "1|c|b|character varying");
    assert_eq!(rig.sql("SELECT indexname FROM pg_indexes WHERE tablename = 't' ORDER BY 1"), "on_a\non_b\nt_pkey");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn snapshot_moves_only_columns_to_which_a_user_has_added_nothing() {
    let rig = Rig::postgres();
    let additions = [
        "CREATE INDEX ON @ (lower(b))",
        "ALTER TABLE @ ADD CHECK (b <> '')",
        "ALTER TABLE @ ALTER b SET DEFAULT 'x'",
        "ALTER TABLE @ ALTER b SET NOT NULL",
        "ALTER TABLE @ ALTER b TYPE varchar(9)",
        "GRANT SELECT (b) ON @ TO PUBLIC",
        "COMMENT ON COLUMN @.b IS 'mine'",
    ];
    let cases = additions.map(|sql| (sql, "1|b|a")).into_iter().chain([("CREATE INDEX ON @ (id)", "1|a|b")]);
    for (at, (sql, row)) in cases.enumerate() {
        let name = format!("t{at}");
        let table = |columns| Table::captured(&format!("shop.public.{name}"), columns);
        rig.deliver(table("*id integer; b text").snapshot([]));
        rig.sql(&sql.replace('@', &name));
        rig.deliver(table("*id integer; a text; b text").snapshot([r#"{"id":1,"a":"a","b":"b"}"#]));
        assert_eq!(rig.rows(&name), row, "{sql}");
    }
}

/// A physical clone that was never promoted has the identity of its source.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn clone_that_was_a_target_before_events_had_an_origin_stays_one() {
    let rig = Rig::postgres();
    rig.sql("CREATE TABLE t (id int PRIMARY KEY)");
    rig.deliver([Table::new("shop.public.t", "*id integer").insert(r#"{"id":1}"#)]);
    rig.sql("UPDATE headwater_tables SET columns = columns::jsonb - 'state'");
    rig.deliver([rig.own_table().insert(r#"{"id":2}"#)]);
    assert_eq!(rig.rows("t"), "1\n2");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn missing_table_is_not_looked_up_for_each_event() {
    let rig = Rig::postgres();
    rig.deliver([]);
    rig.sql(
        "CREATE TABLE claims (); \
         CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO claims SELECT; RETURN new; END'; \
         CREATE TRIGGER note BEFORE INSERT ON headwater_tables FOR EACH ROW EXECUTE FUNCTION note(); \
         ALTER TABLE headwater_tables ENABLE ALWAYS TRIGGER note",
    );
    rig.deliver((0..100).map(|_| t().without_header().delete(r#"{"id":1}"#)));
    assert_eq!(rig.sql("SELECT count(*) FROM claims"), "1");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn unlogged_table_and_row_security_are_reported() {
    let rig = Rig::postgres();
    rig.sql(&format!("CREATE UNLOGGED TABLE t (id int PRIMARY KEY); {LOADER}"));
    rig.send([t().truncate()]);
    let problem = || finish(&rig.run_sink(rig.sink_as("loader")));
    assert_contains(&problem(), "is unlogged");
    rig.sql("ALTER TABLE t SET LOGGED, ENABLE ROW LEVEL SECURITY; CREATE POLICY some_rows ON t USING (id > 0)");
    assert_contains(&problem(), "row-level security can hide rows");
    rig.sql("CREATE POLICY all_rows ON t TO loader USING (true)");
    assert_eq!(problem(), "");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn snapshot_of_a_parent_unlinks_the_children_that_it_does_not_list() {
    let rig = Rig::postgres();
    let child = |name| Table::captured(name, "*id integer").with("inherits", serde_json::json!([["public", "t"]]));
    let (kept, gone) = (child("shop.public.kept"), child("shop.public.gone"));
    rig.deliver(t().snapshot([]).chain(kept.snapshot([r#"{"id":1}"#])).chain(gone.snapshot([r#"{"id":2}"#])));
    let mut parent = t();
    parent.source["snapshot"] = "true".into();
    rig.deliver([parent.event("t", "null", r#"null,"heirs":[["public","kept"]]"#)]);
    assert_eq!([rig.rows("t"), rig.rows("gone")], ["1", "2"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn amount_with_more_digits_than_the_targets_money_is_a_bad_record() {
    let insert = Table::new("shop.public.t", "n money").insert(r#"{"n":"1.255"}"#);
    assert_contains(&Rig::postgres().failure([insert]), "would be rounded");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn identity_of_the_user_continues_after_a_snapshot() {
    let rig = Rig::postgres();
    rig.sql("CREATE TABLE t (id int PRIMARY KEY, own int GENERATED ALWAYS AS IDENTITY UNIQUE)");
    rig.deliver(t().announced([r#"{"id":7}"#]));
    rig.deliver([t().insert(r#"{"id":8}"#)]);
    assert_eq!(rig.rows("t"), "7|1\n8|2");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_that_a_foreign_key_keeps_from_being_emptied_stops_no_other() {
    for action in ["CASCADE", "RESTRICT"] {
        let (rig, child) = (Rig::postgres(), Table::captured("shop.public.child", "*id integer"));
        rig.sql(&format!(
            "CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE child (id int PRIMARY KEY REFERENCES t ON DELETE {action})"
        ));
        let run = || finish(&rig.run_sink(rig.sink_as("postgres").replica_role(false)));
        rig.send(t().announced([r#"{"id":1}"#, r#"{"id":2}"#]).into_iter().chain(child.announced([r#"{"id":1}"#])));
        assert_eq!(run(), "");
        let log = Table::captured("shop.public.log", "*id integer");
        rig.send(log.announced([r#"{"id":1}"#]));
        assert_eq!(run(), "");
        let truncations = [log.truncate()].into_iter().chain(t().announced([r#"{"id":3}"#]));
        rig.send(truncations.chain([child.insert(r#"{"id":2}"#)]));
        assert_contains(&run(), "cannot empty");
        assert_eq!(["t", "child", "log"].map(|table| rig.rows(table)), ["1\n2", "1\n2", ""]);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn column_that_a_view_keeps_from_being_dropped_raises_an_alert() {
    let rig = Rig::postgres();
    rig.deliver(Table::captured("shop.public.t", "*id integer; v text").announced([r#"{"id":1,"v":"a"}"#]));
    rig.sql("CREATE VIEW names AS SELECT v FROM t");
    let mut alerts = rig.broker.alerts().unwrap();
    rig.deliver([t().insert(r#"{"id":2}"#)]);
    alerts_until(&mut alerts, "keeps the column");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn child_keeps_its_rows_until_its_parent_has_those_of_the_snapshot() {
    for action in ["CASCADE", "RESTRICT"] {
        let rig = Rig::postgres();
        let parent = Table::captured("shop.public.t", "*id integer; v text");
        let child = Table::captured("shop.public.u", "*id integer");
        rig.sql(&format!(
            "CREATE TABLE t (id int PRIMARY KEY, v text); \
             CREATE TABLE u (id int PRIMARY KEY REFERENCES t ON DELETE {action}); {LOADER}"
        ));
        let run = || finish(&rig.run_sink(rig.sink_as("loader")));
        rig.send([parent.announced([r#"{"id":1,"v":"old"}"#]), child.announced([r#"{"id":1}"#])].concat());
        assert_eq!(run(), "");
        rig.send(child.announced([r#"{"id":2}"#]));
        let problem = run();
        assert_eq!(rig.rows("u"), "1");
        assert_contains(&problem, "session_replication_role");
        rig.send(parent.announced([r#"{"id":1,"v":"new"}"#, r#"{"id":2,"v":"new"}"#]));
        assert_eq!([run(), rig.rows("t"), rig.rows("u")], ["", "1|new\n2|new", "2"]);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_keeps_its_rows_if_the_sink_may_not_create_a_staging_table() {
    let rig = Rig::postgres();
    rig.sql(LOADER);
    let run = |row| {
        rig.send(t().announced([row]));
        finish(&rig.run_sink(rig.sink_as("loader")))
    };
    assert_eq!(run(r#"{"id":1}"#), "");
    rig.sql("REVOKE CREATE ON SCHEMA public FROM loader, PUBLIC");
    assert_contains(&run(r#"{"id":2}"#), "permission denied for schema");
    assert_eq!(rig.rows("t"), "1");
    rig.sql("GRANT CREATE ON SCHEMA public TO loader");
    assert_eq!([run(r#"{"id":3}"#), rig.rows("t")], ["", "3"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn staging_table_is_hidden_from_other_roles_and_a_new_target_is_not() {
    let rig = Rig::postgres();
    rig.sql("CREATE ROLE analyst; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO analyst, PUBLIC");
    let read = |table: &str| rig.server().try_sql("postgres", &format!("SET ROLE analyst; TABLE {table}"));
    rig.deliver(t().announced([r#"{"id":1}"#]));
    assert_eq!(read("t").unwrap(), "1");

    // The new key keeps the staging table from being like the target.
    rig.sql("DROP TABLE t; CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE t ENABLE ROW LEVEL SECURITY");
    let mut events = Table::captured("shop.public.t", "*no integer").announced([r#"{"no":2}"#, r#"{"no":3}"#]);
    let last = events.pop();
    rig.problem(events);
    let staging = rig.sql("SELECT tablename FROM pg_tables WHERE tablename LIKE 'headwater_staging%'");
    assert_contains(&read(&staging).unwrap_err(), "permission denied");
    rig.sql("GRANT SELECT ON ALL TABLES IN SCHEMA public TO analyst");
    assert_eq!(read(&staging).unwrap(), "");

    // Release 0.1.3 has left its staging tables like this.
    rig.sql(&format!("ALTER TABLE {staging} DISABLE ROW LEVEL SECURITY"));
    rig.problem([]);
    assert_contains(&read(&staging).unwrap_err(), "permission denied");

    rig.sql("DROP TABLE t");
    rig.deliver(last);
    assert_eq!(read("t").unwrap(), "2\n3");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn stored_state_quotes_no_refused_row() {
    let rig = Rig::postgres();
    let t = Table::captured("shop.public.t", "*id integer; v text");
    rig.sql("CREATE TABLE t (id int PRIMARY KEY CHECK (id > 0), v text); ALTER TABLE t ENABLE ROW LEVEL SECURITY");
    assert_contains(&rig.problem(t.announced([r#"{"id":0,"v":"private"}"#])), "t_id_check");
    assert!(!rig.rows("headwater_tables").contains("private"));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn repair_runs_no_delete_trigger() {
    let rig = Rig::postgres();
    rig.sql(&AUDIT.replace("AFTER INSERT", "AFTER DELETE").replace("new.id", "old.id"));
    for _ in 0..2 {
        rig.send(t().announced([r#"{"id":1}"#]));
        assert_eq!(finish(&rig.run_sink(rig.sink_as("postgres").replica_role(false))), "");
    }
    assert_eq!([rig.rows("t"), rig.rows("audit")], ["1", ""]);
}

/// Runs a sink under which triggers and foreign keys are in force, and returns its problem.
fn run_as_origin(rig: &Rig, events: Vec<headwater::OwnedRecord>) -> String {
    rig.send(events);
    finish(&rig.run_sink(rig.sink_as("postgres").replica_role(false)))
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn repair_of_a_table_that_cannot_be_truncated_runs_triggers_only_for_changed_rows() {
    let rig = Rig::postgres();
    rig.sql(&AUDIT.replace("AFTER INSERT", "AFTER DELETE OR UPDATE").replace("new.id", "old.id"));
    rig.sql("ALTER TABLE t ADD v jsonb; CREATE TABLE u (id int REFERENCES t)");
    let t = Table::captured("shop.public.t", "*id integer; v character varying(9)");
    let kept = r#"{"id":1,"v":"1"}"#;
    assert_eq!(run_as_origin(&rig, t.announced([kept, r#"{"id":2,"v":"2"}"#, r#"{"id":3,"v":"3"}"#])), "");
    assert_eq!(run_as_origin(&rig, t.announced([kept, r#"{"id":3,"v":"4"}"#])), "");
    assert_eq!([rig.rows("t"), rig.rows("audit")], ["1|1\n3|4", "2\n3"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn parent_is_widened_and_loses_rows_that_no_child_refers_to() {
    let rig = Rig::postgres();
    rig.sql("CREATE TABLE t (id int PRIMARY KEY); CREATE TABLE u (id int REFERENCES t ON DELETE CASCADE)");
    assert_eq!(run_as_origin(&rig, t().announced([r#"{"id":1}"#, r#"{"id":2}"#])), "");
    rig.sql("INSERT INTO u VALUES (1)");
    let wide = Table::captured("shop.public.t", "*id bigint");
    assert_eq!(run_as_origin(&rig, wide.announced([r#"{"id":1}"#, r#"{"id":5000000000}"#])), "");
    assert_eq!([rig.rows("t"), rig.rows("u")], ["1\n5000000000", "1"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn repair_of_a_view_spares_what_depends_on_its_table() {
    for (dependent, cause) in [
        ("ALTER TABLE u ADD FOREIGN KEY (id) REFERENCES base ON DELETE CASCADE", "rows of u"),
        ("CREATE RULE clean AS ON DELETE TO base DO ALSO DELETE FROM u", "would run clean"),
    ] {
        let rig = Rig::postgres();
        rig.sql("CREATE TABLE base (id int PRIMARY KEY); CREATE VIEW t AS TABLE base; CREATE TABLE u AS SELECT 1 id");
        assert_eq!(run_as_origin(&rig, t().announced([r#"{"id":1}"#])), "");
        rig.sql(dependent);
        assert_contains(&run_as_origin(&rig, t().announced([r#"{"id":1}"#])), cause);
        assert_eq!([rig.rows("t"), rig.rows("u")], ["1", "1"]);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn stored_state_quotes_no_invalid_value() {
    let rig = Rig::postgres();
    let t = Table::captured("shop.public.t", "*id integer; v text");
    rig.sql("CREATE TABLE t (id int PRIMARY KEY, v int)");
    assert_contains(&rig.problem(t.announced([r#"{"id":1,"v":"private"}"#])), "invalid input syntax for type integer");
    assert!(!rig.rows("headwater_tables").contains("private"));
}

//! Repairs of PostgreSQL tables that foreign keys connect.

use headwater::OwnedRecord;
use headwater::connect::postgres::PostgresSink;

use super::rig::{Rig, Table, assert_contains, finish};
use crate::support::{until, until_error, until_healed};

fn parent(key: &str) -> Table {
    Table::captured("db.public.parent", &format!("*id {key}"))
}

fn child(key: &str) -> Table {
    Table::captured("db.public.child", &format!("*id integer; parent {key}"))
}

/// Delivers `events`, and returns the sink's problem.
fn deliver(rig: &Rig, is_replica: bool, events: [Vec<OwnedRecord>; 2]) -> String {
    rig.send(events.concat());
    let sink = PostgresSink::new(rig.server().url("postgres")).replica_role(is_replica);
    finish(&rig.broker.sink("copy", rig.start, sink).topics(["in"]).start().expect("started"))
}

/// Returns a copy in which the children 1 and 2 belong to the parents 1 and 2.
fn filled(is_replica: bool, on_delete: &str) -> Rig {
    let rig = Rig::postgres();
    rig.sql(&format!(
        "CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent ON DELETE {on_delete})"
    ));
    let parents = parent("integer").announced([r#"{"id":1}"#, r#"{"id":2}"#]);
    let children = child("integer").announced([r#"{"id":1,"parent":1}"#, r#"{"id":2,"parent":2}"#]);
    assert_eq!(deliver(&rig, is_replica, [parents, children]), "");
    rig
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn referenced_key_is_widened_by_its_snapshot() {
    for is_replica in [true, false] {
        let rig = filled(is_replica, "NO ACTION");
        let parents = parent("bigint").announced([r#"{"id":1}"#, r#"{"id":2}"#, r#"{"id":5000000000}"#]);
        assert_eq!(deliver(&rig, is_replica, [parents, Vec::new()]), "");
        assert_eq!(rig.rows("parent"), "1\n2\n5000000000");
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn referenced_key_is_widened_although_a_child_is_ahead_of_its_parent() {
    for has_stale_header in [true, false] {
        let rig = filled(true, "NO ACTION");
        let mut events = parent("bigint").announced([r#"{"id":1}"#, r#"{"id":2}"#, r#"{"id":3}"#]);
        let orphan = child("integer").insert(r#"{"id":3,"parent":3}"#);
        if has_stale_header {
            events.splice(..0, [parent("bigint").with("stale", true).insert(r#"{"id":3}"#), orphan]);
        } else {
            events.insert(1, orphan);
        }
        assert_eq!(deliver(&rig, true, [events, Vec::new()]), "");
        assert_eq!([rig.rows("parent"), rig.rows("child")], ["1\n2\n3", "1|1\n2|2\n3|3"]);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn type_that_a_foreign_key_forbids_names_that_key_as_the_obstacle() {
    let rig = filled(true, "NO ACTION");
    let parents = parent("text").announced([r#"{"id":"1"}"#]);
    let children = child("text").announced([r#"{"id":1,"parent":"1"}"#]);
    assert_contains(&deliver(&rig, true, [children, parents]), "drop the foreign key");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn referenced_table_follows_a_second_migration_before_its_snapshot() {
    for (last_type, value) in [("text", "007"), ("character varying(20)", "fifteen letters")] {
        let rig = Rig::postgres();
        rig.sql(
            "CREATE TABLE parent (id int PRIMARY KEY, code varchar(5)); CREATE TABLE child (parent int REFERENCES parent)",
        );
        let parent = |code: &str| Table::captured("db.public.parent", &format!("*id integer; code {code}"));
        let first = parent("character varying(5)").announced([r#"{"id":1,"code":"a"}"#]);
        let mut later = vec![parent("character varying(10)").with("stale", true).insert(r#"{"id":2,"code":"b"}"#)];
        later.extend(parent(last_type).announced([format!(r#"{{"id":1,"code":"{value}"}}"#).as_str()]));
        assert_eq!(deliver(&rig, true, [first, Vec::new()]), "");
        assert_eq!(deliver(&rig, true, [later, Vec::new()]), "");
        assert_eq!(rig.rows("parent"), format!("1|{value}"));
        let column = "attrelid = 'parent'::regclass AND attname = 'code'";
        let sql = format!("SELECT format_type(atttypid, atttypmod) FROM pg_attribute WHERE {column}");
        assert_eq!(rig.sql(&sql), last_type);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn parent_and_child_that_need_each_other_are_replaced_together() {
    for on_delete in ["CASCADE", "NO ACTION", "RESTRICT", "SET NULL"] {
        let rig = filled(false, on_delete);
        let parents = parent("bigint").announced([r#"{"id":2}"#, r#"{"id":3}"#]);
        let children = child("bigint").announced([r#"{"id":1,"parent":3}"#, r#"{"id":2,"parent":2}"#]);
        assert_eq!(deliver(&rig, false, [children, parents]), "");
        assert_eq!([rig.rows("parent"), rig.rows("child")], ["2\n3", "1|3\n2|2"]);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn snapshots_that_contradict_a_foreign_key_replace_neither_table() {
    let rig = filled(false, "CASCADE");
    let parents = parent("integer").announced([r#"{"id":2}"#]);
    let children = child("integer").announced([r#"{"id":1,"parent":1}"#, r#"{"id":2,"parent":3}"#]);
    assert_contains(&deliver(&rig, false, [parents, children]), "foreign key");
    assert_eq!([rig.rows("parent"), rig.rows("child")], ["1\n2", "1|1\n2|2"]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn deferred_key_to_an_outdated_parent_sets_only_its_child_aside() {
    let rig = filled(false, "NO ACTION DEFERRABLE INITIALLY DEFERRED");
    let mut parents = parent("integer").announced([r#"{"id":1}"#, r#"{"id":2}"#, r#"{"id":3}"#]);
    let end = parents.split_off(3);
    let orphan = vec![child("integer").insert(r#"{"id":3,"parent":3}"#)];
    // The keys of other tables stay deferred.
    rig.sql("CREATE TABLE tree (id int PRIMARY KEY, up int REFERENCES tree DEFERRABLE)");
    let tree = Table::captured("db.public.tree", "*id integer; up integer");
    let tree = tree.announced([r#"{"id":1,"up":2}"#, r#"{"id":2,"up":null}"#]);
    let other = Table::captured("db.public.other", "*id integer").announced([r#"{"id":1}"#]);
    rig.send([parents, orphan, tree, other].concat());
    let sink = PostgresSink::new(rig.server().url("postgres")).replica_role(false);
    let sink = rig.broker.sink("copy", rig.start, sink).topics(["in"]).start().expect("started");
    until("the other table", || rig.sql("SELECT 1 FROM pg_class WHERE relname = 'other'") == "1");
    until_error(&sink, r#"the table "public"."child" is out of date"#);

    rig.send([end, child("integer").announced([r#"{"id":3,"parent":3}"#])].concat());
    until_healed(&sink);
    assert_eq!([rig.rows("parent"), rig.rows("child")], ["1\n2\n3", "3|3"]);
    assert_eq!(rig.rows("tree"), "1|2\n2|");
}

//! Tables whose columns, types or key change in the source.

use headwater::OwnedRecord;
use serde_json::{Value, json};

use super::rig::{Rig, Table, assert_contains, finish};
use crate::support::LONG;

for_both_sinks!(
    existing_rows_get_the_fill_of_a_new_column,
    column_that_returns_has_none_of_its_old_values,
    snapshot_gives_a_created_table_the_new_columns_types_and_key,
    snapshot_replaces_the_types_that_were_guessed,
    snapshot_drops_nothing_of_a_users_table,
    stale_events_are_skipped_from_the_first_other_header_until_the_snapshot,
    stale_event_that_does_not_fit_is_no_bad_record,
    skip_that_is_rolled_back_is_forgotten,
    inexact_change_without_the_stale_field_waits_for_a_truncation,
    changed_key_without_snapshots_stops_until_the_table_follows,
    changed_type_without_snapshots_stops_until_the_table_follows,
    only_a_reset_in_the_same_topic_resumes_a_skipped_table,
    migration_before_the_source_took_snapshots_erases_nothing,
    renamed_column_without_snapshots_keeps_its_values_and_is_reported,
    widened_column_keeps_its_rows,
    changes_during_a_snapshot_may_lack_their_rows,
    keyless_change_affects_one_of_equal_rows,
    update_onto_an_existing_key_replaces_that_row,
    inheriting_table_has_its_own_rows,
    table_of_an_earlier_release_is_complete_and_can_be_reshaped,
);

fn t(columns: &str) -> Table {
    Table::captured("shop.public.t", columns)
}

fn old(columns: &str) -> Table {
    Table::new("shop.public.t", columns)
}

fn existing_rows_get_the_fill_of_a_new_column(rig: &mut Rig) {
    rig.deliver(t("*id integer").snapshot([r#"{"id":1}"#, r#"{"id":2}"#]));
    let fill = json!({ "plan": "it's \\ free", "bytes": "aGk=", "n": 7 });
    let wide = t("*id integer; note text; plan text; bytes bytea; n bigint").with("fill", fill);
    rig.deliver([
        wide.event("r", "null", r#"{"id":2,"note":"x","plan":"paid","bytes":null,"n":1}"#),
        wide.insert(r#"{"id":3}"#),
    ]);
    assert_eq!(rig.rows("t"), format!("1||it's \\ free|{}|7\n2|x|paid||1\n3||||", rig.pick("\\x6869", "hi")));
}

fn column_that_returns_has_none_of_its_old_values(rig: &mut Rig) {
    rig.sql("CREATE TABLE own (id integer PRIMARY KEY, v text)");
    for (name, without) in [("t", "1\n2"), ("own", "1|old\n2|")] {
        let table = |columns| Table::captured(&format!("shop.public.{name}"), columns);
        rig.deliver(table("*id integer; v text").snapshot([r#"{"id":1,"v":"old"}"#]));
        rig.deliver([table("*id integer").insert(r#"{"id":2}"#)]);
        assert_eq!(rig.rows(name), without);
        rig.deliver([table("*id integer; v text").insert(r#"{"id":3,"v":"new"}"#)]);
        assert_eq!(rig.rows(name), "1|\n2|\n3|new");
    }
}

fn snapshot_gives_a_created_table_the_new_columns_types_and_key(rig: &mut Rig) {
    rig.send(t("*id integer; a text; b integer; c text").snapshot([r#"{"id":1,"a":"x","b":1,"c":"y"}"#]));
    let retyped = t("id text; renamed text; *b text; c integer");
    let rows = [r#"{"id":null,"renamed":"x","b":"007","c":5}"#, r#"{"id":null,"renamed":"z","b":"7","c":10}"#];
    rig.deliver(retyped.snapshot(rows).chain([retyped.update("null", r#"{"id":"i","renamed":"w","b":"7","c":10}"#)]));
    assert_eq!(rig.sql("SELECT * FROM t ORDER BY c"), "|x|007|5\ni|w|7|10");
    rig.deliver(t("b text").with("keyless", true).snapshot([r#"{"b":"7"}"#, r#"{"b":"7"}"#, r#"{"b":null}"#]));
    assert_eq!(rig.sql("SELECT * FROM t ORDER BY b NULLS FIRST"), "\n7\n7");
}

fn snapshot_replaces_the_types_that_were_guessed(rig: &mut Rig) {
    let table = t("*id integer; note text; n numeric");
    let first = table.without_header().insert(r#"{"id":1,"n":"10"}"#);
    rig.problem([OwnedRecord { key: Some(br#"{"id":1}"#.into()), ..first }, table.insert(r#"{"id":2,"note":"a"}"#)]);
    rig.deliver(table.snapshot([r#"{"id":1,"note":"a","n":"10"}"#]));
    assert_eq!(rig.rows("t"), "1|a|10");
    assert_eq!(rig.sql(rig.pick("SELECT pg_typeof(n) FROM t", "SELECT typeof(n) FROM t")), rig.pick("numeric", "text"));
}

fn snapshot_drops_nothing_of_a_users_table(rig: &mut Rig) {
    rig.sql("CREATE TABLE t (id integer PRIMARY KEY, a text, own text DEFAULT 'own')");
    rig.deliver(t("*id integer; a text").snapshot([r#"{"id":1,"a":"x"}"#]));
    rig.deliver(t("*id integer; b text").snapshot([r#"{"id":1,"b":"x"}"#]));
    assert_eq!(rig.rows("t"), "1||own|x");
    let error = rig.failure(t("*no integer; b text").snapshot([r#"{"no":2,"b":"y"}"#]));
    assert_contains(&error, r#"has changed from ["id"] to ["no"], and the sink drops no key"#);
    assert_eq!(rig.rows("t"), "1||own|x");
    rig.sql("ALTER TABLE t RENAME id TO no");
    rig.deliver([]);
    assert_eq!(rig.rows("t"), "2||own|y");
}

fn stale_events_are_skipped_from_the_first_other_header_until_the_snapshot(rig: &mut Rig) {
    let (before, after) = (t("*id integer; v integer"), t("*id integer; w text"));
    let other = Table::captured("shop.public.other", "*id integer");
    let stale = |table: &Table, row| table.clone().with("stale", true).insert(row);
    rig.deliver(before.snapshot([r#"{"id":1,"v":1}"#]).chain([stale(&before, r#"{"id":2,"v":2}"#)]));
    let problem = rig.problem([stale(&after, r#"{"id":3,"w":"x"}"#), stale(&before, r#"{"id":4,"v":4}"#)]);
    assert_contains(&problem, "skips its changes from offset 3 of in-0");
    assert_eq!(rig.problem([]), problem);
    assert_eq!(
        rig.problem([stale(&before, r#"{"id":5,"v":5}"#)].into_iter().chain(other.snapshot([r#"{"id":1}"#]))),
        problem
    );
    assert_eq!([rig.rows("t"), rig.rows("other")], ["1|1\n2|2", "1"]);
    rig.deliver(after.snapshot([r#"{"id":3,"w":"x"}"#]));
    assert_eq!(rig.rows("t"), "3|x");
}

fn stale_event_that_does_not_fit_is_no_bad_record(rig: &mut Rig) {
    let table = t("*id integer; v text");
    let partial = || table.clone().with("stale", true).update("null", r#"{"id":9},"unchanged":["v"]"#);
    rig.deliver(table.snapshot([r#"{"id":1,"v":"a"}"#]));
    assert_contains(&rig.problem([partial()]), "skips its changes from offset 2 of in-0");
    // A refusal that the sink learns of late must not outlast the snapshot in the same transaction.
    rig.deliver(table.snapshot([]).chain([partial()]).chain(table.snapshot([r#"{"id":9,"v":"b"}"#])));
    assert_eq!(rig.rows("t"), "9|b");
}

fn skip_that_is_rolled_back_is_forgotten(rig: &mut Rig) {
    let (before, after) = (t("*id integer; v integer"), t("*id integer; v text; w text"));
    rig.deliver(before.snapshot([]));
    let mut transaction = [before.insert(r#"{"id":1,"v":1}"#), after.clone().with("stale", true).insert(r#"{"id":2}"#)]
        .into_iter()
        .chain(after.snapshot([r#"{"id":2,"v":"x","w":"y"}"#]))
        .collect::<Vec<_>>();
    transaction[1..].iter_mut().for_each(|record| record.headers.push(("hw-more".into(), Some(Vec::new()))));
    transaction.push(after.event("unknown", "null", "null"));
    assert_contains(&rig.failure(transaction), "not a change event");
    assert_eq!(rig.rows("t"), "1|1");
    let with_dead_letters = headwater::connect::OnBadRecord::DeadLetter("dead".into());
    assert_eq!(
        finish(&rig.pipeline("copy").topics(["in"]).on_bad_record(with_dead_letters).start().expect("started")),
        ""
    );
    assert_eq!(rig.rows("t"), "2|x|y");
}

fn inexact_change_without_the_stale_field_waits_for_a_truncation(rig: &mut Rig) {
    let before = t("*id integer; at timestamp without time zone");
    for (columns, row, reason) in [
        ("*id integer; at timestamp with time zone", r#"{"id":2,"at":null}"#, r#"column "at" has changed"#),
        ("*k integer; at timestamp without time zone", r#"{"k":2,"at":null}"#, r#"from ["id"] to ["k"]"#),
    ] {
        rig.deliver(before.snapshot([r#"{"id":1,"at":null}"#]));
        assert_contains(&rig.problem([t(columns).insert(row)]), reason);
        assert_eq!(rig.rows("t"), "1|");
        rig.deliver(t(columns).snapshot([row]));
        assert_eq!(rig.rows("t"), "2|");
    }
}

fn changed_key_without_snapshots_stops_until_the_table_follows(rig: &mut Rig) {
    for (name, has_header) in [("t", true), ("u", false)] {
        let insert = |key: &str, value: u8| {
            let table = Table::new(&format!("shop.public.{name}"), &format!("*{key} integer"));
            let (table, row) = (if has_header { table } else { table.without_header() }, json!({ key: value }));
            OwnedRecord { key: Some(row.to_string().into()), ..table.insert(&row.to_string()) }
        };
        rig.send([insert("id", 1), insert("k", 2), insert("k", 3)]);
        let with_dead_letters = headwater::connect::OnBadRecord::DeadLetter("dead".into());
        let pipeline = rig.pipeline("copy").topics(["in"]).on_bad_record(with_dead_letters);
        let error = crate::support::failure(&pipeline.start().expect("started"));
        assert_contains(&error, r#"from ["id"] to ["k"]; make the same change to the table"#);
        rig.sql(&format!("ALTER TABLE {name} RENAME id TO k"));
        rig.deliver([]);
        assert_eq!(rig.rows(name), "1\n2\n3");
    }
}

fn changed_type_without_snapshots_stops_until_the_table_follows(rig: &mut Rig) {
    rig.deliver([old("*id integer; v text").insert(r#"{"id":1,"v":"{}"}"#)]);
    rig.send([old("*id integer; v jsonb").insert(r#"{"id":2,"v":"[]"}"#)]);
    // In SQLite, both types have the same affinity.
    if rig.pick(true, false) {
        assert_contains(&rig.failure([]), "from text to jsonb; make the same change");
        rig.sql("ALTER TABLE t ALTER v TYPE jsonb USING v::jsonb");
    }
    rig.deliver([]);
    assert_contains(&rig.failure([old("*id integer; v integer").insert(r#"{"id":3,"v":3}"#)]), "make the same change");
    assert_eq!(rig.rows("t"), "1|{}\n2|[]");
}

fn only_a_reset_in_the_same_topic_resumes_a_skipped_table(rig: &mut Rig) {
    let after = t("*k integer");
    rig.deliver(t("*id integer").snapshot([r#"{"id":1}"#]));
    assert_contains(&rig.problem([after.insert(r#"{"k":2}"#)]), "from offset 2 of in-0");
    rig.sql("ALTER TABLE t RENAME id TO k");
    let first = rig.replace_broker();
    assert_contains(&rig.problem([after.insert(r#"{"k":3}"#)]), "from offset 2 of in-0");
    rig.broker = first;
    rig.pipeline("copy").topics(["in"]).reset(headwater::Start::Offset(2)).expect("reset");
    assert_contains(&rig.problem([]), "may lack changes");
    assert_eq!(rig.rows("t"), "1\n2");
}

fn migration_before_the_source_took_snapshots_erases_nothing(rig: &mut Rig) {
    rig.deliver(old("*id integer; a text").snapshot([r#"{"id":1,"a":"x"}"#]));
    rig.sql("ALTER TABLE t ADD plan text");
    rig.sql("UPDATE t SET plan = 'free'");
    let after = t("*id integer; b text; plan text");
    assert_contains(&rig.problem([after.insert(r#"{"id":2,"b":"y","plan":"paid"}"#)]), "may lack values");
    assert_eq!(rig.rows("t"), "1|x|free|\n2||paid|y");
    rig.deliver(after.snapshot([r#"{"id":1,"b":"x","plan":"free"}"#]));
    assert_eq!(rig.rows("t"), "1|x|free");
}

fn renamed_column_without_snapshots_keeps_its_values_and_is_reported(rig: &mut Rig) {
    let (before, after) = (old("*id integer; a text"), old("*id integer; b text"));
    let problem = rig.problem([before.insert(r#"{"id":1,"a":"x"}"#), after.insert(r#"{"id":2,"b":"y"}"#)]);
    assert_contains(&problem, "renamed or replaced");
    assert_eq!(rig.rows("t"), "1|x|\n2||y");
    rig.deliver(after.snapshot([r#"{"id":1,"b":"x"}"#]));
    assert_eq!(rig.rows("t"), "1|x");
}

fn widened_column_keeps_its_rows(rig: &mut Rig) {
    rig.deliver(t("*id integer; v character varying(1)").snapshot([r#"{"id":1,"v":"a"}"#]));
    rig.deliver([t("*id bigint; v text").insert(r#"{"id":5000000000,"v":"long"}"#)]);
    assert_eq!(rig.rows("t"), "1|a\n5000000000|long");
}

fn changes_during_a_snapshot_may_lack_their_rows(rig: &mut Rig) {
    let (table, partial) = (t("*id integer; v text"), r#"{"id":1},"unchanged":["v"]"#);
    let copying = table.clone().with("copying", true);
    rig.deliver([
        copying.truncate(),
        copying.update("null", partial),
        copying.delete(r#"{"id":3}"#),
        copying.update("null", r#"{"id":2,"v":"early"}"#),
    ]);
    assert_eq!(rig.rows("t"), "2|early");
    rig.deliver((1..20).map(|id| copying.event("r", "null", &format!(r#"{{"id":{id},"v":"read"}}"#))));
    assert_eq!(rig.sql("SELECT count(*), min(v) FROM t"), "19|read");
    assert_contains(&rig.failure([table.delete(r#"{"id":1}"#), table.update("null", partial)]), "snapshot");
}

fn keyless_change_affects_one_of_equal_rows(rig: &mut Rig) {
    let table = t("n integer; j json").with("keyless", true);
    let (one, null) = (r#"{"n":1,"j":"{}"}"#, r#"{"n":2,"j":null}"#);
    let changes = [table.delete(one), table.update(null, r#"{"n":3,"j":"[]"}"#), table.insert(null)];
    rig.deliver(table.snapshot([one, one, null, null]).chain(changes));
    assert_eq!(rig.rows("t"), "1|{}\n2|\n2|\n3|[]");
    let wide = t("n integer; j json; v text").with("keyless", true).with("fill", json!({ "v": "x" }));
    rig.deliver([wide.delete(r#"{"n":2,"j":null,"v":"x"}"#)]);
    assert_eq!(rig.rows("t"), "1|{}|x\n2||x\n3|[]|x");
}

fn update_onto_an_existing_key_replaces_that_row(rig: &mut Rig) {
    let table = t("*name text; size integer");
    let moved = || table.update(r#"{"name":"a.tmp"}"#, r#"{"name":"a"},"unchanged":["size"]"#);
    rig.deliver(table.snapshot([r#"{"name":"a.tmp","size":2}"#, r#"{"name":"a","size":1}"#]).chain([moved(), moved()]));
    assert_eq!(rig.rows("t"), "a|2");
}

fn inheriting_table_has_its_own_rows(rig: &mut Rig) {
    let child = |columns| {
        Table::captured("shop.public.child", columns).with("inherits", json!([["public", "t"]])).with("keyless", true)
    };
    let parent = t("*id integer; v integer");
    let pipeline = rig.run();
    let rows = |events: Vec<OwnedRecord>| {
        rig.send(events);
        assert_eq!(pipeline.wait_until_caught_up(LONG), Ok(()));
        (rig.rows("t"), rig.rows("child"))
    };
    let expect = |own: &str, all: &str, child: &str| (rig.pick(all, own).to_owned(), child.to_owned());
    let start =
        child("id integer; v integer").snapshot([r#"{"id":2,"v":2}"#]).chain(parent.snapshot([r#"{"id":1,"v":1}"#]));
    assert_eq!(rows(start.chain([parent.delete(r#"{"id":2}"#)]).collect()), expect("1|1", "1|1\n2|2", "2|2"));

    let retyped = t("*id integer; v text").snapshot([r#"{"id":1,"v":"a"}"#]);
    assert_eq!(rows(retyped.collect()), expect("1|a", "1|a", "2|2"));
    assert_eq!(pipeline.status().error.is_some_and(|it| it.contains("does not show the rows")), rig.pick(true, false));
    let retyped = child("id integer; v text").snapshot([r#"{"id":2,"v":"b"}"#]);
    assert_eq!(rows(retyped.collect()), expect("1|a", "1|a\n2|b", "2|b"));

    let added = vec![
        t("*id integer; w text").with("fill", json!({ "w": "p" })).insert(r#"{"id":0,"w":"q"}"#),
        child("id integer; w text").with("fill", json!({ "w": "c" })).insert(r#"{"id":3,"w":"d"}"#),
    ];
    assert_eq!(rows(added), expect("0|q\n1|p", "0|q\n1|p\n2|c\n3|d", "2|c\n3|d"));
    let detached = child("id integer; w text").with("inherits", Value::Array(Vec::new())).insert(r#"{"id":null}"#);
    assert_eq!(rows(vec![detached]).0, "0|q\n1|p");
    assert_eq!(finish(&pipeline), "");
}

/// The tables and the row of `headwater_tables` are as a sink wrote them before that row had a state.
fn table_of_an_earlier_release_is_complete_and_can_be_reshaped(rig: &mut Rig) {
    let header = r#"{"key":["id"],"columns":[["id","integer"],["v","text"]]}"#;
    let [registry, row] = rig.pick(
        ["target text PRIMARY KEY, source text NOT NULL, columns text", r#"'"public"."t"', '"shop"."public"."t"'"#],
        [
            "name TEXT NOT NULL PRIMARY KEY COLLATE NOCASE, source TEXT NOT NULL, columns BLOB",
            r#"'t', '["shop","public","t"]'"#,
        ],
    );
    rig.sql(&format!("CREATE TABLE headwater_tables ({registry})"));
    rig.sql(&format!("INSERT INTO headwater_tables VALUES ({row}, CAST('{header}' AS {}))", rig.pick("text", "BLOB")));
    rig.sql(r#"CREATE TABLE "t" ("id" INTEGER, "v" TEXT, PRIMARY KEY ("id"))"#);
    rig.sql("INSERT INTO t VALUES (1, 'a')");
    rig.deliver([t("*id integer; v text").insert(r#"{"id":2,"v":"b"}"#)]);
    assert_eq!(rig.rows("t"), "1|a\n2|b");
    rig.deliver(t("*k text").snapshot([r#"{"k":"x"}"#]));
    assert_eq!(rig.rows("t"), "x");
}

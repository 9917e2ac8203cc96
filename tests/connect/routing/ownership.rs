//! A sink deletes only rows that are its own.

use super::rig::{Rig, Table, assert_contains};

for_both_sinks!(
    snapshot_spares_foreign_rows_until_the_table_is_given_to_the_sink,
    truncation_without_snapshots_stops_at_foreign_rows,
    table_that_appears_during_a_snapshot_keeps_its_rows,
    table_of_a_dropped_pipeline_is_never_overwritten,
    table_of_an_earlier_release_is_not_overwritten_after_a_drop,
);

const FOREIGN: &str = "has rows that it has not written";

fn t() -> Table {
    Table::captured("shop.public.t", "*id integer; v text")
}

fn create_foreign_table(rig: &Rig) {
    rig.sql("CREATE TABLE t (id integer PRIMARY KEY, v text)");
    rig.sql("INSERT INTO t VALUES (1, 'theirs')");
}

fn snapshot_spares_foreign_rows_until_the_table_is_given_to_the_sink(rig: &mut Rig) {
    create_foreign_table(rig);
    let other = Table::captured("shop.public.u", "*id integer").announced([r#"{"id":1}"#]);
    let events = t().announced([r#"{"id":1,"v":"ours"}"#]).into_iter().chain([t().delete(r#"{"id":1}"#)]).chain(other);
    assert_contains(&rig.problem(events), FOREIGN);
    assert_eq!([rig.rows("t"), rig.rows("u")], ["1|theirs", "1"]);
    rig.replaced.push("public.t");
    rig.deliver(t().announced([r#"{"id":2,"v":"ours"}"#]));
    assert_eq!(rig.rows("t"), "2|ours");
}

fn truncation_without_snapshots_stops_at_foreign_rows(rig: &mut Rig) {
    create_foreign_table(rig);
    let table = Table::new("shop.public.t", "*id integer; v text");
    assert_contains(&rig.failure([table.insert(r#"{"id":2,"v":"ours"}"#), table.truncate()]), FOREIGN);
    assert_eq!(rig.rows("t"), "1|theirs\n2|ours");
}

fn table_that_appears_during_a_snapshot_keeps_its_rows(rig: &mut Rig) {
    let mut events = t().announced([r#"{"id":2,"v":"ours"}"#]);
    let last = events.pop();
    rig.deliver(events);
    create_foreign_table(rig);
    assert_contains(&rig.problem(last), FOREIGN);
    assert_eq!(rig.rows("t"), "1|theirs");
    rig.sql("DELETE FROM t");
    rig.deliver(t().announced([r#"{"id":2,"v":"ours"}"#]));
    assert_eq!(rig.rows("t"), "2|ours");
}

fn table_of_a_dropped_pipeline_is_never_overwritten(rig: &mut Rig) {
    rig.replaced.push("*");
    rig.deliver(t().announced([r#"{"id":1,"v":"before"}"#]));
    rig.pipeline("copy").topics(["in"]).drop_pipeline().expect("dropped");
    rig.sql("UPDATE t SET v = 'after'");
    assert_contains(&rig.problem([t().update("null", r#"{"id":1,"v":"old"}"#)]), "a pipeline that was dropped");
    assert_eq!(rig.rows("t"), "1|after");
}

fn table_of_an_earlier_release_is_not_overwritten_after_a_drop(rig: &mut Rig) {
    rig.deliver(t().announced([r#"{"id":1,"v":"before"}"#]));
    let stateless = rig.pick("columns::jsonb - 'state'", "CAST(json_remove(CAST(columns AS TEXT), '$.state') AS BLOB)");
    rig.sql(&format!("UPDATE headwater_tables SET columns = {stateless}"));
    rig.pipeline("copy").topics(["in"]).drop_pipeline().expect("dropped");
    rig.sql("UPDATE t SET v = 'after'");
    assert_contains(&rig.problem([]), FOREIGN);
    assert_eq!(rig.rows("t"), "1|after");
}

//! The target of each source table, and its key.

use headwater::OwnedRecord;
use serde_json::Value;

use super::rig::{Rig, Table, assert_contains};

for_both_sinks!(most_specific_rename_wins, two_source_tables_never_share_a_target, key_is_the_headers_or_the_records);

fn most_specific_rename_wins(rig: &mut Rig) {
    rig.renames = vec![("eu.public.t", "by_database"), ("t", "unused"), ("public.t", "by_schema"), ("t", "by_table")];
    let insert = |name, id| Table::new(name, "*id integer").insert(&format!(r#"{{"id":{id}}}"#));
    rig.deliver([insert("eu.public.t", 1), insert("us.public.t", 2), insert("us.archive.t", 3)]);
    assert_eq!(["by_database", "by_schema", "by_table"].map(|table| rig.rows(table)), ["1", "2", "3"]);
}

fn two_source_tables_never_share_a_target(rig: &mut Rig) {
    let [first, second] = ["shop.public.t", "shop.archive.t"].map(|name| Table::new(name, "*id integer"));
    rig.deliver([first.insert(r#"{"id":1}"#)]);
    let error = rig.failure([second.truncate(), second.insert(r#"{"id":2}"#)]);
    assert_contains(&error, r#"give "shop.archive.t" another target"#);
    rig.renames = vec![("shop.archive.t", "old")];
    rig.deliver([]);
    assert_eq!([rig.rows("t"), rig.rows("old")], ["1", "2"]);
}

fn key_is_the_headers_or_the_records(rig: &mut Rig) {
    let [described, unknown] = ["shop.public.t", "shop.public.u"].map(|name| Table::new(name, "*a integer; b integer"));
    let rows = |table: Table| {
        let table = Table { header: Value::Null, ..table };
        [r#"{"a":1,"b":2}"#, r#"{"a":2,"b":2}"#]
            .map(|row| OwnedRecord { key: Some(br#"{"b":2}"#.into()), ..table.insert(row) })
    };
    rig.deliver([described.truncate()]);
    rig.deliver([described, unknown].into_iter().flat_map(rows));
    assert_eq!([rig.rows("t"), rig.rows("u")], ["1|2\n2|2", "2|2"]);
}

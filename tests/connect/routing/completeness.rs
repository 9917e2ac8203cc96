//! Copies that lack rows or may have wrong ones, and whose rows they are.

use headwater::connect::OnBadRecord;
use headwater::{CleanupPolicy, OwnedRecord, Start, TopicConfig};
use serde_json::json;

use super::rig::{Rig, Table, assert_contains, finish};
use crate::support::{LONG, records, until};

for_both_sinks!(
    second_server_with_the_same_names_is_refused,
    reset_source_takes_its_tables_to_a_new_server,
    table_without_its_snapshot_is_reported_until_one_arrives,
    deleted_beginning_is_reported_until_a_later_snapshot,
    deleted_beginning_is_reported_for_a_source_without_snapshots,
    gap_that_a_reset_accepts_is_reported,
    second_broker_with_the_same_names_is_refused,
    forward_reset_is_reported_until_each_table_has_a_snapshot,
    new_sink_that_starts_later_reports_the_tables_that_it_takes_over,
    problems_without_snapshots_name_a_remedy_that_works,
    dropped_or_replaced_table_is_reported,
    replayed_dead_letters_are_reported_and_change_no_columns,
    value_that_the_column_would_change_is_a_bad_record,
    dead_letter_is_reported_until_a_snapshot_follows_it,
    replay_into_a_table_without_an_entry_is_reported,
    second_pipeline_is_refused_unless_it_replaces_the_first,
    move_to_another_topic_is_reported,
    compaction_ahead_of_the_sink_is_reported,
    reset_to_an_earlier_offset_is_reported_for_a_table_without_a_key,
    column_that_is_dropped_in_the_target_is_reported,
    target_that_was_out_of_use_is_reported_when_it_returns,
);

const REJECTED: &str = "lacks changes that have become dead letters";

fn t() -> Table {
    Table::captured("shop.public.t", "*id integer; v text")
}

fn on_second_server(pipeline: &str) -> Table {
    let mut table = t().with("origin", "postgresql:2:1");
    table.source["name"] = json!(pipeline);
    table
}

fn second_server_with_the_same_names_is_refused(rig: &mut Rig) {
    rig.deliver(t().snapshot([r#"{"id":1,"v":"eu"}"#]));
    let error = rig.failure(on_second_server("us").snapshot([r#"{"id":101,"v":"us"}"#]));
    assert_contains(
        &error,
        "in the database postgresql:1:1, so it cannot also copy the table of that name in postgresql:2:1",
    );
    assert_eq!(rig.rows("t"), "1|eu");
    rig.sql("DROP TABLE t");
    rig.deliver([]);
    assert_eq!(rig.rows("t"), "101|us");
}

fn reset_source_takes_its_tables_to_a_new_server(rig: &mut Rig) {
    rig.deliver(t().snapshot([r#"{"id":1,"v":"old"}"#]));
    rig.deliver(on_second_server("shop").snapshot([r#"{"id":2,"v":"new"}"#]));
    assert_contains(&rig.failure([t().insert(r#"{"id":3,"v":"old"}"#)]), "cannot also copy");
    assert_eq!(rig.rows("t"), "2|new");
}

fn table_without_its_snapshot_is_reported_until_one_arrives(rig: &mut Rig) {
    rig.send(t().snapshot([r#"{"id":1,"v":"a"}"#]));
    rig.start = Start::Latest;
    rig.deliver([]);
    let problem = rig.problem([t().insert(r#"{"id":2,"v":"b"}"#), t().update("null", r#"{"id":1},"unchanged":["v"]"#)]);
    assert_contains(&problem, r#"has not received its snapshot; it needs a new snapshot of "public"."t""#);
    assert_eq!((rig.problem([]), rig.rows("t")), (problem, "2|b".into()));
    rig.deliver(t().snapshot([]));
}

fn deleted_beginning_is_reported_until_a_later_snapshot(rig: &mut Rig) {
    rig.send(Table::captured("shop.public.unseen", "*id integer").snapshot([r#"{"id":1}"#]));
    rig.delete_records();
    let problem = rig.problem(t().snapshot([r#"{"id":1,"v":"a"}"#]));
    assert_contains(&problem, "records of the topic in were deleted");
    assert_eq!(rig.problem([t().insert(r#"{"id":2,"v":"b"}"#)]), problem);
    rig.deliver(t().snapshot([]));
    rig.deliver([]);
}

fn deleted_beginning_is_reported_for_a_source_without_snapshots(rig: &mut Rig) {
    let table = t().with("snapshot", false);
    rig.send([table.insert(r#"{"id":1,"v":"a"}"#)]);
    rig.delete_records();
    assert_contains(&rig.problem([table.insert(r#"{"id":2,"v":"b"}"#)]), "has left out records");
    rig.sql("DELETE FROM headwater_tables");
    rig.deliver([table.insert(r#"{"id":3,"v":"c"}"#)]);
}

fn gap_that_a_reset_accepts_is_reported(rig: &mut Rig) {
    let reset = || rig.pipeline("copy").topics(["in"]).reset(Start::Earliest).expect("reset");
    rig.deliver(t().snapshot([r#"{"id":1,"v":"a"}"#]));
    rig.delete_records();
    reset();
    rig.deliver([]);
    rig.send([t().delete(r#"{"id":1}"#)]);
    rig.delete_records();
    reset();
    assert_contains(&rig.problem([]), "has left out records");
    rig.deliver(t().snapshot([]));
}

fn second_broker_with_the_same_names_is_refused(rig: &mut Rig) {
    rig.deliver(t().snapshot([r#"{"id":1,"v":"eu"}"#]));
    rig.replace_broker();
    assert_contains(&rig.failure(on_second_server("shop").snapshot([])), "cannot also copy");
    assert_eq!(rig.rows("t"), "1|eu");
}

fn forward_reset_is_reported_until_each_table_has_a_snapshot(rig: &mut Rig) {
    let u = Table::captured("shop.public.u", "*id integer");
    rig.deliver(t().snapshot([]).chain(u.snapshot([])));
    for start in [Start::Earliest, Start::Latest] {
        rig.start = start;
        rig.send([u.insert(r#"{"id":1}"#)]);
        rig.pipeline("copy").topics(["in"]).reset(Start::Latest).expect("reset");
        assert_contains(&rig.problem([]), r#""public"."t" (and 2 more)"#);
        assert_contains(
            &rig.problem(t().snapshot([])),
            r#"records of its topic; it needs a new snapshot of "public"."u""#,
        );
        rig.deliver(u.snapshot([]));
    }
}

fn new_sink_that_starts_later_reports_the_tables_that_it_takes_over(rig: &mut Rig) {
    rig.deliver(t().snapshot([]));
    rig.send([t().insert(r#"{"id":1}"#)]);
    rig.start = Start::Latest;
    let next = rig.pipeline("next").topics(["in"]).start().expect("started");
    assert_eq!(next.wait_until_caught_up(LONG), Ok(()));
    rig.send([t().insert(r#"{"id":2}"#)]);
    assert_contains(&finish(&next), "has left out records");
}

fn problems_without_snapshots_name_a_remedy_that_works(rig: &mut Rig) {
    const REMEDY: &str = "delete its row from headwater_tables";
    let insert = |id: u8| t().without_header().insert(&json!({ "id": id }).to_string());
    rig.deliver([insert(1)]);
    let mut letter = insert(2);
    letter.headers.push(("hw-error".into(), Some("refused".into())));
    let dead = rig.broker.topic("dead").create().expect("a topic");
    dead.producer().expect("a producer").produce(letter.as_record()).expect("produced");
    assert_contains(&finish(&rig.pipeline("replay").topics(["dead"]).start().expect("started")), REMEDY);
    rig.sql("DELETE FROM headwater_tables");
    rig.deliver([insert(3)]);

    rig.send([insert(4)]);
    rig.pipeline("copy").topics(["in"]).reset(Start::Latest).expect("reset");
    assert_contains(&rig.problem([]), REMEDY);
    rig.sql("DELETE FROM headwater_tables");
    rig.deliver([]);
    rig.deliver([insert(5)]);
    assert_eq!(rig.rows("t"), "1\n2\n3\n5");
}

fn dropped_or_replaced_table_is_reported(rig: &mut Rig) {
    const DROPPED: &str = "it was dropped after the sink had written to it";
    rig.deliver(t().snapshot([r#"{"id":1,"v":"a"}"#]));
    rig.sql("DROP TABLE t");
    assert_contains(&rig.problem([t().insert(r#"{"id":2,"v":"b"}"#)]), DROPPED);
    assert_eq!(rig.rows("t"), "2|b");

    rig.send(t().snapshot([r#"{"id":1,"v":"a"}"#]));
    let pipeline = rig.run();
    assert_eq!((pipeline.wait_until_caught_up(LONG), pipeline.status().error), (Ok(()), None));
    rig.sql("DROP TABLE t");
    rig.sql("CREATE TABLE t (id integer PRIMARY KEY, v text)");
    assert_contains(&finish(&pipeline), DROPPED);
    assert_contains(&rig.problem([]), DROPPED);
    rig.deliver(t().snapshot([r#"{"id":1,"v":"a"}"#]));
}

fn replayed_dead_letters_are_reported_and_change_no_columns(rig: &mut Rig) {
    const REPLAYED: &str = "replayed dead letters can be older than its rows";
    rig.sql("CREATE TABLE t (id integer PRIMARY KEY, v text, CHECK (id > 0 OR v <> 'bad'))");
    let wide = Table::captured("shop.public.t", "*id integer; v text; w text");
    rig.send(t().snapshot([r#"{"id":0,"v":"bad"}"#]).chain([wide.insert(r#"{"id":1,"v":"a","w":"kept"}"#)]));
    let main = rig.pipeline("copy").topics(["in"]).on_bad_record(OnBadRecord::DeadLetter("dead".into()));
    assert_contains(&finish(&main.start().expect("started")), REJECTED);

    // The replay's transform corrects the row.
    let correct = |mut record: OwnedRecord| {
        record.value = record.value.map(|value| String::from_utf8_lossy(&value).replace("bad", "good").into());
        record
    };
    let replay = || rig.pipeline("replay").topics(["dead"]).map(correct).start().expect("started");
    assert_contains(&finish(&replay()), REPLAYED);
    assert_contains(&rig.problem([wide.insert(r#"{"id":2,"v":"b"}"#)]), REPLAYED);
    assert_eq!(rig.rows("t"), "0|good|\n1|a|kept\n2|b|");
    rig.deliver(wide.snapshot([]));
    assert_eq!(finish(&replay()), "");
}

fn value_that_the_column_would_change_is_a_bad_record(rig: &mut Rig) {
    rig.sql("CREATE TABLE t (id integer PRIMARY KEY, r double precision, n numeric(20, 2))");
    let table = Table::captured("shop.public.t", "*id integer; r bigint; n numeric");
    let rows =
        [r#"{"id":1,"r":9007199254740993}"#, r#"{"id":2,"n":"1.2345678901234567891"}"#, r#"{"id":3,"r":3,"n":"1.25"}"#];
    rig.send(table.snapshot(rows));
    let pipeline = rig.pipeline("copy").topics(["in"]).on_bad_record(OnBadRecord::DeadLetter("dead".into()));
    finish(&pipeline.start().expect("started"));
    assert_eq!((rig.rows("t").as_str(), records(&rig.broker, "dead").len()), ("3|3|1.25", 2));
}

fn dead_letter_is_reported_until_a_snapshot_follows_it(rig: &mut Rig) {
    rig.sql("CREATE TABLE t (id integer PRIMARY KEY, v text CHECK (v <> 'bad'))");
    let problem = |events: Vec<OwnedRecord>| {
        rig.send(events);
        let refuse =
            |_: &str, record: OwnedRecord| match String::from_utf8_lossy(record.value.as_deref().unwrap_or_default())
                .contains("odd")
            {
                true => Err("refused".into()),
                false => Ok(Some(record)),
            };
        let sink = rig.pipeline("copy").topics(["in"]).on_bad_record(OnBadRecord::DeadLetter("dead".into()));
        finish(&sink.transform(refuse).start().expect("started"))
    };
    for row in [r#"{"id":1,"v":"bad"}"#, r#"{"id":1,"v":"odd"}"#] {
        assert_contains(&problem(t().snapshot([row]).collect()), REJECTED);
        assert_contains(&problem(Vec::new()), REJECTED);
        assert_eq!(problem(vec![t().insert(row), t().truncate()]), "");
    }
}

fn replay_into_a_table_without_an_entry_is_reported(rig: &mut Rig) {
    rig.deliver([t().without_header().insert(r#"{"id":1}"#)]);
    rig.sql("DELETE FROM headwater_tables");
    let mut letter = t().without_header().insert(r#"{"id":2}"#);
    letter.headers.push(("hw-error".into(), Some("refused".into())));
    let dead = rig.broker.topic("dead").create().expect("a topic");
    dead.producer().expect("a producer").produce(letter.as_record()).expect("produced");
    assert_contains(
        &finish(&rig.pipeline("replay").topics(["dead"]).start().expect("started")),
        "replayed dead letters",
    );
}

fn second_pipeline_is_refused_unless_it_replaces_the_first(rig: &mut Rig) {
    let mut renamed = t();
    renamed.source["name"] = json!("renamed");
    rig.deliver(t().snapshot([r#"{"id":1,"v":"a"}"#]).chain(renamed.snapshot([r#"{"id":2,"v":"b"}"#])));
    assert_contains(&rig.failure([t().insert(r#"{"id":3}"#)]), "may read a clone of the server");
    assert_eq!(rig.rows("t"), "2|b");
}

fn move_to_another_topic_is_reported(rig: &mut Rig) {
    rig.deliver(t().snapshot([]));
    let other = rig.broker.topic("other").create().expect("a topic");
    let pipeline = rig.pipeline("copy").topics(["in", "other"]).start().expect("started");
    rig.send([t().insert(r#"{"id":1}"#)]);
    assert_eq!((pipeline.wait_until_caught_up(LONG), pipeline.status().error), (Ok(()), None));
    other.producer().expect("a producer").produce(t().insert(r#"{"id":2}"#).as_record()).expect("produced");
    assert_contains(&finish(&pipeline), "may lack changes");
    rig.deliver(t().snapshot([]));
}

fn compaction_ahead_of_the_sink_is_reported(rig: &mut Rig) {
    let keyed = |key: &str, record| OwnedRecord { key: Some(key.to_owned().into()), ..record };
    let compact = |config: &mut TopicConfig| {
        config.cleanup_policy = CleanupPolicy::Compact;
        config.max_compaction_lag = Some(std::time::Duration::from_millis(1));
    };
    rig.broker.topic("in").open().expect("a topic").alter(compact).expect("altered");
    rig.deliver([keyed("{}", t().truncate())]);
    rig.deliver([keyed("1", t().insert(r#"{"id":1,"v":"a"}"#))]);
    let updates = [t().update(r#"{"id":1}"#, r#"{"id":5,"v":"a"}"#), t().update("null", r#"{"id":5,"v":"b"}"#)];
    rig.send(updates.map(|update| keyed("5", update)));
    until("compaction", || records(&rig.broker, "in").len() == 3);
    assert_contains(&rig.problem([]), "was compacted before the sink had read it");
    assert_eq!(rig.rows("t"), "1|a\n5|b");
    rig.deliver([keyed("{}", t().truncate())]);
}

fn reset_to_an_earlier_offset_is_reported_for_a_table_without_a_key(rig: &mut Rig) {
    let log = Table::captured("shop.public.log", "n integer").with("keyless", true);
    rig.deliver([t().truncate(), log.truncate()]);
    rig.delete_records();
    rig.deliver([t().insert(r#"{"id":1}"#), log.insert(r#"{"n":1}"#)]);
    rig.pipeline("copy").topics(["in"]).reset(Start::Earliest).expect("reset");
    assert_contains(&rig.problem([]), "may have rows twice");
    rig.deliver(log.snapshot([]));
}

fn column_that_is_dropped_in_the_target_is_reported(rig: &mut Rig) {
    rig.deliver(t().snapshot([r#"{"id":1,"v":"a"}"#]));
    rig.sql("ALTER TABLE t DROP v");
    assert_contains(&rig.problem([t().insert(r#"{"id":2,"v":"b"}"#)]), "a column that was dropped in the target");
    rig.deliver(t().snapshot([r#"{"id":1,"v":"a"}"#]));
    // The user has made the source's change first.
    rig.sql("ALTER TABLE t DROP v");
    rig.deliver([Table::captured("shop.public.t", "*id integer").insert(r#"{"id":2}"#)]);
}

fn target_that_was_out_of_use_is_reported_when_it_returns(rig: &mut Rig) {
    rig.deliver(t().snapshot([]));
    rig.renames.push(("t", "u"));
    rig.deliver(t().snapshot([r#"{"id":1,"v":"a"}"#]));
    rig.renames.clear();
    assert_contains(&rig.problem([t().insert(r#"{"id":2}"#)]), "may lack changes");
    rig.deliver(t().snapshot([]));
}

#[test]
fn sqlite_definitions_that_change_copied_rows_are_reported() {
    let trigger = |body| format!("CREATE TRIGGER own AFTER INSERT ON t BEGIN {body}; END");
    for (columns, other, expected) in [
        ("id PRIMARY KEY, v", trigger("UPDATE t SET v = upper(v)"), "the trigger"),
        ("id PRIMARY KEY, v", trigger("DELETE FROM 'T'"), "the trigger"),
        ("id PRIMARY KEY, v UNIQUE ON CONFLICT REPLACE", "SELECT 1".into(), "an ON CONFLICT clause"),
        ("id, v, at, PRIMARY KEY (id) ON CONFLICT REPLACE", trigger("UPDATE t SET at = v WHERE id = new.id"), ""),
        ("id PRIMARY KEY COLLATE NOCASE, v", "SELECT 1".into(), "has a collation"),
        ("id PRIMARY KEY ON CONFLICT REPLACE, v COLLATE NOCASE", trigger("INSERT INTO words SELECT v FROM t"), ""),
    ] {
        let rig = Rig::sqlite();
        for sql in ["CREATE TABLE words (v)", &format!("CREATE TABLE t ({columns})"), &other] {
            rig.sql(sql);
        }
        let problem = rig.problem(t().snapshot([r#"{"id":1,"v":"a"}"#]));
        assert!(
            problem.contains(expected) && problem.is_empty() == expected.is_empty(),
            "{columns}; {other}: {problem}"
        );
    }
}

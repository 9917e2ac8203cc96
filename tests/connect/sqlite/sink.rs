//! `SqliteSink`: change events, appended objects, and targets that misbehave.

use headwater::connect::sqlite::SqliteSink;
use headwater::connect::{CONTINUES_HEADER, ConnectorError, OnBadRecord, Pipeline, Sink};
use headwater::{Record, Start};

use super::{Site, assert_contains, catch_up, connect, finish, query, run, until_retrying};
use crate::support::{LONG, failure, header, records, until};

const NOTES: &str = r#"{"key":["id"],"columns":[["id","integer"],["title","text"],["body","text"]]}"#;

/// Returns a change event of `table`, which is `schema.table`. `rest` has its other fields.
fn event(table: &str, op: &str, rest: &str) -> String {
    let (schema, table) = table.split_once('.').expect("a schema");
    format!(r#"{{"source":{{"db":"shop","schema":"{schema}","table":"{table}"}},"op":"{op}",{rest}}}"#)
}

impl Site {
    fn send(&self, record: Record<'_>) {
        let mut producer = self.broker.topic("in").open().and_then(|topic| topic.producer()).expect("a producer");
        producer.produce(record).expect("sent");
    }

    fn send_values(&self, values: &[&str]) {
        values.iter().for_each(|value| self.send(Record::new(value)));
    }

    /// Sends changes of the table `public.t`, each an operation and the event's other fields.
    fn send_changes(&self, columns: &str, changes: &[(&str, &str)]) {
        for (op, rest) in changes {
            self.send(Record::new(&event("public.t", op, rest)).header("hw-columns", columns));
        }
    }

    fn sink(&self) -> SqliteSink {
        SqliteSink::new(self.path("copy"))
    }

    /// Starts a pipeline that has a dead-letter topic.
    fn start(&self, sink: SqliteSink) -> Pipeline {
        let builder = self.broker.sink("copy", Start::Earliest, sink).topics(["in"]);
        builder.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().expect("started")
    }

    #[track_caller]
    fn copied(&self, sql: &str) -> Vec<String> {
        query(&connect(&self.path("copy")), sql)
    }

    /// Checks that there is one dead letter for each of `reasons`, in order.
    #[track_caller]
    fn assert_dead(&self, reasons: &[&str]) {
        let letters = records(&self.broker, "dead");
        let found: Vec<_> = letters.iter().filter_map(|letter| header(letter, "hw-error")).collect();
        assert_eq!(found.len(), reasons.len(), "{found:#?}");
        found.iter().zip(reasons).for_each(|(found, reason)| assert_contains(found, reason));
    }
}

/// An unchanged TOAST value becomes null, also when the key changes or Debezium sends its placeholder.
#[test]
fn unchanged_toast_value_is_kept() {
    let site = Site::new();
    site.send_changes(
        NOTES,
        &[
            ("c", r#""after":{"id":1,"title":"a","body":"long"}"#),
            ("u", r#""after":{"id":1,"title":"b"},"unchanged":["body"]"#),
            ("u", r#""before":{"id":1},"after":{"id":2,"title":"c"},"unchanged":["body"]"#),
            ("u", r#""before":{"id":3,"title":"x","body":"full"},"after":{"id":3,"title":"y"},"unchanged":["body"]"#),
            ("u", r#""after":{"id":4,"title":"no row"},"unchanged":["body"]"#),
            ("u", r#""after":{"id":5,"title":"a user's text","body":"__debezium_unavailable_value"}"#),
        ],
    );
    site.send_values(&[&event(
        "public.t",
        "u",
        r#""after":{"id":2,"title":"d","body":"__debezium_unavailable_value"}"#,
    )]);
    finish(site.start(site.sink()));
    let expected = ["2 'd' 'long'", "3 'y' 'full'", "5 'a user's text' '__debezium_unavailable_value'"];
    assert_eq!(site.copied("SELECT * FROM t"), expected);
    site.assert_dead(&["keeps the value of column \"body\""]);
}

/// Added columns vanish; NaN, infinities and decimals are mangled.
#[test]
fn values_are_exact_and_columns_are_added() {
    let site = Site::new();
    let columns = r#"["id","bigint"],["d","numeric(30,10)"],["f","double precision"],["b","bytea"]"#;
    site.send_changes(
        &format!(r#"{{"key":["id"],"columns":[{columns}]}}"#),
        &[
            ("r", r#""after":{"id":-9223372036854775808,"d":"12345678901234567890.1234567890","f":"NaN","b":"AP8="}"#),
            ("r", r#""after":{"id":0,"d":"1.10","f":"-Infinity","b":""}"#),
            ("r", r#""after":{"id":1,"d":"NaN","f":5e-324,"b":null}"#),
        ],
    );
    finish(site.start(site.sink()));
    // A snapshot row without the header, after a restart.
    site.send_values(&[&event("public.t", "r", r#""after":{"id":2,"d":"0","f":"Infinity","b":"AQ=="}"#)]);
    let wider = format!(r#"{{"key":["id"],"columns":[{columns},["tags","numeric(3,1)[]"],["ok","boolean"]]}}"#);
    let row =
        r#""after":{"id":9223372036854775807,"d":null,"f":0.30000000000000004,"b":null,"tags":["1.0"],"ok":true}"#;
    site.send_changes(&wider, &[("c", row)]);
    finish(site.start(site.sink()));
    assert_eq!(
        site.copied("SELECT * FROM t"),
        [
            "-9223372036854775808 '12345678901234567890.1234567890' 'NaN' [0, 255] NULL NULL",
            "0 '1.10' -inf [] NULL NULL",
            "1 'NaN' 5e-324 NULL NULL NULL",
            "2 '0' inf [1] NULL NULL",
            r#"9223372036854775807 NULL 0.30000000000000004 NULL '["1.0"]' 1"#,
        ]
    );
    site.assert_dead(&[]);
}

/// One key appears twice in a batch, and deletes and upserts are reordered.
#[test]
fn changes_of_one_key_keep_their_order() {
    let site = Site::new();
    site.send_changes(
        NOTES,
        &[
            ("c", r#""after":{"id":9,"title":"truncated"}"#),
            ("t", r#""after":null"#),
            ("c", r#""after":{"id":1,"title":"a"}"#),
            ("d", r#""before":{"id":1}"#),
            ("c", r#""after":{"id":1,"title":"b"}"#),
            ("c", r#""after":{"id":2,"title":"c"}"#),
            ("r", r#""after":{"id":2,"title":"d"}"#),
            ("u", r#""before":{"id":1},"after":{"id":3,"title":"b"}"#),
            ("u", r#""before":{"id":2},"after":{"id":1,"title":"d"}"#),
            ("c", r#""after":{"id":4,"title":"e"}"#),
            ("d", r#""before":{"id":4}"#),
        ],
    );
    finish(site.start(site.sink()));
    assert_eq!(site.copied("SELECT id, title FROM t"), ["1 'd'", "3 'b'"]);
    site.assert_dead(&[]);
}

/// One bad row stops everything.
#[test]
fn a_refused_row_is_a_dead_letter_and_leaves_nothing() {
    let site = Site::new();
    site.database("copy", "CREATE TABLE t (id INTEGER PRIMARY KEY, title TEXT CHECK (title <> 'bad'), price DECIMAL)");
    site.send_changes(
        NOTES,
        &[
            ("c", r#""after":{"id":1,"title":"a","price":"19.90"}"#),
            ("c", r#""after":{"id":2,"title":"bad","extra":1}"#),
            ("c", r#""after":{"id":"x","title":"b"}"#),
            ("c", r#""after":{"id":null,"title":"b"}"#),
            ("c", r#""after":{"id":3,"price":"0.12345678901234567890"}"#),
            ("c", r#""after":{"id":4,"title":"c"}"#),
            ("u", r#""before":{"id":1},"after":{"id":4,"title":"bad"}"#),
        ],
    );
    finish(site.start(site.sink()));
    assert_eq!(site.copied("SELECT * FROM t"), ["1 'a' 19.9 NULL", "4 'c' NULL NULL"]);
    site.assert_dead(&["CHECK constraint", "datatype mismatch", "missing or null", "would change", "CHECK constraint"]);
}

/// A full disk dead-letters everything. SQLite reports exhausted row IDs with the code of a full disk.
#[test]
fn a_full_or_locked_database_is_retried() {
    let site = Site::new();
    let copy = site.database(
        "copy",
        "CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT, n);
         INSERT INTO sqlite_sequence VALUES ('t', 9223372036854775807)",
    );
    site.send_values(&[r#"{"n":1}"#]);
    let pipeline = site.start(site.sink().append_to("t"));
    until_retrying(&pipeline, "disk is full");
    run(&copy, "BEGIN IMMEDIATE; DELETE FROM sqlite_sequence");
    until_retrying(&pipeline, "database is locked");
    run(&copy, "COMMIT");
    finish(pipeline);
    assert_eq!(site.copied("SELECT * FROM t"), ["1 1"]);
    site.assert_dead(&[]);
}

/// A target that cannot be written dead-letters everything.
#[test]
fn a_read_only_or_corrupt_database_stops_the_pipeline() {
    // A write version above 2 makes a file read-only, also for root. The table's page starts at byte 4096.
    for (at, byte, expected) in [(18, 3, "read-only"), (0, b'X', "not a database"), (4096, 0xff, "malformed")] {
        let site = Site::new();
        drop(site.database("copy", "PRAGMA page_size = 4096; CREATE TABLE t (n); INSERT INTO t VALUES (0)"));
        let mut bytes = std::fs::read(site.path("copy")).unwrap();
        bytes[at] = byte;
        std::fs::write(site.path("copy"), bytes).unwrap();
        site.send_values(&[r#"{"n":1}"#]);
        assert_contains(failure(&site.start(site.sink().append_to("t"))), expected);
        site.assert_dead(&[]);
    }
}

#[test]
fn constraint_that_rolls_back_the_transaction_loses_no_rows() {
    let site = Site::new();
    site.database("copy", "CREATE TABLE t (n UNIQUE ON CONFLICT ROLLBACK)");
    site.send_values(&[r#"{"n":1}"#, r#"{"n":1}"#, r#"{"n":2}"#]);
    assert_contains(failure(&site.start(site.sink().append_to("t"))), "change ROLLBACK to ABORT");
    assert!(site.copied("SELECT * FROM t UNION ALL SELECT next_offset FROM headwater_offsets").is_empty());
}

#[test]
fn appended_values_keep_their_types() {
    let site = Site::new();
    let values = [
        ("null", "NULL"),
        ("\"007\"", "'007'"),
        ("7", "7"),
        ("19.90", "19.9"),
        ("0.10000000000000001", "0.1"),
        ("18446744073709551615", "'18446744073709551615'"),
        ("0.1234567890123456789", "'0.1234567890123456789'"),
        ("1e999", "'1e999'"),
        ("1e-999", "'1e-999'"),
        ("false", "0"),
        (r#"{"blob":"AA==", "n":[1.50]}"#, r#"'{"blob":"AA==", "n":[1.50]}'"#),
        (r#""\u0000\ud83d\ude00'); --""#, "'\0😀'); --'"),
    ];
    values.iter().for_each(|(json, _)| site.send_values(&[&format!(r#"{{"a\"; --":{json}}}"#)]));
    site.send_values(&["\u{feff}{\"new\":1}\r\n", "{}"]);
    finish(site.start(site.sink().append_to("x\"; DROP TABLE y")));
    let expected =
        values.iter().map(|(_, stored)| format!("{stored} NULL")).chain(["NULL 1".into(), "NULL NULL".into()]);
    assert_eq!(site.copied(r#"SELECT * FROM "x""; DROP TABLE y""#), expected.collect::<Vec<_>>());
}

#[test]
fn records_that_cannot_be_appended_say_why() {
    let site = Site::new();
    let wide = format!("{{{}}}", (0..2001).map(|at| format!("\"c{at}\":0")).collect::<Vec<_>>().join(","));
    let cases = [
        ("{}", "no fields"),
        ("[1]", "not a JSON object"),
        (r#"{"a":1"#, "not a JSON object"),
        (r#"{"a":1,"a":2}"#, "appears twice"),
        (r#"{"a":1,"A":2}"#, "differ only in case"),
        (r#"{"a":"\ud800"}"#, "not valid Unicode"),
        (r#"{"a\u0000":1}"#, "NUL"),
        (&wide, "more than 2000 columns"),
        (&event("public.t", "c", r#""after":{"id":1}"#), "without `append_to`"),
    ];
    site.send_values(&cases.map(|(value, _)| value));
    site.send_values(&[r#"{"op":"c","source":"till"}"#, r#"{"op":1,"OP":2}"#]);
    site.send(Record::tombstone("k"));
    finish(site.start(site.sink().append_to("t")));
    site.assert_dead(&[&cases.map(|(_, reason)| reason)[..], &["differ only in case", "tombstone"]].concat());
    assert_eq!(site.copied("SELECT * FROM t"), ["'c' 'till'"]);
}

#[test]
fn records_that_cannot_be_applied_say_why() {
    let site = Site::new();
    let row = r#""after":{"id":1}"#;
    site.send_values(&[
        r#"{"id":1}"#,
        &event("public.headwater_offsets", "t", row),
        &event("public.SQLite_x", "c", row),
    ]);
    site.send_changes(r#"{"columns":[["a","text"],["A","text"]]}"#, &[("t", row)]);
    site.send_changes(r#"{"key":["b"],"columns":[["a","text"]]}"#, &[("c", row)]);
    site.send_changes(r#"{"columns":[["id","text); DROP TABLE t; --"]],"affinities":["); --"]}"#, &[("c", row)]);
    finish(site.start(site.sink()));
    site.assert_dead(&[
        "set the sink's `append_to`",
        "reserved",
        "reserved",
        "differ only in case",
        "hw-columns is invalid",
    ]);
    assert_eq!(site.copied("SELECT sql FROM sqlite_schema WHERE name = 't'"), [r#"'CREATE TABLE "t" ("id" NUMERIC)'"#]);
}

#[test]
fn debezium_events_need_no_header() {
    let site = Site::new();
    let wrap = |payload: &str| format!(r#"{{"schema":{{"type":"struct"}},"payload":{payload}}}"#);
    let changes = [
        (1, "c", r#""before":null,"after":{"id":1,"name":null}"#),
        (2, "c", r#""before":null,"after":{"id":2,"name":"b"}"#),
        (1, "u", r#""before":null,"after":{"id":1,"name":"a"}"#),
        (2, "d", r#""before":{"id":2,"name":null},"after":null"#),
    ];
    for (id, op, rest) in changes {
        site.send(Record::new(&wrap(&event("public.t", op, rest))).key(&wrap(&format!(r#"{{"id":{id}}}"#))));
    }
    site.send(Record::tombstone(r#"{"id":2}"#));
    finish(site.start(site.sink()));
    assert_eq!(site.copied("SELECT * FROM t"), ["1 'a'"]);
    site.assert_dead(&[]);
}

#[test]
fn change_of_a_keyless_table_affects_one_equal_row() {
    let site = Site::new();
    let insert = ("c", r#""after":{"rowid":1,"b":null}"#);
    site.send_changes(
        r#"{"key":[],"columns":[["rowid","integer"],["b","text"]]}"#,
        &[
            insert,
            insert,
            insert,
            ("d", r#""before":{"rowid":1,"b":null}"#),
            ("u", r#""before":{"rowid":1,"b":null},"after":{"rowid":1,"b":"x"}"#),
            ("u", r#""after":{"rowid":1,"b":"y"}"#),
            ("d", r#""before":{"rowid":2,"b":null}"#),
        ],
    );
    finish(site.start(site.sink()));
    assert_eq!(site.copied("SELECT * FROM t ORDER BY b"), ["1 NULL", "1 'x'"]);
    site.assert_dead(&["no old row", "no row equals"]);
}

#[test]
fn source_tables_that_differ_only_in_case_never_share_a_target() {
    let site = Site::new();
    site.send_changes(NOTES, &[("c", r#""after":{"id":1}"#)]);
    finish(site.start(site.sink()));
    site.send(Record::new(&event("public.T", "t", r#""after":null"#)).header("hw-columns", NOTES));
    assert_contains(failure(&site.start(site.sink())), "give \"shop.public.T\" another target");
    finish(site.start(site.sink().rename_table("public.T", "old")));
    assert_eq!(site.copied("SELECT (SELECT count(*) FROM t), count(*) FROM old"), ["1 0"]);
}

#[test]
fn existing_tables_keep_their_definition_and_do_not_cascade() {
    let site = Site::new();
    site.database(
        "copy",
        "CREATE TABLE T (own INTEGER PRIMARY KEY, ID INT, Title TEXT REFERENCES missing,
             body TEXT AS (upper(Title))) STRICT;
         CREATE TABLE child (own REFERENCES T ON DELETE CASCADE);
         PRAGMA foreign_keys = OFF; INSERT INTO T VALUES (1, 0, 'old'); INSERT INTO child VALUES (1)",
    );
    site.send_changes(
        NOTES,
        &[
            ("t", r#""after":null"#),
            ("c", r#""after":{"id":7,"title":"a","body":"ignored"}"#),
            ("u", r#""after":{"id":7,"title":"b","body":"ignored","new":"007"}"#),
        ],
    );
    finish(site.start(site.sink().replace_tables(["t"])));
    assert_eq!(site.copied("SELECT * FROM T, child"), ["1 7 'b' 'B' '007' 1"]);
    assert_contains(site.copied("EXPLAIN QUERY PLAN SELECT * FROM T WHERE id = 7").concat(), "USING INDEX");
}

#[test]
fn text_is_not_read_as_another_number() {
    let site = Site::new();
    site.database("copy", "CREATE TABLE t (zip INTEGER); CREATE TABLE u (zip INTEGER)");
    let as_text = [("c", r#""after":{"zip":"007"}"#), ("c", r#""after":{"zip":"N1"}"#)];
    site.send_changes(r#"{"columns":[["zip","text"]]}"#, &as_text);
    site.send_values(&[&event("public.u", "c", as_text[0].1), &event("public.u", "c", r#""after":{"zip":"0.50"}"#)]);
    finish(site.start(site.sink()));
    assert_eq!(site.copied("SELECT * FROM t, u"), ["'N1' 0.5"]);
    site.assert_dead(&["would change the value"; 2]);
}

#[test]
fn source_transaction_is_committed_whole() {
    let site = Site::new();
    site.send_values(&[r#"{"n":1}"#]);
    site.send(Record::new(r#"{"n":2}"#).header(CONTINUES_HEADER, ""));
    let pipeline = site.start(site.sink().append_to("t"));
    until("the first commit", || pipeline.status().records > 0);
    pipeline.stop(LONG).unwrap();
    assert_eq!(site.copied("SELECT n, next_offset FROM t, headwater_offsets"), ["1 1"]);
    site.send_values(&[r#"{"n":3}"#]);
    finish(site.start(site.sink().append_to("t")));
    assert_eq!(site.copied("SELECT n FROM t"), ["1", "2", "3"]);
    assert_eq!(site.copied("PRAGMA journal_mode"), ["'wal'"]);
}

#[test]
fn instance_whose_offset_was_moved_writes_nothing_twice() {
    let site = Site::new();
    site.send_values(&[r#"{"n":1}"#]);
    let pipeline = site.start(site.sink().append_to("t"));
    catch_up(&pipeline);
    // Another instance delivers the next record.
    let other = site
        .database("copy", "BEGIN IMMEDIATE; INSERT INTO t VALUES (2); UPDATE headwater_offsets SET next_offset = 2");
    site.send_values(&[r#"{"n":2}"#, r#"{"n":3}"#]);
    run(&other, "COMMIT");
    finish(pipeline);
    assert_eq!(site.copied("SELECT n FROM t"), ["1", "2", "3"]);
}

#[cfg(unix)]
#[test]
fn deleted_file_stops_the_pipeline_and_is_rebuilt_at_the_next_start() {
    let site = Site::new();
    site.send_values(&[r#"{"n":1}"#]);
    let pipeline = site.start(site.sink().append_to("t"));
    catch_up(&pipeline);
    std::fs::remove_file(site.path("copy")).unwrap();
    site.send_values(&[r#"{"n":2}"#]);
    assert_contains(failure(&pipeline), "deleted or replaced");
    finish(site.start(site.sink().append_to("t")));
    assert_eq!(site.copied("SELECT n FROM t"), ["1", "2"]);
}

#[cfg(unix)]
#[test]
fn replaced_file_is_not_mixed_with_the_old_ones_wal() {
    let site = Site::new();
    site.send_values(&[r#"{"n":1}"#]);
    let pipeline = site.start(site.sink().append_to("t"));
    catch_up(&pipeline);
    drop(site.database("new", "CREATE TABLE own (n); INSERT INTO own VALUES (9)"));
    std::fs::rename(site.path("new"), site.path("copy")).unwrap();
    site.send_values(&[r#"{"n":2}"#]);
    assert_contains(failure(&pipeline), "deleted or replaced");
    finish(site.start(site.sink().append_to("t")));
    assert_eq!(site.copied("SELECT n FROM t UNION ALL SELECT n FROM own"), ["1", "2", "9"]);
}

#[test]
fn check_creates_nothing_and_finds_mistakes() {
    let site = Site::new();
    site.sink().check("copy").unwrap();
    site.sink().remove("copy", &[]).unwrap();
    assert_eq!(site.dir.path().read_dir().unwrap().count(), 0);

    drop(site.database("copy", "CREATE VIEW v AS SELECT 1"));
    let before = std::fs::read(site.path("copy")).unwrap();
    site.sink().append_to("t").check("copy").unwrap();
    assert_eq!(std::fs::read(site.path("copy")).unwrap(), before);
    for (mut sink, expected) in [
        (SqliteSink::new(site.path("missing/copy")), "does not exist"),
        (SqliteSink::new(site.dir.path()), "unable to open"),
        (SqliteSink::new(""), "empty"),
        (site.sink().append_to("v"), "is a view"),
        (site.sink().append_to("sqlite_t"), "reserved"),
        (site.sink().append_to("t").rename_table("a", "b"), "is for change events"),
    ] {
        let Err(ConnectorError::Fatal(error)) = sink.check("copy") else { panic!("{sink:?} has passed") };
        assert_contains(error, expected);
    }
}

#[test]
fn dropping_the_pipeline_deletes_only_its_offsets() {
    let site = Site::new();
    site.send_values(&[r#"{"n":1}"#]);
    let builder = |name| site.broker.sink(name, Start::Earliest, site.sink().append_to("t")).topics(["in"]);
    ["copy", "other"].into_iter().for_each(|name| finish(builder(name).start().unwrap()));
    builder("copy").drop_pipeline().unwrap();
    assert_eq!(site.copied("SELECT pipeline, (SELECT count(*) FROM t) FROM headwater_offsets"), ["'other' 2"]);
}

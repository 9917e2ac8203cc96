//! Parquet files, as DuckDB and pyarrow read them.

use headwater::connect::OnBadRecord;
use headwater::connect::files::{FileFormat, FileSink, ParquetLines};
use headwater::{Broker, Record, Start, Timestamp};
use serde_json::{Value, json};
use tempfile::{TempDir, tempdir};

use super::readers::{duckdb, pyarrow, read};
use super::{drain, names};
use crate::support::{LONG, header, records};

/// Writes one file for each slice of records, with a restart of the pipeline in between.
fn write(format: FileFormat, files: &[&[Record<'_>]]) -> TempDir {
    let (broker, lake) = (Broker::in_memory().unwrap(), tempdir().unwrap());
    let mut producer = broker.topic("orders").create().unwrap().producer().unwrap();
    for records in files {
        producer.send_batch(records).unwrap();
        drain(&broker, FileSink::directory(lake.path()).format(format));
    }
    assert_eq!(names(&lake.path().join("orders")).len(), files.len());
    lake
}

/// Asserts that both readers find `rows` in the comma-separated `columns`.
#[track_caller]
fn assert_rows(lake: &TempDir, columns: &str, rows: Value) {
    let object = |row: &Value| columns.split(',').zip(row.as_array().unwrap().iter().cloned()).collect::<Value>();
    let expected: Value = rows.as_array().unwrap().iter().map(object).collect();
    let quoted: Vec<_> = columns.split(',').map(|name| format!("\"{}\"", name.replace('"', "\"\""))).collect();
    assert_eq!(duckdb(lake.path(), "parquet", &quoted.join(",")), expected);
    assert_eq!(pyarrow(lake.path(), "parquet", columns), expected);
}

#[test]
#[ignore = "needs DuckDB and pyarrow; run tests/connect/run"]
fn fields_are_typed_columns_next_to_the_position() {
    let first = r#"{"id":-9223372036854775808,"price":10,"paid":true,"note":"é\n\"\ud83d\ude00","tags":[1, {"a":null}],
        "hash":18446744073709551615,"none":null,"exact":0.12345678901234567890,"far":1e999,"half":"\ud800"}"#;
    let first =
        Record::new(first).key("k").header("a", "b").header("a", b"\xff").timestamp(Timestamp(1_700_000_000_123));
    let second = "\u{feff}{\"hash\":-1,\"price\":0.1,\"id\":9007199254740993,\"note\":\"\",\"paid\":null}\r\n";
    let (second, third) = (Record::new(second).key(b"\xff\x00"), Record::tombstone("k"));
    let lake = write(FileFormat::Parquet, &[&[first, second.timestamp(Timestamp(0)), third.timestamp(Timestamp(1))]]);
    assert_rows(
        &lake,
        "id,price,paid,note,tags,hash,none,exact,far,half",
        json!([
            [
                i64::MIN,
                10.0,
                true,
                "é\n\"😀",
                r#"[1, {"a":null}]"#,
                "18446744073709551615",
                null,
                "0.12345678901234567890",
                "1e999",
                r#""\ud800""#
            ],
            [9_007_199_254_740_993_u64, 0.1, null, "", null, "-1", null, null, null, null],
            [null, null, null, null, null, null, null, null, null, null],
        ]),
    );
    let headers = r#"[{"name":"a","value":"b"},{"name":"a","value_base64":"/w=="}]"#;
    assert_rows(
        &lake,
        "_hw_topic,_hw_partition,_hw_offset,_hw_key,_hw_key_bytes,_hw_headers,_hw_tombstone,_hw_extra",
        json!([
            ["orders", 0, 0, "k", null, headers, false, null],
            ["orders", 0, 1, null, "ff00", null, false, null],
            ["orders", 0, 2, "k", null, null, true, null],
        ]),
    );
    assert_eq!(pyarrow(lake.path(), "parquet", "_hw_timestamp")[0]["_hw_timestamp"], "2023-11-14T22:13:20.123+00:00");
    let found = duckdb(lake.path(), "parquet", "typeof(hash) AS hash, epoch_ms(_hw_timestamp) AS ms");
    assert_eq!(found[0], json!({ "hash": "DECIMAL(38,0)", "ms": 1_700_000_000_123_u64 }));
}

#[test]
#[ignore = "needs DuckDB and pyarrow; run tests/connect/run"]
fn files_read_together_after_fields_appear_and_change_type() {
    let values = [
        r#"{"price":1,"big":9007199254740993,"flag":true,"code":7,"late":null,"gone":1,"wide":1}"#,
        r#"{"price":2.5,"big":0.5,"flag":2,"code":"x","late":3,"new":"n","wide":99999999999999999999}"#,
        r#"{"price":3,"big":1,"flag":false,"code":{"a":1},"late":null}"#,
    ];
    let [first, second, third] = values.map(|value| [Record::new(value)]);
    assert_rows(
        &write(FileFormat::Parquet, &[&first, &second, &third]),
        "price,big,flag,code,late,gone,new,wide",
        json!([
            [1.0, "9007199254740993", "true", "7", null, 1, null, "1"],
            [2.5, "0.5", "2", "x", 3, null, "n", "99999999999999999999"],
            [3.0, "1", "false", r#"{"a":1}"#, null, null, null, null],
        ]),
    );
}

#[test]
#[ignore = "needs DuckDB and pyarrow; run tests/connect/run"]
fn fields_without_a_column_are_kept_as_json() {
    let odd = r#"{"id":1,"ID":2,"id":3,"_HW_offset":4,"":5,"a\u0000":6,"offset":7,"a b\"; é":8}"#;
    let wide: Vec<_> = (0..999).map(|index| format!(r#""f{index}":{index}"#)).collect();
    let wide = format!("{{{}}}", wide.join(","));
    let lake = write(FileFormat::Parquet, &[&[Record::new(odd)], &[Record::new(&wide), Record::new(r#"{"Id":9}"#)]]);
    assert_rows(
        &lake,
        "id,offset,a b\"; é,f996,_hw_offset,_hw_extra",
        json!([
            [1, 7, 8, null, 0, r#"{"ID":2,"id":3,"_HW_offset":4,"":5,"a\u0000":6}"#],
            [null, null, null, 996, 1, r#"{"f997":997,"f998":998}"#],
            [null, null, null, null, 2, r#"{"Id":9}"#],
        ]),
    );
}

#[test]
#[ignore = "needs DuckDB and pyarrow; run tests/connect/run"]
fn raw_format_takes_any_record() {
    let far = Record::new("").timestamp(Timestamp(i64::MAX));
    let lake =
        write(FileFormat::ParquetRaw, &[&[Record::new(b"\x00\xff{").key(b"\xfe"), Record::tombstone("k")], &[far]]);
    assert_rows(
        &lake,
        "_hw_key,_hw_value,_hw_extra",
        json!([["fe", "00ff7b", null], ["6b", null, null], [null, "", r#"{"_hw_timestamp":9223372036854775807}"#]]),
    );
}

#[test]
#[ignore = "needs DuckDB and pyarrow; run tests/connect/run"]
fn change_events_become_rows_of_their_table() {
    let events = [
        r#"{"before":null,"after":null,"op":"t"}"#,
        r#"{"before":null,"after":{"id":1,"op":"a"},"source":{"table":"t"},"op":"c"}"#,
        r#"{"schema":null,"payload":{"before":{"id":1},"after":{"id":2},"op":"u","unchanged":["op"]}}"#,
        r#"{"before":{"id":2},"after":null,"op":"d"}"#,
    ];
    assert_rows(
        &write(FileFormat::ParquetChanges, &[&events.map(Record::new)]),
        "_hw_op,id,op,_hw_change",
        json!([
            ["t", null, null, r#"{"before":null,"after":null}"#],
            ["c", 1, "a", r#"{"before":null,"source":{"table":"t"}}"#],
            ["u", 2, null, r#"{"before":{"id":1},"unchanged":["op"]}"#],
            ["d", 2, null, r#"{"after":null}"#],
        ]),
    );
}

#[test]
#[ignore = "needs DuckDB and pyarrow; run tests/connect/run"]
fn large_file_has_several_row_groups() {
    let values: Vec<_> = (0..200).map(|id| format!(r#"{{"id":{id},"text":"{}"}}"#, "x".repeat(100_000 + id))).collect();
    let lake = write(FileFormat::Parquet, &[&values.iter().map(Record::new).collect::<Vec<_>>()]);
    let matching = "count(*) FILTER (id = _hw_offset AND length(text) = 100000 + id) AS rows";
    assert_eq!(duckdb(lake.path(), "parquet", matching), json!([{ "rows": 200 }]));
}

#[test]
fn values_that_do_not_fit_the_format_are_bad_records() {
    let deep = format!(r#"{{"op":"c","deep":{}{}}}"#, "[".repeat(100_000), "]".repeat(100_000));
    let cases: [(&[u8], _); 6] = [
        (b"\xff", "not UTF-8"),
        (b"\"private\"", "not a JSON object ("),
        (b"", "but empty"),
        (b"{} {}", "not JSON: trailing"),
        (b"{}", "it has no `op`"),
        (br#"{"op":"c","after":1}"#, "`after` is not an object"),
    ];
    let (broker, lake) = (Broker::in_memory().unwrap(), tempdir().unwrap());
    let mut producer = broker.topic("orders").create().unwrap().producer().unwrap();
    producer.send_batch(&cases.map(|(value, _)| Record::new(value))).unwrap();
    producer.produce(Record::new(&deep)).unwrap();
    let sink = FileSink::directory(lake.path()).format(FileFormat::ParquetChanges);
    let builder = broker.sink("lake", Start::Earliest, sink).topics(["orders"]);
    builder.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap().wait_until_caught_up(LONG).unwrap();
    let reasons: Vec<_> = records(&broker, "dead").iter().map(|dead| header(dead, "hw-error").unwrap()).collect();
    assert_eq!(reasons.len(), cases.len());
    reasons.iter().zip(cases).for_each(|(reason, (_, expected))| assert!(reason.contains(expected), "{reason}"));
    assert!(names(&lake.path().join("orders"))[0].ends_with(&format!("{0:020}-{0:020}.parquet", 6)));
}

#[test]
#[ignore = "needs DuckDB and pyarrow; run tests/connect/run"]
fn amount_that_a_double_would_change_is_text() {
    let lake =
        write(FileFormat::Parquet, &[&[Record::new(r#"{"amount":99999999999999.99,"ratio":0.30000000000000004}"#)]]);
    assert_rows(&lake, "amount,ratio", json!([["99999999999999.99", 0.1 + 0.2]]));
}

#[test]
#[ignore = "needs DuckDB and pyarrow; run tests/connect/run"]
fn declared_columns_have_their_types_and_refuse_other_values() {
    let (broker, lake) = (Broker::in_memory().unwrap(), tempdir().unwrap());
    let mut producer = broker.topic("orders").create().unwrap().producer().unwrap();
    let good = r#"{"note":"x","amount":"-99999999999999.99","day":"2024-02-29","at":"2024-02-29T12:00:00.000001+01:00","n":7}"#;
    producer.send_batch(&[good, r#"{"amount":0.001}"#].map(Record::new)).unwrap();
    let columns =
        [("amount", "decimal(16,2)"), ("day", "date"), ("at", "timestamp"), ("n", "int32"), ("absent", "boolean")];
    let sink = FileSink::directory(lake.path()).format(FileFormat::Parquet);
    let sink =
        broker.sink("lake", Start::Earliest, columns.iter().fold(sink, |sink, (name, kind)| sink.column(*name, kind)));
    let pipeline = sink.topics(["orders"]).on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap();
    pipeline.wait_until_caught_up(LONG).unwrap();
    let row = r#"concat_ws(' ', typeof(amount), amount, day + 1, epoch_us("at"), typeof(n), typeof(absent), _hw_extra) AS row"#;
    let expected = r#"DECIMAL(16,2) -99999999999999.99 2024-03-01 1709204400000001 INTEGER BOOLEAN {"note":"x"}"#;
    assert_eq!(duckdb(lake.path(), "parquet", row), json!([{ "row": expected }]));
    assert!(header(&records(&broker, "dead")[0], "hw-error").unwrap().contains("\"amount\" does not fit"));
}

#[test]
#[ignore = "needs DuckDB and pyarrow; run tests/connect/run"]
fn times_are_stored_and_restored_exactly() {
    let (broker, lake) = (Broker::in_memory().unwrap(), tempdir().unwrap());
    let mut producer = broker.topic("orders").create().unwrap().producer().unwrap();
    let good = [
        r#"{"ns":"2024-02-29T11:00:00.123456789Z","us":"9999-12-31T23:59:59.999999Z","day":"9999-12-31"}"#,
        r#"{"ns":1709204400000000001,"us":"1969-12-31T23:59:59.5Z"}"#,
    ];
    let bad = [r#"{"us":"2024-02-29T11:00:00.123456789Z"}"#, r#"{"ns":"2263-01-01T00:00:00Z"}"#];
    producer.send_batch(&good.map(Record::new)).unwrap();
    producer.send_batch(&bad.map(Record::new)).unwrap();
    let sink = FileSink::directory(lake.path()).format(FileFormat::Parquet);
    let sink = sink.column("ns", "timestamp_ns").column("us", "timestamp").column("day", "date");
    let sink = broker.sink("lake", Start::Earliest, sink).topics(["orders"]);
    let pipeline = sink.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap();
    pipeline.wait_until_caught_up(LONG).unwrap();
    let advises = |letter| header(letter, "hw-error").unwrap().contains("timestamp_ns");
    assert_eq!(Vec::from_iter(records(&broker, "dead").iter().map(advises)), [true, false]);

    let stored = read(&["integers".as_ref(), lake.path().as_ref(), "ns".as_ref()]);
    assert_eq!(stored, json!(["timestamp[ns, tz=UTC]", 1_709_204_400_123_456_789_i64, 1_709_204_400_000_000_001_i64]));
    assert!(duckdb(lake.path(), "parquet", "ns::text").to_string().contains(":00.123456789"));

    let directory = lake.path().join("orders");
    let file = std::fs::File::open(directory.join(&names(&directory)[0])).unwrap();
    let restored = std::io::read_to_string(ParquetLines::new(file).unwrap()).unwrap().replace('\\', "");
    assert!(good.iter().all(|value| restored.contains(value)), "{restored}");
}

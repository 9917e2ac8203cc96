//! The content of change events: the envelope, values, keys and names.

use headwater::CleanupPolicy;
use headwater::connect::OnBadRecord;
use serde_json::{Value, json};

use super::{ITEMS, Shop};
use crate::support::{LONG, failure, header, records, values};

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn envelope_has_the_fields_of_debezium_in_order() {
    let shop = Shop::new(&format!("{ITEMS}; INSERT INTO items VALUES (1, 'a')"));
    shop.broker.topic("shop").partitions(8).create().unwrap();
    let pipeline = shop.start(shop.source(&["items"]));
    let now = "SELECT floor(extract(epoch FROM now()) * 1000)";
    let (before, start) = (shop.sql(now), shop.sql("SELECT pg_current_wal_insert_lsn() - '0/0'"));
    let xid = shop.sql("WITH row AS (DELETE FROM items) SELECT txid_current()");
    pipeline.wait_until_caught_up(LONG).unwrap();

    let (events, texts) = (shop.events(), values(&shop.broker, "shop"));
    let envelope = |index: usize, rows: &str, snapshot: bool, xid: &str, op: char| {
        let (event, source) = (&events[index], &events[index]["source"]);
        format!(
            r#"{{{rows},"source":{{"connector":"postgresql","name":"shop","ts_ms":{},"snapshot":"{snapshot}","db":"postgres","schema":"public","table":"items","txId":{xid},"lsn":{}}},"op":"{op}","ts_ms":{}}}"#,
            source["ts_ms"], source["lsn"], event["ts_ms"]
        )
    };
    assert_eq!(texts[0], envelope(0, r#""before":null,"after":null"#, true, "null", 't'));
    assert_eq!(texts[1], envelope(1, r#""before":null,"after":{"id":1,"name":"a"}"#, true, "null", 'r'));
    assert_eq!(texts[2], envelope(2, r#""before":{"id":1},"after":null"#, false, &xid, 'd'));
    let source = &events[2]["source"];
    assert!((before.parse().unwrap()..=shop.sql(now).parse().unwrap()).contains(&source["ts_ms"].as_i64().unwrap()));
    assert!(source["lsn"].as_u64().unwrap() >= start.parse::<u64>().unwrap());
    assert_eq!(shop.end_offset(), 3, "all events are in partition 0");
}

/// The database's settings would change each text form, if the source did not override them.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn values_are_the_same_in_snapshot_and_stream_and_read_back_exactly() {
    let long: Vec<u8> = (0..=255).collect();
    let hex: String = long.iter().map(|byte| format!("{byte:02x}")).collect();
    let text = "tab\t line\n\r quote\" back\\slash \\N \u{1}\u{8}\u{b}\u{c}\u{7f} é🦀";
    let (hex, quoted) = (format!("\\x{hex}"), text.to_owned());
    let shop = Shop::new(
        "CREATE TYPE mood AS ENUM ('so so'); CREATE TYPE pair AS (a int, b text);
         CREATE DOMAIN price AS numeric(5,2); CREATE DOMAIN net AS price; CREATE DOMAIN counts AS int[]",
    );
    let base64 = shop.sql(&format!("SELECT translate(encode('{hex}', 'base64'), E'\\n', '')"));
    // The column's type, the input, the type in the header if it differs, and the JSON.
    let cases: Vec<(&str, &str, &str, Value)> = vec![
        ("boolean", "t", "", json!(true)),
        ("smallint", "-32768", "", json!(-32768)),
        ("bigint", "9223372036854775807", "", json!(i64::MAX)),
        ("real", "1.2345679", "", json!(1.234_567_9)),
        ("double precision", "0.30000000000000004", "", json!(0.1 + 0.2)),
        ("double precision", "1e-7", "", json!(1e-7)),
        ("real", "Infinity", "", json!("Infinity")),
        ("numeric", "NaN", "", json!("NaN")),
        ("numeric(10,2)", "-1.5", "", json!("-1.50")),
        ("money", "-1234.5", "", json!("-1234.50")),
        ("text", &quoted, "", json!(text)),
        ("text", "", "", json!("")),
        ("text", "\\N", "", json!("\\N")),
        ("character(3)", "a", "", json!("a  ")),
        ("bytea", &hex, "", json!(base64)),
        ("bytea", "", "", json!("")),
        ("date", "2024-02-29", "", json!("2024-02-29")),
        ("time without time zone", "24:00", "", json!("24:00:00")),
        ("time with time zone", "12:00+05:30", "", json!("12:00:00+05:30")),
        ("timestamp(3) without time zone", "2024-02-29 12:00:00.12", "", json!("2024-02-29T12:00:00.12")),
        ("timestamp with time zone", "2024-03-01 01:00:00.000001+02", "", json!("2024-02-29T23:00:00.000001Z")),
        ("timestamp with time zone", "0044-03-15 12:00+00 BC", "", json!("0044-03-15T12:00:00Z BC")),
        ("timestamp without time zone", "12024-01-01", "", json!("12024-01-01T00:00:00")),
        ("timestamp with time zone", "-infinity", "", json!("-infinity")),
        ("interval", "1 year -2 days 3.5 s", "", json!("P1Y-2DT3.5S")),
        ("uuid", "A0EEBC999C0B4EF8BB6D6BB9BD380A11", "", json!("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11")),
        ("json", "{\"a\": 1.10, \"a\":null}", "", json!("{\"a\": 1.10, \"a\":null}")),
        ("jsonb", "null", "", json!("null")),
        ("inet", "10.0.0.1/8", "", json!("10.0.0.1/8")),
        ("bit varying(5)", "101", "", json!("101")),
        ("int2vector", "1 2", "", json!("1 2")),
        ("point", "(1,2)", "", json!("(1,2)")),
        ("int4range", "[1,5]", "", json!("[1,6)")),
        ("mood", "so so", "text", json!("so so")),
        ("pair", "(1,\"a b\")", "text", json!("(1,\"a b\")")),
        ("net", "1", "numeric(5,2)", json!("1.00")),
        ("counts", "{1}", "integer[]", json!([1])),
        ("net[]", "{1}", "numeric(5,2)[]", json!(["1.00"])),
        ("counts[]", "{\"{1,2}\",\"{3}\"}", "text[]", json!(["{1,2}", "{3}"])),
        ("mood[]", "{so so}", "text[]", json!(["so so"])),
        ("integer[]", "{{1,NULL},{3,4}}", "", json!([[1, null], [3, 4]])),
        ("integer[]", "{}", "", json!([])),
        ("integer[]", "[0:1]={7,8}", "", json!("[0:1]={7,8}")),
        ("character varying(9)[]", r#"{"NULL",NULL,"","a,\"}\\",b}"#, "", json!(["NULL", null, "", "a,\"}\\", "b"])),
        ("double precision[]", "{1.5,NaN}", "", json!([1.5, "NaN"])),
        ("boolean[]", "{t,f}", "", json!([true, false])),
        ("bytea[]", r#"{"\\x6869"}"#, "", json!(["aGk="])),
        ("timestamp with time zone[]", "{2024-01-01 00:00Z}", "", json!(["2024-01-01T00:00:00Z"])),
        ("box[]", "{(1,1),(0,0);(2,2),(0,0)}", "", json!(["(1,1),(0,0)", "(2,2),(0,0)"])),
    ];
    let columns: String = cases.iter().enumerate().map(|(index, case)| format!(", c{index} {}", case.0)).collect();
    let inputs: String = cases.iter().map(|case| format!(", '{}'", case.1)).collect();
    shop.sql(&format!(
        "CREATE TABLE t (id int PRIMARY KEY {columns}); INSERT INTO t VALUES (1 {inputs}); INSERT INTO t VALUES (2)"
    ));
    for setting in [
        "DateStyle = 'German'",
        "TimeZone = 'Asia/Kolkata'",
        "IntervalStyle = 'sql_standard'",
        "extra_float_digits = -5",
        "bytea_output = 'escape'",
        "quote_all_identifiers = on",
        "transform_null_equals = on",
        "default_transaction_isolation = serializable",
    ] {
        shop.sql(&format!("ALTER DATABASE postgres SET {setting}"));
    }
    let pipeline = shop.start(shop.source(&["t"]));
    shop.sql("UPDATE t SET id = id");
    pipeline.wait_until_caught_up(LONG).unwrap();

    let (events, records) = (shop.events(), records(&shop.broker, "shop"));
    assert_eq!([&events[1]["after"], &events[2]["after"]], [&events[3]["after"], &events[4]["after"]]);
    assert_eq!(header(&records[1], "hw-columns"), header(&records[3], "hw-columns"));
    let described: Value = serde_json::from_str(&header(&records[0], "hw-columns").unwrap()).unwrap();
    let mut read_back = String::from("SELECT true");
    for (index, (declared, _, shown, expected)) in cases.iter().enumerate() {
        let name = format!("c{index}");
        assert_eq!(
            (&events[1]["after"][&name], events[2]["after"].get(&name)),
            (expected, Some(&Value::Null)),
            "{declared}"
        );
        assert_eq!(described["columns"][index + 1], json!([name, if shown.is_empty() { declared } else { shown }]));
        if let Some(text) = expected.as_str().filter(|_| *declared != "bytea") {
            read_back += &format!(" AND {name}::text = '{text}'::{declared}::text");
        }
    }
    assert_eq!(shop.sql(&format!("{read_back} FROM t WHERE id = 1")), "t");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn key_is_the_replica_identity_or_with_full_identity_the_primary_key() {
    let shop = Shop::new(
        "CREATE TABLE pairs (a int, b int, note text, PRIMARY KEY (b, a) INCLUDE (note));
         CREATE TABLE coded (id int PRIMARY KEY, code int NOT NULL UNIQUE);
         ALTER TABLE coded REPLICA IDENTITY USING INDEX coded_code_key;
         CREATE TABLE whole (note text, id int PRIMARY KEY); ALTER TABLE whole REPLICA IDENTITY FULL;
         INSERT INTO pairs VALUES (1, 2); INSERT INTO coded VALUES (1, 7); INSERT INTO whole VALUES ('a', 1)",
    );
    shop.run(shop.source(&["pairs", "coded", "whole"]));
    shop.sql("UPDATE pairs SET a = 3; DELETE FROM coded; DELETE FROM whole; ALTER TABLE whole RENAME id TO number");
    shop.run(shop.source(&["pairs", "coded", "whole"]));
    let keys =
        records(&shop.broker, "shop").into_iter().skip(3).map(|record| String::from_utf8(record.key.unwrap()).unwrap());
    assert_eq!(
        Vec::from_iter(keys.take(6)),
        [r#"{"b":2,"a":1}"#, r#"{"code":7}"#, r#"{"id":1}"#, r#"{"b":2,"a":3}"#, r#"{"code":7}"#, r#"{"id":1}"#]
    );
    let before = Vec::from_iter(shop.events()[6..9].iter().map(|event| event["before"].clone()));
    assert_eq!(before, [json!({"a": 1, "b": 2}), json!({"code": 7}), json!({"note": "a", "id": 1})]);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn partitions_appear_as_their_table_with_the_columns_that_the_server_sends() {
    let shop = Shop::new(&format!(
        "CREATE TABLE sales (gone int, id int PRIMARY KEY, n int, twice int GENERATED ALWAYS AS (2 * n) STORED)
             PARTITION BY RANGE (id);
         ALTER TABLE sales DROP gone; CREATE TABLE low PARTITION OF sales FOR VALUES FROM (0) TO (10);
         ALTER TABLE low REPLICA IDENTITY FULL; INSERT INTO sales VALUES (1, 5); {ITEMS}"
    ));
    shop.assert_refused(shop.source(&["sales", "low"]), "public.low is a partition of public.sales");
    let mut rows = [json!({"id": 1, "n": 5}), json!({"id": 1, "n": 6})];
    if shop.version() >= 18 {
        shop.sql("ALTER TABLE sales ADD thrice int GENERATED ALWAYS AS (3 * n) VIRTUAL");
        shop.assert_refused(shop.source(&["sales"]), "would make PostgreSQL refuse its updates");
        shop.sql("ALTER TABLE low REPLICA IDENTITY DEFAULT");
        (rows[0]["twice"], rows[1]["twice"]) = (10.into(), 12.into());
    }
    let pipeline = shop.start(shop.source(&["sales", "items"]));
    shop.sql("CREATE TABLE high PARTITION OF sales DEFAULT; UPDATE sales SET n = 6; UPDATE sales SET id = 11");
    pipeline.wait_until_caught_up(LONG).unwrap();
    shop.sql("TRUNCATE sales, items");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(shop.summary()[2..8], ["r sales 1", "u sales 1", "d sales 1", "c sales 11", "t sales", "t items"]);
    assert_eq!(
        Vec::from_iter(shop.events()[2..5].iter().map(|event| json!([event["before"], event["after"]]))),
        [json!([null, rows[0]]), json!([null, rows[1]]), json!([{"id": 1}, null])]
    );
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn odd_names_in_a_latin1_database_get_their_own_topics() {
    let mut shop = Shop::new("CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0");
    shop.database = "latin";
    let (odd, similar) = (r#""Lä.den"."it'""s; \ö-""#, r#""Lä.den"."it'""s; \é-""#);
    shop.sql(&format!(
        r#"SET client_encoding = 'UTF8'; CREATE SCHEMA "Lä.den"; CREATE TABLE {odd} ("Größe ""\" text PRIMARY KEY);
           CREATE TABLE {similar} (id int PRIMARY KEY); {ITEMS}; INSERT INTO {odd} VALUES ('é')"#
    ));
    let pipeline = shop.start(shop.source(&[odd, similar, "Items"]).topic_per_table(true).publication(r#"Pü'b",\"#));
    shop.sql(&format!("SET client_encoding = 'UTF8'; INSERT INTO {odd} VALUES ('ß')"));
    pipeline.wait_until_caught_up(LONG).unwrap();

    assert_eq!(records(&shop.broker, "shop.public.items").len(), 1);
    let names = shop.broker.topics().expect("known").into_iter().map(|topic| topic.to_string());
    let mut topics =
        Vec::from_iter(names.filter(|name| name.starts_with("shop.L_")).map(|name| values(&shop.broker, &name)));
    topics.sort_by_key(Vec::len);
    assert_eq!(Vec::from_iter(topics.iter().map(Vec::len)), [1, 3]);
    for (text, value) in topics[1][1..].iter().zip(["é", "ß"]) {
        let event: Value = serde_json::from_str(text).unwrap();
        assert_eq!(event["after"], json!({"Größe \"\\": value}));
        assert_eq!([&event["source"]["schema"], &event["source"]["table"]], ["Lä.den", "it'\"s; \\ö-"]);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn bytes_that_are_not_utf8_make_a_bad_record() {
    let mut shop = Shop::new("CREATE DATABASE raw ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0");
    shop.database = "raw";
    shop.sql(&format!(r"{ITEMS}; INSERT INTO items VALUES (1, E'\xe9'), (2, 'é')"));
    let pipeline = shop.start(shop.source(&["items"]));
    super::await_problem(&pipeline, r#"public.items is set aside, and its changes are skipped: the row {"id":1}: "#);
    pipeline.stop(LONG).unwrap();
    shop.until_true("SELECT NOT active FROM pg_replication_slots");
    let builder = shop.broker.source("shop", shop.source(&["items"]));
    let pipeline = builder.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap();
    pipeline.wait_until_caught_up(LONG).unwrap();
    shop.sql(r"INSERT INTO items VALUES (3, E'\xe9'), (4, 'é')");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert!(shop.summary().ends_with(&["t items", "r items 2", "c items 4"].map(String::from)));
    assert_eq!(records(&shop.broker, "dead").len(), 2);
}

/// The expected characters are those of Microsoft's code page 1252 and of JIS X 0208.
#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn character_without_a_unicode_equivalent_makes_a_bad_record() {
    for (encoding, good, text, bad) in [("WIN1252", r"\x80", "€", r"\x9d"), ("EUC_JP", r"\xa4\xa2", "あ", r"\xa9\xa1")]
    {
        let mut shop = Shop::new(&format!("CREATE DATABASE old ENCODING '{encoding}' LOCALE 'C' TEMPLATE template0"));
        shop.database = "old";
        shop.sql(&format!("{ITEMS}; INSERT INTO items VALUES (1, E'{bad}'), (2, E'z{good}z')"));
        let builder = shop.broker.source("shop", shop.source(&["items"]));
        let pipeline = builder.on_bad_record(OnBadRecord::DeadLetter("dead".into())).start().unwrap();
        pipeline.wait_until_caught_up(LONG).unwrap();
        shop.sql(&format!("INSERT INTO items VALUES (3, E'{bad}'), (4, E'z{good}z')"));
        pipeline.wait_until_caught_up(LONG).unwrap();
        let names = Vec::from_iter(shop.events()[1..].iter().map(|event| event["after"]["name"].clone()));
        assert_eq!(names, [json!(format!("z{text}z")), json!(format!("z{text}z"))]);
        assert_eq!(records(&shop.broker, "dead").len(), 2);
    }
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn table_without_a_key_sends_whole_old_rows() {
    let shop = Shop::new("CREATE TABLE t (n int); ALTER TABLE t REPLICA IDENTITY FULL; INSERT INTO t VALUES (1), (1)");
    let pipeline = shop.start(shop.source(&["t"]));
    shop.sql("UPDATE t SET n = 2 WHERE ctid = '(0,1)'");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(shop.summary(), ["t t", "r t", "r t", "u t"]);
    assert_eq!([&shop.events()[3]["before"], &shop.events()[3]["after"]], [&json!({"n": 1}), &json!({"n": 2})]);
    let described: Value =
        serde_json::from_str(&header(&records(&shop.broker, "shop")[3], "hw-columns").unwrap()).unwrap();
    let origin = "SELECT 'postgresql:' || system_identifier || ':' || oid FROM pg_control_system(), pg_database WHERE datname = 'postgres'";
    let expected = json!({"key": [], "columns": [["n", "integer"]], "origin": shop.sql(origin), "snapshot": true, "keyless": true});
    assert_eq!(described, expected);
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn excluded_column_never_reaches_the_log_under_any_name() {
    let shop = Shop::new(&format!(
        "{ITEMS}; ALTER TABLE items REPLICA IDENTITY FULL; CREATE TABLE heir (PRIMARY KEY (id)) INHERITS (items);
         INSERT INTO items VALUES (1, 'secret'); INSERT INTO heir VALUES (2, 'secret')"
    ));
    let source = |column: &str| shop.source(&["items"]).exclude_columns([column]);
    shop.assert_refused(source("items.nmae"), r#"has no column "nmae""#);
    shop.assert_refused(source("itmes.name"), "which is not captured");
    shop.assert_refused(source("items.id"), "`exclude_columns` names it");
    shop.run(source("items.name"));
    shop.sql("UPDATE items SET name = 'more secret'");
    shop.sql("ALTER TABLE items RENAME name TO label; INSERT INTO items VALUES (3, 'secret'); ALTER TABLE items RENAME label TO name");
    let pipeline = shop.start(source("items.name"));
    assert_eq!(shop.summary()[4..7], ["u items 1", "u heir 2", "c items 3"]);
    shop.sql("ALTER TABLE items RENAME name TO label");
    pipeline.wait_until_caught_up(LONG).unwrap();
    let texts = values(&shop.broker, "shop");
    assert!(texts.iter().all(|text| !text.contains("secret") && !text.contains("unchanged")), "{texts:?}");
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn topic_that_would_compact_different_rows_together_is_refused() {
    let shop = Shop::new(&format!("{ITEMS}; CREATE TABLE bare (n int); ALTER TABLE bare REPLICA IDENTITY FULL"));
    let pipeline = shop.start(shop.source(&["items", "bare"]));
    shop.broker.topic("shop").open().unwrap().alter(|config| config.cleanup_policy = CleanupPolicy::Compact).unwrap();
    assert!(failure(&pipeline).contains("set `topic_per_table`"));
    shop.assert_refused(shop.source(&["bare"]), "public.bare has no key");
    shop.run(shop.source(&["items"]));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn schema_does_not_pick_an_excluded_column_up_after_a_detach_or_a_rename() {
    let shop = Shop::new(&format!(
        "{ITEMS}; CREATE TABLE parted (id int PRIMARY KEY, card text) PARTITION BY RANGE (id);
         CREATE TABLE part PARTITION OF parted DEFAULT; CREATE TABLE games (LIKE parted INCLUDING ALL);
         INSERT INTO items VALUES (1, 'secret'); INSERT INTO parted VALUES (1, 'secret')"
    ));
    let pipeline = shop.start(shop.source(&["public.*"]).exclude_columns(["items.name", "parted.card"]));
    assert_eq!(pipeline.status().error, None);
    shop.sql("ALTER TABLE parted DETACH PARTITION part");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert!(pipeline.status().error.unwrap_or_default().contains("public.part is not captured"));
    shop.sql("ALTER TABLE items RENAME TO renamed");
    pipeline.wait_until_caught_up(LONG).unwrap();
    pipeline.stop(LONG).unwrap();
    shop.sql("INSERT INTO games VALUES (7)");
    shop.run(shop.source(&["public.*"]).exclude_columns(["items.name", "parted.card"]));
    assert_eq!(shop.summary().last().unwrap(), "c games 7");
    assert!(values(&shop.broker, "shop").iter().all(|text| !text.contains("secret")));
}

#[test]
#[ignore = "needs PostgreSQL; run tests/connect/run"]
fn default_and_label_that_are_not_utf8_stop_no_table() {
    let mut shop = Shop::new("CREATE DATABASE raw ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0");
    shop.database = "raw";
    shop.sql(&format!(r"{ITEMS}; CREATE TYPE e AS ENUM (E'\xe9', 'é'); CREATE TABLE t (id int PRIMARY KEY, e e)"));
    let pipeline = shop.start(shop.source(&["items", "t"]));
    shop.sql(r"ALTER TABLE items ADD city text DEFAULT E'K\xf6ln'; INSERT INTO t VALUES (1, 'é')");
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_eq!(shop.assert_copy_is_equal("public.t"), 1);
}

//! `headwater import`: detection, checks before storing, pipes, and resuming.

use std::fs;
use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use headwater::connect::JsonFormat;
use headwater::connect::files::{DateFolders, FileCompression, FileFormat, FileSink};
use headwater::{Broker, Record, Start, Timestamp};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{decode_output, directory, on_both, program, run};

/// A scratch directory with input files and a data directory.
struct Scratch(TempDir);

impl Scratch {
    fn new() -> Self {
        Self(directory())
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).to_str().expect("the path is UTF-8").into()
    }

    fn file(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        fs::write(self.path(name), content).expect("write the file");
        self.path(name)
    }

    fn run(&self, arguments: &[&str]) -> (i32, String, String) {
        run(&[arguments, &["--dir", &self.path("data")]].concat())
    }

    fn import(&self, name: &str, content: impl AsRef<[u8]>, options: &[&str]) -> (i32, String, String) {
        self.run(&[&["import", "t", &self.file(name, content)], options].concat())
    }

    fn pipe(&self, content: &str, options: &[&str]) -> (i32, String, String) {
        let mut import = program(&[&["import", "t", "-", "--dir", &self.path("data")], options].concat());
        import.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut import = import.spawn().expect("start headwater");
        import.stdin.take().expect("stdin is piped").write_all(content.as_bytes()).expect("write to the pipe");
        decode_output(&import.wait_with_output().expect("wait for headwater"))
    }

    fn values(&self) -> String {
        self.run(&["consume", "t"]).1
    }

    /// Returns one field of each stored record.
    fn fields(&self, name: &str) -> Vec<Value> {
        self.run(&["consume", "t", "--json"]).1.lines().map(|line| parse(line)[name].clone()).collect()
    }
}

fn parse(text: &str) -> Value {
    serde_json::from_str(text).expect("the output is JSON")
}

const TWO_RECORDS: &str = "{\"id\":1,\"n\":1.50}\n{\"id\":2,\"n\":2}\n";

#[test]
fn format_is_detected_from_name_and_content() {
    for (name, content, options) in [
        ("a.TXT", "id;n\r\n1;1,50\r\n2;2\r\n", &[][..]),
        ("a", TWO_RECORDS, &[]),
        ("a.csv", TWO_RECORDS, &[]),
        ("a.json", "{\r \"id\": 1,\r \"n\": 1.50\r}\r{\r \"id\": 2,\r \"n\": 2\r}\r", &[]),
        ("a.jsonl", "[\r{\"id\": 1, \"n\": 1.50},\r{\"id\": 2, \"n\": 2}\r]\r", &[]),
        ("a.json", "[{\"id\": 1, \"n\": 1.50}, {\"id\": 2, \"n\": 2}]", &[]),
        ("a.json", "{\n \"id\": 1,\n \"n\": 1.50\n}\n{\n \"id\": 2,\n \"n\": 2\n}\n", &[]),
        ("a.json", r#"{"count":2,"data":[{"id":1,"n":1.50},{"id":2,"n":2}]}"#, &["--records", "data"]),
    ] {
        let scratch = Scratch::new();
        let (code, _, told) = scratch.import(name, content, options);
        assert!(code == 0 && told.starts_with("detected "), "{content}: {told}");
        assert_eq!(scratch.values(), TWO_RECORDS, "{content}");
    }
}

#[test]
fn json_output_has_the_detection_and_leaves_stderr_empty() {
    let scratch = Scratch::new();
    let content = b"id,name\n1,Ren\xe9e Fran\xe7ois\n";
    let (code, _, told) = scratch.import("a.csv", content, &[]);
    assert!(code == 1 && told.contains("line 2") && told.contains("--encoding windows-1252"), "{told}");
    let (code, said, told) = scratch.import("a.csv", content, &["--json", "--dry-run", "--encoding", "latin1"]);
    assert_eq!((code, &*told), (0, ""));
    let said = parse(&said);
    assert_eq!((&said["records"], &said["detected"]["encoding"]), (&1.into(), &"windows-1252".into()));
    assert!(!scratch.0.path().join("data").exists());
}

#[test]
fn one_line_around_an_array_stays_one_record_with_advice() {
    let (scratch, line) = (Scratch::new(), "{\"data\": [{\"id\": 1}, {\"id\": 2}]}\n");
    let (code, _, told) = scratch.import("a.json", line, &[]);
    assert!(code == 0 && told.contains("--records data"), "{told}");
    assert_eq!(scratch.values(), line);
}

#[test]
fn own_objects_with_key_value_and_time_are_not_taken_for_an_export() {
    let (scratch, line) = (Scratch::new(), "{\"offset\":1,\"time\":\"2024-03-04\",\"key\":\"a\",\"value\":\"b\"}\n");
    assert_eq!(scratch.import("a.txt", line, &[]).0, 0);
    assert_eq!(scratch.values(), line);
}

#[test]
fn unreadable_file_creates_nothing() {
    let late = format!("{}{{\"id\":NaN}}\n", "{\"id\":1}\n".repeat(5000));
    let large = format!("id,text\n1,a\n2,{}\n", "x".repeat(1 << 20));
    for (name, content, options, exit, reason) in [
        ("a.jsonl", &*late, &[][..], 1, "line 5001: invalid JSON"),
        ("a.json", "[{\"id\":1},{\"id\":2}", &[], 1, "truncated"),
        ("a.json", "{\n\"data\": [{}, {}]\n}", &[], 1, "--records data"),
        ("a.jsonl", "{\"id\":1}\n{\"id\":2,\"id\":3}", &["--key", "id"], 1, "line 2: field \"id\" is ambiguous"),
        ("a.csv", &large, &[], 1, "line 3: the record needs"),
        ("a.csv", "id,name\n1,a\n\"2,b\n3,c\n", &[], 1, "quote"),
        ("a.csv", "id,at\n1,2013-06-01\n2,June\n", &["--time", "at"], 1, "line 3: at: \"June\""),
        ("a.csv", "id,at\n1,03/04/2024\n", &["--time", "at"], 1, "ambiguous"),
        ("a.csv", "id,name\n1,a\n", &["--key", "nmae"], 2, "nmae"),
        ("a.csv", "id,name\n1,a\n", &["--format", "json"], 1, "line 1: invalid JSON: expected value at column 1"),
        ("a.csv", "id,name\n1,a\n", &["--skip-records", "2"], 2, "only 1 records"),
    ] {
        let scratch = Scratch::new();
        let (code, _, told) = scratch.import(name, content, options);
        assert!(code == exit && told.contains(reason), "{reason}: {code}: {told}");
        assert!(!scratch.0.path().join("data").exists(), "{reason}");
    }
}

#[test]
fn topic_settings_are_checked_before_anything_is_stored() {
    let scratch = Scratch::new();
    let rows =
        format!("id,at,text\n{},2200-01-01T00:00Z,{}\n", "1,2013-01-01T00:00Z,a\n".repeat(2001), "x".repeat(5000));
    let file = scratch.file("a.csv", rows);
    on_both(|headwater| {
        for (topic, setting, reason) in [
            ("keys", "cleanup.policy=compact", "line 2003: the record has no key"),
            ("size", "max.message.bytes=4096", "line 2003: the record needs"),
            ("time", "message.timestamp.after.max.ms=1000", "line 2003: the timestamp"),
        ] {
            assert_eq!(headwater(&["topics", "create", topic, "--set", setting]).0, 0);
            let (code, _, told) = headwater(&["import", topic, &file, "--key", "id"]);
            assert!(code == 1 && told.contains(reason), "{reason}: {told}");
            assert_eq!(headwater(&["consume", topic]).1, "");
        }
        assert_eq!(headwater(&["topics", "create", "week", "--set", "retention.ms=604800000"]).0, 0);
        let (code, said, _) = headwater(&["import", "week", &file, "--json", "--dry-run"]);
        assert!(code == 0 && said.contains("past the topic's retention"), "{said}");
        assert_eq!(parse(&said)["expired"], 2001);
        let counts_from_arrival = || headwater(&["topics", "describe", "week"]).1.contains("retention.from.append");
        assert!(!counts_from_arrival());
        assert_eq!(headwater(&["import", "week", &file]).0, 0);
        assert!(counts_from_arrival());

        let by_timestamps = ["--set", "retention.ms=604800000", "--set", "retention.from.append=false"];
        assert_eq!(headwater(&[&["topics", "create", "strict"], &by_timestamps[..]].concat()).0, 0);
        let (code, _, told) = headwater(&["import", "strict", &file]);
        assert!(code == 1 && told.contains("past the topic's retention") && told.contains("--time now"), "{told}");
        assert_eq!(headwater(&["consume", "strict"]).1, "");
    });
}

#[test]
fn later_value_settles_the_order_of_day_and_month() {
    for (name, content) in [
        ("a.csv", "id,at\n1,03/04/2024 10:00\n2,13/04/2024 10:00\n"),
        ("a.jsonl", "{\"at\":\"03/04/2024 10:00\"}\n{\"at\":\"13/04/2024 10:00\"}\n"),
    ] {
        let scratch = Scratch::new();
        let (code, _, told) = scratch.import(name, content, &["--time", "at", "--time-zone", "-02:00"]);
        assert!(code == 0 && told.contains("day first"), "{told}");
        assert_eq!(scratch.fields("time"), ["2024-04-03T12:00:00Z", "2024-04-13T12:00:00Z"]);
    }
}

#[test]
fn exported_records_return_to_their_partitions() {
    let scratch = Scratch::new();
    let line =
        |at| format!(r#"{{"topic":"a","partition":{at},"offset":0,"time":"2024-03-04","key":null,"value":"v"}}"#);
    assert_eq!(scratch.import("a.json", format!("[{},{}]", line(2), line(0)), &[]).0, 0);
    let mut partitions = scratch.fields("partition");
    partitions.sort_by_key(Value::as_u64);
    assert_eq!(partitions, [0, 2]);
}

#[test]
fn json_pipe_says_how_far_it_got_and_resumes() {
    let scratch = Scratch::new();
    let (code, _, told) = scratch.pipe("{\"id\":1,\"n\":1.50}\n{\"id\":2,}\n", &[]);
    assert!(code == 1 && told.contains("1 records before that") && told.contains("--skip-records 1"), "{told}");
    assert_eq!(scratch.pipe(TWO_RECORDS, &["--skip-records", "1"]).0, 0);
    assert_eq!(scratch.values(), TWO_RECORDS);
}

#[test]
fn table_from_a_pipe_is_checked_first() {
    let scratch = Scratch::new();
    let (code, _, told) = scratch.pipe("id,n\n1,1.50\n2,\"2\n", &[]);
    assert!(code == 1 && told.contains("temporary file") && told.contains("nothing was imported"), "{told}");
    assert_eq!(scratch.pipe("id,n\n1,1.50\n2,2\n", &[]).0, 0);
    assert_eq!(scratch.values(), TWO_RECORDS);
}

#[test]
fn record_from_an_open_pipe_is_stored_without_waiting_for_more() {
    let broker = Broker::in_memory().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut consumer = broker.topic("t").create().unwrap().consumer(Start::Earliest).build().unwrap();
    let mut import = program(&["import", "t", "-", "--broker", &port.addr().to_string()]);
    let mut import = import.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let mut input = import.stdin.take().unwrap();
    input.write_all(b"{\"id\":1}\n").unwrap();
    let has_arrived = consumer.poll(Duration::from_secs(60)).unwrap().is_some();
    drop(input);
    assert!(import.wait().unwrap().success() && has_arrived);
}

/// The broker holds the import back at its first request, after the file has been opened.
#[test]
fn file_that_changes_during_the_import_is_refused() {
    let scratch = Scratch::new();
    let (file, listener) = (scratch.file("a.jsonl", TWO_RECORDS), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let broker = Broker::in_memory().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut import = program(&["import", "t", &file, "--broker", &listener.local_addr().unwrap().to_string()]);
    let import = import.stderr(Stdio::piped()).spawn().unwrap();
    let (accepted, connection) = std::sync::mpsc::channel();
    std::thread::spawn(move || accepted.send(listener.accept().unwrap().0));
    let client = connection.recv_timeout(Duration::from_secs(60)).expect("the import connects");
    scratch.file("a.jsonl", "{}\n");
    let server = std::net::TcpStream::connect(port.addr()).unwrap();
    for (mut from, mut to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
    }
    let (code, _, told) = decode_output(&import.wait_with_output().unwrap());
    assert!(code == 1 && told.contains("the file changed"), "{code}: {told}");
    assert!(broker.topic("t").open().is_err());
}

#[test]
fn exported_array_keeps_the_spaces_in_values() {
    let (source, copy, values) = (Scratch::new(), Scratch::new(), "{\"a\": [1, 2]}\n{\"a\": 3}\n");
    source.import("a.jsonl", values, &[]);
    copy.import("a.json", source.run(&["export", "t", "--format", "json-array"]).1, &[]);
    assert_eq!(copy.values(), values);
}

#[test]
fn import_says_when_exported_partitions_are_not_kept() {
    let line = r#"{"topic":"t","partition":2,"offset":0,"time":"2024-03-04T00:00:00Z","key":null,"value":"a"}"#;
    for (partitions, is_kept) in [("3", true), ("4", false)] {
        let (code, _, notes) = Scratch::new().import("a.jsonl", line, &["--partitions", partitions]);
        assert_eq!((code, notes.contains("did not keep their exported partitions")), (0, !is_kept), "{notes}");
    }
}

#[test]
fn export_is_restored_with_new_times_or_kept_whole_with_a_warning() {
    for name in ["out.jsonl", "out.csv"] {
        let (source, now, keyed) = (Scratch::new(), Scratch::new(), Scratch::new());
        source.import("a.csv", "id,at\n1,2020-01-01T00:00:00Z\n", &["--key", "id"]);
        let file = source.path(name);
        assert_eq!(source.run(&["export", "t", &file, "--metadata"]).0, 0);
        assert!(now.run(&["import", "t", &file, "--time", "now"]).1.contains("the current time"));
        assert_eq!((now.values(), now.fields("key")), (source.values(), source.fields("key")));
        assert_ne!(now.fields("time"), source.fields("time"));
        let (code, _, told) = keyed.run(&["import", "t", &file, "--key", if name == "out.csv" { "id" } else { "key" }]);
        assert!(code == 0 && told.contains("the input is an export"), "{told}");
    }
}

#[test]
fn logs_are_referred_to_produce() {
    for content in
        ["started\nstopped\n", "2024-03-04 10:00:00,123 INFO a\n2024-03-04 10:00:01,123 INFO b\n", "[main] a\n"]
    {
        let told = Scratch::new().import("a.log", content, &[]).2;
        assert!(told.contains("headwater produce t -l FILE"), "{told}");
    }
}

#[test]
fn column_names_are_shown() {
    let told = Scratch::new().import("a.csv", "alice,Berlin\nbob,Paris\n", &[]).2;
    assert!(told.contains(r#"2 columns named "alice", "Berlin""#), "{told}");
}

#[test]
fn tsv_is_not_split_at_commas() {
    let scratch = Scratch::new();
    assert!(scratch.import("a.tsv", "last, first\nDoe, Jo\n", &[]).2.contains("has no tabs"));
    assert_eq!(scratch.values(), "{\"last, first\":\"Doe, Jo\"}\n");
}

/// Writes the topic `t` with a file sink, and imports the topic's directory. Returns the records before and after.
fn restore(records: &[Record<'_>], configure: impl Fn(FileSink) -> FileSink) -> [Vec<Value>; 2] {
    let [original, copy] = [Scratch::new(), Scratch::new()];
    let broker = Broker::open(original.path("data")).expect("a broker");
    broker
        .topic("t")
        .partitions(2)
        .create()
        .expect("a topic")
        .producer()
        .expect("a producer")
        .send_batch(records)
        .expect("sent");
    let sink =
        broker.sink("out", Start::Earliest, configure(FileSink::directory(copy.path("lake")).max_file_bytes(300)));
    sink.topics(["t"]).start().expect("started").wait_until_caught_up(Duration::from_secs(60)).expect("caught up");
    broker.close(Duration::from_secs(60)).expect("closed");
    let (code, _, told) = copy.run(&["import", "t", &copy.path("lake/t")]);
    let mut files = std::fs::read_dir(copy.path("lake/t")).expect("listed").flatten().map(|entry| entry.path());
    let is_parquet = files.any(|path| path.extension().is_some_and(|it| it == "parquet"));
    assert!(code == 0 && told.contains(if is_parquet { "detected parquet" } else { "detected jsonl" }), "{told}");
    [original, copy].map(|scratch| {
        let mut all = Vec::from_iter(scratch.run(&["consume", "t", "--json"]).1.lines().map(parse));
        all.sort_by_key(|record| record["partition"].as_u64());
        all
    })
}

#[test]
fn files_of_a_sink_are_restored() {
    let objects = [
        r#"{"id":1,"tags":["a",{"b":null}],"mixed":"[1]","none":null,"price":19.9,"big":18446744073709551615,"ID":2}"#,
        r#"{"id":2,"mixed":[1],"price":3,"amount":99999999999999.99}"#,
        "{}",
    ];
    let mut records =
        Vec::from_iter(objects.iter().cycle().take(9).map(|value| Record::new(value).key("42").partition(0)));
    records.push(
        Record::tombstone(b"\xff").header("a", b"\xfe").header("a", "b").timestamp(Timestamp(i64::MAX)).partition(1),
    );
    let any =
        [&records[..], &[Record::new(b"\x00\xff").partition(1), Record::new("1.50").key("{}").partition(1)]].concat();
    let envelope = |sink: FileSink| sink.format(FileFormat::JsonLines(JsonFormat::Envelope));
    let late = [2, 1, 2, 1].map(|day| Record::new("1").partition(0).timestamp(Timestamp(day * 86_400_000)));
    let mut results = vec![
        restore(&late, |sink| envelope(sink).date_folders(DateFolders::Day)),
        restore(&any, envelope),
        restore(&any, |sink| envelope(sink).compression(FileCompression::Zstd)),
        restore(&records, |sink| envelope(sink).date_folders(DateFolders::Day)),
    ];
    #[cfg(feature = "parquet")]
    {
        let events = [
            r#"{"op":"u","before":{"id":1},"after":{"id":2,"n":null}}"#,
            r#"{"op":"d","before":{"id":2},"after":null}"#,
        ];
        let typed =
            [Record::new(r#"{"amount":"-0.05","at":"2024-02-29T12:00:00Z","day":"1969-12-31","other":1}"#)
                .partition(1)];
        let declare =
            |sink: FileSink| sink.column("amount", "decimal(9,2)").column("at", "timestamp").column("day", "date");
        results.extend([
            restore(&any, |sink| sink.format(FileFormat::ParquetRaw)),
            restore(&records, |sink| sink.format(FileFormat::Parquet)),
            restore(&events.map(|it| Record::new(it).partition(1)), |sink| sink.format(FileFormat::ParquetChanges)),
            restore(&typed, |sink| declare(sink.format(FileFormat::Parquet))),
        ]);
    }
    for [original, copy] in results.drain(..) {
        assert!(!original.is_empty());
        assert_eq!(original, copy);
    }
}

#[test]
fn zip_headers_may_differ_in_their_times() {
    let mut zip = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
    zip.start_file("a.jsonl", zip::write::SimpleFileOptions::default()).unwrap();
    zip.write_all(TWO_RECORDS.as_bytes()).unwrap();
    let (mut bytes, scratch) = (zip.finish().unwrap().into_inner(), Scratch::new());
    bytes[10] ^= 1;
    assert_eq!((scratch.import("a.zip", bytes, &[]).0, scratch.values()), (0, TWO_RECORDS.into()));
}

/// Returns a workbook with the column `zip`, whose `cells` have the number format `format` if their style is 1.
fn workbook(format: &str, cells: &[&str]) -> Vec<u8> {
    const TYPES: &str = "http://schemas.openxmlformats.org/officeDocument/2006/relationships";
    let links = |kind: &str, target: &str| {
        format!(r#"<Relationships><Relationship Id="a" Type="{TYPES}/{kind}" Target="{target}"/></Relationships>"#)
    };
    let rows = [&[r#"<c t="inlineStr"><is><t>zip</t></is></c>"#], cells].concat().join("</row><row>");
    let formats = format!(r#"<numFmts><numFmt numFmtId="164" formatCode="{format}"/></numFmts>"#);
    let styles = r#"<cellXfs><xf numFmtId="0"/><xf numFmtId="164" applyNumberFormat="1"/></cellXfs>"#;
    let mut zip = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
    for (name, text) in [
        ("_rels/.rels", links("officeDocument", "xl/workbook.xml")),
        ("xl/_rels/workbook.xml.rels", links("worksheet", "worksheets/a.xml")),
        (
            "xl/workbook.xml",
            format!(r#"<workbook xmlns:r="{TYPES}"><sheets><sheet name="a" r:id="a"/></sheets></workbook>"#),
        ),
        ("xl/styles.xml", format!("<styleSheet>{formats}{styles}</styleSheet>")),
        ("xl/worksheets/a.xml", format!("<worksheet><sheetData><row>{rows}</row></sheetData></worksheet>")),
    ] {
        zip.start_file(name, zip::write::SimpleFileOptions::default()).expect("the name is new");
        zip.write_all(text.as_bytes()).expect("a vector takes every write");
    }
    zip.finish().expect("a vector takes every write").into_inner()
}

#[test]
fn number_that_a_workbook_shows_with_leading_zeros_keeps_them() {
    let cells = [r#"<c s="1"><v>2134</v></c>"#, r#"<c s="1"><f>1+1</f><v>90210</v></c>"#];
    for (format, options, first) in [
        ("00000", &[][..], r#""02134""#),
        (r"[$-409]000\-000;@", &[], r#""002134""#),
        ("00000", &["--type", "zip=number"], "2134"),
        ("&quot;0&quot;#", &[], r#""02134""#),
        (r"\000000", &[], r#""002134""#),
        ("0000", &[], "2134"),
        ("#,##0.00000", &[], "2134"),
        ("0&quot;00000&quot;", &[], "2134"),
    ] {
        let scratch = Scratch::new();
        let (code, said, told) = scratch.import("a.xlsx", workbook(format, &cells), options);
        assert_eq!(code, 0, "{told}");
        assert!(scratch.values().starts_with(&format!("{{\"zip\":{first}}}")), "{format}: {}", scratch.values());
        assert_eq!((said + &told).contains("has a leading zero"), first != "2134", "{format}: {told}");
    }
    let (code, _, told) = Scratch::new().import("a.xlsx", workbook("00000", &[cells[0], "<c><f>1+1</f></c>"]), &[]);
    assert!(code != 0 && told.contains("no stored result"), "{told}");
}

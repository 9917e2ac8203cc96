//! `export`, and the output formats that it shares with `consume`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use headwater::{Broker, OwnedRecord, PartitionId, Start, Timestamp};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use serde_json::Value;
use tempfile::TempDir;

use crate::support::{directory, run};

type Records = Vec<(PartitionId, OwnedRecord)>;

/// A data directory with the topic `t`, next to the exported files.
struct Fixture(TempDir);

impl Fixture {
    fn new(records: &[(PartitionId, OwnedRecord)]) -> Self {
        let fixture = Self(directory());
        let broker = Broker::open(fixture.path("data")).expect("open the broker");
        let partitions = records.iter().map(|(partition, _)| partition + 1).max().unwrap_or(1);
        let topic = broker.topic("t").partitions(partitions).create().expect("create the topic");
        let mut producer = topic.producer().expect("create a producer");
        for (partition, record) in records {
            producer.produce(record.as_record().partition(*partition)).expect("send a record");
        }
        fixture
    }

    fn with_values(values: &[&str]) -> Self {
        Self::new(&values.iter().map(|value| (0, record(None, Some(value)))).collect::<Records>())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn run(&self, arguments: &[&str]) -> (i32, String, String) {
        run(&[arguments, &["--dir", text(&self.path("data"))]].concat())
    }

    /// Exports `t`, and returns the exit code and stderr.
    fn export(&self, name: &str, options: &[&str]) -> (i32, String) {
        let (code, _, stderr) = self.run(&[&["export", "--topic", "t", text(&self.path(name))], options].concat());
        (code, stderr)
    }

    fn exported(&self, name: &str, options: &[&str]) -> Vec<u8> {
        let (code, stderr) = self.export(name, options);
        assert_eq!(code, 0, "{name}: {stderr}");
        fs::read(self.path(name)).expect("read the exported file")
    }

    fn exported_text(&self, name: &str, options: &[&str]) -> String {
        String::from_utf8(self.exported(name, options)).expect("the file is UTF-8")
    }

    /// Exports `t`, imports the file into a topic of the same name as the file, and returns that topic's records.
    fn round_trip(&self, name: &str, options: &[&str]) -> Records {
        self.exported(name, options);
        let (code, _, stderr) = self.run(&["import", "--topic", name, text(&self.path(name))]);
        assert_eq!(code, 0, "{name}: {stderr}");
        let broker = Broker::open(self.path("data")).expect("open the broker");
        let topic = broker.topic(name).open().expect("open the topic");
        let mut consumer = topic.consumer(Start::Earliest).build().expect("create a consumer");
        let mut records = Records::new();
        while let Some(batch) = consumer.poll(Duration::ZERO).expect("poll") {
            records.extend(batch.iter().map(|record| {
                let headers = record.headers().map(|header| (header.name.into(), header.value.map(Vec::from)));
                let owned = OwnedRecord {
                    key: record.key().map(Vec::from),
                    value: (!record.is_tombstone()).then(|| record.value().into()),
                    headers: headers.collect(),
                    timestamp: record.timestamp(),
                };
                (record.partition(), owned)
            }));
        }
        records.sort_by_key(|(partition, _)| *partition);
        records
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("the path is UTF-8")
}

fn record(key: Option<&str>, value: Option<&str>) -> OwnedRecord {
    let timestamp = Timestamp(4_102_444_800_000);
    OwnedRecord { key: key.map(Vec::from), value: value.map(Vec::from), headers: Vec::new(), timestamp }
}

#[test]
fn file_name_selects_format_and_compression() {
    let fixture = Fixture::with_values(&[r#"{"a":1,"b":"x"}"#]);
    let starts: [(&str, &[u8]); 11] = [
        ("out.CSV", b"a,b\n1,x\n"),
        ("out.Tsv", b"a\tb\n1\tx\n"),
        ("out.XLSX", b"PK\x03\x04"),
        ("out.csv.GZ", b"\x1f\x8b"),
        ("out.jsonl.zst", b"\x28\xb5\x2f\xfd"),
        ("out.tsv.xz", b"\xfd7zXZ\0"),
        ("out.ndjson", br#"{"topic":"t""#),
        ("out.json", br#"{"topic":"t""#),
        ("out.txt", br#"{"topic":"t""#),
        ("out.2024-01-01", br#"{"topic":"t""#),
        ("csv", br#"{"topic":"t""#),
    ];
    for (name, start) in starts {
        assert!(fixture.exported(name, &[]).starts_with(start), "{name}");
    }
    let array: Value = serde_json::from_slice(&fixture.exported("array.json", &["--format", "json-array"])).unwrap();
    assert_eq!(array[0]["value"]["b"], "x");
    for name in ["out.parquet", "out.XLS", "out.xml.gz", "out.csv.bz2"] {
        let (code, stderr) = fixture.export(name, &[]);
        assert!(code == 2 && stderr.contains(".jsonl") && !fixture.path(name).exists(), "{name}: {stderr}");
    }
    assert_eq!(fixture.exported_text("out.xml", &["--format", "value"]), "{\"a\":1,\"b\":\"x\"}\n");
}

#[test]
fn formulas_stay_text_unless_raw() {
    let fixture = Fixture::with_values(&[r#"{"=a":"=1+1","b":"+1+1","c":"-x","d":"@x","e":"\tx","f":-5,"g":"-5"}"#]);
    let guarded = "\"'=a\",b,c,d,e,f,g\n\"'=1+1\",\"'+1+1\",\"'-x\",\"'@x\",\"'\tx\",-5,\"-5\"\n";
    assert_eq!(fixture.exported_text("out.csv", &[]), guarded);
    assert_eq!(fixture.run(&["consume", "t", "--format", "csv"]).1, guarded);
    assert!(!fixture.exported_text("out.csv", &["--raw"]).contains('\''));
    assert!(!fixture.run(&["consume", "t", "--format", "csv", "--raw"]).1.contains('\''));
}

#[test]
fn table_has_the_fields_of_all_records_and_reports_its_losses() {
    let fixture = Fixture::with_values(&[r#"{"a":1,"b":""}"#, r#"{"c":[1],"a":2}"#]);
    assert_eq!(fixture.exported_text("out.csv", &[]), "a,b,c\n1,\"\",\n2,,\"[1]\"\n");
    assert_eq!(fixture.exported_text("out.csv", &["--null", "NA"]), "a,b,c\n1,\"\",NA\n2,NA,\"[1]\"\n");
    let (_, stderr) = fixture.export("out.csv", &[]);
    for expected in ["timestamps", "absent fields", "column \"c\"", "--metadata"] {
        assert!(stderr.contains(expected), "{expected}: {stderr}");
    }
    let (code, _, stderr) = fixture.run(&["consume", "t", "--format", "csv"]);
    assert!(code == 1 && stderr.contains("--metadata"), "{stderr}");
    let (code, stdout, _) = fixture.run(&["consume", "t", "--format", "csv", "--metadata"]);
    assert_eq!((code, stdout.lines().count()), (0, 3), "{stdout}");
}

#[test]
fn tombstones_and_other_values_survive_in_a_table() {
    let values = [Some(r#"{"a":1}"#), None, Some("text"), Some(""), Some("{}"), Some(r#"{"a":1,"a":2}"#)];
    let records: Records = values.into_iter().map(|value| (0, record(Some("k"), value))).collect();
    let fixture = Fixture::new(&records);
    for name in ["out.csv", "out.xlsx"] {
        assert_eq!(fixture.round_trip(name, &[]), records, "{name}");
    }
}

#[test]
fn failed_export_keeps_the_existing_file() {
    let fixture = Fixture::with_values(&[r#"{"a":"x"}"#, &format!(r#"{{"a":"{}"}}"#, "x".repeat(32_768))]);
    fs::write(fixture.path("out.xlsx"), "old").unwrap();
    let (code, stderr) = fixture.export("out.xlsx", &[]);
    assert!(code == 1 && stderr.contains("offset 1") && stderr.contains("32767"), "{stderr}");
    assert_eq!(fs::read(fixture.path("out.xlsx")).unwrap(), b"old");
    assert_eq!(fs::read_dir(fixture.path("")).unwrap().count(), 2, "a temporary file was left behind");
}

#[cfg(unix)]
#[test]
fn export_follows_symlinks_and_keeps_permissions() {
    use std::os::unix::fs::{PermissionsExt, symlink};

    let fixture = Fixture::with_values(&[r#"{"a":1}"#]);
    fs::write(fixture.path("real"), "old").unwrap();
    fs::set_permissions(fixture.path("real"), fs::Permissions::from_mode(0o640)).unwrap();
    symlink("real", fixture.path("link.csv")).unwrap();
    fixture.exported("link.csv", &[]);
    assert_eq!(fs::read(fixture.path("real")).unwrap(), b"a\n1\n");
    assert_eq!(fs::metadata(fixture.path("real")).unwrap().permissions().mode() & 0o777, 0o640);
    assert!(fixture.run(&["export", "--topic", "t", "--format", "csv", "/dev/stdout"]).1.starts_with("a\n1\n"));
}

/// The expected output of kcat's tokens is what kcat prints for these records.
#[test]
fn format_strings_and_delimiters_follow_kcat_and_rpk() {
    let headers = vec![("h".into(), Some("1".into())), ("n".into(), None)];
    let first = OwnedRecord { headers, ..record(Some("k"), Some("ab")) };
    let fixture = Fixture::new(&[(0, first), (0, record(Some("gone"), None)), (0, record(None, Some("")))]);
    let cases: [(&[&str], &str); 5] = [
        (&["--format", r"%t %p %o %k %s|%K %S %h\n"], "t 0 0 k ab|1 2 h=1,n=NULL\nt 0 1 gone |4 -1 \nt 0 2  |-1 0 \n"),
        (&["--format", r"%T\t100%%\x21%R", "-n", "1"], "4102444800000\t100%!\0\0\0\x02"),
        (&["--format", "%i %v{hex} %H %h{[%k=%v]}", "-n", "1"], "1 6162 2 [h=1][n=]"),
        (&["-K:", "-Z"], "k:ab\ngone:NULL\nNULL:\n"),
        (&["-K", r"\t", "-D", ";"], "k\tab;gone\t;\t;"),
    ];
    for (options, expected) in cases {
        let (_, stdout, stderr) = fixture.run(&[&["consume", "t"], options].concat());
        assert_eq!(stdout, expected, "{options:?}: {stderr}");
    }
    for wrong in ["%q", "%", "%h{%k", "%v{unpack[b]}", r"%s\xZ"] {
        assert_eq!(fixture.run(&["consume", "t", "--format", wrong]).0, 2, "{wrong}");
    }
}

/// Generates `count` values from a fixed seed, or from `HEADWATER_SEED`.
fn generate<S: Strategy>(strategy: S, count: usize) -> Vec<S::Value> {
    let seed: u64 = std::env::var("HEADWATER_SEED").map_or(1, |seed| seed.parse().expect("the seed is a number"));
    #[expect(clippy::print_stderr, reason = "a failure must be reproducible")]
    {
        eprintln!("HEADWATER_SEED={seed}");
    }
    let random = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
    let mut runner = TestRunner::new_with_rng(Config::default(), random);
    (0..count).map(|_| strategy.new_tree(&mut runner).expect("generate a value").current()).collect()
}

fn tricky_text() -> impl Strategy<Value = String> {
    let pieces = vec![
        "",
        "123",
        "02134",
        "12E3",
        "-5",
        "1,5",
        "1.50",
        "true",
        "FALSE",
        "NA",
        "null",
        "-",
        " ",
        "\u{a0}",
        "'",
        "=1+1",
        "+",
        "@",
        "\"",
        ",",
        ";",
        "\t",
        "\n",
        "\r",
        "\r\n",
        "\u{1}",
        "#",
        "Total",
        "é",
        "😀",
        "_x000D_",
        "<&>",
        "\\",
        "2024-03-04",
        "{}",
        "$5",
        "x",
    ];
    prop::collection::vec(select(pieces), 1..3).prop_map(|pieces| pieces.concat())
}

fn json_string() -> impl Strategy<Value = String> {
    tricky_text().prop_map(|text| Value::from(text).to_string())
}

fn json_literal(choices: &[&'static str]) -> impl Strategy<Value = String> + use<> {
    select(choices.to_vec()).prop_map(String::from)
}

fn any_record() -> impl Strategy<Value = (PartitionId, OwnedRecord)> {
    let bytes = || {
        let text = tricky_text().prop_map(String::into_bytes);
        prop::option::of(prop_oneof![text, prop::collection::vec(any::<u8>(), 0..8)])
    };
    let literals =
        ["null", "true", "-7", "0.25", "123456789012345678901234", "0.30000000000000004", "[1,{\"a\":\"\"}]"];
    let field = prop::option::of(prop_oneof![json_string(), json_literal(&literals)]);
    let object = prop::collection::vec(field, 4).prop_map(|values| {
        let fields = ["a", "=b", "_key", "c d"].iter().zip(values);
        let fields: Vec<_> = fields.filter_map(|(name, value)| Some(format!("\"{name}\":{}", value?))).collect();
        Some(format!("{{{}}}", fields.join(",")).into_bytes())
    });
    let headers = prop::collection::vec((tricky_text(), bytes()), 0..3);
    let parts = (0..3 as PartitionId, bytes(), prop_oneof![3 => object, 1 => bytes()], headers, 0..1_i64 << 48);
    parts.prop_map(|(partition, key, value, headers, time)| {
        (partition, OwnedRecord { key, value, headers, timestamp: Timestamp(time) })
    })
}

fn assert_same<T: PartialEq + std::fmt::Debug>(actual: &[T], expected: &[T], name: &str) {
    actual.iter().zip(expected).for_each(|(actual, expected)| assert_eq!(actual, expected, "{name}"));
    assert_eq!(actual.len(), expected.len(), "{name}");
}

#[test]
fn random_records_round_trip_through_json_and_through_tables_with_metadata() {
    // The first record of each partition fixes the order of the columns, which is the order of restored fields.
    let first = record(None, Some(r#"{"a":1,"=b":2,"_key":3,"c d":4}"#));
    let mut records: Records = (0..3).map(|partition| (partition, first.clone())).collect();
    records.extend(generate(any_record(), 400));
    records.sort_by_key(|(partition, _)| *partition);
    let fixture = Fixture::new(&records);
    let files: [(&str, &[&str]); 6] = [
        ("out.jsonl.zst", &[]),
        ("out.json", &["--format", "json-array"]),
        ("out.csv", &["--metadata"]),
        ("out.csv.xz", &["--metadata"]),
        ("out.tsv.gz", &["--metadata"]),
        ("out.xlsx", &["--metadata"]),
    ];
    for (name, options) in files {
        assert_same(&fixture.round_trip(name, options), &records, name);
    }
}

#[test]
fn random_values_round_trip_through_plain_tables() {
    let row = (
        json_string(),
        json_literal(&[r#""123""#, r#""-5""#, "null"]),
        json_literal(&[r#""true""#, r#""false""#]),
        json_literal(&[r#""1,5""#, r#""1,234""#]),
        json_literal(&["0", "-7", "0.25", "1.234", "0.30000000000000004", "999999999999999", "null"]),
        json_literal(&["true", "false", "null"]),
    );
    let values: Vec<String> = generate(row, 400)
        .into_iter()
        .map(|(a, b, c, comma, d, e)| {
            format!(r#"{{"text":{a},"digits":{b},"word":{c},"comma":{comma},"-number":{d},"flag":{e}}}"#)
        })
        .collect();
    let fixture = Fixture::with_values(&values.iter().map(String::as_str).collect::<Vec<_>>());
    for name in ["out.csv", "out.tsv", "out.xlsx"] {
        let imported = fixture.round_trip(name, &[]).into_iter().map(|(_, record)| record.value.unwrap());
        assert_same(&imported.map(|value| String::from_utf8(value).unwrap()).collect::<Vec<_>>(), &values, name);
    }
}

#[test]
fn csv_takes_a_delimiter_and_a_byte_order_mark() {
    let fixture = Fixture::with_values(&[r#"{"a":"x;y","b":1.5}"#]);
    assert_eq!(fixture.export("out.csv", &["--delimiter", ";", "--bom"]).0, 0);
    assert_eq!(fs::read_to_string(fixture.path("out.csv")).unwrap(), "\u{feff}a;b\n\"x;y\";1.5\n");
    assert_eq!(fixture.export("out.jsonl", &["--bom"]).0, 2);
}

#[test]
fn unknown_extension_gets_a_note() {
    assert!(Fixture::with_values(&["1"]).export("out.txt", &[]).1.contains("JSON Lines"));
}

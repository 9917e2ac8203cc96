//! Tests of the `headwater` commands, run as a child process with `--dir` and with `--broker`.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use headwater::{Broker, Record};

use crate::cli_support::on_both;
pub(crate) use crate::cli_support::{decode_output, program, run};
use crate::support::{directory, wait_until};
use crate::transactions::TransactionalProducer;

/// Writes the first 2,000 flights to a CSV file in `dir`, and returns its path and contents.
fn flights(dir: &Path) -> (String, String) {
    let all = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/flights.csv"))
        .expect("read flights.csv");
    let some: String = all.split_inclusive('\n').take(2001).collect();
    let path = dir.join("flights.csv");
    std::fs::write(&path, &some).expect("write the CSV file");
    (path.to_str().expect("the path is UTF-8").into(), some)
}

#[test]
fn import_consume_by_date_and_export_round_trip() {
    let dir = directory();
    let (file, text) = flights(dir.path());
    let before = text.lines().skip(1).take_while(|line| line.rsplit(',').next() < Some("2013-01-02T00")).count();
    on_both(|headwater| {
        let (code, words, _) = headwater(&["import", "--topic", "flights", "--key", "carrier", "--null", "NA", &file]);
        assert!(code == 0 && words.starts_with("2000 records imported to flights"), "{code}: {words}");
        assert!(words.ends_with("timestamps from time_hour\n"), "{words}");

        let first = r#"{"topic":"flights","partition":0,"offset":0,"time":"2013-01-01T10:00:00Z","key":"UA","value":{"year":2013,"month":1,"day":1,"dep_time":517,"sched_dep_time":515,"dep_delay":2,"arr_time":830,"sched_arr_time":819,"arr_delay":11,"carrier":"UA","flight":1545,"tailnum":"N14228","origin":"EWR","dest":"IAH","air_time":227,"distance":1400,"hour":5,"minute":15,"time_hour":"2013-01-01T10:00:00Z"}}"#;
        let (_, lines, _) = headwater(&["consume", "flights", "--until", "1", "--format", "json"]);
        assert_eq!(lines, format!("{first}\n"));
        let (_, lines, _) = headwater(&["consume", "flights", "--from", "2013-01-02", "--json", "-n", "1"]);
        assert!(lines.contains(&format!("\"offset\":{before},")), "{before}: {lines}");

        let (csv, json) = (dir.path().join("out.csv"), dir.path().join("out.jsonl"));
        let [csv, json] = [&csv, &json].map(|path| path.to_str().unwrap());
        assert_eq!(headwater(&["export", "--topic", "flights", "--null", "NA", csv]).0, 0);
        assert!(std::fs::read_to_string(csv).unwrap() == text, "the exported CSV differs from the imported file");
        assert_eq!(headwater(&["export", "--topic", "flights", json]).0, 0);
        assert_eq!(headwater(&["import", "--topic", "again", json]).0, 0);
        let read = |topic| headwater(&["consume", topic, "--json"]).1.replace(topic, "?");
        assert!(read("again") == read("flights"), "the reimported records differ from the originals");
    });
}

#[test]
fn record_with_one_empty_field_round_trips_through_csv() {
    let dir = directory();
    let (json, csv) = (dir.path().join("in.json"), dir.path().join("out.csv"));
    std::fs::write(&json, "{\"a\":1}\n{\"a\":null}\n{\"a\":\"x, \\\"y\\\"\"}\n").expect("write the JSON file");
    let [json, csv] = [&json, &csv].map(|path| path.to_str().unwrap());
    on_both(|headwater| {
        assert_eq!(headwater(&["import", "--topic", "t", json]).0, 0);
        assert_eq!(headwater(&["export", "--topic", "t", csv]).0, 0);
        assert_eq!(headwater(&["import", "--topic", "again", csv]).0, 0);
        let read = |topic| headwater(&["consume", topic, "--format", "value"]).1;
        assert_eq!(read("again"), read("t"));
    });
}

#[test]
fn topic_settings_behave_alike_on_directory_and_broker() {
    on_both(|headwater| {
        let run = |line: &str| headwater(&line.split(' ').collect::<Vec<_>>());
        for refused in ["--partitions 3 --set partitions=2", "--set segment.bytes=1", "--set compression.type=banana"] {
            assert_eq!(run(&format!("topics create t {refused}")).0, 2, "{refused}");
        }
        let settings =
            "--set partitions=3 --set flush.ms=-1 --set preallocate=TRUE --set segment.ms=1 --set segment.ms=9";
        assert_eq!(run(&format!("topics create t {settings}")).1, "topic t created; partitions: 3\n");
        assert_eq!(run("topics alter t --partitions 2 --set retention.ms=5").0, 2);
        assert_eq!(run("topics alter t --partitions 4 --set retention.ms=soon").0, 2);
        assert_eq!(
            run("topics alter t --partitions 3 --set min.insync.replicas=2").1,
            "topic t altered; partitions: 3\n"
        );
        let described = run("topics describe t").1;
        for line in [
            "flush.ms = 9223372036854775807",
            "preallocate = true",
            "segment.ms = 9",
            "retention.ms = -1 (default)",
            "replicas = 2",
        ] {
            assert!(described.contains(&format!("{line}\n")), "{line}: {described}");
        }
        assert!(!described.contains("segment.jitter.ms"), "{described}");
    });
}

#[test]
fn unset_returns_a_topic_setting_to_its_default() {
    on_both(|headwater| {
        let run = |line: &str| headwater(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(run("topics create t --set retention.ms=5000 --set min.insync.replicas=1").0, 0);
        for refused in ["--unset retention", "--unset partitions", "--unset retention.ms --set retention.ms=7"] {
            assert_eq!(run(&format!("topics alter t {refused}")).0, 2, "{refused}");
        }
        assert!(run("topics describe t").1.contains("min.insync.replicas = 1\n"));
        assert_eq!(run("topics alter t --unset min.insync.replicas --unset min.insync.replicas").0, 0);
        assert_eq!(run("topics alter t --unset retention.ms --set segment.ms=9").0, 0);
        let described = run("topics describe t").1;
        assert!(
            described.contains("\nretention.ms = -1 (default)\n") && described.contains("segment.ms = 9\n"),
            "{described}"
        );
        assert!(!described.contains("min.insync.replicas"), "{described}");
    });
}

#[test]
fn refused_topic_names_and_segment_sizes_state_the_rule() {
    on_both(|headwater| {
        for (arguments, rule) in [
            ("__wal", "reserved for one of the broker's own topics"),
            ("__headwater_x", "names that begin with `__headwater` are reserved"),
            ("t --set segment.bytes=100", "at least 65536"),
            ("t --set segment.bytes=2147483648", "from 65536 to 2147483647"),
        ] {
            let (code, _, errors) = headwater(&format!("topics create {arguments}").split(' ').collect::<Vec<_>>());
            assert!(code == 2 && errors.contains(rule), "{arguments}: {code}: {errors}");
        }
    });
}

#[test]
fn topics_can_be_created_altered_described_and_deleted() {
    on_both(|headwater| {
        let said = |arguments: &[&str]| headwater(arguments).1;
        let settings = ["--partitions", "2", "--set", "retention.ms=86400000"];
        let made = said(&[&["topics", "create", "orders"], &settings[..]].concat());
        assert_eq!(made, "topic orders created; partitions: 2\n");
        let altered =
            said(&["topics", "alter", "orders", "--partitions", "3", "--set", "cleanup.policy=compact", "--json"]);
        assert_eq!(altered, "{\"topic\":\"orders\",\"done\":\"altered\"}\n");
        assert_eq!(
            said(&["produce", "orders", "paid", "--key", "foobar", "--partition", "1"]),
            "orders-1 at offset 0\n"
        );
        assert_eq!(said(&["topics", "list"]), "TOPIC   PARTITIONS  OFFSETS\norders           3        1\n");
        let described = said(&["topics", "describe", "orders"]);
        assert!(
            described.contains("retention.ms = 86400000\n") && described.contains("policy = compact\n"),
            "{described}"
        );
        let partitions = "\
PARTITION  FIRST  END  LEADER  REPLICAS  ISR
        0      0    0       0         0    0
        1      0    1       0         0    0
        2      0    0       0         0    0
";
        assert!(described.ends_with(partitions), "{described}");

        // Without a terminal there is no confirmation prompt.
        assert_eq!(said(&["topics", "delete", "orders"]), "topic orders deleted\n");
        assert_eq!(said(&["topics", "list", "--json"]), "");
    });
}

#[test]
fn group_resumes_from_commit_and_can_be_reset() {
    on_both(|headwater| {
        let said = |arguments: &[&str]| headwater(arguments).1;
        said(&["topics", "create", "orders"]);
        for value in ["a", "b", "c"] {
            said(&["produce", "orders", value]);
        }
        let next = ["consume", "orders", "--group", "billing"];
        assert_eq!(said(&[&next[..], &["-n", "1"]].concat()), "a\n");
        let described = said(&["groups", "describe"]);
        let head = "GROUP    TOPIC   PARTITION  COMMITTED  END  LAG  MEMBER  OLDEST-UNREAD  LAST-POLL";
        let times = described.strip_prefix(&format!("{head}\nbilling  orders          0          1    3    2  -   "));
        let times = Vec::from_iter(times.unwrap_or_default().split_whitespace());
        assert!(matches!(times[..], [age, "-"] if age.ends_with('s')), "{described}");
        assert_eq!(said(&next), "b\nc\n");
        assert_eq!(said(&next), "");
        let reset = said(&["groups", "reset", "billing", "--to", "2", "--json"]);
        let place = r#""topic":"orders","partition":0,"committed":2,"end":3,"lag":1,"member":null"#;
        assert!(reset.starts_with(&format!("{{\"group\":\"billing\",{place},\"oldest_unread_age\":")), "{reset}");
        assert_eq!(said(&next), "c\n");
        assert_eq!(said(&["groups", "list"]), "GROUP    STATE  MEMBERS  TYPE\nbilling  empty        0  consumer\n");
        assert_eq!(said(&["groups", "delete", "billing"]), "group billing deleted\n");
        assert_eq!(said(&["groups", "list", "--json"]), "");
    });
}

#[test]
fn acls_can_be_added_listed_and_removed() {
    on_both(|headwater| {
        let said = |arguments: &[&str]| headwater(arguments).1;
        let billing = ["--allow", "billing", "--operation", "read", "--topic", "orders", "--group", "billing"];
        let head = "PERMISSION  PRINCIPAL     OPERATION  RESOURCE  NAME     HOST\n";
        let topic = "Allow       User:billing  Read       Topic     orders   *\n";
        let group = "Allow       User:billing  Read       Group     billing  *\n";
        let added = headwater(&[&["acls", "add"], &billing[..]].concat());
        assert_eq!((added.0, added.1), (0, [head, topic, group].concat()), "{}", added.2);
        let denied = ["--deny", "*", "--operation", "ALL", "--topic", "ord", "--prefixed", "--host", "10.0.0.7"];
        let everybody = r#"{"permission":"Deny","principal":"User:*","operation":"All","resource":"Topic","name":"ord","pattern":"Prefixed","host":"10.0.0.7"}"#;
        assert_eq!(said(&[&["acls", "add", "--json"], &denied[..]].concat()), format!("{everybody}\n"));
        // Listing by topic also shows prefixed ACLs that match the topic.
        assert_eq!(said(&["acls", "list", "--topic", "orders"]).lines().count(), 3);
        assert_eq!(
            said(&["acls", "list", "--topic", "orders", "--principal", "alice", "--json"]),
            format!("{everybody}\n")
        );
        let removed = said(&["acls", "remove", "--allow", "billing", "--group", "billing"]);
        assert_eq!(removed, ["removed:\n", head, group].concat());
        let removed = everybody.replace('}', r#","done":"removed"}"#);
        assert_eq!(said(&["acls", "remove", "--topic", "ord", "--json"]), format!("{removed}\n"));
        let (code, _, told) = headwater(&["acls", "remove", "--topic", "ord", "--json"]);
        assert!(code == 3 && told.contains("unknown_acl"), "{code}: {told}");
        assert_eq!(said(&["acls", "list", "--json"]).lines().count(), 1);
        let added = said(&["acls", "add", "--allow", "a\u{1b}[2Jb", "--operation", "read", "--topic", "t"]);
        assert!(added.contains("User:a\\u{1b}[2Jb "), "the terminal escape sequence must be escaped: {added:?}");
        let (code, _, told) = headwater(&["acls", "add", "--allow", "billing", "--topic", "orders"]);
        assert!(code == 2 && told.contains("--operation"), "{code}: {told}");
        assert_eq!(headwater(&["acls", "remove"]).0, 2, "remove without a filter must be rejected");
    });
}

#[test]
fn users_add_reads_password_from_file() {
    let dir = directory();
    let file = dir.path().join("alice.pw");
    std::fs::write(&file, "open sesame\n").unwrap();
    on_both(|headwater| {
        let said = |arguments: &[&str]| headwater(arguments).1;
        let add = ["users", "add", "alice", "--new-password-file", file.to_str().unwrap()];
        assert_eq!(said(&add), "user alice added\n");
        assert_eq!(said(&add), "user alice has a new password\n");
        assert_eq!(said(&["users", "list"]), "USER   MECHANISMS\nalice  SCRAM-SHA-256, SCRAM-SHA-512\n");
        let (code, _, told) = headwater(&["users", "add", "bob"]);
        assert!(code == 2 && told.contains("password"), "the standard input is empty: {code}: {told}");
        assert_eq!(said(&["users", "remove", "alice", "--json"]), "{\"user\":\"alice\",\"done\":\"removed\"}\n");
        assert_eq!(headwater(&["users", "remove", "alice"]).0, 3);
        assert_eq!(said(&["users", "list", "--json"]), "");
    });
}

#[test]
fn quotas_can_be_set_for_principal_default_and_topic() {
    on_both(|headwater| {
        let said = |arguments: &[&str]| headwater(arguments).1;
        said(&["quotas", "set", "--principal", "import", "--produce", "1M", "--requests", "50"]);
        said(&["quotas", "set", "--principal", "--fetch", "2k"]);
        said(&["quotas", "set", "--topic", "raw", "--produce", "1000"]);
        let changed = said(&["quotas", "set", "--principal", "import", "--requests", "none", "--json"]);
        let limits = r#""produce_bytes":1048576,"fetch_bytes":null,"requests":null"#;
        assert_eq!(changed, format!("{{\"principal\":\"User:import\",{limits}}}\n"));
        let listed = "\
FOR              PRODUCE B/S  FETCH B/S  REQUESTS/S
every principal            -       2048  -
User:import          1048576          -  -
topic raw               1000          -  -
";
        assert_eq!(said(&["quotas", "list"]), listed);
        assert_eq!(headwater(&["quotas", "remove", "--principal"]).0, 0);
        assert_eq!(headwater(&["quotas", "remove", "--principal"]).0, 3);
        assert_eq!(said(&["quotas", "list", "--json"]).lines().count(), 2);
        assert_eq!(headwater(&["quotas", "set", "--topic", "raw", "--principal", "import", "--fetch", "1"]).0, 2);
        assert_eq!(headwater(&["quotas", "set", "--fetch", "1"]).0, 2);
    });
}

#[test]
fn import_stops_at_missing_timestamp_unless_policy_is_given() {
    let dir = directory();
    // The first CSV row has no timestamp, so detecting the column must read ahead.
    let csv = "id,at\n2,\n1,2013-06-01T08:30:00Z\n3,2013-06-02T08:30:00Z\n";
    let json = "{\"id\":1,\"at\":\"2013-06-01\"}\n{\"id\":2,\"at\":null}\n{\"id\":3,\"at\":\"2013-06-02\"}\n";
    for (name, text, more, line) in [("in.csv", csv, &[][..], "line 2"), ("in.json", json, &["--time", "at"], "line 2")]
    {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        on_both(|headwater| {
            let import = |topic: &str, missing: &[&str]| {
                headwater(&[&["import", path.to_str().unwrap(), "--topic", topic], more, missing].concat())
            };
            let (code, _, told) = import("ended", &[]);
            assert!(code == 1 && told.contains(line) && told.contains("at is empty"), "{code}: {told}");
            assert!(told.contains("--time-missing"), "{told}");
            let (code, said, _) = import("less", &["--time-missing", "skip"]);
            assert!(
                code == 0 && said.contains("2 records") && said.contains("skipped 1 without a timestamp"),
                "{code}: {said}"
            );
            assert_eq!(import("all", &["--time-missing", "now"]).0, 0);
            let values = |topic| headwater(&["consume", topic]).1.lines().count();
            assert_eq!((values("less"), values("all")), (2, 3));
            // `--time-missing` is rejected if there is no timestamp column.
            let none = dir.path().join(format!("none-{name}"));
            std::fs::write(&none, text.replace("2013-06-0", "of June ")).unwrap();
            let none = ["import", none.to_str().unwrap(), "--topic", "none", "--time-missing", "skip"];
            assert_eq!(headwater(&none).0, 2);
        });
    }
}

#[test]
#[cfg(target_os = "linux")]
fn full_disk_error_names_the_file() {
    let dir = directory();
    let broker = Broker::open(dir.path()).unwrap();
    broker.topic("orders").create().unwrap().producer().unwrap().produce(Record::new("paid")).unwrap();
    drop(broker);
    let target = ["--dir", dir.path().to_str().unwrap()];
    let (code, _, told) = run(&[&["export", "--topic", "orders", "/dev/full"], &target[..]].concat());
    assert!(code == 1 && told.contains("/dev/full: No space left"), "{code}: {told}");
    let mut consume = program(&[&["consume", "orders"], &target[..]].concat());
    let full = std::fs::File::create("/dev/full").unwrap();
    let (code, _, told) = decode_output(&consume.stdout(full).output().unwrap());
    assert!(code == 1 && told.contains("No space left"), "{code}: {told}");
}

#[test]
fn closed_stderr_does_not_change_exit_code() {
    let mut command = program(&["topics", "list", "--dir", "nowhere"]);
    let mut command = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    drop(command.stderr.take());
    assert_eq!(command.wait().unwrap().code(), Some(3));
}

#[test]
#[cfg(unix)]
fn ctrl_c_stops_group_follow_and_commits_printed_records() {
    let broker = Broker::in_memory().unwrap();
    broker.topic("orders").create().unwrap().producer().unwrap().produce(Record::new("paid")).unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let address = port.addr().to_string();
    let mut consume = program(&["consume", "orders", "--group", "billing", "--follow", "--broker", &address]);
    let mut consume = consume.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(consume.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "paid");
    interrupt(&consume);
    assert_eq!(decode_output(&consume.wait_with_output().unwrap()), (0, String::new(), String::new()));
    assert_eq!(broker.group("billing").offsets().unwrap()[0].offset, 1);
    assert_eq!(broker.group("billing").describe().unwrap().members, []);
}

#[cfg(unix)]
fn interrupt(program: &std::process::Child) {
    // A script's background job inherits SIGINT as ignored, and the program respects that. SIGTERM has the same effect.
    let is_ignored = Command::new("sh").args(["-c", "kill -INT $$"]).status().expect("run sh").success();
    let signal = if is_ignored { "-TERM" } else { "-INT" };
    let told = Command::new("kill").args([signal, &program.id().to_string()]).status().expect("run kill");
    assert!(told.success());
}

/// The input never ends, so only the signal can stop the import.
#[test]
#[cfg(unix)]
fn ctrl_c_stops_import_and_reports_imported_count() {
    let broker = Broker::in_memory().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let address = port.addr().to_string();
    let mut import = program(&["import", "-", "--format", "json", "--topic", "numbers", "--broker", &address]);
    let mut import = import.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut input = import.stdin.take().unwrap();
    let lines = "1\n".repeat(1000);
    // Wait for the first batch, so that the error has an imported count to report.
    let is_there =
        || broker.topic("numbers").open().is_ok_and(|topic| topic.offsets(0).is_ok_and(|offsets| offsets.end > 0));
    while !is_there() {
        input.write_all(lines.as_bytes()).unwrap();
    }
    interrupt(&import);
    while input.write_all(lines.as_bytes()).is_ok() {}
    drop(input);
    let (code, _, told) = decode_output(&import.wait_with_output().unwrap());
    let end = broker.topic("numbers").open().unwrap().offsets(0).unwrap().end;
    assert!(
        code == 130 && told.contains(&format!("; {end} records before that were imported")),
        "{code}, {end}: {told}"
    );
}

#[test]
fn failures_have_exit_codes_and_helpful_messages() {
    on_both(|headwater| {
        assert_eq!(headwater(&["topics", "create", "orders"]).0, 0);
        let cases: [(&[&str], i32, &str); 7] = [
            (&["consume", "ordres"], 3, "ordres"),
            (&["consume", "orders", "--partition", "1"], 3, "partitions 0 to 0"),
            (&["groups", "describe", "billing"], 3, "group \"billing\" does not exist"),
            (&["topics", "create", "orders"], 4, "already exists"),
            (&["topics", "create", "or/ders"], 2, "or/ders"),
            (&["topics", "alter", "orders", "--set", "retention.banana=1"], 2, "retention.banana"),
            (&["consume", "orders", "--from", "june"], 2, "2013-06-01"),
        ];
        for (arguments, expected, words) in cases {
            let (code, _, told) = headwater(arguments);
            let told = told.replace("exists already", "already exists");
            assert!(code == expected && told.contains(words), "{arguments:?} ended with {code}: {told}");
        }
        let (code, _, told) = headwater(&["topics", "describe", "ordres", "--json"]);
        let told: serde_json::Value = serde_json::from_str(&told).expect("an object");
        assert_eq!((code, &told["error"]), (3, &"unknown_topic".into()));
    });
    for wrong in [&["topics", "lsit"][..], &["topics", "list", "--drr", "data"], &["import", "a.csv"]] {
        let (code, said, told) = run(&[wrong, &["--json"]].concat());
        let told: serde_json::Value = serde_json::from_str(&told).expect("an object");
        let message = told["message"].as_str().expect("a text");
        assert_eq!((code, &*said, &told["error"]), (2, "", &"usage".into()), "{wrong:?}");
        assert!(
            !message.starts_with("error") && !message.contains("Usage") && !message.contains('\u{1b}'),
            "{message}"
        );
    }
    assert!(run(&["topics", "--help", "--json"]).1.contains("Usage"), "--help must print the usage even with --json");
    let (code, _, told) = run(&["topics", "list", "--broker", "127.0.0.1:1"]);
    assert!(code == 6 && told.contains("127.0.0.1:1"), "{code}: {told}");
    let (code, _, told) = run(&["topics", "list", "--user", "admin"]);
    assert!(code == 2 && told.contains("--broker"), "{code}: {told}");
    let (code, _, told) = run(&["topics", "list", "--dir", "no\u{1b}[2Jwhere"]);
    assert!(code == 3 && told.contains("no\\u{1b}[2Jwhere"), "{code}: {told}");
    let (code, _, told) = run(&["topics", "list", "--dir", "nowhere"]);
    assert!(code == 3 && told.contains("--broker"), "{code}: {told}");
}

#[test]
fn locked_directory_rejects_changes_but_dump_and_verify_work() {
    let dir = directory();
    let path = dir.path().to_str().unwrap();
    let broker = Broker::open(path).unwrap();
    broker.topic("orders").create().unwrap().producer().unwrap().produce(Record::new("paid")).unwrap();
    let (code, _, told) = run(&["topics", "create", "refunds", "--dir", path]);
    assert!(code == 4 && told.contains("--broker HOST:PORT"), "{code}: {told}");
    assert_eq!(run(&["dump", path, "--format", "value"]), (0, "paid\n".into(), String::new()));
    let whole = "TOPIC   PARTITION  FIRST  END  RECORDS  SEGMENTS  STATE\norders          0      0    1        1         1  whole\n";
    assert_eq!(run(&["verify", path]), (0, whole.into(), String::new()));
}

#[test]
fn isolation_level_applies_to_a_directory_in_use() {
    let dir = directory();
    let path = dir.path().to_str().unwrap();
    let broker = Broker::open(path).unwrap();
    broker.topic("t").create().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut producer = TransactionalProducer::new(&[port.addr()], "loader", std::time::Duration::from_secs(600));
    // The markers have the odd offsets. The last transaction stays open.
    for (number, outcome) in (0..).zip([Some(true), Some(false), Some(true), Some(false), None]) {
        assert_eq!((producer.add("t"), producer.send("t", number)), (0, 0));
        assert_eq!(outcome.map_or(0, |is_committed| producer.end(is_committed)), 0);
    }
    let offsets = |more: &[&str]| run(&[&["consume", "t", "--dir", path, "--format", "%o "], more].concat());
    let warning = "warning: t-0 has an open transaction, so offsets 8..9 are left out\n";
    let check = || {
        for (more, expected) in [
            (&[][..], "0 4 "),
            (&["--isolation-level", "read_committed"], "0 4 "),
            (&["--last", "1"], "4 "),
            (&["--from", "2"], "4 "),
            (&["--until", "2999-01-01"], "0 4 "),
        ] {
            assert_eq!(offsets(more), (0, expected.into(), warning.into()), "{more:?}");
        }
        assert_eq!(offsets(&["--until", "5"]), (0, "0 4 ".into(), String::new()));
        assert_eq!(offsets(&["--isolation-level", "read_uncommitted"]), (0, "0 2 4 6 8 ".into(), String::new()));
        let (code, records, said) = run(&["export", "t", "--dir", path]);
        assert_eq!((code, records.lines().count(), &*said), (0, 2, warning));
        let dump = |more: &[&str]| run(&[&["dump", path, "--format", "%o "], more].concat());
        let (code, records, said) = dump(&[]);
        assert!(code == 0 && records == "0 4 " && said.contains("3 records of t-0 are left out"), "{records}: {said}");
        assert_eq!(dump(&["--isolation-level", "read_uncommitted"]), (0, "0 2 4 6 8 ".into(), String::new()));
    };
    check();
    drop((port, broker));
    check();
}

#[test]
fn dump_reports_corrupt_range_and_prints_surrounding_records() {
    let dir = directory();
    let path = dir.path().to_str().unwrap();
    let broker = Broker::open(path).unwrap();
    let mut producer = broker.topic("orders").create().unwrap().producer().unwrap();
    for value in ["first", "second", "third"] {
        producer.produce(Record::new(value)).unwrap();
    }
    drop((producer, broker));
    let partition = std::fs::read_dir(dir.path().join("topics")).unwrap().next().unwrap().unwrap().path();
    let segment = partition.join("00000000000000000000.log");
    let mut bytes = std::fs::read(&segment).unwrap();
    let at = bytes.windows(6).position(|window| window == b"second").unwrap();
    bytes[at] = b'S';
    std::fs::write(&segment, bytes).unwrap();

    let (code, lines, told) = run(&["dump", path]);
    assert!(code == 5 && told.contains("offsets 1 to 2 (exclusive) cannot be read"), "{code}: {told}");
    let lines: Vec<BTreeMap<String, serde_json::Value>> =
        lines.lines().map(|line| serde_json::from_str(line).expect("an object")).collect();
    assert_eq!((&lines[0]["value"], &lines[2]["value"]), (&"first".into(), &"third".into()));
    assert_eq!(lines[1]["damage"], serde_json::json!({ "from": 1, "to": 2 }));
    let (code, table, _) = run(&["verify", path]);
    assert!(code == 5 && table.ends_with("damaged\n"), "{code}: {table}");
}

#[test]
fn closed_stdout_pipe_exits_with_success() {
    let dir = directory();
    let path = dir.path().to_str().unwrap();
    let broker = Broker::open(path).unwrap();
    let mut producer = broker.topic("orders").create().unwrap().producer().unwrap();
    producer.send_batch(&vec![Record::new(&[b'x'; 100]); 10_000]).unwrap();
    drop((producer, broker));
    let mut consume = program(&["consume", "orders", "--dir", path]);
    let mut consume = consume.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(consume.stdout.take().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line.len(), 101);
    assert_eq!(decode_output(&consume.wait_with_output().unwrap()), (0, String::new(), String::new()));
}

#[test]
fn produce_sends_stdin_lines_as_they_arrive() {
    let broker = Broker::in_memory().unwrap();
    let orders = broker.topic("orders").create().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut produce =
        program(&["produce", "orders", "--separator", ":", "--json", "--broker", &port.addr().to_string()]);
    let mut produce = produce.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut input = produce.stdin.take().unwrap();
    input.write_all(b"k:one\n").unwrap();
    let mut reader = orders.consumer(headwater::Start::Earliest).build().unwrap();
    // The input is still open.
    let batch = reader.poll(std::time::Duration::from_secs(60)).unwrap().expect("the first line");
    let record = batch.iter().next().unwrap();
    assert_eq!((record.key(), record.value()), (Some(&b"k"[..]), &b"one"[..]));
    input.write_all(b"k:two").unwrap();
    drop(input);
    let (code, lines, _) = decode_output(&produce.wait_with_output().unwrap());
    let place = |offset| format!("{{\"topic\":\"orders\",\"partition\":0,\"offset\":{offset}}}\n");
    assert_eq!((code, lines), (0, place(0) + &place(1)));

    // The lines before an invalid line are sent, so that the user knows where to resume.
    let mut produce = program(&["produce", "orders", "--separator", ":", "--broker", &port.addr().to_string()]);
    let mut produce = produce.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    produce.stdin.take().unwrap().write_all(b"k:three\nk:four\nnone\nk:five\n").unwrap();
    let (code, _, told) = decode_output(&produce.wait_with_output().unwrap());
    assert!(code == 2 && told.contains("line 3, and 2 records before it were sent"), "{code}: {told}");
    assert_eq!(orders.offsets(0).unwrap(), 0..4);
}

#[test]
fn perf_reports_and_plots_without_leaving_other_files() {
    let dir = directory();
    for (what, picture, begins) in
        [("produce", "a.png", &b"\x89PNG\r\n"[..]), ("consume", "b.svg", b"<svg "), ("ring", "c.png", b"\x89PNG\r\n")]
    {
        let mut perf = program(&["perf", what, "--records", "1000", "--plot", picture, "--json"]);
        let (code, line, told) = decode_output(&perf.current_dir(dir.path()).output().unwrap());
        assert_eq!((code, &*told), (0, ""), "perf {what}");
        let report: serde_json::Value = serde_json::from_str(&line).expect("an object");
        assert_eq!(report["records"], 1000);
        let [p50, max] = ["p50", "max"].map(|name| report["latency_us"][name].as_f64().expect("a number"));
        assert!(0.0 < p50 && p50 <= max, "{line}");
        assert!(std::fs::read(dir.path().join(picture)).unwrap().starts_with(begins), "{picture}");
    }
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left.len(), 3, "{left:?}");
}

#[test]
#[cfg(unix)]
fn interrupted_perf_prints_partial_report_and_exits_130() {
    let dir = directory();
    let mut perf = program(&["perf", "produce", "--records", "1000000000", "--acks", "appended", "--json"]);
    let perf = perf.current_dir(dir.path()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_until("perf has created its directory", || std::fs::read_dir(dir.path()).unwrap().count() > 0);
    interrupt(&perf);
    let (code, line, told) = decode_output(&perf.wait_with_output().unwrap());
    assert!(code == 130 && line.contains("\"records\":") && told.contains("stopped"), "{code}: {told}");
}

#[test]
fn man_page_lists_commands_and_exit_codes() {
    let (code, page, _) = run(&["man"]);
    assert!(code == 0 && page.contains("Exit codes") && page.contains("headwater\\-consume(1)"), "{page}");
    for command in ["acls", "users", "quotas", "pipelines"] {
        assert!(page.contains(&format!("headwater\\-{command}(1)")), "{command}");
        assert!(run(&["completions", "fish"]).1.contains(&format!("-a \"{command}\"")), "{command}");
    }
    assert!(run(&["completions", "bash"]).1.contains("headwater__subcmd__consume"));
    let dir = directory();
    let out = dir.path().join("new").join("man");
    assert_eq!(run(&["man", "--out", out.to_str().unwrap()]).0, 0);
    assert!(out.join("headwater.1").is_file());
}

#[test]
fn consume_leaves_its_group_when_its_output_closes() {
    let broker = Broker::in_memory().expect("a broker");
    let listener = broker.listen("127.0.0.1:0").expect("a listener");
    let (value, mut producer) = ([b'x'; 1000], broker.topic("t").create().unwrap().producer().unwrap());
    producer.send_batch(&vec![Record::new(&value); 600]).expect("sent");
    let mut consume = program(&["consume", "t", "--group", "g", "--broker", &listener.addr().to_string()]);
    let mut consume = consume.stdout(Stdio::piped()).spawn().expect("start headwater");
    BufReader::new(consume.stdout.take().expect("stdout is piped")).read_line(&mut String::new()).expect("a record");
    assert!(consume.wait().expect("wait for headwater").success());
    assert_eq!(broker.group("g").describe().map_or(0, |group| group.members.len()), 0);
}

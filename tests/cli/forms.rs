//! The options that users of kcat, rpk and Kafka's console tools type, and the input of `produce`.

use std::io::{Seek, Write};

use headwater::{Broker, Record};

use crate::support::{decode_output, directory, on_both, program, run};

type Headwater<'a> = &'a dyn Fn(&[&str]) -> (i32, String, String);

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a command that must succeed, and returns its output with a space for each line end.
fn printed(headwater: Headwater<'_>, line: &str) -> String {
    let (code, stdout, stderr) = headwater(&words(line));
    assert_eq!(code, 0, "{line}: {stderr}");
    stdout.lines().collect::<Vec<_>>().join(" ")
}

/// Creates the topic `t`, with the values 0, 2, 4 in partition 0 and 1, 3, 5 in partition 1. Value N has the time N s.
fn fill(headwater: Headwater<'_>) {
    printed(headwater, "topics create t --partitions 2");
    for value in 0..6 {
        printed(headwater, &format!("produce -t t {value} -k k{value} -p {} --time {value}000 --acks 1", value % 2));
    }
}

fn sorted(text: &str) -> String {
    let mut values = words(text);
    values.sort_unstable();
    values.join(" ")
}

#[test]
fn consume_selects_records_with_the_options_of_other_tools() {
    on_both(|headwater| {
        fill(headwater);
        printed(headwater, "topics create u");
        printed(headwater, "produce u 9 --acks -1");
        for (line, expected) in [
            ("consume -t t -p 0 -o beginning -c 2 -e -q", "0 2"),
            ("-t t -p 1 -C -o -2", "3 5"),
            ("topic consume t -o -1", "4 5"),
            ("consume t -o +2", "4 5"),
            ("consume t -o 1:2", "2 3"),
            ("consume t -o s@1000 -o e@4000", "1 2 3"),
            ("consume --topic t --partition 1 --from-beginning --max-messages 1", "1"),
            ("consume t --last 3", "3 4 5"),
            ("consume t --last 2 --until 2", "2 3"),
            ("consume t u --last 2", "5 9"),
            ("consume u -t u,t --last 99", "0 1 2 3 4 5 9"),
            ("consume -f u -n 1", "9"),
            ("consume t u -G g", "0 1 2 3 4 5 9"),
            ("consume t u -g g -o stored", ""),
            ("consume t u -g clamped --from 2", "4 5"),
        ] {
            assert_eq!(sorted(&printed(headwater, line)), expected, "{line}");
        }
        for (line, expected) in [
            (r"consume -ef %t/%p/%o:%k=%s\n -t t -p 1 -c 1", "t/1/0:k1=1"),
            (r"consume -f%v\n u", "9"),
            ("consume u -K : -Z", "NULL:9"),
            ("consume t -p 0 -n 1 --property print.key=true --property key.separator=%", "k0%0"),
        ] {
            assert_eq!(printed(headwater, line), expected, "{line}");
        }
        assert_eq!(printed(headwater, "consume u -f json"), printed(headwater, "consume u --json"));
        printed(headwater, "topics create json");
        printed(headwater, "produce json followed");
        assert_eq!(printed(headwater, "consume -f json -n 1"), "followed");
        assert_eq!(printed(headwater, "consume json --timeout-ms 1 -o end"), "");
        for (line, cause) in [
            ("consume t --last 1 -o 3", "given twice"),
            ("consume t -o 1:2 --follow", "without an end"),
            ("consume t -g g -o -1", "groups reset"),
            ("consume t -o stored", "--group"),
            ("produce -t t u v", "already given"),
        ] {
            let (code, _, stderr) = headwater(&words(line));
            assert!(code == 2 && stderr.contains(cause), "{line}: {code}: {stderr}");
        }
    });
}

#[test]
fn last_records_are_counted_across_compaction_gaps() {
    let dir = directory();
    let data = dir.path().to_str().unwrap();
    let headwater: Headwater<'_> = &|arguments| run(&[arguments, &["--dir", data]].concat());
    printed(headwater, "topics create t --set cleanup.policy=compact --set segment.bytes=1048576");
    let broker = Broker::open(data).unwrap();
    let mut producer = broker.topic("t").open().unwrap().producer().unwrap();
    let value = vec![b'x'; 400_000];
    for key in ["a", "b", "c"].into_iter().chain(["d"; 12]) {
        producer.produce(Record::new(&value).key(key)).unwrap();
    }
    broker.housekeep().unwrap();
    drop(producer);
    broker.close(std::time::Duration::from_secs(60)).unwrap();
    let all = printed(headwater, r"consume t -f %o\n");
    let count = words(&all).len();
    assert!(count < 10 && all.starts_with("0 1 2 "), "compaction must leave a gap: {all}");
    for start in [format!("--last {}", count - 1), format!("-o -{}", count - 1)] {
        assert_eq!(printed(headwater, &format!(r"consume t -f %o\n {start}")), all["0 ".len()..], "{start}");
    }
}

#[test]
fn verify_does_not_call_a_partition_whole_that_lacks_its_control_file() {
    let dir = directory();
    let data = dir.path().join("data");
    let headwater: Headwater<'_> = &|arguments| run(&[&["--dir", data.to_str().unwrap()], arguments].concat());
    fill(headwater);
    for partition in std::fs::read_dir(data.join("topics")).unwrap() {
        let _ = std::fs::remove_file(partition.unwrap().path().join("control"));
    }
    let (code, stdout, stderr) = headwater(&["verify", "t"]);
    assert!(code == 5 && stdout.contains("unknown") && stderr.contains("`control`"), "{code} {stdout} {stderr}");
}

#[test]
fn options_may_precede_the_subcommand_and_list_is_the_default() {
    let dir = directory();
    let data = dir.path().join("data");
    let data = data.to_str().unwrap();
    let headwater: Headwater<'_> = &|arguments| run(&[&["--dir", data], arguments].concat());
    fill(headwater);
    printed(headwater, "consume t -g billing");
    for line in ["groups", "group ls", "groups --list", "--json groups"] {
        assert!(printed(headwater, line).contains("billing"), "{line}");
    }
    printed(headwater, "acl --allow-principal User:a --operation Read -t list --add");
    assert!(printed(headwater, "acls -t list").contains("User:a"));
    printed(headwater, "acl rm --allow a --force");
    assert_eq!(printed(headwater, "acls --json"), "");
    for line in ["transactions --open", "users", "quotas", "pipelines"] {
        assert_eq!(printed(headwater, &format!("{line} --json")), "", "{line}");
    }
    for command in ["dump", "verify"] {
        let expected = run(&[command, data, "--topic", "t", "--partition", "1"]);
        assert!(expected.0 == 0 && !expected.1.is_empty(), "{expected:?}");
        assert_eq!(headwater(&[command, "t", "-p", "1"]), expected);
        assert_eq!(run(&[command, data, "-t", "t", "-p", "1"]), expected);
        assert_eq!(headwater(&[command, "absent"]).0, 3);
    }
    let (code, _, stderr) = headwater(&words("produce t v --acks replicated"));
    assert!(code != 0 && stderr.contains("--acks synced") && !stderr.contains("::"), "{stderr}");
}

/// Runs `produce t` on a new topic, and returns the exit code, stderr, and the stored records as `[key, value]`.
fn produce(options: &str, input: &[u8]) -> (i32, String, String) {
    let dir = directory();
    let data = dir.path().to_str().expect("the path is UTF-8");
    assert_eq!(run(&["topics", "create", "t", "--dir", data]).0, 0);
    let mut file = tempfile::tempfile().expect("create a file");
    file.write_all(input).and_then(|()| file.rewind()).expect("write the input");
    let mut command = program(&["produce", "t", "--dir", data]);
    let output = command.args(options.split_whitespace()).stdin(file).output().expect("run headwater");
    let (code, _, stderr) = decode_output(&output);
    let record = |line| {
        let record: serde_json::Value = serde_json::from_str(line).expect("a record is JSON");
        format!("[{},{}]", record["key"], record["value"])
    };
    let stored = run(&["dump", data]).1;
    (code, stderr, stored.lines().map(record).collect())
}

#[test]
fn produce_splits_its_input_into_keys_values_and_tombstones() {
    for (options, input, expected) in [
        ("", "\u{feff}a\r\n\r\nb", r#"[null,"a"][null,""][null,"b"]"#),
        (r"-D \n", "a\r\n", r#"[null,"a\r"]"#),
        ("-D ;;", "a;b\n;;c", r#"[null,"a;b\n"][null,"c"]"#),
        (r"-K \t -Z", "a\t1\nb\t\nc\n", r#"["a","1"]["b",null][null,"c"]"#),
        ("-K : -k other", "a:\nb\n", r#"["a",""]["other","b"]"#),
        (r"--separator \t", r"a\tb", r#"["a","b"]"#),
        (r"-f %k=%v\n", "a=1\r\n", r#"["a","1"]"#),
        ("--property parse.key=true --property key.separator=, --property null.marker=-", "a,-\n", r#"["a",null]"#),
        ("-k a --tombstone", "", r#"["a",null]"#),
        ("-k a --tombstone", "1\n\n", r#"["a","1"]["a",null]"#),
        ("-k a -Z", "", ""),
    ] {
        let (code, stderr, stored) = produce(options, input.as_bytes());
        assert_eq!((code, &*stored), (0, expected), "{options}: {stderr}");
    }
}

#[test]
fn failed_produce_names_the_line_and_the_records_sent() {
    let too_large = [b"a\n", &vec![b'x'; 2 << 20][..], b"\nb\n"].concat();
    let (code, stderr, stored) = produce("", &too_large);
    assert!(code == 1 && stderr.contains("line 2, and 1 records before it were sent"), "{code}: {stderr}");
    assert_eq!(stored, r#"[null,"a"]"#);
    let (code, stderr, stored) = produce("", b"\xff\xfea\0\n\0");
    assert!(code == 1 && stderr.contains("UTF-16") && stored.is_empty(), "{code}: {stderr}");
    #[cfg(unix)]
    {
        let (code, stderr, _) = produce("-l /dev/zero", b"");
        assert!(code == 1 && stderr.contains("longer than the limit of 128 MiB"), "{code}: {stderr}");
    }
}

#[test]
fn admin_forms_of_other_tools_keep_their_meaning() {
    on_both(|headwater| {
        fill(headwater);
        assert_eq!(sorted(&printed(headwater, "-G g t")), "0 1 2 3 4 5");
        for (line, code, unread) in [
            ("group seek g --to start", 0, "0 1 2 3 4 5"),
            ("group seek g --to 1", 2, ""),
            ("group seek g --to 0000000004 --topics t", 0, "4 5"),
            ("groups --reset-offsets --group g --all-topics --to-earliest", 2, ""),
            ("groups --reset-offsets --group g --topic t --to-offset 1 --execute", 0, "2 3 4 5"),
        ] {
            assert_eq!(headwater(&words(line)).0, code, "{line}");
            assert_eq!(sorted(&printed(headwater, "-q -G g t")), unread, "{line}");
        }
        printed(headwater, "topic add-partitions t -n 3");
        assert!(printed(headwater, "-L -J").contains(r#""partitions":5"#));
        printed(headwater, "topic create u");
        printed(headwater, "topic alter-config u --set retention.ms=123456");
        let all = printed(headwater, "topics --describe");
        assert!(all.contains("topic t") && all.contains("topic u retention.ms = 123456"), "{all}");
        printed(headwater, "topic alter-config u --delete retention.ms");
        assert!(!printed(headwater, "topics describe u").contains("123456"));
    });
}

#[test]
fn mistyped_subcommand_suggests_nothing_destructive() {
    for (line, name) in [("topic trim-prefix t", "'rm'"), ("groups delet g", "'delete'")] {
        let (code, _, stderr) = run(&words(line));
        assert!(code == 2 && !stderr.contains(name), "{stderr}");
    }
    assert!(run(&["topics", "descibe"]).2.contains("'describe'"));
}

#[test]
fn suggested_commands_keep_the_target() {
    on_both(|headwater| {
        printed(headwater, "topics create t");
        let stderr = headwater(&["consume", "u"]).2;
        assert!(stderr.contains("create u --dir ") || stderr.contains("create u -b 127.0.0.1:"), "{stderr}");
    });
    let dir = directory();
    let stderr = run(&["groups", "describe", "g", "--dir", dir.path().to_str().unwrap()]).2;
    assert!(stderr.contains("`headwater groups list --dir "), "{stderr}");
}

#[test]
fn times_select_by_timestamp_in_an_unsorted_topic() {
    on_both(|headwater| {
        printed(headwater, "topics create t");
        for day in [1, 3, 9, 2, 4, 8, 5, 1] {
            printed(headwater, &format!("produce t {day} --time 2030-01-0{day} --acks 1"));
        }
        let range = "--from 2030-01-03 --until 2030-01-08";
        for (line, expected) in [
            (format!("consume t {range}"), "3 4 5"),
            (format!("consume t {range} -n 2"), "3 4"),
            (format!("export t {range} --format value"), "3 4 5"),
            ("consume t -o @2030-01-03:2030-01-08".into(), "3 4 5"),
            ("consume t --from 2030-01-08".into(), "9 8"),
            ("consume t --from 2030-01-08 --follow -n 2".into(), "9 8"),
            ("consume t --until 2030-01-03 --last 2".into(), "2 1"),
            // A group commits its position, so it must not pass over a record.
            (format!("consume t -g g {range}"), "3"),
            ("consume t -g g".into(), "9 2 4 8 5 1"),
        ] {
            assert_eq!(printed(headwater, &line), expected, "{line}");
        }
        let (_, table, _) = headwater(&words(&format!("export t {range} --format csv")));
        assert_eq!(table.lines().count(), 4, "{table}");
    });
}

#[test]
fn create_if_not_exists_fails_if_the_topic_deletes_what_the_settings_keep() {
    on_both(|headwater| {
        printed(headwater, "topics create t --set retention.ms=7d");
        printed(headwater, "topics create t --if-not-exists --set retention.ms=1d");
        printed(headwater, "topics create t --if-not-exists --set segment.bytes=1M");
        let (code, _, error) = headwater(&words("topics create t --if-not-exists --set retention.ms=90d"));
        assert!(code == 2 && error.contains("topics alter"), "{code}: {error}");
    });
}

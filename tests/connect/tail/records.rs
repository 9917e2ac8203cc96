//! What becomes a record: joined lines, the logs of containers, times, filters, last lines and dead letters.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

use headwater::connect::tail::{TailFormat, TailSource};

use crate::support::{LONG, alerts_until, header, records, until, until_error, until_healed, values};
use crate::tail::{Logs, NONE, crashing};

const TRACE: &str = "2030-01-07 boom\njava.lang.Error\n\tat A.b(A.java:1)";

fn times(logs: &Logs) -> Vec<i64> {
    records(&logs.broker, "logs").iter().map(|record| record.timestamp.0).collect()
}

#[test]
fn record_of_several_lines_is_whole_wherever_the_pipeline_stops() {
    let text = format!("preamble\n{TRACE}\n2030-01-08 fine\n2030-01-09 open\n");
    let logs = Logs::new();
    let source = || logs.source("*.log").multiline_start(r"^\d{4}-").multiline_wait(10 * LONG);
    (0..text.len()).for_each(|split| _ = logs.append(&format!("{split:02}.log"), &text[..split]));
    logs.run(crashing(source()));
    (0..text.len()).for_each(|split| _ = logs.append(&format!("{split:02}.log"), &text[split..]));
    logs.run(crashing(source()));
    logs.run(source().multiline_wait(Duration::from_millis(50)));
    let origins = logs.origins();
    for split in 0..text.len() {
        let stored = Vec::from_iter(origins.iter().filter_map(|line| line.strip_prefix(&format!("{split:02}.log:"))));
        assert_eq!(stored, ["preamble", TRACE, "2030-01-08 fine", "2030-01-09 open"], "split at {split}");
    }
}

#[test]
fn record_that_ended_at_a_pause_is_not_repeated_after_a_crash() {
    let logs = Logs::new();
    let source = || logs.source("a.log").multiline_start(r"^\d").multiline_wait(Duration::from_millis(20));
    logs.append("a.log", "1\n a\n");
    let pipeline = logs.start(crashing(source()));
    until("the pause", || logs.lines() == ["1\n a"]);
    pipeline.stop(LONG).unwrap();
    logs.append("a.log", " late\n2\n");
    assert_eq!(logs.run(source()), [" late", "2"]);
}

#[test]
fn record_above_the_limit_is_cut_and_marked() {
    let logs = Logs::new();
    logs.append("a.log", "1 first\n second\n third\n2\n");
    let stored =
        logs.run(logs.source("a.log").multiline_start(r"^\d").multiline_wait(Duration::ZERO).max_line_bytes(16));
    assert_eq!(stored, ["1 first\n second", " third", "2"]);
    let is_cut = Vec::from_iter(records(&logs.broker, "logs").iter().map(|record| header(record, "hw-cut").is_some()));
    assert_eq!(is_cut, [true, false, false]);
}

/// The formats are those of the kubelet's `logs.go` and of Docker's `json-file` driver.
#[test]
fn parts_of_a_containers_line_are_joined_within_their_stream() {
    let cri = "2016-10-06T00:17:09.669794202Z stdout P one \n2016-10-06T00:17:10Z stderr F other\n\
               2016-10-06T00:17:11Z stdout F line\nnonsense\n2016-10-06T02:17:12+02:00 stdout F \n";
    let docker = r#"{"log":"one ","stream":"stdout","time":"2016-10-06T00:17:09.669794202Z"}
{"log":"other\r\n","stream":"stderr","attrs":{"a":"b"},"time":"2016-10-06T00:17:10Z"}
{"log":"l\u0069ne\n","stream":"stdout","time":"2016-10-06T00:17:11Z"}
nonsense
{"log":"\n","stream":"stdout","time":"2016-10-06T00:17:12Z"}
"#;
    for (format, text) in [(TailFormat::Cri, cri), (TailFormat::Docker, docker)] {
        let (logs, split) = (Logs::new(), text.find('\n').unwrap() + 1);
        logs.append("0.log", &text[..split]);
        assert_eq!(logs.run(crashing(logs.source("0.log").format(format))), NONE);
        logs.append("0.log", &text[split..]);
        let stored = logs.caught_up(&logs.start_with_dead_letters(logs.source("0.log").format(format)));
        assert_eq!(stored, ["other", "one line", ""]);
        assert_eq!(times(&logs), [1_475_713_030_000, 1_475_713_029_669, 1_475_713_032_000]);
        let streams = Vec::from_iter(records(&logs.broker, "logs").iter().filter_map(|it| header(it, "hw-stream")));
        assert_eq!(streams, ["stderr", "stdout", "stdout"]);
        assert_eq!(values(&logs.broker, "dead"), ["nonsense"]);
    }
}

/// The expected time is that of `date -d 2030-01-07T12:00:00Z +%s`.
#[test]
fn record_has_the_time_of_its_event() {
    type Configure = fn(TailSource) -> TailSource;
    let cases: [(&str, Configure); 5] = [
        ("2030-01-07T12:00:00Z a\n", |source| source.time_pattern(r"^\S+")),
        ("2030-01-07 13:00:00 a\n", |source| source.time_pattern(r"^\S+ \S+").time_zone("Europe/Berlin")),
        ("::1 [07/Jan/2030:07:00:00 -0500]\n", |source| source.time_pattern(r"\[(.*)\]").time_format("%d/%b/%Y:%T %z")),
        ("{\"meta\":{\"at\":1894017600}}\n", |source| source.time_field("meta.at").time_format("unix")),
        ("id,at\n1,2030-01-07 12:00\n", |source| source.format(TailFormat::Csv).time_field("at")),
    ];
    for (text, configure) in cases {
        let logs = Logs::new();
        logs.append("a.log", text);
        logs.run(configure(logs.source("a.log")));
        assert_eq!(times(&logs), [1_894_017_600_000], "{text}");
    }
}

#[test]
fn record_with_an_ambiguous_time_is_stored_with_an_alert() {
    let logs = Logs::new();
    let mut alerts = logs.broker.alerts().unwrap();
    logs.append("a.log", "01/02/2030 a\n");
    assert_eq!(logs.run(logs.source("a.log").time_pattern(r"^\S+")).len(), 1);
    alerts_until(&mut alerts, "\"01/02/2030\" is invalid or ambiguous");
}

#[test]
fn filters_apply_to_whole_records() {
    let logs = Logs::new();
    logs.append("a.log", "1 ERROR\n at a\n2 INFO\n3 ERROR\n at health\n4 WARN\n");
    let source = logs.source("a.log").multiline_start(r"^\d").multiline_wait(Duration::ZERO);
    assert_eq!(
        logs.run(source.include_lines("ERROR").include_lines("WARN").exclude_lines("health")),
        ["1 ERROR\n at a", "4 WARN"]
    );
    assert!(logs.source("a.log").exclude_lines("(").validate().unwrap_err().to_string().contains("unclosed group"));
}

#[test]
fn last_row_needs_no_line_end_and_is_whole_if_it_goes_on() {
    let logs = Logs::new();
    let source = || logs.source("a.csv").format(TailFormat::Csv).last_line_wait(Duration::ZERO);
    let mut alerts = logs.broker.alerts().unwrap();
    logs.append("a.csv", "id,name\n1,Ann\n2,Bo");
    assert_eq!(logs.run(source()), [r#"{"id":1,"name":"Ann"}"#, r#"{"id":2,"name":"Bo"}"#]);
    logs.append("a.csv", "\r\n3,C");
    assert_eq!(logs.run(crashing(source())), [r#"{"id":3,"name":"C"}"#]);
    assert_eq!(logs.run(source()), NONE);
    logs.append("a.csv", "y\n");
    assert_eq!(logs.run(source()), [r#"{"id":3,"name":"Cy"}"#]);
    alerts_until(&mut alerts, "stored again, whole");
}

#[test]
fn rejected_file_is_whole_in_its_dead_letters() {
    let logs = Logs::new();
    let binary = Vec::from_iter(b"BZh91AY&SY".iter().copied().chain((0..9_000_000_u32).map(|at| (at % 251) as u8)));
    logs.append("a.bin", &binary[..5_000_000]);
    for rest in [&binary[5_000_000..], b""] {
        let pipeline = logs.start_with_dead_letters(crashing(logs.source("a.bin")));
        logs.caught_up(&pipeline);
        pipeline.stop(LONG).unwrap();
        logs.append("a.bin", rest);
    }
    let mut joined = Vec::new();
    for letter in records(&logs.broker, "dead") {
        assert_eq!(header(&letter, "hw-byte"), Some(joined.len().to_string()));
        joined.extend(letter.value.unwrap());
    }
    assert!(joined == binary, "{} bytes", joined.len());
}

#[test]
fn bad_record_holds_up_only_its_file_until_that_is_corrected_or_removed() {
    let (good, bad_row, bad_header) = ("id,total\n1,2\n2,3\n", "id,total\n1,2\n2,abc\n", "id,totl\n1,2\n2,3\n");
    let both = [r#"a.csv:{"id":1,"total":2}"#, r#"a.csv:{"id":2,"total":3}"#];
    for (bad, remedy, has_other, stored) in [
        (bad_row, "edit", true, 2),
        (bad_row, "replace", false, 2),
        (bad_row, "remove", false, 1),
        (bad_header, "edit", false, 2),
        (bad_header, "replace", true, 2),
        (bad_header, "remove", true, 0),
    ] {
        let logs = Logs::new();
        logs.append("a.csv", bad);
        has_other.then(|| logs.append("b.csv", "id,total\n7,7\n"));
        let pipeline =
            logs.start_with_stop(logs.source("*.csv").format(TailFormat::Csv).column_type("total", "number"));
        until_error(&pipeline, "a.csv");
        until("the other file", || logs.origins().iter().any(|line| line.starts_with('b')) == has_other);
        match remedy {
            "edit" => logs.touch(
                &File::options()
                    .write(true)
                    .open(logs.path("a.csv"))
                    .and_then(|mut file| {
                        file.write_all(good.as_bytes()).and_then(|()| file.set_len(good.len() as u64)).map(|()| file)
                    })
                    .unwrap(),
            ),
            "replace" => (logs.append("new", good), logs.rename("new", "a.csv")).1,
            _ => logs.remove("a.csv"),
        }
        until_healed(&pipeline);
        let own = Vec::from_iter(logs.origins().into_iter().filter(|line| line.starts_with('a')));
        assert_eq!(own, both[..stored], "{bad:?}, {remedy}");
        assert_eq!(pipeline.status().gaps, u64::from(remedy == "remove"));
    }
}

#[test]
fn other_stream_of_a_container_does_not_split_a_stack_trace() {
    let logs = Logs::new();
    let lines = ["stderr F 1 boom", "stdout F 2 served", "stderr F  at a", "stdout F 3 served", "stderr F  at b"];
    logs.append("0.log", String::from_iter(lines.map(|line| format!("2030-01-07T12:00:00Z {line}\n"))));
    let source = logs.source("0.log").format(TailFormat::Cri).multiline_start(r"^\d").multiline_wait(Duration::ZERO);
    assert_eq!(logs.run(source), ["2 served", "3 served", "1 boom\n at a\n at b"]);
}

#[test]
fn rest_of_a_long_last_line_is_a_dead_letter_too() {
    let logs = Logs::new();
    logs.append("a.log", "too long");
    let pipeline = logs.start_with_dead_letters(logs.source("a.log").max_line_bytes(5).last_line_wait(Duration::ZERO));
    for more in ["rest", "\nnext\n"] {
        logs.caught_up(&pipeline);
        logs.append("a.log", more);
    }
    assert_eq!(logs.caught_up(&pipeline), ["next"]);
    assert_eq!(values(&logs.broker, "dead"), ["too long", "rest"]);
}

#[test]
fn guess_about_separators_raises_an_alert() {
    let logs = Logs::new();
    let mut alerts = logs.broker.alerts().unwrap();
    logs.append("a.csv", "id;count\n1;3\n2;1.250\n3;2.375\n");
    assert_eq!(logs.run(logs.source("a.csv").format(TailFormat::Csv))[1], r#"{"id":2,"count":1250}"#);
    alerts_until(&mut alerts, "is read as a whole number (see `decimal`)");
}

#[test]
fn unfinished_line_does_not_hold_up_the_other_stream() {
    let logs = Logs::new();
    let source = || logs.source("0.log").format(TailFormat::Cri).multiline_wait(std::time::Duration::ZERO);
    logs.append("0.log", "2030-01-07T12:00:00Z stdout P loading\n2030-01-07T12:00:01Z stderr F error\n");
    assert_eq!(logs.run(crashing(source())), ["error", "loading"]);
    logs.append("0.log", "2030-01-07T12:00:02Z stdout F done\n");
    assert_eq!(logs.run(source()), ["done"]);
    let is_cut = Vec::from_iter(records(&logs.broker, "logs").iter().map(|record| header(record, "hw-cut").is_some()));
    assert_eq!(is_cut, [false, true, false]);
}

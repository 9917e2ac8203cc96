//! A bad or unfinished line costs no other line, and by default a bad one is kept in a dead-letter topic.

use std::time::Duration;

use headwater::connect::tail::{TailFormat, TailSource};

use crate::support::{LONG, alerts_until, failure, header, records};
use crate::tail::Logs;

/// Asserts that `content` gives the `expected` records and one bad record, and that a restart adds neither. Returns that record.
#[track_caller]
fn assert_keeps_one(configure: fn(TailSource) -> TailSource, content: impl AsRef<[u8]>, expected: &[&str]) -> Vec<u8> {
    let logs = Logs::new();
    let mut alerts = logs.broker.alerts().unwrap();
    logs.append("app.log", content);
    let [letters, after_restart] = [(); 2].map(|()| {
        let source = logs.broker.source("logs", configure(logs.source("app.log")));
        let pipeline = source.topic_config(|config| config.max_message_bytes = 2000).start().unwrap();
        assert_eq!(logs.caught_up(&pipeline), expected);
        assert_eq!(pipeline.status().gaps, 0);
        pipeline.stop(LONG).unwrap();
        records(&logs.broker, "logs.dead")
    });
    assert_eq!(letters.len(), after_restart.len());
    assert!(letters[1..].iter().all(|piece| header(piece, "hw-byte").is_some()), "more than one record is bad");
    alerts_until(&mut alerts, "logs.dead");
    letters.into_iter().flat_map(|letter| letter.value.unwrap()).collect()
}

#[test]
fn long_or_invalid_line_becomes_a_dead_letter() {
    assert_eq!(assert_keeps_one(|it| it, format!("1\n{}\n2\n", "x".repeat(3_000_000)), &["1", "2"]).len(), 3_000_000);
    assert_eq!(assert_keeps_one(|it| it.encoding("utf-8"), b"1\n\xff\n2\n", &["1", "2"]), b"\xff");
}

#[test]
fn line_that_the_topic_refuses_becomes_a_dead_letter() {
    let (long, expected) = ("x".repeat(5000), ["1", "2", "3"]);
    assert_keeps_one(|it| it, format!("{long}\n1\n2\n3\n"), &expected);
    assert_keeps_one(|it| it, format!("1\n2\n{long}\n3\n"), &expected);
    let joining = |it: TailSource| it.multiline_start(r"^\S").multiline_wait(Duration::ZERO);
    assert_keeps_one(joining, format!("1\n2\n{long}\n3\n"), &expected);
}

#[test]
fn topic_that_refuses_every_line_costs_none() {
    let logs = Logs::new();
    logs.append("app.log", "1\n2\n");
    let source = logs.broker.source("logs", logs.source("app.log"));
    let pipeline =
        source.topic_config(|config| config.cleanup_policy = headwater::CleanupPolicy::Compact).start().unwrap();
    assert!(failure(&pipeline).contains("key"));
    assert_eq!(pipeline.status().gaps, 0);
}

#[test]
fn line_that_a_transform_has_not_masked_is_not_stored_by_default() {
    let logs = Logs::new();
    logs.append("a.csv", "id,card,n\n1,secret,1\n2,secret,2\n3,secret\n4,secret,4\n");
    let source = logs.broker.source("logs", logs.source("a.csv").format(TailFormat::Csv));
    let masked = source.map(|mut record| {
        record.value = Some("masked".into());
        record
    });
    let pipeline = masked.start().unwrap();
    assert!(failure(&pipeline).contains("on_bad_record"));
    assert_eq!(pipeline.status().gaps, 0);
    assert!(logs.broker.topic("logs.dead").open().is_err());
}

#[test]
fn wildcards_leave_out_the_files_of_a_broker() {
    let logs = Logs::new();
    let other = headwater::Broker::open(logs.path("data")).unwrap();
    other.topic("events").create().unwrap();
    logs.append("data/topics/0.log", "inside\n");
    logs.append("data/app.log", "beside\n");
    assert_eq!(logs.run(logs.source("**/*")), ["beside"]);
}

#[test]
fn malformed_container_line_becomes_a_dead_letter() {
    let cri = "2030-01-07T12:00:00Z stdout F 1";
    assert_keeps_one(|it| it.format(TailFormat::Cri), format!("{cri}\n2030-\n{cri}\n"), &["1", "1"]);
    let docker = r#"{"log":"1\n","stream":"stdout","time":"2030-01-07T12:00:00Z"}"#;
    assert_keeps_one(|it| it.format(TailFormat::Docker), format!("{{\"lo\n\0\0{docker}\n"), &["1"]);
}

#[test]
fn bad_row_or_unclosed_quote_costs_one_line() {
    let csv = |it: TailSource| it.format(TailFormat::Csv).column_type("id", "number").last_line_wait(Duration::ZERO);
    let expected = [r#"{"id":1,"name":"a"}"#, r#"{"id":2,"name":"b"}"#, r#"{"id":3,"name":"c"}"#];
    for rows in [
        "1,a\n9,x,y\n2,b\n3,c\n",
        "1,a\n9\n2,b\n3,c\n",
        "1,a\nx,\"y\n8,inside\nz\"\n2,b\n3,c\n",
        "1,a\n9,\"x\n2,b\n3,c\n",
        "1,a\n9,\"x\n8,inside\nsays \"hi\" now\"\n2,b\n3,c\n",
        "1,a\n9,\"x\n2,b\n3,\"c\"\n",
        "1,a\n9,\"x\n2,b\n3,\"c\"",
        "9,\"x\n1,a\n2,b\n3,c\n",
        &format!("9,{}\n1,a\n2,b\n3,c\n", "x".repeat(2_000_000)),
    ] {
        println!("{rows:.40}");
        assert_keeps_one(csv, format!("id,name\n{rows}"), &expected);
    }
}

#[test]
fn one_binary_line_does_not_make_a_binary_file() {
    let logs = Logs::new();
    let lines = ["started", "got \x16\x03\x01\x02\x04\x05\x06\x10", "ready"];
    logs.append("app.log", lines.join("\n") + "\n");
    assert_eq!(logs.run(logs.source("app.log")), lines);
}

#[test]
fn lost_half_line_does_not_stop_the_next_file() {
    let logs = Logs::new();
    logs.append("app.log", "1\nhalf");
    logs.run(logs.source("app.log"));
    logs.remove("app.log");
    logs.append("app.log", "2\n");
    let pipeline = logs.start(logs.source("app.log"));
    assert_eq!(logs.caught_up(&pipeline), ["1", "2"]);
    assert_eq!(pipeline.status().gaps, 1);
}

#[test]
fn rotation_of_a_file_that_is_held_up_is_a_gap() {
    for content in ["1\ntoo long\n2\n", "too long\n2\n"] {
        for rotate in [Logs::remove, Logs::truncate] {
            let logs = Logs::new();
            let start = || logs.start_with_stop(logs.source("app.log").max_line_bytes(5));
            logs.append("app.log", content);
            let stopped = start();
            assert!(failure(&stopped).contains("max_line_bytes"));
            let _ = stopped.stop(LONG);
            rotate(&logs, "app.log");
            logs.append("app.log", "3\n");
            let pipeline = start();
            assert_eq!(logs.caught_up(&pipeline).last().unwrap(), "3");
            assert_eq!(pipeline.status().gaps, 1, "{content:?}");
        }
    }
}

#[test]
#[cfg(target_os = "linux")]
fn unreadable_file_is_remembered_across_a_restart() {
    use std::os::unix::fs::PermissionsExt;
    // Root can read any file. The change applies to this thread, and to those that it starts.
    let as_nobody = std::thread::spawn(|| {
        let _ = rustix::thread::set_thread_uid(rustix::thread::Uid::from_raw(65534));
        let logs = Logs::new();
        let set_mode = |name, mode| std::fs::set_permissions(logs.path(name), PermissionsExt::from_mode(mode)).unwrap();
        logs.append("known.log", "1\n");
        logs.run(logs.source("*.log"));
        for name in ["known.log", "rotated.log", "deleted.log", "truncated.log", "excluded.log"] {
            logs.append(name, format!("{name}\n"));
            set_mode(name, 0o200);
        }
        logs.run(logs.source("*.log"));
        logs.rename("rotated.log", "rotated.log.1");
        logs.remove("known.log");
        logs.remove("deleted.log");
        logs.truncate("truncated.log");
        set_mode("truncated.log", 0o600);
        for gaps in [3, 0] {
            let pipeline = logs.start(logs.source("*.log").exclude("excluded.log"));
            logs.caught_up(&pipeline);
            assert_eq!(pipeline.status().gaps, gaps);
            pipeline.stop(LONG).unwrap();
        }
        set_mode("rotated.log.1", 0o600);
        let pipeline = logs.start(logs.source("*.log").exclude("excluded.log"));
        assert_eq!(logs.caught_up(&pipeline), ["1", "rotated.log"]);
        assert_eq!(pipeline.status().error, None);
    });
    as_nobody.join().unwrap();
}

#[test]
fn rows_between_two_stray_quotes_become_a_dead_letter_unless_the_quote_is_named() {
    let csv = |it: TailSource| it.format(TailFormat::Csv).column_type("id", "number");
    let expected = [r#"{"id":1,"size":"a"}"#, r#"{"id":4,"size":"d"}"#];
    for rows in ["\"9,x\n2,b\n3,12\"", "9,\"x\n2,b\n3,12\""] {
        assert_eq!(assert_keeps_one(csv, format!("id,size\n1,a\n{rows}\n4,d\n"), &expected), rows.as_bytes());
    }

    let logs = Logs::new();
    logs.append("app.log", "id,size\n1,a\n9,\"x\n2,b\n3,12\"\n");
    assert_eq!(logs.run(csv(logs.source("app.log")).quote("\""))[1], r#"{"id":9,"size":"x\n2,b\n3,12"}"#);
}

#[test]
fn file_in_an_encoding_that_is_not_named_waits_for_it() {
    let logs = Logs::new();
    logs.append("app.log", Vec::from_iter("one\nZoë\n".encode_utf16().flat_map(u16::to_le_bytes)));
    let refused = logs.start(logs.source("app.log"));
    assert!(failure(&refused).contains("encoding = \"utf-16le\""));
    let _ = refused.stop(LONG);
    assert_eq!(logs.run(logs.source("app.log").encoding("utf-16le")), ["one", "Zoë"]);
}

#[test]
fn replacement_of_a_held_file_that_may_be_its_correction_is_reported() {
    for rotate in [Logs::remove, Logs::truncate] {
        let logs = Logs::new();
        let mut alerts = logs.broker.alerts().unwrap();
        let start = || logs.start_with_stop(logs.source("app.log").max_line_bytes(5));
        logs.append("app.log", "too long\n2\n");
        let stopped = start();
        assert!(failure(&stopped).contains("max_line_bytes"));
        let _ = stopped.stop(LONG);
        rotate(&logs, "app.log");
        logs.append("app.log", "other\nlines\n");
        assert_eq!(logs.caught_up(&start()), ["other", "lines"]);
        alerts_until(&mut alerts, "bytes 0 to 11 are not stored");
    }
}

#[test]
fn file_that_cannot_be_read_goes_to_the_dead_letters_once_it_is_rotated() {
    let (logs, content) = (Logs::new(), b"id,stra\xdfe\n1,a\n");
    logs.append("app.log", content);
    let pipeline = logs.start(logs.source("app.log").format(TailFormat::Csv));
    assert!(failure(&pipeline).contains("windows-1252"));
    logs.rename("app.log", "app.log.1");
    logs.append("app.log", "id,street\n2,b\n");
    crate::support::until("the dead letter", || logs.broker.topic("logs.dead").open().is_ok());
    crate::support::until("the restart", || pipeline.status().state != headwater::connect::PipelineState::Failed);
    assert_eq!(logs.caught_up(&pipeline), [r#"{"id":2,"street":"b"}"#]);
    assert_eq!(records(&logs.broker, "logs.dead")[0].value.as_deref(), Some(&content[..]));
}

#[test]
fn transform_does_not_make_a_new_file_wait_behind_a_lost_one() {
    let logs = Logs::new();
    let start = || logs.broker.source("logs", logs.source("app.log")).map(|record| record).start().unwrap();
    logs.append("app.log", "1\nunfinished");
    let pipeline = start();
    assert_eq!(logs.caught_up(&pipeline), ["1"]);
    pipeline.stop(LONG).unwrap();
    logs.remove("app.log");
    logs.append("app.log", "2\n");
    let pipeline = start();
    assert_eq!(logs.caught_up(&pipeline), ["1", "2"]);
    assert_eq!(pipeline.status().gaps, 1);
}

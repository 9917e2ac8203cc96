//! Trouble with one file: what is reported, what is bounded, and that the other files go on.

use std::time::Duration;

use headwater::Broker;
use headwater::connect::tail::TailFormat;

use crate::support::{LONG, alerts_until, header, records, until, values};
use crate::tail::{Logs, gzip};

#[test]
fn lost_lines_of_one_log_do_not_stop_the_others() {
    let logs = Logs::new();
    let mut alerts = logs.broker.alerts().unwrap();
    logs.append("a.log", "1\nlost");
    logs.append("a_ssl.log", "2\n");
    logs.run(logs.source("*.log"));
    logs.truncate("a.log");
    logs.append("a_ssl.log", "3\n");
    let pipeline = logs.start(logs.source("*.log"));
    assert_eq!(logs.caught_up(&pipeline), ["1", "2", "3"]);
    assert_eq!(pipeline.status().gaps, 1);
    alerts_until(&mut alerts, "continues with the other files");
}

#[test]
fn rotation_into_another_directory_is_reported() {
    let logs = Logs::new();
    let mut alerts = logs.broker.alerts().unwrap();
    logs.append("app.log", "1\n");
    logs.append("old/other", "");
    logs.run(logs.source("app.log"));
    logs.append("app.log", "unread\n");
    logs.rename("app.log", "old/app.log.1");
    logs.append("app.log", "2\n");
    assert_eq!(logs.run(logs.source("app.log")), ["2"]);
    alerts_until(&mut alerts, "lines after byte 2 of its earlier file may be missing");
}

#[test]
fn small_log_that_is_replaced_by_a_longer_copy_is_continued() {
    let logs = Logs::new();
    logs.append("app.log", "1\n");
    logs.run(logs.source("*.log"));
    logs.append("copy", "1\n2\n");
    logs.rename("copy", "app.log");
    assert_eq!(logs.run(logs.source("*.log")), ["2"]);
}

#[test]
fn dead_letters_of_a_rejected_file_are_bounded() {
    let logs = Logs::new();
    let mut alerts = logs.broker.alerts().unwrap();
    logs.append("a.bin", "BZh91AY&SY").set_len(64 << 20).unwrap();
    logs.append("a.bin", "end");
    logs.caught_up(&logs.start_with_dead_letters(logs.source("a.bin")));
    let letters = records(&logs.broker, "dead");
    assert_eq!(Vec::from_iter(letters.iter().map(|letter| header(letter, "hw-byte").unwrap())), ["0"]);
    alerts_until(&mut alerts, "are not in the dead letters");
}

#[test]
fn status_names_the_file_that_is_behind() {
    let logs = Logs::new();
    logs.append("a.csv", "id,total\n1,2\n");
    logs.append("b.csv", "id,total\n1,2\n");
    let pipeline = logs.start_with_stop(logs.source("*.csv").format(TailFormat::Csv).column_type("total", "number"));
    logs.caught_up(&pipeline);
    logs.append("a.csv", "2,abc\n3,4\n");
    until("the lag", || pipeline.status().lag_bytes == Some(10));
    let behind = Vec::from_iter(pipeline.status().files_behind.into_iter().map(|file| (file.path.into(), file.bytes)));
    assert_eq!(behind, [(logs.path("a.csv"), 10)] as [(std::path::PathBuf, u64); 1]);
    pipeline.stop(LONG).unwrap();
}

#[test]
fn later_phone_number_does_not_lose_its_plus() {
    let logs = Logs::new();
    logs.append("a.csv", "name,phone\na,4930120\n");
    let pipeline = logs.start_with_dead_letters(logs.source("a.csv").format(TailFormat::Csv));
    logs.caught_up(&pipeline);
    logs.append("a.csv", "b,+4930123\n");
    assert_eq!(logs.caught_up(&pipeline)[1..], [r#"{"name":"b","phone":"+4930123"}"#]);
}

#[test]
#[cfg(target_os = "linux")]
fn record_names_its_host() {
    let logs = Logs::new();
    logs.append("app.log", "1\n");
    logs.run(logs.source("app.log"));
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    assert_eq!(header(&records(&logs.broker, "logs")[0], "hw-host").unwrap(), host.trim());
}

#[test]
fn old_lines_stay_for_the_age_of_their_buffer() {
    const DAY: Duration = Duration::from_secs(86_400);
    let logs = Logs::new();
    let data = Broker::open(logs.path("data")).unwrap();
    logs.append("app.log", "2001-01-01T00:00:00Z old\n");
    for (name, has_times, declines, expected) in [
        ("old", true, false, (true, 0..1)),
        ("declined", true, true, (false, 1..1)),
        ("new", false, false, (false, 0..1)),
    ] {
        let source = logs.source("app.log");
        let source = data.source(name, if has_times { source.time_pattern(r"^\S+") } else { source });
        let configured = source.topic_config(move |config| {
            config.retention.age = Some(DAY);
            config.age_from_append &= !declines;
        });
        configured.start().unwrap().wait_until_caught_up(LONG).unwrap();
        data.housekeep().unwrap();
        let topic = data.topic(name).open().unwrap();
        assert_eq!((topic.config().expect("known").age_from_append, topic.offsets(0).unwrap()), expected, "{name}");
    }

    for age in [None, Some(DAY)] {
        let source = data.source("later", logs.source("app.log").time_pattern(r"^\S+"));
        let pipeline = source.topic_config(move |config| config.retention.age = age).start().unwrap();
        pipeline.wait_until_caught_up(LONG).unwrap();
        pipeline.stop(LONG).unwrap();
        data.housekeep().unwrap();
        assert_eq!(data.topic("later").open().unwrap().offsets(0).unwrap(), 0..1, "{age:?}");
    }
}

#[test]
fn dead_letters_have_all_of_a_long_line() {
    let logs = Logs::new();
    logs.append("app.log", format!("1\n{}\n2\n", "x".repeat(20 << 20)));
    assert_eq!(logs.caught_up(&logs.start_with_dead_letters(logs.source("app.log"))), ["1", "2"]);
    assert_eq!(values(&logs.broker, "dead").concat().len(), 20 << 20);
}

/// The kubelet compresses a generation at the next rotation, so the archive is newer than its successor.
#[test]
fn generations_that_are_compressed_late_are_read_once_and_in_order() {
    let logs = Logs::new();
    let name = |generation: u32| format!("0.log.20300107-10000{generation}");
    logs.append(&name(0), "0\n");
    logs.append("0.log", "1\n");
    assert_eq!(logs.run(logs.source("*.log")), ["1"]);
    for generation in 1..=3 {
        logs.append(&format!("{}.gz", name(generation - 1)), gzip(&format!("{}\n", generation - 1)));
        logs.remove(&name(generation - 1));
        logs.rename("0.log", &name(generation));
        logs.append("0.log", format!("{}\n", generation + 1));
    }
    assert_eq!(logs.run(logs.source("*.log")), ["2", "3", "4"]);
}

#[test]
fn carriage_return_at_which_a_runtime_divides_a_line_stays() {
    let logs = Logs::new();
    logs.append("0.log", "2030-01-07T12:00:00Z stdout P 10%\r\n2030-01-07T12:00:00Z stdout F done\r\n");
    assert_eq!(logs.run(logs.source("0.log").format(TailFormat::Cri)), ["10%\rdone"]);
}

#[test]
#[cfg(target_os = "linux")]
fn unreadable_file_is_not_forgotten_and_holds_up_nothing() {
    use std::os::unix::fs::PermissionsExt;
    // Root can read any file. The change applies to this thread, and to those that it starts.
    let as_nobody = std::thread::spawn(|| {
        let _ = rustix::thread::set_thread_uid(rustix::thread::Uid::from_raw(65534));
        let logs = Logs::new();
        let set_mode = |name, mode| std::fs::set_permissions(logs.path(name), PermissionsExt::from_mode(mode)).unwrap();
        for name in ["app.log", "other.log", "rotated.log", "deleted.log"] {
            logs.append(name, format!("{name}\n"));
        }
        ["rotated.log", "deleted.log"].into_iter().for_each(|name| set_mode(name, 0o200));
        let pipeline = logs.start(logs.source("*.log").start(headwater::connect::tail::TailStart::End));
        until("the error", || pipeline.status().error.is_some());
        logs.rename("rotated.log", "rotated.log.1");
        logs.remove("deleted.log");
        // A generation that the source has never seen under the name of its log.
        logs.append("next", "");
        set_mode("next", 0o200);
        logs.append("next", "unseen\n");
        logs.rename("next", "app.log.1");
        logs.rename("app.log", "app.log.2");
        logs.append("app.log", "1\n");
        until("the log", || logs.lines() == ["1"]);
        logs.append("other.log", "2\n");
        until("the other log and the gap", || logs.lines() == ["1", "2"] && pipeline.status().gaps == 1);
        ["rotated.log.1", "app.log.1"].into_iter().for_each(|name| set_mode(name, 0o600));
        until("both files", || logs.lines().len() == 4 && pipeline.status().error.is_none());
        let mut lines = logs.caught_up(&pipeline);
        lines.sort();
        assert_eq!(lines, ["1", "2", "rotated.log", "unseen"]);
    });
    as_nobody.join().unwrap();
}

#[test]
fn patterns_take_a_byte_that_is_not_utf_8_for_a_character() {
    let logs = Logs::new();
    logs.append("app.log", b"andr\xe9 ERROR 1\n more\nandr\xe9 DEBUG 2\nandr\xe9 INFO 3\n");
    let source = logs.source("app.log").multiline_start(r"^\S+ [A-Z]+").multiline_wait(Duration::ZERO);
    logs.start(source.include_lines("^.*(ERROR|DEBUG)").exclude_lines("^.* DEBUG")).wait_until_caught_up(LONG).unwrap();
    let stored = Vec::from_iter(records(&logs.broker, "logs").into_iter().filter_map(|record| record.value));
    assert_eq!(stored, [b"andr\xe9 ERROR 1\n more"]);
}

#[test]
fn other_stream_does_not_split_a_record_within_its_wait() {
    let logs = Logs::new();
    let lines = ["00.0Z stderr F 1 boom", "00.3Z stdout F 2 served", "00.6Z stderr F  at a"];
    logs.append("0.log", String::from_iter(lines.map(|line| format!("2030-01-07T12:00:{line}\n"))));
    let source =
        logs.source("0.log").format(TailFormat::Cri).multiline_start(r"^\d").multiline_wait(Duration::from_secs(1));
    assert_eq!(logs.run(source), ["2 served", "1 boom\n at a"]);
}

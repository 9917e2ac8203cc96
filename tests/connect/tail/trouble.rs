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
    let pipeline = logs.start(logs.source("*.csv").format(TailFormat::Csv));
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
    assert_eq!(logs.caught_up(&pipeline).len(), 1);
    assert_eq!(values(&logs.broker, "dead"), ["b,+4930123"]);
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
        assert_eq!((topic.config().age_from_append, topic.offsets(0).unwrap()), expected, "{name}");
    }
}

#[test]
fn dead_letters_of_a_long_line_are_bounded() {
    let logs = Logs::new();
    let mut alerts = logs.broker.alerts().unwrap();
    logs.append("app.log", format!("1\n{}\n2\n", "x".repeat(20 << 20)));
    assert_eq!(logs.caught_up(&logs.start_with_dead_letters(logs.source("app.log"))), ["1", "2"]);
    assert_eq!(values(&logs.broker, "dead").concat().len(), 16 << 20);
    alerts_until(&mut alerts, "are not in the dead letters");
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

//! After a restore of the broker, the sink reports the files that it has written since the backup.

use std::fs;

use headwater::connect::files::{DateFolders, FileSink};
use headwater::{Broker, Record, Start, Timestamp};
use tempfile::tempdir;

use super::{names, start};
use crate::support::LONG;

/// Sends a record on each of `days`, and runs the sink until it has written them. Returns its gaps.
fn publish(broker: &Broker, sink: FileSink, days: &[i64]) -> u64 {
    let mut producer = broker.topic("orders").open_or_create().unwrap().producer().unwrap();
    for day in days {
        producer.produce(Record::new("{}").timestamp(Timestamp(day * 86_400_000))).unwrap();
    }
    let pipeline = start(broker, sink.max_file_bytes(1));
    pipeline.wait_until_caught_up(LONG).unwrap();
    let gaps = pipeline.status().gaps;
    pipeline.stop(LONG).unwrap();
    gaps
}

/// Publishes five records, makes a backup, and calls `lose`. Returns the gaps of two starts from the backup.
fn gaps_after_restore(
    sink: FileSink,
    lose: impl FnOnce(&Broker),
    later: impl Fn() -> FileSink,
    days: &[i64],
) -> [u64; 2] {
    let directory = tempdir().unwrap();
    let broker = Broker::open(directory.path().join("data")).unwrap();
    assert_eq!(publish(&broker, sink, &[0, 0, 0, 1, 1]), 0);
    broker.backup(directory.path().join("backup")).unwrap();
    lose(&broker);
    [(); 2].map(|()| {
        let restored = Broker::open(directory.path().join("backup")).unwrap();
        let gaps = publish(&restored, later(), days);
        restored.close(LONG).unwrap();
        gaps
    })
}

/// Checks the sinks that `target` returns. It is called once for each case, and must return an empty target.
pub(super) fn assert_found_in_any_folder<S: Fn() -> FileSink>(target: impl Fn() -> S) {
    use DateFolders::{Day, Hour, None};
    for (before, after) in [(None, None), (Day, Day), (Hour, Hour), (None, Day), (Hour, None)] {
        for (lost, gaps) in [(&[2][..], 1), (&[], 0)] {
            let sink = target();
            let lose = |broker: &Broker| assert_eq!(publish(broker, sink().date_folders(before), lost), 0);
            let found = gaps_after_restore(sink().date_folders(before), lose, || sink().date_folders(after), &[3]);
            assert_eq!(found, [gaps, 0], "{before:?}, then {after:?}");
        }
    }
}

#[test]
fn restore_is_reported_once_whichever_folder_has_the_later_files() {
    assert_found_in_any_folder(|| {
        let lake = tempdir().unwrap();
        move || FileSink::directory(lake.path())
    });
}

#[test]
fn restore_is_reported_without_a_new_record_and_without_the_first_later_file() {
    let lake = tempdir().unwrap();
    let sink = || FileSink::directory(lake.path());
    let lose = |broker: &Broker| {
        publish(broker, sink(), &[2, 2]);
        let directory = lake.path().join("orders");
        fs::remove_file(directory.join(&names(&directory)[5])).unwrap();
    };
    assert_eq!(gaps_after_restore(sink(), lose, sink, &[]), [1, 0]);
}

#[test]
fn restore_is_reported_if_a_reset_has_begun_the_later_files() {
    let lake = tempdir().unwrap();
    let sink = || FileSink::directory(lake.path());
    let lose = |broker: &Broker| {
        broker.sink("lake", Start::Earliest, sink()).topics(["orders"]).reset(Start::Earliest).unwrap();
        assert_eq!(publish(broker, sink(), &[2]), 0);
    };
    assert_eq!(gaps_after_restore(sink(), lose, sink, &[3]), [1, 0]);
}

//! Folders by date, compression, and directories that are not as the sink has left them.

use std::fs;
use std::process::Command;

use headwater::connect::files::{DateFolders, FileCompression, FileFormat, FileSink};
use headwater::{Broker, Record, Timestamp};
use tempfile::tempdir;

use super::{assert_each_once, drain, files, names, send, start, use_offsets_twice, value};
use crate::support::{LONG, failure, until};

#[test]
fn file_is_not_replaced_after_a_restore() {
    let lake = tempdir().unwrap();
    use_offsets_twice(|| FileSink::directory(lake.path()));
    assert_each_once(&files(lake.path()), 0..3);
}

/// A file stands where the sink's directory, or that of a topic or a date, should be.
#[test]
fn sink_continues_when_an_obstacle_has_gone() {
    for obstacle in ["lake", "lake/orders", "lake/orders/dt=1970-01-02"] {
        let (root, broker) = (tempdir().unwrap(), Broker::in_memory().unwrap());
        let (obstacle, mut producer) =
            (root.path().join(obstacle), broker.topic("orders").create().unwrap().producer().unwrap());
        for (id, time) in [(0, 0), (1, 86_400_000), (2, 1)] {
            producer.produce(Record::new(&value(id)).timestamp(Timestamp(time))).unwrap();
        }
        fs::create_dir_all(obstacle.parent().unwrap()).unwrap();
        fs::write(&obstacle, "").unwrap();
        let sink = FileSink::directory(root.path().join("lake")).flush_interval(Default::default());
        let pipeline = start(&broker, sink.date_folders(DateFolders::Day));
        assert!(failure(&pipeline).contains("a file is in the way"));
        fs::remove_file(obstacle).unwrap();
        until("the recovery", || pipeline.wait_until_caught_up(LONG).is_ok());
        let content = |day| {
            let folder = root.path().join("lake/orders").join(day);
            String::from_iter(names(&folder).iter().map(|name| fs::read_to_string(folder.join(name)).unwrap()))
        };
        assert_eq!(["dt=1970-01-01", "dt=1970-01-02"].map(content), ["{\"id\":0}\n{\"id\":2}\n", "{\"id\":1}\n"]);
    }
}

#[test]
fn any_timestamp_has_a_folder() {
    let (lake, broker) = (tempdir().unwrap(), Broker::in_memory().unwrap());
    let mut producer = broker.topic("orders").create().unwrap().producer().unwrap();
    for time in (0..24).map(|hour| 1_709_164_800_000 + hour * 3_600_000).chain([i64::MAX]) {
        producer.produce(Record::new("{}").timestamp(Timestamp(time))).unwrap();
    }
    drain(&broker, FileSink::directory(lake.path()).date_folders(DateFolders::Hour));
    assert_eq!(names(&lake.path().join("orders")), ["dt=2024-02-29", "dt=__HIVE_DEFAULT_PARTITION__"]);
    assert_eq!(
        names(&lake.path().join("orders/dt=2024-02-29")),
        Vec::from_iter((0..24).map(|hour| format!("hr={hour:02}")))
    );
}

#[test]
fn compressed_lines_are_read_by_other_decoders() {
    for (compression, extension) in [(FileCompression::Gzip, ".jsonl.gz"), (FileCompression::Zstd, ".jsonl.zst")] {
        let (lake, broker) = (tempdir().unwrap(), Broker::in_memory().unwrap());
        send(&broker, 1, 0..5000);
        drain(&broker, FileSink::directory(lake.path()).compression(compression));
        let [name] = &names(&lake.path().join("orders"))[..] else { panic!("not one file") };
        let (path, mut plain) = (lake.path().join("orders").join(name), Vec::new());
        match compression {
            FileCompression::Gzip => plain = Command::new("gzip").arg("-dc").arg(&path).output().unwrap().stdout,
            _ => {
                _ = std::io::copy(
                    &mut ruzstd::decoding::StreamingDecoder::new(fs::File::open(&path).unwrap()).unwrap(),
                    &mut plain,
                )
                .unwrap()
            }
        }
        assert!(name.ends_with(extension) && fs::metadata(path).unwrap().len() < plain.len() as u64 / 3, "{name}");
        assert_each_once(&[(name.clone(), String::from_utf8(plain).unwrap())].into(), 0..5000);
    }
}

#[test]
fn unordered_records_make_one_file_for_each_folder() {
    let (lake, broker) = (tempdir().unwrap(), Broker::in_memory().unwrap());
    let mut producer = broker.topic("orders").create().unwrap().producer().unwrap();
    for hour in (0..500).map(|number| number % 48) {
        producer.produce(Record::new("{}").timestamp(Timestamp(hour * 3_600_000))).unwrap();
    }
    drain(&broker, FileSink::directory(lake.path()).date_folders(DateFolders::Hour));
    let folder = |hour: u32| lake.path().join(format!("orders/dt=1970-01-0{}/hr={:02}", 1 + hour / 24, hour % 24));
    assert_eq!(Vec::from_iter((0..48).map(|hour| names(&folder(hour)).len())), [1; 48]);
}

#[test]
fn text_archive_has_the_lines_as_they_were() {
    let (lake, broker) = (tempdir().unwrap(), Broker::in_memory().unwrap());
    let mut producer = broker.topic("orders").create().unwrap().producer().unwrap();
    producer.send_batch(&[Record::new("a \"b\""), Record::new(b"caf\xe9")]).unwrap();
    drain(&broker, FileSink::directory(lake.path()).format(FileFormat::Text));
    let [name] = &names(&lake.path().join("orders"))[..] else { panic!("not one file") };
    assert!(name.ends_with(".log"), "{name}");
    assert_eq!(fs::read(lake.path().join("orders").join(name)).unwrap(), b"a \"b\"\ncaf\xe9\n");
}

#[test]
fn field_that_a_date_folder_hides_is_reported() {
    let formats = [
        FileFormat::default(),
        #[cfg(feature = "parquet")]
        FileFormat::Parquet,
    ];
    for format in formats {
        let (lake, broker) = (tempdir().unwrap(), Broker::in_memory().unwrap());
        let mut alerts = broker.alerts().unwrap();
        let records = [r#"{"inner":{"dt":1},"unit":"dt"}"#, r#"{"HR":142}"#].map(Record::new);
        broker.topic("orders").create().unwrap().producer().unwrap().send_batch(&records).unwrap();
        drain(&broker, FileSink::directory(lake.path()).format(format).date_folders(DateFolders::Hour));
        let alert = alerts.recv_timeout(crate::support::LONG).unwrap().expect("an alert").to_string();
        assert!(alert.contains("in place of the field \"HR\""), "{alert}");
    }
}

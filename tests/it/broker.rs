//! Opening a broker. These tests guard against writing into an unrelated or locked directory, and against rejecting a
//! valid one.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Stdio;

use headwater::fs::Simulated;
use headwater::fs::simulated::{Fault, FaultKind, OpKind};
use headwater::{Broker, Error, Record};

use crate::support::{
    DATA, builder_on, close, directory, files, open_dir, open_on, segments, simulated_fs, unsynced_producer,
};
use crate::support::{small_topic, values};

#[test]
fn open_creates_parent_directories_and_reopen_keeps_data() {
    let dir = directory();
    let path = dir.path().join("a/b/c");
    let broker = open_dir(&path);
    assert_eq!(broker.data_dir(), path);
    assert_eq!(broker.topics().expect("known"), []);
    unsynced_producer(&small_topic(&broker, "orders")).produce(Record::new("v0")).expect("sent");
    close(broker);
    let broker = open_dir(&path);
    assert_eq!(broker.topics().expect("known").iter().map(|name| name.as_str()).collect::<Vec<_>>(), ["orders"]);
    assert_eq!(values(&small_topic(&broker, "orders")), ["v0"]);
}

#[cfg(unix)]
fn mode(path: &Path) -> u32 {
    std::os::unix::fs::MetadataExt::mode(&fs::metadata(path).expect("the file exists")) & 0o777
}

#[cfg(unix)]
fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode)).expect("mode set");
}

/// Returns `path` and everything below it whose mode has any of `bits`.
#[cfg(unix)]
fn with_bits(path: &Path, bits: u32) -> Vec<std::path::PathBuf> {
    let below = fs::read_dir(path).into_iter().flatten().flat_map(|it| with_bits(&it.expect("listed").path(), bits));
    below.chain((mode(path) & bits != 0).then(|| path.to_owned())).collect()
}

/// Otherwise other users of the machine could read all records and guess passwords offline.
#[test]
#[cfg(unix)]
fn data_directory_and_backup_are_private_whoever_has_made_the_directory() {
    let dir = directory();
    for (name, exists) in [("new", false), ("old", true)] {
        let (data, backup) = (dir.path().join(name), dir.path().join(format!("{name}-backup")));
        for path in [&data, &backup].into_iter().filter(|_| exists) {
            fs::create_dir(path).expect("made");
            set_mode(path, 0o775);
        }
        let broker = open_dir(&data);
        let mut producer = broker.topic("orders").partitions(2).create().unwrap().producer().unwrap();
        producer.send_batch(&[0, 1].map(|partition| Record::new("v").partition(partition))).expect("sent");
        broker.backup(&backup).expect("backed up");
        close(broker);
        assert_eq!([with_bits(&data, 0o077), with_bits(&backup, 0o077)].concat(), [] as [&Path; 0]);
    }
}

#[test]
#[cfg(unix)]
fn open_closes_its_own_files_that_others_could_read() {
    // The mode of the directory before and after, and that of `meta` after. A sticky directory is a common one, like /tmp.
    for (before, after, meta) in [(0o755, 0o700, 0o600), (0o2755, 0o750, 0o640), (0o1777, 0o777, 0o600)] {
        let dir = directory();
        let path = |name| dir.path().join(name);
        let broker = open_dir(dir.path());
        small_topic(&broker, "orders");
        close(broker);
        fs::write(path("notes.txt"), "").expect("written");
        for (name, mode) in [("", before), ("topics", 0o755), ("meta", 0o644), ("notes.txt", 0o644)] {
            set_mode(&path(name), mode);
        }
        close(open_dir(dir.path()));
        let modes = ["", "meta", "notes.txt"].map(|name| mode(&path(name)));
        assert_eq!((modes, mode(&path("topics")) & 0o007), ([after, meta, 0o644], 0), "{before:o}");
    }
}

#[test]
#[cfg(target_os = "linux")]
fn set_group_id_bit_shares_the_contents_but_not_a_new_data_directory() {
    let dir = directory();
    let modes = |data: &Path| {
        let broker = open_dir(data);
        let partition = data.join(format!("topics/{}-0", small_topic(&broker, "orders").id()));
        close(broker);
        [data, &data.join("topics"), &partition, &data.join("meta"), &partition.join("control")].map(mode)
    };
    let shared = dir.path().join("shared");
    fs::create_dir(&shared).expect("made");
    let allowed_by_umask = mode(&shared);
    set_mode(&shared, 0o2750);
    let (subdirectory, file) = (0o750 & allowed_by_umask, 0o640 & allowed_by_umask);
    assert_eq!(modes(&shared), [0o750, subdirectory, subdirectory, file, file]);
    assert_eq!(modes(&shared.join("new")), [0o700, 0o700, 0o700, 0o600, 0o600]);
}

#[test]
fn open_accepts_empty_or_partly_initialized_directory() {
    let dir = directory();
    close(open_dir(dir.path()));

    let fs = simulated_fs();
    fs.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncDir));
    let refusal = builder_on(&fs).open().expect_err("the directory cannot be synced");
    assert!(matches!(&refusal, Error::Io { what: "sync", path, .. } if path == Path::new(DATA)), "{refusal}");
    close(open_on(&fs));
}

#[test]
fn unrelated_directory_is_rejected_and_left_unchanged() {
    let dir = directory();
    fs::write(dir.path().join("photo.jpg"), "a photo").expect("written");
    let refusal = Broker::open(dir.path()).expect_err("not a data directory");
    assert!(matches!(&refusal, Error::NotADataDirectory { path, .. } if path == dir.path()), "{refusal}");
    assert!(refusal.to_string().contains("photo.jpg"), "{refusal}");
    assert!(!refusal.is_retriable() && !refusal.is_invalid_input(), "{refusal:?}");
    let names: Vec<_> = fs::read_dir(dir.path()).expect("listed").map(|e| e.expect("an entry").file_name()).collect();
    assert_eq!(names, ["photo.jpg"]);

    close(open_dir(&dir.path().join("data")));
    fs::write(dir.path().join("data/note"), "mine").expect("written");
    close(open_dir(&dir.path().join("data"))); // an unrelated file in a data directory is ignored
}

#[test]
fn open_rejects_a_file_and_paths_below_it() {
    let dir = directory();
    let file = dir.path().join("file");
    fs::write(&file, "content").expect("written");
    for path in [file.clone(), file.join("below")] {
        let refusal = Broker::open(&path).expect_err("not a directory");
        assert!(matches!(&refusal, Error::NotADataDirectory { reason, .. } if reason.contains("file")), "{refusal}");
    }
    assert_eq!(fs::read(&file).expect("still there"), b"content");
}

#[test]
fn missing_data_dir_error_names_the_setting() {
    let refusal = Broker::builder().open().expect_err("no directory");
    assert!(matches!(refusal, Error::InvalidConfig { setting: "log.dirs", .. }), "{refusal}");
    assert!(refusal.is_invalid_input());
}

#[test]
fn io_error_on_open_names_operation_and_path() {
    let fs = simulated_fs();
    for (kind, what) in [(OpKind::CreateDir, "create"), (OpKind::Lock, "lock"), (OpKind::List, "list")] {
        // The directory must exist, or there is nothing to list.
        let path = Path::new(DATA);
        headwater::fs::Fs::create_dir(&fs, path).expect("made");
        fs.fail(Fault::once(FaultKind::Eio).only(kind));
        match builder_on(&fs).open().expect_err("injected I/O error") {
            Error::Io { what: said, path: at, .. } => assert!(said == what && at.starts_with(path), "{said} {at:?}"),
            other => panic!("{other}"),
        }
        drop(open_on(&fs));
    }
}

#[test]
fn directory_stays_locked_until_last_handle_is_dropped() {
    for is_simulated in [false, true] {
        let (dir, fs) = (directory(), simulated_fs());
        let open = || match is_simulated {
            true => builder_on(&fs).open(),
            false => Broker::open(dir.path()),
        };
        let broker = open().expect("the first");
        let refusal = open().expect_err("the second");
        assert!(refusal.is_retriable(), "{refusal}");
        let Error::Locked { path, holder } = refusal else { panic!("{refusal}") };
        assert_eq!((path.as_path(), holder), (broker.data_dir(), Some(std::process::id())));

        let topic = small_topic(&broker, "t");
        drop(broker);
        assert_eq!(open().expect_err("a topic is left").kind(), "locked");
        let producer = topic.producer().expect("a producer");
        let consumer = topic.consumer(headwater::Start::Latest).build().expect("a consumer");
        drop(topic);
        assert_eq!(open().expect_err("a producer is left").kind(), "locked");
        drop(producer);
        assert_eq!(open().expect_err("a consumer is left").kind(), "locked");
        drop(consumer);
        open().expect("nothing is left");
    }
}

/// Child process of `directory_is_locked_until_holding_process_dies`; not a test by itself.
#[test]
#[ignore = "run by directory_is_locked_until_holding_process_dies"]
fn child_process_holds_directory_until_stdin_closes() {
    let path = std::env::var_os("HEADWATER_TEST_DIR").expect("the parent sets HEADWATER_TEST_DIR");
    let broker = Broker::open(path).expect("the directory is unlocked");
    unsynced_producer(&small_topic(&broker, "t")).produce(Record::new("theirs")).expect("sent");
    let mut out = std::io::stdout();
    writeln!(out, "\nit is open").and_then(|()| out.flush()).expect("stdout is open");
    std::io::stdin().read_line(&mut String::new()).expect("stdin is readable");
}

#[test]
fn directory_is_locked_until_holding_process_dies() {
    let dir = directory();
    let mut child = crate::support::this_program()
        .args(["--ignored", "--exact", "broker::child_process_holds_directory_until_stdin_closes"])
        .env("HEADWATER_TEST_DIR", dir.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("another process");
    let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
    let is_open = lines.map_while(Result::ok).any(|line| line == "it is open");
    let refused = Broker::open(dir.path());
    child.kill().expect("it runs"); // SIGKILL: the child cannot release the lock itself
    child.wait().expect("it ends");
    assert!(is_open, "the other process could not open the directory");
    let Err(Error::Locked { holder, .. }) = refused else { panic!("two processes have one directory: {refused:?}") };
    assert_eq!(holder, Some(child.id()));
    assert_eq!(values(&small_topic(&open_dir(dir.path()), "t")), ["theirs"], "acked before the kill");
}

#[test]
fn replacing_or_deleting_the_lock_file_admits_no_second_broker() {
    let dir = directory();
    let (lock, other) = (dir.path().join("LOCK"), dir.path().join("other"));
    let broker = open_dir(dir.path());
    fs::write(&other, "").expect("written");
    // Windows refuses both changes. Elsewhere, the lock on `topics/` remains.
    assert_eq!(fs::rename(&other, &lock).is_err(), cfg!(windows));
    assert_eq!(fs::remove_file(&lock).is_err(), cfg!(windows));
    assert!(matches!(Broker::open(dir.path()), Err(Error::Locked { .. })));
    close(broker);
    close(open_dir(dir.path()));
}

#[test]
fn files_of_newer_version_are_rejected_and_left_unchanged() {
    let meta = |fs: &Simulated| {
        fs.corrupt("/data/meta", |bytes| {
            let text = String::from_utf8(bytes.clone()).expect("text").replacen("meta 2", "meta 4", 1);
            *bytes = text.into_bytes();
        })
    };
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    unsynced_producer(&topic).produce(Record::new("v0")).expect("sent");
    let segment = segments(&fs, &topic).remove(0);
    let control = files(&fs, &topic, "control").remove(0);
    close(broker);
    drop(topic);

    let later = fs.kill();
    meta(&later).expect("exists");
    let before = later.read_file("/data/meta").expect("the file exists");
    let refusal = builder_on(&later).open().expect_err("newer metadata version");
    assert!(matches!(&refusal, Error::UnsupportedVersion { path, found: 4, supported: 3 } if path.ends_with("meta")));
    assert_eq!(later.read_file("/data/meta").expect("the file exists"), before);

    // Sets the version and checksum as a later release would. The position of the checksum is found by search.
    let bump = |bytes: &mut [u8]| {
        let holds = |at: &usize| crc32fast::hash(&bytes[..*at]).to_le_bytes() == bytes[*at..*at + 4];
        if let Some(crc_at) = (12..200).find(holds) {
            bytes[8] = 4;
            let crc = crc32fast::hash(&bytes[..crc_at]);
            bytes[crc_at..crc_at + 4].copy_from_slice(&crc.to_le_bytes());
        }
    };
    type Bump<'a> = &'a dyn Fn(&mut Vec<u8>);
    let cases: [(_, Bump<'_>); 2] = [
        (&control, &|bytes| [0, 4096].into_iter().for_each(|slot| bump(&mut bytes[slot..]))),
        (&segment, &|bytes| bump(bytes)),
    ];
    for (path, bump) in cases {
        let later = fs.kill();
        later.corrupt(path, bump).expect("the file exists");
        let before = later.read_file(path).expect("the file exists");
        let refusal = open_on(&later).topic("t").open().expect_err("a later version");
        let Error::UnsupportedVersion { path: named, found: 4, .. } = &refusal else { panic!("{refusal}") };
        assert_eq!(named, path);
        assert!(later.read_file(path).expect("the file exists") == before, "{path:?} was changed");
    }
}

#[test]
fn corrupt_topic_metadata_is_rejected_not_treated_as_empty() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    small_topic(&broker, "t");
    close(broker);
    type Change = fn(&mut Vec<u8>);
    let changes: [Change; 4] =
        [|bytes| bytes.clear(), |bytes| bytes.truncate(20), |bytes| bytes[20] ^= 1, |bytes| bytes.fill(0)];
    for change in changes {
        let damaged = fs.kill();
        damaged.corrupt("/data/meta", change).expect("the file exists");
        let refusal = builder_on(&damaged).open().expect_err("corrupt");
        assert!(matches!(&refusal, Error::NotADataDirectory { reason, .. } if reason.contains("meta")), "{refusal}");
    }
}

#[test]
fn in_memory_brokers_are_independent_and_clones_share_state() {
    let (one, other) = (Broker::in_memory().expect("a broker"), Broker::in_memory().expect("another"));
    let clone = one.clone();
    unsynced_producer(&small_topic(&one, "t")).produce(Record::new("v0")).expect("sent");
    drop(one);
    assert_eq!(other.topic("t").open().expect_err("does not exist").kind(), "unknown_topic");
    assert_eq!(values(&clone.topic("t").open().expect("opened")), ["v0"]);
}

//! `headwater backup`, the options for corrupt data, and backups with transactions and of cluster nodes.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Broker, ClusterConfig, Record};

use crate::cli::run;
use crate::daemon::Daemon;
use crate::support::{
    TEST_TIMEOUT, builder_on, close, directory, join_thread, open_dir, open_on, partition_of, small_topic, wait_until,
};
use crate::transactions::{Reader, TransactionalProducer};

fn text(path: &Path) -> &str {
    path.to_str().expect("a plain path")
}

#[test]
fn backup_command_copies_running_and_stopped_daemon() {
    let dir = directory();
    let [data, live, stopped] = ["data", "live", "stopped"].map(|name| dir.path().join(name));
    let (data, live, stopped) = (text(&data), text(&live), text(&stopped));
    let mut daemon = Daemon::start(&["serve", "--dir", data, "--listen", "127.0.0.1:0"]);
    let address = daemon.address().to_string();
    for command in [&["topics", "create", "t"][..], &["produce", "t", "one"], &["produce", "t", "two"]] {
        assert_eq!(run(&[command, &["--broker", &address]].concat()).0, 0);
    }
    let (code, line, _) = run(&["backup", "--dir", data, live, "--json"]);
    assert!(code == 0 && line.contains("\"topics\":1,"), "{code}: {line}");
    drop(daemon);
    assert_eq!(run(&["backup", "--dir", data, stopped]).0, 0);
    for copy in [live, stopped] {
        assert_eq!(run(&["verify", copy]).0, 0);
        assert_eq!(run(&["consume", "t", "--dir", copy]), (0, "one\ntwo\n".into(), String::new()));
    }
    assert_eq!(run(&["backup", "--dir", data, live]).0, 4);
    assert_eq!(run(&["backup", "--dir", data, &format!("{data}/copy")]).0, 2);
    assert_eq!(run(&["backup", "--dir", &format!("{data}-not"), &format!("{live}2")]).0, 3);
}

/// Flips a bit in the first segment that holds these bytes.
fn corrupt(data: &Path, bytes: &[u8]) {
    for partition in fs::read_dir(data.join("topics")).expect("listed") {
        let path = partition.expect("an entry").path().join(format!("{:020}.log", 0));
        let mut file = fs::read(&path).expect("a segment");
        if let Some(at) = file.windows(bytes.len()).position(|window| window == bytes) {
            file[at] ^= 1;
            return fs::write(path, file).expect("written");
        }
    }
    panic!("no segment holds {bytes:?}");
}

fn three_records(data: &Path) {
    let broker = open_dir(data);
    let mut producer = small_topic(&broker, "t").producer().expect("built");
    ["first", "second", "third"].iter().for_each(|value| _ = producer.produce(Record::new(value)).expect("sent"));
    broker.group("billing").set_offsets(&[(partition_of("t", 0), 1)], "").expect("committed");
    close(broker);
}

#[test]
fn commands_apply_corruption_policy_and_report_skips() {
    let dir = directory();
    let data = text(dir.path());
    three_records(dir.path());
    let (code, _, told) = run(&["produce", "t", &"x".repeat(9000), "--dir", data, "--min-free-bytes", "999999G"]);
    assert!(code == 1 && told.contains("min_free_bytes"), "{code}: {told}");
    assert_eq!(run(&["topics", "list", "--broker", "127.0.0.1:0", "--on-damage", "skip"]).0, 2);

    corrupt(dir.path(), b"second");
    let (code, _, told) = run(&["consume", "t", "--dir", data]);
    assert!(code == 5 && told.contains("--on-damage skip"), "{code}: {told}");
    let salvage = directory();
    let (dump, copy) = (salvage.path().join("t.jsonl"), salvage.path().join("copy"));
    fs::write(&dump, run(&["dump", data, "--topic", "t"]).1).expect("written");
    let (code, _, told) = run(&["import", "--topic", "t", "--dir", text(&copy), text(&dump)]);
    assert!(code == 0 && told.contains("line 2 is a damage report"), "{code}: {told}");
    assert_eq!(run(&["consume", "t", "--dir", text(&copy)]).1, "first\nthird\n");
    for policy in ["skip", "quarantine"] {
        let (code, values, told) = run(&["consume", "t", "--dir", data, "--on-damage", policy]);
        assert!(
            code == 0 && values == "first\nthird\n" && told.contains("offsets 1..2 of t-0"),
            "{code}: {values}{told}"
        );
        assert_eq!(dir.path().join("quarantine").exists(), policy == "quarantine");
    }
    let mut daemon = Daemon::start(&["serve", "--dir", data, "--listen", "127.0.0.1:0", "--on-damage", "skip"]);
    assert_eq!(run(&["consume", "t", "--broker", &daemon.address().to_string()]).1, "first\nthird\n");
    let alert = join_thread("an alert", std::thread::spawn(move || daemon.wait_for_line("alert ")));
    assert!(alert.contains("offsets 1..2 of t-0"), "{alert}");
}

#[test]
fn commands_read_the_shared_log_and_report_its_corruption() {
    let machine = Simulated::new(1);
    let broker = Broker::builder().fs(machine.clone()).data_dir("/data").open().expect("opened");
    let mut producer = broker.topic("t").partitions(2).segment_bytes(64 << 10).create().expect("a topic").producer();
    for value in ["first", "second"] {
        let records = [0, 1].map(|partition| Record::new(value).partition(partition));
        producer.as_mut().expect("built").send_batch(&records).expect("sent");
    }
    let (crashed, dir) = (machine.crash(0), directory());
    for path in crashed.files() {
        let copy = dir.path().join(path.strip_prefix("/").expect("absolute"));
        fs::create_dir_all(copy.parent().expect("a directory")).expect("created");
        fs::write(copy, crashed.read_file(path).expect("a file")).expect("written");
    }
    let [data, copy, partial] = ["data", "copy", "partial"].map(|name| dir.path().join(name));
    let (wal, data, copy) = (data.join("wal-1.redo"), text(&data), text(&copy));
    let (code, table, _) = run(&["verify", data]);
    assert!(code == 0 && table.matches("whole").count() == 2, "{code}: {table}");
    assert_eq!(run(&["dump", data]).1.lines().count(), 4);
    assert_eq!(run(&["backup", "--dir", data, copy]).0, 0);
    assert_eq!(run(&["dump", copy]), run(&["dump", data]));

    let mut bytes = fs::read(&wal).expect("a shared file");
    bytes[4096 + 100] ^= 1;
    fs::write(&wal, bytes).expect("written");
    for command in [&["verify", data][..], &["dump", data], &["backup", "--dir", data, text(&partial)]] {
        let (code, _, told) = run(command);
        assert!(code == 5 && told.contains("wal-1.redo") && told.contains("byte 4096"), "{command:?}: {code}: {told}");
    }
    assert!(run(&["verify", data, "--json"]).1.contains(r#""topic":"__wal""#));
    assert_eq!(run(&["backup", "--dir", data, text(&partial), "--on-damage", "skip"]).0, 0);
}

#[test]
fn verify_exit_code_matches_opening_the_directory() {
    type Harm = fn(&Path);
    let harms: [(&str, i32, Harm); 5] = [
        ("corrupt offsets", 5, |data| corrupt(data, b"billing")),
        ("no meta", 3, |data| fs::remove_file(data.join("meta")).expect("removed")),
        ("no topics", 3, |data| fs::remove_dir_all(data.join("topics")).expect("removed")),
        ("empty topics", 5, |data| {
            fs::remove_dir_all(data.join("topics"))
                .and_then(|()| fs::create_dir(data.join("topics")))
                .expect("emptied");
        }),
        ("no lock", 0, |data| fs::remove_file(data.join("LOCK")).expect("removed")),
    ];
    for (what, code, harm) in harms {
        let dir = directory();
        let data = text(dir.path());
        three_records(dir.path());
        harm(dir.path());
        let codes = (run(&["verify", data]).0, run(&["groups", "describe", "billing", "--dir", data]).0);
        assert_eq!(codes, (code, code), "{what}");
        if what == "no meta" {
            let (code, values, _) = run(&["dump", data]);
            assert!(code == 3 && values.contains("\"value\":\"third\""), "{code}: {values}");
        }
    }
}

fn committed_numbers(broker: &Broker, topic: &str) -> Vec<u32> {
    let port = broker.listen("127.0.0.1:0").expect("a port");
    // A new instance of the producer aborts the transaction that the copy has open.
    TransactionalProducer::new(&[port.addr()], "loader", TEST_TIMEOUT);
    let mut reader = Reader::new(&[port.addr()], topic);
    wait_until("all records to be read", || reader.read());
    reader.numbers
}

#[test]
fn transaction_is_atomic_in_a_backup() {
    let fs = Simulated::memory();
    let broker = open_on(&fs);
    // Topics are copied in name order, so one of these is copied before the transaction log and one after it.
    let topics = ["A", "b"].map(|name| small_topic(&broker, name).name().to_string());
    let port = broker.listen("127.0.0.1:0").expect("a port");
    let loader = Mutex::new(TransactionalProducer::new(&[port.addr()], "loader", TEST_TIMEOUT));
    // Each transaction takes three steps and writes its number to both topics. Those with odd numbers are aborted.
    let steps = Arc::new(AtomicU32::new(0));
    let (taken, names) = (Arc::clone(&steps), topics.clone());
    let step = Arc::new(move || {
        let (mut loader, step) = (loader.lock().expect("no panic"), taken.fetch_add(1, Ordering::SeqCst));
        match names.get(step as usize % 3) {
            Some(topic) => assert_eq!((loader.add(topic), loader.send(topic, step / 3)), (0, 0)),
            None => assert_eq!(loader.end((step / 3).is_multiple_of(2)), 0),
        }
    });
    for budget in 0..24 {
        // Run one step before each of the backup's first `budget` segment operations, so that each backup sees a
        // different interleaving.
        let (left, theirs) = (AtomicU32::new(budget), Arc::clone(&step));
        fs.on_operation(move |_, operation| {
            let is_copying =
                operation.path.starts_with("/copies") && operation.path.extension().is_some_and(|end| end == "log");
            if is_copying && left.load(Ordering::SeqCst) > 0 {
                left.fetch_sub(1, Ordering::SeqCst);
                theirs();
            }
        });
        let (ended_before, target) = (steps.load(Ordering::SeqCst) / 3, format!("/copies/{budget}"));
        broker.backup(&target).expect("backed up");
        fs.on_operation(|_, _| {});
        let copy = builder_on(&fs).data_dir(target).open().expect("the copy opens");
        let [one, other] = topics.each_ref().map(|topic| committed_numbers(&copy, topic));
        assert_eq!(one, other, "budget {budget}");
        assert!(one.iter().copied().eq((0..).step_by(2).take(one.len())), "budget {budget}: {one:?}");
        assert!(one.len() as u32 >= ended_before.div_ceil(2), "budget {budget}: {one:?} after {ended_before}");
    }
}

#[test]
fn directory_of_a_node_is_not_backed_up_and_agrees_with_verify() {
    let dir = directory();
    let (data, copy) = (dir.path().join("data"), dir.path().join("copy"));
    let open = || {
        let cluster = ClusterConfig::new("a", "127.0.0.1:0").insecure();
        Broker::builder().data_dir(&data).min_free_bytes(0).cluster(cluster).open()
    };
    let node = open().expect("a node");
    small_topic(&node, "t").producer().expect("built").produce(Record::new("v0")).expect("sent");
    node.close(Duration::from_secs(30)).expect("closed");
    let (code, _, told) = run(&["backup", "--dir", text(&data), text(&copy)]);
    assert!(code == 1 && told.contains("cannot back up a cluster") && !copy.exists(), "{code}: {told}");
    assert_eq!(run(&["verify", text(&data)]).0, 0);

    let aside = dir.path().join("aside");
    for (name, is_truncated) in [("identity", false), ("identity", true), ("log", false), ("shard-0", true)] {
        let path = data.join("cluster").join(name);
        let existed = fs::rename(&path, &aside).is_ok();
        if is_truncated {
            fs::write(&path, "headwater").expect("written");
        }
        let (_, _, told) = run(&["verify", text(&data), "--json"]);
        let refusal = open().expect_err(name);
        assert!(told.contains(&format!("\"error\":\"{}\"", refusal.kind())), "{name}: {refusal}, but {told}");
        let _ = fs::remove_dir_all(&path);
        if existed {
            fs::rename(&aside, &path).expect("restored");
        }
    }
}

#[test]
fn client_reads_to_the_end_past_a_skipped_last_batch() {
    let dir = directory();
    three_records(dir.path());
    corrupt(dir.path(), b"third");
    let mut daemon =
        Daemon::start(&["serve", "--dir", text(dir.path()), "--listen", "127.0.0.1:0", "--on-damage", "skip"]);
    let address = daemon.address().to_string();
    let reading = std::thread::spawn(move || run(&["consume", "t", "--broker", &address]));
    let (code, values, told) = join_thread("the end of the topic", reading);
    assert_eq!((code, &*values), (0, "first\nsecond\n"), "{told}");
}

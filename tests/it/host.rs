//! Actions of the host process while a broker is open: changing the working directory, spawning programs, and signals.

use std::process::Command;

use headwater::{Broker, Record};

use crate::support::{close, directory, numbered, open_dir, small_topic, this_program, values};

/// The variable that tells a test that it runs in a process of its own.
const IS_HOST: &str = "HEADWATER_TEST_HOST";

/// Runs `body` in a process of its own with an empty working directory, as the test `name`.
#[cfg(target_os = "linux")]
fn in_own_process(name: &str, body: impl FnOnce()) {
    if std::env::var_os(IS_HOST).is_some() {
        return body();
    }
    let dir = directory();
    let output = this_program().arg(name).env(IS_HOST, "1").current_dir(&dir).output().expect("it starts");
    assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
}

#[test]
fn relative_data_directory_survives_chdir() {
    // The working directory belongs to the whole process, so the test runs again in a process of its own.
    let large = "x".repeat(10_000);
    if std::env::var_os(IS_HOST).is_some() {
        let broker = Broker::open("data").expect("a broker");
        let mut producer = small_topic(&broker, "before").producer().expect("a producer");
        small_topic(&broker, "deleted");
        std::env::set_current_dir("elsewhere").expect("a directory");
        (0..10).for_each(|_| _ = producer.produce(Record::new(&large)).expect("the segment rolls"));
        small_topic(&broker, "after").producer().expect("a producer").produce(Record::new("v0")).expect("sent");
        broker.delete_topic("deleted").expect("deleted");
        return close(broker);
    }
    let dir = directory();
    std::fs::create_dir(dir.path().join("elsewhere")).expect("a directory");
    let mut host = this_program();
    let output = host.arg("host::relative_data").env(IS_HOST, "1").current_dir(&dir).output().expect("it starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    assert_eq!(std::fs::read_dir(dir.path().join("elsewhere")).expect("a directory").count(), 0);
    let broker = open_dir(&dir.path().join("data"));
    assert_eq!(
        broker.topics().expect("known").iter().map(|name| name.as_str()).collect::<Vec<_>>(),
        ["after", "before"]
    );
    assert!(values(&small_topic(&broker, "before")) == vec![large; 10]);
    assert_eq!(values(&small_topic(&broker, "after")), numbered(0..1));
}

#[test]
fn spawned_program_inherits_no_broker_file() {
    let dir = directory();
    let broker = open_dir(dir.path());
    small_topic(&broker, "t").producer().expect("a producer").produce(Record::new("v0")).expect("sent");
    let name = dir.path().file_name().expect("a name").to_string_lossy();
    let has_files = |process: &str| {
        let listing = Command::new("ls").args(["-l", &format!("/proc/{process}/fd/")]).output().expect("ls runs");
        String::from_utf8_lossy(&listing.stdout).contains(&*name)
    };
    assert!(has_files(&std::process::id().to_string()));
    assert!(!has_files("self"));
}

/// A store beyond the end of a mapped file raises SIGBUS, as one to a failed disk does.
#[test]
#[cfg(all(target_os = "linux", any(target_arch = "x86_64", target_arch = "aarch64")))]
fn bus_error_does_not_end_a_sender_and_still_ends_others() {
    use std::os::unix::process::ExitStatusExt;
    if std::env::var_os(IS_HOST).is_some() {
        let broker = Broker::open("data").expect("a broker");
        let topic = broker.topic("t").flush_interval(None).create().expect("a topic");
        let mut producer = topic.producer_builder().acks(headwater::Acks::Appended).build().expect("a producer");
        let mut send = || producer.produce(Record::new(&[7; 1000])).map(drop);
        (0..5000).try_for_each(|_| send()).expect("sent");
        let partition = std::fs::read_dir("data/topics").expect("a directory").next().expect("one").expect("a name");
        let segment = std::fs::File::options().write(true).open(partition.path().join(format!("{:020}.log", 0)));
        let segment = segment.expect("a segment");
        let mut consumer = crate::support::reader(&topic);
        let held = consumer.poll(crate::support::TEST_TIMEOUT).expect("polled").expect("records");
        segment.set_len(0).expect("truncated");
        std::fs::File::create("data/activity").expect("truncated");
        println!("the send has returned {:?}", send());
        // The kernel ends a program that faults with the signal blocked, but qemu repeats the fault for ever.
        if std::env::var_os(IS_HOST).is_some_and(|mode| mode == "blocking") {
            std::process::exit(0);
        }
        segment.set_len(0).expect("truncated");
        return held.iter().for_each(|record| assert_eq!(record.value(), [7; 1000]));
    }
    let (dir, mut host) = (directory(), this_program());
    host.args(["host::bus_error", "--nocapture"]).env(IS_HOST, "1").current_dir(&dir);
    let output = host.output().expect("it starts");
    assert!(String::from_utf8_lossy(&output.stdout).contains("the send has returned"), "{output:?}");
    assert_eq!(output.status.signal(), Some(7), "the reader's SIGBUS was swallowed: {output:?}");

    // No handler runs in a program that blocks the signal. Only GNU's `env` can start one like that.
    let blocking = ["--block-signal=BUS"];
    if Command::new("env").args(blocking).arg("true").status().is_ok_and(|status| status.success()) {
        let dir = directory();
        let mut env = Command::new("env");
        env.args(blocking).arg(host.get_program()).args(host.get_args()).env(IS_HOST, "blocking").current_dir(&dir);
        let output = env.output().expect("it starts");
        assert!(String::from_utf8_lossy(&output.stdout).contains("the send has returned"), "{output:?}");
    }
}

/// Only on x86-64, because an emulator of another processor catches SIGBUS itself.
#[test]
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
fn handler_is_installed_only_for_stores_into_files() {
    if std::env::var_os(IS_HOST).is_none() {
        // Rust installs a handler of its own unless the program starts with the signal ignored.
        let (dir, mut host) = (directory(), Command::new("sh"));
        host.args(["-c", r#"trap '' BUS; exec "$0" host::handler_is_installed"#]).arg(this_program().get_program());
        let output = host.env(IS_HOST, "1").current_dir(&dir).output().expect("it starts");
        return assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    }
    let is_caught_after_sends = |builder: headwater::BrokerBuilder| {
        let topic = builder.open().expect("a broker").topic("t").create().expect("a topic");
        let mut producer = crate::support::unsynced_producer(&topic);
        (0..5000).for_each(|_| _ = producer.produce(Record::new(&[7; 1000])).expect("sent"));
        assert_eq!(values(&topic).len(), 5000);
        let status = std::fs::read_to_string("/proc/self/status").expect("the status");
        let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).expect("the caught signals");
        // SIGBUS is signal 7.
        u64::from_str_radix(caught.trim(), 16).expect("a mask") & (1 << 6) != 0
    };
    assert!(!is_caught_after_sends(Broker::builder().in_memory()));
    assert!(!is_caught_after_sends(Broker::builder().data_dir("declined").signal_handler(false)));
    assert!(is_caught_after_sends(Broker::builder().data_dir("data")));
}

/// Reading a mapped page beyond the end of its file raises SIGBUS, as reading one from a failed disk does.
#[test]
#[cfg(target_os = "linux")]
fn work_of_the_broker_itself_reads_no_map() {
    in_own_process("host::work_of_the_broker", || {
        let broker = Broker::open("data").expect("a broker");
        let topic = broker.topic("t").segment_bytes(1 << 20).cleanup_policy(headwater::CleanupPolicy::Compact);
        let topic = topic.create().expect("a topic");
        let mut producer = topic.producer().expect("a producer");
        (0..30).for_each(|_| _ = producer.produce(Record::new(&[7; 100_000]).key("k")).expect("sent"));
        // A consumer keeps the first segment mapped at its full length.
        let mut consumer = crate::support::reader(&topic);
        let _held = consumer.poll(crate::support::TEST_TIMEOUT).expect("polled");
        let partition = std::fs::read_dir("data/topics").expect("a directory").next().expect("one").expect("a name");
        let segment = std::fs::File::options().write(true).open(partition.path().join(format!("{:020}.log", 0)));
        segment.and_then(|segment| segment.set_len(8192)).expect("truncated");
        broker.housekeep().expect("housekeeping leaves out the corrupt segment");
        let seek = broker.consumer("g", headwater::Start::Timestamp(headwater::Timestamp(1))).topics(["t"]).build();
        let error =
            seek.and_then(|mut consumer| consumer.poll(crate::support::TEST_TIMEOUT).map(drop)).expect_err("corrupt");
        assert!(error.is_corrupt(), "{error}");
    });
}

/// A page beyond the end of a mapped file cannot be loaded, like one on a failed disk. An emulator does not pass the request on.
#[test]
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
fn consumer_gets_an_error_for_a_page_that_cannot_be_loaded() {
    use std::time::Duration;
    in_own_process("host::consumer_gets_an_error", || {
        // The cut is far ahead of the consumer, or among the pages that were loaded before its pause.
        for (len, pause) in [(4 << 20, Duration::ZERO), (600 << 10, Duration::from_millis(250))] {
            let dir = directory();
            let topic = open_dir(dir.path()).topic("t").create().expect("a topic");
            let mut producer = topic.producer().expect("a producer");
            (0..6000).for_each(|_| _ = producer.produce(Record::new(&[7; 1000])).expect("sent"));
            producer.flush().expect("flushed");
            let consumer = topic.consumer(headwater::Start::Earliest).max_poll_records(100).build();
            let mut consumer = consumer.expect("a consumer");
            let mut poll = |wait| consumer.poll(wait).map(|batch| batch.expect("records").len() as u64);
            let mut count: u64 = (0..5).map(|_| poll(crate::support::TEST_TIMEOUT).expect("polled")).sum();
            let since = std::time::Instant::now();
            crate::support::wait_until("the pause", || since.elapsed() >= pause);
            let partition = dir.path().join("topics").read_dir().expect("listed").next().expect("one").expect("a name");
            let segment = std::fs::File::options().write(true).open(partition.path().join(format!("{:020}.log", 0)));
            segment.and_then(|segment| segment.set_len(len)).expect("truncated");
            let error = loop {
                match poll(crate::support::TEST_TIMEOUT) {
                    Ok(records) => count += records,
                    Err(error) => break error,
                }
            };
            assert!(error.is_corrupt() && (len / 1200..len / 1000).contains(&count), "{error} after {count} records");
        }
    });
}

#[test]
fn open_waits_for_a_broker_that_another_thread_is_dropping() {
    let (dir, start) = (directory(), std::sync::Barrier::new(2));
    let mut broker = open_dir(dir.path());
    for _ in 0..20 {
        small_topic(&broker, "t").producer().expect("a producer").produce(Record::new("v")).expect("sent");
        broker = std::thread::scope(|scope| {
            scope.spawn(|| (start.wait(), drop(broker)));
            start.wait();
            open_dir(dir.path())
        });
    }
    assert_eq!(values(&small_topic(&broker, "t")).len(), 20);
}

#[test]
#[cfg(target_arch = "x86_64")]
fn follower_gets_an_error_for_a_page_of_its_backlog_that_cannot_be_loaded() {
    in_own_process("host::follower_gets_an_error", || {
        let broker = Broker::open("data").expect("a broker");
        let mut producer = crate::support::unsynced_producer(&broker.topic("t").create().expect("a topic"));
        (0..6000).for_each(|_| _ = producer.produce(Record::new(&[7; 1000])).expect("sent"));
        close(broker);
        let consumer = headwater::Follower::open("data").expect("a follower").consumer(headwater::Start::Earliest);
        let mut consumer = consumer.topics(["t"]).max_poll_records(10).build().expect("a consumer");
        let mut poll = || consumer.poll(crate::support::TEST_TIMEOUT).map(|batch| batch.expect("records").len());
        let mut count = poll().expect("polled");
        let partition = std::fs::read_dir("data/topics").expect("a directory").next().expect("one").expect("a name");
        let segment = std::fs::File::options().write(true).open(partition.path().join(format!("{:020}.log", 0)));
        segment.and_then(|segment| segment.set_len(4 << 20)).expect("truncated");
        let error = loop {
            match poll() {
                Ok(records) => count += records,
                Err(error) => break error,
            }
        };
        assert!(error.is_corrupt() && (3500..4200).contains(&count), "{error} after {count} records");
    });
}

/// Large stacks in a limited address space limit the threads as `ulimit -u` does, which would not apply to root.
#[test]
#[cfg(all(target_arch = "x86_64", feature = "network"))]
fn node_inside_a_runtime_does_not_panic_at_the_limit_of_threads() {
    if std::env::var_os(IS_HOST).is_none() {
        let (dir, mut host) = (directory(), Command::new("sh"));
        host.args(["-c", r#"ulimit -v 33000000; exec "$0" host::node_inside"#]).arg(this_program().get_program());
        host.env(IS_HOST, "1").env("RUST_MIN_STACK", (512 << 20).to_string()).env("MALLOC_ARENA_MAX", "1");
        let output = host.current_dir(&dir).output().expect("it starts");
        return assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
    }
    let open = |dir: &str| {
        let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|it| it.local_addr()).expect("a port");
        let cluster = headwater::ClusterConfig::new("a", address.to_string()).bootstrap_expect(1).insecure();
        Broker::builder().data_dir(dir).cluster(cluster).open()
    };
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(async {
        let node = open("first").expect("a node");
        // The heap gets this room back, which is too small for a stack.
        let room = std::hint::black_box(Vec::<u8>::with_capacity(200 << 20));
        let mut taken = Vec::with_capacity(1000);
        taken.extend(std::iter::from_fn(|| {
            let mut piece = Vec::<u8>::new();
            piece.try_reserve_exact(128 << 20).ok().map(|()| piece)
        }));
        drop(room);
        let error = open("second").expect_err("no thread can start");
        assert!(error.to_string().contains("ulimit -u"), "{error}");
        drop(node);
        std::hint::black_box(taken);
    });
}

#[test]
fn lost_directory_is_noticed_without_a_free_descriptor() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    in_own_process("host::lost_directory_is_noticed", || {
        let broker = Broker::open("data").expect("a broker");
        let limit = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).expect("lowered");
        assert_eq!(broker.readiness_problems().expect("open"), []);
        std::fs::rename("data", "moved").expect("moved");
        assert_eq!(broker.readiness_problems().expect("open"), [headwater::NotReadyReason::DirectoryLost]);
        setrlimit(Resource::Nofile, limit).expect("restored");
    });
}

/// The rule for `mkdir` is that of systemd's `RestrictSUIDSGID`.
#[test]
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
fn shared_directory_works_in_a_sandbox_without_fallocate_and_setgid_modes() {
    use seccompiler::*;
    use std::os::unix::fs::PermissionsExt;
    const MKDIR: i64 = 83;
    const FALLOCATE: i64 = 285;
    const EPERM: u32 = 1;
    let run = || {
        std::fs::create_dir("data")?;
        std::fs::set_permissions("data", PermissionsExt::from_mode(0o2750))?;
        let has_setgid = SeccompCondition::new(1, SeccompCmpArgLen::Dword, SeccompCmpOp::MaskedEq(0o2000), 0o2000)?;
        let rules = [(MKDIR, vec![SeccompRule::new(vec![has_setgid])?]), (FALLOCATE, Vec::new())].into();
        let filter = SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::Errno(EPERM), TargetArch::x86_64)?;
        apply_filter(&BpfProgram::try_from(filter)?)?;
        let topic = Broker::open("data")?.topic("t").create()?;
        topic.producer()?.produce(Record::new("v0"))?;
        assert_eq!(values(&topic), numbered(0..1));
        assert_eq!(std::fs::metadata("data/topics")?.permissions().mode() & 0o2707, 0o2700);
        anyhow::Ok(())
    };
    in_own_process("host::shared_directory_works", || run().expect("every call succeeds"));
}

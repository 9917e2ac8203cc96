//! What a partition costs: file descriptors, memory maps, disk space and resident memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use headwater::fs::simulated::{Allocation, Fault, FaultKind, OpKind};
use headwater::fs::{Fs, Simulated};
use headwater::time::Clock;
use headwater::{Broker, Record, Timestamp, Topic};

use crate::support::{
    DATA, SMALL, builder_on, close, drain, files, open_on, reader, segments, small_topic, unsynced_producer, values,
    wait_until,
};

/// The descriptor limit of the simulated process, of which partitions may keep a quarter.
const LIMIT: u64 = 16;

fn sparse_fs() -> Simulated {
    Simulated::new(1).without_write_back().with_allocation(Allocation::Sparse)
}

fn wide_topic(broker: &Broker, name: &str, partitions: u32) -> Topic {
    broker.topic(name).partitions(partitions).segment_bytes(SMALL).open_or_create().expect("a topic")
}

/// Appends `value` to each partition, without an fsync.
fn append_to_each(topic: &Topic, value: &str) {
    let mut producer = unsynced_producer(topic);
    for partition in 0..topic.config().expect("known").partitions {
        producer.produce(Record::new(value).partition(partition)).expect("appended");
    }
}

/// Makes the broker close the descriptors of all other topics, by opening many more.
fn displace_descriptors(broker: &Broker) {
    append_to_each(&wide_topic(broker, "other", 30), "other");
}

fn on_disk(fs: &Simulated, topic: &Topic) -> u64 {
    files(fs, topic, "").iter().map(|path| fs.allocated(path).expect("the file exists")).sum()
}

#[test]
fn partitions_outnumber_descriptors_and_appends_need_no_fsync() {
    let fs = sparse_fs();
    fs.set_descriptor_limit(LIMIT);
    let broker = open_on(&fs);
    let topic = wide_topic(&broker, "t", 24);
    let (large, syncs) = ("x".repeat(5000), fs.operations_of(OpKind::SyncData));
    for value in ["first", &large, "last"] {
        append_to_each(&topic, value);
        assert!(fs.open_descriptors() <= LIMIT / 4 + 1, "{} descriptors", fs.open_descriptors());
    }
    assert_eq!(fs.operations_of(OpKind::SyncData), syncs);
    assert_eq!(values(&topic).len(), 3 * 24);
    close(broker);
    assert_eq!(values(&wide_topic(&open_on(&fs.crash(0)), "t", 24)).len(), 3 * 24);
}

/// Returns a broker whose topic "t" has one record that is not on disk, although the page cache considers it clean. The
/// segment had no descriptor when its write-back failed, so no later fsync reports that.
fn with_unreported_write_error(fs: &Simulated) -> (Broker, Topic) {
    fs.set_descriptor_limit(LIMIT);
    let broker = open_on(fs);
    let topic = small_topic(&broker, "t");
    topic.producer().expect("a producer").produce(Record::new("synced")).expect("synced");
    append_to_each(&topic, &"x".repeat(20_000));
    displace_descriptors(&broker);
    fs.fail(Fault::once(FaultKind::Eio).only(OpKind::SyncData));
    fs.open(&segments(fs, &topic)[0]).and_then(|file| file.sync_data()).expect_err("the write-back fails");
    (broker, topic)
}

#[test]
fn pages_that_failed_while_a_segment_was_closed_are_written_again() {
    let fs = sparse_fs();
    let (broker, _topic) = with_unreported_write_error(&fs);
    close(broker);
    assert_eq!(values(&small_topic(&open_on(&fs.crash(0)), "t")), ["synced".to_string(), "x".repeat(20_000)]);
}

#[test]
fn pages_that_were_lost_while_a_segment_was_closed_fail_the_partition() {
    let fs = sparse_fs();
    let (_broker, topic) = with_unreported_write_error(&fs);
    fs.open(&segments(&fs, &topic)[0]).and_then(|file| file.forget_cache()).expect("evicted");
    let refused = topic.producer().expect("a producer").produce(Record::new("later")).expect_err("a record is lost");
    assert!(refused.is_partition_failed(), "{refused}");
}

#[test]
fn segment_that_cannot_be_reopened_does_not_fail_its_partition() {
    let fs = sparse_fs();
    fs.set_descriptor_limit(LIMIT);
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut producer = topic.producer().expect("a producer");
    append_to_each(&topic, "v0");
    displace_descriptors(&broker);
    fs.set_descriptor_limit(0);
    let large = "x".repeat(5000);
    for refused in [producer.produce(Record::new(&large)), producer.produce(Record::new("stored, but not synced"))] {
        let refused = refused.expect_err("there is no descriptor");
        assert!(refused.is_retriable() && refused.kind() == "io", "{refused}");
    }
    fs.set_descriptor_limit(LIMIT);
    producer.produce(Record::new("v2")).expect("synced");
    assert_eq!(values(&small_topic(&open_on(&fs.crash(0)), "t")), ["v0", "stored, but not synced", "v2"]);
}

#[test]
fn cached_descriptors_make_way_when_the_process_has_none_left() {
    let fs = sparse_fs();
    fs.set_descriptor_limit(LIMIT);
    let broker = open_on(&fs);
    let topic = wide_topic(&broker, "t", 12);
    let application: Vec<_> = (0..).map_while(|number| fs.create(format!("/{number}").as_ref()).ok()).collect();
    assert!(application.len() as u64 >= LIMIT / 2, "the application got only {} descriptors", application.len());
    append_to_each(&topic, "v0");
    append_to_each(&topic, &"x".repeat(5000));
}

#[test]
fn appends_continue_while_the_segment_cannot_be_mapped() {
    let fs = sparse_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    fs.fail(Fault::forever(FaultKind::Emfile).only(OpKind::Map));
    topic.producer().expect("a producer").produce(Record::new("v0")).expect("synced");
    let mut consumer = reader(&topic);
    assert!(consumer.poll(Duration::ZERO).expect_err("there is no map").is_retriable());
    fs.heal();
    assert_eq!(drain(&mut consumer).len(), 1);
    append_to_each(&topic, "v1");
    assert_eq!(drain(&mut consumer).len(), 1);
}

#[test]
fn idle_segments_give_up_their_maps_and_stay_writable() {
    let fs = sparse_fs();
    let broker = open_on(&fs);
    let topic = wide_topic(&broker, "t", 8);
    append_to_each(&topic, "v0");
    fs.fail(Fault::once(FaultKind::Emfile).only(OpKind::Map));
    append_to_each(&small_topic(&broker, "other"), "needs a map");
    let maps = fs.operations_of(OpKind::Map);
    append_to_each(&topic, "v1");
    assert_eq!((fs.operations_of(OpKind::Map) - maps, values(&topic).len()), (4, 16));
    close(broker);
    assert_eq!(values(&wide_topic(&open_on(&fs.crash(0)), "t", 8)).len(), 16);
}

#[test]
fn readers_follow_a_segment_that_outgrows_its_maps() {
    let fs = Simulated::memory();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(8 << 20).create().expect("a topic");
    let (mut following, mut lagging) = (reader(&topic), reader(&topic));
    let value = "x".repeat(3000);
    for number in 0..800 {
        append_to_each(&topic, &value);
        assert_eq!(drain(&mut following).len(), 1, "record {number}");
        if number == 0 {
            assert_eq!(drain(&mut lagging).len(), 1);
        }
    }
    assert_eq!(drain(&mut lagging).len(), 799);
    assert_eq!(fs.operations_of(OpKind::Map), 4, "8 KiB, 128 KiB, 2 MiB and the whole file");
}

#[test]
fn disk_space_grows_with_the_records() {
    let fs = sparse_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").segment_bytes(1 << 20).create().expect("a topic");
    append_to_each(&topic, "v0");
    assert_eq!(on_disk(&fs, &topic), 16 << 10, "two pages for the control file, and two for the segment");
    let (value, allocations) = ("x".repeat(1000), fs.operations_of(OpKind::Allocate));
    for records in 1..=500 {
        append_to_each(&topic, &value);
        assert!(on_disk(&fs, &topic) <= (20 << 10) + 2 * 1100 * records, "after {records} records");
    }
    assert!(fs.operations_of(OpKind::Allocate) - allocations <= 7, "the steps do not double");
}

#[test]
fn segment_that_is_sealed_early_gives_its_unused_blocks_back() {
    for is_reopened in [false, true] {
        let (fs, clock) = (sparse_fs(), Clock::manual(Timestamp(0)));
        let open = || builder_on(&fs).clock(clock.clone()).open().expect("a broker");
        let topic = |broker: &Broker| {
            let topic = broker.topic("t").segment_bytes(1 << 20).segment_age(Duration::from_secs(1));
            topic.open_or_create().expect("a topic")
        };
        let mut broker = open();
        append_to_each(&topic(&broker), &"x".repeat(130 << 10));
        if is_reopened {
            close(broker);
            broker = open();
        }
        let topic = topic(&broker);
        let first = || fs.allocated(&segments(&fs, &topic)[0]).expect("the file exists");
        assert_eq!(first(), 256 << 10);
        clock.advance(Duration::from_secs(2));
        append_to_each(&topic, "v1");
        assert_eq!((first(), topic.metrics()[0].bytes_on_disk), (136 << 10, 144 << 10));
        // The first fsync after a process crash rewrites the sealed segment, but not its unused part.
        let after = fs.kill();
        let reopened = small_topic(&open_on(&after), "t");
        assert_eq!(values(&reopened).len(), 2);
        assert_eq!(after.allocated(&segments(&after, &reopened)[0]).expect("the file exists"), 136 << 10);
    }
}

#[test]
fn old_segment_takes_the_record_if_the_disk_has_no_room_for_a_new_one() {
    let (fs, clock) = (sparse_fs(), Clock::manual(Timestamp(0)));
    let broker = builder_on(&fs).clock(clock.clone()).open().expect("a broker");
    let topic = broker.topic("t").segment_bytes(SMALL).segment_age(Duration::from_secs(1)).create().expect("a topic");
    append_to_each(&topic, "v0");
    clock.advance(Duration::from_secs(2));
    fs.set_capacity(0);
    append_to_each(&topic, "v1");
    assert_eq!(segments(&fs, &topic).len(), 1);
    fs.set_capacity(u64::MAX);
    append_to_each(&topic, "v2");
    assert_eq!((segments(&fs, &topic).len(), values(&topic).len()), (2, 3));
}

#[test]
fn records_use_a_small_disk_up_to_its_last_pages() {
    let fs = sparse_fs();
    let broker = open_on(&fs);
    let topic = broker.topic("t").partitions(3).segment_bytes(1 << 20).create().expect("a topic");
    fs.set_capacity(u64::MAX - 1);
    fs.set_capacity(u64::MAX - 1 - fs.free_space(DATA.as_ref()).expect("free space") + 1_000_000);
    let (mut producer, value) = (unsynced_producer(&topic), "x".repeat(4000));
    let sent = (0..).take_while(|number| producer.produce(Record::new(&value).partition(number % 3)).is_ok()).count();
    assert!(sent >= 230, "a million bytes took only {sent} records of 4000");
}

#[test]
fn only_a_log_that_fills_segments_quickly_preallocates_them() {
    let (fs, clock) = (Simulated::memory(), Clock::manual(Timestamp(0)));
    let broker = builder_on(&fs).clock(clock.clone()).open().expect("a broker");
    let (slow, busy, value) = (small_topic(&broker, "slow"), small_topic(&broker, "busy"), "x".repeat(40_000));
    let spares = |topic: &Topic| files(&fs, topic, ".log").len() - segments(&fs, topic).len();
    append_to_each(&slow, &value);
    clock.advance(Duration::from_secs(60));
    for topic in [&slow, &busy, &busy] {
        append_to_each(topic, &value);
    }
    // One thread prepares all logs, in order.
    wait_until("the busy log has its files", || spares(&busy) == 2);
    assert_eq!((segments(&fs, &slow).len(), spares(&slow)), (2, 0));
}

#[test]
fn zeros_are_written_only_ahead_of_small_fsyncs() {
    let pages_of_zeros = |len: usize| {
        let fs = Simulated::memory();
        let broker = open_on(&fs);
        let topic = broker.topic("t").segment_bytes(4 << 20).create().expect("a topic");
        let writes = Arc::new(AtomicU64::new(0));
        let counted = Arc::clone(&writes);
        fs.on_operation(move |_, operation| {
            let is_segment = operation.path.extension().is_some_and(|extension| extension == "log");
            counted.fetch_add(u64::from(is_segment && operation.kind == OpKind::WriteAt), Ordering::SeqCst);
        });
        let (mut producer, value) = (topic.producer().expect("a producer"), "x".repeat(len));
        (0..20).for_each(|_| _ = producer.produce(Record::new(&value)).expect("synced"));
        assert!(values(&topic) == vec![value; 20]);
        // One write for the header, and up to two for each record: the simulator counts the empty rewrite of each fsync.
        writes.load(Ordering::SeqCst).saturating_sub(41)
    };
    assert_eq!([pages_of_zeros(100), pages_of_zeros(40_000)], [0, 0], "an idle log, and large fsyncs");
    let pages = pages_of_zeros(8192);
    assert!((20..=80).contains(&pages), "{pages} pages of zeros for 40 pages of records");
}

/// Tests of the operating system's limits, which apply to a whole process.
#[cfg(target_os = "linux")]
mod process {
    use std::process::Command;

    use super::*;
    use crate::support::{directory, open_dir};

    /// Returns `true` in a process that runs only `test`, under the shell's `ulimit` options `limits`. Otherwise runs
    /// such a process and returns `false`.
    fn is_limited(test: &str, limits: &str) -> bool {
        const IS_LIMITED: &str = "HEADWATER_TEST_LIMITED";
        if std::env::var_os(IS_LIMITED).is_some() {
            return true;
        }
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("ulimit {limits} && exec \"$0\" --exact footprint::process::{test}")]);
        // Each arena of glibc's allocator reserves 64 MiB of address space.
        shell.arg(std::env::current_exe().expect("this test program")).env("MALLOC_ARENA_MAX", "1");
        let output = shell.env(IS_LIMITED, "1").output().expect("the shell starts");
        assert!(String::from_utf8_lossy(&output.stdout).contains("1 passed"), "{output:?}");
        false
    }

    /// Returns the resident size without the program's own code, of which the kernel maps a varying amount.
    fn resident_bytes() -> u64 {
        let sizes = std::fs::read_to_string("/proc/self/smaps").expect("procfs");
        let program = std::env::current_exe().expect("this test program");
        let mut is_program = false;
        let mut total_kib = 0;
        for line in sizes.lines() {
            match line.split_once(' ').expect("a name and a value") {
                ("Rss:", size) if !is_program => {
                    total_kib += size.trim().trim_end_matches(" kB").parse::<u64>().expect("a size");
                }
                (name, _) if name.ends_with(':') => {}
                (_, mapping) => is_program = mapping.ends_with(&*program.to_string_lossy()),
            }
        }
        total_kib << 10
    }

    #[test]
    fn unbounded_channel_frees_the_memory_of_a_burst() {
        if !is_limited("unbounded_channel_frees_the_memory_of_a_burst", "-n 64") {
            return;
        }
        let (sender, receiver) = headwater::channel::unbounded();
        let before = resident_bytes();
        (0..128 << 10).for_each(|number| sender.send([number; 256]).expect("sent"));
        // An allocation that outlives the burst keeps the allocator from shrinking a heap of small blocks.
        let _later = std::hint::black_box(vec![1_u8; 64 << 10]);
        let receive = |number: u32| assert_eq!(receiver.recv().expect("a value")[255], number);
        (0..100 << 10).for_each(receive);
        assert!(resident_bytes().saturating_sub(before) < 48 << 20);
        (100 << 10..128 << 10).for_each(receive);
        assert!(resident_bytes().saturating_sub(before) < 16 << 20);
    }

    #[test]
    fn brokers_of_one_process_share_a_quarter_of_its_descriptors() {
        if !is_limited("brokers_of_one_process_share_a_quarter_of_its_descriptors", "-n 64") {
            return;
        }
        let dirs = [(); 4].map(|()| directory());
        let brokers = dirs.each_ref().map(|dir| open_dir(dir.path()));
        let topics = brokers.each_ref().map(|broker| wide_topic(broker, "t", 12));
        topics.iter().for_each(|topic| append_to_each(topic, "v0"));
        let targets = std::fs::read_dir("/proc/self/fd").expect("procfs").flat_map(|fd| fd?.path().read_link());
        let open = targets.filter(|path| path.to_string_lossy().contains("/topics/")).count();
        assert!(open <= 16, "partitions have {open} descriptors");
        brokers.into_iter().for_each(close);
        dirs.iter().for_each(|dir| assert_eq!(values(&wide_topic(&open_dir(dir.path()), "t", 12)).len(), 12));
    }

    #[test]
    fn active_segments_may_exceed_the_address_space() {
        if !is_limited("active_segments_may_exceed_the_address_space", "-v 1048576") {
            return;
        }
        let dir = directory();
        let broker = open_dir(dir.path());
        let topic = broker.topic("t").partitions(6).segment_bytes(256 << 20).create().expect("a topic");
        (0..3).for_each(|_| append_to_each(&topic, &"x".repeat(800_000)));
        assert_eq!(values(&topic).len(), 18);
        close(broker);
    }

    #[test]
    fn partition_with_one_record_keeps_at_most_20_kib_resident() {
        if !is_limited("partition_with_one_record_keeps_at_most_20_kib_resident", "-n 256") {
            return;
        }
        // A disk would spend seconds on the fsyncs that create the partitions.
        let dir = tempfile::tempdir_in("/dev/shm").unwrap_or_else(|_| directory());
        let broker = Broker::builder().data_dir(dir.path()).min_free_bytes(0).open().expect("a broker");
        let fill = |name, partitions| {
            let topic = broker.topic(name).partitions(partitions).create().expect("a topic");
            append_to_each(&topic, "v0");
            assert_eq!(values(&topic).len(), partitions as usize);
            (topic, resident_bytes())
        };
        let ((_warm_up, before), (_topic, after)) = (fill("warm-up", 50), fill("t", 200));
        let each = after.saturating_sub(before) / 200;
        assert!(each <= 20 << 10, "{each} bytes per partition");
    }
}

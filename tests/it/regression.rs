//! Regression tests, each reproducing a past bug: acked records lost in a power cut or a repair, truncated records that
//! reappear, and a user's waker that blocks a producer forever.

use std::fs;
use std::future::Future;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::thread;
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{Acks, Broker, Consumer, OnCorruption, Record, Topic};

use crate::support::{
    SMALL, builder_on, close, directory, join_thread, lingering_producer, numbered, open_dir, open_on, reader,
    segments, simulated_fs, small_topic, unsynced_producer, values, wait_until,
};

/// A waker that runs a closure the first time that it is woken.
struct CallbackWaker(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl Wake for CallbackWaker {
    fn wake(self: Arc<Self>) {
        let act = self.0.lock().expect("not poisoned").take();
        if let Some(act) = act {
            act();
        }
    }
}

/// Registers a waker that runs `act` on a consumer with nothing to read. Then runs `work` while that poll is pending.
fn while_waiting<R>(consumer: &mut Consumer, act: impl FnOnce() + Send + 'static, work: impl FnOnce() -> R) -> R {
    let waker = Waker::from(Arc::new(CallbackWaker(Mutex::new(Some(Box::new(act))))));
    let mut poll = pin!(consumer.poll_async());
    assert!(poll.as_mut().poll(&mut Context::from_waker(&waker)).is_pending(), "there was something to read");
    work()
}

// ── User-supplied wakers ──

#[test]
fn panicking_waker_does_not_fail_the_send() {
    let sending = thread::spawn(|| {
        let broker = Broker::in_memory().expect("a broker");
        let topic = broker.topic("t").create().expect("a topic");
        let mut producer = unsynced_producer(&topic);
        let sent = while_waiting(
            &mut reader(&topic),
            || panic!("deliberate panic in a waker"),
            || producer.produce(Record::new("v0")),
        );
        assert_eq!(sent.expect("sent").offset, 0);
        assert_eq!(values(&topic), numbered(0..1));
    });
    join_thread("the send", sending);
}

#[test]
fn waker_can_send_to_the_partition_that_woke_it() {
    let sending = thread::spawn(|| {
        let broker = Broker::in_memory().expect("a broker");
        let topic = broker.topic("t").create().expect("a topic");
        let (mut producer, mut replying) = (unsynced_producer(&topic), unsynced_producer(&topic));
        let reply = move || assert_eq!(replying.produce(Record::new("v1")).expect("sent").offset, 1);
        while_waiting(&mut reader(&topic), reply, || producer.produce(Record::new("v0"))).expect("sent");
        assert_eq!(values(&topic), numbered(0..2));
    });
    join_thread("the sends", sending);
}

#[test]
fn waker_panic_in_linger_thread_does_not_block_later_records() {
    let sending = thread::spawn(|| {
        let broker = Broker::in_memory().expect("a broker");
        let topic = broker.topic("t").create().expect("a topic");
        let linger = Duration::from_millis(50);
        let builder = topic.producer_builder().acks(Acks::Appended).linger(linger);
        let mut producer = builder.build().expect("a producer");
        let was_woken = Arc::new(AtomicBool::new(false));
        let mut consumer = reader(&topic);
        let mut count = 0;
        // Polls after the send, so that only the linger thread can wake the consumer. Retries if the poll comes too
        // late.
        while !was_woken.load(Ordering::SeqCst) {
            drop(producer.produce_nowait(Record::new("v")).expect("accepted"));
            count += 1;
            let theirs = Arc::clone(&was_woken);
            let panicking: Box<dyn FnOnce() + Send> = Box::new(move || {
                theirs.store(true, Ordering::SeqCst);
                panic!("deliberate panic in a waker");
            });
            let waker = Waker::from(Arc::new(CallbackWaker(Mutex::new(Some(panicking)))));
            let mut poll = pin!(consumer.poll_async());
            if poll.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
                wait_until("the linger thread wakes the reader", || was_woken.load(Ordering::SeqCst));
            }
        }
        // No caller waits for these records, so the linger thread must send them.
        for appended in count + 1..count + 4 {
            drop(producer.produce_nowait(Record::new("v")).expect("accepted"));
            wait_until("the linger passes", || topic.metrics()[0].records_appended == appended);
        }
    });
    join_thread("the sends", sending);
}

#[test]
fn dropping_producer_flushes_while_send_future_is_alive() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let mut producer = lingering_producer(&topic, Acks::Appended);
    let ticket = producer.produce_nowait(Record::new("v0")).expect("accepted");
    drop(producer);
    assert_eq!(values(&topic), numbered(0..1), "dropping the producer appended nothing");
    assert_eq!(ticket.wait().expect("appended"), 0);
}

// ── Power cuts ──

#[test]
fn record_acked_after_skipped_corruption_survives_power_cut() {
    for closes in [false, true] {
        let open = |fs: &Simulated| builder_on(fs).on_corruption(OnCorruption::Skip).open().expect("the broker opens");
        let fs = simulated_fs();
        let broker = open(&fs);
        let topic = small_topic(&broker, "t");
        let mut producer = topic.producer().expect("a producer");
        for number in 0..5_u8 {
            producer.produce(Record::new(&[b'a' + number; 100])).expect("acked as synced");
        }
        // Flips one bit in the last segment, after its last index entry.
        let after = fs.kill();
        let damage = |bytes: &mut Vec<u8>| {
            let third = bytes.windows(100).position(|window| window == [b'c'; 100]).expect("the third value");
            bytes[third + 50] ^= 1;
        };
        after.corrupt(&segments(&fs, &topic)[0], damage).expect("the file exists");

        let broker = open(&after);
        let topic = broker.topic("t").open().expect("the corruption is skipped");
        let sent =
            topic.producer().expect("a producer").produce(Record::new("behind the damage")).expect("acked as synced");
        assert_eq!(sent.offset, 5, "closes: {closes}");
        if closes {
            drop(topic);
            close(broker);
        }

        let broker = open(&after.crash(0));
        let topic = broker.topic("t").open().expect("the corruption is skipped");
        let expected: Vec<_> = [b'a', b'b', b'd', b'e'].map(|letter| char::from(letter).to_string().repeat(100)).into();
        let mut left = values(&topic);
        assert_eq!(left.pop().as_deref(), Some("behind the damage"), "closes: {closes}: an acked record is lost");
        assert_eq!(left, expected, "closes: {closes}");
    }
}

#[test]
fn new_nested_or_relative_data_directory_survives_power_cut() {
    for dir in ["/a/b/c", "c", "a/b"] {
        let open = |fs: &Simulated| builder_on(fs).data_dir(dir).open().expect("the broker opens");
        let fs = simulated_fs();
        let broker = open(&fs);
        let topic = broker.topic("t").create().expect("a topic");
        topic.producer().expect("a producer").produce(Record::new("v0")).expect("acked as synced");
        let after = fs.crash(0);
        assert!(!after.files().is_empty(), "{dir}: the acked record is lost");
        let broker = open(&after);
        assert_eq!(values(&broker.topic("t").open().expect("a topic")), numbered(0..1), "{dir}");
    }
}

/// Sends `count` records whose values start with `name`, and appends the values to `there`.
fn extend(topic: &Topic, acks: Acks, name: &str, count: u64, there: &mut Vec<String>) {
    let builder = topic.producer_builder().acks(acks).linger(Duration::ZERO);
    let mut producer = builder.build().expect("a producer");
    for number in 0..count {
        let value = format!("{name} {number:04}");
        producer.produce(Record::new(&value)).expect("sent");
        there.push(value);
    }
}

/// Kills a session at each operation of its first append. The next session appends without an fsync and loses power.
/// The records that the third session recovers and adds must then survive a further kill or power cut unchanged.
#[test]
fn kill_while_marking_log_open_resurrects_no_record() {
    let open = |fs: &Simulated, what: &str| {
        let broker = open_on(fs);
        let topic = broker.topic("t").open().unwrap_or_else(|error| panic!("{what}: {error}"));
        (broker, topic)
    };
    for seed in 0..2 {
        let fs = Simulated::new(seed);
        let broker = open_on(&fs);
        let builder = broker.topic("t").segment_bytes(SMALL).max_message_bytes(1024).flush_interval(None);
        let topic = builder.create().expect("a topic");
        extend(&topic, Acks::Synced, "closed", 1, &mut Vec::new());
        drop(topic);
        close(broker);

        let killed = killed_in_first_append(&fs);
        assert!(killed.len() >= 2, "the log is marked as open with {} operations", killed.len());
        for (at, killed) in killed.iter().enumerate() {
            for power_cut in 0..40 {
                let what = format!("machine {seed}, killed at operation {at}, power cut {power_cut}");
                let fs = killed.kill();
                let (_broker, topic) = open(&fs, &what);
                let mut sent = values(&topic);
                extend(&topic, Acks::Appended, "unsynced", 30, &mut sent);

                let fs = fs.crash(power_cut);
                let (_broker, topic) = open(&fs, &what);
                let mut there = values(&topic);
                assert!(sent.starts_with(&there), "{what}: sent {sent:?}, recovered {there:?}");
                extend(&topic, Acks::Synced, "synced", 1 + power_cut % 9, &mut there);

                for (how, fs) in [("kill", fs.kill()), ("power cut", fs.crash(power_cut + 1))] {
                    let what = format!("{what}, then a {how}");
                    let (_broker, topic) = open(&fs, &what);
                    assert_eq!(values(&topic), there, "{what}");
                }
            }
        }
    }
}

/// Returns the file system state after a kill at each operation of a session's first append.
fn killed_in_first_append(fs: &Simulated) -> Vec<Simulated> {
    let fs = fs.kill();
    let broker = open_on(&fs);
    let topic = broker.topic("t").open().expect("a topic");
    let killed: Arc<Mutex<Vec<Simulated>>> = Arc::default();
    let theirs = Arc::clone(&killed);
    fs.on_operation(move |fs, _| theirs.lock().expect("not poisoned").push(fs.kill()));
    extend(&topic, Acks::Appended, "killed", 1, &mut Vec::new());
    fs.on_operation(|_, _| {});
    std::mem::take(&mut *killed.lock().expect("not poisoned"))
}

// ── Repairs that could lose data ──

#[test]
fn topic_with_missing_files_is_corrupt_not_new() {
    for what in ["the directory", "the files"] {
        let data = directory();
        let broker = open_dir(data.path());
        let topic = small_topic(&broker, "t");
        let partition = data.path().join("topics").join(format!("{}-0", topic.id()));
        topic.producer().expect("a producer").produce(Record::new("v0")).expect("acked as synced");
        drop(topic);
        close(broker);
        fs::remove_dir_all(&partition).expect("removed");
        if what == "the files" {
            fs::create_dir(&partition).expect("made");
        }
        let broker = open_dir(data.path());
        let refusal = broker.topic("t").open().map(|topic| topic.recovery().cloned().collect::<Vec<_>>());
        let refusal = refusal.expect_err("the loss of acked records is reported");
        assert!(refusal.is_corrupt(), "without {what}: {refusal}");
    }
}

#[test]
fn large_hole_after_process_kill_is_not_a_torn_tail() {
    let fs = simulated_fs();
    let broker = open_on(&fs);
    let topic = small_topic(&broker, "t");
    let mut producer = topic.producer().expect("a producer");
    let value = |number: u64| format!("{number:0>1000}");
    for number in 0..40 {
        producer.produce(Record::new(&value(number))).expect("acked as synced");
    }
    let segment = segments(&fs, &topic).remove(0);
    let after = fs.kill();
    after.corrupt(&segment, |bytes| bytes[12_288..12_288 + 20_480].fill(0)).expect("the file exists");

    {
        let topic = open_on(&after).topic("t").open().expect("the recovery point gives the log end");
        assert_eq!(topic.offsets(0).expect("partition 0"), 0..40, "acked records were cut");
        let mut consumer = crate::support::reader(&topic);
        let refusal = (0..2).find_map(|_| consumer.poll(Duration::ZERO).err()).expect("the corruption is reported");
        assert!(refusal.is_corrupt(), "{refusal}");
    }
    let broker = builder_on(&after).on_corruption(OnCorruption::Skip).open().expect("the broker opens");
    let topic = broker.topic("t").open().expect("the corruption is skipped");
    let left = values(&topic);
    assert_eq!(left.last(), Some(&value(39)), "the records after the hole are intact");
    assert!((15..40).contains(&left.len()), "{} of 40 records are left", left.len());
}

//! Groups of a memory topic: joining, leaving, sharing and lagging. These tests guard against losing the values that a
//! leaving member had prefetched, a sender that waits for a dropped reader, and a slow lossy reader that blocks senders
//! or misses values without being notified.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use headwater::memory::{Consumer, Lagged, RecvError, Topic};
use headwater::{MemoryRetention, OnFull};

use crate::memory_support::{DropTracker, drain, new_topic, read_to_end, spawn_asleep, topic};
use crate::support::{FOREVER, TEST_TIMEOUT, join_progressing, join_thread, wait_until};

/// Returns the member count, lag and dropped count of a named group.
#[track_caller]
fn group<T>(topic: &Topic<T>, name: &str) -> (usize, u64, u64) {
    let groups = topic.metrics().groups;
    let of_name: Vec<_> = groups.iter().filter(|group| group.name.as_deref() == Some(name)).collect();
    assert_eq!(of_name.len(), 1, "{groups:?}");
    (of_name[0].members, of_name[0].lag, of_name[0].dropped)
}

// ── Sharing ──

#[test]
fn each_group_sees_all_values_and_members_share_them() {
    let topic = topic::<u32>(64);
    let mut members = [topic.group("a").join(), topic.group("a").join(), topic.group("a").join()];
    let (mut other, mut alone) = (topic.group("b").join(), topic.consumer());
    let mut producer = topic.producer().expect("a producer");
    producer.send_batch(&mut Vec::from_iter(0..60)).expect("capacity");
    // Members receive one value at a time, in order, whichever of them calls.
    for value in 0..30 {
        assert_eq!(members[value as usize % 3].recv(), Ok(value));
    }
    let mut rest = Vec::new();
    while rest.len() < 30 {
        for member in &mut members {
            let mut of_one = Vec::new();
            member.poll(Duration::ZERO, |value| of_one.push(*value)).expect("open");
            assert!(of_one.is_sorted() && of_one.len() <= 32);
            rest.extend(of_one);
        }
    }
    rest.sort_unstable();
    assert_eq!(rest, Vec::from_iter(30..60));
    assert_eq!(drain(&mut other), Vec::from_iter(0..60));
    assert_eq!(drain(&mut alone), Vec::from_iter(0..60));
    // The empty string is a valid group name. A standalone consumer has no group name.
    let mut nameless = [topic.group("").join(), topic.group("").join()];
    producer.send(60).expect("capacity");
    assert_eq!((nameless[0].recv(), nameless[1].try_recv()), (Ok(60), Ok(None)));
    assert_eq!(topic.metrics().groups.len(), 4);
    assert_eq!(group(&topic, "").0, 2);
}

#[test]
fn member_claims_one_value_unless_prefetch_is_set() {
    for (prefetch, most) in [(None, 1), (Some(0), 1), (Some(1), 1), (Some(8), 8), (Some(usize::MAX), 64)] {
        let topic = topic::<u32>(64);
        let with_prefetch = |topic: &Topic<u32>| match prefetch {
            None => topic.group("g").join(),
            Some(values) => topic.group("g").prefetch(values).join(),
        };
        let (mut one, idle) = (with_prefetch(&topic), with_prefetch(&topic));
        topic.producer().expect("a producer").send_batch(&mut Vec::from_iter(0..64)).expect("capacity");
        assert_eq!(one.recv(), Ok(0));
        let taken = idle.position();
        assert!((1..=most).contains(&taken) && (most == 1 || taken > 1), "{prefetch:?}: {taken} at a time");
        assert!(taken <= 32, "{prefetch:?}: claimed {taken} of 64, more than a fair share");
        // Prefetched values still count towards the group's lag.
        assert_eq!((one.lag(), idle.lag(), group(&topic, "g").1), (63, 63, 63));
    }
}

#[test]
fn concurrent_members_neither_lose_nor_duplicate_values() {
    for prefetch in [1, 7, 64] {
        let topic = topic::<u64>(16);
        let members: Vec<_> = (0..4).map(|_| topic.group("g").prefetch(prefetch).join()).collect();
        let readers: Vec<_> =
            members.into_iter().map(|mut member| thread::spawn(move || read_to_end(&mut member))).collect();
        let mut producer = topic.producer().expect("a producer");
        (0..2_000).for_each(|value| producer.send(value).expect("open"));
        topic.close();
        let mut all = Vec::new();
        for reader in readers {
            let (values, missed) = join_thread("a member ends", reader);
            // After the close, members take over each other's prefetched values, so order holds only without prefetch.
            assert!((prefetch > 1 || values.is_sorted()) && missed == 0);
            all.extend(values);
        }
        all.sort_unstable();
        assert_eq!(all, Vec::from_iter(0..2_000), "prefetch {prefetch}");
    }
}

// ── Joining and leaving ──

#[test]
fn new_group_starts_at_next_value_sent() {
    let topic = topic::<u32>(16);
    let mut first = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    producer.send_slice(&[0, 1]).expect("capacity");
    let (mut later, mut named) = (topic.consumer(), topic.group("g").join());
    producer.send(2).expect("capacity");
    assert_eq!((drain(&mut first), drain(&mut later), drain(&mut named)), (vec![0, 1, 2], vec![2], vec![2]));
    // An existing group keeps its position, whatever start the new member requests.
    producer.send_slice(&[3, 4]).expect("capacity");
    let mut second = topic.group("g").from_oldest().join();
    assert_eq!((second.recv(), named.recv(), second.try_recv()), (Ok(3), Ok(4), Ok(None)));
}

#[test]
fn from_oldest_sees_most_of_a_full_ring() {
    let topic = topic::<u32>(1024);
    let mut reader = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    let mut early = topic.consumer_builder().from_oldest().join();
    assert_eq!(early.try_recv(), Ok(None), "the topic is empty");
    drop(early);
    let mut next = 0;
    for sent in [1, 700, 1024, 1500, 2000, 3000, 10_000] {
        while next < sent {
            producer.send(next).expect("capacity");
            next += 1;
            assert_eq!(reader.recv(), Ok(next - 1));
        }
        let mut late = topic.consumer_builder().from_oldest().join();
        let kept = late.lag() as u32;
        let least = if sent <= 1024 { sent } else { 1024 * 3 / 4 };
        assert!((least..=1024).contains(&kept), "{kept} after {sent} values");
        assert_eq!(drain(&mut late), Vec::from_iter(sent - kept..sent));
    }
    // A new group sees at least the values that another group has not read.
    while let Ok(()) = producer.try_send(next) {
        next += 1;
    }
    assert_eq!(next, 11_024);
    assert_eq!(drain(&mut topic.consumer_builder().from_oldest().join()), Vec::from_iter(10_000..11_024));
    // On a closed topic, a new group reads the remaining values and then gets `Closed`.
    topic.close();
    let (left, missed) = read_to_end(&mut topic.group("late").from_oldest().join());
    assert_eq!((left, missed), (Vec::from_iter(10_000..11_024), 0));
    assert_eq!(topic.consumer().recv(), Err(RecvError::Closed));
}

#[test]
fn from_oldest_group_protects_its_values_from_overwrite() {
    let topic = topic::<u32>(8);
    let mut producer = topic.producer().expect("a producer");
    (0..100).for_each(|value| producer.send(value).expect("no group blocks the sender"));
    let mut late = topic.group("late").from_oldest().join();
    let kept = late.lag() as u32;
    let room = (100..).find(|value| producer.try_send(*value).is_err()).expect("it fills") - 100;
    assert_eq!(kept + room, 8);
    assert_eq!(drain(&mut late), Vec::from_iter(100 - kept..100 + room));
}

#[test]
fn prefetched_values_of_leaving_member_go_to_others() {
    let topic = topic::<u32>(32);
    let mut leaving = topic.group("g").prefetch(8).join();
    let mut staying = topic.group("g").join();
    let mut producer = topic.producer().expect("a producer");
    producer.send_batch(&mut Vec::from_iter(0..32)).expect("capacity");
    assert_eq!(leaving.recv(), Ok(0));
    assert_eq!(staying.recv(), Ok(8));
    assert_eq!(group(&topic, "g"), (2, 30, 0));
    drop(leaving);
    assert_eq!(group(&topic, "g"), (1, 30, 0), "returned values count as lag");
    assert_eq!(staying.lag(), 30, "returned values count as lag");
    // Returned values are delivered before newer ones.
    let expected: Vec<_> = (1..8).chain(9..32).collect();
    assert_eq!(drain(&mut staying), expected);
    assert_eq!(staying.lag(), 0);
    producer.send_batch(&mut Vec::from_iter(32..64)).expect("all slots are free");
    // Prefetched values are returned on a closed topic too.
    let mut leaving = topic.group("g").prefetch(8).join();
    assert_eq!(leaving.recv(), Ok(32));
    topic.close();
    drop(leaving);
    assert_eq!(read_to_end(&mut staying), (Vec::from_iter(33..64), 0));
}

#[test]
fn returned_values_can_be_split_and_returned_again() {
    let topic = topic::<u32>(32);
    let mut leaving = topic.group("g").prefetch(16).join();
    topic.producer().expect("a producer").send_batch(&mut Vec::from_iter(0..32)).expect("capacity");
    assert_eq!(leaving.recv(), Ok(0));
    let mut second = topic.group("g").prefetch(4).join();
    drop(leaving);
    assert_eq!((second.lag(), topic.metrics().depth), (31, 31));
    assert_eq!(second.recv(), Ok(1));
    let mut third = topic.group("g").join();
    let mut batch = Vec::new();
    assert_eq!(third.recv_batch(&mut batch, usize::MAX, FOREVER), Ok(11), "the second member holds 2 to 4");
    assert_eq!(batch, Vec::from_iter(5..16));
    drop(second);
    assert_eq!(drain(&mut third), Vec::from_iter((2..5).chain(16..32)));
    assert_eq!((third.lag(), topic.metrics().depth), (0, 0));
}

#[test]
fn values_returned_by_several_members_come_oldest_first() {
    let topic = topic::<u32>(64);
    let mut members: Vec<_> = (0..4).map(|_| topic.group("g").prefetch(4).join()).collect();
    topic.producer().expect("a producer").send_batch(&mut Vec::from_iter(0..64)).expect("capacity");
    for (member, first) in members.iter_mut().zip([0, 4, 8, 12]) {
        assert_eq!(member.recv(), Ok(first));
    }
    let mut staying = members.pop().expect("the last");
    for leaving in [1, 1, 0] {
        drop(members.remove(leaving));
    }
    let expected: Vec<_> = (13..16).chain(1..4).chain(5..8).chain(9..12).chain(16..64).collect();
    assert_eq!(drain(&mut staying), expected);
}

#[test]
fn waiting_member_is_woken_by_returned_values() {
    let topic = topic::<u32>(32);
    let mut leaving = topic.group("g").prefetch(8).join();
    topic.producer().expect("a producer").send_slice(&[0, 1, 2]).expect("capacity");
    assert_eq!(leaving.recv(), Ok(0));
    let mut staying = topic.group("g").join();
    let reading = spawn_asleep(move || [staying.recv(), staying.recv()]);
    drop(leaving);
    assert_eq!(join_thread("the other member is woken", reading), [Ok(1), Ok(2)]);
}

#[test]
fn dropping_last_member_removes_group_and_unblocks_senders() {
    let topic = topic::<u32>(4);
    let members = [topic.group("g").prefetch(4).join(), topic.group("g").join()];
    let mut producer = topic.producer().expect("a producer");
    (0..4).for_each(|value| producer.send(value).expect("capacity"));
    let sending = thread::spawn(move || {
        (4..10).for_each(|value| producer.send(value).expect("open"));
        producer
    });
    wait_until("the ring is full", || topic.metrics().sent == 4);
    let [mut one, two] = members;
    drop(two);
    thread::yield_now();
    assert_eq!((one.recv(), topic.metrics().producers), (Ok(0), 1));
    assert!(!sending.is_finished(), "the remaining member blocks the sender");
    drop(one);
    let mut producer = join_thread("the sender is unblocked", sending);
    let metrics = topic.metrics();
    assert_eq!((metrics.sent, metrics.groups), (10, vec![]));
    // Joining under the old name creates a new group.
    let mut new = topic.group("g").join();
    producer.send(10).expect("capacity");
    assert_eq!(drain(&mut new), [10]);
    assert_eq!(group(&topic, "g"), (1, 0, 0));
}

#[test]
fn groups_joining_under_load_see_contiguous_values() {
    let topic = topic::<u64>(8);
    let mut whole = topic.consumer();
    let mut producer = topic.producer().expect("a producer");
    let sending = thread::spawn(move || (0..6_000).for_each(|value| producer.send(value).expect("open")));
    let visitors: Vec<_> = [false, true]
        .map(|from_oldest| {
            let topic = topic.clone();
            thread::spawn(move || {
                for round in 0..150 {
                    let builder = topic.consumer_builder();
                    let mut visitor = if from_oldest { builder.from_oldest() } else { builder }.join();
                    let begin = visitor.position();
                    for expected in begin..begin + round % 20 {
                        match visitor.recv_timeout(TEST_TIMEOUT) {
                            Ok(Some(value)) => assert_eq!(value, expected, "round {round}"),
                            Err(RecvError::Closed) => return,
                            other => panic!("{other:?}"),
                        }
                    }
                }
            })
        })
        .into();
    let reading = thread::spawn(move || {
        (0..6_000).for_each(|value| assert_eq!(whole.recv(), Ok(value)));
        whole
    });
    join_progressing("all is sent", sending, || topic.metrics().sent);
    drop(join_thread("all is read", reading));
    topic.close();
    visitors.into_iter().for_each(|visitor| join_thread("a short-lived consumer ends", visitor));
    assert_eq!(topic.metrics().groups, []);
}

// ── Lossy groups ──

/// Reads the available values into `received`, and adds the number of missed values to `missed`.
fn drain_counting_missed(reader: &mut Consumer<u32>, received: &mut Vec<u32>, missed: &mut u64) {
    for value in reader.try_iter() {
        value.map_or_else(|lagged| *missed += lagged.missed, |value| received.push(value));
    }
}

#[test]
fn lossy_group_never_blocks_and_accounts_for_every_value() {
    for capacity in [2, 16, 64] {
        let topic = topic::<u32>(capacity);
        let mut screen = topic.consumer_builder().lossy().join();
        let mut producer = topic.producer().expect("a producer");
        let (mut received, mut missed, mut sent) = (Vec::new(), 0, 0);
        for run in [1, 5, 16, 17, 40, 200, 3] {
            for _ in 0..run {
                producer.try_send(sent).expect("never full");
                sent += 1;
            }
            drain_counting_missed(&mut screen, &mut received, &mut missed);
            assert_eq!(received.len() as u64 + missed, u64::from(sent), "after {run} more");
            assert_eq!((screen.missed(), received.last(), screen.lag()), (missed, Some(&(sent - 1)), 0));
        }
        assert!(missed > 0 && received.is_sorted());
        // At most a sixteenth of the ring is dropped beyond what was necessary.
        let most = received.windows(2).map(|pair| pair[1] - pair[0] - 1).max().expect("two values");
        assert!(most as usize <= 200 - capacity + capacity / 16 + 1, "{most} at once");
    }
}

#[test]
fn first_member_decides_whether_group_is_lossy() {
    let topic = topic::<u32>(8);
    let firm = [topic.group("firm").join(), topic.group("firm").lossy().join()];
    let lossy = [topic.group("lossy").lossy().join(), topic.group("lossy").join()];
    assert_eq!(firm.each_ref().map(Consumer::is_lossy), [false; 2]);
    assert_eq!(lossy.each_ref().map(Consumer::is_lossy), [true; 2]);
    let mut groups: Vec<_> = topic.metrics().groups.into_iter().map(|group| (group.name, group.is_lossy)).collect();
    groups.sort_unstable();
    assert_eq!(groups, [(Some("firm".into()), false), (Some("lossy".into()), true)]);
    let dropping = new_topic::<u32>().on_full(OnFull::DropOldest).create().expect("a topic");
    assert!(dropping.consumer().is_lossy() && dropping.metrics().groups.is_empty());
}

#[test]
fn lossy_group_idle_after_lag_error_blocks_no_sender() {
    type RecvLagged = fn(&mut Consumer<u32>) -> RecvError;
    let ways: [RecvLagged; 3] = [
        |screen| screen.recv().expect_err("a gap"),
        |screen| screen.poll(FOREVER, |_| ()).expect_err("a gap"),
        |screen| screen.recv_batch(&mut Vec::new(), 9, FOREVER).expect_err("a gap"),
    ];
    for (index, hear) in ways.into_iter().enumerate() {
        let topic = topic::<u32>(16);
        let mut screen = topic.consumer_builder().lossy().join();
        let mut producer = topic.producer().expect("a producer");
        (0..20).for_each(|value| producer.try_send(value).expect("never full"));
        let RecvError::Lagged(Lagged { missed: first }) = hear(&mut screen) else { panic!("way {index}: a gap") };
        (20..60).for_each(|value| {
            producer.try_send(value).unwrap_or_else(|refused| panic!("way {index}, value {value}: {refused}"));
        });
        let (mut received, mut missed) = (Vec::new(), first);
        drain_counting_missed(&mut screen, &mut received, &mut missed);
        assert_eq!(received.len() as u64 + missed, 60, "way {index}");
    }
}

#[test]
fn lossy_group_misses_only_values_read_by_blocking_group() {
    let topic = topic::<u32>(8);
    let mut worker = topic.group("worker").join();
    let mut screen = topic.group("screen").lossy().join();
    let mut producer = topic.producer().expect("a producer");
    let mut sent = 0;
    while producer.try_send(sent).is_ok() {
        sent += 1;
    }
    assert_eq!(sent, 8, "the blocking group limits the sender");
    assert_eq!(drain(&mut worker), Vec::from_iter(0..8));
    (8..13).for_each(|value| producer.try_send(value).expect("the lossy group does not block"));
    assert_eq!(drain(&mut worker), Vec::from_iter(8..13));
    let (mut received, mut missed) = (Vec::new(), 0);
    drain_counting_missed(&mut screen, &mut received, &mut missed);
    assert_eq!(missed + received.len() as u64, 13);
    assert_eq!(received, Vec::from_iter(13 - received.len() as u32..13));
    assert_eq!((group(&topic, "worker").2, group(&topic, "screen").2, worker.missed()), (0, missed, 0));
    // An existing group keeps the mode that its first member chose.
    let mut second = topic.group("worker").lossy().join();
    sent = 0;
    while producer.try_send(sent).is_ok() {
        sent += 1;
    }
    assert_eq!(sent, 8, "the blocking group still limits the sender");
    assert_eq!(worker.recv().and(second.recv()), Ok(1));
    assert_eq!(worker.missed(), 0);
}

#[test]
fn each_missed_value_is_reported_to_one_member_once() {
    let topic = new_topic().capacity(16).on_full(OnFull::DropOldest).create().expect("a topic");
    let mut members = [(); 3].map(|()| topic.group("g").join());
    let mut producer = topic.producer().expect("a producer");
    let (mut received, mut missed) = (Vec::new(), 0);
    let mut sent = 0;
    for round in 0..50 {
        for _ in 0..10 + round {
            producer.try_send(sent).expect("never rejected");
            sent += 1;
        }
        for _ in 0..round % 7 {
            recv_counting_missed(&mut members[round as usize % 3], &mut received, &mut missed);
        }
    }
    for member in &mut members {
        drain_counting_missed(member, &mut received, &mut missed);
    }
    assert_eq!(received.len() as u64 + missed, u64::from(sent));
    assert_eq!((group(&topic, "g").2, members[0].missed(), members[2].missed()), (missed, missed, missed));
    received.sort_unstable();
    received.dedup();
    assert_eq!(received.len() as u64 + missed, u64::from(sent));
    // A member that joins now gets no report of the earlier losses.
    assert_eq!(drain(&mut topic.group("g").join()), [0; 0]);
}

fn recv_counting_missed(reader: &mut Consumer<u32>, received: &mut Vec<u32>, missed: &mut u64) {
    match reader.try_recv() {
        Ok(value) => received.extend(value),
        Err(RecvError::Lagged(lagged)) => *missed += lagged.missed,
        Err(RecvError::Closed) => panic!("the topic is still open"),
    }
}

#[test]
fn after_close_any_member_can_take_prefetched_values() {
    let topic = topic::<u32>(16);
    let mut ahead = topic.group("g").prefetch(4).join();
    let mut others = [topic.group("g").join(), topic.group("g").join()];
    topic.producer().expect("a producer").send_batch(&mut Vec::from_iter(0..12)).expect("capacity");
    assert_eq!(ahead.recv(), Ok(0));
    assert_eq!(drain(&mut others[0]), Vec::from_iter(4..12), "prefetched values stay claimed while open");
    topic.close();
    // The members take turns on one thread, so none of them may block on another.
    assert_eq!((others[0].recv(), ahead.recv(), others[1].recv()), (Ok(1), Ok(2), Ok(3)));
    assert_eq!([ahead.recv(), others[0].recv(), others[1].recv()], [Err(RecvError::Closed); 3]);
}

#[test]
fn closed_is_reported_only_when_no_member_is_busy() {
    let topic = topic::<u32>(16);
    let mut busy = topic.group("g").prefetch(2).join();
    let mut other = topic.group("g").join();
    topic.producer().expect("a producer").send_slice(&[0, 1, 2, 3]).expect("capacity");
    let (entered, enters) = mpsc::channel();
    let (go_on, goes_on) = mpsc::channel::<()>();
    let visiting = thread::spawn(move || {
        let first = busy.recv_with(|value| {
            entered.send(()).expect("the test is receiving");
            goes_on.recv().expect("the test signals");
            *value
        });
        (first, busy)
    });
    enters.recv_timeout(TEST_TIMEOUT).expect("the callback is running");
    topic.close();
    assert_eq!((other.recv(), other.recv()), (Ok(2), Ok(3)));
    assert_eq!(
        (other.try_recv(), other.recv_timeout(Duration::ZERO)),
        (Ok(None), Ok(None)),
        "the busy member may return 1"
    );
    let waiting = spawn_asleep(move || [other.recv(), other.recv()]);
    go_on.send(()).expect("it waits");
    let (first, mut busy) = join_thread("the callback ends", visiting);
    assert_eq!(first, Ok(0));
    // The first member is now idle with value 1 prefetched, so the waiting member takes that value.
    assert_eq!(join_thread("the other member is woken", waiting), [Ok(1), Err(RecvError::Closed)]);
    assert_eq!(busy.recv(), Err(RecvError::Closed));
}

#[test]
fn missed_count_of_lossy_group_is_exact_under_load() {
    for on_full in [OnFull::Block, OnFull::DropOldest] {
        let topic = new_topic().capacity(16).on_full(on_full).create().expect("a topic");
        let screens: Vec<_> = (0..2)
            .map(|_| topic.group("screens").lossy().join())
            .map(|mut screen| thread::spawn(move || read_to_end(&mut screen)))
            .collect();
        let mut alone = topic.consumer_builder().lossy().join();
        let alone = thread::spawn(move || (read_to_end(&mut alone), alone));
        let senders: Vec<_> = (0..3_u64)
            .map(|sender| {
                let mut producer = topic.producer().expect("a producer");
                thread::spawn(move || {
                    (0..3_000).for_each(|value| producer.send(sender * 10_000 + value).expect("open"))
                })
            })
            .collect();
        senders.into_iter().for_each(|sender| join_thread("a sender ends", sender));
        topic.close();
        let ((values, missed), reader) = join_thread("the reader ends", alone);
        assert_eq!(values.len() as u64 + missed, 9_000, "{on_full:?}");
        assert_eq!(reader.missed(), missed);
        for sender in 0..3 {
            assert!(values.iter().filter(|value| **value / 10_000 == sender).is_sorted(), "{on_full:?}");
        }
        let (mut shared, mut missed) = (Vec::new(), 0);
        for screen in screens {
            let (values, missed_here) = join_thread("a lossy member ends", screen);
            shared.extend(values);
            missed += missed_here;
        }
        shared.sort_unstable();
        shared.dedup();
        assert_eq!(shared.len() as u64 + missed, 9_000, "{on_full:?}");
    }
}

// ── Metrics ──

#[test]
fn metrics_are_exact() {
    let topic = topic::<u32>(32);
    let empty = topic.metrics();
    assert_eq!((empty.sent, empty.depth, empty.blocked, empty.producers), (0, 0, Duration::ZERO, 0));
    assert_eq!(empty.groups, []);
    let mut producers = [topic.producer().expect("a producer"), topic.producer().expect("two")];
    let mut alone = topic.consumer();
    let mut members = [topic.group("g").prefetch(4).join(), topic.group("g").join()];
    producers[0].send_batch(&mut Vec::from_iter(0..20)).expect("capacity");
    producers[1].send(20).expect("capacity");
    alone.recv_batch(&mut Vec::new(), 5, FOREVER).expect("a value");
    members[0].recv().expect("a value");
    members[1].recv().expect("a value");
    let metrics = topic.metrics();
    // The first member has prefetched values 1 to 3 and not read them.
    assert_eq!((metrics.sent, metrics.depth, metrics.blocked, metrics.producers), (21, 20, Duration::ZERO, 2));
    let mut groups: Vec<_> = metrics.groups.into_iter().map(|it| (it.name, it.members, it.lag, it.dropped)).collect();
    groups.sort_unstable();
    assert_eq!(groups, [(None, 1, 16, 0), (Some("g".into()), 2, 19, 0)]);
    assert_eq!((alone.lag(), members[0].lag(), members[1].lag()), (16, 19, 19));
    assert_eq!((alone.position(), members[0].position(), members[1].position()), (5, 1, 5));

    let [one_less, leaving] = producers;
    drop((members, leaving));
    let metrics = topic.metrics();
    assert_eq!((metrics.depth, metrics.producers, metrics.groups.len()), (16, 1, 1));
    drop((alone, one_less));
    assert_eq!(topic.metrics().producers, 0);
    topic.close();
    assert_eq!(topic.metrics().sent, 21);
}

#[test]
fn until_consumed_keeps_values_prefetched_by_a_member() {
    let scales = DropTracker::default();
    let topic = new_topic().capacity(8).keep(MemoryRetention::UntilConsumed).create().expect("a topic");
    let mut holding = topic.group("g").prefetch(4).join();
    let mut quick = topic.group("g").join();
    let mut producer = topic.producer().expect("a producer");
    (0..8).for_each(|number| producer.send(scales.value(number)).expect("capacity"));
    let number = holding.recv_with(|load| load.number).expect("a value");
    assert_eq!((number, scales.alive()), (0, 7));
    assert_eq!(quick.poll(Duration::ZERO, |_| ()), Ok(2));
    while quick.poll(Duration::ZERO, |_| ()).expect("open") > 0 {}
    assert_eq!(scales.alive(), 7, "the oldest is held");
    drop(holding);
    assert_eq!(scales.alive(), 7, "the values were returned unread");
    while quick.poll(Duration::ZERO, |_| ()).expect("open") > 0 {}
    assert_eq!(scales.alive(), 0);
}

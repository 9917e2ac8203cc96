//! Mostly single-threaded tests of the multicast ring. The last section has the concurrent cases that `stress` does not
//! cover: readers that join and leave, and closing under load.

use std::future::Future;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};
use std::thread;
use std::time::Duration;

use crate::common::config::{OnFull, WaitStrategy};
use crate::platform::time::Deadline;
use crate::ring::capacity::PushError;
use crate::ring::multicast::batch_input::{SliceInput, VecInput};
use crate::ring::multicast::config::{DropPolicy, RingConfig};
use crate::ring::multicast::groups::{JoinOptions, Start};
use crate::ring::multicast::reader::{ReadError, Reader};
use crate::ring::multicast::ring::Ring;
use crate::ring::multicast::slots::Layout;
use crate::ring::multicast::writer::Writer;

const LAYOUTS: [Layout; 3] = [Layout::Cursor, Layout::Flags, Layout::Stamped];
const KEEPINGS: [DropPolicy; 2] = [DropPolicy::UntilOverwritten, DropPolicy::UntilConsumed];

/// A ring with four slots that blocks writers when full and keeps values until they are overwritten.
const BLOCKING: RingConfig = RingConfig {
    capacity: 4,
    layout: Layout::Flags,
    on_full: OnFull::Block,
    drop_policy: DropPolicy::UntilOverwritten,
    closes_after_writers: false,
    closes_after_readers: false,
};

fn each_policy() -> impl Iterator<Item = RingConfig> {
    LAYOUTS
        .into_iter()
        .flat_map(|layout| KEEPINGS.map(|keeping| RingConfig { layout, drop_policy: keeping, ..BLOCKING }))
}

fn new_ring<T>(policy: RingConfig) -> Arc<Ring<T>> {
    Arc::new(Ring::new(policy).expect("allocating a small ring should succeed"))
}

fn new_writer<T>(ring: &Arc<Ring<T>>) -> Writer<T> {
    ring.writer(WaitStrategy::Park).map_err(|refusal| format!("{refusal:?}")).expect("the ring should accept a writer")
}

fn new_reader<T>(ring: &Arc<Ring<T>>, joining: &JoinOptions) -> Reader<T> {
    ring.reader(joining, WaitStrategy::Park)
}

/// Returns the options for a reader that forms its own group and starts at the oldest value.
fn alone() -> JoinOptions {
    JoinOptions { group: None, start: Start::Oldest, is_lossy: false }
}

fn of_group(name: &str) -> JoinOptions {
    JoinOptions { group: Some(name.into()), ..alone() }
}

/// Sends the values that fit and returns the rest.
fn send<T>(writer: &mut Writer<T>, values: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut values: Vec<T> = values.into_iter().collect();
    let _ = writer.try_put_all(&mut VecInput::new(&mut values));
    values
}

/// Reads all available values. Each gap becomes an `Err` with the number of missed values.
fn read<T: Sync + Clone>(reader: &mut Reader<T>) -> Vec<Result<T, u64>> {
    let mut seen = Vec::new();
    loop {
        match reader.ready(1) {
            Some(Ok(())) => seen.push(Ok(reader.read(T::clone))),
            Some(Err(ReadError::Lagged(missed))) => seen.push(Err(missed)),
            Some(Err(ReadError::Closed)) | None => return seen,
        }
    }
}

fn oks(values: Range<i32>) -> Vec<Result<i32, u64>> {
    values.map(Ok).collect()
}

/// Returns the expected result of `read` for a gap of `missed` values followed by `values`.
fn missed_and(missed: u64, values: Range<i32>) -> Vec<Result<i32, u64>> {
    [vec![Err(missed)], oks(values)].concat()
}

fn panics<R>(step: impl FnOnce() -> R) -> bool {
    catch_unwind(AssertUnwindSafe(step)).is_err()
}

/// A drop counter for each numbered value.
#[derive(Clone)]
struct Drops(Arc<Vec<AtomicUsize>>);

impl Drops {
    fn of(values: usize) -> Self {
        Self(Arc::new((0..values).map(|_| AtomicUsize::new(0)).collect()))
    }

    fn values(&self, numbers: Range<usize>) -> Vec<Tracked> {
        numbers.map(|number| Tracked { number, drops: self.clone(), is_bomb: false }).collect()
    }

    /// Returns values that panic when they are dropped.
    fn bombs(&self, numbers: Range<usize>) -> Vec<Tracked> {
        numbers.map(|number| Tracked { number, drops: self.clone(), is_bomb: true }).collect()
    }

    fn value(&self, number: usize) -> Tracked {
        Tracked { number, drops: self.clone(), is_bomb: false }
    }

    fn counts(&self) -> Vec<usize> {
        self.0.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }
}

struct Tracked {
    number: usize,
    drops: Drops,
    is_bomb: bool,
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.drops.0[self.number].fetch_add(1, Ordering::Relaxed);
        if self.is_bomb && !thread::panicking() {
            resume_unwind(Box::new("deliberate panic in a destructor"));
        }
    }
}

/// Reads up to `count` values, and returns their numbers.
fn consume(reader: &mut Reader<Tracked>, count: usize) -> Vec<usize> {
    let mut seen = Vec::new();
    while seen.len() < count && reader.ready(1) == Some(Ok(())) {
        seen.push(reader.read(|value| value.number));
    }
    seen
}

// ── Dropping values ──

#[test]
fn each_value_is_dropped_once_whether_read_or_not() {
    for policy in each_policy() {
        for read in 0..=7 {
            let drops = Drops::of(7);
            let ring = new_ring(policy);
            let (mut writer, mut reader) = (new_writer(&ring), new_reader(&ring, &alone()));
            assert_eq!(send(&mut writer, drops.values(0..4)).len(), 0);
            let mut seen = consume(&mut reader, read.min(3));
            let rest = send(&mut writer, drops.values(4..7));
            assert_eq!(rest.len(), 3 - seen.len(), "{policy:?}: each read should free one slot");
            seen.extend(consume(&mut reader, read - seen.len()));
            assert!(seen.iter().copied().eq(0..read.min(4 + read.min(3))), "{policy:?}: {seen:?}");
            drop((rest, reader, writer, ring));
            assert_eq!(drops.counts(), [1; 7], "{policy:?}, {read} were read");
        }
    }
}

#[test]
fn drop_policy_determines_when_value_is_dropped() {
    for policy in each_policy() {
        let drops = Drops::of(5);
        let ring = new_ring(policy);
        let (mut writer, mut reader) = (new_writer(&ring), new_reader(&ring, &alone()));
        assert_eq!(send(&mut writer, drops.values(0..4)).len(), 0);
        assert_eq!(consume(&mut reader, 2), [0, 1]);
        let after_reading = drops.counts();
        assert_eq!(send(&mut writer, drops.values(4..5)).len(), 0);
        let (then, now) = match policy.drop_policy {
            DropPolicy::UntilOverwritten => ([0, 0, 0, 0, 0], [1, 0, 0, 0, 0]),
            DropPolicy::UntilConsumed => ([1, 1, 0, 0, 0], [1, 1, 0, 0, 0]),
        };
        assert_eq!((after_reading, drops.counts()), (then.to_vec(), now.to_vec()), "{policy:?}");
    }
}

#[test]
fn closed_ring_returns_late_values_without_double_drop() {
    for policy in each_policy() {
        let drops = Drops::of(8);
        let ring = new_ring(policy);
        let (mut writer, mut reader) = (new_writer(&ring), new_reader(&ring, &alone()));
        assert_eq!(send(&mut writer, drops.values(0..4)).len(), 0);
        assert_eq!(consume(&mut reader, 3), [0, 1, 2]);
        assert_eq!(writer.try_reserve(), Ok(()));
        ring.close();
        // The late value reuses the slot of a value that was already read. The old value is dropped and the late one is
        // returned.
        let late = writer.put(drops.value(4)).expect_err("the ring is closed");
        assert_eq!(late.number, 4);
        let mut rest = drops.values(5..8);
        assert_eq!(writer.try_put_all(&mut VecInput::new(&mut rest)), Err(PushError::Closed), "{policy:?}");
        assert!(rest.iter().map(|value| value.number).eq(5..8), "{policy:?}: all values should be returned in order");
        assert_eq!(consume(&mut reader, 9), [3]);
        assert_eq!((reader.ready(1), ring.sent(), reader.lag()), (Some(Err(ReadError::Closed)), 4, 0), "{policy:?}");
        drop((late, rest, reader, writer, ring));
        assert_eq!(drops.counts(), [1; 8], "{policy:?}");
    }
}

#[test]
fn unread_values_survive_last_reader_leaving() {
    let drops = Drops::of(3);
    let ring = new_ring(RingConfig { capacity: 16, drop_policy: DropPolicy::UntilConsumed, ..BLOCKING });
    let (mut writer, leaving) = (new_writer(&ring), new_reader(&ring, &alone()));
    assert_eq!(send(&mut writer, drops.values(0..3)).len(), 0);
    drop(leaving);
    assert_eq!((drops.counts(), ring.depth()), (vec![0; 3], 3));
    assert_eq!(consume(&mut new_reader(&ring, &alone()), 9), [0, 1, 2]);
}

// ── Panics in user code ──

#[test]
fn panic_dropping_overwritten_value_loses_no_slot_or_value() {
    for layout in LAYOUTS {
        let drops = Drops::of(8);
        let ring = new_ring(RingConfig { layout, ..BLOCKING });
        let (mut writer, mut reader) = (new_writer(&ring), new_reader(&ring, &alone()));
        assert_eq!(send(&mut writer, drops.bombs(0..4)).len(), 0);
        assert_eq!(consume(&mut reader, 4), [0, 1, 2, 3]);
        assert_eq!(writer.try_reserve(), Ok(()), "all values were read, so a slot should be free");
        let next = drops.value(4);
        assert!(panics(|| writer.put(next).is_ok()), "the destructor's panic should propagate");
        let mut batch = drops.values(5..8);
        while !batch.is_empty() {
            assert!(panics(|| writer.try_put_all(&mut VecInput::new(&mut batch))), "a batch should propagate it too");
        }
        assert_eq!(consume(&mut reader, 9), [4, 5, 6, 7], "{layout:?}");
        drop((reader, writer, ring));
        assert_eq!(drops.counts(), [1; 8], "{layout:?}");
    }
}

#[test]
fn panic_dropping_consumed_value_frees_slot_and_wakes_writer() {
    let drops = Drops::of(4);
    let ring = new_ring(RingConfig { drop_policy: DropPolicy::UntilConsumed, ..BLOCKING });
    let (mut writer, mut reader) = (new_writer(&ring), new_reader(&ring, &alone()));
    assert_eq!(send(&mut writer, drops.bombs(0..1).into_iter().chain(drops.values(1..4))).len(), 0);
    let (woken, mut blocked) = (Arc::new(CountingWaker::default()), pin!(writer.reserve_async(1, Waker::clone)));
    let waker = Waker::from(Arc::clone(&woken));
    assert!(blocked.as_mut().poll(&mut Context::from_waker(&waker)).is_pending(), "the ring should be full");
    assert_eq!(reader.ready(1), Some(Ok(())));
    assert!(panics(|| reader.read(|_| ())), "the destructor's panic should propagate");
    assert_eq!((woken.times(), drops.counts()), (1, vec![1, 0, 0, 0]));
    assert!(blocked.as_mut().poll(&mut Context::from_waker(&waker)).is_ready(), "one slot should be free");
}

#[test]
fn panic_dropping_oldest_value_loses_no_credit() {
    let drops = Drops::of(8);
    let ring = new_ring(RingConfig { drop_policy: DropPolicy::UntilConsumed, on_full: OnFull::DropOldest, ..BLOCKING });
    let (mut writer, mut reader) = (new_writer(&ring), new_reader(&ring, &alone()));
    assert_eq!(send(&mut writer, drops.bombs(0..1).into_iter().chain(drops.values(1..4))).len(), 0);
    assert!(panics(|| writer.try_reserve()), "the destructor's panic should propagate");
    assert_eq!(reader.ready(1), Some(Err(ReadError::Lagged(1))));
    assert_eq!(consume(&mut reader, 9), [1, 2, 3]);
    assert_eq!(send(&mut writer, drops.values(4..8)).len(), 0, "all slots should be free");
    assert_eq!(consume(&mut reader, 9), [4, 5, 6, 7], "no value should be skipped");
}

#[test]
fn callback_panic_consumes_only_the_current_value() {
    for joining in [alone(), of_group("g")] {
        let ring = new_ring(RingConfig { capacity: 32, ..BLOCKING });
        let (mut writer, mut reader) = (new_writer(&ring), new_reader(&ring, &joining));
        assert_eq!(send(&mut writer, 0..4), [0; 0]);
        assert_eq!(reader.ready(4), Some(Ok(())));
        let mut seen = Vec::new();
        let visit = |value: &i32| {
            seen.push(*value);
            if *value == 1 {
                resume_unwind(Box::new("deliberate panic in a callback"));
            }
        };
        assert!(panics(|| reader.visit(9, visit)), "the callback's panic should propagate");
        assert_eq!((seen, reader.run_len()), (vec![0, 1], 2));
        assert_eq!(send(&mut writer, 4..35), [34], "the visited values should free their slots");
        assert_eq!(read(&mut reader), oks(2..34));
    }
}

// ── Groups ──

#[test]
fn leaving_member_returns_unread_run_to_group() {
    for max in [1, 2, u64::MAX] {
        let ring = new_ring(BLOCKING);
        let (mut writer, mut leaving) = (new_writer(&ring), new_reader(&ring, &of_group("g")));
        assert_eq!(send(&mut writer, 0..4), [0; 0]);
        assert_eq!((leaving.ready(4), leaving.run_len()), (Some(Ok(())), 4));
        leaving.read(|_| ());
        let mut staying = new_reader(&ring, &of_group("g"));
        assert_eq!((staying.ready(max), staying.lag()), (None, 3));
        drop(leaving);
        assert_eq!((staying.lag(), ring.depth(), ring.group_states()[0].members), (3, 3, 1));
        assert_eq!(send(&mut writer, 4..7), [5, 6], "returned values should keep their slots");
        let mut seen = Vec::new();
        while staying.ready(max) == Some(Ok(())) {
            staying.visit(max, |value| seen.push(*value));
        }
        assert_eq!((seen, staying.lag(), ring.depth()), (vec![1, 2, 3, 4], 0, 0), "{max} at a time");
    }
}

#[test]
fn member_reads_returned_values_before_closed() {
    let ring = new_ring(BLOCKING);
    let (mut writer, mut leaving) = (new_writer(&ring), new_reader(&ring, &of_group("g")));
    assert_eq!(send(&mut writer, 0..1), [0; 0]);
    assert_eq!(leaving.ready(1), Some(Ok(())));
    let mut staying = new_reader(&ring, &of_group("g"));
    ring.close();
    assert_eq!(staying.ready(1), None, "another member still holds the last value");
    drop(leaving);
    assert_eq!((read(&mut staying), staying.ready(1)), (oks(0..1), Some(Err(ReadError::Closed))));
}

#[test]
fn closed_ring_waits_for_busy_member_and_recalls_paused_one() {
    let ring = new_ring(BLOCKING);
    let (mut writer, mut ahead) = (new_writer(&ring), new_reader(&ring, &of_group("g")));
    assert_eq!(send(&mut writer, 0..4), [0; 0]);
    assert_eq!(ahead.ready(4), Some(Ok(())));
    let mut other = new_reader(&ring, &of_group("g"));
    ring.close();
    let results = ahead.read(|_| (other.ready(1), other.ready(1)));
    assert_eq!(results, (None, None), "the other member should wait for the busy one");
    // The busy member saw the recall when it paused, and returned its run itself.
    assert_eq!((other.lag(), other.ready(2), other.run_len()), (3, Some(Ok(())), 2));
    assert_eq!(other.read(|value| *value), 1);
    // `other` is now paused. `ahead` first reads the value that no member holds, and then recalls the value of `other`.
    assert_eq!((read(&mut ahead), read(&mut other)), (oks(3..4).into_iter().chain(oks(2..3)).collect(), vec![]));
    assert_eq!([ahead.ready(1), other.ready(1)], [Some(Err(ReadError::Closed)); 2]);
    assert_eq!((ring.depth(), other.lag()), (0, 0));
}

#[test]
fn leaving_member_does_not_return_recalled_values_again() {
    let ring = new_ring(BLOCKING);
    let (mut writer, mut leaving) = (new_writer(&ring), new_reader(&ring, &of_group("g")));
    assert_eq!(send(&mut writer, 0..4), [0; 0]);
    assert_eq!(leaving.ready(4), Some(Ok(())));
    leaving.read(|_| ());
    let mut other = new_reader(&ring, &of_group("g"));
    ring.close();
    assert_eq!(read(&mut other), oks(1..4));
    drop(leaving);
    assert_eq!((other.lag(), other.ready(1)), (0, Some(Err(ReadError::Closed))), "no value should be read twice");
}

#[test]
fn lossy_group_drops_values_returned_by_member() {
    let drops = Drops::of(6);
    let ring = new_ring(RingConfig { drop_policy: DropPolicy::UntilConsumed, on_full: OnFull::DropOldest, ..BLOCKING });
    let mut writer = new_writer(&ring);
    let [mut leaving, mut staying] = [(); 2].map(|()| new_reader(&ring, &of_group("g")));
    assert_eq!(send(&mut writer, drops.values(0..4)).len(), 0);
    assert_eq!((leaving.ready(1), leaving.run_len()), (Some(Ok(())), 1));
    assert_eq!(send(&mut writer, drops.values(4..5)).len(), 1, "a held value should not be dropped");
    drop(leaving);
    assert_eq!(drops.counts(), [0, 0, 0, 0, 1, 0]);
    assert_eq!(send(&mut writer, drops.values(5..6)).len(), 0, "the returned value should be droppable");
    assert_eq!(drops.counts(), [1, 0, 0, 0, 1, 0]);
    assert_eq!(staying.ready(1), Some(Err(ReadError::Lagged(1))), "another member should get the group's gap");
    assert_eq!(consume(&mut staying, 9), [1, 2, 3, 5]);
}

#[test]
fn gap_is_reported_at_its_position_even_after_close() {
    for layout in LAYOUTS {
        let ring = new_ring(RingConfig { layout, ..BLOCKING });
        let mut writer = new_writer(&ring);
        let mut lossy = new_reader(&ring, &JoinOptions { is_lossy: true, ..alone() });
        assert_eq!(send(&mut writer, 0..7), [0; 0]);
        assert_eq!(read(&mut lossy), missed_and(3, 3..7), "{layout:?}");
        assert_eq!(send(&mut writer, 7..11), [0; 0]);
        // Reserve a slot for a value that is never sent.
        assert_eq!(writer.try_reserve(), Ok(()), "a lossy group should not block the writer");
        ring.close();
        assert_eq!(read(&mut lossy), missed_and(1, 8..11), "{layout:?}");
        assert_eq!((lossy.ready(1), lossy.missed(), lossy.lag()), (Some(Err(ReadError::Closed)), 4, 0), "{layout:?}");
    }
}

#[test]
fn final_gap_is_reported_before_closed() {
    let ring = new_ring(RingConfig { capacity: 2, ..BLOCKING });
    let mut writers = [(); 2].map(|()| new_writer(&ring));
    let mut lossy = new_reader(&ring, &JoinOptions { is_lossy: true, ..alone() });
    assert_eq!(send(&mut writers[0], 0..2), [0; 0]);
    writers.iter_mut().for_each(|writer| assert_eq!(writer.try_reserve(), Ok(())));
    ring.close();
    assert_eq!((read(&mut lossy), lossy.ready(1)), (vec![Err(2)], Some(Err(ReadError::Closed))));
}

#[test]
fn lossy_group_misses_nothing_while_lossless_group_blocks_writer() {
    let ring = new_ring(BLOCKING);
    let mut writer = new_writer(&ring);
    let mut slow = new_reader(&ring, &alone());
    let mut lossy = new_reader(&ring, &JoinOptions { is_lossy: true, ..alone() });
    assert_eq!(send(&mut writer, 0..6), [4, 5]);
    assert_eq!(lossy.missed(), 0, "dropping would not have freed a slot");
    assert_eq!(read(&mut slow), oks(0..4));
    assert_eq!(send(&mut writer, 4..6), [0; 0]);
    assert_eq!(read(&mut lossy), missed_and(2, 2..6));
}

#[test]
fn new_group_starts_at_latest_or_oldest_value() {
    for layout in LAYOUTS {
        let ring = new_ring(RingConfig { layout, ..BLOCKING });
        let mut writer = new_writer(&ring);
        assert_eq!(send(&mut writer, 0..6), [0; 0], "a ring without groups should never be full");
        let mut latest = new_reader(&ring, &JoinOptions { start: Start::Latest, ..alone() });
        let mut oldest = new_reader(&ring, &alone());
        assert_eq!((latest.position(), latest.lag(), oldest.lag()), (6, 0, 4), "{layout:?}");
        assert_eq!(read(&mut oldest), oks(2..6), "{layout:?}");
        assert_eq!(send(&mut writer, 6..7), [0; 0]);
        assert_eq!((read(&mut latest), read(&mut oldest)), (oks(6..7), oks(6..7)), "{layout:?}");
    }
}

#[test]
fn metrics_report_lag_depth_and_counts() {
    let ring = new_ring(RingConfig { capacity: 8, ..BLOCKING });
    let mut writer = new_writer(&ring);
    let (mut fast, slow) = (new_reader(&ring, &of_group("fast")), new_reader(&ring, &of_group("slow")));
    assert_eq!(send(&mut writer, 0..5), [0; 0]);
    assert_eq!(read(&mut fast), oks(0..5));
    assert_eq!((ring.sent(), ring.depth(), fast.lag(), slow.lag()), (5, 5, 0, 5));
    let states: Vec<_> = ring.group_states().into_iter().map(|it| (it.name, it.members, it.lag, it.dropped)).collect();
    assert_eq!(states, [(Some("fast".into()), 1, 0, 0), (Some("slow".into()), 1, 5, 0)]);
    drop(slow);
    assert_eq!((ring.depth(), ring.group_states().len(), ring.writer_count()), (0, 1, 1));
}

// ── Writers ──

#[test]
fn single_writer_ring_rejects_second_writer_until_first_drops() {
    let ring = new_ring(RingConfig { layout: Layout::Cursor, ..BLOCKING });
    let mut reader = new_reader(&ring, &alone());
    let mut first = new_writer(&ring);
    assert_eq!(ring.writer(WaitStrategy::Park).err(), Some(PushError::Full));
    assert_eq!(send(&mut first, 0..2), [0; 0]);
    drop(first);
    assert_eq!(send(&mut new_writer(&ring), 2..5), [4], "the second writer should get the unused credit");
    assert_eq!(read(&mut reader), oks(0..4));
}

#[test]
fn ring_closes_when_last_writer_drops() {
    let ring = new_ring(RingConfig { closes_after_writers: true, ..BLOCKING });
    let mut reader = new_reader(&ring, &alone());
    for (value, mut leaving) in (0..).zip([(); 2].map(|()| new_writer(&ring))) {
        assert!(!ring.is_closed(), "closed after only {value} writers were dropped");
        assert_eq!(send(&mut leaving, [value]), [0; 0]);
    }
    assert!(ring.is_closed());
    assert_eq!(ring.writer(WaitStrategy::Park).err(), Some(PushError::Closed));
    assert_eq!((read(&mut reader), reader.ready(1)), (oks(0..2), Some(Err(ReadError::Closed))));
}

#[test]
fn slice_send_stops_at_full_ring_after_deadline() {
    for layout in LAYOUTS {
        let ring = new_ring(RingConfig { layout, ..BLOCKING });
        let (mut writer, mut reader) = (new_writer(&ring), new_reader(&ring, &alone()));
        let mut rest: &[i32] = &[0, 1, 2, 3, 4, 5];
        let mut put = |rest: &mut &[i32]| writer.put_all(&mut SliceInput::new(rest), Deadline::after(Duration::ZERO));
        assert_eq!((put(&mut rest), rest), (Err(PushError::Full), &[4, 5][..]), "{layout:?}");
        assert_eq!(read(&mut reader), oks(0..4));
        assert_eq!((put(&mut rest), rest), (Ok(()), &[][..]), "{layout:?}");
        ring.close();
        rest = &[6, 7];
        assert_eq!((put(&mut rest), rest), (Err(PushError::Closed), &[6, 7][..]), "{layout:?}");
        assert_eq!(read(&mut reader), oks(4..6), "{layout:?}");
    }
}

/// The reader frees one slot at a time and waits for the writer to fill it. A writer that slept until many slots were
/// free would deadlock.
#[test]
fn blocked_batch_writer_accepts_a_single_free_slot() {
    let ring = new_ring(RingConfig { capacity: 64, ..BLOCKING });
    let (mut writer, mut reader) = (new_writer(&ring), new_reader(&ring, &alone()));
    let ends = thread::scope(|scope| {
        let mut values: Vec<i32> = (0..500).collect();
        let writing = scope.spawn(move || writer.put_all(&mut VecInput::new(&mut values), Deadline::never()));
        let mut ends = 64;
        for next in 0..436 {
            while ring.sent() < ends {
                thread::yield_now();
            }
            assert_eq!(reader.wait(1, Duration::MAX), Some(Ok(())));
            assert_eq!(reader.read(|value| *value), next);
            ends += 1;
        }
        assert_eq!(writing.join().expect("the writer does not panic"), Ok(()));
        ends
    });
    assert_eq!((ends, ring.sent()), (500, 500));
}

// ── Fast paths ──

#[test]
fn batches_of_every_length_wrap_around_at_every_slot() {
    for layout in LAYOUTS {
        let ring = new_ring(RingConfig { capacity: 32, layout, on_full: OnFull::Reject, ..BLOCKING });
        let (mut writer, mut reader) = (new_writer(&ring), new_reader(&ring, &alone()));
        let mut next = 0;
        // The lengths of one round add up to an odd number, so each round starts at another slot.
        for length in (0..32).flat_map(|_| (1..=32).chain([1])) {
            let sent: Vec<i32> = (next..next + length).collect();
            next += length;
            assert_eq!(send(&mut writer, sent.clone()), [0; 0]);
            assert_eq!(reader.ready(1), Some(Ok(())));
            let mut seen = Vec::new();
            reader.visit(u64::MAX, |value| seen.push(*value));
            assert_eq!((seen, reader.ready(1)), (sent, None), "{layout:?}");
        }
    }
}

#[test]
fn member_that_has_scanned_ahead_holds_nothing_and_reads_returned_values_first() {
    for layout in LAYOUTS {
        let ring = new_ring(RingConfig { capacity: 16, layout, ..BLOCKING });
        let [mut single, mut other, mut leaving] = [(); 3].map(|()| new_reader(&ring, &of_group("g")));
        assert_eq!(send(&mut new_writer(&ring), 0..12), [0; 0]);
        let next = |reader: &mut Reader<i32>| reader.ready(1).map(|_| reader.read(|value| *value));
        assert_eq!([next(&mut single), next(&mut other), next(&mut single)], [0, 1, 2].map(Some));
        assert_eq!((leaving.ready(2), leaving.run_len()), (Some(Ok(())), 2));
        drop(leaving);
        // The member count is as before, so only the returned values can send `single` to the general path.
        let _replacement = new_reader(&ring, &of_group("g"));
        assert_eq!(read(&mut single), oks(3..12), "{layout:?}");
    }
}

#[test]
fn delay_follows_the_number_of_new_values_and_ends_with_a_backlog() {
    let ring = new_ring(RingConfig { capacity: 1024, layout: Layout::Cursor, ..BLOCKING });
    let (mut writer, mut reader) = (new_writer(&ring), new_reader(&ring, &alone()));
    for (count, delay) in [(1, 1), (20, 20), (200, 32), (256, 0), (1, 1)] {
        assert_eq!(send(&mut writer, 0..count), [0; 0]);
        assert_eq!((reader.ready(1), reader.delay()), (Some(Ok(())), delay), "after {count} values");
        assert_eq!(read(&mut reader), oks(0..count));
    }
}

// ── Async ──

#[derive(Default)]
struct CountingWaker(AtomicUsize);

impl Wake for CountingWaker {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

impl CountingWaker {
    fn times(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

#[test]
fn cancelled_future_loses_no_value() {
    let ring = new_ring(BLOCKING);
    let mut writer = new_writer(&ring);
    let [mut dropped, mut staying] = [(); 2].map(|()| new_reader(&ring, &of_group("g")));
    let woken = [(); 2].map(|()| Arc::new(CountingWaker::default()));
    let wakers = [0, 1].map(|index: usize| Waker::from(Arc::clone(&woken[index])));
    {
        let mut waiting = pin!(staying.wait_async(1, Waker::clone));
        {
            let mut cancelled = pin!(dropped.wait_async(1, Waker::clone));
            assert!(cancelled.as_mut().poll(&mut Context::from_waker(&wakers[0])).is_pending());
            assert!(waiting.as_mut().poll(&mut Context::from_waker(&wakers[1])).is_pending());
            assert_eq!(send(&mut writer, 7..8), [0; 0]);
            assert_eq!((woken[0].times(), woken[1].times()), (1, 0), "only the first task should be woken");
        }
        assert_eq!(woken[1].times(), 1, "the cancelled task should pass its wake-up on");
        assert!(waiting.as_mut().poll(&mut Context::from_waker(&wakers[1])).is_ready(), "the value should remain");
    }
    assert_eq!(read(&mut staying), oks(7..8));
}

// ── Contention ──

/// Number of writer threads, and of reader threads. It is at least twice the core count of the test machines, so
/// threads are regularly preempted in the middle of an operation.
const THREADS: u64 = 5;
const EACH: u64 = if cfg!(miri) { 40 } else { 2_000 };

/// Encodes a writer's index and its sequence number in one value.
fn value(writer: u64, number: u64) -> u64 {
    writer << 32 | number
}

/// Repeatedly joins, reads a few values and leaves, until all writers have finished.
fn join_and_leave_repeatedly(ring: &Arc<Ring<u64>>, joining: &JoinOptions, left: &AtomicU64) {
    while left.load(Ordering::Relaxed) > 0 {
        let mut reader = new_reader(ring, joining);
        let mut last = [None; THREADS as usize];
        let mut see = |value: &u64| {
            let (writer, number) = ((value >> 32) as usize, value & u64::from(u32::MAX));
            // In a shared group, values that another member returned may arrive after newer ones.
            let is_late = joining.group.is_none() && last[writer] >= Some(number);
            assert!(!is_late, "writer {writer}: {number} after {last:?}");
            last[writer] = Some(number);
        };
        for _ in 0..5 {
            if reader.ready(1) == Some(Ok(())) {
                reader.visit(2, &mut see);
            }
        }
    }
}

#[test]
fn reader_churn_keeps_writer_order_and_blocks_no_writer() {
    let rings =
        LAYOUTS.into_iter().flat_map(|layout| [2, 16].map(|capacity| RingConfig { capacity, layout, ..BLOCKING }));
    for policy in rings {
        let writers = if policy.layout == Layout::Cursor { 1 } else { THREADS };
        let ring = &new_ring(policy);
        let left = &AtomicU64::new(writers);
        let write = |mut writer: Writer<u64>, own| {
            for number in 0..EACH {
                writer.reserve(Deadline::never()).expect("the ring should be open");
                writer.put(value(own, number)).expect("the ring should be open");
            }
            left.fetch_sub(1, Ordering::Relaxed);
        };
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for own in 0..writers {
                let writer = new_writer(ring);
                threads.push(scope.spawn(move || write(writer, own)));
            }
            for own in 0..THREADS {
                let start = if own < 2 { Start::Latest } else { Start::Oldest };
                let group = (own % 2 == 0).then(|| Arc::from("g"));
                let joining = JoinOptions { group, start, is_lossy: own == 3 };
                threads.push(scope.spawn(move || join_and_leave_repeatedly(ring, &joining, left)));
            }
            // Join each thread explicitly: ThreadSanitizer does not see the scope's implicit join.
            threads.into_iter().for_each(|thread| thread.join().expect("no thread panics"));
        });
        assert_eq!(ring.sent(), writers * EACH, "{policy:?}");
    }
}

/// A heap-allocated value that is counted until it is dropped.
struct Alive<'a>(&'a AtomicUsize, Box<u64>);

impl<'a> Alive<'a> {
    fn new(alive: &'a AtomicUsize, number: u64) -> Self {
        alive.fetch_add(1, Ordering::Relaxed);
        Self(alive, Box::new(number))
    }
}

impl Drop for Alive<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Sends single values and batches until the ring is closed. Returns the number of accepted values.
fn send_until_closed<'a>(writer: &mut Writer<Alive<'a>>, alive: &'a AtomicUsize) -> u64 {
    let mut sent = 0;
    loop {
        if writer.reserve(Deadline::never()).is_err() || writer.put(Alive::new(alive, sent)).is_err() {
            return sent;
        }
        let mut batch: Vec<_> = (sent + 1..sent + 4).map(|number| Alive::new(alive, number)).collect();
        let outcome = writer.put_all(&mut VecInput::new(&mut batch), Deadline::never());
        sent += 4 - batch.len() as u64;
        if outcome.is_err() {
            return sent;
        }
    }
}

#[test]
fn close_under_load_delivers_and_drops_accepted_values_once() {
    for (policy, round) in each_policy().flat_map(|policy| (0..4).map(move |round| (policy, round))) {
        let writers = if policy.layout == Layout::Cursor { 1 } else { THREADS };
        let alive = &AtomicUsize::new(0);
        let ring = new_ring::<Alive<'_>>(RingConfig { capacity: 8, ..policy });
        let (sent, read) = thread::scope(|scope| {
            let readers: Vec<_> = (0..THREADS)
                .map(|own| {
                    let group = if own % 2 == 0 { "even" } else { "odd" };
                    let mut reader = new_reader(&ring, &of_group(group));
                    scope.spawn(move || {
                        let mut count = 0;
                        while reader.wait(1, Duration::MAX).expect("there is no deadline").is_ok() {
                            assert!(reader.read(|value| *value.1) < u64::MAX);
                            count += 1;
                        }
                        count
                    })
                })
                .collect();
            let writers: Vec<_> = (0..writers)
                .map(|_| {
                    let mut writer = new_writer(&ring);
                    scope.spawn(move || send_until_closed(&mut writer, alive))
                })
                .collect();
            while ring.sent() < 50 * round {
                thread::yield_now();
            }
            ring.close();
            let sent = writers.into_iter().map(|writer| writer.join().expect("no writer panics")).sum::<u64>();
            (sent, readers.into_iter().map(|reader| reader.join().expect("no reader panics")).sum::<u64>())
        });
        assert_eq!((read, ring.sent()), (sent * 2, sent), "{policy:?}");
        drop(ring);
        assert_eq!(alive.load(Ordering::Relaxed), 0, "{policy:?}");
    }
}

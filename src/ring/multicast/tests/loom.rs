//! Loom models of a small multicast ring. They explore every interleaving of two or three threads, up to a bound on
//! preemptions. `ring::tests::loom` explains how to run them and which rules they follow.

use std::future::Future;
use std::ops::Range;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use loom::thread::{JoinHandle, spawn};

use crate::common::config::{OnFull, WaitStrategy};
use crate::platform::sync::{AtomicBool, Ordering};
use crate::platform::time::Deadline;
use crate::ring::capacity::PushError;
use crate::ring::multicast::batch_input::VecInput;
use crate::ring::multicast::config::{DropPolicy, RingConfig};
use crate::ring::multicast::groups::{JoinOptions, Start};
use crate::ring::multicast::reader::{ReadError, Reader};
use crate::ring::multicast::ring::Ring;
use crate::ring::multicast::slots::Layout;
use crate::ring::multicast::writer::Writer;
use crate::ring::seeded_bugs::Bug;
use crate::ring::tests::loom::{Twin, assert_once_and_in_order, explore, explore_within};

/// A ring with two slots that blocks writers when full and keeps values until they are overwritten.
const BLOCKING: RingConfig = RingConfig {
    capacity: 2,
    layout: Layout::Flags,
    on_full: OnFull::Block,
    drop_policy: DropPolicy::UntilOverwritten,
    closes_after_writers: false,
    closes_after_readers: false,
};

fn ring(policy: RingConfig) -> Arc<Ring<u32>> {
    Arc::new(Ring::new(policy).expect("allocating a small ring should succeed"))
}

fn writer(ring: &Arc<Ring<u32>>) -> Writer<u32> {
    ring.writer(WaitStrategy::Park).expect("the ring should accept a writer")
}

/// Adds a reader that forms its own group and starts at the oldest value.
fn reader(ring: &Arc<Ring<u32>>) -> Reader<u32> {
    let joining = JoinOptions { group: None, start: Start::Oldest, is_lossy: false };
    ring.reader(&joining, WaitStrategy::Park)
}

/// Adds a member to the shared group `g`.
fn member(ring: &Arc<Ring<u32>>) -> Reader<u32> {
    let joining = JoinOptions { group: Some("g".into()), start: Start::Oldest, is_lossy: false };
    ring.reader(&joining, WaitStrategy::Park)
}

/// Fills a ring of two slots. Call this before spawning any thread.
fn fill(writer: &mut Writer<u32>) {
    assert_eq!(send_what_fits(writer, [0, 1]), [0, 1]);
}

/// Sends the values that fit without blocking, and returns the ones that were sent.
fn send_what_fits(writer: &mut Writer<u32>, values: impl IntoIterator<Item = u32>) -> Vec<u32> {
    values.into_iter().filter(|value| writer.try_reserve().is_ok() && writer.put(*value).is_ok()).collect()
}

/// Sends all values, blocking while the ring is full.
fn send(writer: &mut Writer<u32>, values: impl IntoIterator<Item = u32>) {
    for value in values {
        writer.reserve(Deadline::never()).expect("the ring should be open");
        writer.put(value).expect("the ring should be open");
    }
}

/// Tries `questions` times to read a value without blocking, and returns the values that were read.
fn read_what_is_there(reader: &mut Reader<u32>, questions: usize) -> Vec<u32> {
    let mut seen = Vec::new();
    for _ in 0..questions {
        if reader.ready(1) == Some(Ok(())) {
            reader.read(|value| seen.push(*value));
        }
    }
    seen
}

/// Reads `count` values, blocking for each.
fn read(reader: &mut Reader<u32>, count: usize) -> Vec<u32> {
    let mut next = || {
        assert_eq!(reader.wait(1, Duration::MAX), Some(Ok(())), "expected a value, not a gap or the end");
        reader.read(|value| *value)
    };
    (0..count).map(|_| next()).collect()
}

/// Reads until the ring is closed.
fn read_to_the_end(reader: &mut Reader<u32>) -> Vec<u32> {
    let mut seen = Vec::new();
    while reader.wait(1, Duration::MAX) == Some(Ok(())) {
        reader.read(|value| seen.push(*value));
    }
    seen
}

fn join<R>(thread: JoinHandle<R>) -> R {
    thread.join().expect("no thread of a model panics")
}

fn sorted(values: impl IntoIterator<Item = u32>) -> Vec<u32> {
    let mut values: Vec<u32> = values.into_iter().collect();
    values.sort_unstable();
    values
}

// ── Credit ──

/// Two writers compete for credit. No slot may be overwritten before its value is read.
fn two_writers_and_a_reader(layout: Layout) {
    let ring = ring(RingConfig { layout, ..BLOCKING });
    let mut reader = reader(&ring);
    let writers = [1, 2].map(|thread| {
        let mut writer = writer(&ring);
        spawn(move || send_what_fits(&mut writer, [thread * 10, thread * 10 + 1]))
    });
    let reading = spawn(move || (read_what_is_there(&mut reader, 2), reader));
    let sent: Vec<u32> = writers.into_iter().flat_map(join).collect();
    let (mut seen, mut reader) = join(reading);
    assert!(sent.len() >= 2, "at least two sends should succeed: {sent:?}");
    ring.close();
    seen.extend(read_to_the_end(&mut reader));
    assert_once_and_in_order(&seen, &sorted(sent));
}

fn two_writers_and_a_reader_by_flags() {
    two_writers_and_a_reader(Layout::Flags);
}

fn two_writers_and_a_reader_by_stamps() {
    two_writers_and_a_reader(Layout::Stamped);
}

#[test]
fn two_writers_never_overrun_the_reader() {
    explore_within(2, "ring: two writers, reader (flags)", 1_000, two_writers_and_a_reader_by_flags);
    explore_within(2, "ring: two writers, reader (stamps)", 1_000, two_writers_and_a_reader_by_stamps);
}

/// A writer blocks on a full ring, and a reader blocks on an empty one.
fn writer_and_reader_that_wait(layout: Layout) {
    let ring = ring(RingConfig { layout, ..BLOCKING });
    let (mut reader, mut writer) = (reader(&ring), writer(&ring));
    let writing = spawn(move || send(&mut writer, [10, 11, 12]));
    let reading = spawn(move || read(&mut reader, 3));
    join(writing);
    assert_eq!(join(reading), [10, 11, 12]);
}

fn writer_and_reader_that_wait_by_cursor() {
    writer_and_reader_that_wait(Layout::Cursor);
}

fn writer_and_reader_that_wait_by_flags() {
    writer_and_reader_that_wait(Layout::Flags);
}

#[test]
fn blocked_writer_and_reader_lose_no_wakeup() {
    explore("ring: writer, reader that wait (cursor)", 1_000, writer_and_reader_that_wait_by_cursor);
    explore("ring: writer, reader that wait (flags)", 1_000, writer_and_reader_that_wait_by_flags);
}

/// Without readers, a writer frees slots by dropping values, which the other writer must first publish.
fn two_writers_that_nobody_reads() {
    let ring = ring(BLOCKING);
    let writers = [1, 2].map(|thread| {
        let mut writer = writer(&ring);
        spawn(move || send(&mut writer, [thread * 10, thread * 10 + 1]))
    });
    writers.into_iter().for_each(join);
    assert_eq!(ring.sent(), 4);
    ring.close();
    let seen = read_to_the_end(&mut reader(&ring));
    assert!((1..=2).contains(&seen.len()), "a ring of two keeps up to two values: {seen:?}");
    assert_once_and_in_order(&seen, &sorted(seen.clone()));
}

#[test]
fn publishing_wakes_writer_waiting_to_drop_the_value() {
    explore("ring: two writers that nobody reads", 1_000, two_writers_that_nobody_reads);
}

/// Two groups read a ring with `UntilConsumed`. The thread that moves the gate drops the values that both have read.
fn writer_and_two_groups_that_consume() {
    let ring = ring(RingConfig { layout: Layout::Cursor, drop_policy: DropPolicy::UntilConsumed, ..BLOCKING });
    let mut writer = writer(&ring);
    let readers = [(); 2].map(|()| reader(&ring));
    fill(&mut writer);
    let readers = readers.map(|mut reader| spawn(move || (read_what_is_there(&mut reader, 2), reader)));
    let writing = spawn(move || send_what_fits(&mut writer, [2]));
    let sent = join(writing);
    ring.close();
    for reading in readers {
        let (mut seen, mut reader) = join(reading);
        seen.extend(read_to_the_end(&mut reader));
        assert_eq!(seen, [vec![0, 1], sent.clone()].concat());
    }
}

#[test]
fn value_is_not_dropped_until_every_group_reads_it() {
    explore_within(2, "ring: writer, two groups that consume", 1_000, writer_and_two_groups_that_consume);
}

// ── Groups ──

/// Members claim and read values while a writer refreshes the gate. `questions` has each member's number of attempts.
fn writer_and_members(values: Range<u32>, questions: &[usize]) {
    let ring = ring(BLOCKING);
    let mut writer = writer(&ring);
    let members: Vec<_> = questions.iter().map(|questions| (*questions, member(&ring))).collect();
    fill(&mut writer);
    let reading = |(questions, mut member)| spawn(move || (read_what_is_there(&mut member, questions), member));
    let members: Vec<_> = members.into_iter().map(reading).collect();
    let writing = spawn(move || send_what_fits(&mut writer, values));
    let sent = join(writing);
    ring.close();
    let mut seen = Vec::new();
    for reading in members {
        let (values, mut member) = join(reading);
        assert!(values.is_sorted(), "a member read values out of order: {values:?}");
        seen.extend(values);
        seen.extend(read_to_the_end(&mut member));
    }
    assert_eq!(sorted(seen), [vec![0, 1], sent].concat(), "every item once");
}

fn writer_and_a_member() {
    writer_and_members(2..4, &[2]);
}

fn writer_and_two_members() {
    writer_and_members(2..3, &[1, 1]);
}

#[test]
fn claimed_value_is_not_overwritten_before_it_is_read() {
    explore("ring: writer, member", 1_000, writer_and_a_member);
    explore_within(2, "ring: writer, two members", 1_000, writer_and_two_members);
}

/// One member tries to read a value once. Another reads all available values and then blocks on a send.
fn member_and_another_and_then_a_writer() {
    let ring = ring(RingConfig { layout: Layout::Cursor, ..BLOCKING });
    let mut writer = writer(&ring);
    let [mut asking, mut taking] = [(); 2].map(|()| member(&ring));
    fill(&mut writer);
    let asking = spawn(move || (read_what_is_there(&mut asking, 1), asking));
    let taking = spawn(move || {
        let taken = read_what_is_there(&mut taking, 2);
        send(&mut writer, [2]);
        (taken, taking)
    });
    let ((asked, mut asking), (taken, _taking)) = (join(asking), join(taking));
    let rest = read_what_is_there(&mut asking, 3);
    assert_eq!(sorted([asked, taken, rest].concat()), [0, 1, 2], "every item once");
}

#[test]
fn lost_claim_duplicates_no_value_and_wakes_the_writer() {
    explore("ring: member, another and then a writer", 800, member_and_another_and_then_a_writer);
}

/// A member reads one value and pauses with another prefetched. A second member has reached the end of the closed ring, and
/// blocks until it gets a value.
fn member_that_pauses_and_another_that_waits() {
    let ring = ring(BLOCKING);
    let mut pausing = member(&ring);
    fill(&mut writer(&ring));
    assert_eq!((pausing.ready(2), pausing.run_len()), (Some(Ok(())), 2));
    let mut waiting = member(&ring);
    ring.close();
    let pausing = spawn(move || (pausing.read(|value| *value), pausing));
    let waiting = spawn(move || read(&mut waiting, 1));
    let (second, (first, _pausing)) = (join(waiting), join(pausing));
    assert_eq!((first, second), (0, vec![1]), "every item once");
}

#[test]
fn member_that_pauses_returns_its_recalled_values() {
    explore_within(4, "ring: member that pauses, another that waits", 100, member_that_pauses_and_another_that_waits);
}

/// A member leaves with an unread run. Another member waits for the returned values, and a writer waits for a free
/// slot.
fn writer_and_a_member_that_leaves() {
    let ring = ring(BLOCKING);
    let mut writer = writer(&ring);
    let mut leaving = member(&ring);
    fill(&mut writer);
    assert_eq!((leaving.ready(2), leaving.run_len()), (Some(Ok(())), 2));
    let mut staying = member(&ring);
    let leaving = spawn(move || leaving.read(|value| *value));
    let staying = spawn(move || read(&mut staying, 2));
    let writing = spawn(move || send(&mut writer, [2]));
    join(writing);
    let seen = [join(leaving)].into_iter().chain(join(staying));
    assert_eq!(sorted(seen), [0, 1, 2], "every item once");
}

#[test]
fn values_of_leaving_member_are_read_by_another() {
    explore_within(2, "ring: writer, member that leaves, member", 1_000, writer_and_a_member_that_leaves);
}

/// A future is cancelled, possibly after its value has arrived, and its reader is dropped. Another member must get the
/// value.
fn writer_and_a_cancelled_member() {
    let ring = ring(BLOCKING);
    let mut writer = writer(&ring);
    let [mut cancelled, mut staying] = [(); 2].map(|()| member(&ring));
    let cancelled = spawn(move || {
        // If the future is pending, dropping it deregisters it. If it claimed the value, dropping the reader returns
        // it.
        let _ = pin!(cancelled.wait_async(1, Waker::clone)).poll(&mut Context::from_waker(Waker::noop()));
    });
    let staying = spawn(move || read(&mut staying, 1));
    let writing = spawn(move || send(&mut writer, [7]));
    join(cancelled);
    join(writing);
    assert_eq!(join(staying), [7]);
}

#[test]
fn cancelled_member_loses_no_value_or_wakeup() {
    explore_within(2, "ring: writer, cancelled member, member", 1_000, writer_and_a_cancelled_member);
}

/// A group is created while two writers are sending.
fn two_writers_and_a_group_that_joins(start: Start, layout: Layout) {
    let ring = ring(RingConfig { layout, ..BLOCKING });
    let writers = [1, 2].map(|thread| {
        let mut writer = writer(&ring);
        spawn(move || send_what_fits(&mut writer, [thread * 10, thread * 10 + 1]))
    });
    let joined = Arc::clone(&ring);
    let joining = spawn(move || {
        let joining = JoinOptions { group: None, start, is_lossy: false };
        let mut reader = joined.reader(&joining, WaitStrategy::Park);
        let begin = reader.position();
        (begin, read_what_is_there(&mut reader, 2), reader)
    });
    let sent: Vec<u32> = writers.into_iter().flat_map(join).collect();
    let (begin, mut seen, mut reader) = join(joining);
    ring.close();
    seen.extend(read_to_the_end(&mut reader));
    assert_eq!(
        begin + seen.len() as u64,
        sent.len() as u64,
        "values after the start are missing: {seen:?} of {sent:?}"
    );
    assert_once_and_in_order(&seen, &sorted(seen.clone()));
}

fn two_writers_and_a_group_at_the_end() {
    two_writers_and_a_group_that_joins(Start::Latest, Layout::Flags);
}

fn two_writers_and_a_group_at_the_beginning() {
    two_writers_and_a_group_that_joins(Start::Oldest, Layout::Stamped);
}

#[test]
fn new_group_reads_every_value_after_its_start() {
    explore_within(2, "ring: two writers, join at the end", 1_000, two_writers_and_a_group_at_the_end);
    explore_within(2, "ring: two writers, join at the beginning", 1_000, two_writers_and_a_group_at_the_beginning);
}

// ── Dropping the oldest ──

/// Tries `attempts` times to send without blocking, and returns the next position. Each value equals its position,
/// starting at `next`.
fn send_positions(writer: &mut Writer<u32>, attempts: usize, next: u64) -> u64 {
    (0..attempts).fold(next, |next, _| {
        next + u64::from(writer.try_reserve().is_ok() && writer.put(next.try_into().expect("few values")).is_ok())
    })
}

/// Reads available values and advances `position` past each value and each reported gap.
fn read_and_miss(reader: &mut Reader<u32>, questions: usize, position: &mut u64) {
    for _ in 0..questions {
        match reader.ready(1) {
            Some(Ok(())) => {
                let value = reader.read(|value| u64::from(*value));
                assert_eq!(value, *position, "a gap must be reported before the next value");
                *position += 1;
            }
            Some(Err(ReadError::Lagged(missed))) => *position += missed,
            Some(Err(ReadError::Closed)) | None => {}
        }
    }
}

/// A writer drops values that a reader may be about to claim.
fn writer_that_drops_and_a_reader(layout: Layout) {
    let ring = ring(RingConfig { layout, on_full: OnFull::DropOldest, ..BLOCKING });
    let (mut reader, mut writer) = (reader(&ring), writer(&ring));
    fill(&mut writer);
    let writing = spawn(move || send_positions(&mut writer, 3, 2));
    let reading = spawn(move || {
        let mut position = 0;
        read_and_miss(&mut reader, 2, &mut position);
        (position, reader)
    });
    let sent = join(writing);
    let (mut position, mut reader) = join(reading);
    ring.close();
    read_and_miss(&mut reader, 6, &mut position);
    assert_eq!((position, reader.ready(1)), (sent, Some(Err(ReadError::Closed))), "read + missed should equal sent");
}

fn writer_that_drops_and_a_reader_by_cursor() {
    writer_that_drops_and_a_reader(Layout::Cursor);
}

fn writer_that_drops_and_a_reader_by_flags() {
    writer_that_drops_and_a_reader(Layout::Flags);
}

/// A writer that requests several slots at once also drops values that come after the reader's claim.
fn writer_of_batches_that_drops_and_a_reader() {
    let policy = RingConfig { capacity: 16, layout: Layout::Cursor, on_full: OnFull::DropOldest, ..BLOCKING };
    let ring = ring(policy);
    let joining = JoinOptions { group: None, start: Start::Oldest, is_lossy: true };
    let mut reader = ring.reader(&joining, WaitStrategy::Park);
    let mut writer = writer(&ring);
    assert_eq!(send_what_fits(&mut writer, 0..16).len(), 16);
    let writing = spawn(move || {
        let mut values = vec![16, 17];
        let _ = writer.put_all(&mut VecInput::new(&mut values), Deadline::after(Duration::ZERO));
        18 - values.len() as u64
    });
    let reading = spawn(move || {
        let mut position = 0;
        read_and_miss(&mut reader, 3, &mut position);
        (position, reader)
    });
    let sent = join(writing);
    let (mut position, mut reader) = join(reading);
    ring.close();
    read_and_miss(&mut reader, 20, &mut position);
    assert_eq!(position, sent, "read + missed should equal sent");
}

#[test]
fn lossy_reader_gets_exact_count_of_missed_values() {
    explore_within(2, "ring: writer that drops, reader (cursor)", 1_000, writer_that_drops_and_a_reader_by_cursor);
    explore_within(2, "ring: writer that drops, reader (flags)", 1_000, writer_that_drops_and_a_reader_by_flags);
    explore_within(1, "ring: writer of batches that drops, reader", 1_000, writer_of_batches_that_drops_and_a_reader);
}

// ── Closing ──

/// A value whose send returned `Ok` is read before `Closed`. A rejected value is never read.
///
/// The reader does not park here, because loom's `unpark` also wakes a thread that is waiting for a mutex.
fn writer_reader_and_close(layout: Layout) {
    let ring = ring(RingConfig { capacity: 4, layout, ..BLOCKING });
    let (mut reader, mut writer) = (reader(&ring), writer(&ring));
    let writing = spawn(move || send_what_fits(&mut writer, [10, 11]));
    let reading = spawn(move || (read_what_is_there(&mut reader, 2), reader));
    let closing = spawn(move || ring.close());
    join(closing);
    let (mut seen, mut reader) = join(reading);
    let sent = join(writing);
    seen.extend(read_to_the_end(&mut reader));
    assert_eq!(seen, sent, "every item once");
}

fn writer_reader_and_close_by_cursor() {
    writer_reader_and_close(Layout::Cursor);
}

fn writer_reader_and_close_by_flags() {
    writer_reader_and_close(Layout::Flags);
}

#[test]
fn closed_ring_delivers_accepted_values_and_returns_the_rest() {
    explore("ring: writer, reader, close (cursor)", 1_000, writer_reader_and_close_by_cursor);
    explore("ring: writer, reader, close (flags)", 1_000, writer_reader_and_close_by_flags);
}

/// A writer blocks on a full ring, and a reader of another group blocks for a new value. Only closing can wake them.
fn writer_and_reader_that_wait_for_the_end() {
    let ring = ring(BLOCKING);
    let mut writer = writer(&ring);
    let slow = reader(&ring);
    fill(&mut writer);
    let joining = JoinOptions { group: None, start: Start::Latest, is_lossy: false };
    let mut waiting = ring.reader(&joining, WaitStrategy::Park);
    let writing = spawn(move || writer.reserve(Deadline::never()));
    let reading = spawn(move || waiting.wait(1, Duration::MAX));
    let closing = spawn(move || ring.close());
    join(closing);
    assert_eq!(join(writing), Err(PushError::Closed));
    assert_eq!(join(reading), Some(Err(ReadError::Closed)));
    drop(slow);
}

#[test]
fn close_wakes_blocked_writer_and_reader() {
    explore_within(2, "ring: writer, reader that wait, close", 1_000, writer_and_reader_that_wait_for_the_end);
}

/// At the end of a closed ring, a member waits for the members that are still reading.
fn two_members_that_read_and_one_that_waits_for_the_end() {
    let ring = ring(BLOCKING);
    let mut writer = writer(&ring);
    let reading = [(); 2].map(|()| member(&ring));
    fill(&mut writer);
    let reading = reading.map(|mut reader| {
        assert_eq!(reader.ready(1), Some(Ok(())));
        reader
    });
    let mut waiting = member(&ring);
    ring.close();
    let reading = reading.map(|mut reader| spawn(move || (reader.read(|value| *value), reader)));
    let waiting = spawn(move || waiting.wait(1, Duration::MAX));
    let [(first, _one), (second, _other)] = reading.map(join);
    assert_eq!((first, second, join(waiting)), (0, 1, Some(Err(ReadError::Closed))));
}

#[test]
fn member_gets_closed_after_busy_members_finish() {
    explore("ring: two members, member at the end", 1_000, two_members_that_read_and_one_that_waits_for_the_end);
}

/// A prefetched value is read either by its member, or by another member that has reached the end of a closed ring.
fn member_that_took_ahead_and_one_at_the_end() {
    let ring = ring(BLOCKING);
    let mut writer = writer(&ring);
    let mut ahead = member(&ring);
    fill(&mut writer);
    assert_eq!((ahead.ready(2), ahead.run_len(), ahead.read(|value| *value)), (Some(Ok(())), 2, 0));
    let mut waiting = member(&ring);
    ring.close();
    let ahead = spawn(move || (read_what_is_there(&mut ahead, 2), ahead));
    let waiting = spawn(move || read_to_the_end(&mut waiting));
    let ((mut seen, _ahead), others) = (join(ahead), join(waiting));
    seen.extend(others);
    assert_eq!(seen, [1], "every item once");
}

#[test]
fn prefetched_value_is_read_once_after_close() {
    explore("ring: member that took ahead, one at the end", 500, member_that_took_ahead_and_one_at_the_end);
}

// ── Waiting in line ──

/// A task that the model polls by hand. It never parks, so a lost wake-up shows as an unfinished task.
pub(in crate::ring) struct Task<R> {
    future: Pin<Box<dyn Future<Output = R> + Send>>,
    is_woken: Arc<WakeFlag>,
    output: Option<R>,
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.swap(true, Ordering::AcqRel);
    }
}

impl<R> Task<R> {
    /// Polls `future` once.
    pub(in crate::ring) fn start(future: impl Future<Output = R> + Send + 'static) -> Self {
        Self { future: Box::pin(future), is_woken: Arc::new(WakeFlag(AtomicBool::new(true))), output: None }.step()
    }

    /// Polls the task if it has been woken.
    fn step(mut self) -> Self {
        let waker = Waker::from(Arc::clone(&self.is_woken));
        if self.output.is_none()
            && self.is_woken.0.swap(false, Ordering::AcqRel)
            && let Poll::Ready(output) = self.future.as_mut().poll(&mut Context::from_waker(&waker))
        {
            self.output = Some(output);
        }
        self
    }

    pub(in crate::ring) fn is_done(&self) -> bool {
        self.output.is_some()
    }

    pub(in crate::ring) fn finish(self) -> R {
        self.step().output.expect("the task was never woken")
    }
}

/// Starts a task that reads one value. It returns its reader, whose drop could wake other tasks.
fn reading_task(mut reader: Reader<u32>) -> Task<(Result<u32, ReadError>, Reader<u32>)> {
    Task::start(async move { (reader.wait_async(1, Waker::clone).await.map(|()| reader.read(|value| *value)), reader) })
}

fn reserving_task(ring: &Arc<Ring<u32>>) -> Task<Result<u64, PushError>> {
    let ring = Arc::clone(ring);
    Task::start(async move { ring.until_credit(1, std::task::Waker::clone).await })
}

/// The values may be published out of order while the first member runs.
fn two_writers_and_two_members_in_line() {
    let ring = ring(BLOCKING);
    let [first, second] = [member(&ring), member(&ring)].map(reading_task);
    let [mut one, mut other] = [writer(&ring), writer(&ring)];
    let one = spawn(move || send(&mut one, [1]));
    let other = spawn(move || {
        send(&mut other, [2]);
        first.step()
    });
    join(one);
    let read = [join(other).finish(), second.finish()];
    assert_eq!(sorted(read.iter().flat_map(|(value, _)| *value)), [1, 2], "every item once");
}

fn writer_and_a_member_that_leaves_the_line() {
    let ring = ring(BLOCKING);
    let [cancelled, staying] = [member(&ring), member(&ring)].map(reading_task);
    let mut writer = writer(&ring);
    let threads = [spawn(move || send(&mut writer, [7])), spawn(move || drop(cancelled))];
    threads.into_iter().for_each(join);
    assert_eq!(staying.finish().0, Ok(7));
}

/// A slot is freed while the first writer in line is cancelled, and another arrives and may give way to it.
fn reader_and_a_writer_that_leaves_the_line() {
    let ring = ring(BLOCKING);
    let mut reader = reader(&ring);
    fill(&mut writer(&ring));
    let cancelled = reserving_task(&ring);
    let reading = spawn(move || (read(&mut reader, 1), reader));
    let arriving = spawn(move || reserving_task(&ring));
    join(spawn(move || drop(cancelled)));
    let _reader = join(reading);
    assert_eq!(join(arriving).finish(), Ok(1));
}

/// Two slots are freed while the first writer in line runs, and another arrives and may give way to it.
fn reader_and_two_writers_in_line() {
    let ring = ring(BLOCKING);
    let mut reader = reader(&ring);
    fill(&mut writer(&ring));
    let first = reserving_task(&ring);
    let reading = spawn(move || (read(&mut reader, 2), reader));
    let first = spawn(move || first.step());
    let second = spawn(move || reserving_task(&ring));
    let _reader = join(reading);
    assert_eq!([join(first), join(second)].map(Task::finish), [Ok(1), Ok(1)]);
}

/// The ring closes while one writer in line is cancelled, one sleeps and one arrives.
fn close_and_three_writers_in_line() {
    let ring = ring(BLOCKING);
    let _reader = reader(&ring);
    fill(&mut writer(&ring));
    let [cancelled, sleeping] = [reserving_task(&ring), reserving_task(&ring)];
    let closed = Arc::clone(&ring);
    let threads = [spawn(move || closed.close()), spawn(move || drop(cancelled))];
    let arriving = join(spawn(move || reserving_task(&ring)));
    threads.into_iter().for_each(join);
    assert_eq!([arriving, sleeping].map(Task::finish), [Err(PushError::Closed); 2]);
}

#[test]
fn line_advances_while_a_value_or_a_slot_is_left() {
    explore_within(2, "line: two writers, two members", 100, two_writers_and_two_members_in_line);
    explore_within(2, "line: reader, two writers", 1_000, reader_and_two_writers_in_line);
}

#[test]
fn cancelled_waiter_passes_its_turn_on() {
    explore("line: writer, cancelled member", 10, writer_and_a_member_that_leaves_the_line);
    explore_within(2, "line: reader, cancelled writer", 1_000, reader_and_a_writer_that_leaves_the_line);
}

#[test]
fn close_wakes_the_whole_line() {
    explore_within(2, "line: close, three writers", 1_000, close_and_three_writers_in_line);
}

// ── Mutants ──

/// Returns the models that must fail when `bug` is enabled.
pub(in crate::ring) fn models_against(bug: Bug) -> Vec<Twin> {
    match bug {
        Bug::RingPublishesRelaxed => vec![
            (two_writers_and_a_reader_by_flags, "Causality violation"),
            (two_writers_and_a_reader_by_stamps, "Causality violation"),
            (writer_reader_and_close_by_cursor, "Causality violation"),
        ],
        // A reader that was overrun waits for ever for the overwritten value. A non-blocking read spins for it.
        Bug::RingGrantsWithoutRoom => vec![
            (two_writers_and_a_reader_by_flags, "deadlock"),
            (two_writers_and_a_reader_by_stamps, "deadlock"),
            (two_writers_and_a_group_at_the_beginning, "exceeded maximum number of branches"),
        ],
        Bug::RingReadsOn => vec![
            (two_writers_and_a_reader_by_flags, "Causality violation"),
            (writer_and_reader_that_wait_by_cursor, "Causality violation"),
            (writer_and_two_groups_that_consume, "Causality violation"),
        ],
        Bug::RingReadsSilently => vec![
            (writer_and_reader_that_wait_by_cursor, "deadlock"),
            (writer_and_reader_that_wait_by_flags, "deadlock"),
        ],
        Bug::RingPublishesSilently => vec![(two_writers_that_nobody_reads, "deadlock")],
        Bug::RingClaimsUnmarked => vec![
            (writer_and_a_member, "Causality violation"),
            (writer_that_drops_and_a_reader_by_flags, "Causality violation"),
        ],
        Bug::RingReadsMarksFirst => vec![
            (writer_and_a_member, "Causality violation"),
            (writer_that_drops_and_a_reader_by_cursor, "Causality violation"),
        ],
        Bug::RingMarksRelaxed => vec![(writer_and_a_member, "Causality violation")],
        Bug::RingLosesClaimsSilently => vec![(member_and_another_and_then_a_writer, "deadlock")],
        Bug::RingLeavesWithRun => {
            vec![(writer_and_a_member_that_leaves, "deadlock"), (writer_and_a_cancelled_member, "deadlock")]
        }
        Bug::RingEndsSilently => vec![(two_members_that_read_and_one_that_waits_for_the_end, "deadlock")],
        Bug::RingJoinsAtTail => vec![(two_writers_and_a_group_at_the_end, "Causality violation")],
        Bug::RingForgetsGaps => vec![
            (writer_that_drops_and_a_reader_by_flags, "reported before the next value"),
            (writer_of_batches_that_drops_and_a_reader, "reported before the next value"),
        ],
        Bug::RingResumesUnasked => vec![(member_that_took_ahead_and_one_at_the_end, "every item once")],
        Bug::RingRecallsUnfenced => vec![(member_that_took_ahead_and_one_at_the_end, "every item once")],
        Bug::RingRestsUnasked => vec![(member_that_pauses_and_another_that_waits, "deadlock")],
        Bug::RingClosesUnfenced | Bug::RingKeepsLateValues => vec![
            (writer_reader_and_close_by_cursor, "every item once"),
            (writer_reader_and_close_by_flags, "every item once"),
        ],
        Bug::TurnLeavesSilently => {
            vec![(reader_and_two_writers_in_line, "never woken")]
        }
        Bug::TurnIsCancelledSilently => vec![
            (writer_and_a_member_that_leaves_the_line, "never woken"),
            (reader_and_a_writer_that_leaves_the_line, "never woken"),
        ],
        _ => Vec::new(),
    }
}

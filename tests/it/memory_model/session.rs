//! Runs each step on a real topic and on the model, and compares the two.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use headwater::memory::{Consumer, Metrics, Producer, RecvError, SendError, SendErrorKind, Topic};
use headwater::{Error, OnFull};

use super::model::{ExpectedRead, Model};
use super::{AT_ONCE, BatchReadMethod, Join, ReadMethod, SendMethod, Setting, Step};
use crate::memory_support::{DropTracker, TrackedValue, expect_panic, new_topic, poll_once};

const PRODUCERS_MAX: usize = 3;
const READERS_MAX: usize = 6;
/// Maximum number of values that a member of a shared group claims in one `poll`.
const POLL_MAX: u64 = 32;

pub(super) fn run(setting: Setting, steps: &[Step]) {
    let mut session = Session::new(setting);
    for (index, step) in steps.iter().enumerate() {
        let what = format!("step {index}, {step:?}");
        session.take(*step, &what);
        session.compare(&what);
    }
    session.end();
}

/// Outcome of sending one value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SendResult {
    Yes,
    Full,
    Closed,
    /// A future that was pending, and was dropped.
    Cancelled,
}

struct Session {
    model: Model,
    scales: DropTracker,
    topic: Topic<TrackedValue>,
    producers: Vec<Producer<TrackedValue>>,
    readers: BTreeMap<usize, Consumer<TrackedValue>>,
    next_reader: usize,
    next_number: u64,
    /// Whether any send has waited for capacity.
    has_waited: bool,
}

impl Session {
    fn new(setting: Setting) -> Self {
        let Setting { capacity, on_full, keep, layout } = setting;
        let builder = new_topic().capacity(capacity as usize).on_full(on_full).keep(keep);
        let builder = match layout {
            Some(layout) => builder.layout(layout),
            None => builder.single_producer(),
        };
        let topic = builder.create().expect("a topic");
        let producers = vec![topic.producer().expect("the first producer")];
        let (model, scales) = (Model::new(setting), DropTracker::default());
        Self {
            model,
            scales,
            topic,
            producers,
            readers: BTreeMap::new(),
            next_reader: 0,
            next_number: 0,
            has_waited: false,
        }
    }

    fn take(&mut self, step: Step, what: &str) {
        match step {
            Step::Send { producer, way } => self.send(producer, way, what),
            Step::SendMany { producer, count, waits } => self.send_many(producer, count, waits, what),
            Step::Withdraw { producer, panics } => self.withdraw(producer, panics, what),
            Step::NewProducer => self.new_producer(what),
            Step::DropProducer { producer } => {
                if let Some(index) = index(producer, self.producers.len()) {
                    drop(self.producers.swap_remove(index));
                }
            }
            Step::Join(join) => self.join(join, what),
            Step::Leave { reader } => {
                if let Some(id) = self.reader(reader) {
                    drop(self.readers.remove(&id));
                    self.model.leave(id);
                }
            }
            Step::Read { reader, way } => self.read(reader, way, what),
            Step::ReadMany { reader, way } => self.read_many(reader, way, what),
            Step::SendFromCallback { reader, producer } => self.send_from_callback(reader, producer, what),
            Step::Close => {
                self.topic.close();
                self.model.is_closed = true;
            }
        }
    }

    fn load(&mut self) -> TrackedValue {
        self.next_number += 1;
        self.scales.value(self.next_number)
    }

    fn reader(&self, reader: usize) -> Option<usize> {
        let at = index(reader, self.readers.len())?;
        self.readers.keys().nth(at).copied()
    }

    // ── Sending ──

    /// Returns the expected outcome of a send when `room` slots are free.
    fn expected(&self, room: u64, would_wait: SendResult) -> SendResult {
        match (self.model.is_closed, room) {
            (true, _) => SendResult::Closed,
            (false, 1..) => SendResult::Yes,
            (false, 0) if self.model.setting.on_full == OnFull::Reject => SendResult::Full,
            (false, 0) => would_wait,
        }
    }

    fn send(&mut self, producer: usize, way: SendMethod, what: &str) {
        let Some(producer) = index(producer, self.producers.len()) else { return };
        let load = self.load();
        let number = load.number;
        let room = self.model.free_slots();
        let waits = self.expected(room, SendResult::Cancelled) == SendResult::Cancelled;
        let way = match way {
            SendMethod::Wait if waits => SendMethod::Try,
            SendMethod::With if waits => SendMethod::TryWith,
            way => way,
        };
        let would_wait =
            if matches!(way, SendMethod::Task | SendMethod::Permit) { SendResult::Cancelled } else { SendResult::Full };
        let expected = self.expected(room, would_wait);
        let producer = &mut self.producers[producer];
        let sent = match way {
            SendMethod::Try => outcome(producer.try_send(load), number),
            SendMethod::Wait => outcome(producer.send(load), number),
            SendMethod::Timeout => outcome(producer.send_timeout(load, AT_ONCE), number),
            SendMethod::With => refused(producer.send_with(|| load)),
            SendMethod::TryWith => refused(producer.try_send_with(|| load)),
            SendMethod::Task => {
                poll_once(producer.send_async(load)).map_or(SendResult::Cancelled, |it| outcome(it, number))
            }
            SendMethod::Permit => match poll_once(producer.reserve_async()) {
                None => SendResult::Cancelled,
                Some(Err(refusal)) => refused(Err(refusal)),
                Some(Ok(permit)) => outcome(permit.send(load), number),
            },
        };
        assert_eq!(sent, expected, "{what}");
        self.record_send(sent, number, what);
    }

    fn record_send(&mut self, sent: SendResult, number: u64, what: &str) {
        self.has_waited |= sent == SendResult::Cancelled;
        let dropped = self.dropped();
        match sent {
            SendResult::Yes => self.model.accept(number, &dropped),
            SendResult::Full | SendResult::Cancelled => self.model.reserve(&dropped),
            SendResult::Closed => {}
        }
        self.model.settle(&dropped, what);
    }

    fn send_many(&mut self, producer: usize, count: usize, waits: bool, what: &str) {
        let Some(producer) = index(producer, self.producers.len()) else { return };
        let mut loads: Vec<_> = (0..count).map(|_| self.load()).collect();
        let numbers: Vec<_> = loads.iter().map(|load| load.number).collect();
        let room = if self.model.is_closed { 0 } else { self.model.free_slots() };
        let fit = usize::try_from(room).map_or(count, |room| room.min(count));
        let is_refused = fit < count;
        let reason = if self.model.is_closed { SendResult::Closed } else { SendResult::Full };
        let producer = &mut self.producers[producer];
        if waits && (!is_refused || self.model.is_closed || self.model.setting.on_full == OnFull::Reject) {
            let expected = if is_refused { reason } else { SendResult::Yes };
            assert_eq!(refused(producer.send_batch(&mut loads)), expected, "{what}");
        } else {
            match producer.try_send_batch(&mut loads) {
                Ok(sent) => assert_eq!((sent, fit > 0 || count == 0), (fit, true), "{what}"),
                Err(refusal) => assert_eq!((refused(Err(refusal)), fit), (reason, 0), "{what}"),
            }
        }
        let left: Vec<_> = loads.iter().map(|load| load.number).collect();
        assert_eq!(left, numbers[fit..], "{what}: unsent values stay in the batch, in order");
        let dropped = self.dropped();
        numbers[..fit].iter().for_each(|number| self.model.accept(*number, &dropped));
        if is_refused {
            self.model.reserve(&dropped);
        }
        self.model.settle(&dropped, what);
    }

    fn withdraw(&mut self, producer: usize, panics: bool, what: &str) {
        let Some(producer) = index(producer, self.producers.len()).filter(|_| !self.model.is_closed) else { return };
        let has_room = self.model.free_slots() > 0;
        let expected = self.expected(self.model.free_slots(), SendResult::Cancelled);
        let producer = &mut self.producers[producer];
        match (panics, has_room) {
            (true, true) => expect_panic("no value", || producer.try_send_with(|| resume_unwind(Box::new("no value")))),
            (true, false) => {
                let refusal = producer.try_send_with(|| unreachable!("the ring is full"));
                assert_eq!(refused(refusal), SendResult::Full, "{what}");
            }
            (false, _) => {
                let reserved = poll_once(producer.reserve_async());
                let reserved = reserved.map_or(SendResult::Cancelled, |permit| refused(permit.map(drop)));
                assert_eq!(reserved, expected, "{what}");
                self.has_waited |= reserved == SendResult::Cancelled;
            }
        }
        let dropped = self.dropped();
        self.model.reserve(&dropped);
        self.model.settle(&dropped, what);
    }

    fn new_producer(&mut self, what: &str) {
        if self.producers.len() == PRODUCERS_MAX {
            return;
        }
        let is_single = self.model.setting.layout.is_none();
        match self.topic.producer() {
            Ok(producer) => {
                assert!(!self.model.is_closed && (!is_single || self.producers.is_empty()), "{what}");
                self.producers.push(producer);
            }
            Err(Error::ProducerInUse { .. }) => assert!(is_single && !self.producers.is_empty(), "{what}"),
            Err(error) => assert!(error.is_closed() && self.model.is_closed, "{what}: {error}"),
        }
    }

    // ── Reading ──

    fn join(&mut self, join: Join, what: &str) {
        if self.readers.len() == READERS_MAX {
            return;
        }
        let kept = self.topic.metrics().depth;
        let builder = join.group.map_or_else(|| self.topic.consumer_builder(), |name| self.topic.group(name));
        let builder = if join.from_oldest { builder.from_oldest() } else { builder };
        let builder = if join.is_lossy { builder.lossy() } else { builder };
        let reader = builder.prefetch(join.prefetch).join();
        self.model.join(self.next_reader, join, reader.position(), kept, what);
        self.readers.insert(self.next_reader, reader);
        self.next_reader += 1;
    }

    fn read(&mut self, reader: usize, way: ReadMethod, what: &str) {
        let Some(id) = self.reader(reader) else { return };
        let would_wait = self.model.next(id) == ExpectedRead::Nothing;
        let way = if would_wait && matches!(way, ReadMethod::Wait | ReadMethod::Lend) { ReadMethod::Try } else { way };
        let most = self.model.members[&id].prefetch;
        let number = |load: TrackedValue| load.number;
        let consumer = self.readers.get_mut(&id).expect("a reader");
        let got = match way {
            ReadMethod::Try => consumer.try_recv().map(|load| load.map(number)),
            ReadMethod::Wait => consumer.recv().map(|load| Some(load.number)),
            ReadMethod::Timeout => consumer.recv_timeout(AT_ONCE).map(|load| load.map(number)),
            ReadMethod::Lend => consumer.recv_with(|load| Some(load.number)),
            ReadMethod::Task => poll_once(consumer.recv_async()).transpose().map(|load| load.map(number)),
            ReadMethod::Iter => match consumer.try_iter().next() {
                Some(value) => value.map(|load| Some(load.number)).map_err(RecvError::from),
                // The iterator returns `None` for both empty and closed. The other read methods check the
                // difference.
                None if self.model.is_closed => Err(RecvError::Closed),
                None => Ok(None),
            },
        };
        let got = got.map(|number| number.into_iter().collect());
        self.check_read(id, got, most, 1, what);
    }

    /// Checks the result of a read against the model. The read may return at most `wanted` values and claim at most
    /// `most`.
    fn check_read(&mut self, id: usize, got: Result<Vec<u64>, RecvError>, most: u64, wanted: u64, what: &str) {
        let expected = self.model.next(id);
        match got {
            Ok(numbers) if numbers.is_empty() => assert_eq!(expected, ExpectedRead::Nothing, "{what}"),
            Ok(numbers) => {
                assert!(matches!(expected, ExpectedRead::Value(_)), "{what}: got {numbers:?}, expected {expected:?}");
                self.model.claim(id, most);
                let count = numbers.len() as u64;
                match self.model.claimed(id) {
                    Some(in_hand) => assert_eq!(count, in_hand.min(wanted), "{what}: how many"),
                    None => assert!(count <= wanted, "{what}: how many"),
                }
                self.model.read(id, &numbers, what);
            }
            Err(RecvError::Lagged(lagged)) => {
                assert_eq!(expected, ExpectedRead::Lagged(lagged.missed), "{what}");
                self.model.report_lag(id);
            }
            Err(RecvError::Closed) => assert_eq!(expected, ExpectedRead::Closed, "{what}"),
        }
    }

    fn read_many(&mut self, reader: usize, way: BatchReadMethod, what: &str) {
        let Some(id) = self.reader(reader) else { return };
        if let BatchReadMethod::Batch { max: 0 } = way {
            let mut none = Vec::new();
            let got = self.readers.get_mut(&id).expect("a reader").recv_batch(&mut none, 0, AT_ONCE);
            assert_eq!((got, none.len()), (Ok(0), 0), "{what}");
            return;
        }
        let (most, wanted) = match way {
            BatchReadMethod::Poll | BatchReadMethod::PollTask => (POLL_MAX, u64::MAX),
            BatchReadMethod::Batch { max } => (max as u64, max as u64),
            BatchReadMethod::Fail { at } => (POLL_MAX, at as u64),
        };
        let mut numbers = Vec::new();
        let consumer = self.readers.get_mut(&id).expect("a reader");
        let got = match way {
            BatchReadMethod::Poll => consumer.poll(AT_ONCE, |load| numbers.push(load.number)),
            BatchReadMethod::PollTask => {
                poll_once(consumer.poll_async(|load| numbers.push(load.number))).unwrap_or(Ok(0))
            }
            BatchReadMethod::Batch { max } => {
                let mut loads = Vec::new();
                let got = consumer.recv_batch(&mut loads, max, AT_ONCE);
                numbers.extend(loads.iter().map(|load| load.number));
                got
            }
            BatchReadMethod::Fail { at } => {
                let visit = |load: &TrackedValue| {
                    numbers.push(load.number);
                    if numbers.len() == at {
                        resume_unwind(Box::new("the callback panics"));
                    }
                };
                let polled = AssertUnwindSafe(|| consumer.poll(AT_ONCE, visit));
                let got = catch_unwind(polled).unwrap_or(Ok(at));
                assert!(got.is_err() || got == Ok(numbers.len()), "{what}: {got:?}");
                got
            }
        };
        if let Ok(count) = got {
            assert_eq!(count, numbers.len(), "{what}: returned count");
        }
        self.check_read(id, got.map(|_| numbers), most, wanted, what);
    }

    fn send_from_callback(&mut self, reader: usize, producer: usize, what: &str) {
        let (Some(id), Some(producer)) = (self.reader(reader), index(producer, self.producers.len())) else { return };
        if !matches!(self.model.next(id), ExpectedRead::Value(_)) {
            return;
        }
        let load = self.load();
        let number = load.number;
        let consumer = self.readers.get_mut(&id).expect("a reader");
        let producer = &mut self.producers[producer];
        let seen = consumer.recv_with(|lent| (lent.number, outcome(producer.try_send(load), number)));
        let (lent, sent) = seen.expect("a value is there");
        self.model.claim(id, self.model.members[&id].prefetch);
        assert_eq!(sent, self.expected(self.model.free_slots(), SendResult::Full), "{what}");
        self.record_send(sent, number, what);
        self.model.read(id, &[lent], what);
    }

    // ── Comparison with the model ──

    /// Returns the number of values that each group has missed, as the real consumers report it.
    fn dropped(&self) -> BTreeMap<usize, u64> {
        self.readers.iter().map(|(id, consumer)| (self.model.members[id].group, consumer.missed())).collect()
    }

    fn compare(&mut self, what: &str) {
        let Metrics { sent, depth, blocked, producers, groups, .. } = self.topic.metrics();
        let model = &mut self.model;
        assert_eq!((sent, producers), (model.end(), self.producers.len()), "{what}");
        assert_eq!((blocked > AT_ONCE, self.topic.is_closed()), (self.has_waited, model.is_closed), "{what}");
        let mut rows: Vec<_> = groups.into_iter().map(|it| (it.name, it.members, it.lag, it.dropped)).collect();
        rows.sort_unstable();
        assert_eq!(rows, model.group_rows(), "{what}: name, members, lag, dropped");
        match model.lowest() {
            Some(lowest) => assert_eq!(depth, model.end() - lowest, "{what}: depth"),
            None => assert!(depth <= model.setting.capacity.min(model.end()), "{what}: depth {depth}"),
        }
        let alive = self.scales.alive();
        let expected = model.alive(depth);
        assert!(
            u64::try_from(alive).is_ok_and(|alive| expected.contains(&alive)),
            "{what}: {alive} alive of {expected:?}"
        );
        for (id, consumer) in &self.readers {
            let stands = (consumer.position(), consumer.missed());
            assert_eq!(stands, (model.position(*id), model.dropped(*id)), "{what}: reader {id}");
            assert_eq!(consumer.lag(), model.lag_of(*id), "{what}: lag of reader {id}");
        }
    }

    /// Closes the topic, drains it with the remaining readers, and checks that the last handle drops all values.
    fn end(mut self) {
        self.topic.close();
        self.model.is_closed = true;
        let ids: Vec<_> = self.readers.keys().copied().collect();
        for round in 0.. {
            let before: Vec<_> = ids.iter().map(|id| self.model.next(*id)).collect();
            if before.iter().all(|answer| *answer == ExpectedRead::Closed) {
                break;
            }
            for reader in 0..ids.len() {
                self.read(reader, ReadMethod::Try, &format!("at the end, {round}"));
                self.compare(&format!("at the end, {round}"));
            }
        }
        let Self { scales, topic, producers, readers, .. } = self;
        drop((producers, topic));
        drop(readers);
        assert_eq!(scales.alive(), 0, "at the end");
    }
}

fn index(meant: usize, count: usize) -> Option<usize> {
    (count > 0).then(|| meant % count)
}

/// Classifies the result of a send, and checks that a rejected value is the one that was sent.
fn outcome(sent: Result<(), SendError<TrackedValue>>, number: u64) -> SendResult {
    sent.map_or_else(
        |SendError { value, refused: reason }| {
            assert_eq!(value.number, number, "another value came back");
            refused(Err(reason))
        },
        |()| SendResult::Yes,
    )
}

fn refused(sent: Result<(), SendErrorKind>) -> SendResult {
    match sent {
        Ok(()) => SendResult::Yes,
        Err(SendErrorKind::Full(_)) => SendResult::Full,
        Err(SendErrorKind::Closed(_)) => SendResult::Closed,
        Err(other) => panic!("{other}"),
    }
}

//! Runs each step on a real topic or queue and on the model, and compares the two.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use headwater::memory::{
    Consumer, Metrics, Producer, Queue, QueueConsumer, RecvError, SendError, SendErrorKind, Topic,
};
use headwater::{Error, OnFull};

use super::model::{ExpectedRead, Model};
use super::{AT_ONCE, BatchReadMethod, Join, Kind, ReadMethod, SendMethod, Setting, Step};
use crate::memory_support::{DropTracker, TrackedValue, expect_panic, new_queue, new_topic, poll_once};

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

enum Channel {
    Topic(Topic<TrackedValue>),
    Queue(Queue<TrackedValue>),
}

enum Reader {
    Consumer(Consumer<TrackedValue>),
    Taker(QueueConsumer<TrackedValue>),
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
    channel: Channel,
    producers: Vec<Producer<TrackedValue>>,
    readers: BTreeMap<usize, Reader>,
    next_reader: usize,
    next_number: u64,
    /// Whether any send has waited for capacity.
    has_waited: bool,
}

impl Channel {
    fn producer(&self) -> headwater::Result<Producer<TrackedValue>> {
        match self {
            Self::Topic(topic) => topic.producer(),
            Self::Queue(queue) => queue.producer(),
        }
    }

    fn metrics(&self) -> Metrics {
        match self {
            Self::Topic(topic) => topic.metrics(),
            Self::Queue(queue) => queue.metrics(),
        }
    }

    fn close(&self) {
        match self {
            Self::Topic(topic) => topic.close(),
            Self::Queue(queue) => queue.close(),
        }
    }

    fn is_closed(&self) -> bool {
        match self {
            Self::Topic(topic) => topic.is_closed(),
            Self::Queue(queue) => queue.is_closed(),
        }
    }
}

impl Session {
    fn new(setting: Setting) -> Self {
        let Setting { kind, capacity, on_full, keep, layout } = setting;
        let capacity = capacity as usize;
        let home = match kind {
            Kind::Topic => {
                let builder = new_topic().capacity(capacity).on_full(on_full).keep(keep);
                let builder = match layout {
                    Some(layout) => builder.layout(layout),
                    None => builder.single_producer(),
                };
                Channel::Topic(builder.create().expect("a topic"))
            }
            Kind::Queue => {
                let builder = new_queue().capacity(capacity).on_full(on_full);
                let builder = match layout {
                    Some(layout) => builder.layout(layout),
                    None => builder.single_producer(),
                };
                Channel::Queue(builder.create().expect("a queue"))
            }
        };
        let producers = vec![home.producer().expect("the first producer")];
        let (model, scales) = (Model::new(setting), DropTracker::default());
        Self {
            model,
            scales,
            channel: home,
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
                self.channel.close();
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
        match self.channel.producer() {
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
        let kept = self.channel.metrics().depth;
        let reader = match &self.channel {
            Channel::Topic(topic) => {
                let builder = join.group.map_or_else(|| topic.consumer_builder(), |name| topic.group(name));
                let builder = if join.from_oldest { builder.from_oldest() } else { builder };
                let builder = if join.is_lossy { builder.lossy() } else { builder };
                Reader::Consumer(builder.prefetch(join.prefetch).join())
            }
            Channel::Queue(queue) => Reader::Taker(queue.consumer_with_prefetch(join.prefetch)),
        };
        let position = match &reader {
            Reader::Consumer(consumer) => Some(consumer.position()),
            Reader::Taker(_) => None,
        };
        self.model.join(self.next_reader, join, position, kept, what);
        self.readers.insert(self.next_reader, reader);
        self.next_reader += 1;
    }

    fn read(&mut self, reader: usize, way: ReadMethod, what: &str) {
        let Some(id) = self.reader(reader) else { return };
        let would_wait = self.model.next(id) == ExpectedRead::Nothing;
        let way = if would_wait && matches!(way, ReadMethod::Wait | ReadMethod::Lend) { ReadMethod::Try } else { way };
        let most = self.model.members[&id].prefetch;
        let number = |load: TrackedValue| load.number;
        let got = match self.readers.get_mut(&id).expect("a reader") {
            Reader::Consumer(consumer) => match way {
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
            },
            Reader::Taker(taker) => match way {
                ReadMethod::Try | ReadMethod::Iter => taker.try_take().map(|load| load.map(number)),
                ReadMethod::Wait | ReadMethod::Lend => taker.take().map(|load| Some(load.number)),
                ReadMethod::Timeout => taker.take_timeout(AT_ONCE).map(|load| load.map(number)),
                ReadMethod::Task => poll_once(taker.take_async()).transpose().map(|load| load.map(number)),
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
            let got = match self.readers.get_mut(&id).expect("a reader") {
                Reader::Consumer(consumer) => consumer.recv_batch(&mut none, 0, AT_ONCE),
                Reader::Taker(taker) => taker.take_batch(&mut none, 0, AT_ONCE),
            };
            assert_eq!((got, none.len()), (Ok(0), 0), "{what}");
            return;
        }
        let (most, wanted) = match way {
            BatchReadMethod::Poll | BatchReadMethod::PollTask => (POLL_MAX, u64::MAX),
            BatchReadMethod::Batch { max } => (max as u64, max as u64),
            BatchReadMethod::Fail { at } => (POLL_MAX, at as u64),
        };
        let mut numbers = Vec::new();
        let got = match (self.readers.get_mut(&id).expect("a reader"), way) {
            (Reader::Consumer(consumer), BatchReadMethod::Poll) => {
                consumer.poll(AT_ONCE, |load| numbers.push(load.number))
            }
            (Reader::Consumer(consumer), BatchReadMethod::PollTask) => {
                poll_once(consumer.poll_async(|load| numbers.push(load.number))).unwrap_or(Ok(0))
            }
            (Reader::Consumer(consumer), BatchReadMethod::Batch { max }) => {
                let mut loads = Vec::new();
                let got = consumer.recv_batch(&mut loads, max, AT_ONCE);
                numbers.extend(loads.iter().map(|load| load.number));
                got
            }
            (Reader::Consumer(consumer), BatchReadMethod::Fail { at }) => {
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
            (
                Reader::Taker(taker),
                BatchReadMethod::Batch { .. }
                | BatchReadMethod::Poll
                | BatchReadMethod::PollTask
                | BatchReadMethod::Fail { .. },
            ) => {
                let mut loads = Vec::new();
                // A queue consumer never returns more values than the requested batch size.
                let max = usize::try_from(most.min(wanted)).unwrap_or(usize::MAX);
                let got = taker.take_batch(&mut loads, max, AT_ONCE);
                numbers.extend(loads.iter().map(|load| load.number));
                let most = max as u64;
                self.check_read(id, got.map(|_| numbers), most, most, what);
                return;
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
        let Reader::Consumer(consumer) = self.readers.get_mut(&id).expect("a reader") else { return };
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
        let of_queue = match &self.channel {
            Channel::Queue(queue) => Some((0, queue.metrics().groups[0].dropped)),
            Channel::Topic(_) => None,
        };
        let of = |(id, reader): (&usize, &Reader)| match reader {
            Reader::Consumer(consumer) => Some((self.model.members[id].group, consumer.missed())),
            Reader::Taker(_) => None,
        };
        self.readers.iter().filter_map(of).chain(of_queue).collect()
    }

    fn compare(&mut self, what: &str) {
        let Metrics { sent, depth, blocked, producers, groups, .. } = self.channel.metrics();
        let model = &mut self.model;
        assert_eq!((sent, producers), (model.end(), self.producers.len()), "{what}");
        assert_eq!((blocked > AT_ONCE, self.channel.is_closed()), (self.has_waited, model.is_closed), "{what}");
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
        for (id, reader) in &self.readers {
            let lag = match reader {
                Reader::Taker(taker) => taker.lag(),
                Reader::Consumer(consumer) => {
                    let stands = (consumer.position(), consumer.missed());
                    assert_eq!(stands, (model.position(*id), model.dropped(*id)), "{what}: reader {id}");
                    consumer.lag()
                }
            };
            assert_eq!(lag, model.lag_of(*id), "{what}: lag of reader {id}");
        }
    }

    /// Closes the channel, drains it with the remaining readers, and checks that the last handle drops all values.
    fn end(mut self) {
        self.channel.close();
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
        let Self { scales, channel: home, producers, readers, .. } = self;
        drop((producers, home));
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

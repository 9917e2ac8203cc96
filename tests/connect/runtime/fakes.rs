//! A source and a sink that a test can script and inspect.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use headwater::connect::{
    Checkpoint, ConnectorError, Context, Emitter, Sink, SinkOffset, SinkRecord, Source, SourcePosition,
};
use headwater::{Broker, Record, TopicId};

/// What a source finds at one position of its stream.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Record(String),
    /// A record without a position, for another topic.
    Unordered(&'static str, String),
    Begin,
    End,
}

/// The system that a [`FakeSource`] reads.
#[derive(Default)]
pub(super) struct Upstream {
    pub(super) streams: Vec<Vec<Step>>,
    /// The positions of the streams in the last confirmed checkpoint.
    pub(super) confirmed: Vec<usize>,
    /// The errors of the next calls of `open`.
    pub(super) errors: VecDeque<ConnectorError>,
    pub(super) keep_alives: u32,
    pub(super) retained_bytes: u64,
    pub(super) is_removed: bool,
}

/// A source that reads up to 7 steps per poll from one stream after another. Its checkpoints are at multiples of 20
/// steps and at the end, so most flushes are between two checkpoints.
#[derive(Clone, Default)]
pub(super) struct FakeSource {
    upstream: Arc<Mutex<Upstream>>,
    next: Vec<usize>,
    turn: usize,
    is_in_transaction: bool,
}

impl FakeSource {
    pub(super) fn new(streams: Vec<Vec<Step>>) -> Self {
        Self { upstream: Arc::new(Mutex::new(Upstream { streams, ..Upstream::default() })), ..Self::default() }
    }

    pub(super) fn of<S: ToString>(values: impl IntoIterator<Item = S>) -> Self {
        Self::new(vec![values.into_iter().map(record).collect()])
    }

    /// Starts with another stream, so that a replay interleaves them differently.
    pub(super) fn starting_with(self, turn: usize) -> Self {
        Self { turn, ..self }
    }

    pub(super) fn upstream(&self) -> MutexGuard<'_, Upstream> {
        self.upstream.lock().expect("not poisoned")
    }
}

pub(super) fn record(value: impl ToString) -> Step {
    Step::Record(value.to_string())
}

fn decode(checkpoint: &Checkpoint) -> Vec<usize> {
    String::from_utf8_lossy(&checkpoint.0).split_whitespace().map(|at| at.parse().expect("a number")).collect()
}

impl Source for FakeSource {
    fn open(&mut self, _: &Context, from: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        let upstream = Arc::clone(&self.upstream);
        let mut upstream = upstream.lock().expect("not poisoned");
        (self.next, self.is_in_transaction) = (from.map_or(vec![0; upstream.streams.len()], decode), false);
        if self.next.iter().zip(&upstream.confirmed).any(|(next, confirmed)| next < confirmed) {
            return Err(ConnectorError::fatal("the records after the checkpoint were confirmed and discarded"));
        }
        upstream.errors.pop_front().map_or(Ok(()), Err)
    }

    fn poll(&mut self, out: &mut Emitter<'_>, wait: Duration) -> Result<Option<Checkpoint>, ConnectorError> {
        let (streams, retained_bytes) = {
            let upstream = self.upstream();
            let unread = |(steps, next): (&Vec<Step>, &usize)| steps[*next..].iter().take(7).cloned().collect();
            (upstream.streams.iter().zip(&self.next).map(unread).collect::<Vec<Vec<_>>>(), upstream.retained_bytes)
        };
        out.context().set_retained_bytes(retained_bytes);
        self.turn += 1;
        let (stream, is_done) = (self.turn % streams.len(), streams.iter().all(Vec::is_empty));
        let mut is_due = is_done;
        for step in &streams[stream] {
            let position = SourcePosition { stream: stream as u64, at: self.next[stream] as u128 };
            match step {
                Step::Record(value) => out.emit(position, Record::new(value).key(&value[..value.len().min(8)]))?,
                Step::Unordered(topic, value) => out.emit_to(topic, None, Record::new(value))?,
                Step::Begin => out.begin_transaction(),
                Step::End => out.end_transaction()?,
            }
            self.is_in_transaction =
                matches!((step, self.is_in_transaction), (Step::Begin, _) | (Step::Record(_), true));
            self.next[stream] += 1;
            is_due = self.next[stream].is_multiple_of(20);
            if is_due {
                break;
            }
        }
        if is_done {
            out.context().wait(wait.min(Duration::from_millis(5)));
        }
        let checkpoint = || Checkpoint(self.next.iter().map(|at| format!("{at} ")).collect::<String>().into());
        Ok((is_due && !self.is_in_transaction).then(checkpoint))
    }

    fn confirm(&mut self, durable: &Checkpoint) -> Result<(), ConnectorError> {
        self.upstream().confirmed = decode(durable);
        Ok(())
    }

    fn is_behind(&self) -> bool {
        self.upstream().streams.iter().zip(&self.next).any(|(steps, next)| *next < steps.len())
    }

    fn keep_alive(&mut self) -> Result<(), ConnectorError> {
        self.upstream().keep_alives += 1;
        Ok(())
    }

    fn remove(&mut self, _: &str, _: Option<&Checkpoint>) -> Result<(), ConnectorError> {
        let mut upstream = self.upstream();
        (upstream.is_removed, upstream.confirmed) = (true, Vec::new());
        Ok(())
    }
}

/// The system that a [`FakeSink`] writes to.
#[derive(Clone, Default)]
pub(super) struct Target {
    /// The values of each commit that had any.
    pub(super) commits: Vec<Vec<String>>,
    pub(super) offsets: BTreeMap<(TopicId, u32), SinkOffset>,
    pub(super) is_down: bool,
    /// The number of commits that take effect and then report an error.
    pub(super) lost_replies: u32,
    /// The number of records written, including those that were never committed.
    pub(super) written: usize,
}

/// A transactional sink that rejects the values that start with `bad`.
#[derive(Clone, Default)]
pub(super) struct FakeSink {
    target: Arc<Mutex<Target>>,
    is_at_least_once: bool,
    context: Option<Context>,
    uncommitted: Vec<String>,
}

impl FakeSink {
    pub(super) fn at_least_once() -> Self {
        Self { is_at_least_once: true, ..Self::default() }
    }

    pub(super) fn target(&self) -> MutexGuard<'_, Target> {
        self.target.lock().expect("not poisoned")
    }

    pub(super) fn values(&self) -> Vec<String> {
        self.target().commits.concat()
    }
}

impl Sink for FakeSink {
    fn open(&mut self, context: &Context) -> Result<Option<Vec<SinkOffset>>, ConnectorError> {
        self.context = Some(context.clone());
        match self.target() {
            target if target.is_down => Err(ConnectorError::retry("the target is down")),
            target => Ok((!self.is_at_least_once).then(|| target.offsets.values().cloned().collect())),
        }
    }

    fn write(&mut self, records: &[SinkRecord<'_>]) -> Result<(), ConnectorError> {
        self.target().written += records.len();
        for record in records {
            match String::from_utf8_lossy(record.value().unwrap_or_default()) {
                bad if bad.starts_with("bad") => {
                    self.context.as_ref().expect("open").reject(&record.position(), "it is bad")?
                }
                value => self.uncommitted.push(value.into()),
            }
        }
        Ok(())
    }

    fn commit(&mut self, next: &[SinkOffset]) -> Result<(), ConnectorError> {
        let values = std::mem::take(&mut self.uncommitted);
        let mut target = self.target();
        if target.is_down {
            return Err(ConnectorError::retry("the target is down"));
        }
        target.commits.extend((!values.is_empty()).then_some(values));
        target.offsets.extend(next.iter().map(|it| ((it.topic_id, it.partition), it.clone())));
        let Some(left) = target.lost_replies.checked_sub(1) else { return Ok(()) };
        target.lost_replies = left;
        Err(ConnectorError::retry("the reply was lost"))
    }

    fn keeps_transactions(&self) -> bool {
        true
    }

    fn close(&mut self) {
        (self.context, self.uncommitted) = Default::default();
    }

    fn remove(&mut self, _: &str, topics: &[TopicId]) -> Result<(), ConnectorError> {
        self.target().offsets.retain(|(topic, _), _| !topics.contains(topic));
        Ok(())
    }
}

/// Sends `values` to the first partition of `topic`, which is created if needed.
pub(super) fn send(broker: &Broker, topic: &str, values: &[&str]) {
    let records: Vec<_> = values.iter().map(|value| Record::new(value).partition(0)).collect();
    broker
        .topic(topic)
        .open_or_create()
        .expect("a topic")
        .producer()
        .expect("a producer")
        .send_batch(&records)
        .expect("sent");
}

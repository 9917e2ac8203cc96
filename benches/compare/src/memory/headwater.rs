//! In-memory adapter for Headwater's memory topics. It uses only the public API.

use std::time::Duration;

use headwater::memory::{Consumer as Reader, Producer as Writer, RecvError, Topic};
use headwater::{Broker, SlotLayout, WaitStrategy};

use crate::figures::{Figures, HEADWATER};
use crate::harness::Result;
use crate::memory::harness::{Able, Batches, Card, Consumer, PARKS, Peer, Producer};
use crate::memory::payload::{Line, Page, Payload};
use crate::memory::rally::{self, CAPACITY};
use crate::memory::{Cell, Pause, Rally, Stream};

/// Headwater in one configuration. Each configuration gets its own row in the tables that it affects.
pub(crate) struct Headwater(pub(crate) Way);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    /// A topic with default settings, plus `single_producer` if there is only one producer.
    Default,
    /// A topic with `SlotLayout::Stamped`, which is meant for low latency.
    Stamped,
    /// A topic whose group members claim 32 values at a time.
    Prefetch,
}

const NAME: &str = "compare";
const PREFETCH: usize = 32;
/// An effectively infinite timeout, for calls that require one.
const LONG: Duration = Duration::from_secs(3600);

impl Peer for Headwater {
    fn card(&self) -> Card {
        let (name, notes): (_, &[&str]) = match self.0 {
            Way::Default => (
                HEADWATER,
                &[
                    "a memory topic with default settings, plus `single_producer` if there is one producer; consumers \
                     are standalone or members of a named group",
                    "single values use `send` and `recv` (`recv_with` for the `Arc` payload); batches use \
                     `send_slice` (`send_batch` for payloads that are not `Copy`) and `poll`",
                ],
            ),
            Way::Stamped => ("Headwater stamped", &["`SlotLayout::Stamped`; ping-pong only"]),
            Way::Prefetch => ("Headwater prefetch 32", &["`prefetch(32)`; only for groups with several members"]),
        };
        Card { name, package: "headwater", notes }
    }

    fn able(&self, cell: &Cell) -> Option<Able> {
        let has_row = match (self.0, cell) {
            (Way::Default, _) => true,
            (Way::Stamped, cell) => matches!(cell, Cell::Rally(_)),
            (Way::Prefetch, cell) => matches!(cell, Cell::Stream(Stream { members: 2.., .. })),
        };
        let waits = if matches!(cell, Cell::Rally(Rally { pause: Pause::Yield, .. })) { "yields" } else { PARKS };
        has_row.then_some(Able { waits, batches: Batches::Both })
    }

    fn stream<T: Payload>(&self, stream: &Stream) -> Result<Figures> {
        let broker = Broker::in_memory()?;
        let builder = broker.memory_topic::<T>(NAME).capacity(stream.capacity).close_after_producers();
        let topic = if stream.producers == 1 { builder.single_producer() } else { builder }.create()?;
        let groups = (0..stream.groups).map(|group| self.members(&topic, stream, group)).collect();
        let producers = (0..stream.producers).map(|_| topic.producer()).collect::<headwater::Result<_>>()?;
        stream.run(producers, groups)
    }

    fn rally(&self, pause: Pause, run: Duration) -> Result<Figures> {
        let broker = Broker::in_memory()?;
        let ends = |name| -> Result<(Writer<u64>, Reader<u64>)> {
            let wait = match pause {
                Pause::Park => WaitStrategy::Park,
                Pause::Yield => WaitStrategy::Yield,
            };
            let builder = broker.memory_topic::<u64>(name).capacity(CAPACITY).wait_strategy(wait);
            // A single-producer topic always uses the dense slot layout.
            let builder = match self.0 {
                Way::Stamped => builder.layout(SlotLayout::Stamped),
                Way::Default | Way::Prefetch => builder.single_producer(),
            };
            let topic = builder.create()?;
            let consumer = topic.consumer();
            Ok((topic.producer()?, consumer))
        };
        rally::run(ends("there")?, ends("back")?, run)
    }
}

impl Headwater {
    fn members<T: Payload>(&self, topic: &Topic<T>, stream: &Stream, group: usize) -> Vec<Reader<T>> {
        if stream.members == 1 {
            return vec![topic.consumer()];
        }
        let join = |_| {
            let builder = topic.group(&format!("group {group}"));
            if self.0 == Way::Prefetch { builder.prefetch(PREFETCH).join() } else { builder.join() }
        };
        (0..stream.members).map(join).collect()
    }
}

impl<T: Payload> Producer<T> for Writer<T> {
    fn send(&mut self, value: T) -> Result<()> {
        Writer::send(self, value).map_err(|_| "the topic is closed".into())
    }

    fn send_batch(&mut self, batch: &mut Vec<T>) -> Result<()> {
        T::send_all(self, batch)
    }
}

/// Selects the best Headwater send and receive calls for a payload type.
pub(crate) trait SendsAll: Sized {
    fn send_all(writer: &mut Writer<Self>, batch: &mut Vec<Self>) -> Result<()>;

    /// Waits for a value and passes it to `see`.
    fn receive(reader: &mut Reader<Self>, see: &mut impl FnMut(&Self)) -> std::result::Result<(), RecvError>;
}

impl SendsAll for u64 {
    fn send_all(writer: &mut Writer<u64>, batch: &mut Vec<u64>) -> Result<()> {
        writer.send_slice(batch).map_err(|_| "the topic is closed".into())
    }

    fn receive(reader: &mut Reader<u64>, see: &mut impl FnMut(&u64)) -> std::result::Result<(), RecvError> {
        reader.recv().map(|value| see(&value))
    }
}

impl SendsAll for Line {
    fn send_all(writer: &mut Writer<Line>, batch: &mut Vec<Line>) -> Result<()> {
        writer.send_slice(batch).map_err(|_| "the topic is closed".into())
    }

    fn receive(reader: &mut Reader<Line>, see: &mut impl FnMut(&Line)) -> std::result::Result<(), RecvError> {
        reader.recv().map(|value| see(&value))
    }
}

impl SendsAll for Page {
    fn send_all(writer: &mut Writer<Page>, batch: &mut Vec<Page>) -> Result<()> {
        writer.send_batch(batch).map_err(|_| "the topic is closed".into())
    }

    fn receive(reader: &mut Reader<Page>, see: &mut impl FnMut(&Page)) -> std::result::Result<(), RecvError> {
        reader.recv_with(|value| see(value))
    }
}

impl<T: Payload> Consumer<T> for Reader<T> {
    fn receive(&mut self, see: &mut impl FnMut(&T)) -> Result<bool> {
        goes_on(T::receive(self, see))
    }

    fn receive_batch(&mut self, see: &mut impl FnMut(&T)) -> Result<bool> {
        goes_on(self.poll(LONG, see))
    }

    fn lost(&self) -> u64 {
        self.missed()
    }
}

/// Converts a receive result into whether the stream continues. `Closed` gives false, and any other error is returned.
fn goes_on<R>(received: std::result::Result<R, RecvError>) -> Result<bool> {
    match received {
        Ok(_) => Ok(true),
        Err(RecvError::Closed) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

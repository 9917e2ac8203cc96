//! Adapter for flume, which is a deque behind a lock.

use std::time::Duration;

use flume::{Receiver, Sender, bounded};

use crate::figures::Figures;
use crate::harness::Result;
use crate::memory::harness::{Able, Batches, Card, Consumer, PARKS, Peer, Producer, TRIES, Trying};
use crate::memory::payload::Payload;
use crate::memory::peers::{handles, is_channel_work};
use crate::memory::rally::{self, CAPACITY};
use crate::memory::{Cell, Pause, Rally, Stream};

pub(crate) struct Flume;

impl Peer for Flume {
    fn card(&self) -> Card {
        Card {
            name: "flume",
            package: "flume",
            notes: &["`bounded`, default features; batches are `drain`, and `recv` when it finds nothing"],
        }
    }

    fn able(&self, cell: &Cell) -> Option<Able> {
        let waits = if matches!(cell, Cell::Rally(Rally { pause: Pause::Yield, .. })) { TRIES } else { PARKS };
        is_channel_work(cell).then_some(Able { waits, batches: Batches::ReceivesOnly })
    }

    fn stream<T: Payload>(&self, stream: &Stream) -> Result<Figures> {
        let (tx, rx) = bounded::<T>(stream.capacity);
        stream.run(handles(tx, stream.producers), vec![handles(rx, stream.members)])
    }

    fn rally(&self, pause: Pause, run: Duration) -> Result<Figures> {
        let ((tx, rx), (back_tx, back_rx)) = (bounded(CAPACITY), bounded(CAPACITY));
        match pause {
            Pause::Park => rally::run((tx, rx), (back_tx, back_rx), run),
            Pause::Yield => {
                let (rx, back_rx) = (move || rx.try_recv().ok(), move || back_rx.try_recv().ok());
                rally::run((tx, Trying(rx)), (back_tx, Trying(back_rx)), run)
            }
        }
    }
}

impl<T: Payload> Producer<T> for Sender<T> {
    fn send(&mut self, value: T) -> Result<()> {
        Sender::send(self, value).map_err(|_| "the channel is closed".into())
    }
}

impl<T: Payload> Consumer<T> for Receiver<T> {
    fn receive(&mut self, see: &mut impl FnMut(&T)) -> Result<bool> {
        Ok(self.recv().map(|value| see(&value)).is_ok())
    }

    fn receive_batch(&mut self, see: &mut impl FnMut(&T)) -> Result<bool> {
        let drained = self.drain();
        if drained.len() == 0 {
            return self.receive(see);
        }
        drained.for_each(|value| see(&value));
        Ok(true)
    }
}

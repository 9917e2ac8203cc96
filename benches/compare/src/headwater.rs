//! Log adapter for Headwater. It uses only the public API.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use headwater::{Acks, Broker, Record, Start, Topic};

use crate::harness::{Batch, Calls, Card, Level, Log, Peer, Producer, Result, Synced, Tally, Watch};

/// Headwater with one of its two calls for appending a single record. Each call gets its own row.
pub(crate) struct Headwater {
    pub(crate) way: Way,
}

/// The call used to append a single record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    /// `send`, which returns once the record is in the log.
    Waiting,
    /// `produce_nowait`, which returns once the record is in an open batch. The batch is appended when it is full or its
    /// linger time expires. Among the peers, only rewal returns this early.
    Nowait,
}

/// Poll timeout for reading a complete log. The records already exist, so an empty poll means the end of the log.
const READ_WAIT: Duration = Duration::ZERO;
/// Poll timeout of a following consumer, after which it checks its deadline.
const FOLLOW_WAIT: Duration = Duration::from_millis(100);
/// Record limit per poll when reading a complete log: about as many as fit in a poll's default limit of 1 MiB.
const READ_RECORDS: usize = 10_000;

impl Peer for Headwater {
    type Log = HeadwaterLog;

    fn card(&self) -> Card {
        let card = Card {
            name: crate::figures::HEADWATER,
            package: "headwater",
            check: "CRC-32C of each batch, CRC-32 of its frame, written + read",
            appended: Some("page cache"),
            synced: Synced::By("fdatasync, shared by waiting threads"),
            batch_loops: &[],
            follows: true,
            returns_early: false,
            notes: &[
                "one partition, default settings; every record carries a timestamp and may carry a key and headers",
                "A includes a background thread that fsyncs at least every 32 MiB; appends do not wait for it",
                "opening verifies the data after the recovery point; older data is verified when it is read",
            ],
        };
        match self.way {
            Way::Waiting => card,
            Way::Nowait => Card {
                name: "Headwater nowait",
                appended: Some("an open batch in the process's memory: SIGKILL loses it"),
                returns_early: true,
                notes: &[
                    "`send_nowait` without waiting for each result; the time includes a final flush",
                    "measured only for single appends in A, because the call returns before the record is in the log",
                ],
                ..card
            },
        }
    }

    fn open(&self, dir: &Path, level: Level, _calls: Calls) -> Result<HeadwaterLog> {
        let broker = Broker::open(dir)?;
        let topic = broker.topic("log").open_or_create()?;
        let acks = match level {
            Level::Appended => Acks::Appended,
            Level::Synced => Acks::Synced,
        };
        Ok(HeadwaterLog { _broker: broker, topic, acks, way: self.way })
    }
}

pub(crate) struct HeadwaterLog {
    _broker: Broker,
    topic: Topic,
    acks: Acks,
    way: Way,
}

impl Log for HeadwaterLog {
    type Producer<'a> = HeadwaterProducer;

    fn producer(&self) -> Result<HeadwaterProducer> {
        Ok(HeadwaterProducer { producer: self.topic.producer_builder().acks(self.acks).build()?, way: self.way })
    }

    fn read_all(&self, tally: &mut Tally) -> Result<()> {
        let mut consumer = self.topic.consumer(Start::Earliest).max_poll_records(READ_RECORDS).build()?;
        while let Some(batch) = consumer.poll(READ_WAIT)? {
            for record in &batch {
                tally.add(record.value());
            }
        }
        Ok(())
    }

    fn follow(&self, watch: &mut Watch) -> Result<()> {
        let mut consumer = self.topic.consumer(Start::Earliest).build()?;
        loop {
            let go_on = match consumer.poll(FOLLOW_WAIT)? {
                Some(batch) => batch.iter().try_for_each(|record| watch.saw(record.value())),
                None => watch.idle(),
            };
            if go_on == ControlFlow::Break(()) {
                return Ok(());
            }
        }
    }
}

pub(crate) struct HeadwaterProducer {
    producer: headwater::Producer,
    way: Way,
}

impl Producer for HeadwaterProducer {
    fn send(&mut self, record: &[u8]) -> Result<()> {
        let record = Record::new(record);
        match self.way {
            Way::Waiting => {
                self.producer.produce(record)?;
            }
            Way::Nowait => {
                // The future can be dropped, because `flush` reports any delivery error.
                drop(self.producer.produce_nowait(record)?);
            }
        }
        Ok(())
    }

    fn send_batch(&mut self, batch: Batch<'_>) -> Result<()> {
        let records: Vec<Record<'_>> = batch.records().map(Record::new).collect();
        self.producer.send_batch(&records)?;
        Ok(())
    }

    fn finish(&mut self) -> Result<()> {
        match self.way {
            Way::Waiting => Ok(()),
            Way::Nowait => Ok(self.producer.flush()?),
        }
    }
}

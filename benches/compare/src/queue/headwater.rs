//! Queue adapter for Headwater's durable queue. It uses only the public API.

use std::path::Path;
use std::time::Duration;

use headwater::{Acks, Broker, Record, Topic};

use crate::contender::HEADWATER;
use crate::harness::{Batch, Level, Result, Tally};
use crate::queue::harness::{Card, Peer, Queue};

pub(crate) struct Headwater;

impl Peer for Headwater {
    type Queue = HeadwaterQueue;

    fn card(&self) -> Card {
        Card {
            name: HEADWATER,
            package: "headwater",
            appended: "page cache",
            synced: Some("fdatasync, shared by waiting threads"),
            notes: &[
                "`Broker::queue` over a topic of one partition, default settings; `take` and `ack`, or `take_batch` and \
                 `ack_all`",
                "a take is never fsynced, so unacked jobs may be redelivered after a crash",
                "acked jobs stay in the topic for other groups until retention deletes them",
            ],
        }
    }

    fn open(&self, dir: &Path, level: Level) -> Result<HeadwaterQueue> {
        let broker = Broker::open(dir)?;
        let topic = broker.topic("jobs").open_or_create()?;
        let queue = broker.queue("workers").topic("jobs").ack_durability(acks(level)).build()?;
        Ok(HeadwaterQueue { queue, topic, _broker: broker })
    }
}

fn acks(level: Level) -> Acks {
    match level {
        Level::Appended => Acks::Appended,
        Level::Synced => Acks::Synced,
    }
}

pub(crate) struct HeadwaterQueue {
    queue: headwater::Queue,
    topic: Topic,
    _broker: Broker,
}

impl Queue for HeadwaterQueue {
    fn send(&self, jobs: Batch<'_>, level: Level) -> Result<()> {
        let records: Vec<Record<'_>> = jobs.records().map(Record::new).collect();
        self.topic.producer_builder().acks(acks(level)).build()?.send_batch(&records)?;
        Ok(())
    }

    fn serve_one(&self, tally: &mut Tally) -> Result<usize> {
        let Some(job) = self.queue.take(Duration::ZERO)? else { return Ok(0) };
        tally.add(job.record().value());
        job.ack()?;
        Ok(1)
    }

    fn serve_batch(&self, max: usize, tally: &mut Tally) -> Result<usize> {
        let jobs = self.queue.take_batch(max, Duration::ZERO)?;
        jobs.iter().for_each(|job| tally.add(job.record().value()));
        let served = jobs.len();
        self.queue.ack_all(jobs)?;
        Ok(served)
    }
}

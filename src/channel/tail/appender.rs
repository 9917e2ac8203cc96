//! Appends the runs of a tail to its topic.

use std::sync::{Arc, Weak};

use crate::broker::topic::handle::Topic;
use crate::channel::buffer::Buffer;
use crate::channel::tail::outbox::Written;
use crate::channel::tail::run::{Run, State};
use crate::channel::tail::sequence::Appended;
use crate::clients::producer::{Producer, SendBatchError};
use crate::common::config::Acks;
use crate::common::error::Result;
use crate::common::record::Record;
use crate::common::types::Timestamp;
use crate::platform::time::Clock;
use crate::queue::in_memory::Withheld;
use crate::queue::lease::Lease;

/// The lease of held values that have been written. It is `None` if the queue could not lease them, so that they come again.
pub(super) type HeldLease = Option<Arc<Lease>>;

pub(super) struct Appender {
    producer: Producer,
    clock: Clock,
    /// The buffers of the receivers, including those that have ended but still hold values.
    buffers: Vec<Weak<Buffer>>,
}

impl Appender {
    pub(super) fn new(topic: &Topic, clock: Clock) -> Result<Self> {
        Ok(Self { producer: topic.producer_builder().acks(Acks::Appended).build()?, clock, buffers: Vec::new() })
    }

    pub(super) fn add_buffer(&mut self, buffer: &Arc<Buffer>) {
        self.buffers.retain(|buffer| buffer.strong_count() > 0);
        self.buffers.push(Arc::downgrade(buffer));
    }

    /// Appends the values of `run`, and leases those that receivers hold (TAIL-3).
    pub(super) fn append(&mut self, run: &Run) -> Appended<HeldLease> {
        let sent_at = self.timestamp(run);
        let mut records = Vec::with_capacity(run.values.len());
        let mut held = Vec::new();
        for entry in run.entries() {
            if entry.state == State::Held {
                held.push((entry.number, records.len()));
            }
            records.push(Record::new(entry.bytes).partition(0).timestamp(sent_at));
        }
        let withheld = if held.is_empty() { None } else { self.withhold() };
        let (offsets, result) = match self.producer.send_batch(&records) {
            Ok(sent) => (Vec::from_iter(sent.iter().map(|record| record.offset)), Ok(())),
            Err(SendBatchError { sent, error }) => {
                (sent.iter().map_while(|record| Some(record.as_ref()?.offset)).collect(), Err(*error))
            }
        };
        let held = Vec::from_iter(held.into_iter().map_while(|(number, at)| Some((number, *offsets.get(at)?))));
        let lease = |consecutive: &[(u64, u64)]| {
            let (number, first) = consecutive[0];
            let offsets = first..first + consecutive.len() as u64;
            let lease = withheld.as_ref().and_then(|withheld| withheld.lease(offsets.clone()));
            Written { number, offsets, lease: lease.map(Arc::new) }
        };
        let held = held.chunk_by(|(number, offset), next| (number + 1, offset + 1) == *next).map(lease).collect();
        Appended { count: offsets.len(), held, result }
    }

    /// Returns the time of the first send in `run`, or the current one if the topic limits the age of timestamps.
    fn timestamp(&self, run: &Run) -> Timestamp {
        let config = self.producer.topic().known_config();
        if config.timestamp_before_max.or(config.timestamp_difference_max).is_some() {
            return self.clock.now();
        }
        let age = self.clock.uptime().saturating_sub(run.values.since);
        Timestamp(self.clock.now().0.saturating_sub(age.as_millis() as i64))
    }

    fn withhold(&self) -> Option<Withheld> {
        let queue = self.buffers.iter().filter_map(Weak::upgrade).find_map(|buffer| buffer.queue.local());
        Withheld::new(queue.filter(|_| !seeded_bug!("tail_does_not_lease_held_values"))?, self.producer.topic().id())
    }
}

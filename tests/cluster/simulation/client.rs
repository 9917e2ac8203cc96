//! A simulated host with a cluster client, which sends records and reads them as a member of a group.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use headwater::simulation::connect;
use headwater::{Broker, Consumer, Error, Start};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::history::{Event, PartitionOffset, Value};
use super::host::{Host, INITIAL_MEMBERS, NAMES, TOPIC, World, decode};
use super::turmoil::TurmoilNet;

pub(crate) const CLIENT_NAMES: [&str; 2] = ["x", "y"];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// What the members of the group have done together.
#[derive(Default, Debug)]
pub(crate) struct Group {
    /// The value that a member received at each position.
    delivered: BTreeMap<PartitionOffset, Value>,
    /// The highest acknowledged commit in each partition.
    pub(crate) committed: BTreeMap<u32, u64>,
    /// The commits that were sent. One whose response is lost may be the last in its partition.
    attempted: BTreeSet<PartitionOffset>,
}

impl World {
    /// Returns whether the group has read every known record, and sent a commit for the last ones.
    pub(crate) fn is_group_done(&self) -> bool {
        let is_done = |(partition, end): (&u32, &u64)| self.group.borrow().attempted.contains(&(*partition, *end));
        !self.has_clients() || self.ends.borrow().iter().all(is_done)
    }

    /// Checks that the group has received the same values as the nodes' readers.
    pub(crate) fn check_group(&self) {
        let group = self.group.borrow();
        let differs = |event: &&Event| matches!(event, Event::Polled(_, place, value) if group.delivered.get(place) != Some(value));
        if let Some(event) = self.history.borrow().iter().find(differs).filter(|_| self.has_clients()) {
            self.fail(format!("the group has missed the record of {event:?}"));
        }
    }
}

impl Host {
    /// Runs the host's cluster client, from one start until the host is stopped.
    pub(crate) async fn run_client(self: Rc<Self>) -> turmoil::Result {
        self.starts.set(self.starts.get() + 1);
        self.writers.set(0);
        if let Err(error) = Rc::clone(&self).use_cluster().await {
            self.world.fail(format!("client {}, start {}: {error}", self.name, self.starts.get()));
        }
        Ok(())
    }

    async fn use_cluster(self: Rc<Self>) -> headwater::Result<()> {
        let broker = loop {
            let machine = headwater::fs::Simulated::new(self.random(self.client(1)).next());
            let local = Broker::builder().fs(machine).data_dir("/data").min_free_bytes(0).clock(self.clock.clone());
            let seeds = NAMES[..INITIAL_MEMBERS].iter().map(|name| format!("{name}:7400")).collect();
            match connect(local.open()?, seeds, REQUEST_TIMEOUT, Arc::new(TurmoilNet)).await {
                Err(Error::Timeout { .. }) => {}
                connected => break connected?,
            }
        };
        let topic = loop {
            match broker.topic(TOPIC).open() {
                Err(Error::UnknownTopic { .. }) => sleep(Duration::from_millis(100)).await,
                opened => break opened?,
            }
        };
        self.writers.set(1);
        let host = Rc::clone(&self);
        spawn_local(async move {
            if let Err(error) = host.write(&topic, host.client(0)).await {
                host.world.fail(format!("writer {}: {error}", host.client(0)));
            }
            host.writers.set(0);
        });
        self.consume(broker.consumer("billing", Start::Offset(0)).topics([TOPIC]).build()?).await
    }

    async fn consume(&self, mut consumer: Consumer) -> headwater::Result<()> {
        // An evicted member may read old records until it notices, so only earlier commits bind this one.
        let (earlier, client) = (self.world.group.borrow().committed.clone(), self.client(1));
        loop {
            let batch = match consumer.poll_async().await {
                Err(Error::Timeout { .. }) => continue,
                polled => polled?,
            };
            let mut ends = BTreeMap::new();
            for record in batch.iter() {
                let (partition, offset) = (record.partition(), record.offset());
                let value = decode(record.value()).expect("a value that was sent");
                let delivered = &mut self.world.group.borrow_mut().delivered;
                if offset > 0 && !delivered.contains_key(&(partition, offset - 1)) {
                    self.world.fail(format!("{client} has skipped records before {partition}:{offset}"));
                }
                if earlier.get(&partition).is_some_and(|committed| offset < *committed) {
                    self.world.fail(format!("{client} has received {partition}:{offset} after commits of {earlier:?}"));
                }
                if *delivered.entry((partition, offset)).or_insert(value) != value {
                    self.world.fail(format!("{client} has received another value at {partition}:{offset}"));
                }
                ends.insert(partition, offset + 1);
            }
            self.world.group.borrow_mut().attempted.extend(ends.iter().map(|(partition, end)| (*partition, *end)));
            match batch.commit_async().await {
                // The partitions' next owner repeats the records, unless the commit has been stored.
                Err(Error::Evicted { .. } | Error::Revoked { .. } | Error::Timeout { .. }) => continue,
                committed => committed?,
            }
            let committed = &mut self.world.group.borrow_mut().committed;
            for (partition, end) in ends {
                let known = committed.entry(partition).or_default();
                *known = end.max(*known);
            }
        }
    }
}

//! The parts of the runs with the faults of everyday operation: stale names, and the check that shards make progress.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::{Broker, Record, Topic};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::host::{Host, NAMES};
use super::transport::{Acceptor, BoxFuture, Net, Stream};
use super::turmoil::TurmoilNet;
use crate::report::lock;

pub(crate) const PROBE_TOPIC: &str = "probes";
pub(crate) const PROBE_PARTITIONS: u32 = 3;
/// How long a shard with a quorum may accept nothing from a host that can reach it. That covers a few elections.
const STALL_MAX: Duration = Duration::from_secs(10);

/// A network in which some names lead to the wrong host, as they do for a while after two nodes have swapped addresses.
#[derive(Clone, Debug, Default)]
pub(crate) struct StaleNames(Arc<Mutex<BTreeMap<String, String>>>);

impl StaleNames {
    pub(crate) fn swap(&self, one: &str, other: &str) {
        let address = |name: &str| format!("{name}:7400");
        lock(&self.0).extend([(address(one), address(other)), (address(other), address(one))]);
    }

    pub(crate) fn refresh(&self) {
        lock(&self.0).clear();
    }
}

impl Net for StaleNames {
    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        let address = lock(&self.0).get(address).cloned().unwrap_or_else(|| address.into());
        Box::pin(async move { TurmoilNet.connect(&address).await })
    }

    fn listen<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Acceptor>>> {
        TurmoilNet.listen(address)
    }
}

/// What a host's new producers have achieved.
#[derive(Default)]
pub(crate) struct Probes {
    topic: RefCell<Option<Topic>>,
    /// The partitions that have acknowledged a record since the last check.
    acked: RefCell<BTreeSet<u32>>,
}

impl Probes {
    pub(crate) fn stop(&self) {
        self.topic.take();
    }
}

impl Host {
    /// Sends a record to each partition once per second, each time with a new producer.
    pub(crate) async fn probe(self: Rc<Self>, topic: Topic) {
        *self.probes.topic.borrow_mut() = Some(topic.clone());
        while self.world.is_writing.get() {
            for partition in 0..PROBE_PARTITIONS {
                let (host, topic) = (Rc::clone(&self), topic.clone());
                spawn_local(async move {
                    let Ok(mut producer) = topic.producer_builder().linger(Duration::ZERO).build() else { return };
                    let Ok(ticket) = producer.produce_nowait(Record::new("probe").partition(partition)) else { return };
                    if ticket.await.is_ok() {
                        host.probes.acked.borrow_mut().insert(partition);
                    }
                });
            }
            sleep(Duration::from_secs(1)).await;
        }
    }
}

/// The hosts that cannot be expected to work, and the ends of the link that is broken.
#[derive(Default)]
pub(crate) struct Troubles {
    pub(crate) isolated: Option<usize>,
    pub(crate) full: BTreeSet<usize>,
    pub(crate) misnamed: Option<[usize; 2]>,
    pub(crate) broken_link: Option<[usize; 2]>,
}

/// Checks that every shard with a quorum accepts records from every working host.
#[derive(Default)]
pub(crate) struct Progress {
    /// For each host and partition, the time since which a record should have been acknowledged and was not.
    waiting: BTreeMap<(usize, u32), Duration>,
    /// The number of times that a shard had to make progress while some fault was active, and did.
    pub(crate) checked: u64,
}

impl Progress {
    /// Returns a description of each stall.
    pub(crate) fn check(&mut self, now: Duration, hosts: &[Rc<Host>], troubles: &Troubles) -> Vec<String> {
        let is_troubled = |at: usize| {
            troubles.isolated == Some(at)
                || troubles.full.contains(&at)
                || troubles.misnamed.is_some_and(|both| both.contains(&at))
        };
        let works = |at: usize| hosts[at].is_on.get() && !is_troubled(at);
        let has_fault = troubles.broken_link.is_some() || (0..hosts.len()).any(is_troubled);
        // A node that does not hold a shard may have an old view of its voters, so the quorum must hold in every view.
        let views = Vec::from_iter(hosts.iter().filter_map(|host| host.cluster()).map(|cluster| cluster.status()));
        let has_quorum = |shard: usize| {
            views.iter().filter_map(|view| Some((view, view.shards.get(shard)?))).all(|(view, shard)| {
                let name = |id: &u64| view.members.iter().find(|member| member.id == *id).map(|member| &*member.name);
                let host = |id: &u64| NAMES.iter().position(|it| Some(*it) == name(id)).filter(|at| works(*at));
                [&shard.voters, &shard.preferred].into_iter().all(|voters| {
                    let working = Vec::from_iter(voters.iter().filter_map(host));
                    let is_split = troubles.broken_link.is_some_and(|ends| ends.iter().all(|at| working.contains(at)));
                    2 * (working.len() - usize::from(is_split)) > voters.len()
                })
            })
        };
        let mut stalls = Vec::new();
        for (at, host) in hosts.iter().enumerate() {
            let (topic, acked) = (host.probes.topic.borrow(), host.probes.acked.take());
            let status = host.broker.borrow().as_ref().and_then(|it: &Broker| Some(it.cluster().ok()?.status()));
            for partition in 0..PROBE_PARTITIONS {
                let shard = topic.as_ref().zip(status.as_ref().filter(|it| !it.shards.is_empty()));
                let shard = shard.map(|(topic, status)| {
                    ((topic.id().0 as u64).wrapping_add(partition.into()) % status.shards.len() as u64) as usize
                });
                // A new producer gets its ID from the metadata shard.
                let is_due = works(at) && shard.is_some_and(|shard| has_quorum(shard) && has_quorum(0));
                self.checked += u64::from(is_due && has_fault && acked.contains(&partition));
                if !is_due || acked.contains(&partition) {
                    self.waiting.remove(&(at, partition));
                } else if now - *self.waiting.entry((at, partition)).or_insert(now) > STALL_MAX {
                    let name = host.name;
                    stalls
                        .push(format!("at {now:?}, shard {shard:?} has a quorum and ignores host {name}: {status:?}"));
                }
            }
        }
        stalls
    }
}

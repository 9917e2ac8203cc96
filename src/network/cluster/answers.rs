//! What a node answers the others.

use std::sync::Arc;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse};

use crate::error::{Error, Result};
use crate::group::errand::Refused;
use crate::log::Cursor;
use crate::log::writer::Appending;
use crate::network::cluster::identity::Identity;
use crate::network::cluster::node::Node;
use crate::network::cluster::request::{
    Batch, Charter, Fault, Greeting, Outline, Replica, Request, TRY, decode, encode,
};
use crate::network::peer::Lane;
use crate::network::peer::net::BoxFuture;
use crate::network::raft::checkpoint::Checkpoint;
use crate::network::raft::command::{Item, RawPlace, place, raw};
use crate::network::raft::machine::{Supplier, snapshot};
use crate::network::raft::runtime::blocking;
use crate::network::raft::store::REQUEST_BYTES;
use crate::network::raft::{NodeId, Raft, Types, Vote};
use crate::partition::Partition;
use crate::replication::Place;
use crate::types::{Offset, Timestamp};

impl Node {
    /// Answers another node, or a visitor.
    pub(crate) async fn answer(self: Arc<Self>, is_visitor: bool, request: Vec<u8>) -> Vec<u8> {
        let refuse = |reason: &str| encode(&Err::<(), Fault>(Fault::Refused(reason.into())));
        let Some(request) = decode::<Request>(&request) else { return refuse("the request is none of this release") };
        if is_visitor && !request.is_for_visitors() {
            return refuse("only a node may ask for that"); // V-1
        }
        match request {
            // Who is not ready has no answer: it is as if it were not there.
            Request::Append(replica, request) => self.follow(replica, request).await.unwrap_or_default(),
            Request::Vote(replica, request) => match self.replica(replica) {
                Some(raft) => encode(&self.vote(raft, replica, request).await),
                None => Vec::new(),
            },
            Request::Install { replica, vote, checkpoint, from } => {
                encode(&self.install(replica, vote, *checkpoint, &from).await.map_err(|error| error.to_string()))
            }
            Request::Propose(shard, command) => encode(&self.propose_here(shard, command).await),
            Request::Fetch { place, from, until } => encode(&blocking(|| self.fetch(place, from, until))),
            Request::Refetch { place, from, until } => encode(&blocking(|| self.refetch(place, from, until))),
            Request::Hail(_) => encode(&self.greeting()),
            Request::Found { charter, founders } => encode(&self.take_place(charter, founders)),
            Request::Join { name, address, attempt } => encode(&self.let_in(name, address, attempt).await),
            Request::Decide(item) => {
                let decided = self.decide(0, item).await;
                encode(&decided.map_err(|error| Fault::Refused(error.to_string())))
            }
            Request::Sit { seat, group, spec, arrival } => {
                encode(&blocking(|| self.seats().sit(self.groups(), seat, &group, spec, arrival)))
            }
            Request::Call { seat, call, hold_ms } => encode(&self.seats().answer(seat, &call, hold_ms).await),
            Request::Rise(seat) => {
                self.seats().rise(seat);
                encode(&())
            }
            Request::Lead { shard, last } => encode(&self.take_over(shard, last).await),
            Request::LetGo(replica, vote) => {
                self.let_go(replica, vote).await;
                encode(&())
            }
            Request::Visit(visit) => self.receive(visit).await,
            Request::Inquire(inquiry) => encode(&blocking(|| self.broker().look_into(&inquiry).map_err(Refused::from))),
            Request::Last(shard) => encode(&self.last_decided(shard).await),
            Request::Outline(replica) => encode(&blocking(|| self.describe(replica))),
            Request::Applied(node) => encode(&self.applied(node)),
            Request::Standing { place, ids, epoch } => encode(&self.standing(place, &ids, epoch).await),
            Request::HasLeft(node) => encode(&self.ledger().is_some_and(|ledger| ledger.members().has_forgotten(node))),
        }
    }

    /// A replica, if it is this node's that is meant.
    pub(crate) fn replica(&self, Replica { shard, node }: Replica) -> Option<&Raft> {
        self.rafts().get(shard as usize).filter(|_| self.is(node))
    }

    /// Takes a leader's entries, and answers once they are on the disk (S-1).
    async fn follow(&self, replica: Replica, request: AppendEntriesRequest<Types>) -> Option<Vec<u8>> {
        let last = request.entries.last().map(|last| last.log_id).or(request.prev_log_id);
        let response = self.replica(replica)?.append_entries(request).await;
        self.note_led(replica.shard);
        if let Some(last) = last.filter(|_| !seeded_bug!("cluster_log_not_synced")) {
            self.taken_up().wal.until_synced(replica.shard, last.index).await.ok()?;
        }
        Some(encode(&response))
    }

    fn describe(&self, replica: Replica) -> Option<Outline> {
        self.replica(replica)?;
        // One that is cut off believes that it leads.
        let is_in_touch = self.is_in_touch(replica.shard);
        let (outline, partitions) = (self.own_outline(replica.shard), self.partitions_of(replica.shard));
        let offsets =
            partitions.iter().map(|partition| partition.log()).map(|log| (raw(log.place()), log.start()..log.end()));
        Some(Outline { leader: outline.leader.filter(|_| is_in_touch), offsets: offsets.collect(), ..outline })
    }

    fn take_place(&self, charter: Charter, founders: Vec<(String, String)>) -> Result<(), Fault> {
        let accepted = self.accept(Identity { founders, ..Identity::new(charter.clone()) });
        let accepted = accepted.map_err(|error| Fault::Refused(error.to_string()))?;
        let is_it = (accepted.cluster, accepted.node) == (charter.cluster, charter.node);
        if is_it { Ok(()) } else { Err(Fault::Refused("this node has a place already".into())) }
    }

    async fn let_in(&self, name: String, address: String, attempt: u64) -> Result<Charter, Fault> {
        let identity = self.accepted().ok_or(Fault::NotReady)?;
        let members = self.ledger().ok_or(Fault::NotReady)?.members();
        if let Some((id, member)) = members.all.iter().find(|(_, member)| member.name == name)
            && member.address != address
            && let Some(greeting) =
                self.ask::<Greeting>(&member.address, Lane::Control, &Request::Hail(self.greeting()), TRY).await
            && greeting.node == *id
        {
            return Err(Fault::Refused(format!(
                "a member named {name:?} answers at {}: give this node another name, or close that one first",
                member.address
            )));
        }
        let node = self.decide(0, Item::Enrol { name, address, attempt }).await;
        let node = node.map_err(|error| Fault::Refused(error.to_string()))?;
        Ok(Charter { cluster: identity.cluster, shards: identity.shards, node })
    }

    fn fetch(&self, at: RawPlace, from: Offset, until: Offset) -> Result<Vec<Batch>, Fault> {
        let fetch = || -> Result<Vec<Batch>> {
            let partition = self.registry().partition(place(at))?;
            let log = &partition.local_log();
            let mut cursor = Cursor::new(Arc::clone(log), from.max(log.start()));
            // Once: what is appended meanwhile must not pass for a gap.
            let end = log.end();
            let (mut batches, mut bytes) = (Vec::new(), 0);
            while bytes < REQUEST_BYTES {
                let fetched = match cursor.next(until.min(end)) {
                    // What lies before it may be just what the other one lacks.
                    Err(Error::Damaged(_)) if !batches.is_empty() => None,
                    fetched => fetched?,
                };
                let Some(fetched) = fetched else { break };
                bytes += fetched.len();
                batches.push(Batch {
                    base: fetched.base_offset(),
                    end: fetched.end_offset(),
                    max_timestamp: fetched.batch()?.header().max_timestamp.0,
                    bytes: fetched.bytes().to_vec().into(),
                });
            }
            // It was discarded meanwhile: what was not found is no gap.
            if log.is_superseded() {
                return Err(Error::Closed { what: "the replica" });
            }
            // That nothing is left up to there is an answer, too.
            if batches.is_empty() && until <= end {
                batches.push(Batch { base: until, end: until, max_timestamp: 0, bytes: Bytes::new() });
            }
            Ok(batches)
        };
        fetch().map_err(|error| Fault::Refused(error.to_string()))
    }

    fn refetch(&self, at: RawPlace, from: Offset, until: Offset) -> Result<Vec<Batch>, Fault> {
        let batches = self.fetch(at, from, until)?;
        let has_all = self.registry().partition(place(at)).is_ok_and(|partition| partition.local_log().start() <= from);
        if has_all { Ok(batches) } else { Err(Fault::Refused(format!("the log begins behind offset {from}"))) }
    }

    /// Goes on from where another node was: first the records, then the rest.
    async fn install(
        &self,
        replica: Replica,
        vote: Vote,
        checkpoint: Checkpoint,
        from: &str,
    ) -> Result<SnapshotResponse<NodeId>> {
        let not_ready = || Error::Closed { what: "the shard" };
        let (raft, shard) = (self.replica(replica).ok_or_else(not_ready)?, replica.shard);
        let ledger = &self.shard(shard).ledger;
        blocking(|| ledger.list_ahead(&checkpoint))?;
        if shard != 0 {
            self.shard(0).ledger.applied().until(checkpoint.after).await;
        }
        let _writing = ledger.writing().await;
        for point in &checkpoint.partitions {
            let at = place(point.place);
            match blocking(|| self.registry().partition(at)) {
                // The first shard is further here.
                Err(Error::UnknownTopic { .. } | Error::TopicDeleted { .. }) => {}
                partition => self.catch_up(&*partition?, at, point.end, from).await?,
            }
        }
        let installed = raft.install_full_snapshot(vote, snapshot(checkpoint)).await;
        installed.map_err(|error| Error::Unsupported { what: error.to_string() })
    }

    /// Takes over the records of a partition that this node misses up to `end`.
    async fn catch_up(&self, partition: &Partition, at: Place, end: Offset, from: &str) -> Result<()> {
        let at = raw(at);
        while partition.local_log().end() < end {
            let request = Request::Fetch { place: at, from: partition.local_log().end(), until: end };
            let fetched: Option<Result<Vec<Batch>, Fault>> = self.ask(from, Lane::Bulk, &request, TRY).await;
            let batches = fetched.transpose().map_err(|fault| Error::Unsupported { what: fault.to_string() })?;
            let batches = batches.filter(|batches| !batches.is_empty()).ok_or_else(|| self.proposals().late())?;
            self.throttle(batches.iter().map(|batch| batch.bytes.len()).sum()).await;
            blocking(|| {
                batches.into_iter().try_for_each(|Batch { base, end, max_timestamp, bytes }| {
                    let (mut bytes, count) = (Vec::from(bytes), (end - base) as u32);
                    let max_timestamp = Timestamp(max_timestamp);
                    partition.copy(base..end, Appending { bytes: &mut bytes, count, max_timestamp })
                })
            })?;
        }
        Ok(())
    }
}

impl Supplier for Node {
    fn supply(&self, partition: Arc<Partition>, place: Place, end: Offset) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            for (_, member) in self.members().into_iter().filter(|(id, _)| !self.is(*id)) {
                if self.catch_up(&partition, place, end, &member.address).await.is_ok() {
                    return true;
                }
            }
            false
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::broker::Broker;
    use crate::fs::Simulated;
    use crate::fs::simulated::{Fault as DiskFault, FaultKind, OpKind};
    use crate::network::cluster::settings::Cluster;
    use crate::record::Record;

    /// Who had asked took that for a gap of compaction's, and counted as complete without the records.
    #[test]
    fn a_replica_that_is_being_discarded_does_not_say_that_nothing_is_left() {
        let disk = Simulated::memory();
        let broker = Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0);
        let broker = broker.cluster(Cluster::new("a", "127.0.0.1:0").insecure()).open().expect("a node");
        let orders = broker.topic("orders").create().expect("made");
        orders.producer().expect("a producer").send(Record::new("paid")).expect("sent");
        // Until the node writes no files of its own any more.
        let is_settled = || disk.read_file("/data/cluster/shard-0").is_ok();
        while !is_settled() {
            std::thread::yield_now();
        }
        disk.fail(DiskFault::once(FaultKind::Eio).only(OpKind::Remove));
        orders.partition(0).expect("there").discard().expect_err("it stops halfway");
        let fetched = broker.cluster().expect("a cluster").node().expect("a member").fetch((orders.id().0, 0), 0, 1);
        assert!(fetched.is_err(), "{fetched:?}");
    }
}

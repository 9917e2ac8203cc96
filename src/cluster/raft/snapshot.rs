//! Raft snapshots: a shard's state at a log index. A node restarts from its snapshot, and a leader sends one to a
//! replica that lags too far.
//!
//! A snapshot contains no records. They are in the partition logs, which are fsynced up to the snapshot before it is
//! written. A node that receives a snapshot fetches the records that it lacks.
//!
//! The file consists of `HWSHARD`, a version byte, the CRC-32 of the body, and the body in postcard (F-28). From
//! version 4 on, the [`MemberFacts`] follow the snapshot in the body.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::broker::partition::replication::ReplicaPoint;
use crate::broker::topic::context::BrokerContext;
use crate::cluster::raft::command::{ApplyResult, RawPartitionKey, RequestId, Settings};
use crate::cluster::raft::placement::{Endpoint, Placement, Roster};
use crate::cluster::raft::shared_bytes::decode_extended;
use crate::cluster::raft::{LogId, Membership, NodeId, ShardId};
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::Offset;
use crate::platform::fs::Fs;
use crate::platform::fs::replace::replace_file;

const MAGIC: &[u8; 8] = b"HWSHARD\x04"; // F-28: the last byte is the version
const HEADER_LEN: usize = 12;
/// A Raft snapshot: the state of a shard, excluding the records in its partitions.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ShardSnapshot {
    /// The last entry included in the snapshot.
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: Membership,
    /// The shard's logical clock: the highest timestamp of any applied Raft entry, in milliseconds since the Unix
    /// epoch.
    pub(crate) now: i64,
    /// The index in the metadata Raft log that a node must have applied before it uses this snapshot, so that the
    /// snapshot's topics exist.
    pub(crate) after: u64,
    pub(crate) partitions: Vec<PartitionSnapshot>,
    /// The request number and result of the last command that each node proposed, kept so that a retry is not applied
    /// twice.
    pub(crate) last_commands: SortedMap<NodeId, LastCommand>,
    /// The topics of the cluster. Empty except in the metadata shard.
    pub(crate) topics: Vec<TopicEntry>,
    /// The members of the cluster. Empty except in the metadata shard.
    pub(crate) members: Members,
    /// The request number and result of the last command of each recently active cluster client, kept so that a retry
    /// is not applied twice.
    pub(crate) client_commands: ClientCommands,
    /// The target replica assignment. Empty except in the metadata shard.
    pub(crate) placement: Placement,
    /// The members for which the placement was computed.
    pub(crate) roster: Roster,
    /// The number of replicas that topics require, by topic ID. Empty except in the metadata shard.
    pub(crate) required_replicas: SortedMap<u128, u32>,
    /// The number of shards as of which this shard's partitions are determined, or 0 if it has taken part in no split.
    pub(crate) shards: u32,
    /// The initial state of each child whose split is not finished.
    pub(crate) children: Vec<(ShardId, ShardSnapshot)>,
    /// Set in the metadata shard once every member has feature level 4. A child has no such field, so only
    /// [`encode`](Self::encode) includes it.
    #[serde(skip)]
    pub(crate) facts: Option<MemberFacts>,
}

/// What the cluster has committed about its members, so that every node tells clients the same.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct MemberFacts {
    /// The members that the leader of the metadata shard cannot reach.
    pub(crate) down: SortedSet<NodeId>,
    pub(crate) listeners: SortedMap<NodeId, Vec<Endpoint>>,
}

/// A deduplication table with the last applied command of each of the 1000 most recently active cluster clients, least
/// recent first.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ClientCommands(Vec<(NodeId, LastCommand)>);

impl ClientCommands {
    const COUNT_MAX: usize = 1000;

    /// Returns the last applied command of the cluster client `id`, or `None` if this deduplication table has no entry
    /// for the client.
    pub(crate) fn find(&self, id: NodeId) -> Option<&LastCommand> {
        self.0.iter().rfind(|(client, _)| *client == id).map(|(_, answered)| answered)
    }

    /// Records the last applied command of the cluster client `id`, to deduplicate retries. If 1000 clients are already
    /// tracked, evicts the least recently active one.
    pub(crate) fn record(&mut self, id: NodeId, answered: LastCommand) {
        let known = self.0.iter().rposition(|(client, _)| *client == id);
        if let Some(at) = known.or_else(|| (self.0.len() >= Self::COUNT_MAX).then_some(0)) {
            self.0.remove(at);
        }
        self.0.push((id, answered));
    }
}

/// The request number and result of a sender's last command, kept so that a retry is not applied twice.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct LastCommand {
    pub(crate) incarnation: u64,
    pub(crate) number: u64,
    pub(crate) decided: ApplyResult,
}

impl LastCommand {
    /// Returns the command's position among those of its sender, like [`RequestId::sequence`].
    pub(crate) fn sequence(&self) -> (u64, u64) {
        (self.incarnation, self.number)
    }
}

/// Predicts which commands the state machine will apply, for code that reads the Raft log ahead of it. A committed
/// command has no effect if it repeats an earlier one, or if a later one of its sender has overtaken it (SM-2).
pub(crate) struct CommandFilter(SortedMap<NodeId, (u64, u64)>);

impl CommandFilter {
    /// Starts from the deduplication tables of a state machine or a snapshot.
    pub(crate) fn new(nodes: &SortedMap<NodeId, LastCommand>, clients: &ClientCommands) -> Self {
        let senders = nodes.iter().chain(clients.0.iter().map(|(id, last)| (id, last)));
        Self(senders.map(|(id, last)| (*id, last.sequence())).collect())
    }

    /// Returns whether the next command in the log, which has the ID `origin`, will be applied.
    pub(crate) fn admits(&mut self, origin: RequestId) -> bool {
        let is_new = self.0.get(&origin.node).is_none_or(|last| *last < origin.sequence());
        if is_new {
            self.0.insert(origin.node, origin.sequence());
        }
        is_new
    }
}

/// A partition's offset range and encoded producer state in a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PartitionSnapshot {
    pub(crate) place: RawPartitionKey,
    pub(crate) start: Offset,
    pub(crate) end: Offset,
    pub(crate) producers: Vec<u8>,
}

impl PartitionSnapshot {
    pub(crate) fn new(place: RawPartitionKey, ReplicaPoint { start, end, producers }: ReplicaPoint) -> Self {
        Self { place, start, end, producers }
    }

    /// Returns the offset range and producer state with which the partition is reopened after this snapshot is loaded.
    pub(crate) fn replica(&self) -> ReplicaPoint {
        ReplicaPoint { start: self.start, end: self.end, producers: self.producers.clone() }
    }
}

/// A topic's name, ID and settings, as stored in a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct TopicEntry {
    pub(crate) name: String,
    pub(crate) id: u128,
    pub(crate) config: Settings,
}

/// The replicated member list of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Members {
    /// The highest node ID assigned so far. Each new node gets a higher one.
    pub(crate) last_id: NodeId,
    pub(crate) all: SortedMap<NodeId, Member>,
    /// The nodes that have been assigned an ID but have not yet confirmed that they joined. They are not members yet,
    /// because a node that loses its disk before it receives its ID never confirms.
    pub(crate) expected: SortedMap<NodeId, Member>,
}

/// A node of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) name: String,
    /// The address at which other nodes reach this member.
    pub(crate) address: String,
    /// The host and port advertised to Kafka clients, if the member has a listener.
    pub(crate) clients: Option<(String, u16)>,
    /// True while the member is being removed and its shards are moving to other nodes.
    pub(crate) is_leaving: bool,
    /// The random ID of the member's join request, or 0 for an initial member.
    pub(crate) attempt: u64,
}

impl ShardSnapshot {
    /// Returns the index of the last entry included in the snapshot, or 0 if there is none.
    pub(crate) fn index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index)
    }

    /// Returns the partitions whose records a replica needs, which include those of unfinished children.
    pub(crate) fn all_partitions(&self) -> impl Iterator<Item = &PartitionSnapshot> {
        self.partitions.iter().chain(self.children.iter().flat_map(|(_, child)| &child.partitions))
    }

    /// Encodes the snapshot with its facts.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let encoded = match &self.facts {
            Some(facts) => postcard::to_allocvec(&(self, facts)),
            None => postcard::to_allocvec(self),
        };
        encoded.expect("it has only strings, numbers and lists")
    }

    /// Decodes the result of [`encode`](Self::encode) of any release.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes::<Self>(bytes) {
            Ok((snapshot, rest @ [_, ..])) => Some(Self { facts: Some(postcard::from_bytes(rest).ok()?), ..snapshot }),
            Ok((snapshot, _)) => Some(snapshot),
            Err(_) => decode_extended(bytes),
        }
    }

    /// Reads a shard's snapshot file. Returns the empty initial snapshot if the file does not exist.
    ///
    /// # Errors
    /// [`Error::NotADataDirectory`] if the file is corrupt, [`Error::UnsupportedVersion`], [`Error::Io`].
    pub(crate) fn read(context: &BrokerContext, shard: ShardId) -> Result<Self> {
        Self::read_in(&*context.fs, &context.dir, shard)
    }

    /// Reads a shard's snapshot file from a data directory that need not be open.
    pub(crate) fn read_in(fs: &dyn Fs, dir: &Path, shard: ShardId) -> Result<Self> {
        let path = path(dir, shard);
        let bytes = match fs.read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            bytes => bytes.map_err(|error| Error::io("read", &path, error))?,
        };
        let refuse = |reason: &str| Error::NotADataDirectory {
            path: path.clone(),
            reason: format!("{reason}; empty the data directory so that the node joins the cluster as a new one"),
        };
        let (header, body) =
            bytes.split_at_checked(HEADER_LEN).ok_or_else(|| refuse("the shard snapshot is too short"))?;
        let (magic, crc) = header.split_at(MAGIC.len());
        if magic[..7] != MAGIC[..7] {
            return Err(refuse("the file is not a shard snapshot"));
        }
        if !(1..=MAGIC[7]).contains(&magic[7]) {
            let (found, supported) = (u32::from(magic[7]), u32::from(MAGIC[7]));
            return Err(Error::UnsupportedVersion { path, found, supported });
        }
        if crc != crc32fast::hash(body).to_le_bytes() {
            return Err(refuse("the shard snapshot has a checksum mismatch"));
        }
        Self::decode(body).ok_or_else(|| refuse("the shard snapshot cannot be decoded"))
    }

    /// Replaces the shard's snapshot file atomically and fsyncs it.
    ///
    /// # Errors
    /// [`Error::Io`] or [`Error::StorageFull`]. The previous snapshot then stays valid.
    pub(crate) fn write(&self, context: &BrokerContext, shard: ShardId) -> Result<()> {
        let body = self.encode();
        let mut bytes = Vec::with_capacity(HEADER_LEN + body.len());
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
        bytes.extend_from_slice(&body);
        let path = path(&context.dir, shard);
        replace_file(&*context.fs, &context.dir.join("cluster"), &format!("shard-{shard}.new"), &path, &bytes)
    }
}

fn path(dir: &Path, shard: ShardId) -> PathBuf {
    dir.join("cluster").join(format!("shard-{shard}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;

    #[test]
    fn least_recently_active_client_is_evicted() {
        let answered = |number| LastCommand { incarnation: 0, number, decided: ApplyResult::default() };
        let mut visitors = ClientCommands::default();
        (0..ClientCommands::COUNT_MAX as u64).for_each(|id| visitors.record(id, answered(1)));
        visitors.record(0, answered(2));
        visitors.record(5000, answered(1));
        let known = |id| visitors.find(id).map(|answered| answered.number);
        assert_eq!((known(0), known(1), known(2), known(5000)), (Some(2), None, Some(1), Some(1)));
    }

    #[test]
    fn version_1_snapshot_has_empty_placement() {
        let broker = Broker::in_memory().expect("opened");
        let (context, body) = (broker.registry().context(), [0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        let dir = context.dir.join("cluster");
        context.make_dir(&dir).expect("made");
        let bytes = [&b"HWSHARD\x01"[..], &crc32fast::hash(&body).to_le_bytes(), &body].concat();
        replace_file(&*context.fs, &dir, "new", &path(&context.dir, 1), &bytes).expect("written");
        assert_eq!(
            ShardSnapshot::read(context, 1).expect("read"),
            ShardSnapshot { after: 3, ..ShardSnapshot::default() }
        );
    }

    #[test]
    fn snapshot_round_trips_and_detects_any_flipped_byte() {
        let broker = Broker::in_memory().expect("opened");
        let context = broker.registry().context();
        context.make_dir(&context.dir.join("cluster")).expect("made");
        let written = ShardSnapshot { now: 1_700_000_000_000, after: 3, ..ShardSnapshot::default() };
        written.write(context, 7).expect("written");
        assert_eq!(ShardSnapshot::read(context, 7).expect("read"), written);
        assert_eq!(ShardSnapshot::read(context, 8).expect("there is none"), ShardSnapshot::default());

        // F-28.
        let path = path(&context.dir, 7);
        let bytes = context.fs.read(&path).expect("read");
        let (head, body) = bytes.split_at(12);
        assert_eq!(head, [&b"HWSHARD\x04"[..], &crc32fast::hash(body).to_le_bytes()].concat());
        let split = ShardSnapshot { shards: 9, children: vec![(8, written.clone())], ..written };
        split.write(context, 7).expect("written");
        assert_eq!(ShardSnapshot::read(context, 7).expect("read"), split);
        let bytes = context.fs.read(&path).expect("read");
        for at in 0..bytes.len() {
            let file = context.fs.open(&path).expect("opened");
            file.write_at(&[bytes[at] ^ 8], at as u64).expect("written");
            assert!(ShardSnapshot::read(context, 7).is_err(), "byte {at}");
            file.write_at(&bytes[at..=at], at as u64).expect("written");
        }
    }
}

//! How far a shard was when everything up to some entry was done: the file from which a node goes on after a restart,
//! and what a replica is told that has fallen too far behind.
//!
//! It holds no records. They are in the partitions' logs, which are on the disk up to the checkpoint before it is
//! written; whoever gets one from another node fetches those that it misses.
//!
//! The file is `HWSHARD` and a version, the CRC-32 of what follows, and postcard (F-28).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::broker::partition::replication::ReplicaPoint;
use crate::broker::topic::context::Home;
use crate::cluster::raft::command::{Decided, RawPlace, Settings};
use crate::cluster::raft::placement::Placement;
use crate::cluster::raft::{LogId, Membership, NodeId, ShardId};
use crate::common::error::{Error, Result};
use crate::common::types::Offset;
use crate::platform::fs::Fs;
use crate::platform::fs::replace::replace_file;

const MAGIC: &[u8; 8] = b"HWSHARD\x02"; // F-28: the last byte is the version
const HEADER_LEN: usize = 12;

/// The state of a shard but for the records.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    /// Everything up to here was done.
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: Membership,
    /// The time of the last command, which never goes back.
    pub(crate) now: i64,
    /// How far the first shard must be for the topics to be there.
    pub(crate) after: u64,
    pub(crate) partitions: Vec<Point>,
    /// The last command of each node, and what came of it.
    pub(crate) answered: BTreeMap<NodeId, Answered>,
    /// In the first shard.
    pub(crate) topics: Vec<Listed>,
    /// In the first shard.
    pub(crate) members: Members,
    /// The last command of visitors, and what came of it: who has come last stands last.
    pub(crate) visitors: Visitors,
    /// In the first shard.
    pub(crate) placement: Placement,
}

/// What visitors have last asked for. They are many, and come and go: the last thousand are known.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Visitors(Vec<(NodeId, Answered)>);

impl Visitors {
    const COUNT_MAX: usize = 1000;

    /// What one has last asked for, if that is still known.
    pub(crate) fn find(&self, id: NodeId) -> Option<&Answered> {
        self.0.iter().rfind(|(visitor, _)| *visitor == id).map(|(_, answered)| answered)
    }

    /// Notes it, in place of what was known of that one, or else of whoever has asked for nothing for longest.
    pub(crate) fn note(&mut self, id: NodeId, answered: Answered) {
        let known = self.0.iter().rposition(|(visitor, _)| *visitor == id);
        if let Some(at) = known.or_else(|| (self.0.len() >= Self::COUNT_MAX).then_some(0)) {
            self.0.remove(at);
        }
        self.0.push((id, answered));
    }
}

/// What a node has last asked for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Answered {
    pub(crate) incarnation: u64,
    pub(crate) number: u64,
    pub(crate) decided: Decided,
}

/// A partition at the checkpoint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Point {
    pub(crate) place: RawPlace,
    pub(crate) start: Offset,
    pub(crate) end: Offset,
    pub(crate) producers: Vec<u8>,
}

impl Point {
    pub(crate) fn new(place: RawPlace, ReplicaPoint { start, end, producers }: ReplicaPoint) -> Self {
        Self { place, start, end, producers }
    }

    /// Where a partition goes on from here.
    pub(crate) fn replica(&self) -> ReplicaPoint {
        ReplicaPoint { start: self.start, end: self.end, producers: self.producers.clone() }
    }
}

/// A topic.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Listed {
    pub(crate) name: String,
    pub(crate) id: u128,
    pub(crate) config: Settings,
}

/// Who belongs to the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Members {
    /// Every node has a higher id than all before it.
    pub(crate) last_id: NodeId,
    pub(crate) all: BTreeMap<NodeId, Member>,
    /// Those that were let in and have not come yet. Who asks, and loses its disk before the answer, never does.
    pub(crate) expected: BTreeMap<NodeId, Member>,
}

/// A node of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) name: String,
    /// Where its peers reach it.
    pub(crate) address: String,
    /// Where Kafka's clients reach it, if they do.
    pub(crate) clients: Option<(String, u16)>,
    /// It is to give up its shards, and then to go.
    pub(crate) is_leaving: bool,
    /// By which it asked to be let in; 0 for founders.
    pub(crate) attempt: u64,
}

impl Checkpoint {
    /// The last entry that was done by then.
    pub(crate) fn index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index)
    }

    /// Reads the last one of a shard; the first of all where there is none.
    ///
    /// # Errors
    /// [`Error::NotADataDirectory`] if it is damaged, [`Error::UnsupportedVersion`], [`Error::Io`].
    pub(crate) fn read(home: &Home, shard: ShardId) -> Result<Self> {
        Self::read_in(&*home.fs, &home.dir, shard)
    }

    /// Reads it from a data directory that need not be open.
    pub(crate) fn read_in(fs: &dyn Fs, dir: &Path, shard: ShardId) -> Result<Self> {
        let path = path(dir, shard);
        let bytes = match fs.read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            bytes => bytes.map_err(|error| Error::io("read", &path, error))?,
        };
        let refuse = |reason: &str| Error::NotADataDirectory {
            path: path.clone(),
            reason: format!("{reason}; remove the directory, and the node joins the cluster as a new one"),
        };
        let (header, body) = bytes.split_at_checked(HEADER_LEN).ok_or_else(|| refuse("it is too short"))?;
        let (magic, crc) = header.split_at(MAGIC.len());
        if magic[..7] != MAGIC[..7] {
            return Err(refuse("it is no checkpoint of a shard"));
        }
        if !(1..=MAGIC[7]).contains(&magic[7]) {
            let (found, supported) = (u32::from(magic[7]), u32::from(MAGIC[7]));
            return Err(Error::UnsupportedVersion { path, found, supported });
        }
        if crc != crc32fast::hash(body).to_le_bytes() {
            return Err(refuse("its checksum does not hold"));
        }
        // Version 1 ends before the placement.
        let no_placement: &[u8] = if magic == MAGIC { &[] } else { &[0, 0] };
        postcard::from_bytes(&[body, no_placement].concat()).map_err(|_| refuse("it is not readable"))
    }

    /// Writes it in place of the one before, durably.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::StorageFull`]: the one before counts.
    pub(crate) fn write(&self, home: &Home, shard: ShardId) -> Result<()> {
        let codec = |error: postcard::Error| Error::Codec {
            what: format!("the checkpoint of shard {shard}"),
            reason: error.to_string(),
        };
        let body = postcard::to_allocvec(self).map_err(codec)?;
        let mut bytes = Vec::with_capacity(HEADER_LEN + body.len());
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&crc32fast::hash(&body).to_le_bytes());
        bytes.extend_from_slice(&body);
        let path = path(&home.dir, shard);
        replace_file(&*home.fs, &home.dir.join("cluster"), &format!("shard-{shard}.new"), &path, &bytes)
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
    fn of_many_visitors_those_are_forgotten_that_were_silent_for_longest() {
        let answered = |number| Answered { incarnation: 0, number, decided: Decided::default() };
        let mut visitors = Visitors::default();
        (0..Visitors::COUNT_MAX as u64).for_each(|id| visitors.note(id, answered(1)));
        visitors.note(0, answered(2));
        visitors.note(5000, answered(1));
        let known = |id| visitors.find(id).map(|answered| answered.number);
        assert_eq!((known(0), known(1), known(2), known(5000)), (Some(2), None, Some(1), Some(1)));
    }

    #[test]
    fn a_checkpoint_of_version_1_is_one_without_a_placement() {
        let broker = Broker::in_memory().expect("opened");
        let (home, body) = (broker.registry().home(), [0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0]);
        let dir = home.dir.join("cluster");
        home.make_dir(&dir).expect("made");
        let bytes = [&b"HWSHARD\x01"[..], &crc32fast::hash(&body).to_le_bytes(), &body].concat();
        replace_file(&*home.fs, &dir, "new", &path(&home.dir, 1), &bytes).expect("written");
        assert_eq!(Checkpoint::read(home, 1).expect("read"), Checkpoint { after: 3, ..Checkpoint::default() });
    }

    #[test]
    fn a_checkpoint_is_read_as_it_was_written_and_no_changed_byte_makes_another() {
        let broker = Broker::in_memory().expect("opened");
        let home = broker.registry().home();
        home.make_dir(&home.dir.join("cluster")).expect("made");
        let written = Checkpoint { now: 1_700_000_000_000, after: 3, ..Checkpoint::default() };
        written.write(home, 7).expect("written");
        assert_eq!(Checkpoint::read(home, 7).expect("read"), written);
        assert_eq!(Checkpoint::read(home, 8).expect("there is none"), Checkpoint::default());

        // F-28.
        let path = path(&home.dir, 7);
        let bytes = home.fs.read(&path).expect("read");
        let (head, body) = bytes.split_at(12);
        assert_eq!(head, [&b"HWSHARD\x02"[..], &crc32fast::hash(body).to_le_bytes()].concat());
        for at in 0..bytes.len() {
            let file = home.fs.open(&path).expect("opened");
            file.write_at(&[bytes[at] ^ 1], at as u64).expect("written");
            assert!(Checkpoint::read(home, 7).is_err(), "byte {at}");
            file.write_at(&bytes[at..=at], at as u64).expect("written");
        }
    }
}

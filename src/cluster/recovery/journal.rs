//! The file `cluster/recovery`, from which an interrupted recovery continues and reports its losses (F-57).

use std::io;

use serde::{Deserialize, Serialize};

use crate::broker::topic::context::{BrokerContext, CLUSTER};
use crate::cluster::protocol::node::{decode, encode};
use crate::cluster::raft::command::RawPartitionKey;
use crate::cluster::raft::{LogId, ShardId};
use crate::common::error::{Error, Result};
use crate::common::node_identity::Identity;
use crate::common::sorted::SortedSet;
use crate::platform::fs::replace::replace_file;

const NAME: &str = "recovery";
const MAGIC: &[u8; 7] = b"HWRECOV";
const VERSION: u8 = 1;

/// The decisions and the progress of one recovery.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Journal {
    /// The ID of the new cluster.
    pub(super) cluster: u128,
    /// The ID with which the nodes of the old cluster greet each other.
    pub(super) old_cluster: u128,
    /// The ID of the old cluster as the operator has given it.
    pub(super) old_name: String,
    /// The last log entry that is to be kept in each shard.
    pub(super) logs: Vec<Option<LogId>>,
    /// The shards that come from another survivor.
    pub(super) copied: SortedSet<ShardId>,
    /// The shards whose records no survivor has.
    pub(super) lost: SortedSet<ShardId>,
    /// The shards in which the missing nodes may have committed entries that no survivor has.
    pub(super) uncertain: SortedSet<ShardId>,
    /// The partitions of the other shards in which no survivor has some of the records.
    pub(super) gaps: SortedSet<RawPartitionKey>,
    /// The index of the metadata shard's snapshot, if it comes from another survivor.
    pub(super) metadata_snapshot: Option<u64>,
    /// True once the other survivors are no longer needed.
    pub(super) is_complete: bool,
}

impl Journal {
    /// Reads the journal of the recovery that `identity` has not finished, if there is one.
    ///
    /// # Errors
    /// [`Error::NotADataDirectory`] if the file is corrupt, [`Error::UnsupportedVersion`], [`Error::Io`].
    pub(super) fn unfinished(context: &BrokerContext, identity: Option<&Identity>) -> Result<Option<Self>> {
        let Some(identity) = identity.filter(|identity| identity.is_recovering) else { return Ok(None) };
        let path = context.dir.join(CLUSTER).join(NAME);
        let bytes = match context.fs.read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes.map_err(|error| Error::io("read", &path, error))?,
        };
        let corrupt = || Error::NotADataDirectory {
            path: path.clone(),
            reason: "the journal of the interrupted recovery is corrupt; recover from another survivor, or remove the \
                     file to continue without the records that were not copied yet"
                .into(),
        };
        let (version, rest) = bytes.strip_prefix(MAGIC).and_then(<[u8]>::split_first).ok_or_else(corrupt)?;
        if *version != VERSION {
            return Err(Error::UnsupportedVersion { path, found: (*version).into(), supported: VERSION.into() });
        }
        let intact = rest.split_first_chunk().filter(|(crc, body)| **crc == crc32fast::hash(body).to_le_bytes());
        let journal: Self = intact.and_then(|(_, body)| decode(body)).ok_or_else(corrupt)?;
        Ok(Some(journal).filter(|journal| journal.cluster == identity.cluster))
    }

    /// Replaces the file atomically and fsyncs it.
    pub(super) fn write(&self, context: &BrokerContext) -> Result<()> {
        let (dir, body) = (context.dir.join(CLUSTER), encode(self));
        let bytes = [&MAGIC[..], &[VERSION], &crc32fast::hash(&body).to_le_bytes(), &body].concat();
        replace_file(&*context.fs, &dir, "recovery.new", &dir.join(NAME), &bytes)
    }
}

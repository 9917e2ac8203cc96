//! The table of shards in `headwater cluster status` and `headwater cluster shards`.

use headwater::{ClusterSnapshot, ShardSnapshot};
use serde::Serialize;

use crate::output::{Row, UNKNOWN};

/// One shard. Nodes are given by name.
#[derive(Serialize)]
pub(super) struct ShardRow {
    shard: usize,
    leader: Option<String>,
    term: u64,
    partitions: u64,
    voters: Vec<String>,
    in_sync: Vec<String>,
    /// The nodes that are to become voters.
    adding: Vec<String>,
    /// The voters that are to be replaced.
    removing: Vec<String>,
    /// The reason why the row may be outdated.
    #[serde(skip_serializing_if = "Option::is_none")]
    stale: Option<String>,
}

impl ShardRow {
    pub(super) fn all(cluster: &ClusterSnapshot) -> Vec<Self> {
        let names = |ids: &[u64]| ids.iter().map(|id| cluster.name_of(*id)).collect();
        let row = |(shard, it): (usize, &ShardSnapshot)| Self {
            shard,
            leader: it.leader.map(|id| cluster.name_of(id)),
            term: it.term,
            partitions: it.partitions,
            voters: names(&it.voters),
            in_sync: names(&it.in_sync),
            adding: names(&it.adding()),
            removing: names(&it.removing()),
            stale: cluster.stale.clone(),
        };
        cluster.shards.iter().enumerate().map(row).collect()
    }
}

impl Row for ShardRow {
    const HEAD: &'static [&'static str] = &["SHARD", "LEADER", "TERM", "PARTITIONS", "VOTERS", "IN SYNC", "MOVING"];

    fn cells(&self) -> Vec<String> {
        let none = if self.stale.is_some() { UNKNOWN } else { "-" };
        let list = |names: &[String]| if names.is_empty() { none.into() } else { names.join(",") };
        let added = self.adding.iter().map(|name| format!("+{name}"));
        let moves = Vec::from_iter(added.chain(self.removing.iter().map(|name| format!("-{name}"))));
        vec![
            self.shard.to_string(),
            list(self.leader.as_slice()),
            self.term.to_string(),
            self.partitions.to_string(),
            list(&self.voters),
            list(&self.in_sync),
            moves.join(" "),
        ]
    }
}

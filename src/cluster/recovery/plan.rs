//! Chooses the best survivor of each shard, and works out what is lost.

use std::fmt;

use crate::alert::Partitions;
use crate::cluster::protocol::recovery::Survey;
use crate::cluster::raft::{LogId, NodeId, ShardId};
use crate::cluster::recovery::journal::Journal;
use crate::cluster::recovery::survivors::Survivors;
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::sorted::{CompactSort, SortedMap, SortedSet};
use crate::common::types::{TopicId, TopicName, TopicPartition};

/// What a recovery from a lost quorum would keep and lose; see
/// [`NodeBuilder::plan_recovery`](crate::NodeBuilder::plan_recovery). `Display` describes it in a few lines.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The ID of the old cluster.
    pub cluster: String,
    /// The names of the nodes whose data is used. The first is this node.
    pub survivors: Vec<String>,
    /// The addresses at which no node of the old cluster has responded.
    pub unreachable: Vec<String>,
    /// A message for each running node whose data cannot be used, usually because it runs an earlier release. The
    /// recovery fails until these nodes are upgraded or stopped.
    pub blockers: Vec<String>,
    /// True if the old cluster works without this directory. The recovery then leaves the other nodes alone, and uses
    /// none of their data.
    pub is_cluster_alive: bool,
    /// The plan for each shard, indexed by shard number.
    pub shards: Vec<ShardRecovery>,
}

/// The plan for one shard in a [`RecoveryPlan`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct ShardRecovery {
    /// The name of the survivor with the most advanced replica, or `None` if no survivor has the shard's records.
    pub source: Option<String>,
    /// True if the source is sure to have every acknowledged record, because the missing voters are not a quorum.
    pub is_complete: bool,
    /// The shard's partitions, sorted. They include those of internal topics.
    pub partitions: Vec<TopicPartition>,
    #[cfg_attr(feature = "json", serde(skip))]
    pub(super) source_id: Option<NodeId>,
    /// The last entry in the source's log.
    #[cfg_attr(feature = "json", serde(skip))]
    pub(super) last: Option<LogId>,
}

impl RecoveryPlan {
    /// Returns the partitions that lose all their records, sorted.
    pub fn lost(&self) -> Vec<TopicPartition> {
        self.partitions_where(|shard| shard.source.is_none())
    }

    /// Fails if the plan has [blockers](Self::blockers).
    pub(crate) fn check_blockers(&self) -> Result<()> {
        let (value, limit) = (self.cluster.clone(), self.blockers.join("; "));
        if limit.is_empty() { Ok(()) } else { Err(Error::InvalidConfig { setting: "recover_alone", value, limit }) }
    }

    /// Returns the partitions that may lose their last acknowledged records, sorted. There is no way to tell.
    pub fn uncertain(&self) -> Vec<TopicPartition> {
        self.partitions_where(|shard| shard.source.is_some() && !shard.is_complete)
    }

    fn partitions_where(&self, is_selected: impl Fn(&ShardRecovery) -> bool) -> Vec<TopicPartition> {
        let shards = self.shards.iter().filter(|shard| is_selected(shard));
        Vec::from_iter(SortedSet::from_iter(shards.flat_map(|shard| shard.partitions.iter().cloned())))
    }

    /// Returns the last log entry that is kept in each shard.
    pub(crate) fn logs(&self) -> Vec<Option<LogId>> {
        self.shards.iter().map(|shard| shard.last).collect()
    }

    pub(super) fn shards_where(&self, is_selected: impl Fn(&ShardRecovery) -> bool) -> SortedSet<ShardId> {
        (0..).zip(&self.shards).filter(|(_, shard)| is_selected(shard)).map(|(number, _)| number).collect()
    }

    /// Makes the plan for the node that `own` describes. What an interrupted recovery has given up in `journal` stays so.
    pub(super) fn new(own: &Survey, others: &Survivors, is_cluster_alive: bool, journal: &Journal) -> Self {
        // Of equal replicas the last one is chosen, and this node's own needs no copy.
        let all: Vec<&Survey> = others.found.iter().map(|survivor| &survivor.survey).chain([own]).collect();
        let layout = own.layout.with_shards(all.iter().map(|survey| survey.layout.shards).max().unwrap_or(0));
        let mut shards: Vec<ShardRecovery> = Vec::new();
        for shard in 0..layout.shards {
            let parent = layout.parent_of(shard).map(|parent| &shards[parent as usize]);
            shards.push(plan_shard(shard, parent, &all, journal));
        }
        let metadata_source = all.iter().filter(|survey| Some(survey.node) == shards[0].source_id);
        let mut topics = SortedMap::new();
        for (name, id, count) in metadata_source.flat_map(|survey| &survey.topics).chain(&own.topics) {
            let (_, most) = topics.entry(*id).or_insert((name, 0));
            *most = (*most).max(*count);
        }
        for (id, (name, count)) in topics {
            let Ok(topic) = TopicName::new(name) else { continue };
            for partition in 0..count {
                let shard = layout.shard_of(ShardKey::of(name, (TopicId(id), partition)));
                shards[shard as usize].partitions.push(TopicPartition { topic: topic.clone(), partition });
            }
        }
        shards.iter_mut().for_each(|shard| shard.partitions.compact_sort());
        let others_names = others.found.iter().map(|survivor| survivor.survey.name.clone());
        Self {
            cluster: journal.old_name.clone(),
            survivors: [own.name.clone()].into_iter().chain(others_names).collect(),
            unreachable: others.silent.iter().cloned().collect(),
            blockers: others.unusable.values().map(|node| node.problem.clone()).collect(),
            is_cluster_alive,
            shards,
        }
    }
}

/// Chooses the replica that Raft would elect: the one with the highest last log ID. It has every committed entry if the
/// voters that are missing could not have committed one by themselves.
///
/// A child that has not started on any survivor comes from the source of its `parent`, which repeats the split.
fn plan_shard(shard: ShardId, parent: Option<&ShardRecovery>, all: &[&Survey], journal: &Journal) -> ShardRecovery {
    let is_usable = |survey: &&&Survey| {
        let replica = survey.replica(shard);
        let has_state = replica.last.is_some() || parent.is_none_or(|parent| parent.source_id == Some(survey.node));
        replica.has_records && has_state && !journal.lost.contains(&shard)
    };
    let candidates = || all.iter().filter(is_usable);
    let best = candidates().max_by_key(|survey| survey.replica(shard).last);
    let is_missing = |id: &&NodeId| !candidates().any(|survey| survey.node == **id);
    let is_covered = |voters: &SortedSet<NodeId>| voters.iter().filter(is_missing).count() <= voters.len() / 2;
    let is_complete = best.is_some_and(|best| best.replica(shard).quorums.iter().any(is_covered));
    ShardRecovery {
        source: best.map(|best| best.name.clone()),
        is_complete: is_complete && !journal.uncertain.contains(&shard),
        partitions: Vec::new(),
        source_id: best.map(|best| best.node),
        last: best.and_then(|best| best.replica(shard).last),
    }
}

impl fmt::Display for RecoveryPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {} is to be recovered from {}", self.cluster, self.survivors.join(", "))?;
        if self.is_cluster_alive {
            f.write_str("\nthe cluster works without this directory, so its other nodes are not used")?;
        }
        if !self.unreachable.is_empty() {
            write!(f, "\nno response from {} (a survivor must be running)", self.unreachable.join(", "))?;
        }
        self.blockers.iter().try_for_each(|problem| write!(f, "\nCANNOT RECOVER YET: {problem}"))?;
        f.write_str("\njobs that were acked after the oldest unfinished job of their partition will run again")?;
        let (lost, uncertain) = (self.lost(), self.uncertain());
        if !uncertain.is_empty() {
            write!(f, "\nthe last acknowledged records may be missing in {}", Partitions(&uncertain))?;
        }
        match (lost.is_empty(), uncertain.is_empty()) {
            (false, _) => write!(f, "\nALL RECORDS ARE LOST in {}", Partitions(&lost)),
            (true, false) => f.write_str("\nevery partition has a surviving replica"),
            (true, true) => f.write_str("\nthe survivors have every acknowledged record"),
        }
    }
}

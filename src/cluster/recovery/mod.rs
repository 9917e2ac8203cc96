//! The first half of a recovery from a lost quorum: one node takes each shard from its best survivor. It then becomes
//! the only member of a new cluster, as [`unsafe_recovery`](crate::cluster::node::unsafe_recovery) describes.
//!
//! - `journal`: the file from which an interrupted recovery continues.
//! - `survey`: what a node has. `survivors`: asking the other nodes for that.
//! - `plan` chooses the sources, and `copy` fetches from them.
//!
//! All this runs before the node's tasks start, on the thread that opens the node, so it may block.
//!
//! - GATHER-1: the survivors stop their replicas before anything is copied, because some shards may still have a quorum
//!   and acknowledge records. A restart undoes this until the plan is final. Then each survivor persists that it is retired,
//!   before this node leaves the old cluster. A retired node starts without replicas, and only serves recoveries.
//! - GATHER-2: a cluster that works without this directory is left alone. The directory may be a backup.
//! - GATHER-3: the journal and then the new identity are persisted before any other file changes. Every later step can
//!   be repeated, and is until the journal says that the copy is complete.
//! - GATHER-4: a shard's log is copied before its records. If the records never arrive, their offsets become a gap and
//!   are not reused.
//! - GATHER-5: records are given up only in a call with `force_new_cluster`, and only those that its plan has listed.

mod journal;
pub(crate) mod survey;
mod survivors;
pub(crate) mod plan;
mod copy;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::alert::{Alert, Partitions};
use crate::broker::topic::context::BrokerContext;
use crate::cluster::config::ClusterConfig;
use crate::cluster::node::files::prepare_shards;
use crate::cluster::node::unsafe_recovery::{check_member_of, quarantine_shard};
use crate::cluster::node::{Node, random_id, start_reserve};
use crate::cluster::protocol::recovery::{RecoveryRequest, Survey};
use crate::cluster::raft::command::{RawPartitionKey, raw};
use crate::cluster::raft::placement::partitions_in;
use crate::cluster::raft::wal::Wal;
use crate::cluster::raft::{LogId, ShardId};
use crate::cluster::recovery::journal::Journal;
use crate::cluster::recovery::plan::RecoveryPlan;
use crate::cluster::recovery::survivors::{Survivor, Survivors};
use crate::cluster::rpc::transport::Net;
use crate::cluster::rpc::{Hello, RpcClient};
use crate::common::error::{Error, Result};
use crate::common::node_identity::Identity;
use crate::common::sorted::{CompactSort, SortedSet};
use crate::common::types::TopicPartition;

/// The longest time that a recovery waits for survivors whose records it would otherwise lose.
const SURVIVOR_WAIT: Duration = Duration::from_secs(15);
/// The pause between two searches for survivors.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);

/// A node's files and its connections to the old cluster, while it plans a recovery.
pub(crate) struct Planner<'a> {
    context: &'a Arc<BrokerContext>,
    config: &'a ClusterConfig,
    identity: Identity,
    /// The journal of the interrupted recovery, or one that is not written yet.
    journal: Journal,
    wal: Wal,
    own: Survey,
    peers: RpcClient,
}

impl<'a> Planner<'a> {
    /// Reads the node's files.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the node belongs to no cluster, or to another than `config` names.
    pub(crate) fn open(context: &'a Arc<BrokerContext>, config: &'a ClusterConfig, net: Arc<dyn Net>) -> Result<Self> {
        let (known, lost) = (Identity::read(context)?, config.lost.as_deref());
        let unfinished = Journal::unfinished(context, known.as_ref())?;
        let (identity, journal) = match (known, unfinished) {
            (Some(identity), Some(journal)) if lost.is_none_or(|lost| lost == journal.old_name) => (identity, journal),
            (known, _) => {
                let (identity, old_name) = check_member_of(context, known, lost)?;
                let (cluster, old_cluster) = (random_id(context), identity.cluster);
                (identity, Journal { cluster, old_cluster, old_name, ..Journal::default() })
            }
        };
        let wal = Wal::open(context, identity.incarnation == 0, config.log_segment_bytes)?;
        prepare_shards(context, &wal, identity.layout)?;
        let mut own = survey::of_files(context, &wal, &identity, config)?;
        if identity.cluster == journal.cluster && (journal.is_complete || journal.copied.is_empty()) {
            // The interrupted recovery needs no other node.
            own.addresses.clear();
        }
        let peers =
            RpcClient::new(net, Hello { cluster: journal.old_cluster, node: identity.node }, config.security()?);
        Ok(Self { context, config, identity, journal, wal, own, peers })
    }

    /// Returns the plan, after waiting up to `wait` for survivors whose records it would otherwise lose.
    pub(crate) async fn dry_run(self, wait: Duration) -> Result<RecoveryPlan> {
        let (plan, _) = self.search(wait).await;
        self.wal.close().map(|()| plan)
    }

    async fn search(&self, wait: Duration) -> (RecoveryPlan, Survivors) {
        let (since, mut has_waited, mut earlier) = (Instant::now(), false, Vec::new());
        loop {
            let mut others = Survivors::find(&self.peers, &self.own, &self.config.address).await;
            others.keep(earlier);
            let is_cluster_alive = others.is_cluster_alive(&self.own);
            if is_cluster_alive {
                others.found.clear(); // GATHER-2
                others.unusable.clear();
            }
            let plan = RecoveryPlan::new(&self.own, &others, is_cluster_alive, &self.journal);
            // While survivors are still starting, the next one may have a better replica.
            let is_settled = (!has_waited && others.found.is_empty()) || plan.uncertain().is_empty();
            let can_improve = !others.silent.is_empty() && !is_cluster_alive && plan.blockers.is_empty();
            if !can_improve || is_settled && plan.lost().is_empty() || since.elapsed() >= wait {
                return (plan, others);
            }
            (has_waited, earlier) = (true, others.found);
            sleep(SEARCH_PAUSE).await;
        }
    }

    /// Makes the final plan with frozen survivors.
    async fn decide(&self) -> Result<(RecoveryPlan, Survivors)> {
        let is_unplanned = self.config.lost.is_some() && self.config.accepted_losses.is_none();
        let (since, patience) = (Instant::now(), SURVIVOR_WAIT.min(self.config.request_timeout));
        let promised = if self.config.lost.is_some() { &self.config.planned_logs } else { &self.journal.logs };
        let (first, mut others, accepted) = loop {
            let (first, others) = self.search(if is_unplanned { patience } else { Duration::ZERO }).await;
            let accepted =
                if is_unplanned { first.lost() } else { self.config.accepted_losses.clone().unwrap_or_default() };
            // A survivor that the plan relies on may only be slow.
            let may_return =
                self.config.accepted_losses.is_some() && first.blockers.is_empty() && !others.silent.is_empty();
            match self.check_losses(&first, &accepted, promised) {
                Ok(()) => break (first, others, accepted),
                Err(_) if may_return && since.elapsed() < patience => sleep(SEARCH_PAUSE).await,
                Err(error) => return Err(error),
            }
        };
        others.freeze(&self.peers, &self.own).await; // GATHER-1
        let plan = RecoveryPlan::new(&self.own, &others, first.is_cluster_alive, &self.journal);
        self.check_losses(&plan, &accepted, &first.logs()).map(|()| (plan, others))
    }

    /// Fails if `plan` has blockers, if it loses a partition that neither the sorted `accepted` nor the journal gives up,
    /// or if a shard may lose acknowledged records because its log is shorter than `promised` (GATHER-5).
    fn check_losses(&self, plan: &RecoveryPlan, accepted: &[TopicPartition], promised: &[Option<LogId>]) -> Result<()> {
        plan.check_blockers()?;
        let shards = (0..).zip(&plan.shards).filter(|(at, it)| it.source.is_none() && !self.journal.lost.contains(at));
        let lost = shards.flat_map(|(_, shard)| &shard.partitions).filter(|it| accepted.binary_search(it).is_err());
        let shorter =
            plan.shards.iter().zip(promised).filter(|(shard, last)| !shard.is_complete && shard.last < **last);
        let lost = lost.chain(shorter.flat_map(|(shard, _)| &shard.partitions));
        let lost = Vec::from_iter(SortedSet::from_iter(lost.cloned()));
        if lost.is_empty() { Ok(()) } else { Err(unexpected_loss(&self.journal, &lost)) }
    }

    /// Leaves the old cluster, and copies the Raft logs.
    async fn begin(mut self) -> Result<Recovery> {
        let (plan, others) = self.decide().await?;
        for survivor in &others.found {
            survivor.ask::<()>(RecoveryRequest::Retire).await?; // GATHER-1
        }
        let (context, here) = (self.context, Some(self.identity.node));
        self.journal.copied.extend(plan.shards_where(|shard| shard.source_id.is_some() && shard.source_id != here));
        self.journal.lost.extend(plan.shards_where(|shard| shard.source.is_none()));
        self.journal.uncertain.extend(plan.shards_where(|shard| shard.source.is_some() && !shard.is_complete));
        self.journal.logs = plan.logs();
        start_reserve::adjust(context);
        self.journal.write(context)?; // GATHER-3
        let mut identity = Identity {
            cluster: self.journal.cluster,
            is_recovering: true,
            is_retired: false,
            initial_members: Vec::new(),
            ..self.identity
        };
        identity.add_shards(plan.shards.len() as u32);
        // A child may be lost although this node has its parent.
        identity.remote.extend(&self.journal.lost);
        identity.write(context)?; // RECOVERY-1
        event!(target: "headwater::cluster", WARN, "forcing a new cluster", plan = plan);
        for (shard, planned) in (0..).zip(&plan.shards) {
            let Some(source) = others.found.iter().find(|it| Some(it.survey.node) == planned.source_id) else {
                continue;
            };
            copy::copy_log(context, &self.wal, shard, source, &mut self.journal).await?; // GATHER-4
            if identity.remote.remove(&shard) {
                // A partial copy may come from a lost leader, and reach beyond the log.
                quarantine_shard(context, shard, identity.layout)?;
                identity.write(context)?;
            }
        }
        self.wal.close()?;
        Ok(Recovery { journal: self.journal, survivors: others.found })
    }
}

/// A recovery whose Raft logs are in place.
pub(crate) struct Recovery {
    journal: Journal,
    survivors: Vec<Survivor>,
}

impl Recovery {
    /// Begins the recovery that `config` asks for, or continues an interrupted one. Call this before [`Node::open`].
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] for a wrong cluster ID or an unexpected loss; [`Error::Io`] if a survivor fails.
    pub(crate) async fn begin(
        context: &Arc<BrokerContext>,
        config: &ClusterConfig,
        net: Arc<dyn Net>,
    ) -> Result<Option<Self>> {
        match Journal::unfinished(context, Identity::read(context)?.as_ref())? {
            None if config.lost.is_none() => Ok(None),
            Some(journal) if journal.is_complete && config.lost.as_ref().is_none_or(|id| *id == journal.old_name) => {
                Ok(Some(Self { journal, survivors: Vec::new() }))
            }
            _ => Planner::open(context, config, net)?.begin().await.map(Some),
        }
    }

    /// Copies the records and reports the losses. Call this before the node's tasks start.
    ///
    /// # Errors
    /// As [`begin`](Self::begin).
    pub(crate) async fn complete(mut self, node: &Node) -> Result<()> {
        if !self.journal.is_complete {
            self.copy_records(node).await?;
        }
        let Journal { lost, uncertain, gaps, .. } = &self.journal;
        let lost = partitions_where(node, |shard, at| lost.contains(&shard) || gaps.contains(&at));
        let uncertain = partitions_where(node, |shard, at| uncertain.contains(&shard) && !gaps.contains(&at));
        node.registry().context().alerts.raise_and_retain(Alert::ClusterRecovered { lost, uncertain });
        Ok(())
    }

    async fn copy_records(&mut self, node: &Node) -> Result<()> {
        if !self.journal.copied.is_empty() {
            copy::update_topics(node, &self.journal)?;
        }
        let mut gaps = SortedSet::new();
        for shard in 0..node.open_shards().shards.len() as ShardId {
            gaps.extend(copy::copy_records(node, shard, &self.survivors).await?);
        }
        // The plan has promised these records, so the operator must hear of them first and force again (GATHER-5).
        let is_accepted = |at| node.config().lost.is_some() && self.journal.gaps.contains(&at);
        let unexpected = partitions_where(node, |shard, at| {
            self.journal.copied.contains(&shard) && gaps.contains(&at) && !is_accepted(at)
        });
        (self.journal.gaps, self.journal.is_complete) = (gaps, unexpected.is_empty());
        self.journal.write(node.registry().context())?;
        if unexpected.is_empty() { Ok(()) } else { Err(unexpected_loss(&self.journal, &unexpected)) }
    }
}

/// Returns the node's partitions that match `is_selected`, sorted.
fn partitions_where(node: &Node, is_selected: impl Fn(ShardId, RawPartitionKey) -> bool) -> Vec<TopicPartition> {
    let (meta, layout) = (&node.registry().context().meta, node.proposals().layout());
    let mut selected = Vec::new();
    for shard in 0..layout.shards {
        let places = partitions_in(meta, shard, layout).filter(|(_, at)| is_selected(shard, raw(*at)));
        selected.extend(places.map(|(topic, (_, partition))| TopicPartition { topic, partition }));
    }
    selected.compact_sort();
    selected
}

/// Adds the remedy to `error` if it says that the disk has filled up during a recovery.
pub(crate) fn explain_full_disk(context: &BrokerContext, error: Error) -> Error {
    if !error.is_full() {
        return error;
    }
    let limit = format!(
        "the recovery has stopped without losing anything, because this node needs disk space for all shards; free \
         space or move the directory to a larger disk, keep the other survivors running, and start this node again, with \
         `force_new_cluster` only if it still has the old cluster ID (the cause: {error})"
    );
    Error::InvalidConfig { setting: "data_dir", value: context.dir.display().to_string(), limit }
}

fn unexpected_loss(journal: &Journal, partitions: &[TopicPartition]) -> Error {
    let limit = format!(
        "the recovery has stopped, because no running survivor has all records of {}; start the other survivors and \
         then this node again, or repeat `force_new_cluster` to continue without those records",
        Partitions(partitions)
    );
    Error::InvalidConfig { setting: "recover_alone", value: journal.old_name.clone(), limit }
}

//! What a node does as long as it runs: it finds its place, has decided what it is asked for, and looks after its shards.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::future::pending;
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::{BasicNode, ChangeMembers, ServerState};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout_at};

use crate::error::{Error, Result};
use crate::network::cluster::compliance;
use crate::network::cluster::founding;
use crate::network::cluster::handover::CLOSE_BY;
use crate::network::cluster::identity::Identity;
use crate::network::cluster::node::{Node, is_in_touch};
use crate::network::cluster::proposals::{Asked, tell_all};
use crate::network::cluster::transactions;
use crate::network::future::first;
use crate::network::raft::checkpoint::Member;
use crate::network::raft::command::{Command, Item, Origin};
use crate::network::raft::runtime::blocking;
use crate::network::raft::{NodeId, Raft, ShardId};

/// How often a node looks after its shards.
const ROUND: Duration = Duration::from_millis(250);
/// So many rounds without an election, and shards go to those who are to lead them.
const CALM: u32 = 8;
/// Replicas of a shard that vote; more only follow.
const VOTERS_MAX: usize = 5;

/// Runs a node until that is dropped.
///
/// # Errors
/// Why this node cannot be what it was to be, or is no more.
pub(crate) async fn run(node: &Arc<Node>) -> Result<Infallible> {
    let identity = match node.accepted() {
        Some(identity) => identity,
        None => founding::settle(node).await?,
    };
    node.take_up(identity)?;
    let identity = node.accepted().expect("it was taken up");
    for ledger in &node.taken_up().ledgers {
        let supplier: Weak<Node> = Arc::downgrade(node);
        ledger.set_supplier(supplier);
    }
    node.start(&identity).await?;
    // They end with this task.
    let mut proposers = JoinSet::new();
    for shard in 0..identity.shards {
        proposers.spawn(propose(Arc::clone(node), shard));
        proposers.spawn(heed(Arc::clone(node), shard));
    }
    proposers.spawn(compliance::hear(Arc::clone(node)));
    proposers.spawn(compliance::confirm(Arc::clone(node)));
    proposers.spawn(transactions::hear(Arc::clone(node)));
    proposers.spawn(transactions::look_after(Arc::clone(node)));
    let settling = async {
        if !identity.founders.is_empty() {
            founding::found(node, &identity).await?;
        } else if !node.taken_up().ledgers[0].members().all.contains_key(&identity.node) {
            founding::arrive(node, identity.node).await;
        }
        pending().await
    };
    // It may take long, as on a full disk, and others have to lead meanwhile.
    first(settling, go_round(node)).await
}

/// Looks after the shards again and again.
///
/// # Errors
/// [`Error::NotAMember`], once this node has left; what one of its replicas could not do (M-3): the others count on it.
async fn go_round(node: &Node) -> Result<Infallible> {
    let (mut terms, mut calm) = (Vec::new(), 0);
    loop {
        if let Some(ended) = node.ended() {
            return Err(ended);
        }
        blocking(|| node.groups().heed_term());
        blocking(|| node.seats().look_after());
        look_after(node).await;
        let now: Vec<u64> = node.rafts().iter().map(|raft| raft.metrics().borrow().current_term).collect();
        calm = if now == terms { calm + 1 } else { 0 };
        terms = now;
        spread(node, calm >= CALM).await;
        // Who is let go of does not hear it: the others tell it nothing any more.
        let is_alone = || calm >= CALM && node.rafts()[0].metrics().borrow().current_leader.is_none();
        if (node.is_leaving() || is_alone()) && node.has_left().await {
            return Err(Error::NotAMember);
        }
        sleep(ROUND).await;
    }
}

/// Passes on what changes in a shard; and has the groups know whenever this node begins to coordinate them, or ceases to.
/// Nobody else waits for openraft's own news, which wakes in an order of chance: no simulated run could be repeated.
async fn heed(node: Arc<Node>, shard: ShardId) {
    let mut metrics = node.rafts()[shard as usize].metrics();
    loop {
        let (term, has_majority) = {
            let now = metrics.borrow_and_update();
            ((now.state == ServerState::Leader).then_some(now.current_term), is_in_touch(&now))
        };
        node.proposals().line(shard).set_majority(has_majority);
        // First: groups may wait for the disk.
        node.note_shift();
        if shard == 0 && node.proposals().set_term(term) {
            blocking(|| node.groups().heed_term());
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Has the leaders spread over the members: one shard of this node goes to who is to lead it. Where this node is not fit to
/// lead, it goes to anybody who is, and at once.
async fn spread(node: &Node, is_calm: bool) {
    let is_fit = node.is_fit();
    for (shard, heirs) in led(node) {
        let heirs = match heirs.first() {
            _ if !is_fit => &heirs[..],
            Some(first) if is_calm && !node.is(*first) => &heirs[..1],
            _ => continue,
        };
        if hand_over(node, shard, heirs).await {
            return;
        }
    }
}

/// Has others lead what this node leads, since it is about to end.
pub(crate) async fn retire(node: &Node) {
    for (shard, heirs) in led(node) {
        hand_over(node, shard, &heirs).await;
    }
}

/// The shards that this node leads, with their voters that stay: the first is to lead, and each shard has another order.
fn led(node: &Node) -> Vec<(ShardId, Vec<NodeId>)> {
    let members = node.members();
    let heirs = |(shard, raft): (ShardId, &Raft)| {
        let metrics = raft.metrics().borrow().clone();
        // A node without space may not have heard of the members yet.
        let stays = |id: &NodeId| members.get(id).is_none_or(|member| !member.is_leaving);
        let mut heirs: Vec<NodeId> = metrics.membership_config.membership().voter_ids().filter(stays).collect();
        if metrics.state != ServerState::Leader || heirs.is_empty() {
            return None;
        }
        let first = shard as usize % heirs.len();
        heirs.rotate_left(first);
        Some((shard, heirs))
    };
    (0..).zip(node.rafts()).filter_map(heirs).collect()
}

/// Has the first of these lead a shard that can. Whether one does.
async fn hand_over(node: &Node, shard: ShardId, heirs: &[NodeId]) -> bool {
    for heir in heirs.iter().filter(|heir| !node.is(**heir)) {
        if node.hand_over(shard, *heir).await {
            return true;
        }
    }
    false
}

/// Has shards that keep the log long note how far they are, and those that this node leads have the right replicas.
async fn look_after(node: &Node) {
    for shard in node.taken_up().wal.laggards() {
        let raft = &node.rafts()[shard as usize];
        let _ = raft.trigger().snapshot().await;
        let noted = raft.metrics().borrow().snapshot;
        if let Some(noted) = noted {
            let _ = raft.trigger().purge_log(noted.index).await;
        }
    }
    let members = node.taken_up().ledgers[0].members().all;
    if members.is_empty() {
        return;
    }
    // What it says of the members counts after a restart from the first moment on, and not only once others answer: a node
    // that does not know of its place believes that it has never heard who may do what.
    let first = &node.rafts()[0];
    let is_noted = first.metrics().borrow().snapshot.is_some();
    if !is_noted && members.keys().any(|id| node.is(*id)) {
        let _ = first.trigger().snapshot().await;
    }
    announce(node, &members).await;
    for raft in node.rafts() {
        // What cannot be done now is tried again in the next round.
        let _ = shape(node, raft, &members).await;
    }
    for (id, _) in members.iter().filter(|(_, member)| member.is_leaving) {
        let has_part = |raft: &Raft| raft.metrics().borrow().membership_config.membership().get_node(id).is_some();
        if node.leads(0) && !node.rafts().iter().any(has_part) {
            let _ = node.decide(0, Item::Forget { node: *id }).await;
        }
    }
}

/// Has all members know where this one is reached, if they do not.
async fn announce(node: &Node, members: &BTreeMap<NodeId, Member>) {
    let Some(Identity { node: id, .. }) = node.accepted() else { return };
    let (address, clients) = (node.config().address.clone(), node.clients());
    if members.get(&id).is_some_and(|member| (&member.address, &member.clients) != (&address, &clients)) {
        // What fails is tried again in the next round.
        let _ = node.decide(0, Item::Announce { node: id, address, clients }).await;
    }
}

/// Brings the replicas of a shard that this node leads one step closer to what they should be: one on each member, of
/// which the oldest vote. One step at a time, each safe by itself.
async fn shape(node: &Node, raft: &Raft, members: &BTreeMap<NodeId, Member>) -> Option<()> {
    let metrics = raft.metrics().borrow().clone();
    if metrics.state != ServerState::Leader {
        return None;
    }
    let membership = metrics.membership_config.membership();
    let there: BTreeSet<NodeId> = membership.nodes().map(|(id, _)| *id).collect();
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    let staying = members.iter().filter(|(_, member)| !member.is_leaving);
    for (id, member) in staying.clone().filter(|(id, _)| !there.contains(id)) {
        raft.add_learner(*id, BasicNode::new(&member.address), false).await.ok()?;
    }
    let replicated = metrics.replication.as_ref()?;
    let is_close = |id: &NodeId| {
        let matched = replicated.get(id).copied().flatten().map_or(0, |matched| matched.index);
        *id == metrics.id || matched + CLOSE_BY >= metrics.last_log_index.unwrap_or(0)
    };
    let wanted: BTreeSet<NodeId> = staying.map(|(id, _)| *id).take(VOTERS_MAX).collect();
    // Who goes and leads hands over first, if there is somebody: see `spread`.
    let has_heirs = !wanted.contains(&metrics.id) && !wanted.is_disjoint(&voters);
    if wanted != voters && !has_heirs && wanted.difference(&voters).all(is_close) && are_most_there(node, &wanted).await
    {
        raft.change_membership(wanted, true).await.ok()?;
        return Some(());
    }
    let gone: BTreeSet<NodeId> = there
        .difference(&voters)
        .filter(|id| members.get(id).is_none_or(|member| member.is_leaving))
        .copied()
        .collect();
    if !gone.is_empty() {
        raft.change_membership(ChangeMembers::RemoveNodes(gone), true).await.ok()?;
    }
    Some(())
}

/// Whether most of these answer, so that they can decide.
async fn are_most_there(node: &Node, voters: &BTreeSet<NodeId>) -> bool {
    let mut there = 0;
    for id in voters {
        there += usize::from(node.is(*id) || node.hail(*id).await.is_some());
    }
    there > voters.len() / 2
}

/// Has everything decided that this node asks of a shard.
async fn propose(node: Arc<Node>, shard: ShardId) {
    let Some(Identity { node: id, incarnation, .. }) = node.accepted() else { return };
    let clock = node.registry().home().clock.clone();
    let listed = node.taken_up().ledgers[0].applied();
    for number in 1.. {
        let asked = node.proposals().line(shard).take().await;
        let items = asked.iter().map(|asked| asked.item.clone()).collect();
        let (origin, after) = (Origin { node: id, incarnation, number }, listed.index().max(node.proposals().told()));
        let command = Command { origin, at: clock.now().0, after, items };
        let late = asked[0].since + node.proposals().patience();
        let decided = node.have_decided(shard, command, late).await.map(|(entry, decided)| (entry.index, decided));
        if let (0, Ok((index, _))) = (shard, &decided) {
            node.proposals().note_told(*index);
        }
        if let Ok((index, _)) = &decided
            && asked.iter().any(Asked::is_change)
        {
            let applied = node.taken_up().ledgers[shard as usize].applied();
            // Who is late here finds it done a little later.
            let _ = timeout_at(late, applied.until(*index)).await;
        }
        tell_all(asked, decided.map(|(_, decided)| decided));
    }
}

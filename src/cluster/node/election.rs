//! The election timer and the pre-vote (Ongaro, *Consensus: Bridging Theory and Practice*, 9.6).
//!
//! openraft counts the votes, but its timer is switched off. That timer has no pre-vote, so a replica with a short log
//! raises its term in an election that it cannot win, and the winner may then need a second election. It also adds two
//! seconds to the timeout of a replica that has once seen a longer log, however long ago. And it is checked only every
//! 375 ms.
//!
//! - ELECTION-1: a replica campaigns only if a quorum has no leader and has no longer log. It asks first, which changes
//!   nothing on any node, so it can ask again soon.
//! - ELECTION-2: a replica campaigns in a term above that of every voter that answered.
//! - ELECTION-3: a replica waits longer for a leader, and makes the others wait, by a few times its own fsync. A replica does
//!   nothing else during some fsyncs, so on slow disks a winner would otherwise lose its voters before they hear from it. Where
//!   a quorum has fast disks, that quorum waits for nobody.
//!
//! These rules affect only how soon a leader is elected. Safety rests on the real votes.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::error::Fatal;
use rand::Rng;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::cluster::confirmation::LEASE_AGE_MAX;
use crate::cluster::node::{LEASE, Node, STATUS_TIMEOUT};
use crate::cluster::protocol::node::{Fault, PreVoteResponse, Replica, Request};
use crate::cluster::raft::runtime::SeededRng;
use crate::cluster::raft::{LogId, NodeId, Raft, ShardId, Vote, quorums_of};
use crate::cluster::rpc::Lane;
use crate::common::sorted::SortedSet;

/// The shortest silence of a leader after which a follower campaigns. It exceeds the lease, so that the leases of the
/// other voters have usually ended too.
const LEADER_TIMEOUT: Duration = LEASE_AGE_MAX;
/// The shortest time that an election gets to produce a leader before the next one starts.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of fsyncs that those timeouts allow for. Between a vote and the winner's first message there are two, each of which
/// may have to wait for an earlier one.
const FSYNCS_ALLOWED: u32 = 4;
/// The fsync time from which a disk counts as slow. Below it, the timeouts are long enough as they are.
const SLOW_FSYNC: Duration = Duration::from_millis(250);
/// The shortest pause after a pre-vote has failed.
const PRE_VOTE_PAUSE: Duration = Duration::from_millis(50);
/// The longest random time that is added to these, so that replicas rarely campaign at the same moment.
const JITTER_MAX: Duration = Duration::from_millis(250);
/// The interval at which a replica that must not campaign checks whether that has changed.
const IDLE_PAUSE: Duration = Duration::from_millis(500);

/// The part of a replica's Raft state that elections depend on.
#[derive(PartialEq)]
struct VoterState {
    vote: Vote,
    /// The time of the last message from the leader, or else of the last change of the vote.
    heard_at: Option<Instant>,
    is_leader: bool,
    /// The sets of voters in each of which a candidate needs a majority. There are two during a membership change.
    quorums: Vec<SortedSet<NodeId>>,
}

impl VoterState {
    /// Reads the state after openraft has handled all earlier messages, including their fsyncs.
    async fn of(raft: &Raft) -> Result<Self, Fatal<NodeId>> {
        raft.with_raft_state(|state| Self {
            vote: *state.vote_ref(),
            heard_at: state.vote_last_modified(),
            is_leader: state.server_state == ServerState::Leader,
            quorums: quorums_of(state.membership_state.effective().membership()),
        })
        .await
    }

    fn silence(&self) -> Duration {
        self.heard_at.map_or(Duration::MAX, |at| at.elapsed())
    }

    fn voters(&self) -> SortedSet<NodeId> {
        self.quorums.iter().flatten().copied().collect()
    }

    fn is_quorum(&self, nodes: &SortedSet<NodeId>) -> bool {
        self.quorums.iter().all(|voters| voters.intersection(nodes).count() > voters.len() / 2)
    }
}

fn jitter() -> Duration {
    SeededRng.gen_range(Duration::ZERO..JITTER_MAX)
}

/// Campaigns in a shard that has just been split from another, as soon as a quorum runs it. Sends would otherwise wait for
/// the timeout of a leader that never existed. Gives up when the other replicas start the shard by themselves.
pub(crate) async fn campaign_after_split(node: &Arc<Node>, own: Replica) -> Result<(), Fatal<NodeId>> {
    let (raft, since) = (&node.rafts()[own.shard as usize], Instant::now());
    while since.elapsed() < LEASE && node.leader_of(own.shard).is_none() {
        if node.hold_pre_vote(own, &VoterState::of(raft).await?).await.is_some() {
            return raft.trigger().elect().await;
        }
        sleep(PRE_VOTE_PAUSE).await;
    }
    Ok(())
}

impl Node {
    /// Starts an election whenever the local replica `own` has no leader and can win.
    ///
    /// # Errors
    /// The reason why the replica has stopped.
    pub(crate) async fn run_election_timer(self: &Arc<Self>, own: Replica) -> Result<Infallible, Fatal<NodeId>> {
        let (raft, mut delay) = (&self.rafts()[own.shard as usize], jitter());
        loop {
            let state = VoterState::of(raft).await?;
            let voters = state.voters();
            if state.is_leader || !voters.contains(&own.node) || !self.may_campaign(own.shard) {
                sleep(IDLE_PAUSE).await;
                continue;
            }
            let timeout = if state.vote.committed { LEADER_TIMEOUT } else { ELECTION_TIMEOUT };
            let left = (timeout + self.disk_allowance() + delay).saturating_sub(state.silence());
            if voters.len() > 1 && !left.is_zero() {
                sleep(left).await;
                continue;
            }
            delay = jitter();
            match self.hold_pre_vote(own, &state).await {
                // A leader or another candidate may have been heard meanwhile.
                Some(highest) if VoterState::of(raft).await? == state => {
                    if highest.leader_id.term > state.vote.leader_id.term {
                        self.release_leader(own, Vote { committed: false, ..highest }).await; // ELECTION-2
                    }
                    raft.trigger().elect().await?;
                    // Start the timeout only after the fsync of the vote, or a slow disk would never finish an election.
                    raft.with_raft_state(|_| ()).await?;
                    sleep(ELECTION_TIMEOUT + delay).await;
                }
                _ => sleep(PRE_VOTE_PAUSE + delay).await,
            }
        }
    }

    /// Returns how long an fsync takes on this node, if that is slow.
    pub(crate) fn slow_fsync(&self) -> Option<Duration> {
        self.open_shards.get().map(|shards| shards.wal.sync_time()).filter(|time| *time >= SLOW_FSYNC)
    }

    /// Returns the time that this node adds to the timeouts of elections (ELECTION-3).
    fn disk_allowance(&self) -> Duration {
        let slow = self.slow_fsync().filter(|_| !seeded_bug!("cluster_elections_ignore_slow_disks"));
        slow.unwrap_or_default() * FSYNCS_ALLOWED
    }

    /// Returns whether this node may campaign in `shard`. It must not before the bootstrap allows it (NODE-4). Nor may
    /// it without the shard's records, because it may not have learned that it is no longer a voter.
    fn may_campaign(&self, shard: ShardId) -> bool {
        let has_records = !self.open_shards().wal.has_lost_records(shard) || self.is_recovering(); // STAGED-4
        *self.shard(shard).has_begun.lock() && !self.proposals().queue(shard).is_remote() && has_records
    }

    /// Asks the other voters whether they would vote for the replica `own`. If a quorum would, returns the highest vote
    /// that was reported.
    async fn hold_pre_vote(self: &Arc<Self>, own: Replica, state: &VoterState) -> Option<Vote> {
        let (shard, last) = (own.shard, self.open_shards().wal.extent(own.shard).last);
        let mut asking = JoinSet::new();
        for node in state.voters().into_iter().filter(|node| *node != own.node) {
            let (this, request) = (Arc::clone(self), Request::PreVote(Replica { shard, node }, last));
            asking.spawn(async move {
                let address = this.address_of(shard, node)?;
                let response: Result<PreVoteResponse, Fault> =
                    this.ask(&address, Lane::Control, &request, STATUS_TIMEOUT).await?;
                Some((node, response))
            });
        }
        let (mut granted, mut highest) = (SortedSet::from([own.node]), state.vote);
        while !state.is_quorum(&granted) {
            match asking.join_next().await?.ok().flatten() {
                Some((node, Ok(PreVoteResponse { is_granted, vote }))) => {
                    granted.extend(is_granted.then_some(node));
                    highest = if vote > highest { vote } else { highest };
                }
                Some((_, Err(_))) | None => {}
            }
        }
        Some(highest)
    }

    /// Answers whether the local replica would vote for a candidate whose log ends at `last` (ELECTION-1).
    ///
    /// # Errors
    /// [`Fault::NotReady`] if the replica is not running.
    pub(crate) async fn pre_vote(&self, replica: Replica, last: Option<LogId>) -> Result<PreVoteResponse, Fault> {
        let raft = self.replica(replica).ok_or(Fault::NotReady)?;
        let state = VoterState::of(raft).await.map_err(|_| Fault::NotReady)?;
        let patience = if state.vote.committed { LEASE } else { Duration::ZERO } + self.disk_allowance();
        let has_leader = state.silence() < patience || state.is_leader && self.has_quorum(replica.shard);
        let is_granted = !has_leader && last >= self.open_shards().wal.extent(replica.shard).last;
        Ok(PreVoteResponse { is_granted, vote: state.vote })
    }
}

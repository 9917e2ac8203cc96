//! Forwards the group RPCs of local consumers to the group coordinator.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout};

use crate::broker::group::member::MemberId;
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::group::remote::client::{Mailbox, coordinator_timeout};
use crate::broker::group::remote::member_messages::{CoordinatorError, HeartbeatResponse, JoinKind};
use crate::broker::group::restored::MEMBER_SESSION_TIMEOUT;
use crate::cluster::confirmation::LeaseInstant;
use crate::cluster::node::Node;
use crate::cluster::protocol::compat;
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, Request, decode, encode};
use crate::cluster::raft::NodeId;
use crate::cluster::rpc::Lane;
use crate::cluster::tasks::session_guard;
use crate::common::error::{Error, Result};
use crate::net::task::{first, unless};

/// The longest time the coordinator may hold a heartbeat (long poll) when it has nothing to report.
const HOLD_MAX: Duration = Duration::from_secs(1);
/// The delay before a request to the group coordinator is retried, when no coordinator is known or reachable.
const PAUSE: Duration = Duration::from_millis(50);
/// The time allowed for a new coordinator to load the committed offsets.
const BEGIN_MAX: Duration = Duration::from_secs(30);
/// How long a node keeps a session whose heartbeats the coordinator answers, while the node receives no records.
const CUT_OFF_MAX: Duration = Duration::from_secs(5);

async fn ask<T: DeserializeOwned>(
    node: &Arc<Node>,
    coordinator: NodeId,
    request: &Request,
    timeout: Duration,
) -> Option<T> {
    decode(&node.ask_coordinator(coordinator, request, timeout).await?)
}

/// Sends a request that the coordinator may take long to answer. Returns `None` as soon as another node is known to be
/// the coordinator, so that a hung node does not use up the caller's timeout.
async fn ask_until_replaced<T: DeserializeOwned>(
    node: &Arc<Node>,
    coordinator: NodeId,
    request: &Request,
) -> Option<T> {
    let until_replaced = async {
        while node.coordinator().is_none_or(|known| known == coordinator) {
            sleep(PAUSE).await;
        }
    };
    unless(until_replaced, ask(node, coordinator, request, BEGIN_MAX)).await.flatten()
}

/// A guard for a consumer's mailbox (its queue of messages to and from the group coordinator). Dropping the guard
/// closes the mailbox with [`Error::Closed`], so the consumer is notified even if the task that forwards its messages
/// never started.
pub(crate) struct ForwardedMailbox(pub(crate) Arc<Mailbox>);

impl Drop for ForwardedMailbox {
    fn drop(&mut self) {
        self.0.end(Error::Closed { what: "the broker" });
    }
}

/// Relays messages between a consumer's mailbox and the group coordinator, until the consumer leaves the group or its
/// membership fails.
pub(crate) async fn forward_mailbox(node: Arc<Node>, carried: ForwardedMailbox) {
    let mailbox = &*carried.0;
    let guard = async {
        // The reader stops before the coordinator gives its partitions to another.
        mailbox.end(session_guard::until_unfit(&node, mailbox).await);
        mailbox.leave();
        pending::<()>().await;
    };
    first(guard, run_sessions(Arc::clone(&node), mailbox)).await;
}

fn cut_off_error(after: Duration) -> Error {
    let way_out = "check that a majority of the cluster's nodes is running, and that they can connect to this node";
    Error::Timeout { what: "waiting for the cluster's leader to contact this node", after, way_out }
}

async fn run_sessions(node: Arc<Node>, mailbox: &Mailbox) {
    // A node that is cut off must not take back what it has given up.
    let (since, request_timeout) = (Instant::now(), node.proposals().request_timeout());
    while node.is_unreached() && !mailbox.has_left() {
        if since.elapsed() > request_timeout {
            return mailbox.end(cut_off_error(request_timeout));
        }
        sleep(PAUSE).await;
    }
    loop {
        let session = node.new_session_id();
        let Some((coordinator, member)) = open_session(&node, mailbox, session).await else { return };
        match run_heartbeats(&node, mailbox, coordinator, session, member).await {
            Ok(coordinator) => {
                // If these requests are lost, the coordinator expires the session later.
                let last = Request::Heartbeat { session_id: session, call: mailbox.next_request(), hold_ms: 0 };
                let _: Option<Result<HeartbeatResponse, CoordinatorError>> =
                    ask(&node, coordinator, &last, ATTEMPT_TIMEOUT).await;
                let _: Option<()> = ask(&node, coordinator, &Request::CloseSession(session), ATTEMPT_TIMEOUT).await;
                if let Some(next) = node.coordinator().filter(|next| *next != coordinator) {
                    let _: Option<()> = ask(&node, next, &Request::CloseSession(session), ATTEMPT_TIMEOUT).await;
                }
                return;
            }
            // An exclusive reader keeps its position and reserves the group again, unless another reader is faster.
            Err(CoordinatorError::NotCoordinator | CoordinatorError::Evicted { .. })
                if mailbox.join_kind == JoinKind::Exclusive =>
            {
                mailbox.reset_for_new_coordinator()
            }
            Err(refused) => return mailbox.end(refused.into_error(&mailbox.group)),
        }
    }
}

/// Sends a consumer group admin request to the current group coordinator, retrying until the configured
/// `request_timeout` has passed.
pub(crate) async fn send_admin_request(node: &Arc<Node>, inquiry: GroupAdminRequest) -> Result<GroupAdminResponse> {
    let since = Instant::now();
    let group = inquiry.group().to_owned();
    let request = Request::GroupAdmin(inquiry);
    loop {
        let found: Option<Result<GroupAdminResponse, CoordinatorError>> = match node.coordinator() {
            Some(coordinator) => ask_until_replaced(node, coordinator, &request).await,
            None => None,
        };
        match found {
            Some(Ok(found)) => return Ok(found),
            Some(Err(refused)) if refused != CoordinatorError::NotCoordinator => return Err(refused.into_error(&group)),
            _ if since.elapsed() > node.proposals().request_timeout() => {
                return Err(node.proposals().timeout_error());
            }
            _ => sleep(PAUSE).await,
        }
    }
}

/// Joins the consumer that owns `mailbox` to its group, under the session ID `session`, and retries if the group
/// coordinator changes. Returns the coordinator's node ID and the new member ID, or `None` if the consumer has left or
/// the join has failed.
async fn open_session(node: &Arc<Node>, mailbox: &Mailbox, session: u64) -> Option<(NodeId, MemberId)> {
    let since = Instant::now();
    let request = Request::OpenSession {
        session_id: session,
        group: mailbox.group.clone(),
        spec: mailbox.spec.clone(),
        arrival: mailbox.join_kind,
    };
    while !mailbox.has_left() {
        let coordinator = node.coordinator();
        let seated: Option<Result<u64, CoordinatorError>> = match coordinator {
            Some(coordinator) => ask_until_replaced(node, coordinator, &request).await,
            None => None,
        };
        match (coordinator, seated) {
            (Some(coordinator), Some(Ok(member))) => return Some((coordinator, MemberId(member))),
            (_, Some(Err(refused))) if refused != CoordinatorError::NotCoordinator => {
                mailbox.end(refused.into_error(&mailbox.group));
                return None;
            }
            _ if since.elapsed() > node.proposals().request_timeout() => {
                mailbox.end(coordinator_timeout(node.proposals().request_timeout()));
                return None;
            }
            _ => sleep(PAUSE).await,
        }
    }
    None
}

/// Exchanges heartbeats with the coordinator until the consumer leaves, and follows coordinator changes. Returns the
/// last coordinator that was contacted.
///
/// # Errors
/// The reason why the consumer is no longer a member.
async fn run_heartbeats(
    node: &Arc<Node>,
    mailbox: &Mailbox,
    mut coordinator: NodeId,
    session: u64,
    member: MemberId,
) -> Result<NodeId, CoordinatorError> {
    let hold = HOLD_MAX.min(mailbox.spec.poll_timeout / 3);
    let hold_ms = u32::try_from(hold.as_millis()).expect("the hold time is at most one second");
    let mut heard = LeaseInstant::now();
    let mut cut_off_since = None;
    // The time since which a call, such as a commit, has waited for a coordinator.
    let mut waiting_since = None;
    while !mailbox.has_left() {
        let call = mailbox.next_request();
        let has_time = call.operations.is_empty();
        let request = Request::Heartbeat { session_id: session, call, hold_ms };
        let asked_at = LeaseInstant::now();
        let asking =
            ask::<Result<HeartbeatResponse, CoordinatorError>>(node, coordinator, &request, hold + ATTEMPT_TIMEOUT);
        let answer = match has_time {
            true => unless(mailbox.until_request_due(), asking).await,
            false => Some(asking.await),
        };
        let is_member = mailbox.join_kind != JoinKind::Exclusive;
        // A lost quorum or an election does not count, because no coordinator responds then.
        cut_off_since = match answer {
            Some(Some(Ok(_))) if node.is_unreached() => cut_off_since.or_else(|| Some(Instant::now())),
            Some(_) => None,
            None => cut_off_since,
        };
        match answer {
            Some(Some(Err(CoordinatorError::NotCoordinator))) if is_member => {
                // The next heartbeat asks the coordinator to resume the session.
                mailbox.reset_for_new_coordinator();
            }
            Some(Some(answer)) => {
                mailbox.apply_response(member, answer?);
                mailbox.set_in_doubt(asked_at.elapsed() > MEMBER_SESSION_TIMEOUT);
                heard = asked_at;
                waiting_since = None;
                if cut_off_since.is_some_and(|since| since.elapsed() > CUT_OFF_MAX) {
                    let (group, reason) = (mailbox.group.clone(), "the cluster's leader cannot reach this node");
                    // A consumer would handle an eviction silently, by joining again.
                    let evicted = Error::Evicted { group, reason, may_rejoin: true };
                    mailbox.end(if is_member { cut_off_error(CUT_OFF_MAX) } else { evicted });
                    mailbox.leave();
                }
                continue;
            }
            Some(None) => {}
            // The consumer queued an operation during the long poll, so send a new heartbeat.
            None => continue,
        }
        match node.coordinator().filter(|next| *next != coordinator) {
            Some(next) if is_member => coordinator = next,
            Some(_) => return Err(CoordinatorError::NotCoordinator),
            None => sleep(PAUSE).await,
        }
        let patience =
            if is_member { mailbox.spec.session_timeout } else { Duration::ZERO }.max(MEMBER_SESSION_TIMEOUT);
        if heard.elapsed() > patience {
            return Err(CoordinatorError::NotCoordinator);
        }
        let is_in_doubt = heard.elapsed() > MEMBER_SESSION_TIMEOUT;
        mailbox.set_in_doubt(is_in_doubt);
        let waited =
            (!has_time || !mailbox.has_joined()).then(|| waiting_since.get_or_insert_with(Instant::now).elapsed());
        if is_in_doubt && waited > Some(node.proposals().request_timeout()) {
            return Err(CoordinatorError::NotCoordinator);
        }
    }
    Ok(coordinator)
}

impl Node {
    /// Returns the last known group coordinator.
    fn coordinator(&self) -> Option<NodeId> {
        self.rafts().get(0)?.metrics().borrow().current_leader
    }

    /// Sends `request` to the coordinator. Returns `None` if no response arrives in time.
    async fn ask_coordinator(
        self: &Arc<Self>,
        coordinator: NodeId,
        request: &Request,
        patience: Duration,
    ) -> Option<Vec<u8>> {
        if self.is(coordinator) {
            return timeout(patience, Arc::clone(self).handle_request(coordinator, encode(request))).await.ok();
        }
        let address = self.address_of(0, coordinator)?;
        let request = compat::encode_request(request, &self.proposals().levels);
        self.router().call(&address, Lane::LongPoll, &request, patience).await.ok()
    }

    /// Returns whether the leader does not replicate to this node, for example because a firewall blocks its cluster port. Its
    /// heartbeats may still reach the coordinator, but its logs do not grow.
    fn is_unreached(&self) -> bool {
        // A replica that waits for disk space hears no leader either. The session guard handles that case.
        !self.has_quorum(0) && !self.is_short_of_space()
    }

    fn new_session_id(&self) -> u64 {
        self.sessions().new_id(&self.config().name, || self.registry().context().fs.random())
    }
}

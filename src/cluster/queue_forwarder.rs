//! Forwards the operations of share consumers to the node that has their queue open.
//!
//! No node records where a queue is open. A node asks all others, and remembers the answer until it stops being true.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::admin::queues::local::AuthorizedCommand;
use crate::admin::queues::messages::QueueReply;
use crate::cluster::node::Node;
use crate::cluster::protocol::compat;
use crate::cluster::protocol::node::{ATTEMPT_TIMEOUT, BULK_TIMEOUT, Fault, Request};
use crate::cluster::rpc::Lane;
use crate::common::error::Error;
use crate::common::sorted::SortedMap;
use crate::kafka::share::messages::{QueueOperation, QueueRequest, QueueResponse};
use crate::kafka::share::service::ShareService;
use crate::kafka::share::task::TaskContext;
use crate::net::task::first;
use crate::platform::sync::plain::Mutex;
use crate::queue::store::state_store::shard_elsewhere;
use crate::wire::native::previous;
use crate::wire::native::queue::{CallError, WorkerOperation};

/// The maximum size of the batches in a forwarded fetch, so that the response fits into an RPC frame.
const FETCH_BYTES_MAX: usize = 4 << 20;
/// How long a node waits for an operator's command to run elsewhere. It ends before the timeout of the command-line client.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of queues whose node is remembered.
const HOSTS_MAX: usize = 10_000;

/// The address of the node that last had each queue open.
#[derive(Debug, Default)]
pub(crate) struct QueueHosts(Mutex<SortedMap<String, String>>);

impl QueueHosts {
    /// Sends `request` to the other node that has its queue open, and returns `NotOpen` if none responds.
    pub(crate) async fn forward(&self, node: &Arc<Node>, mut request: QueueRequest) -> QueueResponse {
        let lane = match &mut request.operation {
            QueueOperation::Acquire { budget, .. } => {
                budget.bytes = budget.bytes.min(FETCH_BYTES_MAX);
                Lane::Bulk
            }
            QueueOperation::Worker { request, .. } if matches!(request.operation, WorkerOperation::Calls { .. }) => {
                Lane::Bulk
            }
            _ => Lane::LongPoll,
        };
        let (group, request) = (request.group.clone(), Request::Queue(request));
        let known = self.0.lock().get(&group).cloned();
        if let Some(address) = known {
            match ask_while_open(node, &address, lane, &request).await {
                QueueResponse::NotOpen => _ = self.0.lock().remove(&group),
                response => return response,
            }
        }
        let Some(address) = locate(node, &group).await else { return QueueResponse::NotOpen };
        {
            let mut hosts = self.0.lock();
            if hosts.len() >= HOSTS_MAX {
                hosts.clear();
            }
            hosts.insert(group, address.clone());
        }
        ask_while_open(node, &address, lane, &request).await
    }

    /// Sends `request` to the leader of the shard with its queue's state, unless this node has a replica of that. Each job
    /// would otherwise need one more hop.
    pub(crate) async fn forward_to_state(&self, node: &Arc<Node>, request: QueueRequest) -> QueueResponse {
        let shard = node.run_blocking(|| shard_elsewhere(node.broker().registry(), &request.group)).await;
        let leader = shard.and_then(|shard| node.router().leader_address(node.proposals().layout().shard_of(shard)));
        let Some(leader) = leader else { return QueueResponse::NotOpen };
        ask(node, &leader, Lane::LongPoll, &Request::Queue(request), BULK_TIMEOUT).await
    }
}

/// Sends `request` to the node at `address`. A worker's request can be repeated, so it does not wait for a node that has fallen
/// silent, whose queue may be open on another by now.
async fn ask_while_open(node: &Node, address: &str, lane: Lane, request: &Request) -> QueueResponse {
    let until_silent = async {
        let Request::Queue(QueueRequest { group, operation: QueueOperation::Worker { .. } }) = request else {
            return std::future::pending().await;
        };
        loop {
            sleep(ATTEMPT_TIMEOUT).await;
            let locate = Request::Queue(QueueRequest { group: group.clone(), operation: QueueOperation::Locate });
            if node.router().call(address, Lane::Control, &locate, ATTEMPT_TIMEOUT).await.is_err() {
                return QueueResponse::NotOpen;
            }
        }
    };
    first(ask(node, address, lane, request, BULK_TIMEOUT), until_silent).await
}

/// Returns the address of the other node that has the queue `group` open.
pub(crate) async fn locate(node: &Arc<Node>, group: &str) -> Option<String> {
    let mut responses = ask_others(node, group, &QueueOperation::Locate);
    while let Some(response) = responses.join_next().await {
        if let Ok((address, QueueResponse::Done)) = response {
            return Some(address);
        }
    }
    None
}

/// Runs an operator's command on the other node that has `queue` open. It is sent only once, because a lost response does
/// not tell whether it has run. Returns `None` if the command has changed nothing and has no reply.
pub(crate) async fn administer(
    node: &Arc<Node>,
    queue: String,
    command: AuthorizedCommand,
    principal: String,
) -> Option<Result<QueueReply, Error>> {
    let (address, is_change) = (locate(node, &queue).await?, command.is_change());
    let request = Request::QueueAdminFor { queue, command, principal };
    let response: Option<Result<Result<QueueReply, CallError>, Fault>> =
        node.ask(&address, Lane::Bulk, &request, ADMIN_TIMEOUT).await;
    match response {
        Some(response) => Some(response.ok()?.map(previous::decode_reply).map_err(CallError::into_error)),
        None => is_change.then_some(Err(Error::Timeout {
            what: "the request to the node that has the queue open",
            after: ADMIN_TIMEOUT,
            way_out: "its outcome is unknown, so check the queue with `headwater queues describe` before you repeat it",
        })),
    }
}

/// Asks all nodes to close the queue of the share group `group`. Returns `false` if there is no such share group, or a
/// node keeps the queue open for its in-process workers.
pub(crate) async fn request_handover(node: &Arc<Node>, group: &str) -> bool {
    let mut others = ask_others(node, group, &QueueOperation::HandOver);
    let mut response =
        node.serve_queue(&QueueRequest { group: group.into(), operation: QueueOperation::HandOver }).await;
    let mut is_closing = false;
    while !matches!(response, QueueResponse::HasWorkers) {
        is_closing |= matches!(response, QueueResponse::Done);
        let Some(Ok((_, next))) = others.join_next().await else { return is_closing };
        response = next;
    }
    false
}

fn ask_others(node: &Arc<Node>, group: &str, operation: &QueueOperation) -> JoinSet<(String, QueueResponse)> {
    let others = node.members().into_iter().filter(|(id, _)| !node.is(*id));
    let calls = others.map(|(_, member)| {
        let node = Arc::clone(node);
        let request = Request::Queue(QueueRequest { group: group.into(), operation: operation.clone() });
        async move {
            let response = ask(&node, &member.address, Lane::Control, &request, ATTEMPT_TIMEOUT).await;
            (member.address, response)
        }
    });
    calls.collect()
}

async fn ask(node: &Node, address: &str, lane: Lane, request: &Request, timeout: Duration) -> QueueResponse {
    let request = compat::encode_request(request, &node.proposals().levels);
    let response: Option<Result<QueueResponse, Fault>> = node.ask(address, lane, &request, timeout).await;
    response.and_then(Result::ok).unwrap_or(QueueResponse::NotOpen)
}

impl Node {
    /// Runs an operator's command that another node has authorized for `principal`.
    pub(crate) async fn serve_queue_admin(
        &self,
        queue: &str,
        command: &AuthorizedCommand,
        principal: &str,
    ) -> Result<QueueReply, Error> {
        let members = ShareService::of(self.broker()).host.members(queue);
        let broker = self.broker().for_caller(TaskContext::identity(self, self.broker(), principal));
        self.run_blocking(|| command.run(&broker, queue, &members, false)).await
    }

    /// Runs an operation of a share consumer if its queue is open on this node.
    pub(crate) async fn serve_queue(&self, request: &QueueRequest) -> QueueResponse {
        let service = ShareService::of(self.broker());
        let response = service.host.serve(self.broker(), self, request).await;
        if !service.host.is_empty() {
            service.start_timer();
        }
        response
    }
}

impl TaskContext for Node {
    async fn block_on_work<R: Send>(&self, work: impl FnOnce() -> R + Send) -> R {
        self.run_blocking(work).await
    }

    async fn completes(&self, time: Duration, future: impl Future<Output = ()> + Send) -> bool {
        timeout(time, future).await.is_ok()
    }
}

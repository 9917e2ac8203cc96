//! Routes an operator's request to the node that has its queue open.

use std::sync::Weak;
use std::time::Duration;

use crate::admin::outage;
use crate::admin::queues::local::{self, AuthorizedCommand, Command};
use crate::admin::queues::messages::{QueueReply, QueueRequest};
use crate::broker::Broker;
use crate::broker::partition::replication::Releases;
use crate::common::error::{Error, Result};
use crate::kafka::share::service::ShareService;
use crate::platform::time::Deadline;
use crate::queue::builder::QueueRegistry;
use crate::queue::pause;
use crate::worker_session::transport::RETRY_DELAY;

/// How long a command waits for a queue's next owner. It ends before the timeout of the command-line client.
const OWNER_WAIT: Duration = Duration::from_secs(20);

/// [`AuthorizedCommand::route`] or [`AuthorizedCommand::route_once`].
pub(crate) type Routing = fn(&AuthorizedCommand, &Broker, &str) -> Result<QueueReply>;

impl QueueRequest {
    /// Runs the request with the permissions of `broker`'s caller. Blocks.
    ///
    /// # Errors
    /// [`UnknownGroup`](crate::Error::UnknownGroup) if there is no such queue, [`Denied`](crate::Error::Denied), and any
    /// error from reading or changing the queue. A change fails with [`Timeout`](crate::Error::Timeout) if no node takes
    /// over from an owner that does not respond, or if the owner's reply is lost. The outcome of the latter is unknown.
    #[cfg_attr(not(feature = "cli"), allow(unreachable_pub, dead_code, reason = "only the CLI uses the type"))]
    pub fn run(&self, broker: &Broker) -> Result<QueueReply> {
        self.run_with(broker, AuthorizedCommand::route)
    }

    /// Does [`run`](Self::run) through `route`.
    pub(crate) fn run_with(&self, broker: &Broker, route: Routing) -> Result<QueueReply> {
        let (queue, command) = match self {
            Self::List => return local::list(broker).map(QueueReply::Names),
            Self::Owner(queue) => return local::owner(broker, queue).map(QueueReply::Owner),
            Self::GroupLag(group) => return broker.group(group).progress().map(QueueReply::Progress),
            Self::Queue(queue, command) => (queue, Command::from(*command)),
            Self::Steer(queue, steering) => (queue, Command::Steer(steering.clone())),
        };
        route(&AuthorizedCommand::new(broker, queue, command)?, broker, queue)
    }
}

impl AuthorizedCommand {
    /// Runs the command on the node that has `queue` open, or else on this one. Blocks.
    ///
    /// # Errors
    /// As [`QueueRequest::run`], after the authorization.
    pub(crate) fn route(&self, broker: &Broker, queue: &str) -> Result<QueueReply> {
        let after = OWNER_WAIT.min(broker.registry().context().knowledge.request_timeout());
        let deadline = Deadline::after(after);
        loop {
            match self.route_once(broker, queue) {
                Err(Error::GroupInUse { .. }) if !after.is_zero() && !local::has_members(broker, queue) => {}
                result => return result,
            }
            let way_out = "nothing was changed; try again, and check the nodes with `headwater cluster status`";
            deadline.left().ok_or(Error::Timeout { what: "waiting for the queue's owner", after, way_out })?;
            pause(RETRY_DELAY, &[]);
        }
    }

    /// Does [`route`](Self::route) for a queue's handle, which does its own waiting. It gets [`Error::GroupInUse`] if the owner
    /// does not respond.
    pub(crate) fn route_once(&self, broker: &Broker, queue: &str) -> Result<QueueReply> {
        let (sender, broker, service) = (broker, &broker.detached(), ShareService::of(broker));
        let transport = service.transport.get().and_then(Weak::upgrade);
        let is_elsewhere = !self.is_lag()
            && transport.is_some()
            && !(self.needs_this_release() && broker.role().releases() == Releases::Mixed)
            && broker.extension(QueueRegistry::default).find(queue).is_none()
            && if self.is_view() { local::may_be_open_now(broker, queue) } else { local::may_be_open(broker, queue) };
        let has_quorum = || if self.is_view() { outage::has_quorum(broker) } else { !local::lacks_quorum(broker) };
        let principal = sender.principal().map(ToString::to_string).unwrap_or_default();
        match transport.filter(|_| is_elsewhere && has_quorum()).and_then(|it| it.administer(queue, self, principal)) {
            Some(reply) => reply,
            None => self.run(sender, queue, &service.host.members(queue), is_elsewhere),
        }
    }
}

//! Routes an operator's request to the node that has its queue open.

use std::sync::Weak;

use crate::admin::queues::local::{self, AuthorizedCommand, Command};
use crate::admin::queues::messages::{QueueReply, QueueRequest};
use crate::broker::Broker;
use crate::common::error::Result;
use crate::kafka::share::service::ShareService;
use crate::queue::builder::QueueRegistry;

impl QueueRequest {
    /// Runs the request with the permissions of `broker`'s caller. Blocks.
    ///
    /// # Errors
    /// [`UnknownGroup`](crate::Error::UnknownGroup) if there is no such queue, [`Denied`](crate::Error::Denied), and any
    /// error from reading or changing the queue. A change fails with [`GroupInUse`](crate::Error::GroupInUse) if the
    /// queue is open on a node that does not respond, and with [`Timeout`](crate::Error::Timeout) if that node's reply
    /// is lost. Its outcome is then unknown.
    #[cfg_attr(not(feature = "kafka"), allow(unreachable_pub, reason = "only the Kafka client exports the type"))]
    pub fn run(&self, broker: &Broker) -> Result<QueueReply> {
        let (queue, command) = match self {
            Self::List => return local::list(broker).map(QueueReply::Names),
            Self::GroupLag(group) => return broker.group(group).progress().map(QueueReply::Progress),
            Self::Queue(queue, command) => (queue, Command::from(*command)),
            Self::Steer(queue, steering) => (queue, Command::Steer(steering.clone())),
        };
        AuthorizedCommand::new(broker, queue, command)?.route(broker, queue)
    }
}

impl AuthorizedCommand {
    /// Runs the command on the node that has `queue` open, or else on this one. Blocks.
    ///
    /// # Errors
    /// As [`QueueRequest::run`], after the authorization.
    pub(crate) fn route(&self, broker: &Broker, queue: &str) -> Result<QueueReply> {
        let (sender, broker, service) = (broker, &broker.detached(), ShareService::of(broker));
        let transport = service.transport.get().and_then(Weak::upgrade);
        let is_elsewhere = !self.is_lag()
            && transport.is_some()
            && broker.extension(QueueRegistry::default).find(queue).is_none()
            && local::may_be_open(broker, queue);
        let principal = sender.principal().map(ToString::to_string).unwrap_or_default();
        match transport
            .filter(|_| is_elsewhere && !local::lacks_quorum(broker))
            .and_then(|it| it.administer(queue, self, principal))
        {
            Some(reply) => reply,
            None => self.run(sender, queue, &service.host.members(queue), is_elsewhere),
        }
    }
}

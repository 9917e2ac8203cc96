//! Carries a [worker session](crate::worker_session) to a listener.

use std::sync::Arc;
use std::time::Duration;

use crate::admin::queues::messages::QueueReply;
use crate::broker::topic::context::BrokerContext;
use crate::common::error::{Error, Result};
use crate::platform::time::Deadline;
use crate::queue::job_info::Steering;
use crate::queue::shared::Settings;
use crate::remote::client::Client;
use crate::remote::client::error::ClientError;
use crate::remote::connector::Connector;
use crate::wire::native::queue::{NOT_STEERED, WorkerReply, WorkerRequest};
use crate::wire::native::{NativeRequest, previous};
use crate::wire::protocol::error_code;
use crate::worker_session::link::SessionLink;
use crate::worker_session::transport::{CLOSED, Channel, Failure, Transport};

/// Makes one attempt to open a session, with the numbers of its [`Transport`]. Blocks.
pub(super) fn open(
    connector: &Connector,
    context: &Arc<BrokerContext>,
    (client, handle): (u64, u64),
    queue: &str,
    settings: &Settings,
) -> Result<SessionLink, Failure> {
    let (request_timeout, attempt_timeout) = (connector.request_timeout(), connector.attempt_timeout());
    let for_channels = connector.clone();
    let channel = Box::new(move |timeout| -> Channel {
        let mut connection = Connection { connector: for_channels.clone(), client: None, timeout };
        Box::new(move |request| connection.send(request))
    });
    let transport = Transport { channel, client, handle, request_timeout, attempt_timeout };
    let (for_steering, own, name) = (connector.clone(), Arc::clone(context), queue.to_owned());
    let steer = Box::new(move |steering| own.check_open().and_then(|()| steer(&for_steering, &name, steering)));
    SessionLink::open(transport, steer, context, queue, settings)
}

/// A connection that is opened on demand, and moves to another node after a failure.
struct Connection {
    connector: Connector,
    client: Option<Client>,
    /// How long the client waits for a response.
    timeout: Duration,
}

impl Connection {
    fn send(&mut self, request: &WorkerRequest) -> Result<WorkerReply, Failure> {
        let connector = &self.connector;
        if connector.is_closed() {
            return Err(Failure::Final(CLOSED));
        }
        let client = match &mut self.client {
            Some(client) => client,
            none => none.insert(connector.try_client(self.timeout).map_err(|error| failure(connector, error, false))?),
        };
        let cause = match client.native(None, &NativeRequest::Queue(request.clone())) {
            Ok(Ok(WorkerReply::Unavailable(cause))) => cause,
            Ok(Ok(WorkerReply::Failed(error))) => return Err(Failure::Final(error.into_error())),
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(error)) if error.is_retriable() || error.is_closed() => error.to_string(),
            Ok(Err(error)) => return Err(Failure::Final(error)),
            Err(error) => {
                connector.prefer_others(client.address_of(None));
                self.client = None;
                return Err(failure(connector, error, true));
            }
        };
        connector.prefer_others(client.address_of(None));
        connector.redirect(client);
        Err(Failure::Passing { cause, may_have_arrived: true })
    }
}

fn failure(connector: &Connector, error: ClientError, may_have_arrived: bool) -> Failure {
    if error.may_pass() {
        Failure::Passing { cause: error.to_string(), may_have_arrived }
    } else {
        Failure::Final(connector.error(error))
    }
}

/// Runs `steering` on the broker. Blocks.
fn steer(connector: &Connector, queue: &str, steering: Steering) -> Result<QueueReply> {
    let may_repeat = steering.may_repeat();
    let request = NativeRequest::Steer(queue.into(), steering);
    let mut is_sent = false;
    let what = "steering a job";
    let timeout = connector.request_timeout();
    let deadline = Deadline::after(timeout);
    connector.call(what, |client| {
        if !may_repeat && !is_sent {
            // An idle connection may lead to a node that has died since, and the call could not be sent to another then.
            client.refresh_metadata(Some(&[]))?;
        }
        if std::mem::replace(&mut is_sent, true) && !may_repeat {
            let way_out = "the connection to the broker was lost; the call may have taken effect, so look the job up";
            return Ok(Err(Error::Timeout {
                what,
                after: timeout.saturating_sub(deadline.left().unwrap_or_default()),
                way_out,
            }));
        }
        match client.native(None, &request)? {
            Err(Error::NotCoordinator { what }) => {
                is_sent = what != NOT_STEERED;
                Err(ClientError::refused(error_code::NOT_COORDINATOR, None, what))
            }
            reply => Ok(reply.map(previous::decode_reply)),
        }
    })?
}

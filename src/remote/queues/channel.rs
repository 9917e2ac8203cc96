//! One thread's connection to the broker, and what the links have in common.

use std::time::Duration;

use crate::common::error::{Error, Result};
use crate::remote::client::Client;
use crate::remote::client::error::ClientError;
use crate::remote::connector::Connector;
use crate::wire::native::NativeRequest;
use crate::wire::native::queue::WorkerReply;

/// The pause before a failed request is sent again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The longest time for which a closing link waits for the broker.
pub(super) const CLOSE_WAIT: Duration = Duration::from_secs(5);
pub(super) const CLOSED: Error = Error::Closed { what: "the broker" };
pub(super) const THREAD: &str = "headwater-jobs";

/// The reason why a request has no reply.
pub(super) enum Failure {
    /// A later attempt may succeed.
    Passing {
        cause: String,
        may_have_arrived: bool,
    },
    Final(Error),
}

impl Failure {
    fn of(connector: &Connector, error: ClientError, may_have_arrived: bool) -> Self {
        if error.may_pass() {
            Self::Passing { cause: error.to_string(), may_have_arrived }
        } else {
            Self::Final(connector.error(error))
        }
    }
}

/// A connection that is opened on demand, and moves to another node after a failure.
pub(super) struct Channel {
    client: Option<Client>,
    /// How long the client waits for a response.
    timeout: Duration,
}

impl Channel {
    pub(super) fn new(timeout: Duration) -> Self {
        Self { client: None, timeout }
    }

    /// Sends a request of a worker session once. The reply is never `Unavailable` or `Failed`.
    pub(super) fn send(&mut self, connector: &Connector, request: &NativeRequest) -> Result<WorkerReply, Failure> {
        if connector.is_closed() {
            return Err(Failure::Final(CLOSED));
        }
        let client = match &mut self.client {
            Some(client) => client,
            none => {
                none.insert(connector.try_client(self.timeout).map_err(|error| Failure::of(connector, error, false))?)
            }
        };
        let cause = match client.native(None, request) {
            Ok(Ok(WorkerReply::Unavailable(cause))) => cause,
            Ok(Ok(WorkerReply::Failed(error))) => return Err(Failure::Final(error.into_error())),
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(error)) if error.is_retriable() || error.is_closed() => error.to_string(),
            Ok(Err(error)) => return Err(Failure::Final(error)),
            Err(error) => {
                self.client = None;
                return Err(Failure::of(connector, error, true));
            }
        };
        connector.redirect(client);
        Err(Failure::Passing { cause, may_have_arrived: true })
    }
}

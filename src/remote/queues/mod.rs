//! The queues of a broker in another process.
//!
//! - With Headwater, each handle has a worker `session`.
//! - With another broker, each handle is a member of the `share_group` with the queue's name.

mod session;
mod share_group;

use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::broker::topic::context::BrokerContext;
use crate::common::error::{Error, Result};
use crate::common::types::check_group_name;
use crate::platform::sync::plain::Mutex;
use crate::platform::time::Deadline;
use crate::queue::builder::QueueBuilder;
use crate::queue::elsewhere::{QueueConnector, QueueElsewhere};
use crate::queue::shared::Settings;
use crate::remote::connector::Connector;
use crate::remote::queues::share_group::ShareLink;
use crate::remote::replication::RemoteBroker;
use crate::worker_session::call::QueueLink;
use crate::worker_session::direct::Direct;
use crate::worker_session::follower::{Miss, OwnerSearch};
use crate::worker_session::handle::RemoteQueue;
use crate::worker_session::route::Route;
use crate::worker_session::transport::{Failure, Links};

/// How long the broker has to refuse a new session before calls fail with that error. A node that has just started may
/// not know a topic or an ACL yet, and the sessions of a previous process may not have ended.
const REFUSAL_GRACE: Duration = Duration::from_secs(5);

struct RemoteQueues {
    connector: Connector,
    /// A random number by which the broker knows the sessions that a crash would end together.
    client: u64,
    links: Links,
}

/// Makes `broker` open its queues through `connector`, and returns the service that closes them with the broker.
pub(super) fn install(broker: &Broker, remote: &RemoteBroker, connector: &Connector) -> Arc<dyn BrokerService> {
    let client = broker.registry().context().fs.random();
    let queues = Arc::new(RemoteQueues { connector: connector.clone(), client, links: Links::default() });
    remote.offer::<dyn QueueConnector>(Arc::clone(&queues) as _);
    queues
}

impl QueueConnector for RemoteQueues {
    fn open(self: Arc<Self>, builder: QueueBuilder, settings: Settings) -> Result<Arc<dyn QueueElsewhere>> {
        let name = builder.name.clone();
        check_group_name(&name)?;
        let has_sessions = self.connector.is_headwater();
        let search = ClientSearch {
            handle: builder.broker.registry().context().fs.random(),
            queues: self,
            builder,
            settings: settings.clone(),
            has_sessions,
            refusals: Mutex::default(),
        };
        Route::open(&name, settings, Arc::new(search))
    }
}

/// A client's search for the owner of a queue. Any node forwards to that.
struct ClientSearch {
    queues: Arc<RemoteQueues>,
    builder: QueueBuilder,
    settings: Settings,
    /// A random number that the handle's sessions share.
    handle: u64,
    has_sessions: bool,
    refusals: Mutex<Refusals>,
}

/// What a refusal of the broker means.
#[derive(Clone, Copy, Default)]
enum Refusals {
    /// It is final, because the broker has never accepted the handle.
    #[default]
    Final,
    /// It starts the [`REFUSAL_GRACE`].
    Unexpected,
    FinalFrom(Deadline),
}

impl ClientSearch {
    fn open_link(&self) -> Result<Arc<dyn QueueLink>, Miss> {
        let (RemoteQueues { connector, client, .. }, name) = (&*self.queues, &self.builder.name);
        if !self.has_sessions {
            return Ok(Arc::new(
                ShareLink::open(connector, self.context(), name, &self.settings).map_err(Miss::Refused)?,
            ));
        }
        let opened = session::open(connector, self.context(), (*client, self.handle), name, &self.settings);
        let mut refusals = self.refusals.lock();
        let cause = match (opened, *refusals) {
            (Ok(link), _) => {
                *refusals = Refusals::Unexpected;
                return Ok(Arc::new(link));
            }
            (Err(Failure::Passing { cause, .. }), _) => cause,
            (Err(Failure::Final(error)), Refusals::Unexpected) => {
                *refusals = Refusals::FinalFrom(Deadline::after(REFUSAL_GRACE));
                error.to_string()
            }
            (Err(Failure::Final(error)), Refusals::FinalFrom(time)) if time.left().is_some() => error.to_string(),
            (Err(Failure::Final(error)), _) => return Err(Miss::Refused(error)),
        };
        let way_out = "the broker that has the queue open does not respond, and `Alert::QueueProblem` gives the cause";
        let error = Error::Timeout { what: "opening a remote queue", after: self.request_timeout(), way_out };
        Err(Miss::Unreachable { error, cause })
    }
}

impl OwnerSearch for ClientSearch {
    fn attempt(&self) -> Result<Direct, Miss> {
        self.context().check_open()?;
        let link = self.open_link()?;
        self.queues.links.add(&link);
        // A broker that has begun to close may have missed this link.
        self.context().check_open().inspect_err(|_| link.close())?;
        Ok(Direct::Remote(RemoteQueue::new(&self.builder, &self.settings, link)))
    }

    fn context(&self) -> &Arc<BrokerContext> {
        self.builder.broker.registry().context()
    }

    fn request_timeout(&self) -> Duration {
        self.queues.connector.request_timeout()
    }
}

impl BrokerService for RemoteQueues {
    fn end(&self) {}

    fn settle(&self) {
        self.links.close();
    }

    fn wait_ended(&self) {
        self.settle();
    }
}

//! The queues of a broker in another process.
//!
//! - With Headwater, each handle has a worker `session`.
//! - With another broker, each handle is a member of the `share_group` with the queue's name.

mod session;
mod share_group;

use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::broker::topic::context::BrokerContext;
use crate::common::error::Result;
use crate::queue::remote::call::{QueueConnector, QueueLink};
use crate::queue::shared::Settings;
use crate::remote::connector::Connector;
use crate::remote::queues::share_group::ShareLink;
use crate::remote::replication::RemoteBroker;
use crate::wire::native::queue::client_number;
use crate::worker_session::transport::Links;

struct RemoteQueues {
    connector: Connector,
    /// A random number by which the broker knows the sessions that a crash would end together.
    client: u64,
    links: Links,
}

/// Makes `broker` open its queues through `connector`, and returns the service that closes them with the broker.
pub(super) fn install(broker: &Broker, remote: &RemoteBroker, connector: &Connector) -> Arc<dyn BrokerService> {
    let client = client_number(broker.registry().context().fs.random());
    let queues = Arc::new(RemoteQueues { connector: connector.clone(), client, links: Links::default() });
    remote.offer::<dyn QueueConnector>(Arc::clone(&queues) as _);
    queues
}

impl QueueConnector for RemoteQueues {
    fn open(&self, context: &Arc<BrokerContext>, name: &str, settings: &Settings) -> Result<Arc<dyn QueueLink>> {
        let link: Arc<dyn QueueLink> = if self.connector.is_headwater() {
            Arc::new(session::open(&self.connector, context, self.client, name, settings)?)
        } else {
            Arc::new(ShareLink::open(&self.connector, context, name, settings)?)
        };
        self.links.add(&link);
        // A broker that has begun to close may have missed this link.
        context.check_open().inspect_err(|_| link.close())?;
        Ok(link)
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

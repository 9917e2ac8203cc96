//! The queues of a broker in another process.
//!
//! - With Headwater, each handle has a [worker session](crate::wire::native::queue), in which every method does what it
//!   does locally. `session` is the state that its threads share: one sends `heartbeats`, and the others the calls of
//!   their `lanes`. Each has a `channel` to the broker.
//! - With another broker, each handle is a member of the `share_group` with the queue's name.

mod channel;
mod session;
mod heartbeats;
mod lanes;
mod link;
mod share_group;

use std::sync::{Arc, Weak};

use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::broker::topic::context::BrokerContext;
use crate::common::error::Result;
use crate::platform::sync::plain::Mutex;
use crate::queue::remote::call::{QueueConnector, QueueLink};
use crate::queue::shared::Settings;
use crate::remote::connector::Connector;
use crate::remote::queues::link::SessionLink;
use crate::remote::queues::share_group::ShareLink;
use crate::remote::replication::RemoteBroker;
use crate::wire::native::queue::client_number;

struct RemoteQueues {
    connector: Connector,
    /// A random number by which the broker knows the sessions that a crash would end together.
    client: u64,
    /// No other lock is taken while this one is held.
    links: Mutex<Vec<Weak<dyn QueueLink>>>,
}

/// Makes `broker` open its queues through `connector`, and returns the service that closes them with the broker.
pub(super) fn install(broker: &Broker, remote: &RemoteBroker, connector: &Connector) -> Arc<dyn BrokerService> {
    let client = client_number(broker.registry().context().fs.random());
    let queues = Arc::new(RemoteQueues { connector: connector.clone(), client, links: Mutex::default() });
    remote.offer::<dyn QueueConnector>(Arc::clone(&queues) as _);
    queues
}

impl QueueConnector for RemoteQueues {
    fn open(&self, context: &Arc<BrokerContext>, name: &str, settings: &Settings) -> Result<Arc<dyn QueueLink>> {
        let link: Arc<dyn QueueLink> = if self.connector.is_headwater() {
            Arc::new(SessionLink::open(&self.connector, context, self.client, name, settings)?)
        } else {
            Arc::new(ShareLink::open(&self.connector, context, name, settings)?)
        };
        let mut links = self.links.lock();
        links.retain(|link| link.strong_count() > 0);
        links.push(Arc::downgrade(&link));
        drop(links);
        // A broker that has begun to close may have missed this link.
        context.check_open().inspect_err(|_| link.close())?;
        Ok(link)
    }
}

impl BrokerService for RemoteQueues {
    fn end(&self) {}

    fn settle(&self) {
        let links = std::mem::take(&mut *self.links.lock());
        links.iter().filter_map(Weak::upgrade).for_each(|link| link.close());
    }

    fn wait_ended(&self) {
        self.settle();
    }
}

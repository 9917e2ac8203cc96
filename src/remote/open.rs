//! Opens a remote broker: assembles its parts, and stops them with the last handle.

use std::sync::Arc;

use super::connector::Connector;
use super::queues;
use super::replication::{RemoteBroker, RemoteShutdown};
use super::topics::TopicMirror;
use super::{access, groups, log_ends};
use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::broker::topic::builder::ReplicatedTopics;
use crate::common::error::Result;
use crate::platform::time::Deadline;

/// Returns a broker whose topics are those of the broker that `connector` reaches.
///
/// # Errors
/// The errors of [`Connector::call`].
pub(crate) fn open(connector: Connector) -> Result<Broker> {
    let mut broker = Broker::builder().for_remote().open()?;
    let mirror = TopicMirror::new(&connector, broker.registry());
    // From here on, an error closes the connector, and so ends the threads that have started.
    let mut connection = Connection { connector: connector.clone(), parts: Vec::new() };
    let parts = &mut connection.parts;
    let remote = RemoteBroker::install(&broker, &mirror)?;
    mirror.load()?;
    parts.push(queues::install(&broker, &remote, &connector));
    remote.offer::<dyn ReplicatedTopics>(Arc::clone(&mirror) as _);
    access::install(&remote, &connector);
    parts.push(groups::install(&broker, &remote, &connector, &mirror));
    // The sender comes last, because the other parts may still send while they stop.
    parts.push(Arc::new(RemoteShutdown { remote, context: Arc::clone(broker.registry().context()) }));
    super::spawn("headwater-topics", move || mirror.follow())?;
    let registry = Arc::downgrade(broker.registry());
    super::spawn("headwater-lookup", move || log_ends::follow(&connector, &registry))?;
    broker.attach_connection(connection);
    Ok(broker)
}

/// The service that keeps the parts of a remote broker alive.
struct Connection {
    connector: Connector,
    parts: Vec<Arc<dyn BrokerService>>,
}

impl BrokerService for Connection {
    fn drain(&self, deadline: Deadline) {
        self.parts.iter().for_each(|part| part.drain(deadline));
    }

    fn end(&self) {
        self.parts.iter().for_each(|part| part.end());
    }

    fn settle(&self) {
        self.parts.iter().for_each(|part| part.settle());
    }

    fn wait_ended(&self) {
        self.parts.iter().for_each(|part| part.wait_ended());
        self.connector.close();
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.connector.close();
    }
}

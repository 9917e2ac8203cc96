//! The hooks through which the local broker hands its appends, reads and topic changes to a remote one.

use std::sync::{Arc, Weak};

use super::topics::TopicMirror;
use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::partition::producer_state::ids::{ProducerIdStore, Table};
use crate::broker::partition::producer_state::state::ProducerEntry;
use crate::broker::partition::replication::{
    ControlCommand, PartitionKey, Replica, ReplicaFetcher, ReplicaPoint, Replication,
};
use crate::common::config::Start;
use crate::common::error::{Error, Result};
use crate::common::types::{Offset, Timestamp, TopicName, TopicPartition};
use crate::log::proxy::{FetchResult, PrefetchBuffer, RemoteFetcher};
use crate::platform::time::Clock;

/// A remote broker as the local one sees it.
#[derive(Debug)]
pub(super) struct RemoteBroker {
    mirror: Arc<TopicMirror>,
}

fn unsupported() -> Error {
    Error::Unsupported { what: "this operation is not available over the Kafka protocol".into() }
}

impl RemoteBroker {
    pub(super) fn install(broker: &Broker, mirror: &Arc<TopicMirror>) -> Result<Arc<Self>> {
        let this = Arc::new(Self { mirror: Arc::clone(mirror) });
        broker.cluster_hooks().set_replication(Arc::clone(&this) as _);
        let store: Weak<Self> = Arc::downgrade(&this);
        broker.cluster_hooks().set_producer_ids(store);
        Ok(this)
    }
}

impl Replication for RemoteBroker {
    fn submit(&self, _: u32, _: PartitionKey, _: Option<Offset>, submission: AppendRequest) {
        submission.completion.complete(Err((unsupported(), submission.bytes)));
        submission.completion.done().notify_all();
    }

    fn submit_atomic(&self, _: Option<Offset>, _: Vec<PartitionBatch>, completion: Arc<Completion>) {
        completion.complete(Err((unsupported(), Vec::new())));
        completion.done().notify_all();
    }

    fn change(&self, _: u32, change: ControlCommand) -> Result<bool> {
        match change {
            ControlCommand::Create { name, id, config } => self.mirror.create(&name, id.0, &config)?,
            ControlCommand::Alter { name, id, before, after } => self.mirror.alter(&name, id, &before, &after)?,
            ControlCommand::Delete { name, id } => self.mirror.delete(&name, id)?,
            ControlCommand::Trim { place, before } => self.mirror.delete_records(place, before)?,
            ControlCommand::RaiseEpoch { .. } | ControlCommand::Admit { .. } => return Err(unsupported()),
        }
        Ok(true)
    }

    fn change_all(&self, changes: Vec<(u32, ControlCommand)>) -> Result<()> {
        changes.into_iter().try_for_each(|(shard, change)| Replication::change(self, shard, change).map(drop))
    }

    fn term(&self) -> Option<u64> {
        None
    }

    fn replica(&self, _: &TopicPartition, _: PartitionKey) -> Replica {
        let others = Arc::new(Self { mirror: Arc::clone(&self.mirror) });
        Replica { shard: 0, clock: Clock::system(), point: ReplicaPoint::default(), others, is_remote: true }
    }

    fn is_cluster_client(&self) -> bool {
        true
    }

    fn refresh_topics(&self, only: Option<&TopicName>) -> Result<()> {
        only.map_or_else(|| self.mirror.refresh(), |name| self.mirror.refresh_topic(name))
    }
}

impl RemoteFetcher for RemoteBroker {
    fn read_ahead(&self) -> usize {
        self.mirror.connector.settings().read_ahead
    }

    fn start_prefetch(&self, feed: Arc<PrefetchBuffer>) {
        feed.fail(unsupported());
    }

    fn offset_of(&self, _: Start) -> Result<FetchResult<Offset>> {
        Err(unsupported())
    }

    fn time_of_next(&self, _: Offset) -> Result<FetchResult<Option<Timestamp>>> {
        Err(unsupported())
    }
}

impl ReplicaFetcher for RemoteBroker {
    fn producer_entry(&self, _: &[i64], _: i16) -> Result<Result<ProducerEntry, i16>> {
        Err(unsupported())
    }
}

impl ProducerIdStore for RemoteBroker {
    fn change(&self, _: &mut dyn FnMut(&mut Table) -> Result<()>) -> Result<()> {
        Err(unsupported())
    }
}

impl BrokerService for RemoteBroker {
    fn end(&self) {}

    fn wait_ended(&self) {}
}

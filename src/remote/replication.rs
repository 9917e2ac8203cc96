//! The hooks through which the local broker hands its appends, reads and topic changes to a remote one.

use std::sync::Arc;
use std::time::Duration;

use super::client::Client;
use super::connector::{Connector, Target, ask};
use super::fetcher::Fetcher;
use super::partition::RemotePartition;
use super::sender::Sender;
use super::topics::{Scope, TopicMirror};
use crate::alert::Alert;
use crate::broker::Broker;
use crate::broker::auth::resource::Operation;
use crate::broker::extensions::{BrokerService, Extensions};
use crate::broker::partition::append_request::{AppendRequest, Completion};
use crate::broker::partition::atomic_batch::PartitionBatch;
use crate::broker::partition::offset_lookups::{Lookup, OffsetLookups};
use crate::broker::partition::producer_state::ids::ProducerIdAndEpoch;
use crate::broker::partition::replication::{
    ControlCommand, RemoteHooks, Replica, ReplicaPoint, Replication, Role, RoleProperties,
};
use crate::broker::topic::context::BrokerContext;
use crate::common::config::Acks;
use crate::common::error::{Error, Result};
use crate::common::shard_layout::ShardKey;
use crate::common::types::{Offset, TopicId, TopicIdPartition, TopicName, TopicPartition};
use crate::platform::blocking::Threads;
use crate::platform::time::{Clock, Deadline};
use crate::remote::client::place::Place;
use crate::wire::native::NativeRequest;
use crate::wire::native::producers::ProducerRequest;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::api_versions::ApiVersionsRequest;

/// The default size of a producer's batches. A partition has only five in flight, so they must be large enough to fill
/// the time of a round trip and an fsync.
const BATCH_BYTES: u32 = 512 << 10;
/// How long the drop of the last handle waits for the batches that have not been acknowledged.
const DROP_WAIT: Duration = Duration::from_secs(2);

/// A remote broker as the local one sees it.
#[derive(Debug)]
pub(super) struct RemoteBroker {
    mirror: Arc<TopicMirror>,
    sender: Arc<Sender>,
    fetcher: Arc<Fetcher>,
    services: Extensions,
}

impl RemoteBroker {
    pub(super) fn install(broker: &Broker, mirror: &Arc<TopicMirror>) -> Result<Arc<Self>> {
        let this = Arc::new(Self {
            mirror: Arc::clone(mirror),
            sender: Sender::new(mirror),
            fetcher: Fetcher::new(mirror),
            services: Extensions::default(),
        });
        broker.cluster_hooks().set_role(Role::Remote(Arc::clone(&this) as _));
        Ok(this)
    }

    /// Adds the implementation of the trait `T` to the [services](RemoteHooks::services).
    pub(super) fn offer<T: ?Sized + Send + Sync + 'static>(&self, service: Arc<T>) {
        self.services.get_or_insert(|| service);
    }

    fn connector(&self) -> &Connector {
        &self.mirror.connector
    }

    fn ask_for_name<R: serde::de::DeserializeOwned>(&self, request: ProducerRequest) -> Result<R> {
        self.connector().native("a named producer", Target::Coordinator, &NativeRequest::Producer(request))
    }
}

/// Sends an atomic batch. It has no sequence number, so it is not sent again once the broker may have received it.
fn send_atomic(connector: &Connector, batches: Vec<PartitionBatch>) -> Result<()> {
    let request = NativeRequest::Producer(ProducerRequest::Atomic { batches });
    connector.call("the atomic batch", |client| {
        // This finds a connection that has broken while it was idle, and the coordinator, which knows every topic.
        client.refresh_metadata(Some(&[]))?;
        let coordinator = client.controller();
        client.request(coordinator, &ApiVersionsRequest::default(), 0)?;
        match ask(client, Target::Coordinator, &request) {
            Err(error) if error.may_pass() && error.code() != Some(error_code::NOT_COORDINATOR) => {
                Ok(Err(connector.timed_out("the atomic batch, which may still be stored,", &error)))
            }
            outcome => outcome,
        }
    })?
}

impl Replication for RemoteBroker {
    fn submit(&self, _: ShardKey, place: TopicIdPartition, expected: Option<Offset>, submission: AppendRequest) {
        match expected.map(|_| self.connector().require_headwater("a send at an expected offset")) {
            Some(Err(error)) => {
                submission.completion.complete(Err((error, submission.bytes)));
                submission.completion.done().notify_all();
            }
            _ => self.sender.submit(place, expected, submission),
        }
    }

    fn submit_atomic(&self, expected: Option<Offset>, batches: Vec<PartitionBatch>, completion: Arc<Completion>) {
        debug_assert_eq!(expected, None, "only a coordinator's offset commit has an expected offset");
        let connector = self.connector().clone();
        drop(Threads::ALLOWED.spawn(move || {
            completion.complete(send_atomic(&connector, batches).map(|()| 0..0).map_err(|error| (error, Vec::new())));
            completion.done().notify_all();
        }));
    }

    fn change(&self, _: ShardKey, change: ControlCommand) -> Result<bool> {
        match change {
            ControlCommand::Create { name, id, config } => self.mirror.create(&name, id.0, &config, None)?,
            ControlCommand::Alter { name, id, before, after } => self.mirror.alter(&name, id, &before, &after)?,
            ControlCommand::Delete { name, id } => self.mirror.delete(&name, id)?,
            ControlCommand::Trim { place, before } => self.mirror.delete_records(place, before)?,
            // The broker has fenced the older epochs when it opened the name.
            ControlCommand::RaiseEpoch { .. } => {}
            ControlCommand::Admit { .. } => {
                return Err(Error::Unsupported { what: "a client cannot coordinate transactions".into() });
            }
        }
        Ok(true)
    }

    fn replica(&self, partition: &TopicPartition, (topic_id, _): TopicIdPartition) -> Replica {
        let others = Arc::new(RemotePartition {
            place: Place { topic_id, name: partition.clone() },
            mirror: Arc::clone(&self.mirror),
            fetcher: Arc::clone(&self.fetcher),
            sender: Arc::clone(&self.sender),
        });
        Replica { clock: Clock::system(), point: ReplicaPoint::default(), others, is_remote: true }
    }
}

impl RemoteHooks for RemoteBroker {
    fn properties(&self) -> RoleProperties {
        RoleProperties {
            has_own_defaults: !self.connector().is_headwater(),
            looks_up_in_background: true,
            has_replicas: !self.mirror.is_standalone(),
            has_login: true,
            batch_bytes: Some(BATCH_BYTES),
        }
    }

    fn refresh_topics(&self, only: Option<&TopicName>) -> Result<()> {
        self.mirror.refresh(only.map_or(Scope::All, Scope::One))
    }

    fn follow_all_topics(&self) -> Result<()> {
        self.mirror.follow_all()
    }

    fn check_settings_known(&self, topic: &TopicName) -> Result<()> {
        let describe = |client: &mut Client| client.describe_settings(topic.as_str()).map(drop);
        match self.mirror.request("describing the topic", Operation::DescribeConfigs, topic, describe) {
            // The settings have come from the coordinator. This node lags, but it has checked the permission.
            Err(Error::UnknownTopic { .. }) if self.connector().is_headwater() => Ok(()),
            described => described,
        }
    }

    fn look_up_offsets(&self, lookups: &Arc<OffsetLookups>, wanted: Vec<Lookup>) {
        super::offsets::start(&self.mirror, lookups, wanted);
    }

    fn outage(&self) -> Option<String> {
        self.mirror.outage.lock().clone()
    }

    fn expect_acks(&self, topic: TopicId, acks: Acks) {
        if acks != Acks::Appended {
            self.sender.require_durability(topic);
        }
    }

    fn accepts_atomic_batches(&self, topic: TopicId) -> Result<bool> {
        self.connector().require_headwater("an atomic batch")?;
        Ok(self.mirror.is_standalone() || topic.is_in_first_shard())
    }

    fn open_producer_name(&self, topic: TopicId, name: &str) -> Result<ProducerIdAndEpoch> {
        let (ids, epoch): (Vec<i64>, i16) = self.ask_for_name(ProducerRequest::Open { topic, name: name.into() })?;
        if ids.is_empty() {
            return Err(Error::Rejected { code: -1, what: format!("the broker has given the producer {name} no ID") });
        }
        Ok(ProducerIdAndEpoch { ids, epoch })
    }

    fn check_producer_name(&self, topic: TopicId, name: &str, identity: &ProducerIdAndEpoch) -> Result<()> {
        let ProducerIdAndEpoch { ids, epoch } = identity.clone();
        self.ask_for_name(ProducerRequest::Check { topic, name: name.into(), ids, epoch })
    }

    fn producer_names(&self, topic: TopicId) -> Result<Vec<String>> {
        self.ask_for_name(ProducerRequest::Names { topic })
    }

    fn delete_producer_name(&self, topic: TopicId, name: &str) -> Result<bool> {
        self.ask_for_name(ProducerRequest::DeleteName { topic, name: name.into() })
    }

    fn services(&self) -> Result<&Extensions> {
        Ok(&self.services)
    }
}

/// The service that ends the sends and reads of a [`RemoteBroker`]. It is a type of its own, because the context owns
/// the hooks, and the alerts must outlive the topics.
pub(super) struct RemoteShutdown {
    pub(super) remote: Arc<RemoteBroker>,
    pub(super) context: Arc<BrokerContext>,
}

impl BrokerService for RemoteShutdown {
    fn end(&self) {
        self.remote.sender.begin_close();
    }

    fn settle(&self) {
        self.remote.sender.wait_until_idle(Deadline::after(self.remote.connector().request_timeout()));
    }

    fn wait_ended(&self) {
        self.remote.sender.wait_until_idle(Deadline::after(DROP_WAIT));
        let records = self.remote.sender.close(&self.context.unseen_errors);
        self.remote.fetcher.close();
        if records > 0 {
            self.context.alerts.raise(Alert::SendsAbandoned { records });
        }
    }
}

//! Consumer groups over the Kafka protocol: a session thread for each member, and group administration.

mod session;
mod admin;

use std::sync::{Arc, Weak};

use crate::admin::groups::RemoteGroups;
use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::group::remote::client::{GroupTransport, Mailbox};
use crate::broker::group::remote::mailboxes::Mailboxes;
use crate::broker::group::resume::ResumePoints;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedSet;
use crate::platform::time::Deadline;
use crate::remote::client::group_offsets::CommittedOffset;
use crate::remote::connector::{Connector, Target};
use crate::remote::groups::admin::GroupAdmin;
use crate::remote::groups::session::SessionContext;
use crate::remote::replication::RemoteBroker;
use crate::remote::topics::TopicMirror;
use crate::wire::native::NativeRequest;
use crate::wire::native::groups::GroupRequest;

/// The start of a commit's metadata on a broker other than Headwater. The topic's partition count at the first commit follows. It
/// tells a returning group with `Start::Latest` which partitions were added later, and have to be read from their
/// beginning.
const PARTITIONS_METADATA: &str = "headwater: partitions=";
/// The same for a commit that only stores where a consumer has started.
const START_PARTITIONS_METADATA: &str = "headwater: start offset, partitions=";

/// Returns the partition count in a commit's `metadata`.
fn partition_count_in(metadata: &str) -> Option<u32> {
    metadata.strip_prefix(PARTITIONS_METADATA).or(metadata.strip_prefix(START_PARTITIONS_METADATA))?.parse().ok()
}

/// The transport that connects a remote broker's consumers to their coordinators.
struct KafkaGroups {
    context: Arc<SessionContext>,
    mailboxes: Arc<Mailboxes>,
}

/// Makes the consumers and group handles of `broker` use the Kafka protocol.
pub(super) fn install(
    broker: &Broker,
    remote: &RemoteBroker,
    connector: &Connector,
    mirror: &Arc<TopicMirror>,
) -> Arc<dyn BrokerService> {
    let context = Arc::new(SessionContext::new(connector, mirror, broker.registry()));
    let groups = Arc::new(KafkaGroups { context, mailboxes: Arc::default() });
    let transport: Weak<KafkaGroups> = Arc::downgrade(&groups);
    broker.cluster_hooks().set_group_transport(transport);
    let admin = GroupAdmin {
        connector: connector.clone(),
        mirror: Arc::clone(mirror),
        mailboxes: Arc::clone(&groups.mailboxes),
    };
    remote.offer::<dyn RemoteGroups>(Arc::new(admin));
    groups
}

impl GroupTransport for KafkaGroups {
    fn start_session(&self, mailbox: Arc<Mailbox>) {
        self.mailboxes.add(&mailbox);
        session::spawn(Arc::clone(&self.context), &mailbox);
    }

    /// Always fails, because group handles use [`RemoteGroups`] instead.
    fn ask(&self, _: GroupAdminRequest) -> Result<GroupAdminResponse> {
        Err(Error::NotCoordinator { what: "the groups".into() })
    }

    fn resume_points(&self, group: &str) -> Option<Result<ResumePoints>> {
        const WHAT: &str = "looking up the group's position";
        let (connector, mirror) = (&self.context.connector, &self.context.mirror);
        if connector.is_headwater() {
            let request = NativeRequest::Group(GroupRequest::ResumePoints { group: group.into() });
            return Some(connector.native(WHAT, Target::Coordinator, &request));
        }
        let added = |commit: &CommittedOffset| {
            let (known, topic) = (partition_count_in(&commit.metadata)?, mirror.find(&commit.partition.topic)?);
            (known < topic.config.partitions).then_some((topic.id, known, topic.config.partitions))
        };
        Some(connector.call(WHAT, |client| {
            let commits = client.fetch_offsets(group, None)?;
            let added = SortedSet::from_iter(commits.iter().filter_map(added));
            let places = added.into_iter().flat_map(|(id, from, to)| (from..to).map(move |at| (id, at)));
            Ok(ResumePoints::default().with_added(places))
        }))
    }

    fn wait_for_leaving(&self, group: &str) {
        self.mailboxes.wait_for_leaving_of(group);
    }
}

impl BrokerService for KafkaGroups {
    fn end(&self) {
        self.mailboxes.leave_all();
    }

    fn settle(&self) {
        // A member finishes its current request, and then sends the one with which it leaves.
        let timeout = self.context.connector.request_timeout().saturating_mul(2);
        self.mailboxes.wait_for_leaving_until(Deadline::after(timeout));
    }

    fn wait_ended(&self) {
        self.mailboxes.wait_for_leaving();
    }
}

impl std::fmt::Debug for KafkaGroups {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KafkaGroups").field("mailboxes", &self.mailboxes).finish_non_exhaustive()
    }
}

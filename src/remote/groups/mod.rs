//! Consumer groups over the Kafka protocol: a session thread for each member, and group administration.

mod commit_note;
mod session;
mod admin;

use std::sync::{Arc, Weak};

use crate::admin::groups::RemoteGroups;
use crate::alert::Alert;
use crate::broker::Broker;
use crate::broker::extensions::BrokerService;
use crate::broker::group::remote::admin_messages::{GroupAdminRequest, GroupAdminResponse};
use crate::broker::group::remote::client::{GroupTransport, Mailbox};
use crate::broker::group::remote::mailboxes::Mailboxes;
use crate::broker::group::resume::ResumePoints;
use crate::broker::topic::registry::Registry;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedSet;
use crate::platform::time::Deadline;
use crate::remote::client::{Client, ClientError};
use crate::remote::connector::{Connector, Target};
use crate::remote::groups::admin::GroupAdmin;
use crate::remote::groups::commit_note::{CommitNote, fingerprint};
use crate::remote::groups::session::SessionContext;
use crate::remote::replication::RemoteBroker;
use crate::remote::topics::TopicMirror;
use crate::wire::native::NativeRequest;
use crate::wire::native::groups::GroupRequest;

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

/// Works out from its commits where a group on Kafka starts in the partitions that have none.
fn points_from_notes(
    client: &mut Client,
    registry: &Registry,
    group: &str,
    was_running: bool,
) -> Result<ResumePoints, ClientError> {
    let meta = &registry.context().meta;
    let commits = client.fetch_offsets(group, None)?;
    let notes =
        Vec::from_iter(commits.iter().filter_map(|it| Some((&it.partition.topic, CommitNote::parse(&it.metadata)?))));
    let has_progress = notes.iter().any(|(_, note)| !note.is_start);
    let mut points = ResumePoints::default();
    for (name, note) in &notes {
        let Some(topic) = meta.find(name) else { continue };
        points.note_partition_count(topic.id, note.partitions);
        if let Some(time) = note.time.filter(|_| !has_progress || !note.is_start) {
            points.note_commit_time(topic.id, time);
        }
    }
    let known = SortedSet::from_iter(notes.iter().flat_map(|(_, note)| note.neighbours.iter().copied()));
    let mut replaced = meta.topics();
    replaced.retain(|(name, topic)| {
        let (name, id) = fingerprint(name, topic.id);
        known.range((name, 0)..=(name, u32::MAX)).any(|earlier| earlier.1 != id)
    });
    if was_running {
        replaced.iter().for_each(|(_, topic)| points.note_partition_count(topic.id, 0));
    } else if replaced.iter().any(|(name, _)| commits.iter().all(|it| it.partition.topic != *name)) {
        registry.context().alerts.raise_for_group(Alert::OffsetsDeleted { group: group.into() });
    }
    Ok(points)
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
        let connector = &self.context.connector;
        if connector.is_headwater() {
            let request = NativeRequest::Group(GroupRequest::ResumePoints { group: group.into() });
            return Some(connector.native(WHAT, Target::Coordinator, &request));
        }
        Some(self.context.registry().and_then(|registry| {
            connector.call(WHAT, |client| points_from_notes(client, &registry, group, self.context.was_running(group)))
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

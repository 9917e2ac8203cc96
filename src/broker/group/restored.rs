//! Group members that were loaded after a restart or a change of coordinator, and have not reconnected yet.
//!
//! Loading puts every stored member back into its group, so its partitions are protected before any listener opens. The
//! Kafka listener then adopts the Kafka clients, and a Headwater consumer in a cluster resumes its session with its
//! next heartbeat. Until then a member has a lease, and it is evicted when the lease ends.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::group::active::{ActiveGroup, LocalMember};
use crate::broker::group::member::MemberId;
use crate::broker::group::membership_record::StoredGroup;
use crate::common::sorted::SortedMap;

/// The silence after which a coordinator evicts a Headwater consumer whose process is gone or unreachable. The consumer sends a
/// heartbeat every second.
pub(crate) const MEMBER_SESSION_TIMEOUT: Duration = Duration::from_secs(6);

/// Bit position of the node name's hash in a member session ID. From high to low bits, an ID consists of that hash, 16
/// random bits that identify the process, and a counter.
pub(crate) const NODE_SHIFT: u32 = 40;
/// Bit position of the random process identifier in a member session ID.
pub(crate) const PROCESS_SHIFT: u32 = 24;

/// Returns whether the member session ID `session` was issued by the same node as `current`, but by an earlier process.
pub(crate) fn is_predecessor(session: u64, current: u64) -> bool {
    session >> NODE_SHIFT == current >> NODE_SHIFT && session >> PROCESS_SHIFT != current >> PROCESS_SHIFT
}

/// The members of all groups that were loaded from the membership store and have not reconnected yet. Dropping a
/// member's handle wakes other members, so never drop a handle while holding a lock.
#[derive(Debug, Default)]
pub(crate) struct Restored {
    /// The Kafka clients that have not reconnected yet, by group name.
    pub(crate) clients: SortedMap<String, RestoredClients>,
    /// The Headwater consumers in a cluster that have not reconnected yet, by session ID.
    pub(crate) sessions: SortedMap<u64, Arc<LocalMember>>,
}

/// The Kafka clients of one group that were loaded after a restart or a change of coordinator.
#[derive(Debug)]
pub(crate) struct RestoredClients {
    pub(crate) members: SortedMap<MemberId, Arc<LocalMember>>,
    /// Whether the group's leader client computes assignments that the broker does not interpret. Such a group is
    /// reserved for Kafka clients.
    pub(crate) is_client_led: bool,
    /// The broker uptime by which the client with the longest session timeout must reconnect. The clients are evicted
    /// then.
    pub(crate) expires_at: Duration,
}

impl Restored {
    /// Restores the persisted members of the group `name`. Unless the group is reserved for its Kafka clients,
    /// calls `make_live` to create the in-memory group.
    pub(crate) fn add(
        &mut self,
        now: Duration,
        name: &str,
        stored: StoredGroup,
        make_live: impl FnOnce() -> Arc<ActiveGroup>,
    ) {
        let StoredGroup { ownership, clients } = stored;
        let classic = clients.classic_members.values();
        let sessions: SortedMap<MemberId, Duration> = classic
            .clone()
            .filter_map(|member| Some((member.adapted.as_ref()?.owner, member.session_timeout)))
            .collect();
        let mut longest = classic.map(|member| member.session_timeout).max().unwrap_or_default();
        let has_leader = clients.classic.leader.is_some() && !clients.classic_members.is_empty();
        // F-69: the members of a reserved group have no owner entries.
        let is_client_led = has_leader && sessions.is_empty();
        let mut members = SortedMap::new();
        if !is_client_led {
            let restored = make_live().restore(ownership, has_leader, |id, owner| {
                if owner.session_id.is_some() {
                    // The node evicts the member sooner, unless its process is paused.
                    return Some(owner.member.spec.session_timeout.max(MEMBER_SESSION_TIMEOUT));
                }
                let is_consumer = || clients.consumer_members.values().any(|member| member.owner == id);
                let session = || (owner.member.is_away || is_consumer()).then_some(owner.member.spec.session_timeout);
                // A member without protocol state has left, or never received its join response.
                let lease = sessions.get(&id).copied().or_else(session)?;
                longest = longest.max(lease);
                Some(lease)
            });
            for (seat, member) in restored {
                match seat {
                    Some(seat) => self.sessions.insert(seat, member),
                    None => members.insert(member.id(), member),
                };
            }
        }
        let expires_at = now.saturating_add(longest);
        self.clients.insert(name.into(), RestoredClients { members, is_client_led, expires_at });
    }
}

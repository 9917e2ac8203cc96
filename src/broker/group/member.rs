//! The state of one group member: its subscription, its assignment and its pending revocations.

use std::fmt;
use std::time::Duration;

use crate::common::config::Assignor;
use crate::common::error::{Error, Result};
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{TopicId, TopicIdPartition, check_name};

/// A member's ID within its group. A group's state machine never reuses an ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct MemberId(pub(crate) u64);

impl MemberId {
    /// Parses the text that [`Display`](fmt::Display) produces. Returns `None` for any other text.
    #[cfg_attr(not(test), allow(dead_code, reason = "for protocols that send member IDs as strings"))]
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let digits = text.strip_prefix("member-").filter(|digits| digits.len() == 16)?;
        let id = Self(u64::from_str_radix(digits, 16).ok()?);
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for MemberId {
    /// Formats the member ID as zero-padded hex, so that the strings sort like the numbers. Kafka's assignors sort
    /// members by ID string.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "member-{:016x}", self.0)
    }
}

/// The settings with which a consumer joins a group.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct JoinSpec {
    /// The static member name (`group.instance.id`), which identifies the member across restarts.
    pub(crate) instance: Option<String>,
    pub(crate) topics: SortedSet<TopicId>,
    /// Longest time between polls before the member is evicted (`max.poll.interval.ms`).
    pub(crate) poll_timeout: Duration,
    /// How long a static member's assignment is kept after it leaves (`session.timeout.ms`). Zero for a classic Kafka
    /// client, whose own protocol keeps it in the group for that time.
    pub(crate) session_timeout: Duration,
    /// Longest time to release revoked partitions before the member is evicted (`rebalance.timeout.ms`).
    pub(crate) rebalance_timeout: Duration,
    pub(crate) assignor: Assignor,
    /// Whether the member is a Kafka client rather than a Headwater `Consumer`. A Kafka client's assignor is used only
    /// while all members are Kafka clients, so its choice never prevents a Headwater consumer from joining.
    pub(crate) is_kafka_client: bool,
}

impl JoinSpec {
    /// Returns placeholder settings, without topics or timeouts, for a reader that reserves the whole group (a work
    /// queue).
    #[cfg_attr(not(any(feature = "queues", feature = "pipelines")), allow(dead_code))]
    pub(crate) fn exclusive() -> Self {
        let never = Duration::MAX;
        Self {
            instance: None,
            topics: SortedSet::new(),
            poll_timeout: never,
            session_timeout: never,
            rebalance_timeout: never,
            assignor: Assignor::default(),
            is_kafka_client: false,
        }
    }

    /// Returns whether the member is a Kafka client that uses the classic group protocol.
    pub(crate) fn is_classic_client(&self) -> bool {
        self.is_kafka_client && self.session_timeout.is_zero()
    }

    pub(crate) fn check(&self) -> Result<()> {
        // Kafka's protocols have their own, laxer rules.
        if self.is_kafka_client {
            return Ok(());
        }
        if let Some(name) = &self.instance {
            check_name("static name (group.instance.id)", name)?;
        }
        for (setting, timeout) in [
            ("max.poll.interval.ms", self.poll_timeout),
            ("session.timeout.ms", self.session_timeout),
            ("rebalance.timeout.ms", self.rebalance_timeout),
        ] {
            if timeout < TIMEOUT_MIN {
                let limit = format!("it must be at least {}", TIMEOUT_MIN.as_millis());
                return Err(Error::InvalidConfig { setting, value: timeout.as_millis().to_string(), limit });
            }
        }
        Ok(())
    }
}

/// The shortest allowed poll, session or rebalance timeout. With less, a member would time out before it could act.
const TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// The coordinator's state for one group member.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) spec: JoinSpec,
    pub(crate) presence: Presence,
    /// The latest group generation that the member has advanced to. The member owns only partitions that were assigned
    /// to it in that generation.
    pub(crate) generation: u32,
    /// The partitions that the assignor chose for this member, sorted. The member may not own all of them yet.
    pub(crate) target: Vec<TopicIdPartition>,
    pub(crate) owned: SortedSet<TopicIdPartition>,
    /// Owned partitions that the member must release.
    revoked: SortedMap<TopicIdPartition, Revocation>,
    /// The group's change counter at the member's last poll. If the counter is unchanged, the next poll has nothing to
    /// report.
    pub(crate) seen_version: Option<u64>,
    /// For a member that was restored after a restart or a change of coordinator, the broker uptime at which it is
    /// evicted unless it has reconnected.
    pub(crate) lease_ends: Option<Duration>,
}

/// The part of a group member's state that is persisted. It has no deadlines: a member gets fresh ones when it is
/// restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MemberSnapshot {
    pub(crate) spec: JoinSpec,
    /// Whether this is a static member that has left and whose assignment is being kept.
    pub(crate) is_away: bool,
    pub(crate) generation: u32,
    pub(crate) target: SortedSet<TopicIdPartition>,
    pub(crate) owned: SortedSet<TopicIdPartition>,
    /// Revoked partitions that the member has been told to release but still owns.
    pub(crate) revoking: SortedSet<TopicIdPartition>,
}

/// Whether a member is active, or is a static member that has left.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Presence {
    Here {
        last_poll: Duration,
    },
    /// A static member that has left. Its assignment is kept until the broker's uptime reaches `until`.
    Away {
        until: Duration,
    },
}

#[derive(Clone, Copy, Debug)]
struct Revocation {
    /// The start of the rebalance timeout. For a Kafka client it is the time of the notification, as in Kafka.
    since: Duration,
    /// Whether a poll has reported the revocation to the member. From then on, the revocation cannot be cancelled and
    /// the member must release the partition.
    is_notified: bool,
}

impl Member {
    pub(crate) fn new(now: Duration, spec: JoinSpec, target: Vec<TopicIdPartition>) -> Self {
        Self {
            spec,
            presence: Presence::Here { last_poll: now },
            generation: 0,
            target,
            owned: SortedSet::new(),
            revoked: SortedMap::new(),
            seen_version: None,
            lease_ends: None,
        }
    }

    /// Recreates a member from its stored state. The member is evicted unless it reconnects within `lease`.
    pub(crate) fn restore(now: Duration, snapshot: MemberSnapshot, lease: Duration) -> Self {
        let MemberSnapshot { spec, is_away, generation, target, owned, revoking } = snapshot;
        let notified = Revocation { since: now, is_notified: true };
        let revoked = revoking.intersection(&owned).map(|partition| (*partition, notified)).collect();
        let until = now.saturating_add(lease);
        let presence = if is_away { Presence::Away { until } } else { Presence::Here { last_poll: now } };
        let target = target.into_iter().collect();
        let mut member =
            Self { spec, presence, generation, target, owned, revoked, seen_version: None, lease_ends: Some(until) };
        member.revoke_moved(now);
        member
    }

    /// Returns the part of the member's state that is persisted: its settings, generation and partitions.
    pub(crate) fn snapshot(&self) -> MemberSnapshot {
        MemberSnapshot {
            spec: self.spec.clone(),
            is_away: !self.is_active(),
            generation: self.generation,
            target: self.target.iter().copied().collect(),
            owned: self.owned.clone(),
            revoking: self
                .revoked
                .keys()
                .copied()
                .filter(|partition| self.is_revocation_notified(*partition))
                .collect(),
        }
    }

    pub(crate) fn is_active(&self) -> bool {
        matches!(self.presence, Presence::Here { .. })
    }

    /// Returns whether the member still has partitions to release.
    pub(crate) fn is_revoking(&self) -> bool {
        !self.revoked.is_empty()
    }

    /// Returns whether the member has been notified that `partition` is revoked.
    pub(crate) fn is_revocation_notified(&self, partition: TopicIdPartition) -> bool {
        self.revoked.get(&partition).is_some_and(|revocation| revocation.is_notified)
    }

    /// Returns whether the member owns exactly its target assignment in `generation`. A static member that has left
    /// counts as settled.
    pub(crate) fn is_settled(&self, generation: u32) -> bool {
        let has_its_share = self.owned.len() == self.target.len() && !self.is_revoking();
        !self.is_active() || (has_its_share && self.generation == generation)
    }

    /// Revokes the owned partitions that are not in the target assignment. Cancels the revocation of partitions that
    /// are back in the target, unless the member has already been notified.
    pub(crate) fn revoke_moved(&mut self, now: Duration) {
        for partition in &self.owned {
            if self.target.binary_search(partition).is_err() {
                self.revoked.entry(*partition).or_insert(Revocation { since: now, is_notified: false });
            } else if self.revoked.get(partition).is_some_and(|revocation| !revocation.is_notified) {
                self.revoked.remove(partition);
            }
        }
    }

    /// Revokes every owned partition, as eager assignors require.
    pub(crate) fn revoke_all(&mut self, now: Duration) {
        for partition in &self.owned {
            self.revoked.entry(*partition).or_insert(Revocation { since: now, is_notified: false });
        }
    }

    /// Returns the revoked partitions that the member has not been notified of yet, and marks them as notified.
    pub(crate) fn take_new_revocations(&mut self, now: Duration) -> Vec<TopicIdPartition> {
        let untold = self.revoked.iter_mut().filter(|(_, revocation)| !revocation.is_notified);
        untold
            .map(|(partition, revocation)| {
                revocation.is_notified = true;
                if self.spec.is_kafka_client {
                    revocation.since = now;
                }
                *partition
            })
            .collect()
    }

    /// Releases `partition` if it was revoked. Returns `true` if the partition was released.
    pub(crate) fn release(&mut self, partition: TopicIdPartition) -> bool {
        self.revoked.remove(&partition).is_some() && self.owned.remove(&partition)
    }

    /// Forgets the member's target assignment, its partitions and their revocations.
    #[cfg(feature = "listener")]
    pub(crate) fn clear_partitions(&mut self) {
        (self.target, self.owned, self.revoked) = Default::default();
    }

    /// Starts the poll timeout again, and the rebalance timeout of the revocations that the member has not been told of.
    pub(crate) fn renew(&mut self, now: Duration) {
        self.presence = Presence::Here { last_poll: now };
        self.revoked
            .values_mut()
            .filter(|revocation| !revocation.is_notified)
            .for_each(|revocation| revocation.since = now);
    }

    /// Marks a static member as having left, keeping its target assignment until `until`. Returns the partitions that
    /// it owned.
    pub(crate) fn mark_left(&mut self, until: Duration) -> SortedSet<TopicIdPartition> {
        self.presence = Presence::Away { until };
        self.revoked.clear();
        std::mem::take(&mut self.owned)
    }

    /// Returns the broker uptime at which the member next times out, and which kind of timeout that is.
    pub(crate) fn deadline(&self) -> (Duration, TimeoutKind) {
        let last_poll = match self.presence {
            Presence::Away { until } => return (until, TimeoutKind::Away),
            Presence::Here { last_poll } => last_poll,
        };
        if let Some(lease_ends) = self.lease_ends {
            return (lease_ends, TimeoutKind::Lease);
        }
        let poll_by = last_poll.saturating_add(self.spec.poll_timeout);
        let is_running = |revocation: &&Revocation| revocation.is_notified || !self.spec.is_kafka_client;
        let oldest = self.revoked.values().filter(is_running).map(|revocation| revocation.since).min();
        match oldest.map(|since| since.saturating_add(self.spec.rebalance_timeout)) {
            Some(release_by) if release_by < poll_by => (release_by, TimeoutKind::Release),
            _ => (poll_by, TimeoutKind::Poll),
        }
    }
}

/// The kind of timeout that removes a member from its group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TimeoutKind {
    Poll,
    Release,
    /// A member that was restored after a restart or a change of coordinator did not reconnect in time.
    Lease,
    /// A static member did not return within its session timeout.
    Away,
}

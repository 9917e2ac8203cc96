//! A member of a group: who it is, what it wants, what it has, and what it has yet to give up.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use crate::broker::group::topic_metadata::TopicIdPartition;
use crate::common::config::Assignor;
use crate::common::error::{Error, Result};
use crate::common::types::{TopicId, check_name};

/// A member's identity within its group: given once, never again for as long as the coordinator lives.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct MemberId(pub(crate) u64);

impl MemberId {
    /// Reads back what [`Display`](fmt::Display) wrote; `None` for anything else.
    #[cfg_attr(not(test), allow(dead_code, reason = "for protocols in which ids are texts"))]
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let digits = text.strip_prefix("member-").filter(|digits| digits.len() == 16)?;
        let id = Self(u64::from_str_radix(digits, 16).ok()?);
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for MemberId {
    /// With all its zeros, so that texts have the order of the numbers: assignors go by it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "member-{:016x}", self.0)
    }
}

/// What a consumer says when it joins.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "network", derive(serde::Serialize, serde::Deserialize))]
pub(crate) struct JoinSpec {
    /// Its static name (`group.instance.id`), under which it is known again when it comes back.
    pub(crate) instance: Option<String>,
    pub(crate) topics: BTreeSet<TopicId>,
    /// Evicted, if it has not polled for so long (`max.poll.interval.ms`).
    pub(crate) poll_timeout: Duration,
    /// How long the place of a static member is kept after it left (`session.timeout.ms`).
    pub(crate) session_timeout: Duration,
    /// Evicted, if it has not given up for so long what it has to (`rebalance.timeout.ms`).
    pub(crate) rebalance_timeout: Duration,
    pub(crate) assignor: Assignor,
    /// Is content with the assignor of the others: its own counts only while all are guests. So a client of another
    /// make, which cannot be told what to ask for, never stands in a consumer's way.
    pub(crate) is_guest: bool,
}

impl JoinSpec {
    /// That of a sole reader, of whom nothing is wanted.
    pub(crate) fn alone() -> Self {
        let never = Duration::MAX;
        Self {
            instance: None,
            topics: BTreeSet::new(),
            poll_timeout: never,
            session_timeout: never,
            rebalance_timeout: never,
            assignor: Assignor::default(),
            is_guest: false,
        }
    }

    pub(crate) fn check(&self) -> Result<()> {
        if let Some(name) = &self.instance {
            check_name("static name (group.instance.id)", name)?;
        }
        for (setting, timeout) in [
            ("max.poll.interval.ms", self.poll_timeout),
            ("session.timeout.ms", self.session_timeout),
            ("rebalance.timeout.ms", self.rebalance_timeout),
        ] {
            if timeout < TIMEOUT_MIN {
                let limit = format!("at least {} is allowed", TIMEOUT_MIN.as_millis());
                return Err(Error::InvalidConfig { setting, value: timeout.as_millis().to_string(), limit });
            }
        }
        Ok(())
    }
}

/// The shortest timeout: with less, a member would be late before it could do anything.
const TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// One member, as its coordinator sees it.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) spec: JoinSpec,
    pub(crate) presence: Presence,
    /// The last generation whose share it has made its own: it holds nothing that is not in it.
    pub(crate) generation: u32,
    /// What is to be its share, in order.
    pub(crate) target: Vec<TopicIdPartition>,
    pub(crate) owned: BTreeSet<TopicIdPartition>,
    /// What it owns and has to give up.
    revoked: BTreeMap<TopicIdPartition, Revocation>,
    /// The group's version when it last heard.
    pub(crate) heard: Option<u64>,
    /// The time at which a restored member is evicted unless it has been resumed.
    pub(crate) lease_ends: Option<Duration>,
}

/// The part of a member that is stored. It has no deadlines: a restored member gets fresh ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MemberSnapshot {
    pub(crate) spec: JoinSpec,
    /// Whether it is a static member that has left, and whose assignment is kept.
    pub(crate) is_away: bool,
    pub(crate) generation: u32,
    pub(crate) target: BTreeSet<TopicIdPartition>,
    pub(crate) owned: BTreeSet<TopicIdPartition>,
    /// The owned partitions that it has been told to release.
    pub(crate) revoking: BTreeSet<TopicIdPartition>,
}

/// Whether somebody fills the member's place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Presence {
    Here {
        last_poll: Duration,
    },
    /// A static member that left: its share is kept for it until then.
    Away {
        until: Duration,
    },
}

#[derive(Clone, Copy, Debug)]
struct Revocation {
    since: Duration,
    /// The member knows. From then on there is no way back but through its release.
    is_told: bool,
}

impl Member {
    pub(crate) fn new(now: Duration, spec: JoinSpec, target: Vec<TopicIdPartition>) -> Self {
        Self {
            spec,
            presence: Presence::Here { last_poll: now },
            generation: 0,
            target,
            owned: BTreeSet::new(),
            revoked: BTreeMap::new(),
            heard: None,
            lease_ends: None,
        }
    }

    /// Restores a member, which is evicted unless it is resumed within `lease`.
    pub(crate) fn restore(now: Duration, snapshot: MemberSnapshot, lease: Duration) -> Self {
        let MemberSnapshot { spec, is_away, generation, target, owned, revoking } = snapshot;
        let told = Revocation { since: now, is_told: true };
        let revoked = revoking.intersection(&owned).map(|partition| (*partition, told)).collect();
        let until = now.saturating_add(lease);
        let presence = if is_away { Presence::Away { until } } else { Presence::Here { last_poll: now } };
        let target = target.into_iter().collect();
        let mut member =
            Self { spec, presence, generation, target, owned, revoked, heard: None, lease_ends: Some(until) };
        member.revoke_moved(now);
        member
    }

    /// Returns the state to be stored.
    pub(crate) fn snapshot(&self) -> MemberSnapshot {
        MemberSnapshot {
            spec: self.spec.clone(),
            is_away: !self.is_here(),
            generation: self.generation,
            target: self.target.iter().copied().collect(),
            owned: self.owned.clone(),
            revoking: self.revoked.keys().copied().filter(|partition| self.is_told(*partition)).collect(),
        }
    }

    pub(crate) fn is_here(&self) -> bool {
        matches!(self.presence, Presence::Here { .. })
    }

    /// Whether there is something left to give up.
    pub(crate) fn is_revoking(&self) -> bool {
        !self.revoked.is_empty()
    }

    /// Whether it knows that it has to give that partition up.
    pub(crate) fn is_told(&self, partition: TopicIdPartition) -> bool {
        self.revoked.get(&partition).is_some_and(|revocation| revocation.is_told)
    }

    /// Has what it should have, and knows it. A member that is away has its share kept for it.
    pub(crate) fn is_settled(&self, generation: u32) -> bool {
        let has_its_share = self.owned.len() == self.target.len() && !self.is_revoking();
        !self.is_here() || (has_its_share && self.generation == generation)
    }

    /// Takes back what it owns and the new share leaves out, and nothing else, where it does not know yet.
    pub(crate) fn revoke_moved(&mut self, now: Duration) {
        for partition in &self.owned {
            if self.target.binary_search(partition).is_err() {
                self.revoked.entry(*partition).or_insert(Revocation { since: now, is_told: false });
            } else if self.revoked.get(partition).is_some_and(|revocation| !revocation.is_told) {
                self.revoked.remove(partition);
            }
        }
    }

    /// Takes back all it owns.
    pub(crate) fn revoke_all(&mut self, now: Duration) {
        for partition in &self.owned {
            self.revoked.entry(*partition).or_insert(Revocation { since: now, is_told: false });
        }
    }

    /// What it has to give up and has not heard of; it has then.
    pub(crate) fn tell(&mut self) -> Vec<TopicIdPartition> {
        let untold = self.revoked.iter_mut().filter(|(_, revocation)| !revocation.is_told);
        untold
            .map(|(partition, revocation)| {
                revocation.is_told = true;
                *partition
            })
            .collect()
    }

    /// Gives a partition up, if it has to. Whether it did.
    pub(crate) fn release(&mut self, partition: TopicIdPartition) -> bool {
        self.revoked.remove(&partition).is_some() && self.owned.remove(&partition)
    }

    /// Leaves, with its place and its share kept until then. Returns what it owned.
    pub(crate) fn go_away(&mut self, until: Duration) -> BTreeSet<TopicIdPartition> {
        self.presence = Presence::Away { until };
        self.revoked.clear();
        std::mem::take(&mut self.owned)
    }

    /// When it will be late for something, and with what.
    pub(crate) fn deadline(&self) -> (Duration, Lateness) {
        let last_poll = match self.presence {
            Presence::Away { until } => return (until, Lateness::Away),
            Presence::Here { last_poll } => last_poll,
        };
        if let Some(lease_ends) = self.lease_ends {
            return (lease_ends, Lateness::Lease);
        }
        let poll_by = last_poll.saturating_add(self.spec.poll_timeout);
        let oldest = self.revoked.values().map(|revocation| revocation.since).min();
        match oldest.map(|since| since.saturating_add(self.spec.rebalance_timeout)) {
            Some(release_by) if release_by < poll_by => (release_by, Lateness::Release),
            _ => (poll_by, Lateness::Poll),
        }
    }
}

/// What a member is late with.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lateness {
    Poll,
    Release,
    /// It was restored, and has not been resumed.
    Lease,
    /// It left, and has not come back.
    Away,
}

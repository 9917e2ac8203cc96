//! How a memory topic or queue stands.

use std::time::Duration;

use crate::memory::channel::Channel;

/// What a memory topic or queue has done since it was created, and where it stands. Counted without cost to those who
/// send and receive: the figures are differences of positions, or come from paths that wait anyway.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct Metrics {
    /// Values sent.
    pub sent: u64,
    /// Values between the slowest group and the end; without a group, those that are kept for who begins with the
    /// oldest.
    pub depth: u64,
    /// How long senders have waited for room, all together.
    #[cfg_attr(feature = "json", serde(serialize_with = "crate::platform::counter::seconds"))]
    pub blocked: Duration,
    /// Live producers.
    pub producers: usize,
    /// Live groups, in no order; a consumer alone is a group without a name.
    pub groups: Vec<GroupMetrics>,
}

/// How a group of a memory topic stands.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "json", derive(serde::Serialize))]
#[non_exhaustive]
pub struct GroupMetrics {
    /// Its name; `None` for a consumer alone, and for a queue's group.
    pub name: Option<String>,
    /// Live members.
    pub members: usize,
    /// Values that no member has read, those included that members have taken ahead.
    pub lag: u64,
    /// Values that it missed.
    pub dropped: u64,
    /// Whether it is made to miss values rather than hold a full ring back.
    pub is_lossy: bool,
}

impl<T> Channel<T> {
    pub(super) fn metrics(&self) -> Metrics {
        let groups = self.ring.group_states().into_iter().map(|state| GroupMetrics {
            name: state.name.as_deref().map(str::to_owned),
            members: state.members,
            lag: state.lag,
            dropped: state.dropped,
            is_lossy: state.is_lossy,
        });
        Metrics {
            sent: self.ring.sent(),
            depth: self.ring.depth(),
            blocked: self.ring.blocked(),
            producers: self.ring.writer_count(),
            groups: groups.collect(),
        }
    }
}

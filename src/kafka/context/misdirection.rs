//! Detects a client whose connection leads to another node than it believes.
//!
//! A client that resolves a node's name while DNS is stale may reach the node that now has the old address. Kafka's protocol
//! has no check of the broker ID. The client refreshes its metadata after each refusal, finds the same name, and keeps the
//! connection for good. It resolves the name again only once the connection is closed.

use std::time::Duration;

use crate::common::types::TopicIdPartition;

/// How long a client may keep asking this node for the same thing that another node serves. Fresh metadata takes far less.
const REFUSALS_MAX: Duration = Duration::from_secs(5);
/// The time without a refusal after which the client has evidently found the right node.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// The current series of refusals on one connection.
#[derive(Debug, Default)]
pub(super) struct Refusals(Option<Series>);

#[derive(Debug)]
struct Series {
    /// The partition whose leader was wanted, or `None` for the coordinator.
    wanted: Option<TopicIdPartition>,
    first: Duration,
    last: Duration,
}

impl Refusals {
    /// Records a refusal at the uptime `now`, and returns whether the connection should be closed.
    pub(super) fn record(&mut self, wanted: Option<TopicIdPartition>, now: Duration) -> bool {
        self.0.take_if(|series| now.saturating_sub(series.last) > PAUSE_MAX);
        let series = self.0.get_or_insert(Series { wanted, first: now, last: now });
        if series.wanted == wanted {
            series.last = now;
        }
        series.last.saturating_sub(series.first) >= REFUSALS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::types::TopicId;

    #[test]
    fn only_lasting_refusals_of_the_same_request_close_the_connection() {
        let closed_at = |step: usize, wanted: fn(u64) -> u32| {
            let mut refusals = Refusals::default();
            (0..60).step_by(step).find(|at| refusals.record(Some((TopicId(1), wanted(*at))), Duration::from_secs(*at)))
        };
        assert_eq!(closed_at(1, |_| 0), Some(5));
        assert_eq!(closed_at(1, |at| at as u32 % 2), Some(6));
        assert_eq!(closed_at(4, |_| 0), None);
        assert_eq!(closed_at(1, |at| at as u32), None);
    }
}

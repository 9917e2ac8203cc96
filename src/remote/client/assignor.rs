//! The partition assignors that the client runs when it is the leader of a classic consumer group.

use crate::common::sorted::{SortedMap, SortedSet};

/// The assignors that the client offers, best first. A group uses one that all its members offer.
pub(super) const ASSIGNORS: [&str; 3] = ["range", ROUND_ROBIN, COOPERATIVE];
pub(super) const ROUND_ROBIN: &str = "roundrobin";
const COOPERATIVE: &str = "cooperative-sticky";

/// Partition numbers by topic.
pub(super) type Partitions = SortedMap<String, Vec<i32>>;

/// What a member has told the leader.
#[derive(Default)]
pub(super) struct Subscription {
    pub(super) topics: SortedSet<String>,
    /// The partitions that the member goes on reading during a cooperative rebalance.
    pub(super) owned: Partitions,
}

/// Returns the partitions of each member. `counts` has the partition count of each topic that exists.
///
/// The result for `cooperative-sticky` is balanced but not sticky. It follows the rule of the cooperative protocol: a
/// partition goes to nobody until its present owner has given it up, which starts another rebalance.
pub(super) fn assign(assignor: &str, members: &[Subscription], counts: &SortedMap<String, usize>) -> Vec<Partitions> {
    let mut assigned = vec![Partitions::new(); members.len()];
    let mut next = 0;
    for (topic, &count) in counts {
        let readers: Vec<usize> = (0..members.len()).filter(|index| members[*index].topics.contains(topic)).collect();
        let Some(&first) = readers.first() else { continue };
        let (share, extra) = (count / readers.len(), count % readers.len());
        let by_range = readers.iter().enumerate();
        let by_range =
            by_range.flat_map(|(rank, index)| std::iter::repeat_n(*index, share + usize::from(rank < extra)));
        for (partition, mut index) in (0..).zip(by_range) {
            if assignor == ROUND_ROBIN || assignor == COOPERATIVE {
                index = readers.iter().copied().find(|index| *index >= next).unwrap_or(first);
                next = index + 1;
            }
            let owns = |member: &Subscription| member.owned.get(topic).is_some_and(|owned| owned.contains(&partition));
            if assignor != COOPERATIVE || owns(&members[index]) || !members.iter().any(owns) {
                assigned[index].entry(topic.clone()).or_default().push(partition);
            }
        }
    }
    assigned
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Assigns the topics `t0` and `t1`, with three partitions each, to two members.
    fn assigned(assignor: &str, owned_by_first: &[i32]) -> Vec<Vec<Vec<i32>>> {
        let counts = SortedMap::from([("t0".to_owned(), 3), ("t1".to_owned(), 3)]);
        let member = |owned: &[i32]| Subscription {
            topics: counts.keys().cloned().collect(),
            owned: [("t0".to_owned(), owned.to_vec())].into(),
        };
        let assigned = assign(assignor, &[member(owned_by_first), member(&[])], &counts);
        assigned.into_iter().map(|partitions| partitions.into_values().collect()).collect()
    }

    /// The expected values are the examples in the documentation of Kafka's `RangeAssignor` and `RoundRobinAssignor`.
    #[test]
    fn range_and_round_robin_assign_as_kafka_does() {
        assert_eq!(assigned("range", &[]), [[vec![0, 1], vec![0, 1]], [vec![2], vec![2]]]);
        assert_eq!(assigned("roundrobin", &[]), [[vec![0, 2], vec![1]], [vec![1], vec![0, 2]]]);
    }

    #[test]
    fn cooperative_assignor_withholds_a_partition_from_its_next_owner() {
        assert_eq!(assigned(COOPERATIVE, &[0, 1, 2]), [vec![vec![0, 2], vec![1]], vec![vec![0, 2]]]);
    }
}

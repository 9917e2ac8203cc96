//! Partition assignors: pure functions of the members, their subscriptions and their current partitions.
//!
//! `Range` and `RoundRobin` produce exactly the same assignments as Kafka's assignors of those names. `Sticky` and
//! `CooperativeSticky` give Kafka's guarantees. Partition counts differ by at most one, except where the member with
//! fewer does not subscribe to any topic of the member with more. Partitions move only to reach that balance.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use crate::broker::group::member::MemberId;
use crate::broker::group::topic_metadata::{TopicShape, Topics};
use crate::common::config::Assignor;
use crate::common::sorted::{CompactSort, SortedMap, SortedSet};
use crate::common::types::{TopicId, TopicIdPartition};

/// One member's input to an assignor.
#[derive(Debug)]
pub(crate) struct MemberSubscription<'a> {
    pub(crate) id: MemberId,
    /// The static member name (`group.instance.id`).
    pub(crate) instance: Option<&'a str>,
    /// The subscribed topics. Topics that do not exist are ignored.
    pub(crate) topics: &'a SortedSet<TopicId>,
    /// Partitions that the member owns and would prefer to keep.
    pub(crate) held: Vec<TopicIdPartition>,
    /// Partitions that the previous rebalance assigned to the member, but that the member does not own yet. The sticky
    /// assignor moves these before any owned partition. Across all members, no partition appears twice in `held` and
    /// `pending`.
    pub(crate) pending: Vec<TopicIdPartition>,
}

/// Assigns every partition of every subscribed topic. Returns one sorted assignment per member, in the order of
/// `claims`.
pub(crate) fn assign(
    assignor: Assignor,
    claims: &[MemberSubscription<'_>],
    topics: &Topics,
) -> Vec<Vec<TopicIdPartition>> {
    let table = Table::new(claims, topics);
    let mut shares = match assignor {
        Assignor::Range => range(&table),
        Assignor::RoundRobin => round_robin(&table),
        Assignor::Sticky | Assignor::CooperativeSticky => sticky(&table),
    };
    shares.iter_mut().for_each(|share| share.compact_sort());
    shares
}

/// The subscriptions in indexed form: for each topic, the members that subscribe to it.
struct Table<'a> {
    claims: &'a [MemberSubscription<'a>],
    /// The members, as indexes into the assignor's input. Static members come first, sorted by name, then the others by
    /// ID, as in Kafka.
    order: Vec<usize>,
    /// The subscribed topics, sorted by name.
    rows: Vec<Row>,
}

/// One topic and its subscribers.
struct Row {
    id: TopicId,
    partitions: u32,
    /// The topic's subscribers, as indexes into the assignor's input: static members by name, then the others by ID.
    /// Never empty.
    readers: Vec<usize>,
}

impl<'a> Table<'a> {
    fn new(claims: &'a [MemberSubscription<'a>], topics: &Topics) -> Self {
        let mut order: Vec<usize> = (0..claims.len()).collect();
        order.compact_sort_by_key(|&at| (claims[at].instance.is_none(), claims[at].instance, claims[at].id));
        let mut readers: SortedMap<TopicId, Vec<usize>> = SortedMap::new();
        for &at in &order {
            for topic in claims[at].topics {
                readers.entry(*topic).or_default().push(at);
            }
        }
        let mut shapes: Vec<_> = topics.iter().collect();
        shapes.compact_sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
        let row = |(id, shape): (TopicId, &TopicShape)| {
            Some(Row { id, partitions: shape.partitions, readers: readers.remove(&id)? })
        };
        Self { claims, order, rows: shapes.into_iter().filter_map(row).collect() }
    }

    fn no_shares(&self) -> Vec<Vec<TopicIdPartition>> {
        vec![Vec::new(); self.claims.len()]
    }
}

/// Splits each topic into one contiguous range per subscriber. If the split is uneven, the first subscribers get one
/// extra partition.
fn range(table: &Table<'_>) -> Vec<Vec<TopicIdPartition>> {
    let mut shares = table.no_shares();
    for row in &table.rows {
        let readers = u32::try_from(row.readers.len()).expect("a group has fewer than four billion members");
        let (run, longer) = (row.partitions / readers, row.partitions % readers);
        let mut next = 0;
        for (at, &reader) in (0..).zip(&row.readers) {
            let end = next + run + u32::from(at < longer);
            shares[reader].extend((next..end).map(|partition| (row.id, partition)));
            next = end;
        }
    }
    shares
}

/// Assigns all partitions in order, cycling through the members and skipping those that do not subscribe to the topic.
fn round_robin(table: &Table<'_>) -> Vec<Vec<TopicIdPartition>> {
    let mut shares = table.no_shares();
    let mut circle = table.order.iter().copied().cycle();
    for row in &table.rows {
        let mut reads = vec![false; table.claims.len()];
        row.readers.iter().for_each(|&reader| reads[reader] = true);
        for partition in 0..row.partitions {
            let taker = circle.find(|&at| reads[at]).expect("every topic in the table has a subscriber");
            shares[taker].push((row.id, partition));
        }
    }
    shares
}

/// Computes a sticky assignment in three steps:
///
/// 1. Each member keeps the partitions that it owns, and those that are assigned to it but not owned yet (pending).
/// 2. Each unassigned partition goes to the member with the fewest partitions.
/// 3. Partitions move from the most to the least loaded member while their counts differ by two or more. Pending
///    partitions move first.
///
/// If all members have the same subscription, this moves as few owned partitions as possible.
fn sticky(table: &Table<'_>) -> Vec<Vec<TopicIdPartition>> {
    let mut loads = vec![0; table.claims.len()];
    let mut pools = pools(table, &mut loads);
    // Assign the pools with the fewest subscribers first, so that later pools can correct the imbalance.
    pools.compact_sort_by_key(|pool| pool.readers.len());
    pools.iter_mut().for_each(|pool| pool.assign_free(&mut loads));
    // The loop ends because every move improves the balance. A single pool needs only one round. `any` would
    // short-circuit, but every pool must be balanced in each round.
    while pools.iter_mut().filter_map(|pool| pool.even_out(&mut loads).then_some(())).count() > 0 {}

    let mut shares = table.no_shares();
    for pool in pools {
        for (reader, stack) in pool.readers.into_iter().zip(pool.stacks) {
            shares[reader].extend(stack.partitions);
        }
    }
    shares
}

/// Topics that have the same subscribers, so that their partitions are interchangeable.
struct Pool {
    /// The members that subscribe to these topics, as indexes into the assignor's input. Static members come first,
    /// sorted by name, then the others by ID, as in Kafka.
    readers: Vec<usize>,
    /// The partitions of these topics that each subscriber currently has. Balancing takes a subscriber's last partition
    /// first.
    stacks: Vec<Stack>,
    free: Vec<TopicIdPartition>,
}

/// One member's partitions from a set of topics that have the same subscribers (a `Pool`).
#[derive(Clone, Default)]
struct Stack {
    partitions: Vec<TopicIdPartition>,
    /// The number of leading entries of `partitions` that the member already owns. The rest are assigned but not owned
    /// yet.
    held: usize,
}

/// Groups the topics that have the same subscribers into pools. Each member starts with its owned and pending
/// partitions, which are added to its partition count in `loads`.
fn pools(table: &Table<'_>, loads: &mut [usize]) -> Vec<Pool> {
    let mut pools: Vec<Pool> = Vec::new();
    let mut by_readers: SortedMap<&[usize], usize> = SortedMap::new();
    // For each topic: its pool's index, and which partitions are already placed.
    let mut rows: SortedMap<TopicId, (usize, Vec<bool>)> = SortedMap::new();
    for row in &table.rows {
        let pool = *by_readers.entry(&row.readers).or_insert_with(|| {
            let stacks = vec![Stack::default(); row.readers.len()];
            pools.push(Pool { readers: row.readers.clone(), stacks, free: Vec::new() });
            pools.len() - 1
        });
        rows.insert(row.id, (pool, vec![false; row.partitions as usize]));
    }
    let places: Vec<Vec<Option<usize>>> = pools.iter().map(|pool| pool.places(table.claims.len())).collect();
    for is_held in [true, false] {
        for (reader, claim) in table.claims.iter().enumerate() {
            // Balancing takes from the end, so this order spreads each topic over the members.
            let mut partitions: Vec<_> = if is_held { &claim.held } else { &claim.pending }.iter().collect();
            partitions.compact_sort_by_key(|(_, partition)| *partition);
            for partition in partitions {
                let Some((pool, taken)) = rows.get_mut(&partition.0) else { continue };
                let (Some(place), Some(taken)) = (places[*pool][reader], taken.get_mut(partition.1 as usize)) else {
                    continue; // the member unsubscribed, or the partition no longer exists
                };
                assert!(!std::mem::replace(taken, true), "{partition:?} is claimed twice");
                let stack = &mut pools[*pool].stacks[place];
                stack.partitions.push(*partition);
                stack.held += usize::from(is_held);
                loads[reader] += 1;
            }
        }
    }
    for row in &table.rows {
        let (pool, taken) = &rows[&row.id];
        let free = (0..).zip(taken).filter(|(_, is_taken)| !**is_taken);
        pools[*pool].free.extend(free.map(|(partition, _)| (row.id, partition)));
    }
    pools
}

impl Stack {
    /// Returns whether the member's last partition, which balancing would move first, is one that the member does not
    /// own yet.
    fn has_unowned(&self) -> bool {
        self.partitions.len() > self.held
    }

    fn pop(&mut self) -> Option<TopicIdPartition> {
        let partition = self.partitions.pop();
        self.held = self.held.min(self.partitions.len());
        partition
    }
}

impl Pool {
    /// Maps each member's index to its position among this pool's subscribers, or to `None` if it is not a subscriber.
    /// `claims` is the number of members.
    fn places(&self, claims: usize) -> Vec<Option<usize>> {
        let mut places = vec![None; claims];
        self.readers.iter().enumerate().for_each(|(place, &reader)| places[reader] = Some(place));
        places
    }

    /// Assigns each unassigned partition to the subscriber with the fewest partitions. `loads` holds each member's
    /// partition count.
    fn assign_free(&mut self, loads: &mut [usize]) {
        let mut least: BinaryHeap<_> =
            self.readers.iter().enumerate().map(|(place, &reader)| Reverse((loads[reader], place))).collect();
        for partition in self.free.drain(..) {
            let mut taker = least.peek_mut().expect("every pool has a subscriber");
            let Reverse((load, place)) = *taker;
            self.stacks[place].partitions.push(partition);
            loads[self.readers[place]] = load + 1;
            *taker = Reverse((load + 1, place));
        }
    }

    /// Moves partitions from the subscriber with the most partitions to the one with the fewest, while their counts in
    /// `loads` differ by two or more. Returns whether any moved.
    fn even_out(&mut self, loads: &mut [usize]) -> bool {
        if !self.is_uneven(loads) {
            return false;
        }
        // Heap entries with an outdated load are skipped, because each move pushes fresh ones. Among the most loaded
        // members, one with a partition that it does not own yet gives first.
        let rank = |stack: &Stack, load, place| (load, stack.has_unowned(), place);
        let places = || self.readers.iter().zip(&self.stacks).enumerate();
        let givers = places().filter(|(_, (_, stack))| !stack.partitions.is_empty());
        let mut most: BinaryHeap<_> =
            givers.map(|(place, (&reader, stack))| rank(stack, loads[reader], place)).collect();
        let mut least: BinaryHeap<_> = places().map(|(place, (&reader, _))| Reverse((loads[reader], place))).collect();
        let mut moved = false;
        while let (Some(&(high, _, giver)), Some(&Reverse((low, taker)))) = (most.peek(), least.peek()) {
            if loads[self.readers[giver]] != high || self.stacks[giver].partitions.is_empty() {
                most.pop();
            } else if loads[self.readers[taker]] != low {
                least.pop();
            } else if high < low + 2 {
                break;
            } else {
                let partition = self.stacks[giver].pop().expect("the stack was just checked to be non-empty");
                self.stacks[taker].partitions.push(partition);
                for (place, load) in [(giver, high - 1), (taker, low + 1)] {
                    loads[self.readers[place]] = load;
                    most.push(rank(&self.stacks[place], load, place));
                    least.push(Reverse((load, place)));
                }
                moved = true;
            }
        }
        moved
    }

    fn is_uneven(&self, loads: &[usize]) -> bool {
        let least = self.readers.iter().map(|&reader| loads[reader]).min().unwrap_or(0);
        let mut stacks = self.readers.iter().zip(&self.stacks);
        stacks.any(|(&reader, stack)| !stack.partitions.is_empty() && loads[reader] >= least + 2)
    }
}

#[cfg(test)]
mod tests {
    //! These tests guard against unassigned or doubly assigned partitions, unbalanced assignments, and needless
    //! partition moves, which cost applications their caches.

    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::common::types::TopicName;

    /// Returns topics `t0`, `t1`, … with these partition counts. IDs descend, to check that assignors sort by name.
    fn topics(partitions: &[u32]) -> Topics {
        let shape = |(at, &partitions): (usize, &u32)| {
            let name = TopicName::new(&format!("t{at}")).expect("a good name");
            (topic(at), TopicShape { name, partitions })
        };
        partitions.iter().enumerate().map(shape).collect()
    }

    fn topic(at: usize) -> TopicId {
        TopicId(1_000 - at as u128)
    }

    /// An owned test version of `MemberSubscription`.
    #[derive(Clone, Debug)]
    struct Sketch {
        id: u64,
        instance: Option<&'static str>,
        topics: SortedSet<TopicId>,
        held: Vec<TopicIdPartition>,
        meant: Vec<TopicIdPartition>,
    }

    fn member(id: u64, subscribed: &[usize]) -> Sketch {
        let topics = subscribed.iter().map(|&at| topic(at)).collect();
        Sketch { id, instance: None, topics, held: Vec::new(), meant: Vec::new() }
    }

    fn share_out(assignor: Assignor, members: &[Sketch], topics: &Topics) -> Vec<Vec<TopicIdPartition>> {
        let claims = members.iter().map(|sketch| MemberSubscription {
            id: MemberId(sketch.id),
            instance: sketch.instance,
            topics: &sketch.topics,
            held: sketch.held.clone(),
            pending: sketch.meant.clone(),
        });
        assign(assignor, &claims.collect::<Vec<_>>(), topics)
    }

    /// Formats assignments in the notation of Kafka's documentation: `t0p0 t1p1`.
    fn shown(shares: &[Vec<TopicIdPartition>]) -> Vec<String> {
        let show = |share: &Vec<TopicIdPartition>| {
            let mut names: Vec<_> = share.iter().map(|(topic, p)| format!("t{}p{p}", 1_000 - topic.0)).collect();
            names.sort();
            names.join(" ")
        };
        shares.iter().map(show).collect()
    }

    fn keep(members: &mut [Sketch], shares: Vec<Vec<TopicIdPartition>>) {
        for (member, share) in members.iter_mut().zip(shares) {
            (member.held, member.meant) = (share, Vec::new());
        }
    }

    #[test]
    fn range_matches_kafka_documentation_example() {
        let topics = topics(&[3, 3]);
        let shares = share_out(Assignor::Range, &[member(0, &[0, 1]), member(1, &[0, 1])], &topics);
        assert_eq!(shown(&shares), ["t0p0 t0p1 t1p0 t1p1", "t0p2 t1p2"]);
    }

    #[test]
    fn static_members_keep_assignments_after_rejoining_in_another_order() {
        let topics = topics(&[3, 3]);
        let named = |id, instance| Sketch { instance: Some(instance), ..member(id, &[0, 1]) };
        for assignor in [Assignor::Range, Assignor::RoundRobin] {
            let before = share_out(assignor, &[named(0, "i0"), named(1, "i1")], &topics);
            let after = share_out(assignor, &[named(3, "i0"), named(2, "i1")], &topics);
            assert_eq!(before, after, "{assignor}");
        }
        // Kafka's order: static members first, whatever their ids.
        let shares = share_out(Assignor::Range, &[member(1, &[0]), named(2, "i")], &topics);
        assert_eq!(shown(&shares), ["t0p2", "t0p0 t0p1 t1p0 t1p1 t1p2"]);
    }

    #[test]
    fn round_robin_matches_kafka_documentation_examples() {
        let shares = share_out(Assignor::RoundRobin, &[member(0, &[0, 1]), member(1, &[0, 1])], &topics(&[3, 3]));
        assert_eq!(shown(&shares), ["t0p0 t0p2 t1p1", "t0p1 t1p0 t1p2"]);

        let uneven = [member(0, &[0]), member(1, &[0, 1]), member(2, &[0, 1, 2])];
        let shares = share_out(Assignor::RoundRobin, &uneven, &topics(&[1, 2, 3]));
        assert_eq!(shown(&shares), ["t0p0", "t1p0", "t1p1 t2p0 t2p1 t2p2"]);
    }

    #[test]
    fn sticky_matches_kafka_example_with_equal_subscriptions() {
        let topics = topics(&[2, 2, 2, 2]);
        let mut members = [0, 1, 2].map(|id| member(id, &[0, 1, 2, 3]));
        let shares = share_out(Assignor::Sticky, &members, &topics);
        assert_eq!(shown(&shares), ["t0p0 t1p1 t3p0", "t0p1 t2p0 t3p1", "t1p0 t2p1"]);
        assert_eq!(
            shares,
            share_out(Assignor::RoundRobin, &members, &topics),
            "a first sticky assignment equals round robin"
        );

        keep(&mut members, shares);
        let [first, _, third] = members;
        let shares = share_out(Assignor::CooperativeSticky, &[first, third], &topics);
        assert_eq!(shown(&shares), ["t0p0 t1p1 t2p0 t3p0", "t0p1 t1p0 t2p1 t3p1"]);
    }

    #[test]
    fn sticky_matches_kafka_example_with_different_subscriptions() {
        let topics = topics(&[1, 2, 3]);
        let mut members = [member(0, &[0]), member(1, &[0, 1]), member(2, &[0, 1, 2])];
        let shares = share_out(Assignor::Sticky, &members, &topics);
        assert_eq!(shown(&shares), ["t0p0", "t1p0 t1p1", "t2p0 t2p1 t2p2"]);

        keep(&mut members, shares);
        let shares = share_out(Assignor::Sticky, &members[1..], &topics);
        assert_eq!(shown(&shares), ["t0p0 t1p0 t1p1", "t2p0 t2p1 t2p2"]);
    }

    #[test]
    fn missing_topics_and_empty_subscriptions_get_no_partitions() {
        let topics = topics(&[2]);
        for assignor in ASSIGNORS {
            let mut stale = member(1, &[0, 7]);
            stale.held = vec![(topic(0), 1), (topic(0), 2), (topic(7), 0)]; // two of these no longer exist
            let shares = share_out(assignor, &[member(0, &[]), stale, member(2, &[7])], &topics);
            assert_eq!(shown(&shares), ["", "t0p0 t0p1", ""], "{assignor}");
            assert!(share_out(assignor, &[], &topics).is_empty(), "{assignor}");
        }
    }

    const ASSIGNORS: [Assignor; 4] =
        [Assignor::Range, Assignor::RoundRobin, Assignor::Sticky, Assignor::CooperativeSticky];

    /// Generates members with different subscriptions, some of them static, and the topics' partition counts.
    fn groups() -> impl Strategy<Value = (Vec<Sketch>, Vec<u32>)> {
        let names = [None, None, Some("b"), Some("a"), None, Some("c"), None, None];
        let subscriptions = vec(btree_set(0_usize..6, 0..6), 1..8);
        (subscriptions, vec(0_u32..8, 6)).prop_map(move |(subscriptions, partitions)| {
            let members = subscriptions.into_iter().zip(names).zip(0..).map(|((subscribed, instance), id)| {
                let subscribed: Vec<_> = subscribed.into_iter().collect();
                Sketch { instance, ..member(id, &subscribed) }
            });
            (members.collect(), partitions)
        })
    }

    /// Gives the members random partitions, ignoring their subscriptions. `partitions` has each topic's partition
    /// count, and `chance` supplies the random bytes.
    fn scatter(members: &mut [Sketch], partitions: &[u32], chance: &[u8]) {
        let all = partitions.iter().enumerate().flat_map(|(at, &count)| (0..count).map(move |p| (topic(at), p)));
        for (partition, chance) in all.zip(chance.iter().cycle()) {
            // Many partitions stay unassigned, and some are only pending.
            if let Some(member) = members.get_mut(*chance as usize % 12) {
                if *chance < 180 { &mut member.held } else { &mut member.meant }.push(partition);
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn every_partition_goes_to_one_member_that_subscribes_to_it(
            (mut members, partitions) in groups(),
            chance in vec(any::<u8>(), 1..48),
        ) {
            scatter(&mut members, &partitions, &chance);
            let topics = topics(&partitions);
            let wanted: SortedSet<_> = members.iter().flat_map(|member| &member.topics).collect();
            let expected: Vec<_> = topics
                .iter()
                .filter(|(id, _)| wanted.contains(id))
                .flat_map(|(id, shape)| (0..shape.partitions).map(move |partition| (id, partition)))
                .collect();
            for assignor in ASSIGNORS {
                let shares = share_out(assignor, &members, &topics);
                let mut all: Vec<_> = shares.concat();
                all.sort_unstable();
                prop_assert_eq!(&all, &expected, "{}", assignor);
                for (member, share) in members.iter().zip(&shares) {
                    prop_assert!(share.iter().all(|(topic, _)| member.topics.contains(topic)), "{}", assignor);
                }
            }
        }

        #[test]
        fn range_and_round_robin_match_kafka_oracle((members, partitions) in groups()) {
            let topics = topics(&partitions);
            prop_assert_eq!(share_out(Assignor::Range, &members, &topics), kafka::range(&members, &partitions));
            prop_assert_eq!(
                share_out(Assignor::RoundRobin, &members, &topics),
                kafka::round_robin(&members, &partitions)
            );
        }

        #[test]
        fn sticky_is_balanced_as_far_as_subscriptions_allow(
            (mut members, partitions) in groups(),
            chance in vec(any::<u8>(), 1..48),
        ) {
            scatter(&mut members, &partitions, &chance);
            let topics = topics(&partitions);
            let shares = share_out(Assignor::Sticky, &members, &topics);
            for (rich, poor) in (0..members.len()).flat_map(|a| (0..members.len()).map(move |b| (a, b))) {
                if shares[rich].len() >= shares[poor].len() + 2 {
                    let movable = shares[rich].iter().find(|(topic, _)| members[poor].topics.contains(topic));
                    prop_assert_eq!(movable, None, "{} has {:?}, {} has {:?}", rich, &shares[rich], poor, &shares[poor]);
                }
            }
            keep(&mut members, shares.clone());
            prop_assert_eq!(share_out(Assignor::CooperativeSticky, &members, &topics), shares, "a balanced assignment is stable");
        }

        #[test]
        fn sticky_moves_fewest_partitions_with_equal_subscriptions(
            (mut members, partitions) in groups(),
            chance in vec(any::<u8>(), 1..48),
        ) {
            members.iter_mut().for_each(|sketch| sketch.topics = (0..6).map(topic).collect());
            scatter(&mut members, &partitions, &chance);
            let shares = share_out(Assignor::Sticky, &members, &topics(&partitions));
            let kept: usize = members
                .iter()
                .zip(&shares)
                .map(|(member, share)| share.iter().filter(|partition| member.held.contains(partition)).count())
                .sum();
            prop_assert_eq!(kept, most_that_can_stay(&members, shares.concat().len()));
        }
    }

    /// Returns the largest number of partitions that can keep their owner in a balanced assignment. Every member keeps
    /// up to the even share, and as many members as the division's remainder can keep one more.
    fn most_that_can_stay(members: &[Sketch], partitions: usize) -> usize {
        let (even, longer) = (partitions / members.len(), partitions % members.len());
        let above = members.iter().filter(|member| member.held.len() > even).count();
        members.iter().map(|member| member.held.len().min(even)).sum::<usize>() + above.min(longer)
    }

    /// Test oracle: Kafka's range and round-robin assignors, ported closely from their source.
    mod kafka {
        use super::*;

        /// Returns the members' indexes in the order of Kafka's `MemberInfo.compareTo`.
        fn sorted(members: &[Sketch]) -> Vec<usize> {
            let mut places: Vec<usize> = (0..members.len()).collect();
            places.sort_by(|&a, &b| match (members[a].instance, members[b].instance) {
                (Some(a), Some(b)) => a.cmp(b),
                (Some(_), None) => std::cmp::Ordering::Less,
                (None, Some(_)) => std::cmp::Ordering::Greater,
                (None, None) => MemberId(members[a].id).to_string().cmp(&MemberId(members[b].id).to_string()),
            });
            places
        }

        pub(super) fn range(members: &[Sketch], partitions: &[u32]) -> Vec<Vec<TopicIdPartition>> {
            let mut assignment = vec![Vec::new(); members.len()];
            for (at, &partitions) in partitions.iter().enumerate() {
                let consumers = sorted(members).into_iter().filter(|&place| members[place].topics.contains(&topic(at)));
                let consumers: Vec<usize> = consumers.collect();
                let per_consumer = (partitions as usize).checked_div(consumers.len()).unwrap_or(0);
                let with_extra = (partitions as usize).checked_rem(consumers.len()).unwrap_or(0);
                for (i, &consumer) in consumers.iter().enumerate() {
                    let start = per_consumer * i + i.min(with_extra);
                    let length = per_consumer + usize::from(i < with_extra);
                    assignment[consumer].extend((start..start + length).map(|p| (topic(at), p as u32)));
                }
            }
            assignment.iter_mut().for_each(|share| share.sort_unstable());
            assignment
        }

        pub(super) fn round_robin(members: &[Sketch], partitions: &[u32]) -> Vec<Vec<TopicIdPartition>> {
            let mut assignment = vec![Vec::new(); members.len()];
            let (circle, mut next) = (sorted(members), 0);
            let is_wanted = |at: usize| members.iter().any(|member| member.topics.contains(&topic(at)));
            for (at, &partitions) in partitions.iter().enumerate().filter(|(at, _)| is_wanted(*at)) {
                for partition in 0..partitions {
                    while !members[circle[next % circle.len()]].topics.contains(&topic(at)) {
                        next += 1;
                    }
                    assignment[circle[next % circle.len()]].push((topic(at), partition));
                    next += 1;
                }
            }
            assignment.iter_mut().for_each(|share| share.sort_unstable());
            assignment
        }
    }
}

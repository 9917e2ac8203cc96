//! Who reads what: partitions shared out among the members of a group.
//!
//! Pure functions of the members, what they subscribe to, and what they have. `Range` and `RoundRobin` give exactly
//! what Kafka's assignors of these names give; `Sticky` and `CooperativeSticky` keep what Kafka's promise: the numbers
//! differ by at most one, or whoever has two fewer than another may not read what that one has; and no partition
//! changes hands for anything but that.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use crate::broker::group::member::MemberId;
use crate::broker::group::topic_metadata::{TopicIdPartition, TopicShape, Topics};
use crate::common::config::Assignor;
use crate::common::types::TopicId;

/// A member that wants its share.
#[derive(Debug)]
pub(crate) struct Claim<'a> {
    pub(crate) id: MemberId,
    /// Its static name.
    pub(crate) instance: Option<&'a str>,
    /// What it subscribes to; topics that there are not count for nothing.
    pub(crate) topics: &'a BTreeSet<TopicId>,
    /// What it has, and would keep.
    pub(crate) held: Vec<TopicIdPartition>,
    /// What was meant for it, and it does not have yet. It goes before anything is taken away that somebody has. No
    /// partition is named twice, in all claims together.
    pub(crate) meant: Vec<TopicIdPartition>,
}

/// Shares out every partition of every topic that somebody subscribes to; returns each claim's share, in order.
pub(crate) fn assign(assignor: Assignor, claims: &[Claim<'_>], topics: &Topics) -> Vec<Vec<TopicIdPartition>> {
    let table = Table::new(claims, topics);
    let mut shares = match assignor {
        Assignor::Range => range(&table),
        Assignor::RoundRobin => round_robin(&table),
        Assignor::Sticky | Assignor::CooperativeSticky => sticky(&table),
    };
    shares.iter_mut().for_each(|share| share.sort_unstable());
    shares
}

/// Who may read what, with small numbers for members and topics.
struct Table<'a> {
    claims: &'a [Claim<'a>],
    /// Places in `claims`, in Kafka's order: static members first, by name, then the others by id.
    order: Vec<usize>,
    /// In the order of their names.
    rows: Vec<Row>,
}

/// One topic.
struct Row {
    id: TopicId,
    partitions: u32,
    /// Those who subscribe to it, as places in `claims`, in Kafka's order. There is at least one.
    readers: Vec<usize>,
}

impl<'a> Table<'a> {
    fn new(claims: &'a [Claim<'a>], topics: &Topics) -> Self {
        let mut order: Vec<usize> = (0..claims.len()).collect();
        order.sort_by_key(|&at| (claims[at].instance.is_none(), claims[at].instance, claims[at].id));
        let mut readers: BTreeMap<TopicId, Vec<usize>> = BTreeMap::new();
        for &at in &order {
            for topic in claims[at].topics {
                readers.entry(*topic).or_default().push(at);
            }
        }
        let mut shapes: Vec<_> = topics.iter().collect();
        shapes.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
        let row = |(id, shape): (TopicId, &TopicShape)| {
            Some(Row { id, partitions: shape.partitions, readers: readers.remove(&id)? })
        };
        Self { claims, order, rows: shapes.into_iter().filter_map(row).collect() }
    }

    fn no_shares(&self) -> Vec<Vec<TopicIdPartition>> {
        vec![Vec::new(); self.claims.len()]
    }
}

/// Each topic cut into runs, one a reader; the first readers' are longer by one where it does not come out even.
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

/// All partitions in a row, and all members in a circle, which goes on from where the last partition was taken.
fn round_robin(table: &Table<'_>) -> Vec<Vec<TopicIdPartition>> {
    let mut shares = table.no_shares();
    let mut circle = table.order.iter().copied().cycle();
    for row in &table.rows {
        let mut reads = vec![false; table.claims.len()];
        row.readers.iter().for_each(|&reader| reads[reader] = true);
        for partition in 0..row.partitions {
            let taker = circle.find(|&at| reads[at]).expect("a row has a reader, who comes by in the circle");
            shares[taker].push((row.id, partition));
        }
    }
    shares
}

/// What is held or meant for somebody stays there; the rest goes to who has least; then partitions move from who has
/// most to who has least, as long as that is two fewer, and what is only meant moves first. So nobody loses what it
/// holds without need, where all subscribe to the same.
fn sticky(table: &Table<'_>) -> Vec<Vec<TopicIdPartition>> {
    let mut loads = vec![0; table.claims.len()];
    let mut pools = pools(table, &mut loads);
    // Who has little choice is served first: later pools can even out what these could not.
    pools.sort_by_key(|pool| pool.readers.len());
    pools.iter_mut().for_each(|pool| pool.hand_out(&mut loads));
    // Every move makes the loads more even, so there is a last one. One round does where there is one pool.
    // Not `any`: every pool has its turn in a round.
    while pools.iter_mut().filter_map(|pool| pool.even_out(&mut loads).then_some(())).count() > 0 {}

    let mut shares = table.no_shares();
    for pool in pools {
        for (reader, stack) in pool.readers.into_iter().zip(pool.stacks) {
            shares[reader].extend(stack.partitions);
        }
    }
    shares
}

/// The topics that the same members read: their partitions can be exchanged for one another.
struct Pool {
    /// In Kafka's order.
    readers: Vec<usize>,
    /// What each reader has of this pool, from what stays longest to what goes first.
    stacks: Vec<Stack>,
    free: Vec<TopicIdPartition>,
}

/// What one reader has of a pool.
#[derive(Clone, Default)]
struct Stack {
    partitions: Vec<TopicIdPartition>,
    /// The first so many are held; nobody holds the others.
    held: usize,
}

/// Puts topics with the same readers together, with what is held of them and meant for somebody.
fn pools(table: &Table<'_>, loads: &mut [usize]) -> Vec<Pool> {
    let mut pools: Vec<Pool> = Vec::new();
    let mut by_readers: BTreeMap<&[usize], usize> = BTreeMap::new();
    // Each topic's pool, and which of its partitions are taken.
    let mut rows: BTreeMap<TopicId, (usize, Vec<bool>)> = BTreeMap::new();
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
            for partition in if is_held { &claim.held } else { &claim.meant } {
                let Some((pool, taken)) = rows.get_mut(&partition.0) else { continue };
                let (Some(place), Some(taken)) = (places[*pool][reader], taken.get_mut(partition.1 as usize)) else {
                    continue; // not subscribed to, or not there any more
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
    /// Whether nobody holds what goes first.
    fn has_spare(&self) -> bool {
        self.partitions.len() > self.held
    }

    fn pop(&mut self) -> Option<TopicIdPartition> {
        let partition = self.partitions.pop();
        self.held = self.held.min(self.partitions.len());
        partition
    }
}

impl Pool {
    /// Each claim's place among the readers.
    fn places(&self, claims: usize) -> Vec<Option<usize>> {
        let mut places = vec![None; claims];
        self.readers.iter().enumerate().for_each(|(place, &reader)| places[reader] = Some(place));
        places
    }

    /// Gives what nobody has to whoever has least.
    fn hand_out(&mut self, loads: &mut [usize]) {
        let mut least: BinaryHeap<_> =
            self.readers.iter().enumerate().map(|(place, &reader)| Reverse((loads[reader], place))).collect();
        for partition in self.free.drain(..) {
            let mut taker = least.peek_mut().expect("a pool has readers");
            let Reverse((load, place)) = *taker;
            self.stacks[place].partitions.push(partition);
            loads[self.readers[place]] = load + 1;
            *taker = Reverse((load + 1, place));
        }
    }

    /// Moves partitions from who has most to who has least, as long as that is two fewer. Whether any was moved.
    fn even_out(&mut self, loads: &mut [usize]) -> bool {
        if !self.is_uneven(loads) {
            return false;
        }
        // Entries whose load is no longer so are passed over: a new one was put in for them. Of those who have most,
        // who gives what nobody holds comes first.
        let rank = |stack: &Stack, load, place| (load, stack.has_spare(), place);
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
                let partition = self.stacks[giver].pop().expect("it was seen not to be empty");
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
    //! What fails here in the field: a partition that nobody reads, or two do; members with more than their share; and
    //! caches that are warmed anew at every rebalance because partitions wander about.

    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::common::types::TopicName;

    /// Topics `t0`, `t1`, … with these numbers of partitions. Ids run against the names: the order is that of names.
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

    /// A member that is to be: its id, its static name, the topics it subscribes to, what it holds.
    #[derive(Clone, Debug)]
    struct Sketch {
        id: u64,
        instance: Option<&'static str>,
        topics: BTreeSet<TopicId>,
        held: Vec<TopicIdPartition>,
        meant: Vec<TopicIdPartition>,
    }

    fn member(id: u64, subscribed: &[usize]) -> Sketch {
        let topics = subscribed.iter().map(|&at| topic(at)).collect();
        Sketch { id, instance: None, topics, held: Vec::new(), meant: Vec::new() }
    }

    fn share_out(assignor: Assignor, members: &[Sketch], topics: &Topics) -> Vec<Vec<TopicIdPartition>> {
        let claims = members.iter().map(|sketch| Claim {
            id: MemberId(sketch.id),
            instance: sketch.instance,
            topics: &sketch.topics,
            held: sketch.held.clone(),
            meant: sketch.meant.clone(),
        });
        assign(assignor, &claims.collect::<Vec<_>>(), topics)
    }

    /// As Kafka's documents write shares: `t0p0 t1p1`.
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
    fn range_gives_what_kafkas_documents_say() {
        let topics = topics(&[3, 3]);
        let shares = share_out(Assignor::Range, &[member(0, &[0, 1]), member(1, &[0, 1])], &topics);
        assert_eq!(shown(&shares), ["t0p0 t0p1 t1p0 t1p1", "t0p2 t1p2"]);
    }

    #[test]
    fn members_that_come_back_under_their_static_names_in_another_order_find_their_shares() {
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
    fn round_robin_gives_what_kafkas_documents_say() {
        let shares = share_out(Assignor::RoundRobin, &[member(0, &[0, 1]), member(1, &[0, 1])], &topics(&[3, 3]));
        assert_eq!(shown(&shares), ["t0p0 t0p2 t1p1", "t0p1 t1p0 t1p2"]);

        let uneven = [member(0, &[0]), member(1, &[0, 1]), member(2, &[0, 1, 2])];
        let shares = share_out(Assignor::RoundRobin, &uneven, &topics(&[1, 2, 3]));
        assert_eq!(shown(&shares), ["t0p0", "t1p0", "t1p1 t2p0 t2p1 t2p2"]);
    }

    #[test]
    fn sticky_gives_what_kafkas_documents_say_when_all_subscribe_to_the_same() {
        let topics = topics(&[2, 2, 2, 2]);
        let mut members = [0, 1, 2].map(|id| member(id, &[0, 1, 2, 3]));
        let shares = share_out(Assignor::Sticky, &members, &topics);
        assert_eq!(shown(&shares), ["t0p0 t1p1 t3p0", "t0p1 t2p0 t3p1", "t1p0 t2p1"]);
        assert_eq!(shares, share_out(Assignor::RoundRobin, &members, &topics), "so do they, starting afresh");

        keep(&mut members, shares);
        let [first, _, third] = members;
        let shares = share_out(Assignor::CooperativeSticky, &[first, third], &topics);
        assert_eq!(shown(&shares), ["t0p0 t1p1 t2p0 t3p0", "t0p1 t1p0 t2p1 t3p1"]);
    }

    #[test]
    fn sticky_gives_what_kafkas_documents_say_when_subscriptions_differ() {
        let topics = topics(&[1, 2, 3]);
        let mut members = [member(0, &[0]), member(1, &[0, 1]), member(2, &[0, 1, 2])];
        let shares = share_out(Assignor::Sticky, &members, &topics);
        assert_eq!(shown(&shares), ["t0p0", "t1p0 t1p1", "t2p0 t2p1 t2p2"]);

        keep(&mut members, shares);
        let shares = share_out(Assignor::Sticky, &members[1..], &topics);
        assert_eq!(shown(&shares), ["t0p0 t1p0 t1p1", "t2p0 t2p1 t2p2"]);
    }

    #[test]
    fn what_there_is_not_is_not_shared_out_and_who_wants_nothing_gets_nothing() {
        let topics = topics(&[2]);
        for assignor in ASSIGNORS {
            let mut stale = member(1, &[0, 7]);
            stale.held = vec![(topic(0), 1), (topic(0), 2), (topic(7), 0)]; // partitions that are no more
            let shares = share_out(assignor, &[member(0, &[]), stale, member(2, &[7])], &topics);
            assert_eq!(shown(&shares), ["", "t0p0 t0p1", ""], "{assignor}");
            assert!(share_out(assignor, &[], &topics).is_empty(), "{assignor}");
        }
    }

    const ASSIGNORS: [Assignor; 4] =
        [Assignor::Range, Assignor::RoundRobin, Assignor::Sticky, Assignor::CooperativeSticky];

    /// Members whose subscriptions differ, some static, and topics.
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

    /// Deals out what members hold, by chance and without regard for subscriptions.
    fn scatter(members: &mut [Sketch], partitions: &[u32], chance: &[u8]) {
        let all = partitions.iter().enumerate().flat_map(|(at, &count)| (0..count).map(move |p| (topic(at), p)));
        for (partition, chance) in all.zip(chance.iter().cycle()) {
            // Much is nobody's, and some only meant for somebody.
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
            let wanted: BTreeSet<_> = members.iter().flat_map(|member| &member.topics).collect();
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
        fn range_and_round_robin_do_what_kafkas_code_does((members, partitions) in groups()) {
            let topics = topics(&partitions);
            prop_assert_eq!(share_out(Assignor::Range, &members, &topics), kafka::range(&members, &partitions));
            prop_assert_eq!(
                share_out(Assignor::RoundRobin, &members, &topics),
                kafka::round_robin(&members, &partitions)
            );
        }

        #[test]
        fn sticky_leaves_nobody_with_two_fewer_of_what_it_could_read(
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
            prop_assert_eq!(share_out(Assignor::CooperativeSticky, &members, &topics), shares, "once even, all stays");
        }

        #[test]
        fn sticky_moves_no_partition_without_need_where_all_subscribe_to_the_same(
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

    /// Of the members' shares, `longer` may be one above the rest: who has more than the rest keeps one more then.
    fn most_that_can_stay(members: &[Sketch], partitions: usize) -> usize {
        let (even, longer) = (partitions / members.len(), partitions % members.len());
        let above = members.iter().filter(|member| member.held.len() > even).count();
        members.iter().map(|member| member.held.len().min(even)).sum::<usize>() + above.min(longer)
    }

    /// Kafka's two simple assignors once more, word by word after their code, as an oracle.
    mod kafka {
        use super::*;

        /// The members' places, in the order of `MemberInfo.compareTo`.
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

//! Rebalance time of a consumer group with 100 members and 1,000 partitions, from the join of one more member until
//! every member has received its assignment. Each assignor runs with one topic of 1,000 partitions and with 100 topics
//! of 10.
//!
//! ```text
//! cargo bench --bench group
//! ```
//! # Method
//! - Only the group state machine is measured. Its source files use no I/O, locks or threads, and are compiled into
//!   this program. The result is the CPU cost of a rebalance; a real consumer adds the time between its polls.
//! - `rebalance`: starts from a stable group of 100 members. In the timed section one more member joins. Then the
//!   members take turns releasing their revoked partitions and polling, until the group is stable again. A check
//!   outside the timed section verifies that every partition has exactly one owner.
//! - `join_all`: 100 members join one after another, then poll until the group is stable. Each join recomputes the
//!   whole assignment.
//! - `quiet_poll`: 1,000 polls by a member whose assignment has not changed.
//! - `share_out`: only the assignor, for 101 members of which 100 already have an assignment.
//! - `share_out_uneven`: only the sticky assignor, in its worst case. There are 100 topics of 10 partitions, each
//!   member subscribes to a different half of the topics, and a tenth of the members own all partitions.

#![allow(dead_code, unused_imports, unreachable_pub, reason = "only part of the included source files is used")]

use std::fmt;
use std::time::Duration;

use divan::Bencher;

use crate::broker::group::assignor::{MemberSubscription, assign};
use crate::broker::group::member::{JoinSpec, MemberId};
use crate::broker::group::state_machine::{GroupState, GroupStateMachine};
use crate::broker::group::topic_metadata::{TopicShape, Topics};
use crate::common::config::Assignor;
use crate::common::sorted::SortedSet;
use crate::common::types::{TopicId, TopicIdPartition, TopicName};

// The measured code is private, so its files are compiled into this program. They use no logs, locks or threads.
#[macro_use]
#[path = "../src/common"]
mod common {
    #[macro_use]
    pub(crate) mod seeded_bugs;
    pub(crate) mod config;
    pub(crate) mod error;
    pub(crate) mod sorted;
    pub(crate) mod types;
}
#[path = "../src/broker"]
mod broker {
    pub(crate) mod group {
        pub(crate) mod assignor;
        pub(crate) mod member;
        pub(crate) mod state_machine;
        pub(crate) mod topic_metadata;
    }
}

fn main() {
    divan::main();
}

const MEMBERS: usize = 100;
const PARTITIONS: u32 = 1_000;
const NOW: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
struct Case {
    assignor: Assignor,
    topics: u32,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {} of {}", self.assignor, self.topics, PARTITIONS / self.topics)
    }
}

const CASES: [Case; 8] = {
    use Assignor::{CooperativeSticky, Range, RoundRobin, Sticky};
    let [one, many] = [1, 100];
    [
        Case { assignor: Range, topics: one },
        Case { assignor: Range, topics: many },
        Case { assignor: RoundRobin, topics: one },
        Case { assignor: RoundRobin, topics: many },
        Case { assignor: Sticky, topics: one },
        Case { assignor: Sticky, topics: many },
        Case { assignor: CooperativeSticky, topics: one },
        Case { assignor: CooperativeSticky, topics: many },
    ]
};

impl Case {
    fn shapes(self) -> Topics {
        let shape = |at: u32| {
            let name = TopicName::new(&format!("topic-{at:03}")).expect("a valid name");
            (TopicId(at.into()), TopicShape { name, partitions: PARTITIONS / self.topics })
        };
        (0..self.topics).map(shape).collect()
    }

    fn spec(self) -> JoinSpec {
        JoinSpec {
            instance: None,
            topics: (0..self.topics).map(|at| TopicId(at.into())).collect(),
            poll_timeout: Duration::from_secs(300),
            session_timeout: Duration::from_secs(45),
            rebalance_timeout: Duration::from_secs(300),
            assignor: self.assignor,
            is_kafka_client: false,
        }
    }

    fn stable(self) -> Group {
        let mut group = Group {
            coordinator: GroupStateMachine::new("bench"),
            shapes: self.shapes(),
            members: Vec::new(),
            case: self,
        };
        (0..MEMBERS).for_each(|_| group.join());
        group.settle();
        group
    }
}

struct Group {
    coordinator: GroupStateMachine,
    shapes: Topics,
    case: Case,
    /// Each member, with the partitions that its last poll revoked.
    members: Vec<(MemberId, Vec<TopicIdPartition>)>,
}

impl Group {
    fn join(&mut self) {
        let id = self.coordinator.join(NOW, self.case.spec(), &self.shapes).expect("all members use the same assignor");
        self.members.push((id, Vec::new()));
    }

    /// Polls all members in turn until the group is stable, and returns the number of rounds.
    fn settle(&mut self) -> usize {
        let mut rounds = 0;
        while self.coordinator.state() != GroupState::Stable {
            for (id, revoked) in &mut self.members {
                if !revoked.is_empty() {
                    self.coordinator.release(*id, revoked).expect("a member");
                }
                *revoked = self.coordinator.poll(NOW, *id).expect("a member").revoke;
            }
            rounds += 1;
            assert!(rounds <= 4, "the group is not stable after 4 rounds");
        }
        rounds
    }

    fn owned(&self) -> Vec<Vec<TopicIdPartition>> {
        self.coordinator.describe().members.into_iter().map(|member| member.owned).collect()
    }
}

/// Checks the assignment outside the timed section: divan drops a sample's return value after it stops the clock.
impl Drop for Group {
    fn drop(&mut self) {
        let all: Vec<_> = self.owned().concat();
        let distinct: SortedSet<_> = all.iter().collect();
        assert_eq!((all.len(), distinct.len()), (PARTITIONS as usize, PARTITIONS as usize), "one owner per partition");
    }
}

#[divan::bench(args = CASES, sample_count = 20, sample_size = 1)]
fn rebalance(bencher: Bencher, case: Case) {
    bencher.with_inputs(|| case.stable()).bench_local_values(|mut group| {
        group.join();
        group.settle();
        group
    });
}

#[divan::bench(args = CASES, sample_count = 10, sample_size = 1)]
fn join_all(bencher: Bencher, case: Case) {
    bencher.bench_local(|| case.stable());
}

#[divan::bench(sample_count = 20, sample_size = 1)]
fn quiet_poll(bencher: Bencher) {
    let mut group = CASES[6].stable();
    let (id, _) = group.members[MEMBERS / 2];
    bencher.bench_local(|| {
        for _ in 0..1_000 {
            divan::black_box(group.coordinator.poll(NOW, id).expect("a member"));
        }
    });
}

#[divan::bench(args = CASES, sample_count = 50, sample_size = 1)]
fn share_out(bencher: Bencher, case: Case) {
    let held = case.stable().owned();
    let shapes = case.shapes();
    let topics = case.spec().topics;
    let claims = (0..=MEMBERS).zip(held.into_iter().chain([Vec::new()]));
    let claim = |(id, held)| MemberSubscription {
        id: MemberId(id as u64),
        instance: None,
        topics: &topics,
        held,
        pending: Vec::new(),
    };
    let claims: Vec<_> = claims.map(claim).collect();
    bencher.bench_local(|| assign(case.assignor, &claims, &shapes));
}

#[divan::bench(sample_count = 50, sample_size = 1)]
fn share_out_uneven(bencher: Bencher) {
    let case = Case { assignor: Assignor::Sticky, topics: 100 };
    let shapes = case.shapes();
    // Knuth's multiplicative hash selects a pseudo-random half of the topics, the same in every run.
    let is_chosen = |member: u32, topic: u32| (member * 1_000 + topic).wrapping_mul(2_654_435_761) >> 31 == 1;
    let mut subscriptions: Vec<SortedSet<TopicId>> = (0..MEMBERS as u32)
        .map(|member| (0..case.topics).filter(|topic| is_chosen(member, *topic)).map(|at| TopicId(at.into())).collect())
        .collect();
    let mut held = vec![Vec::new(); MEMBERS];
    for (id, shape) in shapes.iter() {
        let rich = (0..MEMBERS / 10).find(|&member| subscriptions[member].contains(&id)).unwrap_or(0);
        subscriptions[rich].insert(id);
        held[rich].extend((0..shape.partitions).map(|partition| (id, partition)));
    }
    let claims = held.into_iter().zip(&subscriptions).zip(1..);
    let claim = |((held, topics), id)| MemberSubscription {
        id: MemberId(id),
        instance: None,
        topics,
        held,
        pending: Vec::new(),
    };
    let claims: Vec<_> = claims.map(claim).collect();
    let shares = assign(case.assignor, &claims, &shapes);
    assert!(shares.iter().all(|share| (9..=11).contains(&share.len())), "the assignment should be nearly even");
    bencher.bench_local(|| assign(case.assignor, &claims, &shapes));
}

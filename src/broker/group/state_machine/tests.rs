//! Tests of the state machine's individual rules. The model tests in `group/tests.rs` check random combinations.

use super::*;
use crate::broker::group::topic_metadata::TopicShape;
use crate::common::types::TopicName;

const ORDERS: TopicId = TopicId(1);
const BILLS: TopicId = TopicId(2);

/// Test fixture: a group, the current time, and a topic `orders` with four partitions.
struct Scene {
    group: GroupStateMachine,
    now: Duration,
    topics: Topics,
    assignor: Assignor,
}

impl Scene {
    fn new(assignor: Assignor) -> Self {
        let topics = topics(&[(ORDERS, "orders", 4)]);
        Self { group: GroupStateMachine::new("billing"), now: Duration::from_secs(1), topics, assignor }
    }

    fn spec(&self, instance: Option<&str>) -> JoinSpec {
        JoinSpec {
            instance: instance.map(String::from),
            topics: SortedSet::from([ORDERS, BILLS]),
            poll_timeout: Duration::from_secs(10),
            session_timeout: Duration::from_secs(5),
            rebalance_timeout: Duration::from_secs(3),
            assignor: self.assignor,
            is_kafka_client: false,
        }
    }

    fn join(&mut self) -> MemberId {
        self.group.join(self.now, self.spec(None), &self.topics).expect("the assignors match")
    }

    fn join_as(&mut self, instance: &str) -> MemberId {
        self.group.join(self.now, self.spec(Some(instance)), &self.topics).expect("the assignors match")
    }

    /// Polls as member `id`, and returns the numbers of its newly assigned and newly revoked partitions.
    fn poll(&mut self, id: MemberId) -> (Vec<u32>, Vec<u32>) {
        let Heartbeat { assigned, revoke, .. } = self.group.poll(self.now, id).expect("a live member");
        (numbers(&assigned), numbers(&revoke))
    }

    fn release(&mut self, id: MemberId, partitions: &[u32]) {
        let partitions: Vec<_> = partitions.iter().map(|partition| (ORDERS, *partition)).collect();
        self.group.release(id, &partitions).expect("a live member");
    }

    /// Polls every member and releases its revoked partitions, until the group is stable.
    fn settle(&mut self, members: &[MemberId]) {
        for id in members.repeat(3) {
            let revoked = self.group.poll(self.now, id).expect("a live member").revoke;
            self.group.release(id, &revoked).expect("a live member");
        }
        assert_eq!(self.group.state(), GroupState::Stable, "{:?}", self.group);
    }

    fn pass(&mut self, seconds: u64) -> Vec<Evicted> {
        self.now += Duration::from_secs(seconds);
        self.group.tick(self.now)
    }

    fn owned(&self, id: MemberId) -> Vec<u32> {
        let members = self.group.describe().members;
        members.iter().find(|member| member.id == id).map(|member| numbers(&member.owned)).unwrap_or_default()
    }
}

fn topics(shapes: &[(TopicId, &str, u32)]) -> Topics {
    let name = |name| TopicName::new(name).expect("a good name");
    shapes.iter().map(|&(id, text, partitions)| (id, TopicShape { name: name(text), partitions })).collect()
}

fn numbers(partitions: &[TopicIdPartition]) -> Vec<u32> {
    partitions.iter().map(|(_, partition)| *partition).collect()
}

const NOTHING: (Vec<u32>, Vec<u32>) = (Vec::new(), Vec::new());

#[test]
fn single_member_gets_all_partitions_at_first_poll() {
    let mut scene = Scene::new(Assignor::default());
    assert_eq!((scene.group.state(), scene.group.next_deadline()), (GroupState::Empty, None));
    let lone = scene.join();
    assert_eq!(scene.group.state(), GroupState::Rebalancing, "the member has not polled yet");
    assert_eq!(scene.poll(lone), (vec![0, 1, 2, 3], vec![]));
    assert_eq!((scene.poll(lone), scene.group.state()), (NOTHING, GroupState::Stable));
    assert_eq!(scene.group.owner_of((ORDERS, 2)), Some((lone, 1)));
    assert_eq!(scene.group.owner_of((ORDERS, 4)), None);
}

#[test]
fn cooperative_join_moves_only_released_partitions() {
    let mut scene = Scene::new(Assignor::CooperativeSticky);
    let first = scene.join();
    scene.poll(first);
    let second = scene.join();
    assert_eq!(scene.poll(second), NOTHING, "all of it is still the first one's");
    assert_eq!(scene.poll(first), (vec![], vec![2, 3]));
    assert_eq!((scene.poll(first), scene.poll(second)), (NOTHING, NOTHING), "nothing was released");
    scene.group.may_commit(first, (ORDERS, 3)).expect("it is still its own");

    scene.release(first, &[3]);
    assert_eq!(scene.poll(second), (vec![3], vec![]));
    let rejection = scene.group.may_commit(first, (ORDERS, 3)).expect_err("it has given that up");
    assert!(
        matches!(&rejection, Error::Revoked { partition, .. } if partition.to_string() == "orders-3"),
        "{rejection}"
    );
    assert_eq!(scene.group.state(), GroupState::Rebalancing);
    scene.release(first, &[0, 1, 2]); // of which only 2 was revoked
    assert_eq!((scene.poll(second), scene.poll(first)), ((vec![2], vec![]), NOTHING));
    assert_eq!((scene.owned(first), scene.group.state()), (vec![0, 1], GroupState::Stable));
}

#[test]
fn eager_assignor_grants_nothing_until_all_members_release() {
    for assignor in [Assignor::Range, Assignor::RoundRobin, Assignor::Sticky] {
        let mut scene = Scene::new(assignor);
        let (first, second) = (scene.join(), scene.join());
        scene.settle(&[first, second]);
        let [had, others] = [first, second].map(|id| scene.owned(id));

        let third = scene.join();
        assert_eq!(scene.poll(first), (vec![], had.clone()), "{assignor}");
        scene.release(first, &had);
        // The second member has not polled yet.
        assert_eq!((scene.poll(first), scene.poll(third)), (NOTHING, NOTHING), "{assignor}");
        assert_eq!(scene.poll(second), (vec![], others.clone()), "{assignor}");
        scene.release(second, &others[1..]);
        assert_eq!((scene.poll(first), scene.poll(third)), (NOTHING, NOTHING), "{assignor}");
        scene.release(second, &others);
        let granted = [first, second, third].map(|id| scene.poll(id).0);
        assert_eq!(granted.concat().len(), 4, "{assignor}");
        assert!(granted.iter().all(|some| !some.is_empty()), "{assignor}: {granted:?}");
    }
}

#[test]
fn member_that_stops_polling_is_evicted_and_rejected() {
    let mut scene = Scene::new(Assignor::default());
    let (first, second) = (scene.join(), scene.join());
    scene.settle(&[first, second]);
    scene.pass(6);
    scene.poll(first);
    assert_eq!(scene.group.next_deadline(), Some(Duration::from_secs(11)), "the second one's");
    scene.now = Duration::from_secs(11);
    assert_eq!(scene.group.tick(scene.now - Duration::from_nanos(1)), []);
    assert_eq!(scene.group.tick(scene.now), [Evicted { member: second, reason: STALLED }]);
    assert_eq!(scene.poll(first).0.len(), 2, "it gets the other half at once");
    for rejection in [
        scene.group.poll(scene.now, second).expect_err("evicted"),
        scene.group.release(second, &[(ORDERS, 0)]).expect_err("evicted"),
        scene.group.may_commit(second, (ORDERS, 1)).expect_err("evicted"),
        scene.group.subscribe(scene.now, second, SortedSet::new()).expect_err("evicted"),
    ] {
        assert!(
            matches!(&rejection, Error::Evicted { group, reason: STALLED, .. } if group == "billing"),
            "{rejection}"
        );
    }
    scene.group.leave(scene.now, second);
    assert_eq!(scene.owned(first), [0, 1, 2, 3], "an evicted member's leave has no effect");
    let anew = scene.join();
    assert!(anew > second, "an id is never given twice");
}

#[test]
fn late_poll_before_tick_avoids_eviction() {
    let mut scene = Scene::new(Assignor::default());
    let lone = scene.join();
    scene.poll(lone);
    scene.now += Duration::from_secs(100);
    scene.poll(lone);
    assert_eq!((scene.group.tick(scene.now), scene.owned(lone).len()), (vec![], 4));
}

#[test]
fn polling_member_is_evicted_after_rebalance_timeout() {
    for assignor in [Assignor::Range, Assignor::CooperativeSticky] {
        let mut scene = Scene::new(assignor);
        let first = scene.join();
        scene.poll(first);
        let second = scene.join();
        for _ in 0..2 {
            assert_eq!(scene.pass(1), []);
            scene.poll(first);
            assert_eq!(scene.poll(second), NOTHING, "{assignor}");
        }
        assert_eq!(scene.pass(1), [Evicted { member: first, reason: HELD_ON }]);
        assert_eq!(scene.poll(second), (vec![0, 1, 2, 3], vec![]), "{assignor}");
    }
}

#[test]
fn rebalance_timeout_restarts_with_each_revocation() {
    let mut scene = Scene::new(Assignor::CooperativeSticky);
    let first = scene.join();
    scene.poll(first);
    for _ in 0..3 {
        let newcomer = scene.join();
        let (_, revoked) = scene.poll(first);
        assert_eq!(scene.pass(2), []);
        scene.release(first, &revoked);
        scene.settle(&[first, newcomer]);
        scene.group.leave(scene.now, newcomer);
        scene.poll(first);
    }
    assert_eq!(scene.owned(first), [0, 1, 2, 3]);
}

#[test]
fn leaving_dynamic_member_frees_partitions_at_once() {
    let mut scene = Scene::new(Assignor::default());
    let (first, second) = (scene.join(), scene.join());
    scene.settle(&[first, second]);
    scene.group.leave(scene.now, first);
    assert_eq!(scene.poll(second).0.len(), 2);
    let rejection = scene.group.poll(scene.now, first).expect_err("it has left");
    assert!(matches!(rejection, Error::Evicted { reason: LEFT, .. }), "{rejection}");
    scene.group.leave(scene.now, second);
    assert_eq!((scene.group.state(), scene.group.members()), (GroupState::Empty, 0));
}

#[test]
fn static_member_regains_assignment_within_session_timeout() {
    for assignor in [Assignor::CooperativeSticky, Assignor::Range] {
        let mut scene = Scene::new(assignor);
        let (first, second) = (scene.join_as("a"), scene.join_as("b"));
        scene.settle(&[first, second]);
        let had = scene.owned(first);
        scene.group.leave(scene.now, first);
        assert_eq!((scene.owned(first), scene.poll(second)), (vec![], NOTHING), "{assignor}");
        assert_eq!((scene.group.members(), scene.group.state()), (1, GroupState::Stable));
        let rejection = scene.group.may_commit(first, (ORDERS, had[0])).expect_err("it has left");
        assert!(matches!(rejection, Error::Evicted { reason: LEFT, .. }), "{rejection}");

        assert_eq!(scene.pass(4), []);
        let again = scene.join_as("a");
        assert_eq!((scene.poll(again).0, scene.poll(second)), (had, NOTHING), "{assignor}");

        scene.group.leave(scene.now, again);
        assert_eq!(scene.pass(4), []);
        scene.poll(second);
        assert_eq!(scene.pass(1), [], "a member that left is not reported as evicted");
        scene.settle(&[second]);
        assert_eq!(scene.owned(second).len(), 4, "{assignor}");
    }
}

#[test]
fn dismissed_static_member_loses_its_assignment() {
    let mut scene = Scene::new(Assignor::default());
    let (first, second) = (scene.join_as("a"), scene.join_as("b"));
    scene.settle(&[first, second]);
    scene.group.leave(scene.now, first);
    scene.group.dismiss(scene.now, first);
    scene.group.dismiss(scene.now, first);
    assert_eq!(scene.poll(second).0.len(), 2);
}

#[test]
fn duplicate_static_name_replaces_member_in_new_generation() {
    for assignor in [Assignor::CooperativeSticky, Assignor::Sticky, Assignor::Range] {
        let mut scene = Scene::new(assignor);
        let (old, other) = (scene.join_as("a"), scene.join());
        scene.settle(&[old, other]);
        let (had, generation) = (scene.owned(old), scene.group.describe().generation);
        let new = scene.join_as("a");
        let rejection = scene.group.may_commit(old, (ORDERS, had[0])).expect_err("replaced");
        assert!(rejection.to_string().contains("another consumer took its static name"), "{rejection}");
        assert_eq!(scene.poll(other), NOTHING, "{assignor}: the other member is unaffected");
        assert_eq!(scene.poll(new), (had.clone(), vec![]), "{assignor}");
        assert_eq!(scene.group.owner_of((ORDERS, had[0])), Some((new, generation + 1)));
        assert_eq!(scene.group.state(), GroupState::Stable);
    }
}

#[test]
fn join_and_leave_between_polls_revokes_nothing() {
    let mut scene = Scene::new(Assignor::CooperativeSticky);
    let first = scene.join();
    scene.poll(first);
    let passing = scene.join();
    scene.group.leave(scene.now, passing);
    assert_eq!(scene.poll(first), NOTHING);
    assert_eq!(scene.pass(9), [], "it was not asked to give anything up");
}

#[test]
fn notified_revocation_must_be_released_before_reassignment() {
    let mut scene = Scene::new(Assignor::CooperativeSticky);
    let first = scene.join();
    scene.poll(first);
    let passing = scene.join();
    assert_eq!(scene.poll(first), (vec![], vec![2, 3]));
    scene.group.leave(scene.now, passing);
    assert_eq!(scene.poll(first), NOTHING, "it has been told, and may have stopped reading");
    scene.release(first, &[2, 3]);
    assert_eq!(scene.poll(first), (vec![2, 3], vec![]));
}

#[test]
fn assignment_follows_topic_and_partition_changes() {
    let mut scene = Scene::new(Assignor::CooperativeSticky);
    let lone = scene.join();
    scene.poll(lone);
    let [all, more] = [5, 2].map(|orders| topics(&[(ORDERS, "orders", orders), (BILLS, "bills", 1)]));
    scene.group.topics_changed(scene.now, &all);
    assert_eq!(scene.poll(lone), (vec![4, 0], vec![]), "of orders, and of bills");
    scene.group.topics_changed(scene.now, &all);
    assert_eq!(scene.poll(lone), NOTHING);

    scene.group.topics_changed(scene.now, &more);
    assert_eq!(scene.poll(lone), (vec![], vec![2, 3, 4]));
    scene.release(lone, &[2, 3, 4]);
    scene.group.topics_changed(scene.now, &topics(&[(BILLS, "orders", 1)])); // a different topic with the same name
    assert_eq!(scene.poll(lone), (vec![], vec![0, 1]));
    scene.group.may_commit(lone, (ORDERS, 1)).expect("it is the member's until its release");
    scene.release(lone, &[0, 1]);
    let rejection = scene.group.may_commit(lone, (ORDERS, 1)).expect_err("it is gone").to_string();
    assert!(rejection.starts_with("cannot commit 00000000000000000000000000000001-1:"), "{rejection}");
}

#[test]
fn subscription_change_reassigns_affected_partitions() {
    let mut scene = Scene::new(Assignor::CooperativeSticky);
    scene.topics = topics(&[(ORDERS, "orders", 4), (BILLS, "bills", 1)]);
    let (first, second) = (scene.join(), scene.join());
    scene.settle(&[first, second]);
    scene.group.subscribe(scene.now, first, SortedSet::from([BILLS])).expect("a member");
    scene.group.subscribe(scene.now, second, SortedSet::from([ORDERS, BILLS])).expect("a member");
    scene.settle(&[first, second]);
    assert_eq!(scene.group.owner_of((BILLS, 0)).map(|(owner, _)| owner), Some(first));
    assert_eq!(scene.owned(second), [0, 1, 2, 3]);
}

#[test]
fn invalid_join_is_rejected_and_changes_nothing() {
    let mut scene = Scene::new(Assignor::Range);
    let first = scene.join_as("a");
    scene.poll(first);
    let refused = |scene: &mut Scene, spec: JoinSpec| {
        let topics = scene.topics.clone();
        scene.group.join(scene.now, spec, &topics).expect_err("refused").to_string()
    };
    let spec = JoinSpec { assignor: Assignor::Sticky, ..scene.spec(None) };
    let text = refused(&mut scene, spec);
    assert!(
        text.contains("by `range`") && text.contains("asks for `sticky`") && text.contains("\"billing\""),
        "{text}"
    );
    let spec = JoinSpec { poll_timeout: Duration::ZERO, ..scene.spec(None) };
    assert!(refused(&mut scene, spec).contains("max.poll.interval.ms = 0"));
    let spec = scene.spec(Some("a/b"));
    assert!(refused(&mut scene, spec).contains("static name"));
    assert_eq!((scene.poll(first), scene.group.members()), (NOTHING, 1));

    // A member that replaces the only member may use a different assignor.
    let spec = JoinSpec { assignor: Assignor::Sticky, ..scene.spec(Some("a")) };
    let second = scene.group.join(scene.now, spec, &scene.topics).expect("there is no other member");
    assert_eq!(scene.poll(second).0.len(), 4);
    assert_eq!(scene.group.describe().assignor, Some(Assignor::Sticky));
}

#[test]
fn kafka_client_adopts_assignor_of_native_members() {
    let mut scene = Scene::new(Assignor::CooperativeSticky);
    let adapted = JoinSpec { assignor: Assignor::Range, is_kafka_client: true, ..scene.spec(None) };
    let first = scene.group.join(scene.now, adapted.clone(), &scene.topics).expect("there is no other member");
    scene.poll(first);
    assert_eq!(scene.group.describe().assignor, Some(Assignor::Range));
    let host = scene.join();
    assert_eq!(scene.group.describe().assignor, Some(Assignor::CooperativeSticky));
    assert!(!scene.group.waits_for_native_members(host), "it waits only for a Kafka client");
    let adapted = scene.group.join(scene.now, adapted, &scene.topics).expect("a Kafka client accepts any assignor");
    scene.settle(&[first, host, adapted]);
    assert_eq!([first, host, adapted].map(|id| scene.owned(id).len()).iter().sum::<usize>(), 4);

    let spec = JoinSpec { assignor: Assignor::Sticky, ..scene.spec(None) };
    assert!(scene.group.join(scene.now, spec, &scene.topics).is_err(), "the native member uses another assignor");
    scene.group.leave(scene.now, first);
    scene.group.leave(scene.now, adapted);
    scene.settle(&[host]);
    let spec = JoinSpec { is_kafka_client: true, ..scene.spec(None) };
    let late = scene.group.join(scene.now, spec, &scene.topics).expect("a guest");
    let (_, revoked) = scene.poll(host);
    assert!(scene.group.waits_for_native_members(late) && !scene.group.waits_for_native_members(host));
    scene.release(host, &revoked);
    assert!(!scene.group.waits_for_native_members(late));
}

#[test]
fn group_with_more_members_than_partitions_is_stable() {
    let mut scene = Scene::new(Assignor::CooperativeSticky);
    let members: Vec<_> = (0..6).map(|_| scene.join()).collect();
    scene.settle(&members);
    let generation = scene.group.describe().generation;
    let idle: Vec<_> = members.iter().copied().filter(|id| scene.owned(*id).is_empty()).collect();
    assert_eq!(idle.len(), 2);
    scene.group.leave(scene.now, idle[0]);
    assert_eq!(scene.group.describe().generation, generation, "no assignment changed");
    assert_eq!(scene.group.state(), GroupState::Stable);
}

#[test]
fn maximum_timeouts_never_expire() {
    let mut scene = Scene::new(Assignor::Range);
    let max = Duration::MAX;
    let spec = JoinSpec { poll_timeout: max, session_timeout: max, rebalance_timeout: max, ..scene.spec(Some("a")) };
    let patient = scene.group.join(scene.now, spec, &scene.topics).expect("the first one");
    scene.poll(patient);
    scene.join();
    assert_eq!(scene.pass(9), []);
    scene.group.leave(scene.now, patient);
    scene.pass(1_000_000);
    assert_eq!(scene.group.describe().members.len(), 1, "the static member is kept");
}

#[test]
fn forgotten_and_unknown_member_ids_are_rejected() {
    let mut scene = Scene::new(Assignor::default());
    let first = scene.join();
    for _ in 0..=GONE_MAX {
        let passing = scene.join();
        scene.group.leave(scene.now, passing);
    }
    scene.group.leave(scene.now, first);
    assert_eq!(scene.group.gone.len(), GONE_MAX);
    for id in [MemberId(2), MemberId(9_999)] {
        let rejection = scene.group.poll(scene.now, id).expect_err("the ID is unknown");
        assert!(matches!(rejection, Error::Evicted { reason: UNKNOWN, .. }), "{rejection}");
    }
}

#[test]
fn member_id_parses_only_its_canonical_text() {
    let id = MemberId(0xbeef);
    assert_eq!((id.to_string().as_str(), MemberId::parse(&id.to_string())), ("member-000000000000beef", Some(id)));
    for text in ["", "member-", "member-beef", "member-000000000000BEEF", "member-+00000000000beef", "x"] {
        assert_eq!(MemberId::parse(text), None, "{text}");
    }
}

//! Tests the committed-offset store without consumers: expiry under clock jumps, the minimum offset over all groups,
//! and a comparison with an in-memory map across rewrites and restarts.

use std::time::Duration;

use crate::broker::Broker;
use crate::broker::group::offsets::{Commit, METADATA_BYTES_MAX, OffsetAndMetadata, Offsets};
use crate::broker::state_store::changelog::Change;
use crate::common::error::Result;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::common::types::{Timestamp, TopicId};
use crate::platform::fs::Simulated;
use crate::platform::fs::simulated::OpKind;
use crate::platform::time::Clock;

const DAY: Duration = Duration::from_secs(86_400);
const WEEK: Duration = Duration::from_secs(7 * 86_400);
/// Some day in 2023.
const NOW: Timestamp = Timestamp(1_700_000_000_000);
const TOPIC: TopicId = TopicId(7);

struct World {
    broker: Broker,
    offsets: Offsets,
    clock: Clock,
}

fn open(fs: &Simulated, clock: &Clock) -> World {
    let broker = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).clock(clock.clone());
    let broker = broker.open().expect("the broker opens");
    let offsets = Offsets::open(broker.registry()).expect("the offsets open");
    World { broker, offsets, clock: clock.clone() }
}

fn world() -> (Simulated, World) {
    let fs = Simulated::new(1).without_write_back();
    let world = open(&fs, &Clock::manual(NOW));
    (fs, world)
}

fn commit(partition: u32, offset: u64) -> Commit {
    Commit { topic: TOPIC, partition, offset }
}

impl World {
    fn commit(&self, group: &str, partition: u32, offset: u64) {
        self.offsets.commit(group, &[commit(partition, offset)]).expect("committed");
    }

    /// Runs offset expiry with the groups in `live` counted as active, and returns the number of expired offsets.
    fn expire(&self, live: &[&str]) -> usize {
        self.offsets.expire(self.clock.now(), WEEK, |group| live.contains(&group)).expect("recorded")
    }

    fn offset(&self, group: &str, partition: u32) -> Option<u64> {
        self.offsets.committed(group, TOPIC, partition)
    }

    /// Simulates a process kill and reopens the broker.
    fn restart(self, fs: &Simulated) -> (Simulated, Self) {
        let fs = fs.kill();
        let world = open(&fs, &self.clock);
        (fs, world)
    }
}

#[test]
fn group_offsets_expire_together_after_retention() {
    let (fs, world) = world();
    world.commit("old", 0, 5);
    world.commit("mixed", 0, 6);
    world.clock.advance(5 * DAY);
    world.commit("mixed", 1, 7);
    world.clock.advance(2 * DAY);
    assert_eq!(world.expire(&[]), 0, "exactly a week is within the retention");
    world.clock.advance(Duration::from_millis(1));
    assert_eq!(world.expire(&[]), 1);
    assert_eq!((world.offset("old", 0), world.offset("mixed", 0)), (None, Some(6)), "`mixed` committed later");
    let (fs, world) = world.restart(&fs);
    assert_eq!((world.offset("old", 0), world.offset("mixed", 0)), (None, Some(6)), "after a restart");
    world.clock.advance(5 * DAY);
    assert_eq!(world.expire(&[]), 2);
    let (_, world) = world.restart(&fs);
    assert_eq!((world.offset("mixed", 0), world.offset("mixed", 1)), (None, None));
}

#[test]
fn active_group_without_commits_keeps_offsets_across_restart() {
    // Guards against a group losing its offsets when the application restarts after a month without new records.
    let (fs, world) = world();
    world.commit("quiet", 0, 5);
    for _ in 0..300 {
        world.clock.advance(WEEK / 16);
        assert_eq!(world.expire(&["quiet"]), 0);
    }
    let (fs, world) = world.restart(&fs);
    assert_eq!(world.expire(&[]), 0, "expiry runs before the consumer rejoins");
    world.clock.advance(WEEK);
    assert_eq!(world.expire(&[]), 0, "a week after the group was last active");
    world.clock.advance(WEEK / 8);
    world.clock.advance(Duration::from_millis(1));
    let end = world.offsets.changelog().end();
    assert_eq!(world.expire(&[]), 1);
    assert_eq!(world.offsets.changelog().end() - end, 3, "a resume point and two tombstones: commit, liveness");
    let (_, world) = world.restart(&fs);
    assert_eq!(world.offset("quiet", 0), None);
}

#[test]
fn liveness_is_persisted_about_twice_a_day() {
    let (_, world) = world();
    world.commit("g", 0, 5);
    let before = world.offsets.changelog().end();
    for _ in 0..1000 {
        world.clock.advance(Duration::from_secs(60));
        world.expire(&["g"]);
    }
    let records = world.offsets.changelog().end() - before;
    assert!((1..=2).contains(&records), "{records} records in 17 hours");
}

#[test]
fn backward_clock_jump_expires_nothing_early() {
    let (fs, world) = world();
    world.commit("g", 0, 5);
    // A machine without a battery-backed clock reports 1970 until NTP sets the time.
    world.clock.jump(Timestamp(0));
    assert_eq!(world.expire(&[]), 0);
    world.commit("born in 1970", 0, 1);
    let (_, world) = world.restart(&fs);
    world.commit("later in 1970", 0, 2);
    world.clock.jump(Timestamp(NOW.0 + 1000));
    assert_eq!(world.expire(&[]), 0);
    let at = |group| world.offsets.of_group(group)[0].2.committed_at;
    assert_eq!([at("born in 1970"), at("later in 1970")], [NOW; 2], "commit times never decrease");
    // A forward jump is indistinguishable from elapsed time, so the offsets expire.
    world.clock.jump(Timestamp(NOW.0 + WEEK.as_millis() as i64 + 1));
    assert_eq!(world.expire(&[]), 3);
}

#[test]
fn expiry_spares_active_and_concurrently_committing_groups() {
    let (_, world) = world();
    for group in ["a", "b", "c"] {
        world.commit(group, 0, 5);
    }
    world.clock.advance(2 * WEEK);
    // Group `b` commits just after it has been selected for expiry.
    let expired = world.offsets.expire(world.clock.now(), WEEK, |group| {
        if group == "b" {
            world.commit("b", 0, 6);
        }
        group == "c"
    });
    assert_eq!(expired.expect("recorded"), 1);
    assert_eq!(["a", "b", "c"].map(|group| world.offset(group, 0)), [None, Some(6), Some(5)]);
}

#[test]
fn expiry_handles_maximum_and_zero_retention() {
    let (_, world) = world();
    world.commit("g", 0, 5);
    world.clock.jump(Timestamp(i64::MAX));
    let expire = |retention| world.offsets.expire(world.clock.now(), retention, |_| false).expect("recorded");
    assert_eq!(expire(Duration::MAX), 0);
    assert_eq!(expire(Duration::ZERO), 1);
    world.clock.jump(Timestamp(i64::MIN));
    world.commit("g", 0, 6);
    assert_eq!(expire(Duration::ZERO), 0);
}

#[test]
fn minimum_offset_is_that_of_slowest_group() {
    let (_, world) = world();
    assert_eq!(world.offsets.min_committed().get(&(TOPIC, 1)).copied(), None);
    for (group, partition, offset) in [("a", 1, 9), ("b", 1, 4), ("c", 0, 1), ("c", 2, 2), ("zz", 1, 7)] {
        world.commit(group, partition, offset);
    }
    world.offsets.commit("other", &[Commit { topic: TopicId(8), partition: 1, offset: 0 }]).expect("committed");
    assert_eq!(
        [0, 1, 2, 3].map(|partition| world.offsets.min_committed().get(&(TOPIC, partition)).copied()),
        [Some(1), Some(4), Some(2), None]
    );
    world.commit("b", 1, 20);
    assert_eq!(world.offsets.min_committed().get(&(TOPIC, 1)).copied(), Some(7));
    world.offsets.remove("zz", &[(TOPIC, 1)]).expect("removed");
    assert_eq!(world.offsets.min_committed().get(&(TOPIC, 1)).copied(), Some(9));
}

#[test]
fn removal_affects_only_named_offsets_and_is_durable() {
    let (fs, world) = world();
    let other = TopicId(8);
    for group in ["a", "ab", "b"] {
        let all = [commit(0, 1), commit(1, 2), Commit { topic: other, partition: 0, offset: 3 }];
        world.offsets.commit(group, &all).expect("committed");
    }
    let removed = world.offsets.remove("a", &[(TOPIC, 1), (TOPIC, 1), (TOPIC, 9)]).expect("removed");
    assert_eq!(removed.offsets, 1);
    assert_eq!(world.offsets.remove_group("ab").expect("removed").offsets, 3);
    assert_eq!(world.offsets.remove_group("nobody").expect("nothing to do").offsets, 0);
    let removed = world.offsets.remove_topic(other).expect("removed");
    assert_eq!(removed.offsets, 2);
    world.offsets.changelog().sync_to(removed.end).expect("synced");
    let after = open(&fs.crash(0), &world.clock);
    for world in [&world, &after] {
        let left = |group| world.offsets.of_group(group).len();
        assert_eq!(["a", "ab", "b"].map(left), [1, 0, 2]);
        assert_eq!((world.offset("a", 0), world.offset("b", 1)), (Some(1), Some(2)));
        assert_eq!(world.offsets.topics(), SortedSet::from([TOPIC]));
        let groups = world.offsets.groups(&SortedSet::from([TOPIC]));
        assert_eq!(groups.iter().map(|group| &**group).collect::<Vec<_>>(), ["a", "b"]);
    }
}

#[test]
fn commit_persists_epoch_and_size_limited_metadata() {
    let (fs, world) = world();
    let longest = "ä".repeat(METADATA_BYTES_MAX);
    let note =
        |metadata| OffsetAndMetadata { leader_epoch: Some(3), metadata, ..OffsetAndMetadata::from(commit(0, 5)) };
    world.offsets.commit_with_metadata("g", &[note(&longest)]).expect("at the limit");
    let too_long = format!("{longest}x");
    let rejection =
        world.offsets.commit_with_metadata("g", &[note("fine"), note(&too_long)]).expect_err("over the limit");
    assert_eq!(
        rejection.to_string(),
        "offset.metadata.max.bytes = 4097 is rejected: commit metadata must be at most 4096 characters"
    );
    let (_, world) = world.restart(&fs);
    let (_, _, committed) = world.offsets.of_group("g").remove(0);
    assert_eq!((committed.leader_epoch, committed.metadata), (Some(3), longest));
    assert_eq!((committed.offset, committed.committed_at), (5, NOW));
}

#[test]
fn random_operations_match_model_across_rewrites_and_restarts() {
    // The table has more entries than a rewrite copies at once, so each rewrite takes several chunks.
    type Table = SortedMap<(String, u32), u64>;
    fn table(world: &World) -> Table {
        let groups = world.offsets.groups(&SortedSet::from([TOPIC]));
        let of = |group: &str| {
            let offsets = world.offsets.of_group(group).into_iter();
            offsets.map(|(_, p, committed)| ((group.to_owned(), p), committed.offset)).collect::<Vec<_>>()
        };
        groups.iter().flat_map(|group| of(group)).collect()
    }
    fn sync(world: &World) -> Result<()> {
        world.offsets.changelog().sync_to(world.offsets.changelog().end())
    }
    let (mut fs, mut world) = world();
    let mut wanted = Table::new();
    let mut number = 1_u64;
    let mut random = |end: u64| {
        number = number.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (number >> 33) % end
    };
    let mut rewrites = 0;
    for round in 0..200 {
        let group = format!("group-{:03}", random(60));
        match random(20) {
            0 => {
                world.offsets.remove_group(&group).expect("removed");
                wanted.retain(|(name, _), _| *name != group);
            }
            1 => {
                world.expire(&[&group]);
            }
            _ => {
                let commits: Vec<Commit> = (0..random(200) as u32).map(|p| commit(p % 7, random(1000))).collect();
                world.offsets.commit(&group, &commits).expect("committed");
                wanted.extend(commits.iter().map(|commit| ((group.clone(), commit.partition), commit.offset)));
            }
        }
        let end = world.offsets.changelog().end();
        world.offsets.rewrite_if_due();
        rewrites += u32::from(world.offsets.changelog().end() > end);
        assert_eq!(table(&world), wanted, "round {round}");
        if round % 10 == 9 {
            (fs, world) = world.restart(&fs);
            assert_eq!(table(&world), wanted, "after {round} and a restart");
            sync(&world).expect("synced");
            assert_eq!(table(&open(&fs.crash(round), &world.clock)), wanted, "after {round} and a power cut");
        }
    }
    assert!(wanted.len() > 300, "{} entries: too few for a chunked rewrite", wanted.len());
    assert!(rewrites >= 2, "the log was rewritten {rewrites} times");
}

#[test]
fn commits_proceed_during_changelog_rewrite() {
    // Guards against one fsync blocking every consumer.
    let (fs, world) = world();
    let world = std::sync::Arc::new(world);
    let syncs = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
    let all: Vec<Commit> = (0..4200).map(|number| commit(0, number)).collect();
    world.offsets.commit("often", &all).expect("committed");
    let (theirs, count) = (std::sync::Arc::clone(&world), std::sync::Arc::clone(&syncs));
    fs.on_operation(move |_, operation| {
        if operation.kind == OpKind::SyncData {
            // This hook runs on the rewriting thread, so it would deadlock if the rewrite held a lock that commits
            // need.
            let number = count.fetch_add(1, std::sync::atomic::Ordering::SeqCst) + 1;
            theirs.commit("often", 0, 5000 + number);
            theirs.commit("another", 0, number);
        }
    });
    world.offsets.rewrite_if_due();
    fs.on_operation(|_, _| {});
    let syncs = syncs.load(std::sync::atomic::Ordering::SeqCst);
    assert!(syncs > 0, "nothing was synced: the log was not rewritten");
    let after = open(&fs.kill(), &world.clock);
    assert_eq!((after.offset("often", 0), after.offset("another", 0)), (Some(5000 + syncs), Some(syncs)));
}

#[test]
fn rewrite_does_not_overwrite_concurrent_commit() {
    // Guards against a rewrite's stale copy replacing a newer, acknowledged commit.
    let (fs, world) = world();
    let group = |number: u64| format!("group-{number:03}");
    for number in 0..600 {
        world.commit(&group(number), 0, number);
    }
    let mut portions = 0;
    let commit_some = || {
        portions += 1;
        // Commit to groups that are already copied, next to be copied, copied later, or new. Then remove some groups.
        for number in [0, 255, 256, 511, 599, 600 + portions, 299 + portions] {
            world.commit(&group(number), 0, 1000 * portions);
        }
        for number in [1, 257, 598, 400 + portions] {
            world.offsets.remove_group(&group(number)).expect("removed");
            world.commit(&group(number + 40), 0, 1000 * portions + 1);
        }
    };
    world.offsets.rewrite(commit_some).expect("rewritten");
    assert_eq!(portions, 3);
    let after = open(&fs.kill(), &world.clock);
    for number in 0..700 {
        assert_eq!(after.offset(&group(number), 0), world.offset(&group(number), 0), "group {number}");
    }
}

#[test]
fn queue_commits_never_fsync() {
    let (fs, world) = world();
    let queue = world.broker.all_groups().take("q").expect("the group is unused");
    let note = |offset| queue.commit(&[commit(0, offset)], "").expect("recorded");
    note(0);
    let synced = fs.operations_of(OpKind::SyncData);
    (1..5_000).for_each(note);
    assert_eq!(fs.operations_of(OpKind::SyncData), synced);
}

/// F-67.
#[test]
fn client_record_of_the_previous_release_is_deleted_and_its_offsets_stay() {
    let (fs, world) = world();
    world.commit("g", 0, 5);
    let client_record = Change { key: vec![3, 0, b'g'], value: Some(vec![1, 0]) };
    world.offsets.changelog().append([client_record]).expect("appended");
    let (fs, world) = world.restart(&fs);
    let end = world.offsets.changelog().end();
    assert_eq!((world.expire(&[]), world.offsets.changelog().end()), (0, end + 1));
    let (_fs, world) = world.restart(&fs);
    assert_eq!((world.expire(&[]), world.offsets.changelog().end()), (0, end + 1));
    assert_eq!(world.offset("g", 0), Some(5));
}

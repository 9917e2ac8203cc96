//! The membership store stays bounded: its log is rewritten, and deleted and expired groups are removed.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::broker::group::membership_record::{ClassicGroup, Clients};
use crate::broker::group::offsets::Commit;
use crate::broker::group::store::MembershipStore;
use crate::broker::state_store::changelog::Changelog;
use crate::common::types::{MEMBERS_TOPIC, Timestamp};
use crate::platform::fs::Simulated;
use crate::platform::time::Clock;

fn open(fs: &Simulated, clock: &Clock) -> (Broker, Arc<MembershipStore>) {
    let builder = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).clock(clock.clone());
    let broker = builder.offsets_retention(Duration::from_hours(7 * 24)).open().unwrap();
    broker.all_groups().prepare_store().unwrap();
    let store = broker.all_groups().store_if_loaded().unwrap();
    (broker, store)
}

/// Stores a generation in an update of more than `bytes`.
fn put(store: &MembershipStore, group: &str, generation: i32, bytes: usize) {
    let classic = ClassicGroup { generation, protocol: "x".repeat(bytes), ..ClassicGroup::default() };
    let clients = Clients { classic, ..Clients::default() };
    store.update(group, |old| old.clients.update_to(&clients)).unwrap();
}

fn generation(store: &MembershipStore, group: &str) -> Option<i32> {
    store.read(group, |stored| stored.clients.classic.generation)
}

#[test]
fn log_stays_bounded_and_keeps_the_latest_state() {
    let (fs, clock) = (Simulated::new(1), Clock::manual(Timestamp(0)));
    let (broker, store) = open(&fs, &clock);
    put(&store, "quiet", 3, 0);
    for generation in 1..=40 {
        put(&store, "busy", generation, 64 << 10);
        broker.housekeep().unwrap();
    }
    store.sync().unwrap();

    let (broker, store) = open(&fs.crash(0), &clock);
    assert_eq!((generation(&store, "quiet"), generation(&store, "busy")), (Some(3), Some(40)));
    let mut bytes = 0;
    let changelog = Changelog::open(broker.registry(), MEMBERS_TOPIC, |_, value| {
        bytes += value.map_or(0, <[u8]>::len);
        Ok(())
    });
    changelog.unwrap();
    assert!(bytes < 2 << 20, "the log still has {bytes} of 2.6 million bytes");
}

#[test]
fn deleted_and_expired_groups_leave_no_state() {
    let (fs, clock) = (Simulated::new(1), Clock::manual(Timestamp(0)));
    let (broker, store) = open(&fs, &clock);
    let groups = ["deleted", "expires", "without-offsets"];
    let commit = Commit { topic: broker.topic("orders").create().unwrap().id(), partition: 0, offset: 0 };
    for group in groups {
        put(&store, group, 4, 0);
    }
    for group in ["deleted", "expires"] {
        broker.all_groups().offsets().unwrap().commit(group, &[commit]).unwrap();
    }
    let after = |minutes: u64| {
        clock.advance(Duration::from_secs(60 * minutes));
        broker.housekeep().unwrap();
        groups.map(|group| generation(&store, group))
    };
    broker.group("deleted").delete().unwrap();
    assert_eq!(after(9), [None, Some(4), Some(4)]);
    assert_eq!(after(1), [None, Some(4), None]);
    assert_eq!(after(7 * 24 * 60), [None; 3]);
    store.sync().unwrap();
    let (_broker, store) = open(&fs.crash(0), &clock);
    assert_eq!(groups.map(|group| generation(&store, group)), [None; 3]);
}

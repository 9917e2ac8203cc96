//! Tests of the membership store's record format (format rule F-35), and of the atomicity of its updates.

use super::*;
use crate::broker::group::member::{JoinSpec, MemberId, MemberSnapshot};
use crate::broker::group::membership_record::{
    ClassicGroup, ClassicMember, Clients, ConsumerMember, ConsumerSubscription, Owner, StoredAdaptedMember,
};
use crate::common::config::Assignor;
use crate::common::types::{TopicId, TopicIdPartition};

const GOLDEN_KEY: &[u8] = b"\x01\x00billing";

fn golden_value() -> Vec<u8> {
    let lines = include_str!("../../../../tests/data/group-members-v1").lines();
    let hex = lines.flat_map(|line| line.split('#').next().unwrap().split_whitespace());
    hex.map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect()
}

fn golden_group() -> StoredGroup {
    let partitions = |all: &[u32]| all.iter().map(|at| (TopicId(7), *at)).collect::<SortedSet<TopicIdPartition>>();
    let spec = JoinSpec {
        instance: Some("i".into()),
        topics: [TopicId(7)].into(),
        poll_timeout: Duration::MAX,
        session_timeout: Duration::from_secs(45),
        rebalance_timeout: Duration::from_secs(60),
        assignor: Assignor::CooperativeSticky,
        is_kafka_client: true,
    };
    let (target, owned, revoking) = (partitions(&[0]), partitions(&[0, 1]), partitions(&[1]));
    let member = MemberSnapshot { spec, is_away: false, generation: 8, target, owned, revoking };
    let classic = ClassicGroup {
        generation: 5,
        is_stable: true,
        protocol_type: "consumer".into(),
        protocol: "range".into(),
        leader: Some("a".into()),
    };
    let classic_member = ClassicMember {
        instance: None,
        client_id: "c".into(),
        client_host: "/h".into(),
        session_timeout: Duration::from_secs(10),
        rebalance_timeout: Duration::from_secs(20),
        protocols: vec![("range".into(), b"md".to_vec())],
        topics: ["t".into()].into(),
        assignment: b"as".to_vec(),
        adapted: Some(StoredAdaptedMember { owner: MemberId(3), assigned: partitions(&[0]), in_use: partitions(&[1]) }),
    };
    let consumer_member = ConsumerMember {
        owner: MemberId(4),
        instance: Some("j".into()),
        client_id: "d".into(),
        client_host: "/k".into(),
        subscription: ConsumerSubscription { topics: ["t".into()].into(), ..ConsumerSubscription::default() },
        epoch: 10,
        previous_epoch: 6,
        in_use: partitions(&[2]),
    };
    StoredGroup {
        ownership: Ownership {
            generation: 9,
            members: [(MemberId(3), Owner { session_id: Some(0x55), member })].into(),
        },
        clients: Clients {
            classic,
            classic_members: [("a".into(), classic_member)].into(),
            consumer_members: [("b".into(), consumer_member)].into(),
        },
    }
}

/// Returns a sample group whose assignment repeats the byte `fill`, and is so large that it needs three changelog
/// records.
fn large_group(fill: u8) -> StoredGroup {
    let mut group = golden_group();
    group.clients.classic_members.get_mut("a").unwrap().assignment = vec![fill; 2 * PART_BYTES];
    group
}

fn replay<'a>(records: impl IntoIterator<Item = &'a Change>) -> Result<Option<StoredGroup>, RecordDecodeError> {
    let mut replay = Table::default();
    records.into_iter().try_for_each(|record| replay.apply_record(&record.key, record.value.as_deref()))?;
    Ok(replay.groups.remove("billing").map(|entry| entry.group))
}

#[test]
fn golden_record_is_read_and_written() {
    let golden = [Change { key: GOLDEN_KEY.into(), value: Some(golden_value()) }];
    assert_eq!(replay(&golden), Ok(Some(golden_group())));
    assert_eq!(records("billing", &golden_group().full_update()), golden);
}

/// Format rule F-44.
#[test]
fn settings_of_consumer_member_are_entries_of_its_topic_list() {
    let mut group = golden_group();
    let subscription = &mut group.clients.consumer_members.get_mut("b").unwrap().subscription;
    (subscription.pattern, subscription.rack) = (Some("o.*".into()), Some("r".into()));
    subscription.assignor = Some("range".into());
    let written = records("billing", &group.full_update());
    let golden: &[u8] = b"\x04\0\0\0\x0f\0\0\0/assignor/range\x0c\0\0\0/pattern/o.*\x07\0\0\0/rack/r\x01\0\0\0t";
    assert!(written[0].value.as_ref().unwrap().windows(golden.len()).any(|part| part == golden));
    assert_eq!(replay(&written), Ok(Some(group.clone())));

    // A subscribed name cannot pose as a setting.
    let mut posing = group.clone();
    posing.clients.consumer_members.get_mut("b").unwrap().subscription.topics.insert("/pattern/.*".into());
    assert_eq!(replay(&records("billing", &posing.full_update())), Ok(Some(group)));
}

#[test]
fn unknown_version_and_malformed_update_are_errors() {
    let read = |value: &[u8]| replay(&[Change { key: GOLDEN_KEY.into(), value: Some(value.into()) }]);
    let golden = golden_value();
    assert_eq!(read(&[&[2, 0], &golden[2..]].concat()), Err(RecordDecodeError::Version { found: 2, supported: 1 }));
    assert!(matches!(read(&golden[..golden.len() - 1]), Err(RecordDecodeError::Malformed(_))));
    assert!(matches!(read(&[&golden[..], &[6]].concat()), Err(RecordDecodeError::Malformed(_))));
}

#[test]
fn update_applies_only_if_all_its_records_are_present() {
    let [first, second, third] = [1, 2, 3].map(|fill| records("billing", &large_group(fill).full_update()));
    assert_eq!(second.len(), 3);
    for cut in 1..3 {
        let (head, tail) = second.split_at(cut);
        assert!(replay(first.iter().chain(head)) == Ok(Some(large_group(1))));
        assert!(replay(first.iter().chain(head).chain(&third)) == Ok(Some(large_group(3))));
        assert!(replay(tail.iter().chain(&third)) == Ok(Some(large_group(3))));
    }
}

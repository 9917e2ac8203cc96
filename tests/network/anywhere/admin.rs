//! The administration of groups, ACLs, quotas and users.

use anyhow::Result;
use headwater::{Acl, Error, GroupState, Operation, Principal, Quota, QuotaEntity, Resource, Start};

use super::Site;
use super::groups::{billing, read_to_end, send, until};

anywhere! {
    group_is_described_reset_and_deleted,
    acls_are_added_and_removed,
    quotas_and_users_are_changed,
}

fn group_is_described_reset_and_deleted(site: &Site) -> Result<()> {
    let orders = site.broker.topic("orders").partitions(2).create()?;
    let group = site.broker.group("billing");
    assert!(matches!(group.describe(), Err(Error::UnknownGroup { .. })));
    assert!(matches!(group.delete(), Err(Error::UnknownGroup { .. })));
    send(&orders, 0..4)?;
    let mut consumer = billing(&site.broker, Start::Earliest).build()?;
    assert_eq!(read_to_end(&mut consumer)?.len(), 4);
    send(&orders, 4..7)?;

    let listed = site.broker.groups()?;
    assert_eq!(Vec::from_iter(listed.iter().map(|it| (&*it.group, it.members))), [("billing", 1)]);
    let described = group.describe()?;
    assert_eq!((described.state, described.lag()), (GroupState::Stable, 3));
    assert_eq!(
        (Some(&described.members[0].id), described.members[0].partitions.len()),
        (consumer.member_id().as_ref(), 2)
    );
    let offsets = described.offsets.iter().map(|it| (it.offset, it.log.clone(), it.lag()));
    assert_eq!(Vec::from_iter(offsets), [(2, 0..4, 2), (2, 0..3, 1)]);
    for refused in [group.delete(), group.reset(Start::Earliest, ["orders"]).map(drop)] {
        assert!(matches!(refused, Err(Error::GroupNotEmpty { members: 1, .. })), "{refused:?}");
    }

    drop(consumer);
    until("the member to leave", || Ok(group.describe()?.members.is_empty()))?;
    assert_eq!(Vec::from_iter(group.reset(Start::Latest, ["orders"])?.iter().map(|it| it.1)), [4, 3]);
    let [first, second] = [0, 1].map(|at| described.offsets[at].partition.clone());
    let beyond = group.set_offsets(&[(first.clone(), 5)], "");
    assert!(matches!(beyond, Err(Error::OffsetOutOfRange { end: 4, .. })), "{beyond:?}");
    group.set_offsets(&[(first, 3)], "replay")?;
    assert_eq!(group.delete_offsets(&[second])?, 1);
    let described = group.describe()?;
    assert_eq!(Vec::from_iter(described.offsets.iter().map(|it| (it.offset, &*it.metadata))), [(3, "replay")]);
    assert_eq!(described.state, GroupState::Empty);
    assert_eq!(read_to_end(&mut billing(&site.broker, Start::Earliest).build()?)?, [1, 3, 5, 6]);

    until("the member to leave", || Ok(group.describe()?.members.is_empty()))?;
    group.delete()?;
    assert!(site.broker.groups()?.is_empty() && group.offsets()?.is_empty());
    Ok(())
}

fn acls_are_added_and_removed(site: &Site) -> Result<()> {
    let own = Acl::allow(Principal::user("ANONYMOUS"), Operation::All, Resource::CLUSTER);
    let shop = Acl::allow(Principal::user("shop"), Operation::Write, Resource::topic("orders"));
    site.broker.topic("orders").create()?;
    let read = Acl::allow(Principal::user("ANONYMOUS"), Operation::Read, Resource::topic("orders"));
    // A listener accepts ACLs only once the broker has one.
    site.server.acls().add([own])?;
    until("the first ACL", || Ok(site.broker.acls().list()?.len() == 1))?;
    site.broker.acls().add([read, shop.clone()])?;
    assert!(site.broker.acls().list()?.contains(&shop));
    until("the server to have the ACL", || Ok(site.server.acls().list()?.contains(&shop)))?;
    // On Kafka the tests run as a super user.
    if site.is_remote() && !site.is_kafka() {
        let refused = billing(&site.broker, Start::Earliest).build().expect_err("no ACL allows the group");
        assert!(matches!(refused, Error::Denied { .. }), "{refused}");
        assert!(matches!(site.broker.group("billing").describe(), Err(Error::Denied { .. })));
    }
    assert_eq!(site.broker.acls().remove(|acl| acl.principal.name() == "shop")?, [shop]);
    assert_eq!(site.broker.acls().list()?.len(), 2);
    if site.is_kafka() {
        site.broker.acls().remove(|_| true)?;
    }
    Ok(())
}

/// Lets the site's client change users. On Kafka the tests run as a super user.
pub(super) fn allow_user_changes(site: &Site) -> Result<()> {
    if site.is_remote() && !site.is_kafka() {
        site.server.acls().add([Acl::allow(Principal::anonymous(), Operation::Alter, Resource::CLUSTER)])?;
        let has_acl = |(_, node): &(_, headwater::Broker)| node.acls().list().is_ok_and(|acls| acls.len() == 1);
        until("every node to have the ACL", || Ok(site.nodes.iter().all(has_acl)))?;
    }
    Ok(())
}

fn quotas_and_users_are_changed(site: &Site) -> Result<()> {
    let entity = QuotaEntity::Client(Some("loader".into()));
    let quota = Quota { produce_bytes: Some(10_000), ..Quota::default() };
    site.broker.quotas().set(entity.clone(), quota)?;
    assert_eq!(site.broker.quotas().list()?, [(entity.clone(), quota)]);
    until("the server to have the quota", || Ok(site.server.quotas().list()?.len() == 1))?;
    site.broker.quotas().set(entity, Quota::default())?;
    assert_eq!(site.broker.quotas().list()?, []);

    allow_user_changes(site)?;
    site.broker.users().add("alice", "open sesame")?;
    assert_eq!(site.broker.users().list()?[0].name, "alice");
    until("the server to have the user", || Ok(site.server.users().list()?.len() == 1))?;
    assert!(matches!(site.broker.users().add("bob", ""), Err(Error::InvalidConfig { .. })));
    assert_eq!((site.broker.users().remove("alice")?, site.broker.users().remove("alice")?), (true, false));
    Ok(())
}

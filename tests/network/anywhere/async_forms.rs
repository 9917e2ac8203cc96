//! The async forms of the calls that ask a remote broker.

use std::pin::pin;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use anyhow::Result;
use headwater::{Error, Quota, QuotaEntity, Start};

use super::Site;
use super::groups::{billing, read_to_end, send, until};
use super::proxy::Proxy;
use crate::support::{TEST_TIMEOUT, block_on, join_thread, partition_of};

anywhere! {
    topics_and_groups_are_administered,
    access_is_administered,
    job_is_extended_and_released,
}

fn topics_and_groups_are_administered(site: &Site) -> Result<()> {
    let (broker, place) = (&site.broker, partition_of("orders", 0));
    let (orders, group) = (broker.topic("orders").create()?, broker.group("billing"));
    send(&orders, 0..4)?;
    let mut consumer = billing(broker, Start::Earliest).build()?;
    read_to_end(&mut consumer)?;
    block_on(async {
        assert!(broker.topics_async().await?.contains(orders.name()));
        assert_eq!((orders.offsets_async(0).await?, orders.config_async().await?.partitions), (0..4, 1));
        assert_eq!(consumer.oldest_unread_age_async(&place).await?, None);
        assert_eq!(consumer.seek_to_async(&place, Start::Earliest).await?, 0);
        assert!(consumer.oldest_unread_age_async(&place).await?.is_some());
        assert_eq!(broker.groups_async().await?[0].group, "billing");
        assert_eq!(group.describe_async().await?.members.len(), 1);
        drop(consumer);
        until("the member to leave", || Ok(group.describe()?.members.is_empty()))?;

        assert_eq!(group.reset_async(Start::Earliest, ["orders"]).await?, [(place.clone(), 0)]);
        assert_eq!(group.delete_offsets_async(std::slice::from_ref(&place)).await?, 1);
        group.set_offsets_async(&[(place, 3)], "replay").await?;
        assert_eq!(Vec::from_iter(group.offsets_async().await?.iter().map(|it| it.offset)), [3]);
        group.delete_async().await?;
        assert_eq!(group.offsets_async().await?.len(), 0);
        Ok(())
    })
}

fn access_is_administered(site: &Site) -> Result<()> {
    let (quotas, users) = (site.broker.quotas(), site.broker.users());
    let (entity, quota) =
        (QuotaEntity::Client(Some("loader".into())), Quota { produce_bytes: Some(10_000), ..Quota::default() });
    block_on(async {
        quotas.set_async(entity.clone(), quota).await?;
        assert_eq!(quotas.list_async().await?, [(entity.clone(), quota)]);
        quotas.set_async(entity, Quota::default()).await?;
        assert_eq!(site.broker.acls().list_async().await?, []);
        super::admin::allow_user_changes(site)?;
        users.add_async("alice", "open sesame").await?;
        assert_eq!(users.list_async().await?[0].name, "alice");
        assert!(users.remove_async("alice").await?);
        Ok(())
    })
}

fn job_is_extended_and_released(site: &Site) -> Result<()> {
    send(&site.broker.topic("orders").create()?, 0..1)?;
    let queue = site.broker.queue("packers").topic("orders").build()?;
    block_on(async {
        let mut job = queue.take_async().await?;
        job.extend_async(TEST_TIMEOUT).await?;
        job.release_async(Duration::ZERO).await?;
        assert_eq!(queue.metrics_async().await?.unfinished(), 1);
        queue.take_async().await?.ack_async().await?;
        assert_eq!(queue.metrics_async().await?.unfinished(), 0);
        Ok(())
    })
}

#[test]
fn commit_of_a_deleted_offset_does_not_block_its_thread() -> Result<()> {
    struct Idle;
    impl Wake for Idle {
        fn wake(self: std::sync::Arc<Self>) {}
    }
    let site = Site::single();
    let proxy = Proxy::start(site.addresses[0])?;
    let remote = proxy.connect()?;
    let orders = remote.topic("orders").create()?;
    send(&orders, 0..4)?;
    let mut consumer = billing(&remote, Start::Earliest).build()?;
    read_to_end(&mut consumer)?;
    orders.delete_records_before(0, 2)?;
    assert_eq!(orders.offsets(0)?, 2..4);
    let client = std::thread::spawn(move || {
        let mut commit = pin!(consumer.commit_offsets_async([(partition_of("orders", 0), 1)]));
        let waker = Waker::from(std::sync::Arc::new(Idle));
        assert!(proxy.while_paused(|| commit.as_mut().poll(&mut Context::from_waker(&waker)).is_pending()));
        block_on(commit)
    });
    let refused = join_thread("the commit", client);
    assert!(matches!(refused, Err(Error::OffsetOutOfRange { first: 2, .. })), "{refused:?}");
    Ok(())
}

//! The sends that need Headwater: named producers, expected offsets and atomic batches.

use anyhow::Result;
use headwater::{Acks, AtomicBatch, Error, Record};

use super::Site;
use crate::support::{block_on, numbered, values};

anywhere! {
    named_producer_resumes_and_fences_its_predecessor,
    named_producer_finds_a_false_duplicate,
    deleted_name_fences_its_producer_and_starts_again,
    conditional_send_appends_only_at_the_expected_offset,
    atomic_batch_reaches_several_topics,
    replicated_acks_need_a_cluster,
    async_send_and_close_deliver_pending_records,
}

fn named_producer_resumes_and_fences_its_predecessor(site: &Site) -> Result<()> {
    let topic = site.broker.topic("t").create()?;
    let mut first = topic.producer_builder().build_idempotent("loader")?;
    assert!(first.produce(0, Record::new("v0"))?.is_new() && first.produce(1, Record::new("v1"))?.is_new());
    let mut second = site.connect().topic("t").open()?.producer_builder().build_idempotent("loader")?;
    assert_eq!(second.stored_up_to()?, Some(1));
    let outcomes = second.send_batch(&[(1, Record::new("v1")), (2, Record::new("v2"))])?;
    assert_eq!(outcomes.iter().map(|outcome| outcome.is_new()).collect::<Vec<_>>(), [false, true]);
    assert!(matches!(first.produce(3, Record::new("late")), Err(Error::ProducerFenced { epoch: 0, current: 1, .. })));
    assert_eq!(values(&topic), numbered(0..3));
    Ok(())
}

fn deleted_name_fences_its_producer_and_starts_again(site: &Site) -> Result<()> {
    let topic = site.broker.topic("t").create()?;
    let open = |name| topic.producer_builder().build_idempotent(name);
    let mut deleted = open("a")?;
    deleted.produce(0, Record::new("v0"))?;
    open("b")?.produce(0, Record::new("v1"))?;
    assert_eq!([topic.delete_producer_name("a")?, topic.delete_producer_name("a")?], [true, false]);
    assert_eq!(topic.producer_names()?, ["b"]);
    assert!(matches!(deleted.produce(1, Record::new("late")), Err(Error::ProducerFenced { .. })));
    assert!(open("a")?.produce(0, Record::new("v2"))?.is_new());
    assert!(!open("b")?.produce(0, Record::new("v1"))?.is_new());
    Ok(())
}

fn named_producer_finds_a_false_duplicate(site: &Site) -> Result<()> {
    let topic = site.broker.topic("t").create()?;
    let mut producer = topic.producer_builder().build_idempotent("loader")?;
    (0..4).try_for_each(|number| producer.produce(number, Record::new("first")).map(drop))?;
    assert!(!producer.produce(2, Record::new("first"))?.is_new());
    assert_eq!(producer.produce(2, Record::new("other")).expect_err("refused").kind(), "invalid_record");
    Ok(())
}

fn conditional_send_appends_only_at_the_expected_offset(site: &Site) -> Result<()> {
    let topic = site.broker.topic("t").create()?;
    let mut producer = topic.producer()?;
    let _pending = producer.produce_nowait(Record::new("v0"))?;
    assert_eq!(producer.send_batch_if_next_offset(0, 1, &[Record::new("v1"), Record::new("v2")])?, 1..3);
    let stale = producer.send_batch_if_next_offset(0, 1, &[Record::new("v1"), Record::new("v2")]);
    assert!(matches!(stale, Err(Error::UnexpectedOffset { expected: 1, end: 3, .. })), "{stale:?}");
    assert_eq!(producer.produce(Record::new("v3"))?.offset, 3);
    assert_eq!(values(&topic), numbered(0..4));
    Ok(())
}

fn atomic_batch_reaches_several_topics(site: &Site) -> Result<()> {
    let topics = [site.broker.topic("a").atomic_batches().create()?, site.broker.topic("b").atomic_batches().create()?];
    let mut batch = AtomicBatch::new();
    for topic in &topics {
        batch.produce(&mut topic.producer()?, Record::new(topic.name().as_str()))?;
    }
    // Only a cluster needs the setting.
    let plain = batch.produce(&mut site.broker.topic("plain").create()?.producer()?, Record::new("plain"));
    assert_eq!(plain.err().map(|error| error.kind()), site.is_cluster().then_some("not_atomic"));
    batch.send()?;
    assert_eq!([values(&topics[0]), values(&topics[1])], [["a"], ["b"]]);
    Ok(())
}

fn replicated_acks_need_a_cluster(site: &Site) -> Result<()> {
    let built = site.broker.topic("t").create()?.producer_builder().acks(Acks::Replicated).build();
    assert_eq!(built.err().map(|error| error.kind()), (!site.is_cluster() && !site.is_kafka()).then_some("no_cluster"));
    Ok(())
}

fn async_send_and_close_deliver_pending_records(site: &Site) -> Result<()> {
    let (topic, other) = (site.broker.topic("t").create()?, site.connect());
    let mut producer = crate::support::lingering_producer(&other.topic("t").open()?, Acks::Synced);
    block_on(producer.send_async(Record::new("v0")))?;
    let pending = producer.produce_nowait(Record::new("v1"))?;
    other.close(crate::support::TEST_TIMEOUT)?;
    assert_eq!(pending.wait()?, 1);
    assert_eq!(producer.produce(Record::new("late")).expect_err("refused").kind(), "closed");
    if site.is_remote() {
        assert_eq!(values(&topic), numbered(0..2));
    }
    Ok(())
}

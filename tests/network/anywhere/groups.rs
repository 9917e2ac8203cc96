//! Consumer groups: commits, rebalances, evictions, static members and exactly-once processing.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::Result;
use headwater::fault::{Api, Fault};
use headwater::{Assignor, AtomicBatch, Broker, Consumer, ConsumerBuilder, Error, Event, Record, Start, Topic};

use super::Site;
use crate::support::waiting::until_some;

anywhere! {
    group_reads_to_the_end_and_resumes_at_its_commit,
    commit_returns_to_a_dropped_batch,
    closing_leaves_the_group,
    revoked_partition_moves_only_after_its_commit,
    classic_member_commits_before_its_partition_moves,
    latest_start_survives_a_rebalance,
    latest_does_not_return_to_an_uncommitted_earliest,
    running_latest_group_reads_partitions_that_go_to_a_new_member,
    latest_group_reads_a_partition_that_was_added_in_its_absence,
    latest_group_starts_by_one_rule,
    latest_group_does_not_replay_a_topic_with_an_old_name,
    member_that_stops_polling_is_evicted_and_fenced,
    static_member_replaces_its_predecessor,
    returning_static_member_follows_new_partitions,
    group_follows_new_partitions_and_topics,
    commit_with_stores_the_output_once,
}

const SHORT: Duration = Duration::from_millis(20);

/// Repeats `is_so` until it returns `true` or fails.
#[track_caller]
pub(super) fn until(what: &str, mut is_so: impl FnMut() -> Result<bool>) -> Result<()> {
    until_some(what, || is_so().map(|is_so| is_so.then_some(())).transpose())
}

/// Sends each number to the partition that its remainder selects.
pub(super) fn send(topic: &Topic, numbers: std::ops::Range<u8>) -> Result<()> {
    let (mut producer, partitions) = (topic.producer()?, topic.partition_count());
    for number in numbers {
        producer.produce(Record::new(&[number]).partition(u32::from(number) % partitions))?;
    }
    Ok(())
}

pub(super) fn billing(broker: &Broker, start: Start) -> ConsumerBuilder {
    broker.consumer("billing", start).topics(["orders"])
}

/// Reads and commits in the manual's way, and returns the sorted numbers.
pub(super) fn read_to_end(consumer: &mut Consumer) -> Result<Vec<u8>> {
    let mut numbers = Vec::new();
    while let Some(batch) = consumer.poll(Duration::ZERO)? {
        numbers.extend(batch.iter().map(|record| record.value()[0]));
        batch.commit()?;
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Polls once without a commit.
fn poll(consumer: &mut Consumer) -> Result<Vec<u8>> {
    let Some(batch) = consumer.poll(SHORT)? else { return Ok(Vec::new()) };
    let numbers = batch.iter().map(|record| record.value()[0]).collect();
    batch.mark_processed();
    Ok(numbers)
}

/// Polls without a commit until `count` records have arrived, and returns the sorted numbers.
fn receive(consumer: &mut Consumer, count: usize) -> Result<Vec<u8>> {
    let mut numbers = Vec::new();
    until("the records", || {
        numbers.extend(poll(consumer)?);
        Ok(numbers.len() >= count)
    })?;
    numbers.sort_unstable();
    Ok(numbers)
}

fn group_reads_to_the_end_and_resumes_at_its_commit(site: &Site) -> Result<()> {
    let orders = site.broker.topic("orders").partitions(3).create()?;
    for sent in [0..30, 30..40, 40..40, 40..41] {
        send(&orders, sent.clone())?;
        let mut consumer = billing(&site.broker, Start::Earliest).max_poll_records(7).build()?;
        assert_eq!(consumer.lag(), sent.len() as u64);
        assert_eq!(read_to_end(&mut consumer)?, Vec::from_iter(sent));
        assert_eq!(consumer.lag(), 0);
    }
    Ok(())
}

fn commit_returns_to_a_dropped_batch(site: &Site) -> Result<()> {
    send(&site.broker.topic("orders").create()?, 0..3)?;
    let mut consumer = billing(&site.broker, Start::Earliest).max_poll_records(1).build()?;
    until("a batch to drop", || Ok(consumer.poll(SHORT)?.is_some()))?;
    let error =
        consumer.poll(Duration::from_secs(30))?.expect("the second record").commit().expect_err("a batch was dropped");
    assert_eq!(error.kind(), "batch_dropped");
    assert_eq!(read_to_end(&mut consumer)?, [0, 1, 2]);
    Ok(())
}

fn closing_leaves_the_group(site: &Site) -> Result<()> {
    site.broker.topic("orders").create()?;
    let other = site.connect();
    let mut consumer = billing(&other, Start::Earliest).build()?;
    site.broker.group("billing").reset(Start::Earliest, ["orders"]).expect_err("the group has a member");
    other.close(Duration::from_secs(30))?;
    assert!(consumer.poll(SHORT).expect_err("the broker is closed").is_closed());
    if site.is_remote() {
        site.broker.group("billing").reset(Start::Earliest, ["orders"])?;
    }
    Ok(())
}

fn hand_over(site: &Site, assignor: Assignor) -> Result<()> {
    let orders = site.broker.topic("orders").partitions(2).create()?;
    send(&orders, 0..10)?;
    let mut first = billing(&site.broker, Start::Earliest).assignor(assignor).build()?;
    assert_eq!(receive(&mut first, 10)?, Vec::from_iter(0..10));
    let (other, joined) = (site.connect(), Mutex::new(None));
    std::thread::scope(|scope| {
        // A classic join waits for the first member, which this thread has to poll.
        let joining = scope.spawn(|| {
            let second = billing(&other, Start::Earliest).assignor(assignor).build();
            *joined.lock().expect("not poisoned") = Some(second);
        });
        let mut revoked = None;
        until("the revocation", || {
            if let Some(Event::Revoked(partitions)) = first.poll_event(SHORT)? {
                revoked = Some(partitions);
            }
            Ok(revoked.is_some())
        })?;
        // This spans several heartbeats of both members.
        let since = Instant::now();
        until("the heartbeats", || {
            if let Some(Ok(second)) = &mut *joined.lock().expect("not poisoned") {
                assert!(second.poll(SHORT)?.is_none() && second.positions().is_empty());
            }
            Ok(since.elapsed() > Duration::from_millis(1500))
        })?;
        revoked.expect("just checked").commit_positions()?;
        until("the join", || {
            assert!(poll(&mut first)?.is_empty(), "committed records came again");
            Ok(joining.is_finished())
        })
    })?;
    let mut second = joined.into_inner().expect("not poisoned").expect("the thread has ended")?;
    until("one partition each", || {
        assert_eq!((poll(&mut first)?, poll(&mut second)?), (vec![], vec![]), "committed records came again");
        Ok((first.positions().len(), second.positions().len()) == (1, 1))
    })?;
    assert_eq!(second.positions()[0].1, 5);
    send(&orders, 10..12)?;
    assert_eq!(receive(&mut first, 1)?[0] + receive(&mut second, 1)?[0], 10 + 11);
    Ok(())
}

fn revoked_partition_moves_only_after_its_commit(site: &Site) -> Result<()> {
    hand_over(site, Assignor::CooperativeSticky)
}

/// A remote member with this assignor uses the classic protocol.
fn classic_member_commits_before_its_partition_moves(site: &Site) -> Result<()> {
    hand_over(site, Assignor::RoundRobin)
}

fn latest_does_not_return_to_an_uncommitted_earliest(site: &Site) -> Result<()> {
    let orders = site.broker.topic("orders").create()?;
    send(&orders, 0..2)?;
    let mut first = billing(&site.broker, Start::Earliest).build()?;
    assert_eq!(receive(&mut first, 2)?, [0, 1]);
    first.commit_offsets([])?;
    drop(first);
    let mut second = billing(&site.broker, Start::Latest).build()?;
    until("the start", || {
        assert!(poll(&mut second)?.is_empty(), "the group has read old records");
        Ok(second.positions().iter().any(|it| it.1 == 2))
    })
}

fn latest_start_survives_a_rebalance(site: &Site) -> Result<()> {
    let orders = site.broker.topic("orders").partitions(2).create()?;
    send(&orders, 0..4)?;
    let first = billing(&site.broker, Start::Latest).build()?;
    send(&orders, 4..8)?;
    let mut second = billing(&site.connect(), Start::Latest).build()?;
    drop(first);
    assert_eq!(receive(&mut second, 4)?, [4, 5, 6, 7]);
    Ok(())
}

fn running_latest_group_reads_partitions_that_go_to_a_new_member(site: &Site) -> Result<()> {
    let orders = site.broker.topic("orders").create()?;
    let mut first = billing(&site.broker, Start::Latest).build()?;
    until("the start", || Ok(poll(&mut first)?.is_empty() && first.positions().len() == 1))?;
    // A commit is applied after the start offset. This one is empty, so the group has made no progress.
    first.commit_offsets([])?;
    orders.alter(|config| config.partitions = 4)?;
    send(&orders, 1..4)?;
    let (mut second, mut numbers) =
        (billing(&site.connect(), Start::Latest).build()?, std::collections::BTreeSet::new());
    until("the records of the added partitions", || {
        numbers.extend(poll(&mut second)?.into_iter().chain(poll(&mut first)?));
        Ok(numbers.len() == 3)
    })
}

fn latest_group_reads_a_partition_that_was_added_in_its_absence(site: &Site) -> Result<()> {
    let orders = site.broker.topic("orders").create()?;
    let join = || billing(&site.broker, Start::Latest).build();
    drop(join()?);
    orders.alter(|config| config.partitions = 2)?;
    send(&orders, 1..2)?;
    let mut consumer = join()?;
    assert_eq!(receive(&mut consumer, 1)?, [1]);
    consumer.commit_offsets(consumer.positions())?;
    send(&orders, 2..3)?;
    consumer.poll(Duration::from_secs(60))?.expect("a record").commit()?;
    drop(consumer);

    orders.alter(|config| config.partitions = 3)?;
    send(&orders, 3..6)?;
    assert_eq!(receive(&mut join()?, 3)?, [3, 4, 5]);
    Ok(())
}

fn member_that_stops_polling_is_evicted_and_fenced(site: &Site) -> Result<()> {
    send(&site.broker.topic("orders").create()?, 0..3)?;
    let mut slow = billing(&site.broker, Start::Earliest).max_poll_interval(Duration::from_secs(1)).build()?;
    let held = slow.poll(Duration::from_secs(60))?.expect("records");
    let mut other = billing(&site.connect(), Start::Earliest).build()?;
    assert_eq!(receive(&mut other, 3)?, [0, 1, 2]);
    let refused = held.commit().expect_err("another member has the partition");
    assert!(matches!(refused, Error::Evicted { may_rejoin: true, .. }), "{refused}");
    drop(other);
    assert_eq!(receive(&mut slow, 3)?, [0, 1, 2], "the fenced commit has no effect");
    Ok(())
}

fn static_member_replaces_its_predecessor(site: &Site) -> Result<()> {
    let orders = site.broker.topic("orders").create()?;
    send(&orders, 0..3)?;
    let join = || billing(&site.connect(), Start::Earliest).group_instance_id("host-1").build();
    let mut old = join()?;
    assert_eq!(read_to_end(&mut old)?, [0, 1, 2]);
    let mut new = join()?;
    until("the fencing", || Ok(matches!(old.poll(SHORT), Err(Error::Evicted { may_rejoin: false, .. }))))?;
    send(&orders, 3..4)?;
    assert_eq!(receive(&mut new, 1)?, [3]);
    drop((old, new));
    if site.is_remote() {
        let members = site.broker.group("billing").describe()?.members;
        assert_eq!(Vec::from_iter(members.iter().map(|member| member.instance.as_deref())), [Some("host-1")]);
    }
    assert_eq!(read_to_end(&mut join()?)?, [3]);
    Ok(())
}

/// A remote static member leads a classic group, so nobody else notices the partitions.
fn returning_static_member_follows_new_partitions(site: &Site) -> Result<()> {
    let orders = site.broker.topic("orders").create()?;
    let join = || billing(&site.broker, Start::Earliest).group_instance_id("host-1").build();
    drop(join()?);
    let mut consumer = join()?;
    orders.alter(|config| config.partitions = 2)?;
    send(&orders, 1..2)?;
    assert_eq!(receive(&mut consumer, 1)?, [1]);
    drop(consumer);

    orders.alter(|config| config.partitions = 3)?;
    send(&orders, 2..3)?;
    let mut consumer = join()?;
    until("the partition that was added in its absence", || Ok(poll(&mut consumer)?.contains(&2)))
}

fn group_follows_new_partitions_and_topics(site: &Site) -> Result<()> {
    let other = site.connect();
    let orders = other.topic("orders").create()?;
    let mut consumer = site.broker.consumer("billing", Start::Earliest).topics_matching("orders*").build()?;
    orders.alter(|config| config.partitions = 2)?;
    send(&orders, 0..2)?;
    send(&other.topic("orders.eu").create()?, 2..3)?;
    assert_eq!(receive(&mut consumer, 3)?, [0, 1, 2]);
    other.delete_topic("orders.eu")?;
    send(&other.topic("orders.eu").create()?, 3..4)?;
    assert_eq!(receive(&mut consumer, 1)?, [3]);
    Ok(())
}

fn commit_with_stores_the_output_once(site: &Site) -> Result<()> {
    send(&site.broker.topic("orders").create()?, 0..6)?;
    let invoices = site.broker.topic("invoices").atomic_batches().create()?;
    let mut producer = invoices.producer()?;
    let mut output_of = |batch: &headwater::Batch<'_>| {
        let mut output = AtomicBatch::new();
        batch.iter().try_for_each(|order| output.produce(&mut producer, Record::new(order.value())).map(drop))?;
        Ok::<_, Error>(output)
    };
    let join = || billing(&site.broker, Start::Earliest).max_poll_records(1);
    for builder in [join(), join().assignor(Assignor::RoundRobin)] {
        let mut consumer = builder.build()?;
        let batch = consumer.poll(Duration::from_secs(60))?.expect("a record");
        let output = output_of(&batch)?;
        batch.commit_with(output)?;
    }
    let mut old = join().group_instance_id("host-1").build()?;
    let held = old.poll(Duration::from_secs(60))?.expect("a record");
    let late = output_of(&held)?;
    let mut new = join().group_instance_id("host-1").build()?;
    let refused = held.commit_with(late).expect_err("the member has been replaced");
    assert!(matches!(*refused.error, Error::Evicted { .. }), "{refused}");
    while let Some(batch) = new.poll(Duration::ZERO)? {
        let output = output_of(&batch)?;
        batch.commit_with(output)?;
    }
    assert_eq!(receive(&mut invoices.consumer(Start::Earliest).build()?, 6)?, [0, 1, 2, 3, 4, 5]);
    assert_eq!(site.broker.group("billing").offsets()?[0].offset, 6);
    Ok(())
}

#[test]
fn close_waits_for_a_slow_coordinator() -> Result<()> {
    let site = Site::single();
    site.server.topic("orders").create()?;
    let _consumer = billing(&site.broker, Start::Earliest).build()?;
    site.nodes[0].0.inject_fault(Fault::delay(Api::ConsumerGroupHeartbeat, Duration::from_secs(5)))?;
    // The member cannot leave before it has the response to this heartbeat.
    site.nodes[0].0.wait_for_faults(Duration::from_secs(60))?;
    site.broker.close(Duration::from_secs(60))?;
    site.server.group("billing").reset(Start::Earliest, ["orders"])?;
    Ok(())
}

#[test]
fn member_continues_after_its_coordinator_is_gone() -> Result<()> {
    let mut site = Site::cluster();
    let orders = site.broker.topic("orders").create()?;
    send(&orders, 0..3)?;
    let mut consumer = billing(&site.broker, Start::Earliest).build()?;
    assert_eq!(read_to_end(&mut consumer)?, [0, 1, 2]);
    let coordinates =
        |node: &Broker| node.cluster().map(|it| it.status()).is_ok_and(|it| it.shards[0].leader == it.node);
    let mut coordinator = None;
    until("a coordinator", || {
        coordinator = site.nodes.iter().position(|(_, node)| coordinates(node));
        Ok(coordinator.is_some())
    })?;
    site.nodes.remove(coordinator.expect("the wait has ended")).1.close(Duration::from_secs(30))?;
    send(&orders, 3..4)?;
    assert_eq!(read_to_end(&mut consumer)?, [3]);
    assert_eq!(site.broker.group("billing").offsets()?[0].offset, 4);
    Ok(())
}

#[test]
fn member_without_broker_reports_it_and_continues_when_the_broker_is_back() -> Result<()> {
    let server = Broker::in_memory()?;
    let (orders, address) = (server.topic("orders").create()?, crate::ports::addresses(1).remove(0));
    let listener = server.listen(&*address)?;
    let remote = super::connect_within(&listener, Duration::from_secs(6));
    let mut consumer = billing(&remote, Start::Earliest).build()?;
    drop(listener);
    until("an error without partitions", || {
        Ok(matches!(consumer.poll(SHORT), Err(Error::Timeout { .. })) && consumer.positions().is_empty())
    })?;
    assert_ne!(consumer.lag(), 0);

    let _listener = server.listen(&*address)?;
    send(&orders, 0..1)?;
    // The first poll without an error has the record, so the old member has not kept the partition.
    until("the record", || match consumer.poll(Duration::ZERO) {
        Err(Error::Timeout { .. }) => Ok(false),
        polled => Ok(polled?.expect("a record").len() == 1),
    })
}

#[test]
#[ignore = "needs confluent-kafka; run tests/connect/run"]
fn groups_work_on_old_and_new_brokers() -> Result<()> {
    for is_kafka_2_1 in [false, true] {
        let mut mock = super::mock::Mock::start();
        if is_kafka_2_1 {
            mock.run("kafka_2_1");
        }
        let broker = mock.connect();
        let orders = mock.topic(&broker, "orders");
        // The mock delays a classic rebalance until the session timeout is nearly over.
        let join = || billing(&broker, Start::Earliest).session_timeout(Duration::from_secs(6)).build();
        for sent in [0..9, 9..12] {
            send(&orders, sent.clone())?;
            assert_eq!(read_to_end(&mut join()?)?, Vec::from_iter(sent));
        }
        send(&orders, 12..13)?;
        let mut consumer = join()?;
        let batch = consumer.poll(Duration::from_secs(60))?.expect("a record");
        let refused = batch.commit_with(AtomicBatch::new()).expect_err("the broker is not Headwater");
        assert!(refused.to_string().contains("needs a Headwater broker"), "{refused}");
    }
    Ok(())
}

fn latest_group_does_not_replay_a_topic_with_an_old_name(site: &Site) -> Result<()> {
    check_old_name(|| site.connect())
}

/// Lets a group go on without a deleted topic, and later subscribe to a new topic of that name.
pub(super) fn check_old_name(connect: impl Fn() -> Broker) -> Result<()> {
    let broker = connect();
    let join = |names: &[&str]| connect().consumer("billing", Start::Latest).topics(names.iter().copied()).build();
    let settle = |member: &mut Consumer, partitions| {
        until("the partitions", || poll(member).map(|_| member.positions().len() == partitions))?;
        anyhow::Ok(member.commit_offsets(member.positions())?)
    };
    ["orders", "refunds", "audit"].iter().try_for_each(|name| broker.topic(name).create().map(drop))?;
    let mut first = join(&["orders", "refunds", "audit"])?;
    settle(&mut first, 3)?;
    broker.delete_topic("orders")?;
    let mut second = join(&["refunds", "audit"])?;
    drop(first);
    settle(&mut second, 2)?;

    let orders = broker.topic("orders").create()?;
    send(&orders, 0..3)?;
    let mut third = join(&["orders", "audit"])?;
    until("the start in the new topic", || {
        poll(&mut second)?;
        assert_eq!(poll(&mut third)?, [0_u8; 0]);
        Ok(third.position(&crate::support::partition_of("orders", 0)) == Some(3))
    })
}

fn latest_group_starts_by_one_rule(site: &Site) -> Result<()> {
    check_start_rule(|| site.connect())
}

/// Checks the rows of the table on `Start`. Each member has a handle of its own.
pub(super) fn check_start_rule(connect: impl Fn() -> Broker) -> Result<()> {
    let broker = connect();
    let create = |name: &str| broker.topic(name).partitions(2).retention(headwater::Retention::forever()).create();
    let send_old = |topic: &Topic, partition, number| -> Result<()> {
        topic.producer()?.produce(Record::new(&[number]).partition(partition).timestamp(headwater::Timestamp(1)))?;
        Ok(())
    };
    let join = |names: &[&str]| {
        connect().consumer("billing", Start::Latest).topics(names.iter().copied()).topics_matching("shop.*").build()
    };
    // Returns what a lone member reads before it is at the end of all its partitions.
    let visit = |names: &[&str], partitions| -> Result<(Vec<u8>, Consumer)> {
        let (mut member, mut numbers) = (join(names)?, Vec::new());
        until("the ends", || {
            numbers.extend(read_to_end(&mut member)?);
            Ok(member.positions().len() == partitions && member.lag() == 0)
        })?;
        member.commit_offsets(member.positions())?;
        numbers.sort_unstable();
        Ok((numbers, member))
    };
    let leave = |member: Consumer| {
        drop(member);
        until("the member to leave", || Ok(broker.group("billing").describe()?.members.is_empty()))
    };
    let orders = create("orders")?;
    send(&create("refunds")?, 0..2)?;
    let (numbers, member) = visit(&["orders", "refunds"], 4)?;
    assert!(numbers.is_empty(), "{numbers:?}");
    leave(member)?;
    broker.group("billing").reset(Start::Latest, ["orders"])?;

    orders.alter(|config| config.partitions = 3)?;
    send_old(&orders, 2, 2)?;
    send(&create("shop.eu")?, 3..5)?;
    send(&create("audit")?, 5..7)?;
    broker.delete_topic("refunds")?;
    send(&create("refunds")?, 7..9)?;
    let names = ["orders", "refunds", "audit"];
    let (numbers, mut first) = visit(&names, 9)?;
    assert_eq!(numbers, [2, 3, 4]);

    broker.delete_topic("orders")?;
    let orders = create("orders")?;
    (0..2).try_for_each(|partition| send_old(&orders, partition, 9 + partition as u8))?;
    let (mut second, mut numbers) = (join(&names)?, std::collections::BTreeSet::new());
    until("the records of the recreated topic", || {
        // The first member reports the deletion.
        numbers.extend(poll(&mut second)?.into_iter().chain(poll(&mut first).unwrap_or_default()));
        Ok(numbers.iter().eq(&[9, 10]))
    })
}

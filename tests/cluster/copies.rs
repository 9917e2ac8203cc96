//! An application with a node in each of its copies: every call works on every node, also while nodes come and go.

use std::time::Duration;

use anyhow::{Context, Result};
use headwater::time::Clock;
use headwater::{
    AtomicBatch, Broker, Delivery, JobAction, JobOptions, JobState, Queue, Record, Start, Timestamp, TopicPartition,
};

use crate::placement::{Machines, PARTITIONS, TIMEOUT};
use crate::until;

fn mailers(node: &Broker) -> headwater::Result<Queue> {
    node.queue("mailers").topic("mails").dead_letter("dead").max_deliveries(1).build()
}

fn send(node: &Broker, count: usize) -> Result<()> {
    node.topic("mails").open_or_create()?.producer()?.send_batch(&vec![Record::new("ann"); count])?;
    Ok(())
}

fn take(queue: &Queue) -> Result<Delivery> {
    queue.take(Duration::ZERO)?.context("the queue seems to be empty")
}

#[test]
fn every_node_takes_and_steers_the_job_that_it_has_just_sent() -> Result<()> {
    let nodes = Machines::new().open_all(3);
    nodes[0].topic("mails").create()?;
    let queues = nodes.iter().map(mailers).collect::<Result<Vec<_>, _>>()?;
    for (node, queue) in nodes.iter().zip(&queues).cycle().take(30) {
        send(node, 1)?;
        take(queue)?.ack()?;
        let sent = node.topic("mails").open()?.producer()?.produce(Record::new("bob"))?;
        assert_eq!(queue.metrics()?.unfinished(), 1);
        assert_eq!(queue.job(sent, JobAction::Cancel)?.map(|job| job.state), Some(JobState::Cancelled));
    }
    Ok(())
}

#[test]
fn no_node_calls_a_queue_empty_after_another_has_sent_a_job() -> Result<()> {
    // Each node lacks some of the partitions.
    let nodes = Machines::new().open_all(4);
    nodes[0].topic("mails").partitions(PARTITIONS).create()?;
    let queues = nodes.iter().map(mailers).collect::<Result<Vec<_>, _>>()?;
    for (sender, node) in nodes.iter().enumerate() {
        let mut producer = node.topic("mails").open()?.producer()?;
        for (partition, queue) in (0..PARTITIONS).cycle().zip(queues.iter().cycle()).take(40) {
            producer.produce(Record::new("ann").partition(partition))?;
            assert_ne!(queue.metrics()?.unfinished(), 0, "node {sender}, partition {partition}");
            queue.take(TIMEOUT)?.context("no job")?.ack()?;
            assert_eq!(queue.metrics()?.unfinished(), 0);
        }
    }
    Ok(())
}

#[test]
fn orderly_stop_of_any_node_costs_no_delivery() -> Result<()> {
    for (stopped, closes) in [(0, true), (0, false), (1, true), (1, false)] {
        let mut nodes = Machines::new().open_all(3);
        send(&nodes[0], 1)?;
        let queues = nodes.iter().map(mailers).collect::<Result<Vec<_>, _>>()?;
        let running = take(&queues[1])?;
        // This stores the delivery count.
        queues[0].set_paused(true).and_then(|()| queues[0].set_paused(false))?;
        let node = nodes.remove(stopped);
        if closes {
            node.close(TIMEOUT)?
        } else {
            drop(node)
        }
        if stopped == 0 {
            running.release(Duration::ZERO)?;
            assert_eq!(take(&queues[2])?.delivery_count(), 1);
            continue;
        }
        assert_eq!(queues[2].take(TIMEOUT)?.context("the job has died")?.delivery_count(), 1);
        until("the worker to learn of its loss", || running.is_cancelled());
    }
    Ok(())
}

#[test]
fn ack_follows_the_queue_unless_its_worker_was_told_to_stop() -> Result<()> {
    let machines = Machines::new();
    let mut nodes = machines.open_all(3);
    send(&nodes[0], 4)?;
    let queues = [mailers(&nodes[0])?, mailers(&nodes[1])?];
    let [first, second, third, told] = [(); 4].map(|()| take(&queues[1]).expect("a job"));
    nodes.pop().expect("a node").close(TIMEOUT)?;
    nodes.remove(0).close(TIMEOUT)?;
    until("the worker to give up", || told.is_cancelled());
    let _others = [0, 2].map(|at| machines.open(at));
    until("a quorum", || queues[1].metrics().is_ok());
    first.ack()?;
    queues[1].ack_all([second, third])?;
    assert_eq!(told.ack().map_err(|error| error.kind()), Err("delivery_expired"));
    assert_eq!(queues[1].metrics()?.unfinished(), 1);
    // The new owner first reserves that job for its worker.
    assert_eq!(queues[1].take(TIMEOUT)?.map(|job| (job.offset(), job.delivery_count())), Some((3, 1)));
    Ok(())
}

#[test]
fn restarted_node_denies_nothing_that_was_committed_in_its_absence() -> Result<()> {
    let machines = Machines::new();
    let mut nodes = machines.open_all(3);
    send(&nodes[2], 100)?;
    for round in 0..5 {
        nodes.remove(2).close(TIMEOUT)?;
        let (name, end) = (format!("new-{round}"), 200 + 100 * round);
        send(&nodes[0], 100)?;
        nodes[0].topic(&name).create()?;
        nodes[0].group(&name).reset(Start::Latest, ["mails"])?;
        nodes.push(machines.open(2));
        let mails = || nodes[2].topic("mails").open();
        match round {
            0 => drop(nodes[2].topic(&name).open()?),
            1 => assert_eq!(mails()?.offsets(0)?, 0..end),
            2 => assert_eq!(nodes[2].group(&name).offsets()?.first().map(|it| it.offset), Some(end)),
            3 => {
                let partition = TopicPartition { topic: mails()?.name().clone(), partition: 0 };
                mails()?.consumer(Start::Earliest).build()?.seek(&partition, end)?;
            }
            _ => {
                let (mut reader, mut count) = (mails()?.consumer(Start::Earliest).build()?, 0);
                while let Some(batch) = reader.poll(Duration::ZERO)? {
                    count += batch.len() as u64;
                }
                assert_eq!(count, end);
            }
        }
    }
    Ok(())
}

#[test]
fn node_that_starts_alone_reports_timeouts_instead_of_absences() -> Result<()> {
    let machines = Machines::new();
    send(&machines.open_all(3)[0], 1)?;
    let node = machines.open_as(0, machines.cluster(0).request_timeout(Duration::from_secs(1)));
    until("the node to serve what it has", || node.topic("mails").open().is_ok());
    let mails = node.topic("mails").open()?;
    let mut reader = mails.consumer(Start::Earliest).build()?;
    let end = std::iter::repeat_with(|| reader.poll(Duration::ZERO).map(|it| it.is_some()))
        .find(|it| !matches!(it, Ok(true)));
    let results = [node.topic("other").open().map(drop), mails.offsets(0).map(drop), end.expect("an end").map(drop)];
    assert_eq!(results.map(|result| result.map_err(|error| error.kind())), [Err("timeout"); 3]);
    assert!(reader.lag() > 0);
    Ok(())
}

#[test]
fn node_that_starts_with_an_old_clock_does_not_make_a_delayed_job_due() -> Result<()> {
    const DAY: Duration = Duration::from_secs(86_400);
    let machines = Machines::new();
    let mut nodes = machines.open_all(3);
    nodes[2].topic("mails").create()?;
    nodes.remove(2).close(TIMEOUT)?;
    let old = Clock::manual(Timestamp::from(std::time::SystemTime::now() - 3 * DAY));
    let node = machines.builder(2).clock(old).cluster(machines.cluster(2)).open()?;
    let sent =
        node.topic("mails").open()?.producer()?.produce(Record::new("ann").job(&JobOptions::new().delay(DAY)))?;
    assert_eq!(mailers(&nodes[0])?.job(sent, JobAction::LookUp)?.map(|job| job.state), Some(JobState::Waiting));
    Ok(())
}

#[test]
fn commit_outlasts_ten_seconds_without_a_quorum() -> Result<()> {
    let machines = Machines::new();
    let mut nodes = machines.open_all(3);
    send(&nodes[0], 1)?;
    let mut billing = nodes[0].consumer("billing", Start::Earliest).topics(["mails"]).build()?;
    let batch = billing.poll(TIMEOUT)?.context("a record")?;
    nodes.truncate(1);
    let others = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_secs(10)); // the length of the outage
        [1, 2].map(|at| machines.open(at))
    });
    batch.commit()?;
    let others = others.join().expect("no panic");
    until("the commit", || others[0].group("billing").offsets().is_ok_and(|it| it.iter().any(|it| it.offset == 1)));
    Ok(())
}

#[test]
fn deleted_queue_leaves_no_topics_and_its_name_can_be_used_again() -> Result<()> {
    let machines = Machines::new();
    let nodes = machines.open_all(3);
    let logs = || machines.disks[0].files().iter().filter(|file| file.ends_with("control")).count();
    send(&nodes[0], 2)?;
    take(&mailers(&nodes[0])?)?.ack()?;
    let before = logs();
    let auditors = || nodes[1].queue("auditors").topic("mails").build();
    for _ in 0..2 {
        let job = take(&auditors()?)?;
        assert_eq!(job.offset(), 0);
        job.ack()?;
        assert!(logs() > before);
        until("the deletion", || nodes[2].group("auditors").delete().is_ok());
        until("its topics to go", || nodes.iter().all(|node| node.housekeep().is_ok()) && logs() == before);
    }
    assert_eq!(take(&mailers(&nodes[2])?)?.offset(), 1);
    Ok(())
}

#[test]
fn node_with_an_empty_disk_uses_the_queue_at_once() -> Result<()> {
    let mut machines = Machines::new();
    let mut nodes = machines.open_all(3);
    send(&nodes[1], 1)?;
    let _queue = mailers(&nodes[1])?;
    let mut billing = nodes[1].consumer("billing", Start::Earliest).topics(["mails"]).build()?;
    let batch = billing.poll(TIMEOUT)?.context("a record")?;
    drop(nodes.remove(2));
    machines.disks.swap(2, 3);
    let new = machines.open(2);
    batch.commit()?;
    assert_eq!(take(&mailers(&new)?)?.offset(), 0);
    Ok(())
}

#[test]
fn owner_without_a_quorum_does_not_call_its_queue_empty() -> Result<()> {
    let machines = Machines::new();
    let mut nodes = machines.open_all(3);
    drop(nodes.remove(0));
    let node = machines.open_as(0, machines.cluster(0).request_timeout(Duration::from_secs(5)));
    until("the node to catch up", || send(&node, 5).is_ok());
    let queue = mailers(&node)?;
    drop(nodes);
    std::thread::sleep(Duration::from_secs(2)); // longer than the lease
    assert_eq!(queue.take(Duration::ZERO).map(drop).map_err(|error| error.kind()), Err("timeout"));
    // The outcome depends on whether the node has given the queue up yet.
    let unfinished = queue.metrics().map(|metrics| metrics.unfinished());
    assert!(matches!(unfinished, Ok(1..) | Err(headwater::Error::Timeout { .. })), "{unfinished:?}");
    Ok(())
}

#[test]
fn forwarded_handle_steers_only_the_jobs_of_its_topics() -> Result<()> {
    let nodes = Machines::new().open_all(3);
    nodes[0].topic("mails").create()?;
    nodes[0].topic("faxes").create()?.producer()?.produce(Record::new("ann").job(&JobOptions::new().id("7")))?;
    let faxes = nodes[0].queue("mailers").topic("faxes").dead_letter("dead").max_deliveries(1).build()?;
    let mails = mailers(&nodes[1])?;
    assert_eq!(mails.job("7", JobAction::Cancel)?.map(|job| job.state), None);
    take(&faxes)?.reject()?;
    assert_eq!((mails.redrive_as_new(9)?, faxes.redrive_as_new(9)?), (0, 1));
    Ok(())
}

#[test]
fn node_sees_what_the_owner_has_written_for_it() -> Result<()> {
    let nodes = Machines::new().open_all(3);
    send(&nodes[0], 60)?;
    nodes[0].topic("receipts").atomic_batches().create()?;
    let queues = nodes.iter().map(mailers).collect::<Result<Vec<_>, _>>()?;
    for (end, (node, queue)) in (1..=30).zip(nodes.iter().zip(&queues).cycle()) {
        let (receipts, mut batch) = (node.topic("receipts").open()?, AtomicBatch::new());
        batch.produce(&mut receipts.producer()?, Record::new("sent"))?;
        take(queue)?.ack_with(batch)?;
        assert_eq!(receipts.offsets(0)?.end, end);
        take(queue)?.reject()?;
        assert_eq!(node.topic("dead").open()?.offsets(0)?.end, end);
    }
    Ok(())
}

#[test]
fn every_node_reads_the_record_that_it_has_just_sent() -> Result<()> {
    for (at, node) in Machines::new().open_all(3).iter().enumerate() {
        let topic = node.topic(&format!("own-{at}")).create()?;
        let (mut producer, mut reader) = (topic.producer()?, topic.consumer(Start::Earliest).build()?);
        for count in 1..=200 {
            producer.produce_nowait(Record::new("paid"))?.wait()?;
            assert!(count % 2 == 0 || topic.offsets(0)?.end == count, "node {at} lacks record {count}");
            assert_eq!(reader.poll(Duration::ZERO)?.map(|batch| batch.len()), Some(1), "node {at}, record {count}");
        }
    }
    Ok(())
}

#[test]
fn every_death_has_one_letter_after_a_stall_of_all_disks() -> Result<()> {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    let machines = Machines::new();
    drop(machines.open_all(3));
    let open = |at| machines.open_as(at, machines.cluster(at).request_timeout(Duration::from_secs(2)));
    let nodes = [0, 1, 2].map(open);
    crate::placement::until_spread(&nodes);
    send(&nodes[0], 200)?;
    let queue = mailers(&nodes[0])?;
    let is_stalled = Arc::new(AtomicBool::new(false));
    for disk in &machines.disks {
        let is_stalled = Arc::clone(&is_stalled);
        disk.on_operation(move |_, _| until("the disk to go on", || !is_stalled.load(Ordering::Relaxed)));
    }
    let dead = nodes[0].topic("dead").open()?;
    let reject_all = || {
        while !queue.metrics().is_ok_and(|it| it.unfinished() == 0 && it.dead_waiting == 0) {
            drop(queue.take(Duration::from_millis(50)).map(|job| job.map(Delivery::reject)));
        }
    };
    std::thread::scope(|scope| {
        (0..8).for_each(|_| drop(scope.spawn(reject_all)));
        until("some letters", || dead.offsets(0).is_ok_and(|it| it.end > 0));
        is_stalled.store(true, Ordering::Relaxed);
        std::thread::sleep(Duration::from_secs(5)); // longer than the request timeout
        is_stalled.store(false, Ordering::Relaxed);
    });
    until("all letters", || dead.offsets(0).is_ok_and(|it| it.end >= 200));
    assert_eq!(dead.offsets(0)?, 0..200);
    Ok(())
}

#[test]
fn orderly_stop_of_the_owner_lets_other_nodes_settle_their_jobs() -> Result<()> {
    for how in ["close", "close_async", "drop"] {
        let mut nodes = Machines::new().open_all(3);
        send(&nodes[0], 3)?;
        let queues = nodes.iter().map(mailers).collect::<Result<Vec<_>, _>>()?;
        let [acked, deferred] = [take(&queues[1])?, take(&queues[1])?];
        let owner = nodes.remove(0);
        let stop = std::thread::spawn(move || match how {
            "close" => owner.close(TIMEOUT).expect("closed"),
            "drop" => drop(owner),
            _ => tokio::runtime::Runtime::new().expect("a runtime").block_on(owner.close_async()).expect("closed"),
        });
        std::thread::sleep(Duration::from_millis(500)); // the length of the jobs
        let queue = queues[1].clone();
        let next = std::thread::spawn(move || take(&queue).map(|job| job.offset()));
        acked.ack_with(AtomicBatch::new()).context(how)?;
        deferred.release(TIMEOUT).context(how)?;
        stop.join().expect("no panic");
        assert_eq!(next.join().expect("no panic")?, 2, "{how}");
    }
    Ok(())
}

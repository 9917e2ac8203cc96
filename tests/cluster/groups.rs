//! Consumer groups, queues and idempotent producers that span several nodes, including coordinator failover.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::OpKind;
use headwater::{Broker, ClusterConfig, Error, Event, GroupDescription, Record, Start, TopicPartition};

use super::{addresses, open, read_numbers, send_numbers, until};

const PARTITIONS: u32 = 6;
const RECORDS: u32 = 600;

/// The combined observations of all members of a group.
#[derive(Default)]
struct Seen {
    /// Records that were read and committed.
    done: Vec<u32>,
    /// Records that were read, but whose commit has an unknown outcome.
    unsure: BTreeSet<u32>,
    /// The owner of each partition in each generation.
    owners: BTreeMap<(u32, TopicPartition), String>,
    /// Members that have committed at least once.
    workers: BTreeSet<String>,
}

impl Seen {
    fn is_complete(&self) -> bool {
        let all: BTreeSet<u32> = self.done.iter().chain(&self.unsure).copied().collect();
        all.len() == RECORDS as usize
    }
}

fn three() -> Vec<Option<Broker>> {
    let seeds = addresses(3);
    let nodes = ["a", "b", "c"].iter().zip(&seeds);
    nodes.map(|(name, address)| Some(open(name, address, &seeds))).collect()
}

/// Waits for a coordinator and returns the index of its node.
fn coordinator(nodes: &[Option<Broker>]) -> usize {
    let leads = |node: &Broker| {
        let status = node.cluster().expect("a cluster").status();
        status.node.is_some() && status.shards.first().is_some_and(|shard| shard.leader == status.node)
    };
    let mut found = None;
    until("a coordinator", || {
        found = nodes.iter().position(|node| node.as_ref().is_some_and(leads));
        found.is_some()
    });
    found.expect("the wait above found a coordinator")
}

/// Consumes in the group until all records are read or the broker is closed.
fn work(broker: &Broker, name: &str, seen: &Mutex<Seen>) {
    let consumer = broker.consumer("billing", Start::Earliest).topics(["orders"]).max_poll_records(5);
    let mut consumer = match consumer.build() {
        Err(error) if error.is_closed() => return,
        consumer => consumer.expect("a member"),
    };
    while !seen.lock().expect("the lock is not poisoned").is_complete() {
        let polled = consumer.poll(Duration::from_millis(50)).map(|batch| {
            batch.map(|batch| {
                let numbers: Vec<u32> = batch
                    .iter()
                    .map(|record| u32::from_be_bytes(record.value().try_into().expect("four bytes")))
                    .collect();
                (numbers, batch.commit())
            })
        });
        let (generation, positions) = (consumer.generation().expect("a generation"), consumer.positions());
        let mut seen = seen.lock().expect("the lock is not poisoned");
        for (partition, _) in positions {
            let owner = seen.owners.entry((generation, partition.clone())).or_insert_with(|| name.into());
            assert_eq!(owner, name, "{partition} has two owners in generation {generation}");
        }
        match polled {
            Ok(None) => {}
            Ok(Some((numbers, Ok(())))) => {
                seen.done.extend(numbers);
                seen.workers.insert(name.into());
            }
            // The outcome of the commit is unknown, so these records may be delivered again.
            Ok(Some((numbers, Err(_)))) => seen.unsure.extend(numbers),
            Err(error) if error.is_closed() => return,
            Err(error) => panic!("{name}: {error}"),
        }
    }
}

#[test]
fn group_across_three_nodes_survives_coordinator_shutdown() {
    let mut nodes = three();
    let orders = nodes[1].as_ref().unwrap().topic("orders").partitions(PARTITIONS).create().expect("created");
    let seen = Arc::new(Mutex::new(Seen::default()));
    let start = |(node, name): (&Broker, &'static str)| {
        let (node, seen) = (node.clone(), Arc::clone(&seen));
        until("the topic", || node.topic("orders").open().is_ok());
        std::thread::spawn(move || work(&node, name, &seen))
    };
    let workers: Vec<_> = nodes.iter().flatten().zip(["a", "b", "c"]).map(start).collect();
    // Wait for a balanced assignment, or the first member might consume everything.
    let is_shared = |group: GroupDescription| group.members.iter().map(|member| member.partitions.len()).eq([2; 3]);
    until("two partitions per member", || nodes[1].as_ref().unwrap().group("billing").describe().is_ok_and(is_shared));
    let mut producer = orders.producer().expect("a producer");
    for number in 0..RECORDS / 2 {
        producer.produce(Record::new(&number.to_be_bytes()).partition(number % PARTITIONS)).expect("sent");
    }
    until("a commit from every member", || seen.lock().unwrap().workers.len() == 3);
    let gone = coordinator(&nodes);
    println!("node {gone} coordinates, and closes after {} records", seen.lock().unwrap().done.len());
    let orders = nodes[(gone + 1) % 3].as_ref().unwrap().topic("orders").open().expect("exists");
    std::thread::scope(|scope| {
        scope.spawn(|| send_numbers(&orders, RECORDS / 2..RECORDS * 3 / 4));
        nodes[gone].take().unwrap().close(Duration::from_secs(30)).expect("closed");
    });
    send_numbers(&orders, RECORDS * 3 / 4..RECORDS);
    until("all records to be read", || workers.iter().all(|worker| worker.is_finished()));
    workers.into_iter().for_each(|worker| worker.join().expect("the worker did not panic"));
    let Seen { done, unsure, .. } = &*seen.lock().unwrap();
    let once: BTreeSet<u32> = done.iter().copied().collect();
    assert_eq!(once.len(), done.len(), "records were delivered again after their commit");
    println!("{} records committed once, {} with an unknown outcome", done.len(), unsure.difference(&once).count());
}

#[test]
fn group_admin_calls_work_from_any_node() {
    let mut nodes = three();
    let orders = nodes[0].as_ref().unwrap().topic("orders").create().expect("created");
    send_numbers(&orders, 0..20);
    drop(orders);
    let at = coordinator(&nodes);
    let [one, other] = [(at + 1) % 3, (at + 2) % 3].map(|other| nodes[other].clone().unwrap());
    until("the topic", || [&one, &other].iter().all(|node| node.topic("orders").open().is_ok()));
    let mut reader = one.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
    reader.poll(Duration::from_secs(30)).expect("polled").expect("more records").commit().expect("committed");

    let billing = other.group("billing");
    let description = billing.describe().expect("described from another node");
    assert_eq!((description.members.len(), description.members[0].partitions.len()), (1, 1));
    assert_eq!(other.groups().expect("listed")[0].members, 1);
    let refused = billing.reset(Start::Earliest, ["orders"]).expect_err("the group has a member");
    assert!(matches!(refused, Error::GroupNotEmpty { members: 1, .. }), "{refused}");
    assert!(matches!(billing.delete(), Err(Error::GroupNotEmpty { .. })));
    drop(reader);
    until("the member to leave", || billing.describe().expect("the group has offsets").members.is_empty());

    // Admin calls must keep working during a coordinator failover.
    nodes[at].take().unwrap().close(Duration::from_secs(30)).expect("closed");
    let orders = description.members[0].partitions[0].clone();
    assert_eq!(billing.reset(Start::Offset(5), ["orders"]).expect("reset"), [(orders.clone(), 5)]);
    for node in [&one, &other] {
        until("all nodes to see the reset", || node.group("billing").offsets().expect("queried")[0].offset == 5);
    }
    assert_eq!(one.group("billing").delete_offsets(&[orders]).expect("deleted"), 1);
    assert!(matches!(other.group("billing").delete(), Err(Error::UnknownGroup { .. })));
}

#[test]
fn queue_keeps_acks_when_reopened_on_another_node() {
    let mut nodes = three();
    let jobs = nodes[0].as_ref().unwrap().topic("jobs").create().expect("created");
    send_numbers(&jobs, 0..20);
    drop(jobs);
    let at = coordinator(&nodes);
    let other = (at + 1) % 3;
    let build = |node: &Option<Broker>| node.as_ref().unwrap().queue("mailers").topic("jobs").build();
    let number = |job: &headwater::Delivery| u32::from_be_bytes(job.record().value().try_into().unwrap());
    nodes.iter().flatten().for_each(|node| assert_eq!(read_numbers(node, "jobs", 20).len(), 20));
    let queue = build(&nodes[other]).expect("opened on a node that is not the coordinator");
    let mut acked = BTreeSet::new();
    for (count, job) in queue.take_batch(20, Duration::from_secs(10)).expect("taken").into_iter().enumerate() {
        if count % 3 > 0 {
            acked.insert(number(&job));
            job.ack().expect("acked");
        }
    }
    drop(queue);
    nodes[other].take().unwrap().close(Duration::from_secs(30)).expect("closed");
    let mut queue = None;
    until("the queue", || match build(&nodes[at]) {
        Err(Error::GroupInUse { .. }) => false,
        built => {
            queue = Some(built.expect("opened"));
            true
        }
    });
    let left = queue.unwrap().take_batch(20, Duration::from_secs(10)).expect("taken");
    let left: BTreeSet<u32> = left.iter().map(number).collect();
    assert_eq!(left, (0..20).filter(|number| !acked.contains(number)).collect());
}

#[test]
fn idempotent_producer_deduplicates_across_nodes() {
    let nodes: Vec<Broker> = three().into_iter().flatten().collect();
    nodes[0].topic("lines").partitions(3).create().expect("created");
    let mut before = None;
    for (node, sends) in nodes.iter().zip([40_u64, 70, 100]) {
        until("the topic", || node.topic("lines").open().is_ok());
        let lines = node.topic("lines").open().unwrap();
        let mut loader = lines.producer_builder().build_idempotent("loader").expect("named");
        for number in 0..sends {
            loader.produce(number, Record::new(&number.to_be_bytes())).expect("appended or duplicate");
        }
        let ends: u64 = (0..3).map(|partition| lines.offsets(partition).unwrap().end).sum();
        assert_eq!(ends, sends, "records were stored twice");
        if let Some(mut before) = before.replace(loader) {
            let refused = before.produce(1000, Record::new("late")).expect_err("a newer producer has the name");
            assert!(matches!(refused, Error::ProducerFenced { .. }), "{refused}");
        }
    }
}

/// While its first commit is being replicated, a group must still hold back `until_consumed` retention.
#[test]
fn retention_keeps_records_during_a_groups_first_commit() {
    let (disk, stall) = (Simulated::memory(), Arc::new(Mutex::new(())));
    let node = Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0);
    let node = node.cluster(ClusterConfig::new("a", "127.0.0.1:0").insecure()).open().expect("a node");
    let orders = node.topic("orders").segment_bytes(64 << 10).create().expect("created");
    orders.alter(|config| config.retention.until_consumed = true).expect("altered");
    let mut producer = orders.producer().expect("a producer");
    (0..50).for_each(|_| _ = producer.produce(Record::new(&[7; 4000])).expect("sent"));
    let slow = node.consumer("slow", Start::Earliest).topics(["orders"]).max_poll_records(1);
    let mut slow = slow.build().expect("a member");
    let first = slow.poll(Duration::from_secs(30)).expect("polled").expect("records");
    // Finish all other work that needs an fsync before the disk is stalled.
    node.group("fast").reset(Start::Earliest, ["orders"]).expect("set");
    node.housekeep().expect("housekeeping");
    let theirs = Arc::clone(&stall);
    disk.on_operation(move |_, operation| drop((operation.kind == OpKind::SyncData).then(|| theirs.lock())));
    // No event signals that a thread has started to wait. If a thread is late, the test passes without hitting the
    // race.
    let let_it_begin = || std::thread::sleep(Duration::from_millis(300));
    std::thread::scope(|scope| {
        let _stalled = stall.lock();
        scope.spawn(|| node.group("fast").reset(Start::Latest, ["orders"]).expect("set"));
        let_it_begin();
        scope.spawn(|| node.housekeep().expect("housekeeping"));
        let_it_begin();
        scope.spawn(|| first.commit().expect("committed"));
        let_it_begin();
    });
    assert!(orders.offsets(0).expect("queried").contains(&1));
}

#[test]
fn members_keep_partitions_when_coordinator_changes() {
    let mut nodes = three();
    let orders = nodes[0].as_ref().unwrap().topic("orders").partitions(2).create().expect("created");
    let mut producer = orders.producer().expect("a producer");
    (0..2).for_each(|partition| _ = producer.produce(Record::new("paid").partition(partition)).expect("sent"));
    drop((producer, orders));
    let gone = coordinator(&nodes);
    let [mut busy, mut polling] = [1, 2].map(|step| {
        let node = nodes[(gone + step) % 3].as_ref().unwrap();
        until("the topic", || node.topic("orders").open().is_ok());
        node.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member")
    });
    until("a partition for each", || {
        [&mut busy, &mut polling].map(|member| {
            member.poll(Duration::ZERO).expect("polled").into_iter().for_each(|batch| batch.mark_processed());
            member.positions().len()
        }) == [1, 1]
            && busy.generation() == polling.generation()
    });
    let (generation, (partition, _)) = (busy.generation(), busy.positions().remove(0));
    let (own, _) = polling.positions().remove(0);

    // One member does not poll during the change, as if it were processing a batch.
    nodes[gone].take().unwrap().close(Duration::from_secs(30)).expect("closed");
    polling.commit_offsets([(own, 1)]).expect("the next coordinator knows the member");
    polling.poll(Duration::ZERO).expect("polled");
    assert_eq!((polling.positions().len(), polling.generation()), (1, generation));
    busy.commit_offsets([(partition, 1)]).expect("the member still owns the partition");
    assert!(busy.poll_event(Duration::ZERO).expect("polled").is_none_or(|event| matches!(event, Event::Records(_))));
    assert_eq!((busy.positions().len(), busy.generation()), (1, generation));

    // The resumed members still rebalance.
    drop(busy);
    until("both partitions", || polling.poll(Duration::ZERO).is_ok() && polling.positions().len() == 2);
}

#[test]
fn members_of_killed_process_do_not_delay_its_successor() {
    let open = |disk: &Simulated| {
        let node = Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0);
        node.cluster(ClusterConfig::new("a", "127.0.0.1:0").shards(1).insecure()).open().expect("a node")
    };
    let join = |node: &Broker| node.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
    let disk = Simulated::memory();
    let node = open(&disk);
    node.topic("orders").partitions(2).create().expect("created");
    let mut old = join(&node);
    // `kill` copies file by file, so the node must be idle. This commit waits for everything that the member has sent.
    old.commit_offsets(old.positions()).expect("committed");
    let next = open(&disk.kill());
    until("the coordinator", || next.groups().is_ok());
    assert_eq!(next.groups().expect("listed")[0].members, 0);
    let new = join(&next);
    assert_eq!((old.positions().len(), new.positions().len()), (2, 2));
    assert!(new.generation() > old.generation());
}

#[test]
fn group_started_at_latest_keeps_position_after_failover() {
    let mut nodes = three();
    nodes[0].as_ref().unwrap().topic("orders").create().expect("created");
    let gone = coordinator(&nodes);
    let node = nodes[(gone + 1) % 3].clone().unwrap();
    until("the topic", || node.topic("orders").open().is_ok());
    let join = || node.consumer("billing", Start::Latest).topics(["orders"]).build().expect("a member");
    let first = join();
    assert_eq!(first.positions().len(), 1);
    send_numbers(&node.topic("orders").open().expect("exists"), 0..3);
    nodes[gone].take().unwrap().close(Duration::from_secs(30)).expect("closed");
    // The first member leaves without a commit, and its successor must get the three records.
    let mut second = join();
    drop(first);
    let batch = second.poll(Duration::from_secs(60)).expect("polled").expect("the records were not skipped");
    assert_eq!(batch.iter().next().map(|record| record.offset()), Some(0));
}

#[test]
fn dropped_consumer_has_left_before_the_next_join_or_reset() {
    let nodes = Vec::from_iter(three().into_iter().flatten());
    nodes[0].topic("orders").create().expect("created");
    for node in &nodes {
        until("the topic", || node.topic("orders").open().is_ok());
        for _ in 0..10 {
            let reader = node.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
            assert_eq!(reader.positions().len(), 1, "the dropped consumer still owns the partition");
        }
        for _ in 0..10 {
            drop(node.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member"));
            node.group("billing").reset(Start::Earliest, ["orders"]).expect("the dropped consumer has left");
        }
    }
}

//! Groups, queues and named producers whose parts are on several nodes, while the node that coordinates them goes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::fs::simulated::OpKind;
use headwater::{Broker, Cluster, Error, Event, GroupDescription, Record, Start, TopicPartition};

use super::{addresses, numbers, open, sent, until};

const PARTITIONS: u32 = 6;
const RECORDS: u32 = 600;

/// What the members of a group have seen, all together.
#[derive(Default)]
struct Seen {
    /// What was read and committed.
    done: Vec<u32>,
    /// What was read, and nobody can say whether the commit counts.
    unsure: BTreeSet<u32>,
    /// Who has had a partition, by generation.
    owners: BTreeMap<(u32, TopicPartition), String>,
    /// Members that have committed something.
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

/// The node that coordinates, once there is one.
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
    found.expect("there was one")
}

/// Reads for the group until everything was read, or the broker is closed.
fn work(broker: &Broker, name: &str, seen: &Mutex<Seen>) {
    let consumer = broker.consumer("billing", Start::Earliest).topics(["orders"]).max_poll_records(5);
    let mut consumer = match consumer.build() {
        Err(error) if error.is_closed() => return,
        consumer => consumer.expect("a member"),
    };
    while !seen.lock().expect("it works here").is_complete() {
        let polled = consumer.poll(Duration::from_millis(50)).map(|batch| {
            batch.map(|batch| {
                let numbers: Vec<u32> = batch
                    .iter()
                    .map(|record| u32::from_be_bytes(record.value().try_into().expect("it works here")))
                    .collect();
                (numbers, batch.commit())
            })
        });
        let (generation, positions) = (consumer.generation().expect("it works here"), consumer.positions());
        let mut seen = seen.lock().expect("it works here");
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
            // Whether they were committed is not known: they may come again.
            Ok(Some((numbers, Err(_)))) => seen.unsure.extend(numbers),
            Err(error) if error.is_closed() => return,
            Err(error) => panic!("{name}: {error}"),
        }
    }
}

#[test]
fn members_on_three_nodes_share_a_topic_and_go_on_when_the_coordinator_closes() {
    let mut nodes = three();
    let orders = nodes[1].as_ref().unwrap().topic("orders").partitions(PARTITIONS).create().expect("made");
    let seen = Arc::new(Mutex::new(Seen::default()));
    let start = |(node, name): (&Broker, &'static str)| {
        let (node, seen) = (node.clone(), Arc::clone(&seen));
        until("the topic", || node.topic("orders").open().is_ok());
        std::thread::spawn(move || work(&node, name, &seen))
    };
    let workers: Vec<_> = nodes.iter().flatten().zip(["a", "b", "c"]).map(start).collect();
    // Or the first might do all of it.
    let is_shared = |group: GroupDescription| group.members.iter().map(|member| member.partitions.len()).eq([2; 3]);
    until("a share for everybody", || nodes[1].as_ref().unwrap().group("billing").describe().is_ok_and(is_shared));
    let mut producer = orders.producer().expect("a producer");
    for number in 0..RECORDS / 2 {
        producer.send(Record::new(&number.to_be_bytes()).partition(number % PARTITIONS)).expect("sent");
    }
    until("some work of everybody", || seen.lock().unwrap().workers.len() == 3);
    let gone = coordinator(&nodes);
    println!("node {gone} coordinates, and closes after {} records", seen.lock().unwrap().done.len());
    let orders = nodes[(gone + 1) % 3].as_ref().unwrap().topic("orders").open().expect("there");
    std::thread::scope(|scope| {
        scope.spawn(|| sent(&orders, RECORDS / 2..RECORDS * 3 / 4));
        nodes[gone].take().unwrap().close(Duration::from_secs(30)).expect("closed");
    });
    sent(&orders, RECORDS * 3 / 4..RECORDS);
    until("all to be read", || workers.iter().all(|worker| worker.is_finished()));
    workers.into_iter().for_each(|worker| worker.join().expect("it has worked"));
    let Seen { done, unsure, .. } = &*seen.lock().unwrap();
    let once: BTreeSet<u32> = done.iter().copied().collect();
    assert_eq!(once.len(), done.len(), "records were read again behind their commit");
    println!("{} records once, {} perhaps", done.len(), unsure.difference(&once).count());
}

#[test]
fn groups_are_listed_described_and_set_back_from_any_node_whoever_coordinates() {
    let mut nodes = three();
    let orders = nodes[0].as_ref().unwrap().topic("orders").create().expect("made");
    sent(&orders, 0..20);
    drop(orders);
    let at = coordinator(&nodes);
    let [one, other] = [(at + 1) % 3, (at + 2) % 3].map(|other| nodes[other].clone().unwrap());
    until("the topic", || [&one, &other].iter().all(|node| node.topic("orders").open().is_ok()));
    let mut reader = one.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
    reader.poll(Duration::from_secs(30)).expect("polled").expect("there is more").commit().expect("committed");

    let billing = other.group("billing");
    let description = billing.describe().expect("another node knows");
    assert_eq!((description.members.len(), description.members[0].partitions.len()), (1, 1));
    assert_eq!(other.groups().expect("listed")[0].members, 1);
    let refused = billing.reset(Start::Earliest, ["orders"]).expect_err("somebody reads");
    assert!(matches!(refused, Error::GroupNotEmpty { members: 1, .. }), "{refused}");
    assert!(matches!(billing.delete(), Err(Error::GroupNotEmpty { .. })));
    drop(reader);
    until("it to leave", || billing.describe().expect("it has committed").members.is_empty());

    // It goes on while another takes over.
    nodes[at].take().unwrap().close(Duration::from_secs(30)).expect("closed");
    let orders = description.members[0].partitions[0].clone();
    assert_eq!(billing.reset(Start::Offset(5), ["orders"]).expect("set back"), [(orders.clone(), 5)]);
    for node in [&one, &other] {
        until("all to know", || node.group("billing").offsets().expect("known")[0].offset == 5);
    }
    assert_eq!(one.group("billing").delete_offsets(&[orders]).expect("forgotten"), 1);
    assert!(matches!(other.group("billing").delete(), Err(Error::UnknownGroup { .. })));
}

#[test]
fn a_queue_is_taken_up_on_another_node_with_all_acks() {
    let mut nodes = three();
    let jobs = nodes[0].as_ref().unwrap().topic("jobs").create().expect("made");
    sent(&jobs, 0..20);
    drop(jobs);
    let at = coordinator(&nodes);
    let other = (at + 1) % 3;
    let build = |node: &Option<Broker>| node.as_ref().unwrap().queue("mailers").topic("jobs").build();
    let number = |job: &headwater::Delivery| u32::from_be_bytes(job.record().value().try_into().unwrap());
    nodes.iter().flatten().for_each(|node| assert_eq!(numbers(node, "jobs", 20).len(), 20));
    let queue = build(&nodes[other]).expect("opened where nobody coordinates");
    assert!(matches!(build(&nodes[at]), Err(Error::GroupInUse { .. })));
    let mut acked = BTreeSet::new();
    for (count, job) in queue.take_batch(20, Duration::from_secs(10)).expect("taken").into_iter().enumerate() {
        if count % 3 > 0 {
            acked.insert(number(&job));
            job.ack().expect("noted");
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
fn a_named_producer_that_moves_to_another_node_leaves_one_copy_of_each_record() {
    let nodes: Vec<Broker> = three().into_iter().flatten().collect();
    nodes[0].topic("lines").partitions(3).create().expect("made");
    let mut before = None;
    for (node, sends) in nodes.iter().zip([40_u64, 70, 100]) {
        until("the topic", || node.topic("lines").open().is_ok());
        let lines = node.topic("lines").open().unwrap();
        let mut loader = lines.producer_builder().build_idempotent("loader").expect("named");
        for number in 0..sends {
            loader.send(number, Record::new(&number.to_be_bytes())).expect("stored, now or before");
        }
        let ends: u64 = (0..3).map(|partition| lines.offsets(partition).unwrap().end).sum();
        assert_eq!(ends, sends, "records were stored twice");
        if let Some(mut before) = before.replace(loader) {
            let refused = before.send(1000, Record::new("late")).expect_err("another has its place");
            assert!(matches!(*refused.error, Error::ProducerFenced { .. }), "{refused}");
        }
    }
}

/// For the time of a decision it counted neither as a group that has committed, nor as one that has not.
#[test]
fn what_a_group_needs_stays_though_its_first_commit_comes_during_the_housekeeping() {
    let (disk, stall) = (Simulated::memory(), Arc::new(Mutex::new(())));
    let node = Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0);
    let node = node.cluster(Cluster::new("a", "127.0.0.1:0").insecure()).open().expect("a node");
    let orders = node.topic("orders").segment_bytes(64 << 10).create().expect("made");
    orders.alter(|config| config.retention.until_consumed = true).expect("altered");
    let mut producer = orders.producer().expect("a producer");
    (0..50).for_each(|_| _ = producer.send(Record::new(&[7; 4000])).expect("sent"));
    let slow = node.consumer("slow", Start::Earliest).topics(["orders"]).max_poll_records(1);
    let mut slow = slow.build().expect("a member");
    let first = slow.poll(Duration::from_secs(30)).expect("polled").expect("there are some");
    // Whatever else would wait for the disk is done before.
    node.group("fast").reset(Start::Earliest, ["orders"]).expect("set");
    node.housekeep().expect("kept");
    let theirs = Arc::clone(&stall);
    disk.on_operation(move |_, operation| drop((operation.kind == OpKind::SyncData).then(|| theirs.lock())));
    // Nothing tells when each has come to wait. Where one is late, nothing is found.
    let let_it_begin = || std::thread::sleep(Duration::from_millis(300));
    std::thread::scope(|scope| {
        let _stalled = stall.lock();
        scope.spawn(|| node.group("fast").reset(Start::Latest, ["orders"]).expect("set"));
        let_it_begin();
        scope.spawn(|| node.housekeep().expect("kept"));
        let_it_begin();
        scope.spawn(|| first.commit().expect("committed"));
        let_it_begin();
    });
    assert!(orders.offsets(0).expect("told").contains(&1));
}

#[test]
fn members_on_other_nodes_keep_their_partitions_when_the_coordinator_changes() {
    let mut nodes = three();
    let orders = nodes[0].as_ref().unwrap().topic("orders").partitions(2).create().expect("created");
    let mut producer = orders.producer().expect("a producer");
    (0..2).for_each(|partition| _ = producer.send(Record::new("paid").partition(partition)).expect("sent"));
    drop((producer, orders));
    let gone = coordinator(&nodes);
    let [mut busy, mut polling] = [1, 2].map(|step| {
        let node = nodes[(gone + step) % 3].as_ref().unwrap();
        until("the topic", || node.topic("orders").open().is_ok());
        node.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member")
    });
    until("a partition for each", || {
        [&mut busy, &mut polling].map(|member| {
            member.poll(Duration::ZERO).expect("polled");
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
    busy.commit_offsets([(partition, 1)]).expect("it still owns the partition");
    assert!(busy.poll_event(Duration::ZERO).expect("polled").is_none_or(|event| matches!(event, Event::Records(_))));
    assert_eq!((busy.positions().len(), busy.generation()), (1, generation));

    // The resumed members still rebalance.
    drop(busy);
    until("both partitions", || polling.poll(Duration::ZERO).is_ok() && polling.positions().len() == 2);
}

#[test]
fn members_of_a_killed_process_do_not_delay_its_successor() {
    let open = |disk: &Simulated| {
        let node = Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0);
        node.cluster(Cluster::new("a", "127.0.0.1:0").shards(1).insecure()).open().expect("a node")
    };
    let join = |node: &Broker| node.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a member");
    let disk = Simulated::memory();
    let node = open(&disk);
    node.topic("orders").partitions(2).create().expect("created");
    let old = join(&node);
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
fn a_group_that_began_at_the_end_keeps_its_start_when_the_coordinator_changes() {
    let mut nodes = three();
    nodes[0].as_ref().unwrap().topic("orders").create().expect("created");
    let gone = coordinator(&nodes);
    let node = nodes[(gone + 1) % 3].clone().unwrap();
    until("the topic", || node.topic("orders").open().is_ok());
    let join = || node.consumer("billing", Start::Latest).topics(["orders"]).build().expect("a member");
    let first = join();
    assert_eq!(first.positions().len(), 1);
    sent(&node.topic("orders").open().expect("there"), 0..3);
    nodes[gone].take().unwrap().close(Duration::from_secs(30)).expect("closed");
    // The first member leaves without a commit, and its successor must get the three records.
    let mut second = join();
    drop(first);
    let batch = second.poll(Duration::from_secs(60)).expect("polled").expect("the records were not skipped");
    assert_eq!(batch.iter().next().map(|record| record.offset()), Some(0));
}

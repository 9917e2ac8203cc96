//! Atomic batches. Each order must produce exactly one invoice and one audit record, even if a node dies, a disk is
//! full, or an evicted group member keeps working.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use headwater::fs::Simulated;
use headwater::{
    AtomicBatch, Batch, Broker, ClusterConfig, ConsumerBuilder, Error, Producer, Record, Result, Start, Topic,
};

use super::{addresses, send_numbers, until};

const TIMEOUT: Duration = Duration::from_secs(30);
const OUTPUTS: [&str; 2] = ["invoices", "audit"];
const PARTITIONS: u32 = 3;

fn open(at: usize, seeds: &[String], disk: &Simulated) -> Broker {
    let cluster = ClusterConfig::new(["a", "b", "c"][at], &seeds[at]).seeds(seeds).bootstrap_expect(seeds.len() as u32);
    let broker = Broker::builder().fs(disk.clone()).data_dir("/data").min_free_bytes(0);
    // Use small files, because a simulated disk scans the whole file on each fsync.
    broker.cluster(cluster.log_segment_bytes(64 << 10).insecure()).open().expect("a node")
}

/// Creates the output topics and `orders`, and returns `orders`.
fn topics(broker: &Broker) -> Topic {
    let small = |name| broker.topic(name).partitions(PARTITIONS).segment_bytes(64 << 10).max_message_bytes(16_320);
    for name in OUTPUTS {
        small(name).atomic_batches().create().expect("created");
    }
    small("orders").create().expect("created")
}

fn producers(broker: &Broker) -> Result<Vec<Producer>> {
    OUTPUTS.iter().map(|name| broker.topic(name).open()?.producer()).collect()
}

fn billing(broker: &Broker) -> ConsumerBuilder {
    broker.consumer("billing", Start::Earliest).topics(["orders"])
}

/// Builds an atomic batch with one copy of each record for each producer.
fn copies(batch: &Batch<'_>, producers: &mut [Producer]) -> Result<AtomicBatch> {
    let mut output = AtomicBatch::new();
    for producer in producers {
        for order in batch {
            output.produce(producer, Record::new(order.value()).key(order.value()))?;
        }
    }
    Ok(output)
}

/// Returns the sorted numbers at the start of a topic's records. Includes all records committed before this call.
fn stored(broker: &Broker, name: &str) -> Vec<u32> {
    let topic = broker.topic(name).open().expect("exists");
    // After a send, this node has applied everything that the shard committed earlier.
    topic.producer().expect("a producer").produce(Record::new("")).expect("sent");
    let mut reader = topic.consumer(Start::Earliest).build().expect("a reader");
    let mut numbers = Vec::new();
    while let Some(batch) = reader.poll(Duration::ZERO).expect("polled") {
        numbers.extend(batch.iter().filter_map(|record| record.value().first_chunk().copied().map(u32::from_be_bytes)));
    }
    numbers.sort_unstable();
    numbers
}

fn assert_each_once(broker: &Broker, count: u32) {
    OUTPUTS.iter().for_each(|name| assert_eq!(stored(broker, name), Vec::from_iter(0..count), "in {name}"));
}

/// Builds an atomic batch with `count` records of 4 KiB for each output topic.
fn large(broker: &Broker, count: u32) -> AtomicBatch {
    let mut batch = AtomicBatch::new();
    for mut producer in producers(broker).expect("producers") {
        for number in 0..count {
            let value = number.to_be_bytes().repeat(1024);
            batch.produce(&mut producer, Record::new(&value).partition(number % PARTITIONS)).expect("taken");
        }
    }
    batch
}

#[test]
fn atomic_batch_rejects_invalid_records_and_stores_the_rest() {
    let seeds = addresses(1);
    let (node, alone) = (open(0, &seeds, &Simulated::memory()), Broker::in_memory().expect("a broker"));
    let (orders, _) = (topics(&node), topics(&alone));
    let (_listeners, remote) = crate::connect_to(std::slice::from_ref(&node));
    let mut batch = large(&remote, 500);
    let mut refusal = |broker: &Broker, topic, record| {
        let mut producer = broker.topic(topic).open().unwrap().producer().unwrap();
        batch.produce(&mut producer, record).expect_err("refused").kind()
    };
    assert_eq!(
        refusal(&alone, "audit", Record::new("v")),
        "invalid_record",
        "the producer is from a standalone broker"
    );
    assert_eq!(refusal(&node, "audit", Record::new("v")), "invalid_record", "the producer is from another broker");
    assert_eq!(refusal(&remote, "orders", Record::new("v")), "not_atomic");
    assert_eq!(refusal(&remote, "audit", Record::new("v").partition(9)), "unknown_partition");
    assert_eq!(refusal(&remote, "audit", Record::new(&[0; 20_000])), "record_too_large");
    let mut producer = producers(&remote).unwrap().remove(0);
    let full = (0..1000).find_map(|_| batch.produce(&mut producer, Record::new("").key(&[0; 1000])).err());
    assert_eq!(full.expect("the batch has a size limit").kind(), "invalid_record");
    batch.send().expect("sent");
    AtomicBatch::new().send().expect("an empty batch succeeds");
    assert_each_once(&node, 500);
    assert_eq!(orders.alter(|config| config.atomic_batches = true).unwrap_err().kind(), "invalid_config");
}

#[test]
fn replaced_member_cannot_commit_or_store_output() {
    let node = open(0, &addresses(1), &Simulated::memory());
    send_numbers(&topics(&node), 0..6);
    let mut producers = producers(&node).unwrap();
    let mut zombie = billing(&node).group_instance_id("till").build().expect("a member");
    let stale = zombie.poll(TIMEOUT).unwrap().expect("records");
    let mut successor = billing(&node).group_instance_id("till").build().expect("a member");
    let output = copies(&stale, &mut producers).unwrap();
    let refused = stale.commit_with(output).expect_err("the member was replaced");
    assert!(matches!(*refused.error, Error::Evicted { .. }), "{refused}");
    assert_eq!(refused.records.len(), 12);
    assert_each_once(&node, 0);

    let batch = successor.poll(TIMEOUT).unwrap().expect("records");
    let output = copies(&batch, &mut producers).unwrap();
    batch.commit_with(output).expect("committed");
    assert!(successor.positions().iter().all(|(partition, at)| successor.committed(partition) == Some(*at)));
    assert_each_once(&node, 6);
}

#[test]
fn records_are_redelivered_after_rejected_output() {
    let node = open(0, &addresses(1), &Simulated::memory());
    send_numbers(&topics(&node), 0..6);
    let (mut producers, mut member) = (producers(&node).unwrap(), billing(&node).build().expect("a member"));
    let batch = member.poll(TIMEOUT).unwrap().expect("records");
    let output = copies(&batch, &mut producers).unwrap();
    node.delete_topic("audit").expect("deleted");
    assert_eq!(batch.commit_with(output).unwrap_err().error.kind(), "topic_deleted");

    let batch = member.poll(Duration::ZERO).unwrap().expect("the same records");
    let output = copies(&batch, &mut producers[..1]).unwrap();
    batch.commit_with(output).expect("committed");
    assert_eq!(stored(&node, "invoices"), Vec::from_iter(0..6));
}

/// After the restart, the node replays its Raft entries against a topic list that already lacks the deleted topic.
#[test]
fn atomic_batch_survives_crash_after_one_topic_is_deleted() {
    for [gone, kept] in [OUTPUTS, [OUTPUTS[1], OUTPUTS[0]]] {
        let (seeds, disk) = (addresses(1), Simulated::new(1).without_write_back());
        let node = open(0, &seeds, &disk);
        topics(&node);
        let filler = node.topic("filler").segment_bytes(64 << 10).atomic_batches().create().expect("created");
        until("a Raft snapshot, so that topic creation is not replayed", || {
            filler.producer().unwrap().produce(Record::new(&[0; 8000])).expect("sent");
            disk.read_file("/data/cluster/shard-0").is_ok_and(|noted| noted.windows(6).any(|name| name == b"filler"))
        });
        large(&node, 3).send().expect("sent");
        node.delete_topic(gone).expect("deleted");
        disk.cut_power();
        drop(node.close(Duration::from_secs(5)));
        assert_eq!(stored(&open(0, &seeds, &disk.crash_keeping(|_| false)), kept), [0, 1, 2]);
    }
}

/// Calls `act` once, at the `nth` operation on the topic's files from now on. Returns a flag that is set afterwards.
fn on_nth_operation(disk: &Simulated, topic: &Topic, nth: u32, act: fn(&Simulated)) -> Arc<AtomicBool> {
    let (id, seen, is_done) = (topic.id().to_string(), AtomicU32::new(0), Arc::new(AtomicBool::new(false)));
    let theirs = Arc::clone(&is_done);
    disk.on_operation(move |disk, operation| {
        if operation.path.to_string_lossy().contains(&id) && seen.fetch_add(1, Ordering::SeqCst) == nth {
            act(disk);
            theirs.store(true, Ordering::SeqCst);
        }
    });
    is_done
}

#[test]
fn atomic_batch_interrupted_by_full_disk_is_stored_once() {
    let disk = Simulated::new(2);
    let node = open(0, &addresses(1), &disk);
    topics(&node);
    let batch = large(&node, 120);
    on_nth_operation(&disk, &node.topic("audit").open().unwrap(), 0, |disk| disk.set_capacity(0));
    std::thread::scope(|scope| {
        scope.spawn(|| batch.send().expect("sent"));
        until("a full disk", || node.cluster().unwrap().status().is_short_of_space);
        disk.set_capacity(u64::MAX);
    });
    assert_each_once(&node, 120);
}

/// Runs the consume-transform-produce loop from the documentation, until no other thread holds `wanted`.
fn work(broker: &Broker, wanted: &Arc<()>) -> Result<()> {
    let (mut producers, mut member) = (producers(broker)?, billing(broker).max_poll_records(3).build()?);
    while Arc::strong_count(wanted) > 1 {
        let Some(batch) = member.poll(Duration::from_millis(50))? else { continue };
        let output = copies(&batch, &mut producers)?;
        match batch.commit_with(output) {
            Err(refused) if refused.error.is_retriable() => {}
            committed => committed?,
        }
    }
    Ok(())
}

/// Spawns a group member that restarts after errors, until its broker is closed or the returned handle is dropped.
fn worker(broker: &Broker) -> Arc<()> {
    let (broker, wanted) = (broker.clone(), Arc::new(()));
    let theirs = Arc::clone(&wanted);
    std::thread::spawn(move || {
        while Arc::strong_count(&theirs) > 1 && work(&broker, &theirs).is_err_and(|error| !error.is_closed()) {
            std::thread::sleep(Duration::from_millis(50));
        }
    });
    wanted
}

#[test]
fn processing_is_exactly_once_across_power_cuts() {
    const PER_ROUND: u32 = 150;
    let seeds = addresses(3);
    // Without a unified cache, every append is a disk operation, so the power can be cut before any of them.
    let mut disks: Vec<_> = (0..3).map(|seed| Simulated::new(seed).without_unified_cache()).collect();
    let mut nodes: Vec<_> = (0..3).map(|at| open(at, &seeds, &disks[at])).collect();
    topics(&nodes[0]);
    nodes.iter().for_each(|node| until("the topics", || node.topic("orders").open().is_ok()));
    let mut workers: Vec<_> = nodes.iter().map(worker).collect();
    for round in 0..3 {
        let mut coordinator = None;
        until("a coordinator", || {
            let mut all = nodes.iter().map(|node| node.cluster().unwrap().status());
            coordinator = all.position(|status| status.shards.first().is_some_and(|first| first.leader == status.node));
            coordinator.is_some()
        });
        let first = coordinator.unwrap();
        let audit = nodes[first].topic("audit").open().unwrap();
        let is_cut = on_nth_operation(&disks[first], &audit, 20 + round, Simulated::cut_power);
        let values: Vec<_> = (round * PER_ROUND..(round + 1) * PER_ROUND).map(u32::to_be_bytes).collect();
        let mut orders = nodes[(first + 1) % 3].topic("orders").open().unwrap().producer().unwrap();
        orders.send_batch(&Vec::from_iter(values.iter().map(|value| Record::new(value).key(value)))).expect("sent");
        until("the power cut", || is_cut.load(Ordering::SeqCst));

        let lost = if round == 2 { 0..3 } else { first..first + 1 };
        lost.clone().for_each(|at| disks[at].cut_power());
        lost.clone().for_each(|at| drop(nodes[at].clone().close(Duration::from_secs(5))));
        for at in lost {
            disks[at] = disks[at].crash(round.into());
            nodes[at] = open(at, &seeds, &disks[at]);
            workers[at] = worker(&nodes[at]);
        }
    }
    until("all commits", || {
        let offsets = nodes[0].group("billing").offsets();
        offsets.is_ok_and(|all| all.iter().map(|one| one.offset).sum::<u64>() == u64::from(3 * PER_ROUND))
    });
    nodes.iter().for_each(|node| assert_each_once(node, 3 * PER_ROUND));
}

#[test]
fn async_send_and_commit_match_blocking_calls() {
    let node = open(0, &addresses(1), &Simulated::memory());
    send_numbers(&topics(&node), 3..6);
    let (mut member, mut producers) = (billing(&node).build().expect("a member"), producers(&node).expect("producers"));
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(async {
        large(&node, 3).send_async().await.expect("sent");
        let mut read = 0;
        while read < 3 {
            let batch = member.poll_async().await.expect("polled");
            read += batch.len();
            let output = copies(&batch, &mut producers).expect("taken");
            batch.commit_with_async(output).await.expect("committed");
        }
    });
    assert_each_once(&node, 6);
    assert_eq!(node.group("billing").offsets().expect("queried").iter().map(|at| at.offset).sum::<u64>(), 3);
}

#[test]
fn job_and_its_output_are_stored_once_on_any_node_and_after_a_power_cut() {
    let (seeds, disks) = (&addresses(3), [1, 2, 3].map(Simulated::new));
    let open_all = |disks: &[Simulated; 3]| {
        std::thread::scope(|scope| {
            [0, 1, 2]
                .map(|at| scope.spawn(move || open(at, seeds, &disks[at])))
                .map(|node| node.join().expect("opened"))
        })
    };
    let work = |node: &Broker, jobs: u32| {
        let mut queue = None;
        until("the queue", || {
            queue = node.queue("billing").topic("orders").build().ok();
            queue.is_some()
        });
        let (queue, mut producers) = (queue.expect("built"), producers(node).expect("producers"));
        for _ in 0..jobs {
            let (job, mut output) = (queue.take(TIMEOUT).expect("taken").expect("a job"), AtomicBatch::new());
            producers
                .iter_mut()
                .for_each(|to| _ = output.produce(to, Record::new(job.record().value())).expect("pushed"));
            job.ack_with(output).expect("acked");
        }
        queue
    };
    let nodes = open_all(&disks);
    send_numbers(&topics(&nodes[0]), 0..20);
    nodes.iter().for_each(|node| drop(work(node, 4)));
    disks.iter().for_each(Simulated::cut_power);
    let disks = disks.map(|disk| disk.crash(1));
    nodes.into_iter().for_each(|node| drop(node.close(TIMEOUT)));
    let nodes = open_all(&disks);
    assert!(work(&nodes[0], 8).take(Duration::ZERO).expect("taken").is_none(), "an acked job was redelivered");
    assert_each_once(&nodes[0], 20);
}

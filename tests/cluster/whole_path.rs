//! The path from one process to many hosts: an embedded broker gets a remote worker, becomes a cluster, grows to three
//! nodes and loses its first node for good, while the same remote handles stay in use.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;
use std::thread;

use headwater::codec::Utf8;
use headwater::{Consumer, Job, JobOptions, Queue, StopHandle, Topic};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

fn node(dir: &Path, name: &str, address: &str, seeds: &[String]) -> Broker {
    let cluster = ClusterConfig::new(name, address).seeds(seeds).insecure();
    Broker::builder().data_dir(dir).min_free_bytes(0).cluster(cluster).open().expect("a node")
}

fn mailers(broker: &Broker) -> Queue {
    broker.queue("mailers").topic("orders").dead_letter("orders.dead").build().expect("a queue")
}

fn billing(broker: &Broker) -> Consumer {
    broker.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("a consumer")
}

/// Sends ten records, and adds them to `acked`. One of them waits for a moment, so that it is parked.
fn send(orders: &Topic, stage: &str, acked: &mut BTreeSet<String>) {
    let mut producer = orders.producer().expect("a producer");
    for number in 0..10 {
        let value = format!("{stage} {number}");
        let options = JobOptions::new().delay(Duration::from_secs(if number == 0 { 2 } else { 0 }));
        producer.produce(Record::new(&value).key(&value).job(&options)).expect("sent");
        acked.insert(value);
    }
}

/// Reads and commits until `billed` has all of `acked`. A failed call must be one that can be repeated.
fn bill(consumer: &mut Consumer, billed: &mut Vec<String>, acked: &BTreeSet<String>) {
    until("the group to read every record", || {
        match consumer.poll(Duration::from_millis(100)) {
            Ok(Some(batch)) => {
                billed.extend(batch.iter().map(|record| String::from_utf8_lossy(record.value()).into_owned()));
                // After a failed commit the records come again.
                let _ = batch.commit();
            }
            Ok(None) => {}
            Err(error) => assert!(error.is_retriable(), "{error}"),
        }
        acked.iter().all(|value| billed.contains(value))
    });
}

/// Stops the worker also when an assertion fails.
struct StopOnDrop<'a>(&'a StopHandle);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stop();
    }
}

#[test]
fn every_acked_record_and_job_arrives_from_an_embedded_broker_to_a_cluster_without_it() {
    let (dirs, addresses) = ([(); 3].map(|()| tempfile::tempdir().expect("a directory")), addresses(6));
    let (listeners, peers) = addresses.split_at(3);
    let (mut acked, mut billed, mailed) = (BTreeSet::new(), Vec::new(), Mutex::new(Vec::<String>::new()));
    let until_mailed = |acked: &BTreeSet<String>| {
        until("every job", || acked.iter().all(|value| mailed.lock().expect("not poisoned").contains(value)));
    };

    let embedded = Broker::builder().data_dir(dirs[0].path()).min_free_bytes(0).open().expect("a broker");
    let orders = embedded.topic("orders").partitions(3).create().expect("a topic");
    send(&orders, "embedded", &mut acked);
    bill(&mut billing(&embedded), &mut billed, &acked);
    for job in mailers(&embedded).take_batch(4, TIMEOUT).expect("jobs") {
        mailed.lock().expect("not poisoned").push(String::from_utf8_lossy(job.record().value()).into_owned());
        job.ack().expect("an ack");
    }
    let finished = mailed.lock().expect("not poisoned").clone();
    drop(orders);

    let listener = embedded.listen(listeners[0].as_str()).expect("a listener");
    // The client knows only the first address, and has to discover the others.
    let remote = Broker::connect([&listeners[0]]).insecure().open().expect("a connection");
    let (orders, mut consumer) = (remote.topic("orders").open().expect("the topic"), billing(&remote));
    let (queue, stop) = (mailers(&remote), StopHandle::new());
    thread::scope(|scope| {
        let stop_worker = StopOnDrop(&stop);
        let worker = scope.spawn(|| {
            queue.worker(Utf8).concurrency(2).until(&stop).run(|job: Job<String>| {
                mailed.lock().expect("not poisoned").push(job.to_string());
                anyhow::Ok(())
            })
        });
        send(&orders, "single broker", &mut acked);
        bill(&mut consumer, &mut billed, &acked);
        until("a remote job", || mailed.lock().expect("not poisoned").len() > finished.len());
        send(&orders, "before the conversion", &mut acked);
        embedded.close(TIMEOUT).expect("closed");
        drop(listener);

        let first = node(dirs[0].path(), "a", &peers[0], &[]);
        let first_listener = first.listen(listeners[0].as_str()).expect("a listener");
        send(&orders, "one node", &mut acked);
        bill(&mut consumer, &mut billed, &acked);
        until_mailed(&acked);

        let others = [1, 2].map(|at| node(dirs[at].path(), ["a", "b", "c"][at], &peers[at], &peers[..1]));
        let _listeners = [1, 2].map(|at| others[at - 1].listen(listeners[at].as_str()).expect("a listener"));
        send(&orders, "growing", &mut acked);
        let has_three_replicas = |node: &Broker| {
            let shards = node.cluster().expect("a cluster").status().shards;
            !shards.is_empty() && shards.iter().all(|shard| shard.voters.len() == 3 && shard.in_sync.len() == 3)
        };
        until("three replicas in sync", || others.iter().chain([&first]).all(has_three_replicas));
        send(&orders, "three nodes", &mut acked);
        until_mailed(&acked);
        send(&orders, "before the loss", &mut acked);
        drop((first_listener, first));

        send(&orders, "without the first node", &mut acked);
        bill(&mut consumer, &mut billed, &acked);
        until_mailed(&acked);
        drop(stop_worker);
        worker.join().expect("no panic").expect("the worker has outlasted every step");

        let (mut stored, mut reader) =
            (Vec::new(), others[0].consumer("audit", Start::Earliest).topics(["orders"]).build().expect("a consumer"));
        bill(&mut reader, &mut stored, &acked);
        let orders = others[0].topic("orders").open().expect("the topic");
        let count: u64 = (0..3).map(|partition| orders.offsets(partition).expect("offsets").end).sum();
        assert_eq!(count, acked.len() as u64, "each record is stored once");
    });
    let mailed = mailed.into_inner().expect("not poisoned");
    let repeated = |values: &[String], value: &String| values.iter().filter(|other| *other == value).count() > 1;
    assert!(!finished.iter().any(|value| repeated(&mailed, value)), "an acked job ran again: {mailed:?}");
    assert!(!finished.iter().any(|value| repeated(&billed, value)), "the group lost its offsets: {billed:?}");
}

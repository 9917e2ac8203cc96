//! Due times, priorities and IDs of jobs in a cluster: on a node without a replica, and after the queue's node has died.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use headwater::codec::Utf8;
use headwater::time::Clock;
use headwater::{
    Alert, Broker, Delivery, Error, Job, JobOptions, Queue, Record, Retention, StopHandle, Timestamp, Topic,
};

use crate::job_client::{JobClient, Verdict};
use crate::placement::{Machines, PARTITIONS, TIMEOUT, until_spread};
use crate::until;

const HOUR: Duration = Duration::from_secs(3600);
const BACKLOG: usize = 8;

/// Four nodes with one manual clock, and a topic with a partition that the last node does not hold.
struct Fixture {
    nodes: Vec<Broker>,
    machines: Machines,
    clock: Clock,
    partition: u32,
}

impl Fixture {
    fn new() -> Self {
        let (machines, clock) = (Machines::new(), Clock::manual(Timestamp(1_700_000_000_000)));
        let open = |at| machines.builder(at).clock(clock.clone()).cluster(machines.cluster(at)).open().expect("a node");
        let nodes = Vec::from_iter((0..4).map(open));
        until_spread(&nodes);
        let topic = nodes[3].topic("jobs").partitions(PARTITIONS).segment_bytes(64 << 10);
        let topic = topic.retention(Retention::UNTIL_CONSUMED).create().expect("created");
        nodes.iter().for_each(|node| until("the topic", || node.topic("jobs").open().is_ok()));
        Self { partition: machines.remote(3, &topic), nodes, machines, clock }
    }

    fn topic(&self) -> Topic {
        self.nodes[0].topic("jobs").open().expect("exists")
    }

    fn send(&self, value: &str, options: JobOptions) {
        let record = Record::new(value).partition(self.partition).job(&options);
        self.topic().producer().expect("a producer").produce(record).expect("sent");
    }

    /// Sends jobs with every option around a backlog of several segments.
    fn send_jobs(&self) {
        self.send("scheduled", JobOptions::new().delay(HOUR).id("scheduled"));
        self.send("low", JobOptions::new().priority(-1));
        (0..BACKLOG).for_each(|_| self.send(&format!("plain{:20000}", ""), JobOptions::new()));
        self.send("urgent", JobOptions::new().priority(1));
        // This comes last, so that a queue which has counted it has read all jobs. `ready` also counts unread records.
        self.send("duplicate", JobOptions::new().id("scheduled"));
    }

    /// Applies retention until it has deleted the records of the first two jobs.
    fn until_first_records_are_deleted(&self, queue: &Queue) {
        until("retention", || {
            // If the copy of a waiting job was postponed, it is due a second later by this clock.
            self.clock.advance(Duration::from_millis(100));
            assert!(queue.take(Duration::ZERO).expect("a take").is_none());
            self.nodes.iter().for_each(|node| drop(node.housekeep()));
            self.topic().offsets(self.partition).expect("offsets").start > 2
        });
    }
}

fn open_queue(node: &Broker) -> headwater::Result<Queue> {
    node.queue("workers").topic("jobs").dead_letter("dead").build()
}

fn name(value: &[u8]) -> String {
    String::from_utf8_lossy(value).trim_end().into()
}

/// Takes the next job. The manual clock moves meanwhile, because the queue times its reads from other nodes by it.
fn take(queue: &Queue, clock: &Clock) -> Delivery {
    let mut job = None;
    until("a job", || {
        job = queue.take(Duration::ZERO).expect("a take");
        clock.advance(Duration::from_millis(2));
        job.is_some()
    });
    job.expect("the wait has ended")
}

/// Acks `count` jobs one by one, and returns their names without repetitions.
fn run(queue: &Queue, clock: &Clock, count: usize) -> Vec<String> {
    let jobs = (0..count).map(|_| take(queue, clock));
    let mut names = Vec::from_iter(jobs.map(|job| (name(job.record().value()), job.ack().expect("acked")).0));
    names.dedup();
    names
}

#[test]
fn workers_obey_job_options_on_a_node_without_a_replica() {
    let it = Fixture::new();
    it.send_jobs();
    let queue = open_queue(&it.nodes[3]).expect("the queue opens");
    // A priority applies once the node has fetched the job.
    until("the queue to see all jobs", || {
        queue.metrics().expect("known").duplicates == 1 && queue.metrics().expect("known").ready == BACKLOG as u64 + 2
    });
    // As the manual says, a few jobs may run first, while the urgent job's record is fetched for its delivery.
    let order = run(&queue, &it.clock, BACKLOG + 2);
    assert!(order == ["urgent", "plain", "low"] || order == ["plain", "urgent", "plain", "low"], "{order:?}");
    assert!(queue.take(Duration::ZERO).expect("a take").is_none());
    assert_eq!((queue.metrics().expect("known").unfinished(), queue.metrics().expect("known").duplicates), (1, 1));
    it.until_first_records_are_deleted(&queue);
    it.clock.advance(HOUR);
    assert_eq!(run(&queue, &it.clock, 1), ["scheduled"]);
}

#[test]
fn share_consumer_obeys_job_options_when_the_queue_is_on_another_node() {
    let it = Fixture::new();
    let queue = open_queue(&it.nodes[3]).expect("the queue opens");
    it.send_jobs();
    until("the queue to see all jobs", || {
        queue.metrics().expect("known").duplicates == 1 && queue.metrics().expect("known").ready == BACKLOG as u64 + 2
    });
    let listeners = Vec::from_iter(it.nodes.iter().map(|node| node.listen("127.0.0.1:0").expect("a port")));
    let connect = |port: &headwater::Listener| JobClient::connect(port.addr(), &it.topic(), "workers", "member");
    let mut clients = Vec::from_iter(listeners.iter().map(connect));
    until("the coordinator", || clients.iter_mut().any(|client| client.join().is_ok()));
    let mut run = |count| {
        let mut names = Vec::new();
        until("the jobs", || {
            it.clock.advance(Duration::from_millis(2));
            // Only the partition's leader serves a fetch.
            for client in &mut clients {
                for job in client.fetch(&[it.partition], 1, true).unwrap_or_default() {
                    client.acknowledge(&job, Verdict::Accept).expect("accepted");
                    names.push(name(&job.value));
                }
            }
            names.len() >= count
        });
        names.dedup();
        names
    };
    assert_eq!(run(BACKLOG + 2), ["urgent", "plain", "low"]);
    assert_eq!(queue.metrics().expect("known").unfinished(), 1);
    it.until_first_records_are_deleted(&queue);
    it.clock.advance(HOUR);
    assert_eq!(run(1), ["scheduled"]);
}

#[test]
fn waiting_jobs_outlive_their_records_and_the_node_of_their_queue() {
    let mut it = Fixture::new();
    it.send_jobs();
    let queue = open_queue(&it.nodes[3]).expect("the queue opens");
    // Every job but the scheduled one runs. Two fail, and wait for longer.
    for _ in 0..BACKLOG + 2 {
        let job = take(&queue, &it.clock);
        if name(job.record().value()) == "plain" { job.ack() } else { job.retry_after(2 * HOUR) }.expect("answered");
    }
    it.clock.advance(Duration::from_secs(1));
    assert!(queue.take(Duration::ZERO).expect("a take").is_none());
    it.until_first_records_are_deleted(&queue);

    it.machines.disks[3].cut_power();
    drop((queue, it.nodes.pop()));
    let mut opened = None;
    until("the queue to be free", || {
        it.clock.advance(Duration::from_millis(50));
        opened = Some(open_queue(&it.nodes[1]));
        !matches!(opened, Some(Err(Error::GroupInUse { .. })))
    });
    let queue = opened.expect("tried").expect("the queue opens");
    it.send("duplicate", JobOptions::new().id("scheduled"));
    it.send("new", JobOptions::new());
    assert_eq!(run(&queue, &it.clock, 1), ["new"]);
    assert_eq!((queue.metrics().expect("known").delayed, queue.metrics().expect("known").unfinished()), (3, 3));
    it.clock.advance(HOUR);
    assert_eq!(run(&queue, &it.clock, 1), ["scheduled"]);
    it.clock.advance(HOUR);
    let jobs = [(); 2].map(|()| take(&queue, &it.clock));
    let found = jobs.each_ref().map(|job| (name(job.record().value()), job.delivery_count()));
    assert_eq!(found, [("urgent".into(), 2), ("low".into(), 2)]);
    queue.ack_all(jobs).expect("acked");
    assert_eq!((queue.metrics().expect("known").unfinished(), queue.metrics().expect("known").skipped), (0, 0));
    drop(queue);
    it.nodes.into_iter().for_each(|node| drop(node.close(TIMEOUT)));
}

#[test]
fn blocking_worker_reopens_its_lost_queue() {
    worker_reopens_its_lost_queue(false);
}

#[test]
fn async_worker_reopens_its_lost_queue() {
    worker_reopens_its_lost_queue(true);
}

/// Takes the quorum away while a job runs, so that its ack fails, and then brings it back.
fn worker_reopens_its_lost_queue(is_async: bool) {
    let machines = Machines::new();
    let cluster = |at| machines.cluster(at).request_timeout(Duration::from_secs(6));
    let open = |at| machines.builder(at).cluster(cluster(at)).open().expect("a node");
    let mut nodes = Vec::from_iter((0..3).map(open));
    until_spread(&nodes);
    let topic = nodes[0].topic("jobs").create().expect("created");
    let send = |value| until("a send", || topic.producer().and_then(|mut it| it.produce(Record::new(value))).is_ok());
    send("before");
    send("during");
    // This handle outlives the loss, as an application's would.
    let (queue, mut alerts) = (open_queue(&nodes[0]).expect("the queue opens"), nodes[0].alerts().expect("alerts"));
    let (stop, gate, (started, jobs)) = (StopHandle::new(), Arc::new(Mutex::new(())), mpsc::channel());
    let closed_gate = gate.lock().expect("not poisoned");
    let (worker, gate) = (queue.worker(Utf8).until(&stop), Arc::clone(&gate));
    let handler = move |job: Job<String>| {
        started.send(job.clone())?;
        if *job == "during" {
            drop(gate.lock());
        }
        anyhow::Ok(())
    };
    let worker = std::thread::spawn(move || {
        if !is_async {
            return worker.run(handler);
        }
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(worker.run_async(|job| async { handler(job) }))
    });
    let next = || jobs.recv_timeout(TIMEOUT).expect("the worker runs a job");
    assert_eq!([next(), next()], ["before", "during"]);

    nodes.drain(1..).for_each(|node| drop(node.close(TIMEOUT)));
    drop(closed_gate);
    until("an alert", || {
        assert!(!worker.is_finished(), "the worker has ended");
        matches!(alerts.try_recv(), Ok(Some(Alert::QueueProblem { problem, .. })) if problem.contains("cannot open the queue"))
    });
    nodes.extend((1..3).map(open));
    send("after");
    // The ack that timed out may still have been committed.
    assert_eq!(std::iter::repeat_with(next).find(|job| job != "during").as_deref(), Some("after"));
    let reopened = open_queue(&nodes[0]).expect("the worker's queue");
    until("all acks", || reopened.metrics().expect("known").unfinished() == 0);
    stop.stop();
    worker.join().expect("no panic").expect("a graceful stop");
    nodes.into_iter().for_each(|node| drop(node.close(TIMEOUT)));
}

/// The alert monitor is a housekeeping task. To compute the lag of a closed queue, it registers another one.
#[test]
fn housekeeping_with_alerts_passes_a_closed_queue() {
    let it = Fixture::new();
    it.send("done", JobOptions::new());
    it.send("scheduled", JobOptions::new().delay(HOUR));
    assert_eq!(run(&open_queue(&it.nodes[0]).expect("the queue opens"), &it.clock, 1), ["done"]);
    let passes = Vec::from_iter(it.nodes.iter().cloned().map(|node| {
        std::thread::spawn(move || {
            let _alerts = node.alerts().expect("alerts");
            node.housekeep()
        })
    }));
    let has_ended = std::panic::AssertUnwindSafe(|| until("the passes", || passes.iter().all(|it| it.is_finished())));
    if let Err(panic) = std::panic::catch_unwind(has_ended) {
        // Dropping a node would wait for its pass.
        std::mem::forget(it);
        std::panic::resume_unwind(panic);
    }
    passes.into_iter().for_each(|pass| _ = pass.join().expect("no panic").expect("a pass"));
}

//! Queues whose state is outside the metadata shard: atomic acks, backups, and a model of their jobs while shards split.
//!
//! `HEADWATER_SPLIT_SEEDS` sets the number of the model's seeds (default: 1 at quick size, 10 at full size), and
//! `HEADWATER_SEED` the first.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use headwater::fs::Simulated;
use headwater::{
    AtomicBatch, Broker, ClusterBackup, ClusterConfig, Delivery, Error, JobOptions, Queue, Record, Start, Topic,
};

use crate::placement::{Machines, TIMEOUT, is_placed, status, until_spread};
use crate::random::Random;
use crate::size::{setting, sized};
use crate::{addresses, send_numbers, until};

fn open_queue(node: &Broker, name: &str) -> Queue {
    let since = Instant::now();
    loop {
        match node.queue(name).topic(name).build() {
            // The last node has yet to give the queue up, or there is no coordinator yet.
            Err(error) if matches!(error, Error::GroupInUse { .. }) || error.is_retriable() => {
                assert!(since.elapsed() < TIMEOUT, "cannot open the queue: {error}");
                std::thread::sleep(Duration::from_millis(20));
            }
            built => return built.expect("the queue opens"),
        }
    }
}

fn number(job: &Delivery) -> u32 {
    u32::from_be_bytes(job.record().value().try_into().expect("four bytes"))
}

fn ack_with_receipt(job: Delivery, receipts: &Topic) -> Result<(), headwater::AtomicBatchError> {
    let (mut output, mut producer) = (AtomicBatch::new(), receipts.producer().expect("a producer"));
    output.produce(&mut producer, Record::new(&number(&job).to_be_bytes())).expect("added");
    job.ack_with(output)
}

fn stored_numbers(topic: &Topic) -> Vec<u32> {
    let (mut reader, mut numbers) = (topic.consumer(Start::Earliest).build().expect("a reader"), Vec::new());
    while (numbers.len() as u64) < topic.offsets(0).expect("offsets").end {
        let batch = reader.poll(TIMEOUT).expect("polled").expect("more records");
        numbers.extend(batch.iter().map(|it| u32::from_be_bytes(it.value().try_into().expect("four bytes"))));
    }
    numbers.sort_unstable();
    numbers
}

#[test]
fn acks_do_not_go_through_the_metadata_shard() {
    let machines = Machines::new();
    let nodes = machines.open_all(5);
    send_numbers(&nodes[0].topic("jobs").create().expect("created"), 0..500);
    // Two of the nodes have no replica of the state, and read it from the others.
    for (node, first) in nodes.iter().zip((0..).step_by(100)) {
        let queue = open_queue(node, "jobs");
        let before = status(node).shards[0].applied;
        for expected in first..first + 100 {
            let job = queue.take(TIMEOUT).expect("a take").expect("a job");
            assert_eq!((number(&job), job.delivery_count()), (expected, 1));
            job.ack().expect("acked");
        }
        let entries = status(node).shards[0].applied - before;
        assert!(entries < 50, "100 jobs took {entries} entries of the metadata shard");
    }
    for node in &nodes {
        until("the lag", || node.group("jobs").offsets().is_ok_and(|it| it.iter().any(|it| it.offset == 500)));
    }
}

/// The power fails right after the last ack has returned, when only the ack log may have it.
#[test]
fn atomic_acks_survive_a_power_cut_and_are_not_repeated_after_a_reset() {
    let mut machines = Machines::new();
    machines.disks = (0..5).map(Simulated::new).collect();
    let mut nodes = machines.open_all(3);
    send_numbers(&nodes[0].topic("jobs").create().expect("created"), 0..12);
    nodes[0].topic("receipts").atomic_batches().create().expect("created");
    let restart = |machines: &mut Machines, nodes: &mut Vec<Broker>| {
        machines.disks.iter().for_each(Simulated::cut_power);
        machines.disks = machines.disks.iter().map(|disk| disk.crash(1)).collect();
        nodes.clear();
        *nodes = machines.open_all(3);
    };
    for round in 0..4 {
        let (queue, receipts) = (open_queue(&nodes[round % 3], "jobs"), nodes[round % 3].topic("receipts").open());
        let receipts = receipts.expect("exists");
        for job in queue.take_batch(3, TIMEOUT).expect("a take").into_iter().rev() {
            ack_with_receipt(job, &receipts).expect("acked");
        }
        machines.disks.iter().for_each(Simulated::cut_power);
        drop((queue, receipts));
        restart(&mut machines, &mut nodes);
    }
    assert!(open_queue(&nodes[0], "jobs").take(Duration::ZERO).expect("a take").is_none());
    assert_eq!(stored_numbers(&nodes[0].topic("receipts").open().expect("exists")), Vec::from_iter(0..12));

    until("the reset", || nodes[1].group("jobs").reset(Start::Earliest, ["jobs"]).is_ok());
    drop(open_queue(&nodes[1], "jobs"));
    restart(&mut machines, &mut nodes);
    assert_eq!(open_queue(&nodes[2], "jobs").metrics().expect("known").unfinished(), 12);
}

#[test]
fn backup_of_a_working_queue_has_each_output_once_and_every_waiting_job() {
    let machines = Machines::new();
    check_backups(&machines, &machines.open_all(4));
}

#[test]
fn backup_of_a_single_shard_has_the_state_of_its_queues() {
    let machines = Machines::new();
    check_backups(&machines, &[machines.open_as(0, machines.cluster(0).shards(1))]);
}

fn check_backups(machines: &Machines, nodes: &[Broker]) {
    const JOBS: u32 = 600;
    let (dir, last) = (tempfile::tempdir().expect("a directory"), nodes.last().expect("a node"));
    send_numbers(&nodes[0].topic("jobs").create().expect("created"), 0..JOBS);
    let receipts = last.topic("receipts").atomic_batches().create().expect("created");
    let queue = open_queue(last, "jobs");
    let waits = |number: u32| number.is_multiple_of(5);
    let mut backups = Vec::new();
    // A pause is stored only in the queue's state.
    send_numbers(&last.topic("paused").create().expect("created"), 0..1);
    open_queue(last, "paused").set_paused(true).expect("paused");
    std::thread::scope(|scope| {
        let worker = scope.spawn(|| {
            for _ in 0..JOBS {
                let job = queue.take(TIMEOUT).expect("a take").expect("a job");
                match waits(number(&job)) {
                    true => job.retry_after(Duration::from_secs(3600)).expect("postponed"),
                    false => ack_with_receipt(job, &receipts).expect("acked"),
                }
            }
        });
        while backups.len() < 4 && (backups.is_empty() || !worker.is_finished()) {
            backups.push(dir.path().join(backups.len().to_string()));
            let backup = ClusterBackup::new(&machines.addresses[..nodes.len()]).insecure().min_free_bytes(0);
            backup.run(backups.last().expect("just added")).expect("backed up");
        }
    });
    for backup in backups {
        let broker = Broker::builder().data_dir(backup).min_free_bytes(0).open().expect("the backup opens");
        let (queue, receipts) = (open_queue(&broker, "jobs"), broker.topic("receipts").open().expect("exists"));
        while let Some(job) = queue.take(Duration::ZERO).expect("a take") {
            match waits(number(&job)) {
                true => job.retry_after(Duration::from_secs(3600)).expect("postponed"),
                false => ack_with_receipt(job, &receipts).expect("acked"),
            }
        }
        assert_eq!(stored_numbers(&receipts), Vec::from_iter((0..JOBS).filter(|number| !waits(*number))));
        assert_eq!(queue.metrics().expect("known").unfinished(), u64::from(JOBS / 5));
        assert!(open_queue(&broker, "paused").metrics().expect("known").is_paused);
    }
}

/// The survivor has the metadata shard with the queues' offsets and jobs, but lacks the state of some queues.
#[test]
fn forced_recovery_keeps_the_waiting_jobs_of_a_queue_whose_state_is_lost() {
    let machines = Machines::new();
    let mut nodes = machines.open_all(5);
    let names = Vec::from_iter((0..5).map(|number| format!("jobs-{number}")));
    for name in &names {
        let topic = nodes[0].topic(name).atomic_batches().create().expect("created");
        let later = JobOptions::new().delay(Duration::from_secs(3600));
        let mut producer = topic.producer().expect("a producer");
        producer.send_batch(&[Record::new("later").job(&later), Record::new("now")]).expect("sent");
        let queue = open_queue(&nodes[0], name);
        queue.take(TIMEOUT).expect("a take").expect("a job").ack().expect("acked");
        // The offset passes a waiting job once that has been copied, which takes enough finished jobs behind it.
        until("the offset to pass the waiting job", || {
            producer.produce(Record::new(&[0; 50_000])).expect("sent");
            queue.take(TIMEOUT).expect("a take").expect("a job").ack().expect("acked");
            nodes[0].group(name).offsets().is_ok_and(|it| it.iter().any(|it| it.offset > 0))
        });
    }
    nodes.truncate(1);
    nodes.clear();
    let node = || machines.builder(0).cluster(machines.cluster(0));
    let node = node().recover(&node().plan_recovery(Duration::ZERO).expect("a plan")).expect("recovered");
    for name in &names {
        let queue = open_queue(&node, name);
        until(&format!("the waiting job of {name}"), || {
            queue.ack_all(queue.take_batch(100, Duration::ZERO).expect("a take")).expect("acked");
            queue.metrics().expect("known").delayed == 1
        });
    }
}

#[test]
fn forced_recovery_and_a_backup_after_it_repeat_no_job_behind_a_waiting_one() {
    let (machines, dir) = (Machines::new(), tempfile::tempdir().expect("a directory"));
    let nodes = machines.open_all(3);
    let mut producer = nodes[0].topic("jobs").create().and_then(|it| it.producer()).expect("a producer");
    producer.produce(Record::new("later").job(&JobOptions::new().delay(Duration::from_secs(3600)))).expect("sent");
    let queue = open_queue(&nodes[0], "jobs");
    let committed =
        |node: &Broker| node.group("jobs").offsets().expect("the offsets").first().map_or(0, |it| it.offset);
    until("the offset to pass the waiting job", || {
        producer.produce(Record::new(&[0; 50_000])).expect("sent");
        queue.take(TIMEOUT).expect("a take").expect("a job").ack().expect("acked");
        committed(&nodes[0]) > 0
    });
    let passed = committed(&nodes[0]);
    // These calls make all earlier updates durable.
    for is_paused in [true, false] {
        queue.set_paused(is_paused).expect("stored");
    }
    drop((queue, producer, nodes));
    let node = || machines.builder(0).cluster(machines.cluster(0));
    let node = node().recover(&node().plan_recovery(Duration::ZERO).expect("a plan")).expect("recovered");
    assert!(committed(&node) >= passed, "{} < {passed}", committed(&node));
    let backup = dir.path().join("backup");
    ClusterBackup::new(&machines.addresses[..1]).insecure().min_free_bytes(0).run(&backup).expect("backed up");
    let restored = Broker::builder().data_dir(backup).min_free_bytes(0).open().expect("the backup opens");
    assert!(committed(&restored) >= passed, "{} < {passed}", committed(&restored));
}

/// What must become of a job that was sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Expected {
    /// It is delivered again, no earlier than this.
    Due(Instant),
    Acked {
        has_receipt: bool,
    },
}

/// A queue, and a plain table of its jobs.
struct Model {
    name: String,
    queue: Option<Queue>,
    jobs: BTreeMap<u32, Expected>,
}

impl Model {
    fn send(&mut self, node: &Broker, job: u32, random: &mut Random) {
        let (delay, bytes) = (Duration::from_millis(random.pick(&[0, 0, 300, 3000])), job.to_be_bytes());
        let options = JobOptions::new().delay(delay).priority(random.pick(&[0, 0, 1])).id(job.to_string());
        self.jobs.insert(job, Expected::Due(Instant::now() + delay));
        let mut producer = node.topic(&self.name).open().and_then(|it| it.producer()).expect("a producer");
        // The second record has the same ID, and must not run.
        for _ in 0..=random.below(2) {
            producer.produce(Record::new(&bytes).job(&options)).expect("sent");
        }
    }

    fn work(&mut self, node: &Broker, random: &mut Random) {
        let queue = self.queue.get_or_insert_with(|| open_queue(node, &self.name));
        for job in queue.take_batch(4, Duration::from_millis(20)).expect("a take") {
            let (number, now) = (number(&job), Instant::now());
            let is_due = matches!(self.jobs[&number], Expected::Due(at) if at <= now + Duration::from_millis(50));
            assert!(is_due, "job {number} of {} was delivered, but is {:?}", self.name, self.jobs[&number]);
            let (choice, delay) = (random.below(4), Duration::from_millis(random.pick(&[0, 1500])));
            match choice {
                0 => job.retry_after(delay).expect("postponed"),
                1 => ack_with_receipt(job, &queue_receipts(node, &self.name)).expect("acked"),
                _ => job.ack().expect("acked"),
            }
            let acked = Expected::Acked { has_receipt: choice == 1 };
            self.jobs.insert(number, if choice == 0 { Expected::Due(now + delay) } else { acked });
        }
    }
}

fn queue_receipts(node: &Broker, queue: &str) -> Topic {
    node.topic(&format!("{queue}-receipts")).atomic_batches().open_or_create().expect("a topic")
}

fn run_model(seed: u64) {
    let (mut random, addresses) = (Random::new(seed), addresses(6));
    let open = |at: usize| {
        let cluster = ClusterConfig::new(format!("n{at}"), &addresses[at]).seeds(&addresses[..3]).bootstrap_expect(3);
        Broker::builder().in_memory().cluster(cluster.insecure()).open().expect("a node")
    };
    let mut nodes = Vec::from_iter((0..3).map(open));
    until_spread(&nodes);
    let shards = status(&nodes[0]).shards.len();
    let model = |number| Model { name: format!("jobs-{number}"), queue: None, jobs: BTreeMap::new() };
    // Each model has the node on which its queue is open.
    let mut models = Vec::from_iter((0..4).map(|number| (model(number), 0)));
    for (model, _) in &models {
        nodes[0].topic(&model.name).partitions(2).segment_bytes(64 << 10).create().expect("created");
    }
    let (mut step, mut steps_after, since) = (0, 0, Instant::now());
    while steps_after < 150 {
        assert!(since.elapsed() < 4 * TIMEOUT, "the shards have not split: {:?}", status(&nodes[0]));
        step += 1;
        if step % 40 == 0 && nodes.len() < 6 {
            nodes.push(open(nodes.len()));
        }
        let (model, host) = &mut models[random.index(4)];
        match random.below(22) {
            // Another node works through the owner. A queue in use stays where it is.
            20.. if model.queue.is_some() => {
                let owner = model.queue.take();
                model.work(&nodes[random.index(nodes.len())], &mut random);
                model.queue = owner;
            }
            0 => {
                let next = random.index(nodes.len());
                if nodes[next].topic(&model.name).open().is_ok() {
                    (model.queue, *host) = (None, next);
                }
            }
            1..9 => model.send(&nodes[random.index(3)], step, &mut random),
            _ => model.work(&nodes[*host], &mut random),
        }
        let has_split = |view| is_placed(&view) && view.members.len() == 6 && view.shards.len() > shards;
        steps_after += u32::from(steps_after > 0 || nodes.iter().map(status).all(has_split));
    }
    for (mut model, host) in models {
        until("every job to be acked", || {
            model.work(&nodes[host], &mut random);
            model.jobs.values().all(|job| matches!(job, Expected::Acked { .. }))
        });
        model.queue = None;
        let queue = open_queue(&nodes[5], &model.name);
        until("the queue to be empty", || {
            assert!(queue.take(Duration::ZERO).expect("a take").is_none(), "a finished job came back");
            queue.metrics().expect("known").unfinished() == 0
        });
        let with_receipts = model.jobs.iter().filter(|(_, job)| **job == Expected::Acked { has_receipt: true });
        let expected = Vec::from_iter(with_receipts.map(|(number, _)| *number));
        assert_eq!(stored_numbers(&queue_receipts(&nodes[host], &model.name)), expected);
    }
}

#[test]
fn queues_agree_with_a_table_of_jobs_while_shards_split_and_move() {
    let first = setting("HEADWATER_SEED").unwrap_or(0);
    for seed in first..first + setting("HEADWATER_SPLIT_SEEDS").unwrap_or(sized(1, 10)) {
        println!("seed {seed}");
        run_model(seed);
    }
}

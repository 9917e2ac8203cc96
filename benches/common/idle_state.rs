//! The cost of one operation beside few and beside many idle partitions, topics, names or groups.
//!
//! The figure is the CPU time of the whole process, or the bytes that it passes to `write`. A ratio divides the cost beside few by
//! the cost beside many, so 1 means that idle state is free. Sends, commits and acks use `Acks::Appended`, but a record is fsynced
//! before its commit or its delivery as a job.

use std::time::Duration;
use std::{fs, thread};

use headwater::{Acks, Broker, Consumer, Producer, Record, Start};
use rustix::time::{ClockId, clock_gettime};

use crate::log::{producer, scratch_dir};
use crate::rounds::{Options, remove, spread};

/// A row's name, its work, the two numbers of idle things, and the function that measures the cost beside that many.
type Row = (&'static str, &'static str, [u32; 2], fn(&Broker, u32) -> anyhow::Result<f64>);

const ROWS: [Row; 9] = [
    ("partitions", "Send, poll and commit beside partitions, µs", [10, 5_000], |it, count| round_trip(it, 1, count)),
    ("topics", "Send, poll and commit beside topics, µs", [10, 5_000], |it, count| round_trip(it, count, 1)),
    ("jobs", "Send, take and ack beside partitions, µs", [10, 5_000], job),
    ("blocked", "A record to a blocked consumer of partitions, µs", [1, 1_000], blocked_consumer),
    ("names", "Open a named producer beside names, µs", [10, 5_000], open_name),
    ("bytes", "Written for each named producer, B", [500, 10_000], bytes_per_name),
    ("groups", "Start a group beside groups, µs", [10, 5_000], start_group),
    ("more-groups", "Start a group beside groups, µs", [500, 16_000], start_group),
    ("held", "Ack out of order beside held jobs, µs", [100, 10_000], ack_held),
];

pub(crate) fn print() {
    let options = Options::parse(&[&ROWS.map(|row| row.0)[..], &["--idle"]].concat(), &["--scale"]);
    let wants_all = !ROWS.iter().any(|row| options.wants(row.0));
    println!("| Work | Few; many | Beside few | Beside many | Ratio |\n|---|--:|--:|--:|--:|");
    for (_, work, counts, measure) in ROWS.into_iter().filter(|row| wants_all || options.wants(row.0)) {
        let [few, many] = counts.map(|count| (f64::from(count) * options.number("--scale", 1.0, 0.01)).ceil() as u32);
        let beside = |count| {
            let dir = scratch_dir();
            let broker = Broker::builder().data_dir(dir.path()).max_topics(usize::MAX).open().expect("cannot open");
            let cost = measure(&broker, count).expect("a call failed");
            broker.close(Duration::from_secs(600)).expect("cannot close the broker");
            remove(dir);
            cost
        };
        let rounds = options.interleave(|| beside(few), || beside(many));
        let beside_few = spread(1, rounds.iter().map(|round| round.0));
        let beside_many = spread(1, rounds.iter().map(|round| round.1));
        let ratio = spread(2, rounds.iter().map(|round| round.0 / round.1));
        println!("| {work} | {few}; {many} | {beside_few} | {beside_many} | {ratio} |");
    }
}

/// Returns the microseconds of CPU time for each of `count` calls, after a tenth as many to warm up.
pub(crate) fn cpu_time(count: u32, mut work: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let now = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime));
    (0..count / 10).try_for_each(|_| work())?;
    let start = now()?;
    (0..count).try_for_each(|_| work())?;
    Ok((now()? - start).as_secs_f64() * 1e6 / f64::from(count))
}

/// Returns the number after `name` in a file of `/proc/self`.
pub(crate) fn counter(file: &str, name: &str) -> anyhow::Result<f64> {
    let text = fs::read_to_string(format!("/proc/self/{file}"))?;
    Ok(text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()).unwrap_or_default().parse()?)
}

/// Creates the topics, and returns a producer of the first.
fn create(broker: &Broker, topics: u32, partitions: u32) -> anyhow::Result<Producer> {
    for number in 0..topics {
        broker.topic(&format!("t{number}")).partitions(partitions).create()?;
    }
    Ok(producer(&broker.topic("t0").open()?, Acks::Appended))
}

fn record() -> Record<'static> {
    Record::new("value").partition(0)
}

fn join(broker: &Broker, group: &str) -> headwater::Result<Consumer> {
    broker.consumer(group, Start::Earliest).topics_matching("t*").commit_acks(Acks::Appended).build()
}

fn commit_next(consumer: &mut Consumer) -> headwater::Result<()> {
    consumer.poll(Duration::ZERO)?.expect("a record is missing").commit()
}

fn round_trip(broker: &Broker, topics: u32, partitions: u32) -> anyhow::Result<f64> {
    let mut producer = create(broker, topics, partitions)?;
    let mut consumer = join(broker, "group")?;
    cpu_time(1000, || {
        producer.produce(record())?;
        commit_next(&mut consumer)?;
        assert!(consumer.poll(Duration::ZERO)?.is_none(), "a record came twice");
        Ok(())
    })
}

fn job(broker: &Broker, partitions: u32) -> anyhow::Result<f64> {
    let mut producer = create(broker, 1, partitions)?;
    let queue = broker.queue("workers").topic("t0").ack_durability(Acks::Appended).build()?;
    cpu_time(1000, || {
        producer.produce(record())?;
        Ok(queue.take(Duration::ZERO)?.expect("a job is missing").ack()?)
    })
}

fn blocked_consumer(broker: &Broker, partitions: u32) -> anyhow::Result<f64> {
    const RECORDS: u32 = 1000;
    let mut producer = create(broker, 1, partitions)?;
    let mut consumer = join(broker, "group")?;
    let reading = thread::spawn(move || {
        let mut count = 0;
        while let Some(batch) = consumer.poll(Duration::from_secs(1)).expect("poll failed") {
            count += batch.len() as u32;
        }
        count
    });
    let cost = cpu_time(RECORDS, || {
        producer.produce(record())?;
        thread::sleep(Duration::from_millis(1));
        Ok(())
    });
    assert_eq!(reading.join().ok(), Some(RECORDS + RECORDS / 10));
    cost
}

/// Returns a function that opens a producer with a new name.
fn name_opener(broker: &Broker) -> anyhow::Result<impl FnMut() -> anyhow::Result<()>> {
    let topic = broker.topic("t0").create()?;
    let mut number = 0;
    Ok(move || {
        number += 1;
        topic.producer_builder().build_idempotent(&format!("file-{number}"))?;
        Ok(())
    })
}

fn open_name(broker: &Broker, names: u32) -> anyhow::Result<f64> {
    let mut open = name_opener(broker)?;
    (0..names).try_for_each(|_| open())?;
    cpu_time(50, open)
}

fn bytes_per_name(broker: &Broker, names: u32) -> anyhow::Result<f64> {
    let written = || counter("io", "wchar:");
    let mut open = name_opener(broker)?;
    let before = written()?;
    (0..names).try_for_each(|_| open())?;
    Ok((written()? - before) / f64::from(names))
}

/// The other groups have a commit and a member each.
fn start_group(broker: &Broker, groups: u32) -> anyhow::Result<f64> {
    create(broker, 1, 1)?.produce(record())?;
    let mut members = (0..groups).map(|number| join(broker, &number.to_string())).collect::<Result<Vec<_>, _>>()?;
    members.iter_mut().try_for_each(commit_next)?;
    cpu_time(1000, || Ok(join(broker, "new").map(drop)?))
}

fn ack_held(broker: &Broker, held: u32) -> anyhow::Result<f64> {
    const ACKS: u32 = 100_000;
    let mut producer = create(broker, 1, 1)?;
    for _ in 0..2 * ACKS / 1000 {
        producer.send_batch(&vec![record(); 1000])?;
    }
    let queue =
        broker.queue("workers").topic("t0").ack_durability(Acks::Appended).max_in_flight(held as usize).build()?;
    let mut jobs = Vec::new();
    cpu_time(ACKS, || {
        if jobs.is_empty() {
            jobs = queue.take_batch(held as usize, Duration::ZERO)?;
        }
        // The remainder of a large prime jumps about as the list shrinks.
        Ok(jobs.swap_remove(2_147_483_647 % jobs.len()).ack()?)
    })
}

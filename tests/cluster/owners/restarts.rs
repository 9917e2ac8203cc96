//! Nodes stop and start in turn, while workers on nodes and on other hosts run jobs that have only one delivery.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use headwater::codec::Utf8;
use headwater::{Alert, Broker, Job, JobAction, JobFilter, JobResult, JobState, Queue, Record, StopHandle};

use crate::placement::{Machines, TIMEOUT};
use crate::size::sized;
use crate::{addresses, until};

fn payers(broker: &Broker) -> headwater::Result<Queue> {
    broker.queue("payers").topic("payments").dead_letter("dead").max_deliveries(1).build()
}

fn pay(node: &Broker, value: &str) -> Result<()> {
    Ok(node.topic("payments").open_or_create()?.producer()?.produce(Record::new(value)).map(drop)?)
}

#[test]
fn rolling_restarts_repeat_no_job_and_fail_no_ack() -> Result<()> {
    let (machines, listeners) = (Machines::new(), addresses(3));
    let runs = Arc::new(Mutex::new(BTreeMap::<String, u32>::new()));
    let work = |broker: &Broker| -> Result<_> {
        let runs = Arc::clone(&runs);
        let handler = move |job: Job<String>| {
            // A long job outlasts the drain of its queue's owner.
            std::thread::sleep(Duration::from_millis(if job.starts_with("long") { 7000 } else { 100 }));
            *runs.lock().expect("not poisoned").entry(job.into_value()).or_default() += 1;
            JobResult::Ok(())
        };
        Ok((payers(broker)?.worker(Utf8).concurrency(4).spawn(handler)?, broker.alerts()?))
    };
    let start =
        |node: Broker, at: usize| -> Result<_> { Ok((work(&node)?, node.listen(listeners[at].as_str())?, node)) };
    let nodes = machines.open_all(3);
    nodes[0].topic("payments").partitions(3).create()?;
    let mut copies =
        nodes.into_iter().zip(0..).map(|(node, at)| start(node, at).map(Some)).collect::<Result<Vec<_>>>()?;
    let client = Broker::connect(&listeners).insecure().open()?;
    let (remote, mut sent, mut problems) = (work(&client)?, 0, Vec::new());
    let mut stop = |(worker, mut alerts): (headwater::WorkerHandle, headwater::memory::Consumer<Alert>)| {
        worker.stop()?;
        let texts = alerts.try_iter().flatten().map(|alert| alert.to_string());
        problems.extend(texts.filter(|text| text.contains("cannot settle") || text.contains("delivered again")));
        anyhow::Ok(())
    };
    for at in (0..3).cycle().take(sized(3, 20)) {
        for kind in ["long"; 3].into_iter().chain(["short"; 60]) {
            pay(&client, &format!("{kind} {sent}"))?;
            sent += 1;
        }
        let (worker, listener, node) = copies[at].take().context("it runs")?;
        stop(worker)?;
        pay(&client, &format!("long {sent}"))?;
        sent += 1;
        node.drain_queues(TIMEOUT);
        listener.close(TIMEOUT)?;
        node.close(TIMEOUT)?;
        let node = machines.open(at);
        until("the node", || node.readiness_problems().is_ok_and(|it| it.is_empty()));
        copies[at] = Some(start(node, at)?);
    }
    let queue = payers(&client)?;
    until("all jobs", || queue.metrics().is_ok_and(|it| it.unfinished() == 0));
    assert_eq!(queue.peek(JobFilter::new(JobState::Dead))?.len(), 0);
    stop(remote)?;
    copies.into_iter().flatten().try_for_each(|(worker, ..)| stop(worker))?;
    assert_eq!(problems, [""; 0]);
    let runs = runs.lock().expect("not poisoned");
    assert_eq!((runs.len(), runs.values().max()), (sent, Some(&1)));
    Ok(())
}

#[test]
fn cancellation_reaches_a_job_that_has_moved() -> Result<()> {
    let mut nodes = Machines::new().open_all(3);
    pay(&nodes[0], "a")?;
    let queues = nodes.iter().map(payers).collect::<Result<Vec<_>, _>>()?;
    let running = queues[1].take(TIMEOUT)?.context("no job")?;
    nodes.remove(0).close(TIMEOUT)?;
    until("the job to move", || queues[2].metrics().is_ok_and(|it| it.in_flight == 1));
    assert!(!running.is_cancelled());
    queues[2].job(headwater::JobKey::Position { topic: None, partition: 0, offset: 0 }, JobAction::Cancel)?;
    until("the worker to learn of it", || running.is_cancelled());
    assert_eq!(running.ack().map_err(|error| error.kind()), Err("delivery_expired"));
    Ok(())
}

#[test]
fn worker_stops_while_it_waits_for_an_owner() -> Result<()> {
    let machines = Machines::new();
    drop(machines.open_all(3));
    let mut nodes =
        Vec::from([0, 1, 2].map(|at| machines.open_as(at, machines.cluster(at).request_timeout(Duration::MAX))));
    pay(&nodes[0], "a")?;
    let (owner, queue, stop) = (payers(&nodes[0])?, payers(&nodes[2])?, StopHandle::new());
    owner.take(TIMEOUT)?.context("no job")?.ack()?;
    let mut alerts = nodes[2].alerts()?;
    let worker = queue.worker(Utf8).until(&stop);
    let worker = std::thread::spawn(move || worker.run(|_: Job<String>| JobResult::Ok(())));
    drop(nodes.remove(1));
    drop(nodes.remove(0));
    until("the search", || alerts.try_iter().flatten().any(|it| it.to_string().contains("has to open a new session")));
    stop.stop();
    until("the worker to end", || worker.is_finished());
    Ok(())
}

#[test]
fn owner_without_a_quorum_denies_no_job() -> Result<()> {
    let machines = Machines::new();
    drop(machines.open_all(3));
    let timeout = Duration::from_secs(5);
    let mut nodes = Vec::from([0, 1, 2].map(|at| machines.open_as(at, machines.cluster(at).request_timeout(timeout))));
    until("a quorum", || pay(&nodes[0], "a").is_ok());
    let queue = payers(&nodes[0])?;
    nodes.truncate(1);
    std::thread::sleep(Duration::from_millis(4500)); // longer than an election, and shorter than the reservation of the queue
    assert_eq!(queue.job("sent elsewhere", JobAction::Cancel).map_err(|error| error.kind()).err(), Some("timeout"));
    assert_eq!(nodes[0].group("other").offsets().map_err(|error| error.kind()).err(), Some("timeout"));
    Ok(())
}

//! A queue moves between nodes while requests of its remote workers are running.

use std::sync::mpsc;
use std::time::Duration;

use anyhow::Result;
use headwater::codec::Utf8;
use headwater::{Broker, Job, JobAction, JobOptions, Record};

use crate::support::{TEST_TIMEOUT, wait_until};

/// A waiting heartbeat drops the last reference to the queue, which has yet to commit a job's ID. A debug build aborts if
/// that blocks the runtime.
#[test]
fn request_that_closes_a_moving_queue_does_not_block_its_node() -> Result<()> {
    let nodes = crate::cluster::open();
    let open = |broker: &Broker| broker.queue("mailers").topic("orders").dead_letter("dead").build();
    let mut producer = nodes[0].1.topic("orders").open()?.producer()?;
    let mut queue = open(&nodes[0].1)?;
    let (done, jobs) = mpsc::channel();
    let mut workers = Vec::new();
    for (listener, _) in &nodes {
        let client = Broker::connect([listener.addr().to_string()]).insecure().open()?;
        let done = done.clone();
        workers.push(open(&client)?.worker(Utf8).spawn(move |job: Job<String>| done.send(job.into_value()))?);
    }
    for turn in 1..=6 {
        let id = turn.to_string();
        producer.produce(Record::new(&id))?;
        while jobs.recv_timeout(TEST_TIMEOUT)? != id {}
        wait_until("the ack", || queue.metrics().expect("known").in_flight == 0);
        // A take would notice that the ID is committed, and leave the destructor nothing to wait for.
        queue.set_paused(true)?;
        producer.produce(Record::new("later").job(&JobOptions::new().id(&id).delay(Duration::from_secs(3600))))?;
        queue.job(id.as_str(), JobAction::LookUp)?;
        drop(queue);
        queue = open(&nodes[turn % nodes.len()].1)?;
        queue.set_paused(false)?;
    }
    wait_until("all waiting jobs", || queue.metrics().expect("known").delayed == 6);
    Ok(())
}

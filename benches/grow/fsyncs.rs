//! The fsyncs that a job, an offset commit and a transaction cost the nodes.

use std::path::Path;
use std::time::Duration;

use headwater::{Broker, Record};

use crate::kafka::Client;
use crate::largest;
use crate::nodes::{PROGRAM, Servers};
use crate::rounds::print_figure;

/// The number of queues, of groups and of partitions.
const WIDTH: u32 = 12;
const OPERATIONS: u32 = 1200;

/// Returns each node's fsyncs per call of `operation`, after a round that does not count.
fn per_operation(cluster: &Servers, mut operation: impl FnMut(u32)) -> Vec<f64> {
    (0..WIDTH).for_each(&mut operation);
    let [fsyncs] = cluster.count(|node| [node.fsyncs()], || (WIDTH..WIDTH + OPERATIONS).for_each(operation));
    fsyncs.iter().map(|count| count / f64::from(OPERATIONS)).collect()
}

fn jobs(cluster: &Servers) -> Vec<f64> {
    let client = Broker::connect(cluster.addresses()).insecure().open().expect("cannot connect");
    let fill = |number: u32| {
        let name = format!("jobs-{number}");
        let mut producer =
            client.topic(&name).open_or_create().and_then(|it| it.producer()).expect("cannot create the topic");
        producer.send_batch(&vec![Record::new("job"); (OPERATIONS / WIDTH + 10) as usize]).expect("cannot send");
        client.queue(&name).topic(&name).build().expect("cannot open the queue")
    };
    let queues = Vec::from_iter((0..WIDTH).map(fill));
    per_operation(cluster, |number| {
        let job = queues[(number % WIDTH) as usize].take(Duration::from_secs(30)).expect("cannot take");
        job.expect("the queue lacks a job").ack().expect("cannot ack");
    })
}

pub(crate) fn run() {
    let program = std::env::var("HEADWATER_PROGRAM").unwrap_or_else(|_| PROGRAM.into());
    let mut cluster = Servers::traced_cluster(Path::new(&program));
    let [three, nine] = [3, 9].map(|nodes| {
        cluster.grow_to(nodes);
        let client = Broker::connect(cluster.addresses()).insecure().open().expect("cannot connect");
        let orders = client.topic("orders").partitions(WIDTH).open_or_create().expect("cannot create the topic");
        let mut kafka = Client::connect(&cluster.addresses(), "orders");
        let mut producer = kafka.transactional(&format!("producer-{nodes}"), 0);
        let before = orders.offsets(0).expect("cannot get the offsets").end;
        let transactions = per_operation(&cluster, |_| kafka.transact(&mut producer));
        let added = orders.offsets(0).expect("cannot get the offsets").end - before;
        assert_eq!(added, 2 * u64::from(WIDTH + OPERATIONS), "each transaction has a record and a marker");
        let commits = per_operation(&cluster, |at| kafka.commit(&format!("group-{}", at % WIDTH), 0, at.into()));
        let jobs = jobs(&cluster);
        for (what, fsyncs) in [("job", &jobs), ("commit", &commits), ("transaction", &transactions)] {
            print_figure(&format!("{nodes} nodes: a node's fsyncs per {what}"), 2, fsyncs.iter().copied());
        }
        (largest(&jobs), commits.iter().sum::<f64>(), largest(&transactions))
    });
    drop(cluster);
    let mut cluster = Servers::traced_cluster(Path::new(&program));
    cluster.grow_to(9);
    print_figure("busiest node's fsyncs per job, 3 nodes ÷ 9", 2, [three.0 / largest(&jobs(&cluster))]);
    print_figure("the same, with queues from before the growth", 2, [three.0 / nine.0]);
    print_figure("fsyncs per remote job on one replica", 2, [three.0]);
    print_figure("cluster's fsyncs per commit, 9 nodes ÷ 3", 2, [nine.1 / three.1]);
    print_figure("fsyncs per transaction on the busiest of three nodes", 2, [three.2]);
}

//! `Acks::Replicated` must fail on a standalone broker. Otherwise an application that was started without its cluster
//! configuration would believe that its records are replicated.

use std::time::Duration;

use headwater::{Acks, Broker, Error, Record, Start};

use super::{addresses, open, read_numbers};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn standalone_broker_rejects_replicated_acks() {
    let broker = Broker::in_memory().expect("a broker");
    let producer = broker.topic("orders").create().expect("created").producer_builder().acks(Acks::Replicated);
    for refused in [
        producer.clone().build().err(),
        producer.build_idempotent("till").err(),
        broker.consumer("billing", Start::Earliest).topics(["orders"]).commit_acks(Acks::Replicated).build().err(),
        broker.queue("mailers").topic("orders").ack_durability(Acks::Replicated).build().err(),
    ] {
        assert!(matches!(refused, Some(Error::NoCluster { .. })), "{refused:?}");
    }
}

#[test]
fn cluster_accepts_replicated_acks_from_nodes_and_clients() {
    let seeds = addresses(2);
    let nodes = [open("a", &seeds[0], &seeds), open("b", &seeds[1], &seeds)];
    nodes[0].topic("orders").create().expect("created");
    let (_listeners, remote) = crate::connect_to(&nodes);
    for (broker, number) in [(&nodes[0], 0_u32), (&remote, 1)] {
        let orders = broker.topic("orders").open_or_create().expect("exists");
        let mut producer = orders.producer_builder().acks(Acks::Replicated).build().expect("a producer");
        producer.produce(Record::new(&number.to_be_bytes())).expect("sent");
        let billing = broker.consumer("billing", Start::Earliest).topics(["orders"]).commit_acks(Acks::Replicated);
        let mut billing = billing.build().expect("a member");
        billing.poll(TIMEOUT).expect("polled").expect("a record").commit().expect("committed");
    }
    assert_eq!(read_numbers(&nodes[1], "orders", 2), [0, 1]);
    let mailers = nodes[0].queue("mailers").topic("orders").ack_durability(Acks::Replicated).build().expect("a queue");
    mailers.take(TIMEOUT).expect("taken").expect("a job").ack().expect("acked");
}

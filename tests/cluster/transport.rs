//! What lies between the nodes: links that are thin or cut, and certificates.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use headwater::{Broker, Cluster, Record, Unready};

use crate::links::{Links, Trouble};
use crate::placement::{is_placed, status};
use crate::{addresses, until};

/// Nodes with the ids 1, 2, …, that reach each other through this program. The first leads.
fn linked(count: usize) -> (Arc<Links>, Vec<Broker>) {
    let (links, own) = (Arc::<Links>::default(), addresses(count));
    let relay = |(id, to): (u64, &String)| {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("it is bound").to_string();
        links.relay(listener, id, to.clone());
        address
    };
    let seeds: Vec<_> = (1..).zip(&own).map(relay).collect();
    let open = |at: usize| {
        let cluster = Cluster::new(format!("n{at}"), &seeds[at]).listen(&own[at]).seeds(&seeds).shards(1);
        Broker::builder().in_memory().cluster(cluster.bootstrap_expect(count as u32).insecure()).open().expect("a node")
    };
    let nodes: Vec<_> = (0..count).map(open).collect();
    until("the cluster", || nodes.iter().map(status).all(|now| is_placed(&now) && now.shards[0].leader == Some(1)));
    links.mend();
    (links, nodes)
}

/// It was sent again from its start with each heartbeat, and nothing behind it was ever decided.
#[test]
fn a_batch_that_is_on_its_way_for_longer_than_an_election_timeout_arrives() {
    let (links, nodes) = linked(3);
    let orders = nodes[1].topic("orders").max_message_bytes(5 << 20).create().expect("made");
    // For each 64 KiB: three seconds in all.
    [2, 3].into_iter().for_each(|to| links.trouble(1, to, Trouble::Slow(Duration::from_millis(50))));
    let before = status(&nodes[0]).shards.remove(0);
    orders.producer().expect("a producer").send(Record::new(&vec![7; 4 << 20])).expect("sent");
    let after = status(&nodes[0]).shards.remove(0);
    assert_eq!((after.term, after.last), (before.term, before.last + 1), "nobody stood for election, or asked again");
}

/// Its heartbeats passed for a majority.
#[test]
fn who_is_cut_off_together_with_the_leader_is_not_ready() {
    let (links, nodes) = linked(5);
    until("it to be ready", || nodes[1].unready().expect("told").is_empty());
    for (few, most) in [1, 2].into_iter().flat_map(|few| [(few, 3), (few, 4), (few, 5)]) {
        links.trouble(few, most, Trouble::Cut);
        links.trouble(most, few, Trouble::Cut);
    }
    until("it to say so", || nodes[1].unready().expect("told") == [Unready::NoMajority]);
    links.mend();
    until("it to be ready again", || nodes[1].unready().expect("told").is_empty());
}

#[test]
#[cfg(feature = "tls")]
fn nodes_with_certificates_let_in_nobody_without_one_of_theirs() {
    let [ours, theirs] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".into()]).expect("made"));
    // Both trust ours: it is the nodes that have to refuse.
    let [tls, strange] = [&ours, &theirs].map(|own| {
        headwater::Tls::pem_bytes(own.cert.pem(), own.signing_key.serialize_pem(), ours.cert.pem()).expect("read")
    });
    let seeds = addresses(3);
    let open = |at: usize| {
        let cluster = Cluster::new(format!("n{at}"), &seeds[at]).seeds(&seeds).bootstrap_expect(3).tls(tls.clone());
        Broker::builder().in_memory().cluster(cluster).open().expect("a node")
    };
    let nodes: Vec<_> = (0..3).map(open).collect();
    crate::sent(&nodes[0].topic("orders").create().expect("made"), 0..3);
    let visitor = Broker::connect(&seeds).tls(tls).open().expect("let in");
    assert_eq!([&nodes[2], &visitor].map(|broker| crate::numbers(broker, "orders", 3)), [[0, 1, 2]; 2]);

    let knocking = || Broker::connect(&seeds).request_timeout(Duration::from_secs(2));
    knocking().tls(strange).open().expect_err("nobody knows its certificate");
    knocking().insecure().open().expect_err("it has none");
}

//! The transport between nodes: slow links, cut links and TLS certificates.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use headwater::{Broker, ClusterConfig, NotReadyReason, Record};

use crate::links::{LinkFault, Links};
use crate::placement::{is_placed, status};
use crate::{addresses, until};

/// Opens nodes with the IDs 1, 2, … that reach each other through a relay. Node 1 is the leader.
fn linked(count: usize) -> (Arc<Links>, Vec<Broker>) {
    let (links, own) = (Arc::<Links>::default(), addresses(count));
    let relay = |(id, to): (u64, &String)| {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("a local address").to_string();
        links.relay(listener, id, to.clone());
        address
    };
    let seeds: Vec<_> = (1..).zip(&own).map(relay).collect();
    let open = |at: usize| {
        let cluster = ClusterConfig::new(format!("n{at}"), &seeds[at]).listen(&own[at]).seeds(&seeds).shards(1);
        let cluster = cluster.bootstrap_expect(count as u32).replication_factor(5).insecure();
        Broker::builder().in_memory().cluster(cluster).open().expect("a node")
    };
    let nodes: Vec<_> = (0..count).map(open).collect();
    until("the cluster", || nodes.iter().map(status).all(|now| is_placed(&now) && now.shards[0].leader == Some(1)));
    links.heal();
    (links, nodes)
}

/// The batch must not be resent from the start at each heartbeat, which would block all later commits.
///
/// A busy machine can pause the leader for longer than the election timeout, so this test allows elections.
/// `simulation::slow_link` checks in simulated time that the batch causes none, and that it is proposed and sent once.
#[test]
fn batch_slower_than_election_timeout_is_replicated() {
    let (links, nodes) = linked(3);
    let orders = nodes[1].topic("orders").max_message_bytes(5 << 20).create().expect("created");
    // The delay applies to each 64 KiB, which makes three seconds in total.
    [2, 3].into_iter().for_each(|to| links.inject(1, to, LinkFault::Slow(Duration::from_millis(50))));
    let mut producer = orders.producer().expect("a producer");
    let offsets =
        [&vec![7; 4 << 20][..], b"next"].map(|value| producer.produce(Record::new(value)).expect("sent").offset);
    assert_eq!(offsets, [0, 1], "the batch is stored once");
    for node in &nodes {
        until("the records", || node.topic("orders").open().is_ok_and(|its| its.metrics()[0].log_end == 2));
    }
}

/// Heartbeats from a leader without a quorum must not count as contact with a quorum.
#[test]
fn follower_isolated_with_leader_is_not_ready() {
    let (links, nodes) = linked(5);
    until("the node to be ready", || nodes[1].readiness_problems().expect("queried").is_empty());
    for (few, most) in [1, 2].into_iter().flat_map(|few| [(few, 3), (few, 4), (few, 5)]) {
        links.inject(few, most, LinkFault::Cut);
        links.inject(most, few, LinkFault::Cut);
    }
    until("the node to report the lost quorum", || {
        nodes[1].readiness_problems().expect("queried") == [NotReadyReason::NoMajority]
    });
    links.heal();
    until("the node to be ready again", || nodes[1].readiness_problems().expect("queried").is_empty());
}

#[test]
#[cfg(feature = "tls")]
fn tls_cluster_rejects_clients_without_trusted_certificate() {
    let [ours, theirs] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["127.0.0.1".into()]).expect("created"));
    // Both clients trust our certificate, so any rejection comes from the nodes.
    let [tls, strange] = [&ours, &theirs].map(|own| {
        headwater::Tls::pem_bytes(own.cert.pem(), own.signing_key.serialize_pem(), ours.cert.pem()).expect("read")
    });
    let seeds = addresses(3);
    let open = |at: usize| {
        let cluster =
            ClusterConfig::new(format!("n{at}"), &seeds[at]).seeds(&seeds).bootstrap_expect(3).tls(tls.clone());
        Broker::builder().in_memory().cluster(cluster).open().expect("a node")
    };
    let nodes: Vec<_> = (0..3).map(open).collect();
    crate::send_numbers(&nodes[0].topic("orders").create().expect("created"), 0..3);
    assert_eq!(crate::read_numbers(&nodes[2], "orders", 3), [0, 1, 2]);

    let dir = tempfile::tempdir().expect("a directory");
    let backup = || headwater::ClusterBackup::new(&seeds).min_free_bytes(0).request_timeout(Duration::from_secs(2));
    backup().tls(strange).run(dir.path().join("strange")).expect_err("the certificate is not trusted");
    backup().insecure().run(dir.path().join("plain")).expect_err("the caller has no certificate");
    let trusted = backup().request_timeout(Duration::from_secs(60)).tls(tls);
    trusted.run(dir.path().join("trusted")).expect("the certificate is trusted");
}

#[cfg(feature = "tls")]
#[test]
fn nodes_name_a_certificate_from_another_ca_or_for_another_host() {
    for (host, is_trusted) in [("127.0.0.1", false), ("elsewhere.example", true)] {
        let [good, bad] =
            ["127.0.0.1", host].map(|host| rcgen::generate_simple_self_signed([host.into()]).expect("created"));
        let trusted = good.cert.pem() + &if is_trusted { bad.cert.pem() } else { String::new() };
        let seeds = addresses(2);
        let nodes = [(0, &good), (1, &bad)].map(|(at, own)| {
            let tls =
                headwater::Tls::pem_bytes(own.cert.pem(), own.signing_key.serialize_pem(), &trusted).expect("read");
            let cluster = ClusterConfig::new(format!("n{at}"), &seeds[at]).seeds(&seeds).tls(tls);
            Broker::builder().in_memory().cluster(cluster).open().expect("a node")
        });
        for node in &nodes {
            let problems = || node.readiness_problems().expect("known");
            until("the cause", || problems().iter().any(|problem| problem.to_string().contains("set up TLS")));
        }
    }
}

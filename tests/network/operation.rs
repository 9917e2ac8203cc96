//! Every node of a cluster gives clients and operators the same answer, or says that it cannot.

use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use headwater::client::Dial;
use headwater::{Broker, ClusterConfig, Record, Start};

use crate::client::{Client, FETCH, METADATA, PRODUCE, fetch_v4, produce_v3};
use crate::cluster::{self, Metadata};
use crate::dashboard::api_response;
use crate::observe::ask;
use crate::ports::addresses;
use crate::support::{TEST_TIMEOUT, wait_until};

fn status_of(address: SocketAddr, path: &str) -> u16 {
    let response = ask(address, format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes());
    response.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("a status")
}

#[test]
fn clients_stay_on_the_kind_of_listener_through_which_they_have_connected() {
    let nodes = cluster::open();
    let second = Vec::from_iter(nodes.iter().map(|(_, node)| node.listen("127.0.0.1:0").expect("a port")));
    let sorted = |mut addresses: Vec<SocketAddr>| (addresses.sort_unstable(), addresses).1;
    let first = sorted(nodes.iter().map(|(listener, _)| listener.addr()).collect());
    let second_addresses = sorted(second.iter().map(headwater::Listener::addr).collect());
    wait_until("every listener to name its counterparts", || {
        [&first, &second_addresses].into_iter().all(|kind| {
            kind.iter().all(|at| Metadata::ask_of(*at, "orders").is_ok_and(|known| sorted(known.nodes) == *kind))
        })
    });
}

#[test]
fn client_that_keeps_asking_the_wrong_node_is_disconnected() {
    let nodes = cluster::open();
    // Leadership can move at any time, so the client asks every node.
    let mut sockets = Vec::from_iter(nodes.iter().map(|node| TcpStream::connect(node.0.addr()).expect("connected")));
    let request = crate::client::frame(FETCH, 4, 1, &fetch_v4("orders", 0, Duration::ZERO));
    let mut closed = None;
    wait_until("a follower to close the connection", || {
        std::thread::sleep(Duration::from_millis(100));
        closed = sockets.iter_mut().position(|socket| socket.write_all(&request).is_err());
        closed.is_some()
    });
    let wrong = nodes[closed.expect("a follower")].0.addr();
    Client::connect(wrong).check_served();
}

#[test]
fn leader_that_has_lost_its_quorum_answers_before_the_request_times_out() {
    let seeds = addresses(3);
    let open = |at: usize| {
        let cluster = ClusterConfig::new(format!("n{at}"), &seeds[at]).seeds(&seeds).bootstrap_expect(3).insecure();
        let cluster = cluster.shards(1).request_timeout(10 * TEST_TIMEOUT);
        let node = Broker::builder().in_memory().cluster(cluster).open().expect("a node");
        (node.listen("127.0.0.1:0").expect("a port"), node)
    };
    let mut nodes = Vec::from_iter((0..3).map(open));
    nodes[0].1.topic("orders").create().expect("created");
    let mut leader = None;
    wait_until("a leader", || {
        leader = Metadata::ask_of(nodes[0].0.addr(), "orders").ok().and_then(|known| known.leader);
        leader.is_some()
    });
    nodes.retain(|(listener, _)| Some(listener.addr()) == leader);
    let mut request = produce_v3("orders", -1, &cluster::batch(7, 0));
    request[4..8].copy_from_slice(&i32::MAX.to_be_bytes());
    let mut response = cluster::ask(nodes[0].0.addr(), PRODUCE, 3, &request).expect("a response");
    let _topic = (response.number::<4>(), response.text(), response.number::<8>());
    // REQUEST_TIMED_OUT, or NOT_LEADER_OR_FOLLOWER if the node has noticed its state before the request.
    assert!([7, 6].contains(&response.number::<2>()));
}

#[test]
fn every_page_shows_all_groups_and_dead_nodes_until_its_node_is_cut_off() {
    let mut nodes = cluster::open();
    let orders = nodes[0].1.topic("orders").open().expect("exists");
    orders.producer().expect("a producer").send_batch(&[Record::new("a"), Record::new("b")]).expect("sent");
    let mut consumer = nodes[0].1.consumer("billing", Start::Earliest).topics(["orders"]).build().expect("joined");
    consumer.poll(TEST_TIMEOUT).expect("polled").expect("records").commit().expect("committed");
    drop((consumer, orders));
    let pages = Vec::from_iter(nodes.iter().map(|(_, node)| node.dashboard("127.0.0.1:0").expect("a port")));
    let has_group =
        |page: &headwater::MetricsListener| api_response(page.addr(), "groups").1.to_string().contains("billing");
    wait_until("every page to show the group", || pages.iter().all(has_group));

    nodes.pop();
    wait_until("the other pages to show the dead node", || {
        pages[..2].iter().all(|page| {
            let overview = api_response(page.addr(), "overview").1;
            let members = overview["cluster"]["members"].as_array().into_iter().flatten();
            Vec::from_iter(members.filter(|it| it["is_up"] == false).map(|it| it["name"].as_str())) == [Some("c")]
        })
    });
    nodes.pop();
    wait_until("the last page to say that it cannot know", || {
        let (status, body) = api_response(pages[0].addr(), "groups");
        status != 200 && body.to_string().contains("cannot reach a quorum")
    });
}

#[test]
fn node_that_waits_for_its_peers_is_alive_and_lets_an_ordered_start_go_on() {
    let seeds = addresses(3);
    let open = |at: usize| {
        let cluster = ClusterConfig::new(format!("n{at}"), &seeds[at]).seeds(&seeds).bootstrap_expect(3).insecure();
        Broker::builder().in_memory().cluster(cluster).open().expect("a node")
    };
    let first = open(0);
    let probes = first.serve_metrics("127.0.0.1:0").expect("a port");
    let statuses = || ["/live", "/ready", "/ready?ordered"].map(|path| status_of(probes.addr(), path));
    wait_until("the ordered probe to succeed", || statuses() == [200, 503, 200]);
    // It must not claim that the cluster has no topics.
    let listener = first.listen("127.0.0.1:0").expect("a port");
    let all_topics = [&(-1_i32).to_be_bytes()[..], &[0]].concat();
    assert!(cluster::ask(listener.addr(), METADATA, 4, &all_topics).is_err());
    let dial: Dial = Box::new(|address, _| Ok(Box::new(TcpStream::connect(address)?)));
    let mut client =
        headwater::client::Client::connect(vec![listener.addr().to_string()], dial, None).expect("connected");
    assert!(client.group_summaries().is_err() && client.transactions().is_err());
    let _others = [open(1), open(2)];
    wait_until("the node to be ready", || statuses() == [200; 3]);
}

#[test]
fn node_whose_peers_are_silent_holds_up_an_ordered_rollout() {
    let seeds = addresses(3);
    let open = |at: usize| {
        let cluster = ClusterConfig::new(format!("n{at}"), &seeds[at]).seeds(&seeds).bootstrap_expect(3).insecure();
        Broker::builder().in_memory().cluster(cluster).open().expect("a node")
    };
    // Sockets that never respond stand for a firewall that drops packets.
    let silence = || [1, 2].map(|at| TcpListener::bind(&seeds[at]).expect("a free port"));
    let first = open(0);
    let probes = first.serve_metrics("127.0.0.1:0").expect("a port");
    for is_member in [false, true] {
        if is_member {
            let _others = [open(1), open(2)];
            wait_until("the node to be ready", || status_of(probes.addr(), "/ready") == 200);
        }
        wait_until("the node to miss its peers", || {
            ["/ready", "/ready?ordered"].map(|path| status_of(probes.addr(), path)) == [503, 200]
        });
        let _sockets = silence();
        wait_until("the node to be unsure", || status_of(probes.addr(), "/ready?ordered") == 503);
    }
}

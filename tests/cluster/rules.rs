//! ACLs, quotas and users in a cluster. A change made on one node applies on all, including a node that was down. A
//! node without a quorum trusts its cached settings only for `max_auth_staleness`.

use std::path::Path;
use std::time::Duration;

use headwater::{Acl, Broker, ClusterConfig, Operation, Principal, Quota, QuotaEntity, Record, Resource, Start};

use crate::{addresses, send_numbers, until};

const NAMES: [&str; 3] = ["a", "b", "c"];

fn node(at: usize, seeds: &[String], dir: &Path) -> Broker {
    node_with(at, seeds, dir, Duration::from_secs(30))
}

fn node_with(at: usize, seeds: &[String], dir: &Path, rules_max_age: Duration) -> Broker {
    let cluster = ClusterConfig::new(NAMES[at], &seeds[at]).seeds(seeds).bootstrap_expect(3).insecure();
    let cluster = cluster.max_auth_staleness(rules_max_age);
    Broker::builder().data_dir(dir).min_free_bytes(0).cluster(cluster).open().expect("a node")
}

fn may_read(who: &Principal) -> Acl {
    Acl::allow(who.clone(), Operation::Read, Resource::topic("orders"))
}

#[test]
fn acl_changes_apply_on_all_nodes_and_open_handles() {
    let seeds = addresses(3);
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().expect("a directory")).collect();
    let mut nodes: Vec<_> = (0..3).map(|at| node(at, &seeds, dirs[at].path())).collect();
    send_numbers(&nodes[0].topic("orders").create().expect("created"), 0..10);
    let shop = Principal::user("shop");
    nodes[0].acls().add([may_read(&shop)]).expect("added");
    let mut readers: Vec<_> = nodes
        .iter()
        .map(|node| {
            until("the topic", || node.topic("orders").open().is_ok());
            until("the ACL", || node.acls().list().expect("listed").len() == 1);
            let theirs = node.as_principal(shop.clone()).expect("a handle");
            let orders = theirs.topic("orders").open().expect("allowed");
            assert_eq!(orders.producer().expect_err("the principal may only read").kind(), "denied");
            orders.consumer(Start::Earliest).build().expect("allowed")
        })
        .collect();
    for reader in &mut readers {
        assert!(reader.poll(Duration::from_secs(30)).expect("allowed").is_some());
    }

    // Add ACLs concurrently on all nodes. No change may be lost.
    std::thread::scope(|scope| {
        for (at, node) in nodes.iter().enumerate() {
            scope.spawn(move || {
                for number in 0..10 {
                    let clerk = Principal::user(&format!("clerk-{at}-{number}"));
                    node.acls().add([may_read(&clerk)]).expect("added");
                }
            });
        }
    });
    assert_eq!(nodes[1].acls().remove(|acl| acl.principal == shop).expect("removed").len(), 1);
    for (node, reader) in nodes.iter().zip(&mut readers) {
        until("the read to be denied", || reader.poll(Duration::ZERO).is_err_and(|error| error.kind() == "denied"));
        until("all nodes to have the ACLs", || node.acls().list().expect("listed").len() == 30);
    }
    drop(readers);

    // A node that was down learns of the change, and the ACLs survive a restart of all nodes.
    nodes.pop().expect("a node").close(Duration::from_secs(30)).expect("closed");
    nodes[0].acls().remove(|acl| acl.principal.name().starts_with("clerk-0")).expect("removed");
    nodes.push(node(2, &seeds, dirs[2].path()));
    let clerks = ["clerk-0-1", "clerk-1-1"].map(|name| nodes[2].as_principal(Principal::user(name)).expect("a handle"));
    let may = clerks.map(|clerk| clerk.topic("orders").open().is_ok());
    assert_eq!(may, [false, true], "the change applies immediately after the restart");
    drop(nodes);
    let nodes: Vec<_> = (0..3).map(|at| node(at, &seeds, dirs[at].path())).collect();
    let clerk = nodes[1].as_principal(Principal::user("clerk-1-1")).expect("a handle");
    clerk.topic("orders").open().expect("still allowed");
    assert_eq!(nodes[1].acls().list().expect("listed").len(), 20);
}

#[test]
fn quotas_and_users_are_the_same_on_all_nodes() {
    let seeds = addresses(3);
    let nodes: Vec<_> = NAMES.iter().zip(&seeds).map(|(name, address)| crate::open(name, address, &seeds)).collect();
    let quota = Quota { produce_bytes: Some(1000), ..Quota::default() };
    let entity = QuotaEntity::Principal(Some(Principal::user("import")));
    nodes[0].quotas().set(entity.clone(), quota).expect("set");
    nodes[1].users().add("alice", "open sesame").expect("added");
    nodes[2].users().add("bob", "hunter2").expect("added");
    assert!(nodes[0].users().remove("bob").expect("removed"));
    for node in &nodes {
        until("the quota", || node.quotas().list().expect("listed") == [(entity.clone(), quota)]);
        let names = || node.users().list().expect("listed").into_iter().map(|user| user.name).collect::<Vec<_>>();
        until("the user", || names() == ["alice"]);
    }
    // Each node enforces the quota separately.
    nodes[0].topic("orders").create().expect("created");
    for node in &nodes {
        until("the topic", || node.topic("orders").open().is_ok());
        let theirs = node.as_principal(Principal::user("import")).expect("a handle");
        let mut producer = theirs.topic("orders").open().expect("open").producer().expect("a producer");
        producer.produce(Record::new(&[7; 900])).expect("within this node's quota");
    }
}

#[test]
fn node_without_quorum_allows_access_if_acls_never_existed() {
    let seeds = addresses(3);
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().expect("a directory")).collect();
    let nodes: Vec<_> = (0..3).map(|at| node(at, &seeds, dirs[at].path())).collect();
    send_numbers(&nodes[0].topic("orders").create().expect("created"), 0..10);
    until("the node to persist its membership", || dirs[2].path().join("cluster/shard-0").exists());
    until("the topic", || nodes[2].topic("orders").open().is_ok());
    drop(nodes);

    let alone = node(2, &seeds, dirs[2].path());
    let theirs = alone.as_principal(Principal::user("shop")).expect("a handle");
    theirs.topic("orders").open().expect("no ACL has ever existed");
}

#[test]
fn isolated_node_denies_access_after_max_auth_staleness() {
    let seeds = addresses(3);
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().expect("a directory")).collect();
    let mut nodes: Vec<_> = (0..3).map(|at| node_with(at, &seeds, dirs[at].path(), Duration::from_secs(4))).collect();
    send_numbers(&nodes[0].topic("orders").create().expect("created"), 0..10);
    let shop = Principal::user("shop");
    nodes[0].acls().add([may_read(&shop)]).expect("added");
    until("the ACL", || nodes[2].acls().list().expect("listed").len() == 1);
    let theirs = nodes[2].as_principal(shop.clone()).expect("a handle");
    let mut reader =
        theirs.topic("orders").open().expect("allowed").consumer(Start::Earliest).build().expect("allowed");

    drop(nodes.drain(..2));
    until("the cached ACLs to expire", || {
        reader.poll(Duration::ZERO).is_err_and(|error| error.kind() == "out_of_touch")
    });
    nodes[0].topic("orders").open().expect("the application itself is not subject to ACLs");
    let back = node(0, &seeds, dirs[0].path());
    until("the node to regain its quorum", || reader.poll(Duration::ZERO).is_ok());
    drop(back);
}

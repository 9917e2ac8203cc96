//! Who may do what, and how much: said to one node, and so on all of them; also to one that was away, and no longer than it
//! was told where it cannot know.

use std::path::Path;
use std::time::Duration;

use headwater::{Acl, Broker, Cluster, Operation, Principal, Quota, QuotaEntity, Record, Resource, Start};

use crate::{addresses, sent, until};

const NAMES: [&str; 3] = ["a", "b", "c"];

fn node(at: usize, seeds: &[String], dir: &Path) -> Broker {
    node_with(at, seeds, dir, Duration::from_secs(30))
}

fn node_with(at: usize, seeds: &[String], dir: &Path, rules_max_age: Duration) -> Broker {
    let cluster = Cluster::new(NAMES[at], &seeds[at]).seeds(seeds).bootstrap_expect(3).insecure();
    let cluster = cluster.rules_max_age(rules_max_age);
    Broker::builder().data_dir(dir).min_free_bytes(0).cluster(cluster).open().expect("a node")
}

fn may_read(who: &Principal) -> Acl {
    Acl::allow(who.clone(), Operation::Read, Resource::topic("orders"))
}

#[test]
fn what_one_node_is_told_to_allow_and_to_deny_holds_on_all_also_for_open_handles() {
    let seeds = addresses(3);
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().expect("a directory")).collect();
    let mut nodes: Vec<_> = (0..3).map(|at| node(at, &seeds, dirs[at].path())).collect();
    sent(&nodes[0].topic("orders").create().expect("made"), 0..10);
    let shop = Principal::user("shop");
    nodes[0].acls().add([may_read(&shop)]).expect("added");
    let mut readers: Vec<_> = nodes
        .iter()
        .map(|node| {
            until("the topic", || node.topic("orders").open().is_ok());
            until("the ACL", || node.acls().list().expect("ours").len() == 1);
            let theirs = node.as_principal(shop.clone()).expect("a handle");
            let orders = theirs.topic("orders").open().expect("it may");
            assert_eq!(orders.producer().expect_err("it may only read").kind(), "denied");
            orders.consumer(Start::Earliest).build().expect("it may")
        })
        .collect();
    for reader in &mut readers {
        assert!(reader.poll(Duration::from_secs(30)).expect("it may").is_some());
    }

    // All at once, and each on another node: nobody's change is lost.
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
        until("it to be denied", || reader.poll(Duration::ZERO).is_err_and(|error| error.kind() == "denied"));
        until("all to have it", || node.acls().list().expect("ours").len() == 30);
    }
    drop(readers);

    // Who was away hears of it, and all restart with what there was.
    nodes.pop().expect("there are three").close(Duration::from_secs(30)).expect("closed");
    nodes[0].acls().remove(|acl| acl.principal.name().starts_with("clerk-0")).expect("removed");
    nodes.push(node(2, &seeds, dirs[2].path()));
    let clerks = ["clerk-0-1", "clerk-1-1"].map(|name| nodes[2].as_principal(Principal::user(name)).expect("a handle"));
    let may = clerks.map(|clerk| clerk.topic("orders").open().is_ok());
    assert_eq!(may, [false, true], "from the first moment on");
    drop(nodes);
    let nodes: Vec<_> = (0..3).map(|at| node(at, &seeds, dirs[at].path())).collect();
    let clerk = nodes[1].as_principal(Principal::user("clerk-1-1")).expect("a handle");
    clerk.topic("orders").open().expect("it may still");
    assert_eq!(nodes[1].acls().list().expect("ours").len(), 20);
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
        until("the quota", || node.quotas().list().expect("ours") == [(entity.clone(), quota)]);
        let names = || node.users().list().expect("ours").into_iter().map(|user| user.name).collect::<Vec<_>>();
        until("the user", || names() == ["alice"]);
    }
    // Each node counts for itself.
    nodes[0].topic("orders").create().expect("made");
    for node in &nodes {
        until("the topic", || node.topic("orders").open().is_ok());
        let theirs = node.as_principal(Principal::user("import")).expect("a handle");
        let mut producer = theirs.topic("orders").open().expect("open").producer().expect("a producer");
        producer.send(Record::new(&[7; 900])).expect("it has as much here");
    }
}

#[test]
fn where_there_were_never_rules_a_node_serves_its_clients_also_when_it_starts_alone() {
    let seeds = addresses(3);
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().expect("a directory")).collect();
    let nodes: Vec<_> = (0..3).map(|at| node(at, &seeds, dirs[at].path())).collect();
    sent(&nodes[0].topic("orders").create().expect("made"), 0..10);
    until("it to have its place", || dirs[2].path().join("cluster/shard-0").exists());
    until("the topic", || nodes[2].topic("orders").open().is_ok());
    drop(nodes);

    let alone = node(2, &seeds, dirs[2].path());
    let theirs = alone.as_principal(Principal::user("shop")).expect("a handle");
    theirs.topic("orders").open().expect("nobody has ever forbidden anything");
}

#[test]
fn a_node_that_is_cut_off_allows_nothing_once_it_may_be_wrong() {
    let seeds = addresses(3);
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().expect("a directory")).collect();
    let mut nodes: Vec<_> = (0..3).map(|at| node_with(at, &seeds, dirs[at].path(), Duration::from_secs(4))).collect();
    sent(&nodes[0].topic("orders").create().expect("made"), 0..10);
    let shop = Principal::user("shop");
    nodes[0].acls().add([may_read(&shop)]).expect("added");
    until("the ACL", || nodes[2].acls().list().expect("ours").len() == 1);
    let theirs = nodes[2].as_principal(shop.clone()).expect("a handle");
    let mut reader = theirs.topic("orders").open().expect("it may").consumer(Start::Earliest).build().expect("it may");

    drop(nodes.drain(..2));
    until("it to be in doubt", || reader.poll(Duration::ZERO).is_err_and(|error| error.kind() == "out_of_touch"));
    nodes[0].topic("orders").open().expect("the program itself may read on");
    let back = node(0, &seeds, dirs[0].path());
    until("it to be sure again", || reader.poll(Duration::ZERO).is_ok());
    drop(back);
}

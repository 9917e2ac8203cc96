//! Tests of the request context.

use super::testing::run;
use super::*;
use crate::kafka::context::server_state::cluster_id;

#[test]
fn context_resolves_topics_by_name_and_id() {
    let broker = Broker::in_memory().unwrap();
    let orders = broker.topic("orders").create().unwrap();
    let session = RequestContext::for_test(&broker);
    assert_eq!(session.topic("orders").unwrap().id(), orders.id());
    assert_eq!(session.topic_by_id(orders.id()).unwrap().name(), orders.name());
    assert_eq!(session.topic_by_id(TopicId(0)).unwrap_err().kind(), "unknown_topic");

    // A recreated topic has a new ID.
    broker.delete_topic("orders").unwrap();
    let again = broker.topic("orders").create().unwrap();
    assert_eq!(session.name_of(orders.id()).unwrap_err().kind(), "unknown_topic");
    assert_eq!(session.topic_by_id(again.id()).unwrap().id(), again.id());
}

#[test]
fn blocking_work_borrows_and_timeout_polls_once() {
    let session = RequestContext::for_test(&Broker::in_memory().unwrap());
    let borrowed = String::from("orders");
    assert_eq!(run(session.blocking(|| borrowed.len())), 6);
    assert_eq!(run(session.timeout(Duration::ZERO, async { 7 })), Some(7));
    assert_eq!(run(session.timeout(Duration::from_secs(60), std::future::pending::<()>())), None);
}

#[test]
fn of_broker_shares_one_instance_across_connections() {
    let session = RequestContext::for_test(&Broker::in_memory().unwrap());
    let other = RequestContext {
        peer: Arc::new(ConnectionState::new(session.peer(), session.peer(), AuthState::default())),
        served: Arc::clone(&session.served),
        ..session
    };
    assert_eq!(*other.of_broker(|| 1_u32), 1);
    assert_eq!(*other.of_broker(|| 2_u32), 1);
}

#[test]
fn cluster_id_persists_with_data_directory() {
    let id = |fs: &crate::platform::fs::Simulated| {
        let builder = Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0);
        let broker = builder.open().unwrap();
        let id = RequestContext::for_test(&broker).cluster_id().into_owned();
        broker.topic("orders").open_or_create().unwrap();
        broker.close(Duration::from_secs(5)).unwrap();
        id
    };
    let (one, other) = (crate::platform::fs::Simulated::memory(), crate::platform::fs::Simulated::new(5));
    let first = id(&one);
    assert_eq!(id(&one), first);
    assert_eq!(id(&one), first, "after the list of topics was written");
    assert_ne!(id(&other), first);
}

#[test]
fn cluster_id_encodes_all_128_bits() {
    assert_eq!(cluster_id(0), "A".repeat(22));
    assert_eq!(cluster_id(u128::MAX), format!("{}w", "_".repeat(21)));
    assert_eq!(cluster_id(0x0001_0203_0405_0607_0809_0a0b_0c0d_0e0f), "AAECAwQFBgcICQoLDA0ODw");
}

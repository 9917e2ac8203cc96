//! ACLs and quotas on an open connection. Changes to both take effect immediately.

use std::time::{Duration, Instant};

use headwater::{Acl, Broker, Operation, Principal, Quota, QuotaEntity, Resource};

use crate::client::{API_VERSIONS, Client, METADATA, metadata_v4};

/// Returns the error code of `topic` in a Metadata response. The code precedes the name.
fn code_of(answer: &[u8], topic: &str) -> i16 {
    let name = [&(topic.len() as u16).to_be_bytes()[..], topic.as_bytes()].concat();
    let at = answer.windows(name.len()).position(|window| window == name).expect("the topic is in the response");
    i16::from_be_bytes([answer[at - 2], answer[at - 1]])
}

#[test]
fn acl_changes_apply_to_metadata_on_open_connection() {
    let broker = Broker::builder().in_memory().deny_by_default().open().unwrap();
    broker.topic("orders").create().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let mut client = Client::connect(port.addr());
    let mut ask = || {
        client.send(METADATA, 4, 1, &metadata_v4(&["orders"], false));
        code_of(&client.receive().1, "orders")
    };
    assert_eq!(ask(), 29);
    broker.acls().add([Acl::allow(Principal::anonymous(), Operation::Read, Resource::topic("orders"))]).unwrap();
    assert_eq!(ask(), 0);
    broker.acls().remove(|_| true).unwrap();
    assert_eq!(ask(), 29);
}

#[test]
fn client_over_quota_gets_throttle_time_and_is_delayed() {
    let broker = Broker::in_memory().unwrap();
    let port = broker.listen("127.0.0.1:0").unwrap();
    let quota = Quota { requests: Some(1), ..Quota::default() };
    broker.quotas().set(QuotaEntity::Client(Some("test".into())), quota).unwrap();
    let mut client = Client::connect(port.addr());
    let since = Instant::now();
    (0..3).for_each(|id| client.send(API_VERSIONS, 1, id, &[]));
    let mut throttled_ms = || {
        let (_, answer) = client.receive();
        let last = answer.last_chunk().expect("the response ends with the throttle time");
        u32::from_be_bytes(*last)
    };
    throttled_ms();
    let throttle_ms = throttled_ms();
    assert!(
        (1..=1000).contains(&throttle_ms),
        "the throttle time after two requests in one second is {throttle_ms} ms"
    );
    throttled_ms();
    assert!(
        since.elapsed() >= Duration::from_millis(throttle_ms.into()),
        "the next response came after only {:?}",
        since.elapsed()
    );
}

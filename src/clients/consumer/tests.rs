//! Tests of the consumer that need its internals.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::Broker;
use crate::common::config::Start;
use crate::common::error::Error;
use crate::common::record::Record;
use crate::platform::fs::Simulated;
use crate::platform::fs::simulated::{Fault, FaultKind, OpKind};

#[test]
fn group_does_not_start_at_the_end_while_its_earlier_positions_are_unreadable() {
    let consume = |broker: &Broker| {
        let topic = broker.topic("t").create().expect("a topic");
        let mut consumer = broker.consumer("g", Start::Latest).topics_matching("t*").build().expect("a consumer");
        topic.producer().expect("a producer").produce(Record::new("v")).expect("sent");
        consumer.poll(Duration::ZERO).expect("a poll").expect("a record").commit().expect("committed");
        consumer
    };
    // Like a node that does not coordinate the group, a reopened broker has to read the offsets from their log.
    let fs = Simulated::new(1);
    let open = || Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open().expect("a broker");
    drop(consume(&open()));
    let unreadable = open();
    for kind in [OpKind::Open, OpKind::OpenRead] {
        fs.fail(Fault::forever(FaultKind::Eio).only(kind));
    }
    assert!(matches!(unreadable.all_groups().resume_points("g", Duration::ZERO), Err(Error::Io { .. })));

    let broker = Broker::in_memory().expect("a broker");
    let mut consumer = consume(&broker);
    consumer.joined.as_mut().expect("a member").groups = Arc::clone(unreadable.all_groups());
    broker.topic("t2").create().expect("a second topic");
    assert!(matches!(consumer.poll(Duration::ZERO), Err(Error::Io { .. })));
    assert_eq!(consumer.positions().len(), 1, "the new partition got a position");
}

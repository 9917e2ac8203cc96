//! Operations that have passed their check of the topic when it is deleted or its broker closes. They must report that
//! cause, and not corruption or an I/O error.

use std::sync::Arc;

use crate::broker::Broker;
use crate::common::error::Error;
use crate::common::record::Record;
use crate::log::Cursor;
use crate::log::batch_cursor::BatchCursor;

#[test]
fn reader_of_a_sealed_segment_learns_of_the_deletion() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").segment_bytes(64 << 10).create().expect("a topic");
    let mut producer = topic.producer().expect("a producer");
    (0..10).for_each(|_| _ = producer.produce(Record::new(&[7; 30_000])).expect("sent"));
    let mut cursor = Cursor::new(Arc::clone(topic.partition(0).expect("a partition").log()), 0);
    broker.delete_topic("t").expect("deleted");
    let error = cursor.next_batch(10).err();
    assert!(matches!(error, Some(Error::TopicDeleted { .. })), "{error:?}");
}

#[test]
fn first_idempotent_send_learns_of_the_deletion() {
    let broker = Broker::in_memory().expect("a broker");
    let topic = broker.topic("t").create().expect("a topic");
    let mut producer = topic.producer_builder().build_idempotent("p").expect("a producer");
    topic.partition(0).expect("a partition").mark_deleted();
    let error = producer.produce(0, Record::new("v")).err();
    assert!(matches!(error, Some(Error::TopicDeleted { .. })), "{error:?}");
}

#[test]
fn write_of_the_control_file_learns_of_the_close() {
    let broker = Broker::in_memory().expect("a broker");
    let log = Arc::clone(broker.topic("t").create().expect("a topic").partition(0).expect("a partition").log());
    log.abandon();
    let error = log.flush().persist_log_start(&log, 0, 0).err();
    assert!(matches!(error, Some(Error::Closed { .. })), "{error:?}");
}

//! Removes the broker of one measurement, so that its files do not slow down the next.

use std::time::Duration;

use headwater::Broker;
use tempfile::TempDir;

use crate::rounds::remove;
use crate::sources::TOPIC;

/// Closes a broker and waits until it has finished, however busy the disk is.
pub(crate) fn close(broker: Broker) {
    broker.close(Duration::from_secs(600)).expect("cannot close the broker");
}

/// Closes a broker and deletes its directory. The topic is deleted first, so that the close does not fsync its records.
pub(crate) fn discard(broker: Broker, dir: TempDir) {
    broker.delete_topic(TOPIC).expect("cannot delete the topic");
    close(broker);
    remove(dir);
}

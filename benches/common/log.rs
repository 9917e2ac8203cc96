//! Shared benchmark setup: a topic with one partition and default settings, in a temporary directory.

use std::path::Path;

use headwater::{Acks, Broker, Producer, Topic};
use tempfile::TempDir;

pub(crate) fn open(dir: &Path) -> (Broker, Topic) {
    let broker = Broker::open(dir).expect("cannot open the broker");
    let topic = broker.topic("log").open_or_create().expect("cannot open or create the topic");
    (broker, topic)
}

pub(crate) fn producer(topic: &Topic, acks: Acks) -> Producer {
    topic.producer_builder().acks(acks).build().expect("cannot create a producer")
}

/// Creates an empty directory under `HEADWATER_BENCH_DIR`, or under Cargo's target directory if that variable is not
/// set. The system's temporary directory is avoided because it may be a tmpfs, where fsync does nothing.
pub(crate) fn scratch_dir() -> TempDir {
    let parent = std::env::var_os("HEADWATER_BENCH_DIR").unwrap_or_else(|| env!("CARGO_TARGET_TMPDIR").into());
    tempfile::tempdir_in(parent).expect("cannot create a directory; set HEADWATER_BENCH_DIR to a writable one")
}

/// Returns an incompressible value of the given length.
pub(crate) fn value(bytes: usize) -> Vec<u8> {
    let mut state = 0x9E37_79B9_7F4A_7C15_u64;
    let next = || {
        // xorshift64
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    std::iter::repeat_with(next).take(bytes).collect()
}

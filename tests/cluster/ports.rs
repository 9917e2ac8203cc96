//! Loopback addresses for nodes. The seed list must be known before any node listens.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::net::TcpListener;
use std::sync::Mutex;

/// Returns free loopback addresses that no other test in this process has received.
///
/// A test may bind an address much later, or again after a restart. The ports are therefore below the ephemeral range,
/// from which the OS assigns ports to outgoing connections and to listeners on port 0.
pub(crate) fn addresses(count: usize) -> Vec<String> {
    static GIVEN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    // `.ci/run` runs these two targets at the same time as each other and as the rest.
    let (first, len) = match env!("CARGO_CRATE_NAME") {
        "cluster" => (10_000, 10_000),
        "network" => (20_000, 6000),
        _ => (26_000, 6000),
    };
    let any = || format!("127.0.0.1:{}", first + RandomState::new().hash_one(()) % len);
    let is_new = |address: &String| GIVEN.lock().expect("the lock is not poisoned").insert(address.clone());
    std::iter::repeat_with(any)
        .filter(is_new)
        .filter(|address| TcpListener::bind(address).is_ok())
        .take(count)
        .collect()
}

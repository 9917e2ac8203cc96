//! Loopback addresses for tests whose nodes must know all addresses before any of them listens.

use std::hash::{BuildHasher, RandomState};
use std::net::TcpListener;

use crate::common::sorted::SortedSet;
use crate::platform::sync::plain::Mutex;

/// Returns a free loopback address. It is below the ephemeral ports, which outgoing connections could take meanwhile.
pub(crate) fn free_address() -> String {
    static GIVEN: Mutex<SortedSet<String>> = Mutex::new(SortedSet::new());
    std::iter::repeat_with(|| format!("127.0.0.1:{}", 10_000 + RandomState::new().hash_one(()) % 22_000))
        .find(|address| GIVEN.lock().insert(address.clone()) && TcpListener::bind(address).is_ok())
        .expect("the iterator is endless")
}

//! Addresses for nodes, which others have to know before they listen.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::net::TcpListener;
use std::sync::Mutex;

/// Addresses that nobody listens on, and that no other test was given. Some are used much later, or again after a restart: so
/// they are below those that the system gives to whoever asks for any port, or connects.
pub(crate) fn addresses(count: usize) -> Vec<String> {
    static GIVEN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    let any = || format!("127.0.0.1:{}", 10_000 + RandomState::new().hash_one(()) % 22_000);
    let is_new = |address: &String| GIVEN.lock().expect("nobody panics with it").insert(address.clone());
    std::iter::repeat_with(any)
        .filter(is_new)
        .filter(|address| TcpListener::bind(address).is_ok())
        .take(count)
        .collect()
}

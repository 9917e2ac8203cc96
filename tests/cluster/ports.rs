//! Loopback addresses for nodes. The seed list must be known before any node listens.

use std::hash::{BuildHasher, RandomState};
use std::net::TcpListener;
use std::ops::Range;
use std::sync::Mutex;

/// A test may bind an address much later, or again after a restart. The ports are therefore below the ephemeral range,
/// from which the OS assigns ports to outgoing connections and to listeners on port 0.
const PORTS: Range<u64> = 10_000..28_000;
const BLOCK_LEN: u64 = 50;

/// Returns free loopback addresses that no other running test has received, in this process or in another.
pub(crate) fn addresses(count: usize) -> Vec<String> {
    static UNUSED: Mutex<Range<u64>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().expect("the lock is not poisoned");
    let mut free = Vec::new();
    while free.len() < count {
        match unused.next() {
            Some(port) if TcpListener::bind(address(port)).is_ok() => free.push(address(port)),
            Some(_) => {}
            None => *unused = claim_block(),
        }
    }
    free
}

/// Claims a block of ports until the process ends, by listening on its first port. Returns the other ports.
fn claim_block() -> Range<u64> {
    let blocks = (PORTS.end - PORTS.start) / BLOCK_LEN;
    let start = RandomState::new().hash_one(()) % blocks;
    for block in (start..blocks).chain(0..start) {
        let first = PORTS.start + block * BLOCK_LEN;
        if let Ok(claim) = TcpListener::bind(address(first)) {
            std::mem::forget(claim);
            return first + 1..first + BLOCK_LEN;
        }
    }
    panic!("no block of the ports {PORTS:?} is free");
}

fn address(port: u64) -> String {
    format!("127.0.0.1:{port}")
}

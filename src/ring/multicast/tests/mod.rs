//! Tests of the multicast ring.

#[cfg(all(test, loom))]
pub(crate) mod loom;
#[cfg(all(test, shuttle))]
pub(crate) mod shuttle;
#[cfg(all(test, not(loom), not(shuttle)))]
pub(crate) mod stress;
#[cfg(all(test, not(loom), not(shuttle)))]
pub(crate) mod sequential;

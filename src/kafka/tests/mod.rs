//! Tests that send requests to the handlers without a socket.

#[cfg(test)]
pub(crate) mod groups;
#[cfg(test)]
pub(crate) mod group_model;
#[cfg(test)]
pub(crate) mod group_store;
#[cfg(test)]
pub(crate) mod authorization;
#[cfg(test)]
pub(crate) mod produce_fetch;
#[cfg(test)]
pub(crate) mod quotas;
#[cfg(test)]
pub(crate) mod transactions;

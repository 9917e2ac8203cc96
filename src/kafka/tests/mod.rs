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
#[cfg(test)]
pub(crate) mod offset_commit;
#[cfg(test)]
pub(crate) mod settings;
#[cfg(test)]
pub(crate) mod validation;
#[cfg(test)]
pub(crate) mod group_rules;
#[cfg(test)]
pub(crate) mod txn_admin;
#[cfg(test)]
pub(crate) mod cluster_admin;
#[cfg(test)]
pub(crate) mod share;
#[cfg(test)]
pub(crate) mod fetch_sessions;

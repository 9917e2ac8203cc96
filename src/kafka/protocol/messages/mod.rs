//! Kafka's messages as tables of fields, with the versions that have them.
//!
//! Names, versions and defaults are those of Kafka's own schemas, which are JSON files inside the Java client's jar;
//! where two nested structs of one file share a name there, one has a longer one here. A field that a version does not
//! have is left out when written, and is its default when read. No tagged field is ever sent to a client unless a
//! handler sets it, and none should: older clients fail on them.

#[cfg(any(test, fuzzing))]
#[macro_use]
pub(crate) mod arbitrary;
#[macro_use]
mod macros;
pub(crate) mod api_versions;
pub(crate) mod metadata;
pub(crate) mod produce;
pub(crate) mod fetch;
pub(crate) mod offsets;
#[allow(dead_code, reason = "DescribeProducers has no handler yet")]
pub(crate) mod producers;
pub(crate) mod topics;
pub(crate) mod configs;
pub(crate) mod groups;
pub(crate) mod group_offsets;
pub(crate) mod group_admin;
pub(crate) mod consumer_groups;
pub(crate) mod consumer_protocol;
pub(crate) mod sasl;
pub(crate) mod scram;
pub(crate) mod acls;
pub(crate) mod quotas;
#[allow(dead_code, reason = "DescribeTransactions and ListTransactions have no handler yet")]
pub(crate) mod transactions;
#[allow(dead_code, reason = "the share group APIs have no handlers yet")]
pub(crate) mod share_groups;
#[allow(dead_code, reason = "the share group APIs have no handlers yet")]
pub(crate) mod share_group_admin;
#[allow(dead_code, reason = "the share group APIs have no handlers yet")]
pub(crate) mod share_fetch;
pub(crate) mod header;
#[cfg(fuzzing)]
pub(crate) mod fuzz_client;
#[cfg(test)]
mod tests;

//! Kafka's wire format: primitive types, messages and error codes.

pub(crate) mod wire;
pub(crate) mod messages;
#[cfg_attr(not(feature = "network"), allow(unreachable_pub, reason = "only the listener exports these items"))]
pub(crate) mod error_code;
pub(crate) mod api_error;
pub(crate) mod acls;
pub(crate) mod quotas;
pub(crate) mod fetch_session;
#[cfg_attr(not(feature = "network"), allow(unreachable_pub, reason = "only the listener exports these items"))]
pub(crate) mod transactions;

//! Kafka's wire format: primitive types, messages and error codes.

#[cfg_attr(not(feature = "listener"), allow(dead_code, reason = "the client uses a part of the protocol"))]
pub(crate) mod wire;
#[cfg_attr(not(feature = "listener"), allow(dead_code, reason = "the client uses a part of the protocol"))]
pub(crate) mod messages;
#[cfg_attr(not(feature = "listener"), allow(unreachable_pub, reason = "only the listener exports these items"))]
pub(crate) mod error_code;
pub(crate) mod api_error;
pub(crate) mod acls;
pub(crate) mod quotas;
pub(crate) mod fetch_session;
#[cfg_attr(not(feature = "listener"), allow(unreachable_pub, reason = "only the listener exports these items"))]
pub(crate) mod transactions;

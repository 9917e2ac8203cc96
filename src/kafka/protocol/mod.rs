//! Kafka's wire format: primitive types, messages and error codes. It depends on nothing else in the crate.

#[allow(dead_code, reason = "not all of it has a user yet")]
pub(crate) mod wire;
#[allow(dead_code, reason = "not all of them have a handler yet")]
pub(crate) mod messages;
pub(crate) mod error_code;

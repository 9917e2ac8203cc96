//! Kafka's wire format: primitive types, messages and error codes. It depends on nothing else in the crate.

pub(crate) mod wire;
pub(crate) mod messages;
pub(crate) mod error_code;

//! Kafka's wire format: primitive types, messages and error codes.

pub(crate) mod wire;
pub(crate) mod messages;
pub(crate) mod error_code;

//! Kafka's wire format: primitive types, messages and error codes.

pub(crate) mod wire;
pub(crate) mod messages;
pub(crate) mod error_code;
pub(crate) mod api_error;
pub(crate) mod acls;
pub(crate) mod quotas;

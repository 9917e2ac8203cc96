//! Group members whose coordinator is on another cluster node: their messages and their client side.

#[cfg_attr(not(feature = "network"), allow(dead_code, reason = "it is said over the network"))]
pub(crate) mod member_messages;
pub(crate) mod admin_messages;
#[cfg_attr(not(feature = "network"), allow(dead_code, reason = "the network carries it"))]
pub(crate) mod client;

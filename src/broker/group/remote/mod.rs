//! Group members whose coordinator is on another cluster node: their messages and their client side.

/// Derives serde's traits for each item, in builds that have the cluster. The encoding is postcard, so the order of fields
/// and variants is part of the protocol between nodes.
macro_rules! rpc_messages {
    ($($item:item)*) => {$(
        #[cfg_attr(feature = "client", derive(serde::Serialize, serde::Deserialize))]
        $item
    )*};
}

pub(crate) mod member_messages;
pub(crate) mod admin_messages;
pub(crate) mod client;
#[cfg(feature = "client")]
pub(crate) mod mailboxes;
#[cfg(feature = "client")]
pub(crate) mod kafka_member;

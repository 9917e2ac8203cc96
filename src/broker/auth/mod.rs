//! Authorization and quotas for topics, groups, transactional IDs and the cluster.
//!
//! The application that opened a broker has full access and is never checked. Every other user has a [`Principal`],
//! which a [`Caller`](caller::Caller) carries in each of that user's handles. See
//! [`Broker::as_principal`](crate::Broker::as_principal).

#[macro_use]
mod wire_enum;
pub(crate) mod principal;
pub(crate) mod resource;
pub(crate) mod acl;
pub(crate) mod acl_index;
pub(crate) mod authorizer;
pub(crate) mod caller;
#[cfg(test)]
mod tests;
pub(crate) mod quota;

pub use acl::{Acl, Permission};
pub use authorizer::{Action, Authorizer};
pub use principal::Principal;
pub use resource::{Operation, PatternType, Resource, ResourceKind, ResourcePattern};

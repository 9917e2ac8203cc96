//! Permissions: who may do what with which topic, group or transactional id, and who says so.
//!
//! The program that opened a broker may do everything, and is never asked. Everybody else has a [`Principal`], and a
//! [`Caller`](caller::Caller) stands for them in whatever they are handed: see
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
pub use resource::{NameMatch, Operation, Resource, ResourceKind, ResourcePattern};

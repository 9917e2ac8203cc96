//! An ACL: one rule that allows or denies somebody an operation on some resources.

use std::fmt;
use std::net::IpAddr;

use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource, ResourceKind, ResourcePattern};
use crate::common::error::{Error, Result};

/// Allows or denies somebody something, as Kafka's ACLs do.
///
/// Of all ACLs that are about what somebody wants to do, one that denies wins; without any, it is denied.
///
/// ```
/// use headwater::{Acl, Operation, Principal, Resource};
/// let alice = Principal::user("alice");
/// let reads = Acl::allow(alice.clone(), Operation::Read, Resource::topic("orders-").prefixed());
/// assert_eq!(reads.to_string(), "allow User:alice Read on every topic whose name begins with \"orders-\"");
///
/// let not_from_there = Acl::deny(alice, Operation::All, Resource::topic("*")).only_from([10, 0, 0, 7].into());
/// assert_eq!(not_from_there.to_string(), "deny User:alice All on every topic from 10.0.0.7");
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[doc(alias = "AclBinding")]
pub struct Acl {
    /// The resources that it is about.
    pub resource: ResourcePattern,
    /// Who; [`Principal::everybody`] is everybody.
    pub principal: Principal,
    /// From where; `None` is from everywhere. Callers in this process are at 127.0.0.1.
    pub host: Option<IpAddr>,
    /// What.
    pub operation: Operation,
    /// Whether they may.
    pub permission: Permission,
}

numbered! {
    /// Whether an [`Acl`] allows or denies.
    #[doc(alias = "AclPermissionType")]
    Permission, "permission type":
    /// It denies, whatever other ACLs allow.
    Deny = 2,
    /// It allows, unless another denies.
    Allow = 3,
}

impl Acl {
    /// Allows it, from everywhere.
    pub fn allow(principal: Principal, operation: Operation, resource: impl Into<ResourcePattern>) -> Self {
        let (resource, host, permission) = (resource.into(), None, Permission::Allow);
        Self { resource, principal, host, operation, permission }
    }

    /// Denies it, from everywhere.
    pub fn deny(principal: Principal, operation: Operation, resource: impl Into<ResourcePattern>) -> Self {
        Self { permission: Permission::Deny, ..Self::allow(principal, operation, resource) }
    }

    /// The same, but only for those who come from that address.
    pub fn only_from(self, host: IpAddr) -> Self {
        Self { host: Some(host.to_canonical()), ..self }
    }

    /// Refuses one that could never be about anything.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`].
    pub(crate) fn check(&self) -> Result<()> {
        let ResourcePattern { kind, name, .. } = &self.resource;
        let refuse = |limit: &str| {
            Err(Error::InvalidConfig { setting: "resource name", value: format!("{name:?}"), limit: limit.into() })
        };
        if name.is_empty() {
            return refuse("at least one character is allowed; * stands for all");
        }
        if *kind == ResourceKind::Cluster && !self.resource.fits(&Resource::CLUSTER) {
            return refuse("the only cluster that there is has the name kafka-cluster");
        }
        Ok(())
    }

    /// Whether it is about this principal at this address.
    pub(crate) fn is_about(&self, principal: &Principal, host: IpAddr) -> bool {
        (self.principal == *principal || self.principal.as_str() == "User:*")
            && self.host.is_none_or(|only| only == host)
    }

    /// Whether it is about this operation: one that allows is also about what that implies.
    pub(crate) fn covers(&self, operation: Operation) -> bool {
        let implies = || match operation {
            Operation::Describe => {
                matches!(self.operation, Operation::Read | Operation::Write | Operation::Delete | Operation::Alter)
            }
            Operation::DescribeConfigs => self.operation == Operation::AlterConfigs,
            _ => false,
        };
        self.operation == operation
            || self.operation == Operation::All
            || self.permission == Permission::Allow && implies()
    }
}

impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resource, principal, host, operation, permission } = self;
        let permission = match permission {
            Permission::Allow => "allow",
            Permission::Deny => "deny",
        };
        write!(f, "{permission} {principal} {operation} on {resource}")?;
        host.map_or(Ok(()), |host| write!(f, " from {host}"))
    }
}

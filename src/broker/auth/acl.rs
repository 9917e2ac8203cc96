//! Access control list (ACL) entries, which allow or deny a principal an operation on a set of resources.

use std::fmt;
use std::net::IpAddr;

use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::{Operation, Resource, ResourceKind, ResourcePattern};
use crate::common::error::{Error, Result};

/// A rule that allows or denies a principal an operation on a set of resources, like a Kafka ACL.
///
/// An operation is allowed if at least one matching ACL allows it and no matching ACL denies it.
///
/// # Required permissions
///
/// | Action | Permission |
/// |---|---|
/// | Open or list a topic, read its start and end offsets | `Describe` on the topic |
/// | Create a topic | `Create` on the topic or on the cluster |
/// | Produce | `Write` on the topic |
/// | Consume | `Read` on the topic, and on the group if there is one |
/// | Take jobs from a queue | `Read` on its topics and on the group of its name, `Write` on its dead-letter topic. The [security guide](crate::docs::security) lists the other operations on queues |
/// | Change a topic's settings | `AlterConfigs` on the topic |
/// | Add partitions | `Alter` on the topic |
/// | Delete records or a topic | `Delete` on the topic |
/// | Describe a group | `Describe` on the group |
/// | Reset a group's offsets | `Read` on the group and on the topics |
/// | Delete a group or its offsets | `Delete` on the group |
/// | List ACLs or users, read metrics and alerts | `Describe` on the cluster |
/// | List quotas | `DescribeConfigs` on the cluster |
/// | Change quotas | `AlterConfigs` on the cluster |
/// | Change ACLs or users, run housekeeping, back up, open a listener, close the broker | `Alter` on the cluster |
/// | Open a memory topic | `Read` and `Write` on a topic of that name, checked only on opening |
///
/// Some operations [imply others](Operation). A principal without `Describe` on a topic gets the same error whether or
/// not the topic exists. After a permission is revoked, the next send, poll or offset commit fails, but batches and
/// jobs that were already delivered can still be finished. The handle works again when the permission is restored.
///
/// A Kafka request needs the permissions that it needs in Kafka, and fails with Kafka's error codes. While the broker
/// still allows everything, only a super user may add the first ACL over the network, so that an arbitrary client
/// cannot lock out the others. Other clients get `SECURITY_DISABLED`.
///
/// ACLs are stored in the data directory. A broker that cannot read them does not open.
///
/// # Examples
///
/// ```
/// use headwater::{Acl, Operation, Principal, Resource};
/// let alice = Principal::user("alice");
/// let reads = Acl::allow(alice.clone(), Operation::Read, Resource::topic("orders-").prefixed());
/// assert_eq!(reads.to_string(), "allow User:alice Read on every topic whose name begins with \"orders-\"");
///
/// let not_from_there = Acl::deny(alice, Operation::All, Resource::topic("*")).from_host([10, 0, 0, 7].into());
/// assert_eq!(not_from_there.to_string(), "deny User:alice All on every topic from 10.0.0.7");
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[doc(alias = "AclBinding")]
pub struct Acl {
    /// The resources to which the ACL applies.
    pub resource: ResourcePattern,
    /// The principal to which the ACL applies. [`Principal::wildcard`] matches every principal.
    pub principal: Principal,
    /// The client address to which the ACL applies, or `None` for any address. In-process callers count as 127.0.0.1.
    pub host: Option<IpAddr>,
    /// The operation that the ACL allows or denies.
    pub operation: Operation,
    /// Whether the ACL allows or denies the operation.
    pub permission: Permission,
}

numbered! {
    /// Whether an [`Acl`] allows or denies.
    #[doc(alias = "AclPermissionType")]
    Permission, "permission type":
    /// Denies the operation, even if other ACLs allow it.
    Deny = 2,
    /// Allows the operation, unless another ACL denies it.
    Allow = 3,
}

impl Acl {
    /// Creates an ACL that allows `principal` to perform `operation` on `resource`, from any host.
    pub fn allow(principal: Principal, operation: Operation, resource: impl Into<ResourcePattern>) -> Self {
        let (resource, host, permission) = (resource.into(), None, Permission::Allow);
        Self { resource, principal, host, operation, permission }
    }

    /// Creates an ACL that denies `principal` the `operation` on `resource`, from any host.
    pub fn deny(principal: Principal, operation: Operation, resource: impl Into<ResourcePattern>) -> Self {
        Self { permission: Permission::Deny, ..Self::allow(principal, operation, resource) }
    }

    /// Restricts this ACL to clients that connect from `host`.
    pub fn from_host(self, host: IpAddr) -> Self {
        Self { host: Some(host.to_canonical()), ..self }
    }

    /// Validates that the ACL's pattern can match a resource.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the resource name is empty, or a cluster pattern does not match `kafka-cluster`.
    pub(crate) fn check(&self) -> Result<()> {
        let ResourcePattern { kind, name, .. } = &self.resource;
        let refuse = |limit: &str| {
            Err(Error::InvalidConfig { setting: "resource name", value: format!("{name:?}"), limit: limit.into() })
        };
        if name.is_empty() {
            return refuse("it must not be empty; use * to match all resources");
        }
        if *kind == ResourceKind::Cluster && !self.resource.matches(&Resource::CLUSTER) {
            return refuse("the cluster resource must be named kafka-cluster");
        }
        Ok(())
    }

    /// Returns whether the ACL applies to `principal` connecting from `host`.
    pub(crate) fn applies_to(&self, principal: &Principal, host: IpAddr) -> bool {
        (self.principal == *principal || self.principal.as_str() == "User:*")
            && self.host.is_none_or(|only| only == host)
    }

    /// Returns whether the ACL applies to `operation`. An allow ACL also covers implied operations: `Read` implies
    /// `Describe`, for example.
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

//! Authorization decisions, based on super users and on either the ACLs or a custom [`Authorizer`].

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use crate::broker::auth::acl_index::AclIndex;
use crate::broker::auth::principal::Principal;
#[cfg(feature = "queues")]
use crate::broker::auth::resource::PatternType;
use crate::broker::auth::resource::ResourceKind;
use crate::broker::auth::resource::{Operation, Resource, ResourcePattern};
use crate::common::sorted::SortedSet;
use crate::platform::sync::plain::RwLock;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// An operation that a principal is attempting, as passed to an [`Authorizer`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Action<'a> {
    /// The principal that is attempting the operation.
    pub principal: &'a Principal,
    /// The client's address. In-process callers count as 127.0.0.1.
    pub host: IpAddr,
    /// The operation to authorize.
    pub operation: Operation,
    /// The resource that the operation acts on.
    pub resource: &'a Resource<'a>,
}

/// A custom access policy that replaces the broker's [ACLs](crate::Acl).
///
/// The broker calls the authorizer when a handle is created. Open handles call it again after its
/// [version](Self::version) changes. It is never called for the application itself or for [super
/// users](crate::BrokerBuilder::super_users). It runs on the caller's thread with no lock held, and should return
/// quickly.
///
/// A principal that may `Read`, `Write`, `Delete` or `Alter` a resource should also be allowed to `Describe` it. Kafka
/// producers additionally request `IdempotentWrite` on the cluster.
///
/// ```
/// use headwater::{Action, Authorizer, Broker, Principal};
///
/// /// Gives each user the resources whose names start with the user's name and a dot.
/// #[derive(Debug)]
/// struct Own;
///
/// impl Authorizer for Own {
///     fn allows(&self, action: &Action<'_>) -> bool {
///         action.resource.name().strip_prefix(action.principal.name()).is_some_and(|rest| rest.starts_with('.'))
///     }
/// }
///
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::builder().in_memory().authorizer(Own).open()?;
/// let plugin = broker.as_principal(Principal::user("charts"))?;
/// plugin.topic("charts.clicks").create()?;
/// assert_eq!(plugin.topic("orders").create().unwrap_err().kind(), "denied");
/// # Ok(())
/// # }
/// ```
pub trait Authorizer: Send + Sync + fmt::Debug + 'static {
    /// Returns whether `action` is allowed.
    fn allows(&self, action: &Action<'_>) -> bool;

    /// Returns a number that must change whenever the result of [`allows`](Self::allows) may have changed. Every call
    /// on an open handle reads it. The default is constant, so handles keep the permissions that they had when they
    /// were created.
    fn version(&self) -> u64 {
        0
    }
}

/// A broker's authorization state: super users, the optional custom authorizer, and the ACLs.
#[derive(Debug)]
pub(crate) struct AccessControl {
    super_users: SortedSet<Principal>,
    authorizer: Option<Arc<dyn Authorizer>>,
    strictness: Strictness,
    /// The ACLs. A thread that holds this lock must not take another lock or do I/O.
    rules: RwLock<AclIndex>,
    /// A counter of changes that affect authorization, with the flags [`ON`] (ACLs are enforced) and [`STALE`] (they
    /// may be outdated) in its two lowest bits. Written only under the `rules` write lock.
    version: AtomicU64,
    /// Notified when this node's ACLs are marked as possibly outdated ([`STALE`]) or as current again.
    staleness_changed: Notify,
}

/// Bit of `AccessControl::version` that is set while ACLs are enforced. Without it, every operation is allowed.
const ON: u64 = 1;
/// Bit of `AccessControl::version` that is set while this node may have missed ACL changes in the cluster. Only super
/// users are then allowed.
const STALE: u64 = 2;
const CHANGE: u64 = 4;

/// How the stored ACLs decide a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AclState {
    Off,
    Enforced,
    /// This node's copy may be outdated, so it denies everything.
    Stale,
}

impl AccessControl {
    /// Creates the authorization state, with no ACLs.
    pub(crate) fn new(spec: AccessControlConfig) -> Self {
        let AccessControlConfig { super_users, authorizer, strictness } = spec;
        let version = AtomicU64::new(if strictness == Strictness::AfterFirstAcl { 0 } else { ON });
        Self {
            super_users,
            authorizer,
            strictness,
            rules: RwLock::default(),
            version,
            staleness_changed: Notify::new(),
        }
    }

    /// Returns whether `action` is allowed.
    pub(crate) fn allows(&self, action: &Action<'_>) -> bool {
        let Action { principal, host, operation, resource } = *action;
        match &self.authorizer {
            _ if self.super_users.contains(principal) => true,
            Some(authorizer) => authorizer.allows(action),
            None => match self.state() {
                AclState::Off => true,
                AclState::Enforced => {
                    let rules = self.rules.read();
                    rules.allow((principal, host), operation, resource)
                        || self.strictness == Strictness::PerResource && !rules.has_acl_for(resource)
                }
                AclState::Stale => false,
            },
        }
    }

    /// Returns whether the principal may perform `operation` on every resource of `kind`, including those that no longer exist. A
    /// custom authorizer is asked about the name `*`.
    #[cfg(feature = "queues")]
    pub(crate) fn allows_every(
        &self,
        principal: &Principal,
        host: IpAddr,
        operation: Operation,
        kind: ResourceKind,
    ) -> bool {
        // The ACLs can only tell apart the names that they have, the other names with each of their prefixes, and the rest.
        let mut names = SortedSet::from([ResourcePattern::EVERY.to_owned()]);
        for acl in self.rules.read().iter().filter(|acl| acl.resource.kind == kind && !self.has_authorizer()) {
            let suffix = if acl.resource.matches == PatternType::Prefixed { "\0" } else { "" };
            names.insert(format!("{}{suffix}", acl.resource.name));
        }
        let allows = |name: &String| {
            self.allows(&Action { principal, host, operation, resource: &Resource::new(kind, name.as_str()) })
        };
        names.iter().all(allows)
    }

    /// Returns whether the principal may perform `operation` on at least one resource of `kind`. A custom authorizer
    /// cannot answer this, so with one installed only super users get `true`.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn allows_any(
        &self,
        principal: &Principal,
        host: IpAddr,
        operation: Operation,
        kind: ResourceKind,
    ) -> bool {
        self.is_super(principal)
            || self.authorizer.is_none()
                && match self.state() {
                    AclState::Off => true,
                    AclState::Enforced => {
                        let rules = self.rules.read();
                        // Unless an ACL names every resource, some possible name has no ACL.
                        let every = Resource::new(kind, ResourcePattern::EVERY);
                        rules.allow_any((principal, host), operation, kind)
                            || self.strictness == Strictness::PerResource && !rules.has_acl_for(&every)
                    }
                    AclState::Stale => false,
                }
    }

    /// Returns whether `principal` is a super user.
    pub(crate) fn is_super(&self, principal: &Principal) -> bool {
        self.super_users.contains(principal)
    }

    /// Returns whether the operator has given the principal `Alter` on the cluster: as a super user, by an ACL, or by a custom
    /// authorizer. That no ACL forbids it is not enough.
    pub(crate) fn is_administrator(&self, principal: &Principal, host: IpAddr) -> bool {
        let (operation, resource) = (Operation::Alter, &Resource::CLUSTER);
        let is_named = || self.rules.read().allow((principal, host), operation, resource);
        self.allows(&Action { principal, host, operation, resource })
            && (self.is_super(principal) || self.has_authorizer() || is_named())
    }

    /// Returns whether a custom authorizer replaces the ACLs.
    pub(crate) fn has_authorizer(&self) -> bool {
        self.authorizer.is_some()
    }

    /// Returns whether authorization is enforced, by ACLs or by a custom authorizer.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn is_on(&self) -> bool {
        // Relaxed: as in `state`.
        self.authorizer.is_some() || self.version.load(Ordering::Relaxed) & ON != 0
    }

    fn state(&self) -> AclState {
        // Relaxed: if a change happens before this call, coherence guarantees that the load sees it.
        let version = self.version.load(Ordering::Relaxed);
        if version & STALE != 0 {
            AclState::Stale
        } else if version & ON != 0 {
            AclState::Enforced
        } else {
            AclState::Off
        }
    }

    /// Returns whether requests are denied because the ACLs may be stale. Always `false` with a custom authorizer.
    pub(crate) fn has_stale_acls(&self) -> bool {
        self.authorizer.is_none() && self.is_stale()
    }

    /// Returns whether this node may have missed changes to the cluster's ACLs or users.
    pub(crate) fn is_stale(&self) -> bool {
        self.state() == AclState::Stale
    }

    /// Records whether this node may have missed changes to the cluster's ACLs or users. Open producers and consumers
    /// are authorized again on their next call, and threads that wait for current ACLs are woken.
    #[cfg_attr(not(feature = "network"), allow(dead_code))]
    pub(crate) fn set_stale(&self, is_in_doubt: bool) {
        {
            let _order = self.rules.write();
            // Relaxed, twice: the write lock serializes all updates of `version`.
            let version = self.version.load(Ordering::Relaxed);
            let kept = version & !STALE | if is_in_doubt { STALE } else { 0 };
            self.version.store(kept.wrapping_add(CHANGE), Ordering::Relaxed);
        }
        self.staleness_changed.notify_all();
    }

    /// Blocks until this node is known to have the cluster's latest ACLs. Returns `false` if the deadline passes first.
    pub(crate) fn wait_until_current(&self, deadline: Deadline) -> bool {
        self.staleness_changed.wait(deadline, || (!self.has_stale_acls()).then_some(())).is_some()
    }

    /// Returns a number that changes whenever an authorization result may have changed.
    pub(crate) fn version(&self) -> u64 {
        match &self.authorizer {
            Some(authorizer) => authorizer.version(),
            // Relaxed: a thread that sees the new version then reads the ACLs under the lock that the writer held.
            None => self.version.load(Ordering::Relaxed),
        }
    }

    /// Changes the ACLs atomically and turns enforcement on. Open producers and consumers are authorized again on their
    /// next call.
    pub(crate) fn change(&self, change: impl FnOnce(&mut AclIndex)) {
        let mut rules = self.rules.write();
        change(&mut rules);
        // Relaxed: the write lock serializes all updates, and readers of the ACLs synchronize through that lock.
        let version = self.version.load(Ordering::Relaxed);
        self.version.store(version.wrapping_add(CHANGE) | ON, Ordering::Relaxed);
    }

    /// Calls `look` with the ACLs, under the read lock.
    pub(crate) fn with_rules<R>(&self, look: impl FnOnce(&AclIndex) -> R) -> R {
        look(&self.rules.read())
    }
}

/// Authorization settings that are fixed when the broker opens.
#[derive(Clone, Debug, Default)]
pub(crate) struct AccessControlConfig {
    /// Principals that bypass authorization.
    pub(crate) super_users: SortedSet<Principal>,
    /// Custom authorizer that replaces the ACLs.
    pub(crate) authorizer: Option<Arc<dyn Authorizer>>,
    pub(crate) strictness: Strictness,
}

/// The point at which a broker without a custom authorizer starts to deny operations that no ACL allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Strictness {
    /// Enforcement starts when the first ACL is added, and continues even if all ACLs are removed later.
    #[default]
    AfterFirstAcl,
    FromTheStart,
    /// Enforcement applies to each resource while some ACL matches it, whichever principal that ACL names. This is
    /// Kafka's `allow.everyone.if.no.acl.found=true`.
    PerResource,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::auth::acl::Acl;

    #[derive(Debug)]
    struct DenyAll;

    impl Authorizer for DenyAll {
        fn allows(&self, _: &Action<'_>) -> bool {
            false
        }
    }

    #[test]
    fn allows_any_with_custom_authorizer_admits_only_super_users() {
        let (root, other) = (Principal::user("root"), Principal::user("other"));
        let (super_users, authorizer) = (SortedSet::from([root.clone()]), Some(Arc::new(DenyAll) as _));
        let guard =
            AccessControl::new(AccessControlConfig { super_users, authorizer, ..AccessControlConfig::default() });
        let may = |who| guard.allows_any(who, [127, 0, 0, 1].into(), Operation::Write, ResourceKind::Topic);
        assert_eq!((may(&root), may(&other)), (true, false));
    }

    #[test]
    fn every_resource_is_allowed_only_if_no_acl_hides_a_possible_name() {
        let (alice, bob, host) = (Principal::user("alice"), Principal::user("bob"), IpAddr::from([127, 0, 0, 1]));
        let sees_all = |strictness, acls: &[&Acl]| {
            let guard = AccessControl::new(AccessControlConfig { strictness, ..AccessControlConfig::default() });
            guard.change(|rules| acls.iter().for_each(|acl| rules.insert(Acl::clone(acl))));
            guard.allows_every(&alice, host, Operation::Describe, ResourceKind::Topic)
        };
        let all = Acl::allow(alice.clone(), Operation::Read, Resource::topic("*"));
        let one = Acl::allow(alice.clone(), Operation::Read, Resource::topic("pay"));
        let denied = Acl::deny(alice.clone(), Operation::All, Resource::topic("pay").prefixed());
        let of_bob = Acl::allow(bob, Operation::Read, Resource::topic("pay").prefixed());
        assert!(sees_all(Strictness::FromTheStart, &[&all, &of_bob]) && sees_all(Strictness::PerResource, &[&one]));
        assert!(!sees_all(Strictness::FromTheStart, &[&one]) && !sees_all(Strictness::FromTheStart, &[&all, &denied]));
        assert!(!sees_all(Strictness::PerResource, &[&one, &of_bob]));
    }

    #[test]
    fn per_resource_enforcement_restricts_only_resources_that_have_acls() {
        let strictness = Strictness::PerResource;
        let guard = AccessControl::new(AccessControlConfig { strictness, ..AccessControlConfig::default() });
        let (alice, bob, host) = (Principal::user("alice"), Principal::user("bob"), IpAddr::from([127, 0, 0, 1]));
        let may = |principal, operation, topic| {
            guard.allows(&Action { principal, host, operation, resource: &Resource::topic(topic) })
        };
        let may_write_any = |principal| guard.allows_any(principal, host, Operation::Write, ResourceKind::Topic);
        assert!(!guard.is_administrator(&bob, host) && may(&bob, Operation::Write, "pay-eu"));

        let prefixed = Acl::allow(alice.clone(), Operation::Read, Resource::topic("pay").prefixed());
        guard.change(|rules| rules.insert(prefixed.clone()));
        assert!(may(&alice, Operation::Read, "pay-eu"));
        assert!(!may(&alice, Operation::Write, "pay-eu") && !may(&bob, Operation::Read, "pay-eu"));
        assert!(may(&bob, Operation::Write, "orders") && may_write_any(&bob));

        guard.change(|rules| rules.remove(&prefixed));
        assert!(may(&bob, Operation::Write, "pay-eu"));

        guard.change(|rules| rules.insert(Acl::allow(alice.clone(), Operation::Write, Resource::topic("*"))));
        assert!(may_write_any(&alice) && !may_write_any(&bob) && !may(&bob, Operation::Write, "orders"));

        guard.set_stale(true);
        assert!(!guard.allows(&Action {
            principal: &bob,
            host,
            operation: Operation::Read,
            resource: &Resource::group("g")
        }));
    }
}

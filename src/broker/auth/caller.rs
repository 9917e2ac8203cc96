//! The identity behind a handle, and the handle's cached authorization.

use std::any::Any;
use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use crate::broker::auth::authorizer::{AccessControl, Action};
use crate::broker::auth::principal::Principal;
#[cfg(feature = "queues")]
use crate::broker::auth::resource::ResourceKind;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::error::{Error, Result};
use crate::platform::sync::{AtomicU64, Ordering};

/// The identity behind an operation: a principal, or `None` for the application itself, which has full access.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller {
    identity: Option<Arc<AuthenticatedCaller>>,
    /// Keeps a remote broker connected. Every handle of the application inherits its broker's `Caller`, so the
    /// connection ends with the last handle.
    connection: Option<Arc<dyn Any + Send + Sync>>,
}

#[derive(Debug)]
struct AuthenticatedCaller {
    principal: Principal,
    host: IpAddr,
    guard: Arc<AccessControl>,
}

impl Caller {
    /// Creates an in-process caller, whose address is 127.0.0.1.
    pub(crate) fn in_process(principal: Principal, guard: Arc<AccessControl>) -> Self {
        Self::at(principal, Ipv4Addr::LOCALHOST.into(), guard)
    }

    /// Creates a caller whose address is unknown, so that only the ACLs for all hosts apply.
    #[cfg(feature = "queues")]
    pub(crate) fn from_anywhere(principal: Principal, guard: Arc<AccessControl>) -> Self {
        Self::at(principal, Ipv4Addr::UNSPECIFIED.into(), guard)
    }

    /// Creates a caller that connects from `host`.
    pub(crate) fn at(principal: Principal, host: IpAddr, guard: Arc<AccessControl>) -> Self {
        let identity = Some(Arc::new(AuthenticatedCaller { principal, host: host.to_canonical(), guard }));
        Self { identity, connection: None }
    }

    /// Makes this caller and its clones keep `connection` alive.
    #[cfg(feature = "client")]
    pub(crate) fn hold_connection(&mut self, connection: Arc<dyn Any + Send + Sync>) {
        self.connection = Some(connection);
    }

    /// Returns a caller with the identity of `other` that holds this caller's connection.
    pub(crate) fn acting_as(&self, other: Self) -> Self {
        Self { connection: self.connection.clone(), ..other }
    }

    /// Returns the caller's principal, or `None` for the application itself.
    pub(crate) fn principal(&self) -> Option<&Principal> {
        self.identity.as_ref().map(|somebody| &somebody.principal)
    }

    /// Returns whether the caller may perform `operation` on `resource`.
    pub(crate) fn may(&self, operation: Operation, resource: &Resource<'_>) -> bool {
        self.identity.as_ref().is_none_or(|somebody| somebody.may(operation, resource))
    }

    /// Returns whether the caller may perform `operation` on at least one resource of `kind`.
    #[cfg(feature = "listener")]
    pub(crate) fn may_with_any(&self, operation: Operation, kind: ResourceKind) -> bool {
        let may = |AuthenticatedCaller { principal, host, guard }: &AuthenticatedCaller| {
            guard.allows_any(principal, *host, operation, kind)
        };
        self.identity.as_deref().is_none_or(may)
    }

    /// Checks that the caller may perform `operation` on `resource`.
    ///
    /// # Errors
    /// [`Error::Denied`], or [`Error::OutOfTouch`] if this node's ACLs may be stale.
    pub(crate) fn check(&self, operation: Operation, resource: &Resource<'_>) -> Result<()> {
        self.identity.as_ref().map_or(Ok(()), |somebody| somebody.check(operation, resource))
    }

    /// Checks that the caller may describe every topic and every group. Only then may it see what can concern any of them, such as
    /// the text of an alert.
    ///
    /// # Errors
    /// [`Error::Denied`].
    #[cfg(feature = "queues")]
    pub(crate) fn check_describe_all(&self) -> Result<()> {
        let Some(somebody) = self.identity.as_deref() else { return Ok(()) };
        let may = |kind| somebody.guard.allows_every(&somebody.principal, somebody.host, Operation::Describe, kind);
        if may(ResourceKind::Topic) && may(ResourceKind::Group) {
            return Ok(());
        }
        Err(somebody.denied(Operation::Describe, &"all topics and groups"))
    }

    /// Checks that the caller may do what gives it the rights of others: change ACLs or users, open a listener, run a pipeline or
    /// make a backup. A broker that is open to all still keeps these for [administrators](AccessControl::is_administrator).
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub(crate) fn check_administrator(&self) -> Result<()> {
        self.check(Operation::Alter, &Resource::CLUSTER)?;
        match self.identity.as_deref() {
            Some(somebody) if !somebody.guard.is_administrator(&somebody.principal, somebody.host) => {
                Err(somebody.denied(Operation::Alter, &Resource::CLUSTER))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the caller may change the credentials of the user `name`. Only a super user may change those of a super user,
    /// because that password makes a client one.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    #[cfg(feature = "client")]
    pub(crate) fn check_alter_user(&self, name: &str) -> Result<()> {
        self.check_administrator()?;
        let user = Principal::user(name);
        match self.identity.as_deref() {
            Some(somebody) if somebody.guard.is_super(&user) && !somebody.guard.is_super(&somebody.principal) => {
                Err(somebody.denied(Operation::Alter, &user))
            }
            _ => Ok(()),
        }
    }

    /// Returns a number that changes whenever the caller's permissions may have changed.
    pub(crate) fn version(&self) -> u64 {
        self.identity.as_ref().map_or(0, |somebody| somebody.guard.version())
    }

    /// Checks that the caller may perform every operation in `wants`. Returns the result in a form that a producer or
    /// consumer can keep and recheck cheaply.
    ///
    /// # Errors
    /// [`Error::Denied`].
    pub(crate) fn permit<'a>(
        &self,
        wants: impl IntoIterator<Item = (Operation, Resource<'a>)>,
    ) -> Result<CachedAuthorization> {
        let Some(somebody) = &self.identity else { return Ok(CachedAuthorization(None)) };
        let wants = wants.into_iter().map(|(operation, resource)| (operation, resource.into_owned())).collect();
        // Read the version before authorizing, so that a concurrent ACL change triggers a recheck.
        let seen = AtomicU64::new(somebody.guard.version());
        let given = Grant { to: Arc::clone(somebody), wants, seen };
        given.authorize()?;
        Ok(CachedAuthorization(Some(Arc::new(given))))
    }
}

impl AuthenticatedCaller {
    fn may(&self, operation: Operation, resource: &Resource<'_>) -> bool {
        let Self { principal, host, guard } = self;
        guard.allows(&Action { principal, host: *host, operation, resource })
    }

    fn check(&self, operation: Operation, resource: &Resource<'_>) -> Result<()> {
        if self.may(operation, resource) {
            return Ok(());
        }
        if self.guard.has_stale_acls() {
            return Err(Error::OutOfTouch);
        }
        Err(self.denied(operation, resource))
    }

    fn denied(&self, operation: Operation, what: &impl Display) -> Error {
        Error::Denied {
            principal: self.principal.to_string(),
            operation: operation.as_str(),
            resource: what.to_string(),
        }
    }
}

/// The cached result of the permission check that was made when a handle, such as a producer or consumer, was created.
/// The check is repeated only after the ACLs or the custom authorizer's version change. A handle without a principal
/// has full access and is never checked.
#[derive(Clone, Debug, Default)]
pub(crate) struct CachedAuthorization(Option<Arc<Grant>>);

#[derive(Debug)]
struct Grant {
    to: Arc<AuthenticatedCaller>,
    wants: Vec<(Operation, Resource<'static>)>,
    /// The value of `AccessControl::version` when the operations in `wants` were last found to be allowed.
    seen: AtomicU64,
}

impl CachedAuthorization {
    /// Checks that the principal still has the permissions that were cached in this value. They are evaluated again
    /// only if the ACLs or the custom authorizer's version have changed since the last check.
    ///
    /// # Errors
    /// [`Error::Denied`].
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        self.0.as_ref().map_or(Ok(()), |given| given.check())
    }
}

impl Grant {
    fn check(&self) -> Result<()> {
        let version = self.to.guard.version();
        // Relaxed, twice: `seen` only records which version was checked. The ACLs have their own lock.
        if self.seen.load(Ordering::Relaxed) != version {
            self.authorize()?;
            self.seen.store(version, Ordering::Relaxed);
        }
        Ok(())
    }

    fn authorize(&self) -> Result<()> {
        self.wants.iter().try_for_each(|(operation, resource)| self.to.check(*operation, resource))
    }
}

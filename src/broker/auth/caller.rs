//! The caller: in whose name a handle acts, and what it was permitted.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use crate::broker::auth::authorizer::{Action, Guard};
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::ResourceKind;
use crate::broker::auth::resource::{Operation, Resource};
use crate::common::error::{Error, Result};
use crate::platform::sync::{AtomicU64, Ordering};

/// In whose name something is done: the program's own, which may do everything, or somebody's.
#[derive(Clone, Debug, Default)]
pub(crate) struct Caller(Option<Arc<Somebody>>);

#[derive(Debug)]
struct Somebody {
    principal: Principal,
    host: IpAddr,
    guard: Arc<Guard>,
}

impl Caller {
    /// Somebody in this process.
    pub(crate) fn here(principal: Principal, guard: Arc<Guard>) -> Self {
        Self::at(principal, Ipv4Addr::LOCALHOST.into(), guard)
    }

    /// Somebody at an address.
    pub(crate) fn at(principal: Principal, host: IpAddr, guard: Arc<Guard>) -> Self {
        Self(Some(Arc::new(Somebody { principal, host: host.to_canonical(), guard })))
    }

    /// Who it is; `None` for the program.
    pub(crate) fn principal(&self) -> Option<&Principal> {
        self.0.as_ref().map(|somebody| &somebody.principal)
    }

    /// Whether they may do that.
    pub(crate) fn may(&self, operation: Operation, resource: &Resource<'_>) -> bool {
        self.0.as_ref().is_none_or(|somebody| somebody.may(operation, resource))
    }

    /// Whether there is anything of a kind with which they may do that.
    pub(crate) fn may_with_any(&self, operation: Operation, kind: ResourceKind) -> bool {
        let may = |Somebody { principal, host, guard }: &Somebody| guard.allows_any(principal, *host, operation, kind);
        self.0.as_deref().is_none_or(may)
    }

    /// Refuses what they may not do.
    ///
    /// # Errors
    /// [`Error::Denied`].
    pub(crate) fn check(&self, operation: Operation, resource: &Resource<'_>) -> Result<()> {
        self.0.as_ref().map_or(Ok(()), |somebody| somebody.check(operation, resource))
    }

    /// Refuses whoever may not change how a user logs in.
    ///
    /// # Errors
    /// [`Error::Denied`].
    pub(crate) fn check_alter_user(&self, name: &str) -> Result<()> {
        self.check(Operation::Alter, &Resource::CLUSTER)?;
        let user = Principal::user(name);
        match self.0.as_deref() {
            Some(somebody) if !somebody.guard.may_alter_user(&somebody.principal, &user) => {
                Err(somebody.denied(Operation::Alter, &user))
            }
            _ => Ok(()),
        }
    }

    /// A number that is another one whenever they may do something else.
    pub(crate) fn version(&self) -> u64 {
        self.0.as_ref().map_or(0, |somebody| somebody.guard.version())
    }

    /// The permission for all of that, to be kept with what it was given for.
    ///
    /// # Errors
    /// [`Error::Denied`].
    pub(crate) fn permit<'a>(&self, wants: impl IntoIterator<Item = (Operation, Resource<'a>)>) -> Result<Permit> {
        let Some(somebody) = &self.0 else { return Ok(Permit(None)) };
        let wants = wants.into_iter().map(|(operation, resource)| (operation, resource.into_owned())).collect();
        // Before the answer: if that changes meanwhile it is asked for again.
        let seen = AtomicU64::new(somebody.guard.version());
        let given = Given { to: Arc::clone(somebody), wants, seen };
        given.ask()?;
        Ok(Permit(Some(Arc::new(given))))
    }
}

impl Somebody {
    fn may(&self, operation: Operation, resource: &Resource<'_>) -> bool {
        let Self { principal, host, guard } = self;
        guard.allows(&Action { principal, host: *host, operation, resource })
    }

    fn check(&self, operation: Operation, resource: &Resource<'_>) -> Result<()> {
        if self.may(operation, resource) {
            return Ok(());
        }
        if self.guard.doubts() {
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

/// What a handle was permitted when it was made. It holds for as long as nobody has changed the rules; then they are
/// asked again. The program itself needs none, and nothing is looked up for it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Permit(Option<Arc<Given>>);

#[derive(Debug)]
struct Given {
    to: Arc<Somebody>,
    wants: Vec<(Operation, Resource<'static>)>,
    /// The guard's version when this was last permitted.
    seen: AtomicU64,
}

impl Permit {
    /// Refuses once it is permitted no more.
    ///
    /// # Errors
    /// [`Error::Denied`].
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        self.0.as_ref().map_or(Ok(()), |given| given.check())
    }
}

impl Given {
    fn check(&self) -> Result<()> {
        let version = self.to.guard.version();
        // Relaxed, twice: it says only which rules were asked, which have their own lock.
        if self.seen.load(Ordering::Relaxed) != version {
            self.ask()?;
            self.seen.store(version, Ordering::Relaxed);
        }
        Ok(())
    }

    fn ask(&self) -> Result<()> {
        self.wants.iter().try_for_each(|(operation, resource)| self.to.check(*operation, resource))
    }
}

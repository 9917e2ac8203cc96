//! The guard of a broker: whom it asks before somebody may do something.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use crate::broker::auth::acl_index::Rules;
use crate::broker::auth::principal::Principal;
use crate::broker::auth::resource::ResourceKind;
use crate::broker::auth::resource::{Operation, Resource};
use crate::platform::sync::plain::RwLock;
use crate::platform::sync::{AtomicU64, Ordering};
use crate::platform::time::Deadline;
use crate::ring::Notify;

/// What somebody is about to do.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Action<'a> {
    /// Who.
    pub principal: &'a Principal,
    /// From where; callers in this process are at 127.0.0.1.
    pub host: IpAddr,
    /// What.
    pub operation: Operation,
    /// With what.
    pub resource: &'a Resource<'a>,
}

/// Says who may do what, instead of the broker's [ACLs](crate::Acl).
///
/// It is asked when a handle is made, and again by open handles once its [version](Self::version) is another one. It is
/// not asked about the program itself, nor about [super users](crate::BrokerBuilder::super_users). It is called by
/// whoever acts, with no lock held, and should be quick. Whoever may `Read`, `Write`, `Delete` or `Alter` something
/// should be allowed to `Describe` it; a Kafka producer asks for `IdempotentWrite` on the cluster besides.
///
/// ```
/// use headwater::{Action, Authorizer, Broker, Principal};
///
/// /// Everybody has the topics whose names begin with theirs.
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
    /// Whether it may be done.
    fn allows(&self, action: &Action<'_>) -> bool;

    /// A number that is another one whenever an answer may be. It is read by every call on every open handle. Default:
    /// always the same, so that handles keep what they were allowed when they were made.
    fn version(&self) -> u64 {
        0
    }
}

/// Whom a broker asks.
#[derive(Debug)]
pub(crate) struct Guard {
    super_users: BTreeSet<Principal>,
    authorizer: Option<Arc<dyn Authorizer>>,
    /// Nothing else is done while it is locked.
    rules: RwLock<Rules>,
    /// How often an answer has become another, and in its lowest bits [`ON`] and [`DOUBT`]. Written under the lock.
    version: AtomicU64,
    /// News when there is no doubt any more.
    is_sure: Notify,
}

/// There are rules to be kept; without it everything is allowed.
const ON: u64 = 1;
/// Other hosts may have changed the rules, and this one has not heard of it: nothing is allowed but to super users.
const DOUBT: u64 = 2;
const CHANGE: u64 = 4;

impl Guard {
    /// A guard who knows no rules yet.
    pub(crate) fn new(spec: GuardSpec) -> Self {
        let GuardSpec { super_users, authorizer, strictness } = spec;
        let version = AtomicU64::new(if strictness == Strictness::FromTheStart { ON } else { 0 });
        Self { super_users, authorizer, rules: RwLock::default(), version, is_sure: Notify::new() }
    }

    /// Whether it may be done.
    pub(crate) fn allows(&self, action: &Action<'_>) -> bool {
        let Action { principal, host, operation, resource } = *action;
        match &self.authorizer {
            _ if self.super_users.contains(principal) => true,
            Some(authorizer) => authorizer.allows(action),
            None => match self.state() {
                (false, false) => true,
                (true, false) => self.rules.read().allow((principal, host), operation, resource),
                (_, true) => false,
            },
        }
    }

    /// Whether it may be done with anything of a kind. Nobody can ask an authorizer of the program's own that.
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
                    (false, false) => true,
                    (true, false) => self.rules.read().allow_any((principal, host), operation, kind),
                    (_, true) => false,
                }
    }

    /// Whether they may do everything, whatever the rules are.
    pub(crate) fn is_super(&self, principal: &Principal) -> bool {
        self.super_users.contains(principal)
    }

    /// Whether they may change who may do what, if they may `Alter` the cluster. As long as everybody may do that, only
    /// super users: whoever came first could lock out the rest, or become them.
    pub(crate) fn may_govern(&self, principal: &Principal) -> bool {
        self.is_on() || self.is_super(principal)
    }

    /// Whether they may change how a user logs in, if they may `Alter` the cluster. Whoever has a super user's password is
    /// one. Where there are none, nobody has more to lose than everybody may do.
    pub(crate) fn may_alter_user(&self, principal: &Principal, user: &Principal) -> bool {
        let may_any = self.super_users.is_empty() || self.may_govern(principal);
        may_any && (!self.is_super(user) || self.is_super(principal))
    }

    /// Whether the ACLs do not count.
    pub(crate) fn has_authorizer(&self) -> bool {
        self.authorizer.is_some()
    }

    /// Whether anybody is asked about anything.
    pub(crate) fn is_on(&self) -> bool {
        self.authorizer.is_some() || self.state().0
    }

    /// Whether there are rules to be kept, and whether they may be others by now.
    fn state(&self) -> (bool, bool) {
        // Relaxed: a change is seen by those who have heard of it, for then it lies before their load.
        let version = self.version.load(Ordering::Relaxed);
        (version & ON != 0, version & DOUBT != 0)
    }

    /// Whether nothing is allowed since the ACLs may be others by now.
    pub(crate) fn doubts(&self) -> bool {
        self.authorizer.is_none() && self.is_in_doubt()
    }

    /// Whether other hosts may have changed the rules, and who there is, since this one has last heard of them.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.state().1
    }

    /// Says whether it is so from now on.
    pub(crate) fn set_doubt(&self, is_in_doubt: bool) {
        {
            let _order = self.rules.write();
            // Relaxed, twice: as in `change`.
            let version = self.version.load(Ordering::Relaxed);
            let kept = version & !DOUBT | if is_in_doubt { DOUBT } else { 0 };
            self.version.store(kept.wrapping_add(CHANGE), Ordering::Relaxed);
        }
        self.is_sure.notify_all();
    }

    /// Waits until there is no doubt; whether there is none.
    pub(crate) fn wait_sure(&self, deadline: Deadline) -> bool {
        self.is_sure.wait(deadline, || (!self.doubts()).then_some(())).is_some()
    }

    /// A number that is another one whenever an answer may be.
    pub(crate) fn version(&self) -> u64 {
        match &self.authorizer {
            Some(authorizer) => authorizer.version(),
            // Relaxed: whoever sees the new number asks under the lock, under which it was written.
            None => self.version.load(Ordering::Relaxed),
        }
    }

    /// Changes the rules, at once for everybody.
    pub(crate) fn change(&self, change: impl FnOnce(&mut Rules)) {
        let mut rules = self.rules.write();
        change(&mut rules);
        // Relaxed: as in `version`; it is written under the lock alone.
        let version = self.version.load(Ordering::Relaxed);
        self.version.store(version.wrapping_add(CHANGE) | ON, Ordering::Relaxed);
    }

    /// Looks at the rules.
    pub(crate) fn with_rules<R>(&self, look: impl FnOnce(&Rules) -> R) -> R {
        look(&self.rules.read())
    }
}

/// How a broker is guarded: what its ACLs cannot change.
#[derive(Clone, Debug, Default)]
pub(crate) struct GuardSpec {
    /// Who may do everything.
    pub(crate) super_users: BTreeSet<Principal>,
    /// Who is asked instead of the ACLs.
    pub(crate) authorizer: Option<Arc<dyn Authorizer>>,
    pub(crate) strictness: Strictness,
}

/// From when on a broker without an authorizer of its own denies what no ACL allows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Strictness {
    /// As soon as there has ever been an ACL.
    #[default]
    WithTheFirstRule,
    FromTheStart,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Nobody;

    impl Authorizer for Nobody {
        fn allows(&self, _: &Action<'_>) -> bool {
            false
        }
    }

    #[test]
    fn what_an_authorizer_cannot_be_asked_is_allowed_to_nobody_but_super_users() {
        let (root, other) = (Principal::user("root"), Principal::user("other"));
        let (super_users, authorizer) = (BTreeSet::from([root.clone()]), Some(Arc::new(Nobody) as _));
        let guard = Guard::new(GuardSpec { super_users, authorizer, ..GuardSpec::default() });
        let may = |who| guard.allows_any(who, [127, 0, 0, 1].into(), Operation::Write, ResourceKind::Topic);
        assert_eq!((may(&root), may(&other)), (true, false));
    }
}

//! The authentication state of a connection. Nothing here blocks, and the caller passes in the time.

use std::sync::Arc;
use std::time::Duration;

use crate::broker::auth::principal::Principal;
use crate::net::security::revocation::Revocation;
use crate::net::security::sasl::SaslMechanism;
use crate::net::security::scram::Exchange;

/// The authentication state of one connection. Until the client authenticates, only the requests needed to log in are
/// served.
#[derive(Debug, Default)]
pub(crate) struct AuthState {
    login: Option<Login>,
    exchange: Option<SaslExchange>,
}

/// The identity with which a client has authenticated.
#[derive(Debug)]
struct Login {
    principal: Principal,
    /// The SASL mechanism used, or `None` if the listener needs no login.
    mechanism: Option<SaslMechanism>,
    /// The time at which this login expires, measured as the broker's uptime. `None` if it never expires.
    until: Option<Duration>,
    /// Ends the login when its credential is removed or replaced. `None` if the listener needs no login.
    revocation: Option<Arc<Revocation>>,
}

/// A SASL exchange in progress.
#[derive(Debug)]
pub(crate) struct SaslExchange {
    pub(crate) mechanism: SaslMechanism,
    /// Whether the client sends its SASL tokens without Kafka request headers, as clients that predate the
    /// SaslAuthenticate API do.
    pub(crate) is_bare: bool,
    /// The user name and SCRAM state, once the client's first SCRAM message has arrived.
    pub(crate) exchange: Option<(String, Exchange)>,
}

impl AuthState {
    /// Creates the state of a connection that is already authenticated as `principal`, for a listener without SASL.
    pub(crate) fn known(principal: Principal) -> Self {
        Self { login: Some(Login { principal, mechanism: None, until: None, revocation: None }), exchange: None }
    }

    /// Returns the client's principal, or the anonymous principal before it has authenticated.
    pub(crate) fn principal(&self) -> Principal {
        self.login.as_ref().map_or_else(Principal::anonymous, |login| login.principal.clone())
    }

    /// Returns whether the client has authenticated and has not failed a re-authentication since.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.login.is_some()
    }

    /// Returns whether the client may send requests of every kind, not only those needed to log in. Returns `false`
    /// before login, during re-authentication, and if the login is revoked or has expired by `uptime`, the broker's
    /// current uptime.
    pub(crate) fn is_served(&self, uptime: Duration) -> bool {
        let is_valid = |login: &Login| login.until.is_none_or(|until| uptime < until);
        self.exchange.is_none() && self.login.as_ref().is_some_and(is_valid) && !self.is_revoked()
    }

    /// Returns the signal that ends the client's SASL login.
    pub(crate) fn revocation(&self) -> Option<&Arc<Revocation>> {
        self.login.as_ref()?.revocation.as_ref()
    }

    /// Returns whether the credential with which the client has logged in has been removed or replaced.
    pub(crate) fn is_revoked(&self) -> bool {
        self.revocation().is_some_and(|revocation| revocation.is_revoked())
    }

    /// Returns whether the next frame is a raw SASL token instead of a Kafka request.
    pub(crate) fn expects_token(&self) -> bool {
        self.exchange.as_ref().is_some_and(|proof| proof.is_bare)
    }

    /// Stores the SASL exchange that the client's next token continues.
    pub(crate) fn begin(&mut self, proof: SaslExchange) {
        self.exchange = Some(proof);
    }

    /// Takes the SASL exchange in progress, to process its next token.
    pub(crate) fn take_exchange(&mut self) -> Option<SaslExchange> {
        self.exchange.take()
    }

    /// Records a successful SASL login that expires at the broker uptime `until`. Returns `None` and records nothing if
    /// a re-authentication changes the user or mechanism, because work begun as one principal must not continue as
    /// another.
    pub(crate) fn complete_login(
        &mut self,
        user: &str,
        mechanism: SaslMechanism,
        until: Option<Duration>,
        revocation: Arc<Revocation>,
    ) -> Option<()> {
        let login =
            Login { principal: Principal::user(user), mechanism: Some(mechanism), until, revocation: Some(revocation) };
        let is_same = |old: &Login| (&old.principal, old.mechanism) == (&login.principal, login.mechanism);
        self.login.as_ref().is_none_or(is_same).then(|| self.login = Some(login))
    }

    /// Records a failed login. The connection becomes unauthenticated, even if it was authenticated before.
    pub(crate) fn fail_login(&mut self) {
        *self = Self::default();
    }
}

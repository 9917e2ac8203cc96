//! Whom a connection belongs to, and how far its client has come in proving it. Nothing here waits; time is an argument.

use std::time::Duration;

use crate::broker::auth::principal::Principal;
use crate::net::security::sasl::SaslMechanism;
use crate::net::security::scram::Exchange;

/// One connection's. Until its client is in, it is answered nothing but what leads there.
#[derive(Debug, Default)]
pub(crate) struct Standing {
    login: Option<Login>,
    proof: Option<Proof>,
}

/// As whom the client is in.
#[derive(Debug)]
struct Login {
    principal: Principal,
    /// `None` where nobody had to log in.
    mechanism: Option<SaslMechanism>,
    /// When it ends, by the clock's uptime.
    until: Option<Duration>,
}

/// A login that is under way.
#[derive(Debug)]
pub(crate) struct Proof {
    pub(crate) mechanism: SaslMechanism,
    /// Its messages come without Kafka's headers, as they did before there was an API for them.
    pub(crate) is_bare: bool,
    /// SCRAM, after the first message: who is to prove what.
    pub(crate) exchange: Option<(String, Exchange)>,
}

impl Standing {
    /// Of a client that need not log in.
    pub(crate) fn known(principal: Principal) -> Self {
        Self { login: Some(Login { principal, mechanism: None, until: None }), proof: None }
    }

    /// Who it is; nobody in particular before it has said so.
    pub(crate) fn principal(&self) -> Principal {
        self.login.as_ref().map_or_else(Principal::anonymous, |login| login.principal.clone())
    }

    /// Whether it has been let in, and did not fail to log in again.
    pub(crate) fn is_known(&self) -> bool {
        self.login.is_some()
    }

    /// Whether it may ask for whatever there is. Not while it logs in again, or once it should have.
    pub(crate) fn is_served(&self, uptime: Duration) -> bool {
        let is_valid = |login: &Login| login.until.is_none_or(|until| uptime < until);
        self.proof.is_none() && self.login.as_ref().is_some_and(is_valid)
    }

    /// Whether the next message is a part of the proof and nothing else.
    pub(crate) fn expects_token(&self) -> bool {
        self.proof.as_ref().is_some_and(|proof| proof.is_bare)
    }

    /// Goes on with a proof, from its beginning or after a step.
    pub(crate) fn begin(&mut self, proof: Proof) {
        self.proof = Some(proof);
    }

    /// The proof whose next step has come.
    pub(crate) fn take_proof(&mut self) -> Option<Proof> {
        self.proof.take()
    }

    /// The client has proven who it is. `None` if it was somebody else before, or another way: whatever it has begun as
    /// the one would go on as the other.
    pub(crate) fn let_in(&mut self, user: &str, mechanism: SaslMechanism, until: Option<Duration>) -> Option<()> {
        let login = Login { principal: Principal::user(user), mechanism: Some(mechanism), until };
        let is_same = |old: &Login| (&old.principal, old.mechanism) == (&login.principal, login.mechanism);
        self.login.as_ref().is_none_or(is_same).then(|| self.login = Some(login))
    }

    /// The client has failed: whoever it was, it is nobody now.
    pub(crate) fn turn_away(&mut self) {
        *self = Self::default();
    }
}

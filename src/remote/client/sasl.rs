//! The client side of SASL authentication, with SCRAM, PLAIN or OAUTHBEARER.

use std::fmt;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;

use super::connection::{Access, BrokerConnection};
use super::error::{ClientError, Mismatch};
use crate::net::security::random::random;
use crate::net::security::sasl::SaslMechanism;
use crate::net::security::scram::client;
use crate::platform::time::Deadline;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::sasl::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};

/// Number of random bytes in the client's SCRAM nonce.
const NONCE_LEN: usize = 24;

/// The SASL credentials of a client.
#[derive(Clone)]
pub struct Login {
    /// The user name.
    pub user: String,
    /// The password.
    pub password: String,
    /// The SASL mechanism. [`SaslMechanism::Plain`] sends the password in clear text, so use it only with TLS.
    pub mechanism: SaslMechanism,
}

/// Formats the credentials without the password, so that it cannot end up in logs.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).field("mechanism", &self.mechanism).finish_non_exhaustive()
    }
}

/// A function that returns a current bearer token, or the text of its error.
pub(crate) type TokenSource = Arc<dyn Fn() -> Result<String, String> + Send + Sync>;

/// What a client proves its identity with.
#[derive(Clone)]
pub(crate) enum Credentials {
    Password(Login),
    Token(TokenSource),
}

impl Credentials {
    /// Returns whether an observer of an unencrypted connection could use them.
    pub(crate) fn are_readable(&self) -> bool {
        !matches!(self, Self::Password(login) if login.mechanism.scram_hash().is_some())
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Password(login) => login.fmt(f),
            Self::Token(_) => f.write_str("Token"),
        }
    }
}

impl BrokerConnection {
    /// Logs in or re-authenticates, if that is due.
    ///
    /// # Errors
    /// [`ClientError`]. The connection is unusable afterwards.
    pub(super) fn authenticate(&mut self, login: Option<&Credentials>) -> Result<(), ClientError> {
        let is_in = match self.access {
            Access::Untried => false,
            Access::Answered => true,
            Access::Until(end) => end.left().is_some(),
        };
        if let Some(login) = login.filter(|_| !is_in) {
            self.access = Access::Until(self.log_in(login)?);
        }
        Ok(())
    }

    /// Explains the failure of the first request after ApiVersions: a broker that requires a login closes the connection.
    pub(super) fn explain_first<T>(&mut self, answer: Result<T, ClientError>) -> Result<T, ClientError> {
        if matches!(self.access, Access::Untried) {
            self.access = Access::Answered;
            return answer.map_err(|error| error.or_mismatch(Mismatch::WantsLogin));
        }
        answer
    }

    /// Authenticates or re-authenticates, and returns the deadline for the next re-authentication.
    ///
    /// # Errors
    /// [`ClientError`]. The connection is unusable afterwards.
    fn log_in(&mut self, credentials: &Credentials) -> Result<Deadline, ClientError> {
        let mechanism = match credentials {
            Credentials::Password(login) => login.mechanism.as_str(),
            Credentials::Token(_) => "OAUTHBEARER",
        };
        let answer = self.request(&SaslHandshakeRequest { mechanism: mechanism.into(), ..Default::default() }, 1)?;
        let response: SaslHandshakeResponse<'_> = answer.read()?;
        match response.error_code {
            error_code::ILLEGAL_SASL_STATE => return Err(answer.mismatch(Mismatch::KnowsNoLogins)),
            error_code::UNSUPPORTED_SASL_MECHANISM => {
                return Err(answer.mismatch(Mismatch::Mechanism { known: response.mechanisms.join(", ") }));
            }
            code => ClientError::check(code, None, || format!("logging in with {mechanism}"))?,
        }
        let lifetime = match credentials {
            Credentials::Password(login) => self.send_password(login)?,
            Credentials::Token(source) => self.send_bearer_token(source)?,
        };
        // Re-authenticate 10% early, because the broker closes the connection at the first request after expiry.
        Ok(lifetime.map_or(Deadline::never(), |lifetime| Deadline::after(lifetime - lifetime / 10)))
    }

    /// Runs the exchange of PLAIN or SCRAM, and returns the time for which the login stays valid.
    fn send_password(&mut self, login: &Login) -> Result<Option<Duration>, ClientError> {
        let (who, address) = (format!("as {}", login.user), self.address.clone());
        let unexpected = |what: String| ClientError::Strange { address: address.clone(), what };
        let Some(hash) = login.mechanism.scram_hash() else {
            return Ok(self.send_token(&who, &format!("\0{}\0{}", login.user, login.password))?.1);
        };
        let random = random::<NONCE_LEN>().map_err(|error| unexpected(error.to_string()))?;
        let first = client::first(&login.user, &STANDARD_NO_PAD.encode(random));
        let (theirs, _) = self.send_token(&who, &first)?;
        let proof = client::last(hash, login.password.as_bytes(), &first, &theirs);
        let proof = proof.ok_or_else(|| unexpected(format!("invalid {} challenge", login.mechanism)))?;
        let (theirs, lifetime) = self.send_token(&who, &proof.message)?;
        if theirs != proof.expected {
            return Err(unexpected("invalid SCRAM server signature; the peer may be an impostor".into()));
        }
        Ok(lifetime)
    }

    /// Runs the exchange of OAUTHBEARER (RFC 7628), and returns the time for which the login stays valid.
    fn send_bearer_token(&mut self, source: &TokenSource) -> Result<Option<Duration>, ClientError> {
        const WHO: &str = "with a token";
        let refusal = |reason: &str| {
            ClientError::refused(error_code::SASL_AUTHENTICATION_FAILED, Some(reason), format!("logging in {WHO}"))
        };
        // The issuer of the tokens may have an outage, so its error is retried like that of a connection.
        let token =
            catch_unwind(AssertUnwindSafe(|| source())).map_err(|_| refusal("the token callback has panicked"))?;
        let failure = |error| io::Error::other(format!("the token callback has failed: {error}"));
        let token = token.map_err(|error| ClientError::io(&self.address, failure(error)))?;
        let token = token.trim();
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(refusal("the token is empty, or has spaces or characters that are not printable ASCII"));
        }
        match self.send_token(WHO, &format!("n,,\x01auth=Bearer {token}\x01\x01"))? {
            (challenge, lifetime) if challenge.is_empty() => Ok(lifetime),
            // A challenge describes why the token is rejected.
            (challenge, _) => Err(refusal(&format!("the broker has rejected it: {}", challenge.escape_debug()))),
        }
    }

    /// Sends one message of the SASL exchange in a SaslAuthenticate request. Returns the broker's reply, and the time
    /// for which the login stays valid, if the broker limits it.
    fn send_token(&mut self, who: &str, token: &str) -> Result<(String, Option<Duration>), ClientError> {
        let request = SaslAuthenticateRequest { auth_bytes: token.as_bytes().into(), ..Default::default() };
        let answer = self.request(&request, 2)?;
        let response: SaslAuthenticateResponse<'_> = answer.read()?;
        let what = || format!("logging in {who}");
        ClientError::check(response.error_code, response.error_message.as_deref(), what)?;
        let lifetime = u64::try_from(response.session_lifetime_ms).ok().filter(|ms| *ms > 0);
        let theirs =
            String::from_utf8(response.auth_bytes.into_owned()).map_err(|e| answer.unexpected(e.to_string()))?;
        Ok((theirs, lifetime.map(Duration::from_millis)))
    }
}

#[cfg(all(test, feature = "listener"))]
mod tests {
    use std::net::TcpStream;

    use super::*;
    use crate::broker::Broker;
    use crate::broker::auth::principal::Principal;
    use crate::net::security::sasl::Sasl;
    use crate::remote::client::Client;

    /// A super user must be able to log in while the ACLs are stale, in order to repair the cluster.
    #[test]
    fn super_user_logs_in_while_access_settings_are_stale() {
        let broker = Broker::builder().in_memory().super_users([Principal::user("root")]).open().expect("opened");
        let port = broker.port().sasl(Sasl::scram()).allow_insecure().listen("127.0.0.1:0").expect("a port");
        let names = ["root", "shop"];
        names.iter().for_each(|name| broker.users().add(name, "open sesame").expect("added"));
        broker.registry().context().guard.set_stale(true);
        let is_served = names.map(|name| {
            let dial = |address: &str, _| Ok(Box::new(TcpStream::connect(address)?) as _);
            let mechanism = SaslMechanism::ScramSha256;
            let login = Login { user: name.into(), password: "open sesame".into(), mechanism };
            Client::connect(vec![port.addr().to_string()], Box::new(dial), Some(login)).is_ok()
        });
        assert_eq!(is_served, [true, false]);
        broker.as_principal(Principal::user("root")).expect("a super user is not blocked");
    }
}

//! A client logs in: by SCRAM, where each side proves to the other that it knows the password, or by PLAIN.

use std::fmt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;

use super::connection::{Access, Answer, ClientError, Link, Mismatch};
use crate::kafka::protocol::error_code;
use crate::kafka::protocol::messages::sasl::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use crate::kafka::protocol::wire::Message;
use crate::net::security::random::random;
use crate::net::security::sasl::SaslMechanism;
use crate::net::security::scram::client;
use crate::platform::time::Deadline;

/// Random bytes in a nonce.
const NONCE_LEN: usize = 24;

/// Who the client is, and what proves it.
#[derive(Clone)]
pub struct Login {
    /// The name.
    pub user: String,
    /// The password.
    pub password: String,
    /// How it is proven. [`SaslMechanism::Plain`] says it as it is: for connections with TLS.
    pub mechanism: SaslMechanism,
}

/// Without the password.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).field("mechanism", &self.mechanism).finish_non_exhaustive()
    }
}

impl Link {
    /// As [`ask`](Self::ask), by somebody who logs in where that is due.
    ///
    /// # Errors
    /// [`ClientError`].
    pub(super) fn ask_as<'a, Q: Message<'a>>(
        &mut self,
        login: Option<&Login>,
        request: &Q,
        highest: i16,
    ) -> Result<Answer, ClientError> {
        let is_in = match self.access {
            Access::Untried => false,
            Access::Answered => true,
            Access::Until(end) => end.left().is_some(),
        };
        if let Some(login) = login.filter(|_| !is_in) {
            self.access = Access::Until(self.log_in(login)?);
        }
        let answer = self.ask(request, highest);
        if matches!(self.access, Access::Untried) {
            self.access = Access::Answered;
            return answer.map_err(|error| error.or_mismatch(Mismatch::WantsLogin));
        }
        answer
    }

    /// Logs in, for the first time or again: gives the time at which it has to be done once more.
    ///
    /// # Errors
    /// [`ClientError`]; the connection is of no use then.
    fn log_in(&mut self, login: &Login) -> Result<Deadline, ClientError> {
        let mechanism = login.mechanism.as_str();
        let answer = self.ask(&SaslHandshakeRequest { mechanism: mechanism.into(), ..Default::default() }, 1)?;
        let response: SaslHandshakeResponse<'_> = answer.read()?;
        match response.error_code {
            error_code::ILLEGAL_SASL_STATE => return Err(answer.mismatch(Mismatch::KnowsNoLogins)),
            error_code::UNSUPPORTED_SASL_MECHANISM => {
                return Err(answer.mismatch(Mismatch::Mechanism { known: response.mechanisms.join(", ") }));
            }
            code => ClientError::check(code, None, || format!("logging in by {mechanism}"))?,
        }
        let lifetime = match login.mechanism.scram_hash() {
            None => self.say(login, &format!("\0{}\0{}", login.user, login.password))?.1,
            Some(hash) => {
                let random = random::<NONCE_LEN>().map_err(|error| answer.strange(error.to_string()))?;
                let first = client::first(&login.user, &STANDARD_NO_PAD.encode(random));
                let (theirs, _) = self.say(login, &first)?;
                let proof = client::last(hash, login.password.as_bytes(), &first, &theirs);
                let proof = proof.ok_or_else(|| answer.strange(format!("its part of {mechanism} is none")))?;
                let (theirs, lifetime) = self.say(login, &proof.message)?;
                if theirs != proof.expected {
                    return Err(answer.strange("it does not know the password itself, so it is another broker".into()));
                }
                lifetime
            }
        };
        // A little early: a request under way at the end would be the last one.
        Ok(lifetime.map_or(Deadline::never(), |lifetime| Deadline::after(lifetime - lifetime / 10)))
    }

    /// One step of the proof: the answer, and how long the login will hold if that is not for ever.
    fn say(&mut self, login: &Login, token: &str) -> Result<(String, Option<Duration>), ClientError> {
        let request = SaslAuthenticateRequest { auth_bytes: token.as_bytes().into(), ..Default::default() };
        let answer = self.ask(&request, 2)?;
        let response: SaslAuthenticateResponse<'_> = answer.read()?;
        let what = || format!("logging in as {}", login.user);
        ClientError::check(response.error_code, response.error_message.as_deref(), what)?;
        let lifetime = u64::try_from(response.session_lifetime_ms).ok().filter(|ms| *ms > 0);
        let theirs = String::from_utf8(response.auth_bytes.into_owned()).map_err(|e| answer.strange(e.to_string()))?;
        Ok((theirs, lifetime.map(Duration::from_millis)))
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;
    use crate::broker::Broker;
    use crate::broker::auth::principal::Principal;
    use crate::kafka::client::Client;
    use crate::net::security::sasl::Sasl;

    /// Who is to set things right could not get in.
    #[test]
    fn a_super_user_logs_in_where_a_node_does_not_know_what_others_may_do() {
        let broker = Broker::builder().in_memory().super_users([Principal::user("root")]).open().expect("opened");
        let port = broker.port().sasl(Sasl::scram()).allow_insecure().listen("127.0.0.1:0").expect("a port");
        let names = ["root", "shop"];
        names.iter().for_each(|name| broker.users().add(name, "open sesame").expect("added"));
        broker.registry().home().guard.set_doubt(true);
        let is_served = names.map(|name| {
            let dial = |address: &str, _| Ok(Box::new(TcpStream::connect(address)?) as _);
            let mechanism = SaslMechanism::ScramSha256;
            let login = Login { user: name.into(), password: "open sesame".into(), mechanism };
            Client::connect(vec![port.addr().to_string()], Box::new(dial), Some(login)).is_ok()
        });
        assert_eq!(is_served, [true, false]);
        broker.as_principal(Principal::user("root")).expect("it does not wait");
    }
}

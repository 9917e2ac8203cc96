//! Handlers for SaslHandshake and SaslAuthenticate.
//!
//! Every failed login gets the same error after the same delay, and the connection is closed. This hides which users
//! exist and slows down password guessing.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;

use crate::kafka::context::RequestContext;
use crate::net::security::auth_state::SaslExchange;
use crate::net::security::random::random;
use crate::net::security::revocation::Revocation;
use crate::net::security::sasl::SaslMechanism;
use crate::net::security::scram::{ClientFirst, Exchange};
use crate::net::security::users;
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::sasl::{
    SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest, SaslHandshakeResponse,
};
use crate::wire::protocol::wire::{Pieces, Writer};

/// Minimum time before the broker reports a failed login, which slows down password guessing. Kafka's
/// `connection.failed.authentication.delay.ms`.
const FAILURE_TIME: Duration = Duration::from_millis(100);
/// Number of random bytes in a SCRAM nonce.
const NONCE_LEN: usize = 24;

/// Handles SaslHandshake: selects the client's mechanism, and lists the enabled ones.
pub(crate) async fn sasl_handshake(
    session: &RequestContext,
    request: SaslHandshakeRequest<'_>,
    version: i16,
) -> Option<SaslHandshakeResponse<'static>> {
    let Some(sasl) = session.sasl() else {
        return Some(SaslHandshakeResponse { error_code: error_code::ILLEGAL_SASL_STATE, ..Default::default() });
    };
    let mechanisms = sasl.mechanisms.iter().map(|mechanism| mechanism.as_str().into()).collect();
    let chosen = sasl.mechanisms.iter().find(|mechanism| mechanism.as_str() == request.mechanism);
    let error_code = match chosen {
        Some(mechanism) => {
            let proof = SaslExchange { mechanism: *mechanism, is_bare: version == 0, exchange: None };
            session.auth_state().begin(proof);
            error_code::NONE
        }
        None => {
            session.reject_client();
            error_code::UNSUPPORTED_SASL_MECHANISM
        }
    };
    Some(SaslHandshakeResponse { error_code, mechanisms, ..Default::default() })
}

/// Handles SaslAuthenticate, which carries one step of the SASL exchange.
pub(crate) async fn sasl_authenticate(
    session: &RequestContext,
    request: SaslAuthenticateRequest<'_>,
    _version: i16,
) -> Option<SaslAuthenticateResponse<'static>> {
    let refused = |error_code, message: &'static str| {
        Some(SaslAuthenticateResponse { error_code, error_message: Some(message.into()), ..Default::default() })
    };
    let Some(proof) = session.auth_state().take_exchange() else {
        // An already authenticated client keeps its connection.
        if !session.auth_state().is_authenticated() {
            session.reject_client();
        }
        return refused(error_code::ILLEGAL_SASL_STATE, "send SaslHandshake before SaslAuthenticate");
    };
    let Some(answer) = step(session, proof, &request.auth_bytes).await else {
        let lacks_users = users::credential_store(session.broker()).is_ok_and(|store| store.table().is_empty());
        let message = match lacks_users && session.broker().role().node().is_some() {
            true => "this node knows no users yet; if its cluster has not formed, the logs of the nodes say why",
            false => "invalid user name or password",
        };
        return refused(error_code::SASL_AUTHENTICATION_FAILED, message);
    };
    // Report the session lifetime only after the last step.
    let lifetime = session.sasl().and_then(|sasl| sasl.session_lifetime).filter(|_| session.is_served());
    let session_lifetime_ms = lifetime.map_or(0, |lifetime| i64::try_from(lifetime.as_millis()).unwrap_or(i64::MAX));
    Some(SaslAuthenticateResponse { auth_bytes: answer.into(), session_lifetime_ms, ..Default::default() })
}

/// Handles a raw SASL token, which clients send without a request header after SaslHandshake version 0. Returns `None`
/// on failure; closing the connection is the only way to report that to such a client.
pub(crate) async fn answer_token(session: &RequestContext, token: &[u8]) -> Option<Pieces> {
    let proof = session.auth_state().take_exchange()?;
    let answer = step(session, proof, token).await?;
    let mut writer = Writer::new();
    writer.i32(0); // placeholder for the frame length
    writer.bytes(&answer);
    Some(writer.finish_frame())
}

/// Authenticates a client of a non-Kafka protocol with the SASL PLAIN message `token`. If the credentials are invalid,
/// returns false after a delay of `FAILURE_TIME`.
pub(crate) async fn log_in_plainly(session: &RequestContext, token: &[u8]) -> bool {
    let proof = SaslExchange { mechanism: SaslMechanism::Plain, is_bare: false, exchange: None };
    step(session, proof, token).await.is_some()
}

/// Processes the client's next SASL message `token` and returns the reply. `proof` is the state of the exchange so far.
/// If the login fails, returns `None` after a delay of `FAILURE_TIME`.
async fn step(session: &RequestContext, proof: SaslExchange, token: &[u8]) -> Option<Vec<u8>> {
    let began = session.clock().uptime();
    let answer = judge(session, proof, token).await;
    if answer.is_none() {
        session.reject_client();
        let took = session.clock().uptime().saturating_sub(began);
        session.sleep(FAILURE_TIME.saturating_sub(took)).await;
    }
    answer
}

async fn judge(session: &RequestContext, proof: SaslExchange, token: &[u8]) -> Option<Vec<u8>> {
    let store = users::credential_store(session.broker()).ok()?;
    let users = store.table();
    let mechanism = proof.mechanism;
    match (mechanism.scram_hash(), proof.exchange) {
        (None, _) => {
            let (user, password) = read_plain(token)?;
            let credential = users.any_credential(user);
            let is_right = session.compute(|| credential.matches_password(password)).await;
            is_right.then(|| let_in(session, user, mechanism, users.revocation(user, &credential)?))??;
            Some(Vec::new())
        }
        (Some(hash), None) => {
            let first = ClientFirst::read(token)?;
            let nonce = STANDARD_NO_PAD.encode(random::<NONCE_LEN>().ok()?);
            let (exchange, answer) = Exchange::begin(&first, users.credential(&first.user, hash), &nonce);
            session.auth_state().begin(SaslExchange { exchange: Some((first.user, exchange)), ..proof });
            Some(answer.into())
        }
        (Some(_), Some((user, exchange))) => {
            let credential = exchange.credential().clone();
            let answer = exchange.finish(token)?;
            let_in(session, &user, mechanism, users.revocation(&user, &credential)?)?;
            Some(answer.into())
        }
    }
}

fn let_in(session: &RequestContext, user: &str, mechanism: SaslMechanism, revocation: Arc<Revocation>) -> Option<()> {
    let lifetime = session.sasl()?.session_lifetime;
    let until = lifetime.map(|lifetime| session.clock().uptime().saturating_add(lifetime));
    session.auth_state().complete_login(user, mechanism, until, revocation)
}

/// Parses the user name and password of a PLAIN message (RFC 4616). Rejects a request to act as another user.
fn read_plain(token: &[u8]) -> Option<(&str, &[u8])> {
    let mut parts = token.splitn(3, |byte| *byte == 0);
    let (acts_for, user, password) = (parts.next()?, parts.next()?, parts.next()?);
    let is_itself = acts_for.is_empty() || acts_for == user;
    let user = str::from_utf8(user).ok()?;
    is_itself.then_some((user, password))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::broker::auth::principal::Principal;
    use crate::common::types::Timestamp;
    use crate::kafka::context::testing::run;
    use crate::net::security::sasl::Sasl;
    use crate::net::security::scram::{ScramHash, client};
    use crate::platform::time::Clock;

    const HOUR: Duration = Duration::from_secs(3600);

    fn broker(clock: &Clock) -> Broker {
        let broker = Broker::builder().in_memory().clock(clock.clone()).open().unwrap();
        broker.users().add("alice", "open sesame").unwrap();
        broker.users().add("bob", "hunter2").unwrap();
        broker
    }

    fn session(broker: &Broker) -> RequestContext {
        RequestContext::with_sasl(broker, Sasl::scram().and_plain().session_lifetime(HOUR))
    }

    fn shake(session: &RequestContext, mechanism: &str, version: i16) -> i16 {
        let request = SaslHandshakeRequest { mechanism: mechanism.into(), ..Default::default() };
        run(sasl_handshake(session, request, version)).unwrap().error_code
    }

    fn say(session: &RequestContext, token: &str) -> SaslAuthenticateResponse<'static> {
        let request = SaslAuthenticateRequest { auth_bytes: token.as_bytes().into(), ..Default::default() };
        run(sasl_authenticate(session, request, 2)).unwrap()
    }

    /// Performs a login and returns its last response.
    fn log_in(
        session: &RequestContext,
        mechanism: SaslMechanism,
        user: &str,
        password: &str,
    ) -> SaslAuthenticateResponse<'static> {
        assert_eq!(shake(session, mechanism.as_str(), 1), 0);
        let Some(hash) = mechanism.scram_hash() else { return say(session, &format!("\0{user}\0{password}")) };
        let first = client::first(user, "abc");
        let answer = say(session, &first);
        assert_eq!((answer.error_code, answer.session_lifetime_ms), (0, 0));
        let answer = String::from_utf8(answer.auth_bytes.into_owned()).unwrap();
        say(session, &client::last(hash, password.as_bytes(), &first, &answer).unwrap().message)
    }

    const ALL: [SaslMechanism; 3] = [SaslMechanism::Plain, SaslMechanism::ScramSha256, SaslMechanism::ScramSha512];

    #[test]
    fn correct_password_authenticates_as_that_user() {
        let broker = broker(&Clock::system());
        for mechanism in ALL {
            let session = session(&broker);
            assert!(!session.is_served());
            let answer = log_in(&session, mechanism, "alice", "open sesame");
            assert_eq!((answer.error_code, answer.session_lifetime_ms), (0, 3_600_000), "{mechanism}");
            assert!(session.is_served() && !session.is_last());
            assert_eq!(session.auth_state().principal(), Principal::user("alice"));
        }
    }

    #[test]
    fn wrong_password_and_unknown_user_fail_identically() {
        let broker = broker(&Clock::system());
        for mechanism in ALL {
            let refusals = [("alice", "hunter2"), ("nobody", "open sesame"), ("alice", "")].map(|(user, password)| {
                let session = session(&broker);
                let answer = log_in(&session, mechanism, user, password);
                assert!(session.is_last() && !session.is_served(), "{mechanism}: {user} {password}");
                answer
            });
            assert_eq!(refusals[0].error_code, error_code::SASL_AUTHENTICATION_FAILED);
            assert!(refusals.iter().all(|rejection| *rejection == refusals[0]), "{refusals:?}");
        }
    }

    #[test]
    fn out_of_order_steps_and_disabled_mechanisms_fail() {
        let broker = broker(&Clock::system());
        let early = session(&broker);
        assert_eq!(say(&early, "\0alice\0open sesame").error_code, error_code::ILLEGAL_SASL_STATE);
        assert!(early.is_last() && !early.is_served());

        let scram_only = RequestContext::with_sasl(&broker, Sasl::scram());
        assert_eq!(shake(&scram_only, "PLAIN", 1), error_code::UNSUPPORTED_SASL_MECHANISM);
        assert!(scram_only.is_last());

        // On a listener without SASL, a login attempt has no effect.
        let open = RequestContext::for_test(&broker);
        assert_eq!(shake(&open, "PLAIN", 1), error_code::ILLEGAL_SASL_STATE);
        assert_eq!(say(&open, "\0alice\0open sesame").error_code, error_code::ILLEGAL_SASL_STATE);
        assert!(open.is_served() && !open.is_last());
    }

    #[test]
    fn session_expires_and_only_same_user_reauthenticates() {
        let clock = Clock::manual(Timestamp(0));
        let broker = broker(&clock);
        let session = session(&broker);
        log_in(&session, SaslMechanism::ScramSha256, "alice", "open sesame");
        clock.advance(HOUR / 2);
        assert!(session.is_served());
        assert_eq!(shake(&session, "SCRAM-SHA-256", 1), 0);
        assert!(!session.is_served(), "while it logs in again");
        assert_eq!(log_in(&session, SaslMechanism::ScramSha256, "alice", "open sesame").error_code, 0);
        clock.advance(HOUR - Duration::from_millis(1));
        assert!(session.is_served());
        clock.advance(Duration::from_millis(1));
        assert!(!session.is_served(), "an hour after the second login");
        assert_eq!(log_in(&session, SaslMechanism::ScramSha256, "alice", "open sesame").error_code, 0);
        assert!(session.is_served());

        let other = log_in(&session, SaslMechanism::ScramSha256, "bob", "hunter2");
        assert_eq!(other.error_code, error_code::SASL_AUTHENTICATION_FAILED);
        assert!(session.is_last() && !session.is_served());
    }

    #[test]
    fn handshake_version_0_uses_raw_tokens() {
        let broker = broker(&Clock::system());
        let say = |session: &RequestContext, token: &str| run(answer_token(session, token.as_bytes()));
        let session = session(&broker);
        assert_eq!(shake(&session, "SCRAM-SHA-512", 0), 0);
        let first = client::first("alice", "abc");
        let answer = say(&session, &first).unwrap().to_vec();
        let (length, answer) = answer.split_at(4);
        assert_eq!(length, (answer.len() as u32).to_be_bytes());
        let last = client::last(ScramHash::Sha512, b"open sesame", &first, str::from_utf8(answer).unwrap()).unwrap();
        assert_eq!(say(&session, &last.message).unwrap().to_vec()[4..], *last.expected.as_bytes());
        assert!(session.is_served());
        assert_eq!(shake(&session, "PLAIN", 0), 0);
        assert!(say(&session, "\0alice\0wrong").is_none());
    }
}

//! Who a client is.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// How the client means to prove who it is.
    struct SaslHandshakeRequest: 17, 0..=1 {
        mechanism: Cow<'a, str>,
    }

    /// Whether it may, or else how.
    struct SaslHandshakeResponse: 17, 0..=1 {
        error_code: i16,
        mechanisms: Vec<Cow<'a, str>>,
    }

    /// A step of the proof.
    struct SaslAuthenticateRequest: 36, 0..=2, flexible 2 {
        auth_bytes: Cow<'a, [u8]>,
    }

    /// The answer to it.
    struct SaslAuthenticateResponse: 36, 0..=2, flexible 2 {
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        auth_bytes: Cow<'a, [u8]>,
        session_lifetime_ms: i64 [1..],
    }
}

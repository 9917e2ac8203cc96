//! SCRAM (RFC 5802, RFC 7677): a client proves that it knows a password that the server does not store.
//!
//! The exchange has four messages. The client sends its name and a nonce. The server replies with the extended nonce,
//! the salt and the iteration count. The client sends its proof, and the server sends its own signature.
//!
//! The server stores a [`Credential`]. A stolen credential allows impersonating the server and guessing passwords
//! offline, but is not enough to log in.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use pbkdf2::pbkdf2_hmac_array;
use sha2::{Digest, Sha256, Sha512};
use subtle::ConstantTimeEq;

/// The minimum PBKDF2 iteration count of a SCRAM credential, as in RFC 7677 and Kafka.
pub(crate) const ITERATIONS_MIN: u32 = 4096;

/// The hash function of a SCRAM mechanism.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum ScramHash {
    Sha256,
    Sha512,
}

impl ScramHash {
    pub(crate) const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// Returns Kafka's numeric code for the SCRAM mechanism with this hash function. The code is used in the Kafka
    /// protocol and in stored credentials (format rule F-26).
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::Sha256 => 1,
            Self::Sha512 => 2,
        }
    }

    /// Returns the hash for Kafka's mechanism code, or `None` if the code is unknown.
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|hash| hash.number() == number)
    }

    /// Returns the digest length in bytes, which is also the length of SCRAM's `StoredKey` and `ServerKey`.
    pub(crate) fn len(self) -> usize {
        match self {
            Self::Sha256 => 32,
            Self::Sha512 => 64,
        }
    }

    fn digest(self, bytes: &[u8]) -> Vec<u8> {
        match self {
            Self::Sha256 => Sha256::digest(bytes).to_vec(),
            Self::Sha512 => Sha512::digest(bytes).to_vec(),
        }
    }

    /// Returns the HMAC of the concatenated `parts`.
    pub(crate) fn mac(self, key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
        fn mac<M: Mac + KeyInit>(key: &[u8], parts: &[&[u8]]) -> Vec<u8> {
            let mut mac = <M as KeyInit>::new_from_slice(key).expect("HMAC takes keys of any length");
            parts.iter().for_each(|part| mac.update(part));
            mac.finalize().into_bytes().to_vec()
        }
        match self {
            Self::Sha256 => mac::<Hmac<Sha256>>(key, parts),
            Self::Sha512 => mac::<Hmac<Sha512>>(key, parts),
        }
    }

    /// Derives the salted password with PBKDF2. This step is slow on purpose, to make guessing expensive.
    pub(crate) fn salted(self, password: &[u8], salt: &[u8], iterations: u32) -> Vec<u8> {
        match self {
            Self::Sha256 => pbkdf2_hmac_array::<Sha256, 32>(password, salt, iterations).to_vec(),
            Self::Sha512 => pbkdf2_hmac_array::<Sha512, 64>(password, salt, iterations).to_vec(),
        }
    }
}

/// The data that the server stores instead of a user's password for one SCRAM mechanism: the salt, the iteration count
/// and two derived keys.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Credential {
    pub(crate) hash: ScramHash,
    pub(crate) iterations: u32,
    pub(crate) salt: Vec<u8>,
    /// RFC 5802's `StoredKey`: the hash of the client key, used to verify the client's proof.
    pub(crate) stored_key: Vec<u8>,
    /// RFC 5802's `ServerKey`, used to sign the server's final message.
    pub(crate) server_key: Vec<u8>,
}

impl Credential {
    /// Derives a credential from a password. This runs PBKDF2, so it is slow.
    pub(crate) fn new(hash: ScramHash, password: &[u8], salt: Vec<u8>, iterations: u32) -> Self {
        let salted = hash.salted(password, &salt, iterations);
        Self::of_salted(hash, &salted, salt, iterations)
    }

    /// Creates a credential from a password that the client has already [salted](ScramHash::salted).
    pub(crate) fn of_salted(hash: ScramHash, salted: &[u8], salt: Vec<u8>, iterations: u32) -> Self {
        let stored_key = hash.digest(&hash.mac(salted, &[b"Client Key"]));
        let server_key = hash.mac(salted, &[b"Server Key"]);
        Self { hash, iterations, salt, stored_key, server_key }
    }

    /// Returns whether `password` matches this credential. It runs PBKDF2, and takes the same time for either result.
    pub(crate) fn matches_password(&self, password: &[u8]) -> bool {
        let offered = Self::new(self.hash, password, self.salt.clone(), self.iterations);
        offered.stored_key.ct_eq(&self.stored_key).into()
    }
}

/// Formats the credential without its secret keys.
impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { hash, iterations, .. } = self;
        f.debug_struct("Credential").field("hash", hash).field("iterations", iterations).finish_non_exhaustive()
    }
}

/// The parsed `client-first-message` of SCRAM.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClientFirst<'a> {
    pub(crate) user: String,
    nonce: &'a str,
    /// The prefix of the message that holds the channel binding flag and authorization ID (RFC 5802's `gs2-header`).
    /// The client must repeat it in its final message.
    header: &'a str,
    rest: &'a str,
}

impl<'a> ClientFirst<'a> {
    /// Parses a SCRAM `client-first-message`. Returns `None` if it is malformed, requires channel binding, or has an
    /// authorization ID that differs from the user name.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn read(message: &'a [u8]) -> Option<Self> {
        let message = str::from_utf8(message).ok()?;
        let (binding, behind) = message.split_once(',')?;
        let (acts_for, rest) = behind.split_once(',')?;
        let mut fields = rest.split(',');
        let user = read_name(fields.next()?.strip_prefix("n=")?)?;
        let nonce = fields.next()?.strip_prefix("r=")?;
        let is_itself = match acts_for.strip_prefix("a=") {
            Some(other) => read_name(other)? == user,
            None => acts_for.is_empty(),
        };
        let is_good = matches!(binding, "n" | "y") && is_itself && !nonce.is_empty();
        let header = message.strip_suffix(rest).expect("`rest` is a suffix of the message");
        is_good.then_some(Self { user, nonce, header, rest })
    }
}

/// Decodes a SCRAM user name, in which `=2C` stands for a comma and `=3D` for an equals sign.
fn read_name(written: &str) -> Option<String> {
    let mut parts = written.split('=');
    let mut name = String::from(parts.next()?);
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        name.push(match code {
            "2C" => ',',
            "3D" => '=',
            _ => return None,
        });
        name.push_str(rest);
    }
    Some(name)
}

/// The server's state of a SCRAM exchange, between its first message and the client's proof.
#[derive(Debug)]
#[cfg_attr(not(feature = "listener"), allow(dead_code))]
pub(crate) struct Exchange {
    credential: Credential,
    /// The client's nonce followed by the server's.
    nonce: String,
    /// The base64 of the `gs2-header` (RFC 5802) that began the client's first message. The client's final message must
    /// repeat it.
    header: String,
    /// The client's and the server's first SCRAM messages, joined by a comma. They are input to the client's proof and
    /// the server's signature.
    transcript: String,
}

impl Exchange {
    /// Starts the server side of a SCRAM exchange, and returns its state and the server's first message. `nonce` is the
    /// server's nonce, which must be newly generated and alphanumeric.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn begin(first: &ClientFirst<'_>, credential: Credential, nonce: &str) -> (Self, String) {
        let nonce = format!("{}{nonce}", first.nonce);
        let answer = format!("r={nonce},s={},i={}", STANDARD.encode(&credential.salt), credential.iterations);
        let said = format!("{},{answer}", first.rest);
        (Self { credential, nonce, header: STANDARD.encode(first.header), transcript: said }, answer)
    }

    /// Returns the credential against which the client's proof is verified.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn credential(&self) -> &Credential {
        &self.credential
    }

    /// Verifies the client's proof and returns the server's final message, or `None` if the proof is invalid.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn finish(self, message: &[u8]) -> Option<String> {
        let message = str::from_utf8(message).ok()?;
        let (rest, proof) = message.rsplit_once(",p=")?;
        let mut fields = rest.split(',');
        // Compare the whole nonce. Accepting a partial match could allow a captured proof to be replayed.
        if fields.next()?.strip_prefix("c=")? != self.header || fields.next()?.strip_prefix("r=")? != self.nonce {
            return None;
        }
        let Credential { hash, stored_key, server_key, .. } = &self.credential;
        let said = [self.transcript.as_bytes(), b",", rest.as_bytes()];
        let proof = STANDARD.decode(proof).ok().filter(|proof| proof.len() == hash.len())?;
        let signature = hash.mac(stored_key, &said);
        let client_key: Vec<u8> = proof.iter().zip(signature).map(|(proof, signature)| proof ^ signature).collect();
        let is_proven: bool = hash.digest(&client_key).ct_eq(stored_key).into();
        is_proven.then(|| format!("v={}", STANDARD.encode(hash.mac(server_key, &said))))
    }
}

/// The client side of SCRAM: it computes the client's proof and the signature to expect from the server.
pub(crate) mod client {
    use super::*;

    /// The highest PBKDF2 iteration count that the client accepts from a server. Computing that many takes a few
    /// seconds. Kafka's limit is 16,384.
    const ITERATIONS_MAX: u32 = 1 << 20;

    /// The client's final message, and the reply that a server with the user's credential must send.
    #[derive(Debug)]
    pub(crate) struct Proof {
        pub(crate) message: String,
        pub(crate) expected: String,
    }

    /// Builds the client's first message.
    pub(crate) fn first(user: &str, nonce: &str) -> String {
        format!("n,,n={},r={nonce}", user.replace('=', "=3D").replace(',', "=2C"))
    }

    /// Builds the client's final SCRAM message from its own first message `first` and the server's reply `answer`.
    /// Returns `None` if the reply is malformed, does not extend the client's nonce, or has an iteration count out of
    /// range. A low count would let an eavesdropper guess the password.
    pub(crate) fn last(hash: ScramHash, password: &[u8], first: &str, answer: &str) -> Option<Proof> {
        let said = first.strip_prefix("n,,")?;
        let (_, own_nonce) = said.split_once(",r=")?;
        let field = |name: &str| answer.split(',').find_map(|field| field.strip_prefix(name));
        let (nonce, salt) = (field("r=")?, STANDARD.decode(field("s=")?).ok()?);
        let iterations: u32 = field("i=")?.parse().ok()?;
        let is_fair = (ITERATIONS_MIN..=ITERATIONS_MAX).contains(&iterations);
        if !(is_fair && nonce.len() > own_nonce.len() && nonce.starts_with(own_nonce)) {
            return None;
        }
        let salted = hash.salted(password, &salt, iterations);
        let key = hash.mac(&salted, &[b"Client Key"]);
        let rest = format!("c=biws,r={nonce}");
        let said = format!("{said},{answer},{rest}");
        let signature = hash.mac(&hash.digest(&key), &[said.as_bytes()]);
        let proof: Vec<u8> = key.iter().zip(signature).map(|(key, signature)| key ^ signature).collect();
        let theirs = hash.mac(&hash.mac(&salted, &[b"Server Key"]), &[said.as_bytes()]);
        let message = format!("{rest},p={}", STANDARD.encode(proof));
        Some(Proof { message, expected: format!("v={}", STANDARD.encode(theirs)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FIRST: &str = "n,,n=user,r=rOprNGfwEbeRWgbNEkqO";
    const LAST: &str = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,\
                        p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";

    /// Returns the exchange from RFC 7677's example, after the first two messages.
    fn example() -> (Exchange, String) {
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let credential = Credential::new(ScramHash::Sha256, b"pencil", salt, 4096);
        let first = ClientFirst::read(FIRST.as_bytes()).unwrap();
        assert_eq!(first.user, "user");
        Exchange::begin(&first, credential, "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0")
    }

    #[test]
    fn exchange_matches_rfc_7677_example() {
        let (exchange, answer) = example();
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        assert_eq!(answer, format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"));
        let proof = client::last(ScramHash::Sha256, b"pencil", FIRST, &answer).unwrap();
        assert_eq!(proof.message, LAST);
        let proof = exchange.finish(LAST.as_bytes());
        assert_eq!(proof.as_deref(), Some("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="));
    }

    /// Covers CVE-2024-56128, in which Kafka accepted a proof with a different nonce.
    #[test]
    fn proof_with_wrong_nonce_header_or_password_is_rejected() {
        let mut strange = vec![
            LAST.replace("FIlj)hNlF$k0", "FIlj)hNlF$k1"),
            LAST.replace("%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0", ""),
            LAST.replace("k0,", "k0x,"),
            LAST.replace("c=biws", "c=eSws"),
            LAST.replace("p=dHzb", "p=dHzc"),
            LAST.replace("=dHzb", "="),
            LAST.replace(",p=", ",q="),
            String::new(),
        ];
        // A proof that is valid except that it signs a different nonce.
        let (_, answer) = example();
        let other = answer.replace("FIlj)hNlF$k0", "AnotherNonce");
        strange.push(client::last(ScramHash::Sha256, b"pencil", FIRST, &other).unwrap().message);
        strange.push(client::last(ScramHash::Sha256, b"pencils", FIRST, &answer).unwrap().message);
        for message in strange {
            assert_eq!(example().0.finish(message.as_bytes()), None, "{message}");
        }
    }

    #[test]
    fn first_message_unescapes_names_and_rejects_impersonation() {
        let read = |message: &str| ClientFirst::read(message.as_bytes()).map(|first| first.user);
        assert_eq!(read("n,,n=a=2Cb=3Dc,r=x").as_deref(), Some("a,b=c"));
        assert_eq!(read("y,a=a,n=a,r=x,ext=1").as_deref(), Some("a"));
        for strange in
            ["n,a=b,n=a,r=x", "p=tls-unique,,n=a,r=x", "n,,m=1,n=a,r=x", "n,,n=a=2Xb,r=x", "n,,n=a,r=", "n,,n=a"]
        {
            assert_eq!(read(strange), None, "{strange}");
        }
    }

    #[test]
    fn credential_matches_password_and_debug_hides_keys() {
        for hash in ScramHash::ALL {
            let credential = Credential::new(hash, b"pencil", b"salt".to_vec(), 2);
            assert!(
                credential.matches_password(b"pencil")
                    && !credential.matches_password(b"Pencil")
                    && !credential.matches_password(b"")
            );
            assert_eq!((credential.stored_key.len(), credential.server_key.len()), (hash.len(), hash.len()));
            assert!(!format!("{credential:?}").contains("key"));
        }
    }

    proptest! {
        #[test]
        fn arbitrary_messages_are_rejected_without_panic(first in "[ny]?,?(a=)?,?(n=)?[a-z=,2C]{0,8},?(r=)?.{0,8}", last in ".{0,30}") {
            let _ = ClientFirst::read(first.as_bytes());
            let credential = Credential::new(ScramHash::Sha256, b"pencil", b"salt".to_vec(), 1);
            let (exchange, _) = Exchange::begin(&ClientFirst::read(FIRST.as_bytes()).unwrap(), credential, "x");
            prop_assert_eq!(exchange.finish(last.as_bytes()), None);
        }
    }
}

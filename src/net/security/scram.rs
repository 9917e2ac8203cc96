//! SCRAM (RFC 5802, RFC 7677), the server's side: a client proves that it knows a password which the server does not.
//!
//! Four messages: who I am and a nonce; my nonce behind yours, the salt and the iterations; the proof; mine. What is
//! kept of a password is a [`Credential`]. Whoever steals one can pretend to be this server, and can try passwords at
//! the price of its iterations, but cannot log in with it.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit, Mac};
use pbkdf2::pbkdf2_hmac_array;
use sha2::{Digest, Sha256, Sha512};
use subtle::ConstantTimeEq;

/// The fewest iterations that are taken: RFC 7677's, and Kafka's.
pub(crate) const ITERATIONS_MIN: u32 = 4096;

/// The hash under a SCRAM mechanism.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum ScramHash {
    Sha256,
    Sha512,
}

impl ScramHash {
    pub(crate) const ALL: [Self; 2] = [Self::Sha256, Self::Sha512];

    /// Kafka's number of the mechanism, in its protocol and on the disk (F-26).
    pub(crate) fn number(self) -> u8 {
        match self {
            Self::Sha256 => 1,
            Self::Sha512 => 2,
        }
    }

    /// The one with this number.
    pub(crate) fn from_number(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|hash| hash.number() == number)
    }

    /// Bytes of a hash, and so of each key.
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

    /// The HMAC of all parts, one behind the other.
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

    /// What a password becomes with salt: the slow part, made so for whoever has to guess.
    pub(crate) fn salted(self, password: &[u8], salt: &[u8], iterations: u32) -> Vec<u8> {
        match self {
            Self::Sha256 => pbkdf2_hmac_array::<Sha256, 32>(password, salt, iterations).to_vec(),
            Self::Sha512 => pbkdf2_hmac_array::<Sha512, 64>(password, salt, iterations).to_vec(),
        }
    }
}

/// What is kept of a password for one mechanism.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Credential {
    pub(crate) hash: ScramHash,
    pub(crate) iterations: u32,
    pub(crate) salt: Vec<u8>,
    /// The hash of what the client proves with.
    pub(crate) stored_key: Vec<u8>,
    /// What this server proves with.
    pub(crate) server_key: Vec<u8>,
}

impl Credential {
    /// Takes as long as the iterations take.
    pub(crate) fn new(hash: ScramHash, password: &[u8], salt: Vec<u8>, iterations: u32) -> Self {
        let salted = hash.salted(password, &salt, iterations);
        Self::of_salted(hash, &salted, salt, iterations)
    }

    /// For a password that was [salted](ScramHash::salted) elsewhere.
    pub(crate) fn of_salted(hash: ScramHash, salted: &[u8], salt: Vec<u8>, iterations: u32) -> Self {
        let stored_key = hash.digest(&hash.mac(salted, &[b"Client Key"]));
        let server_key = hash.mac(salted, &[b"Server Key"]);
        Self { hash, iterations, salt, stored_key, server_key }
    }

    /// Whether it is of this password. Takes as long as the iterations take, whatever the answer.
    pub(crate) fn is_of(&self, password: &[u8]) -> bool {
        let offered = Self::new(self.hash, password, self.salt.clone(), self.iterations);
        offered.stored_key.ct_eq(&self.stored_key).into()
    }
}

/// Without the keys.
impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { hash, iterations, .. } = self;
        f.debug_struct("Credential").field("hash", hash).field("iterations", iterations).finish_non_exhaustive()
    }
}

/// A client's first message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ClientFirst<'a> {
    pub(crate) user: String,
    nonce: &'a str,
    /// What stands before the rest, and comes back with the proof.
    header: &'a str,
    rest: &'a str,
}

impl<'a> ClientFirst<'a> {
    /// `None` if it is not one, or asks for what is not offered: binding to the channel, or acting for another.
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
        let header = message.strip_suffix(rest).expect("it ends with it");
        is_good.then_some(Self { user, nonce, header, rest })
    }
}

/// A name as SCRAM writes it, where a comma ends fields.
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

/// A proof that is under way: the server has said its nonce.
#[derive(Debug)]
pub(crate) struct Exchange {
    credential: Credential,
    /// Both, the client's first.
    nonce: String,
    /// The client's header in base64, as it has to come back.
    header: String,
    /// Both first messages, for the signatures.
    said: String,
}

impl Exchange {
    /// Answers a client's first message. The nonce must be new, of letters and digits.
    pub(crate) fn begin(first: &ClientFirst<'_>, credential: Credential, nonce: &str) -> (Self, String) {
        let nonce = format!("{}{nonce}", first.nonce);
        let answer = format!("r={nonce},s={},i={}", STANDARD.encode(&credential.salt), credential.iterations);
        let said = format!("{},{answer}", first.rest);
        (Self { credential, nonce, header: STANDARD.encode(first.header), said }, answer)
    }

    /// Looks at the client's proof, and gives the server's own; `None` if it proves nothing.
    pub(crate) fn finish(self, message: &[u8]) -> Option<String> {
        let message = str::from_utf8(message).ok()?;
        let (rest, proof) = message.rsplit_once(",p=")?;
        let mut fields = rest.split(',');
        // The whole nonce: with one that only begins like it, a proof that was overheard might be used again.
        if fields.next()?.strip_prefix("c=")? != self.header || fields.next()?.strip_prefix("r=")? != self.nonce {
            return None;
        }
        let Credential { hash, stored_key, server_key, .. } = &self.credential;
        let said = [self.said.as_bytes(), b",", rest.as_bytes()];
        let proof = STANDARD.decode(proof).ok().filter(|proof| proof.len() == hash.len())?;
        let signature = hash.mac(stored_key, &said);
        let client_key: Vec<u8> = proof.iter().zip(signature).map(|(proof, signature)| proof ^ signature).collect();
        let is_proven: bool = hash.digest(&client_key).ct_eq(stored_key).into();
        is_proven.then(|| format!("v={}", STANDARD.encode(hash.mac(server_key, &said))))
    }
}

/// The other side: how a client proves its password, and has the server prove that it knows it too.
#[cfg(any(test, feature = "cli"))]
pub(crate) mod client {
    use super::*;

    /// The most iterations that a server may ask for: some seconds' work. Kafka's limit is 16,384.
    const ITERATIONS_MAX: u32 = 1 << 20;

    /// A client's proof, and the only answer to it that a server can give who knows the user.
    #[derive(Debug)]
    pub(crate) struct Proof {
        pub(crate) message: String,
        pub(crate) expected: String,
    }

    /// A client's first message.
    pub(crate) fn first(user: &str, nonce: &str) -> String {
        format!("n,,n={},r={nonce}", user.replace('=', "=3D").replace(',', "=2C"))
    }

    /// The proof, to the server's answer; `None` if that is none to `first`, or has the password iterated so little that
    /// whoever listens could guess it.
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

    /// RFC 7677's example, after the first two messages.
    fn example() -> (Exchange, String) {
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let credential = Credential::new(ScramHash::Sha256, b"pencil", salt, 4096);
        let first = ClientFirst::read(FIRST.as_bytes()).unwrap();
        assert_eq!(first.user, "user");
        Exchange::begin(&first, credential, "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0")
    }

    #[test]
    fn the_example_of_rfc_7677_comes_out_to_the_letter() {
        let (exchange, answer) = example();
        let nonce = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
        assert_eq!(answer, format!("r={nonce},s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096"));
        let proof = client::last(ScramHash::Sha256, b"pencil", FIRST, &answer).unwrap();
        assert_eq!(proof.message, LAST);
        let proof = exchange.finish(LAST.as_bytes());
        assert_eq!(proof.as_deref(), Some("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="));
    }

    /// CVE-2024-56128: Kafka took a proof whose nonce was another.
    #[test]
    fn a_proof_with_another_nonce_header_or_password_is_none() {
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
        // A proof that is right but for the nonce that was signed with it.
        let (_, answer) = example();
        let other = answer.replace("FIlj)hNlF$k0", "AnotherNonce");
        strange.push(client::last(ScramHash::Sha256, b"pencil", FIRST, &other).unwrap().message);
        strange.push(client::last(ScramHash::Sha256, b"pencils", FIRST, &answer).unwrap().message);
        for message in strange {
            assert_eq!(example().0.finish(message.as_bytes()), None, "{message}");
        }
    }

    #[test]
    fn names_may_have_commas_and_nobody_acts_for_another() {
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
    fn a_credential_knows_its_password_and_does_not_show_its_keys() {
        for hash in ScramHash::ALL {
            let credential = Credential::new(hash, b"pencil", b"salt".to_vec(), 2);
            assert!(credential.is_of(b"pencil") && !credential.is_of(b"Pencil") && !credential.is_of(b""));
            assert_eq!((credential.stored_key.len(), credential.server_key.len()), (hash.len(), hash.len()));
            assert!(!format!("{credential:?}").contains("key"));
        }
    }

    proptest! {
        #[test]
        fn strange_messages_do_no_harm(first in "[ny]?,?(a=)?,?(n=)?[a-z=,2C]{0,8},?(r=)?.{0,8}", last in ".{0,30}") {
            let _ = ClientFirst::read(first.as_bytes());
            let credential = Credential::new(ScramHash::Sha256, b"pencil", b"salt".to_vec(), 1);
            let (exchange, _) = Exchange::begin(&ClientFirst::read(FIRST.as_bytes()).unwrap(), credential, "x");
            prop_assert_eq!(exchange.finish(last.as_bytes()), None);
        }
    }
}

//! SASL users and their SCRAM credentials, persisted in the internal topic `__users` (format rule F-26).

use std::sync::Arc;

use crate::broker::Broker;
use crate::broker::auth::resource::{Operation, Resource};
use crate::broker::partition::replication::Service;
use crate::broker::state_store::changelog::{Change, RecordDecodeError, after_version};
use crate::broker::state_store::table::{StateStore, Table};
use crate::common::byte_reader::ByteReader;
use crate::common::error::{Error, Result};
use crate::common::sorted::SortedMap;
use crate::net::security::random::random;
use crate::net::security::revocation::Revocation;
use crate::net::security::sasl::SaslMechanism;
use crate::net::security::scram::{Credential, ITERATIONS_MIN, ScramHash};
use crate::platform::sync::plain::Mutex;

const KEY_CREDENTIAL: u16 = 1; // F-26
const KEY_SECRET: u16 = 2; // F-26
const VALUE: u16 = 1; // F-26

const MALFORMED: RecordDecodeError = RecordDecodeError::Malformed("the record is not a valid SCRAM credential");

/// Maximum length of a user name in bytes. Kafka has no limit, but real names are far shorter.
const NAME_LEN_MAX: usize = 249;
/// Length in bytes of the salts that this crate generates for SCRAM credentials.
pub(crate) const SALT_LEN: usize = 16;

impl Broker {
    /// Returns a handle to manage the users that can log in to this broker's listeners: see [`Sasl`](crate::Sasl).
    /// Needs the feature `client`.
    pub fn users(&self) -> Users {
        Users { broker: self.clone(), remote: self.role().service() }
    }
}

/// Manages a broker's SASL users, which are stored in its data directory. Passwords are never stored, only SCRAM
/// credentials derived with 4,096 PBKDF2 iterations of SHA-256 and of SHA-512.
///
/// Removing a user or changing its password closes the user's connections, in a cluster as soon as the change reaches a node.
///
/// ```
/// use headwater::Broker;
/// # fn main() -> headwater::Result<()> {
/// let broker = Broker::in_memory()?;
/// broker.users().add("billing", "correct horse battery staple")?;
/// assert_eq!(broker.users().list()?[0].name, "billing");
///
/// assert!(broker.users().remove("billing")?);
/// assert!(!broker.users().remove("billing")?); // the user no longer exists
/// assert_eq!(broker.users().add("billing", "").unwrap_err().kind(), "invalid_config");
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Users {
    broker: Broker,
    remote: Service<dyn RemoteUsers>,
}

impl std::fmt::Debug for Users {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Users").field("broker", &self.broker).finish_non_exhaustive()
    }
}

/// A SASL user, as returned by [`Users::list`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct User {
    /// The user name that the client logs in with.
    pub name: String,
    /// The SCRAM mechanisms for which the user has credentials. A user created with Kafka's tools may have only one.
    pub mechanisms: Vec<SaslMechanism>,
}

/// The users of a broker on another host.
pub(crate) trait RemoteUsers: Send + Sync {
    fn list(&self) -> Result<Vec<User>>;
    fn add(&self, name: &str, password: &[u8]) -> Result<()>;
    fn remove(&self, name: &str) -> Result<bool>;
}

impl Users {
    /// Adds a user, or changes the password of an existing user. The change is on disk when the call returns.
    ///
    /// A user that has this password already keeps its connections, unless the broker is remote: that gets only a newly salted hash.
    ///
    /// # Errors
    /// - [`Error::InvalidConfig`] for an empty password, or a name that is empty, longer than 249 bytes or has a
    ///   control character.
    /// - [`Error::Denied`] unless the caller is the application or a super user, or an ACL allows it `Alter` on the cluster. An
    ///   ACL does not allow changing a super user.
    /// - [`Error::Closed`], [`Error::StorageFull`], [`Error::Io`]: nothing has changed.
    /// - [`Error::Fenced`]: the change is in effect, but a power failure may undo it.
    /// - [`Error::Timeout`] if the cluster has no quorum: the change may still take effect.
    pub fn add(&self, name: &str, password: impl AsRef<[u8]>) -> Result<()> {
        let password = password.as_ref();
        let refuse =
            |setting, value: String, limit: &str| Err(Error::InvalidConfig { setting, value, limit: limit.into() });
        if !is_name(name) {
            let name: String = name.chars().take(300).collect();
            return refuse("user", format!("{name:?}"), "must be 1 to 249 bytes without control characters");
        }
        if password.is_empty() {
            return refuse("password", "nothing".into(), "must not be empty");
        }
        self.broker.caller().check_alter_user(name)?;
        if let Some(remote) = self.remote.clone()? {
            return remote.add(name, password);
        }
        let store = credential_store(&self.broker)?;
        let credential = |hash| match store.table().credential(name, hash) {
            current if current.matches_password(password) => Ok(current),
            _ => Ok(Credential::new(hash, password, random::<SALT_LEN>()?.to_vec(), ITERATIONS_MIN)),
        };
        let credentials = ScramHash::ALL.map(credential).into_iter().collect::<Result<Vec<_>>>()?;
        alter(&self.broker, name, &[], credentials).map(drop)
    }

    /// Removes a user, and returns `false` if there is no such user. The change is on disk when the call returns.
    ///
    /// # Errors
    /// As [`add`](Self::add).
    pub fn remove(&self, name: &str) -> Result<bool> {
        self.broker.caller().check_alter_user(name)?;
        if let Some(remote) = self.remote.clone()? {
            return remote.remove(name);
        }
        alter(&self.broker, name, &ScramHash::ALL, Vec::new())
    }

    /// Returns all users, sorted by name.
    ///
    /// # Errors
    /// [`Error::Denied`] if the caller may not `Describe` the cluster, [`Error::Closed`], or any error from reading the
    /// stored users.
    pub fn list(&self) -> Result<Vec<User>> {
        self.broker.caller().check(Operation::Describe, &Resource::CLUSTER)?;
        if let Some(remote) = self.remote.clone()? {
            return remote.list();
        }
        let user = |(name, credentials): (String, Vec<Credential>)| User {
            name,
            mechanisms: credentials.iter().map(|credential| credential.hash.into()).collect(),
        };
        Ok(credential_store(&self.broker)?.table_to_list()?.list().into_iter().map(user).collect())
    }

    /// Async form of [`add`](Self::add).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn add_async(&self, name: &str, password: impl AsRef<[u8]>) -> Result<()> {
        let (name, password) = (name.to_owned(), password.as_ref().to_vec());
        self.broker.admin_threads().unblock_with(self, move |users| users.add(&name, password)).await
    }

    /// Async form of [`remove`](Self::remove).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn remove_async(&self, name: &str) -> Result<bool> {
        let name = name.to_owned();
        self.broker.admin_threads().unblock_with(self, move |users| users.remove(&name)).await
    }

    /// Async form of [`list`](Self::list).
    ///
    /// # Errors
    /// Returns the same errors as that method.
    pub async fn list_async(&self) -> Result<Vec<User>> {
        self.broker.admin_threads().unblock_with(self, Self::list).await
    }
}

/// Returns whether `name` is a valid user name. Control characters are excluded because names appear in logs and
/// terminals.
pub(crate) fn is_name(name: &str) -> bool {
    (1..=NAME_LEN_MAX).contains(&name.len()) && !name.contains(char::is_control)
}

/// The broker's store of SCRAM credentials, or `None` until its first use.
#[derive(Default)]
struct Opened(Mutex<Option<Arc<StateStore<Credentials>>>>);

/// Returns the broker's store of SCRAM credentials, opening it on first use. The internal topic `__users`, which
/// persists the store, is not created until the first write.
///
/// # Errors
/// As [`StateStore::open`]; [`Error::Closed`].
pub(crate) fn credential_store(broker: &Broker) -> Result<Arc<StateStore<Credentials>>> {
    broker.registry().context().check_open()?;
    let opened = broker.extension(Opened::default);
    let mut opened = opened.0.lock();
    if let Some(store) = &*opened {
        return Ok(Arc::clone(store));
    }
    let store = StateStore::open(Arc::clone(broker.registry()), Credentials::new(random()?))?;
    Ok(Arc::clone(opened.insert(Arc::new(store))))
}

/// Changes the SCRAM credentials of user `name`: deletes those for the hash functions in `gone`, stores those in `new`,
/// and waits until the change is on disk. Returns `false` and changes nothing if `gone` is not empty and the user has
/// no credential for any hash function in it.
///
/// # Errors
/// As [`StateStore::change`].
pub(crate) fn alter(broker: &Broker, name: &str, gone: &[ScramHash], new: Vec<Credential>) -> Result<bool> {
    let mut is_done = true;
    credential_store(broker)?.change(|credentials| {
        let there: Vec<_> = gone.iter().filter(|hash| credentials.has(name, **hash)).collect();
        is_done = gone.is_empty() || !there.is_empty();
        if !is_done {
            return Ok(Vec::new());
        }
        let gone = there.into_iter().map(|hash| Entry::Delete(name.into(), *hash));
        let new = new.iter().map(|credential| Entry::Put(name.into(), credential.clone()));
        Ok(credentials.unpersisted_secret().into_iter().chain(gone).chain(new).collect())
    })?;
    Ok(is_done)
}

/// The SCRAM credentials of all users.
#[derive(Debug)]
pub(crate) struct Credentials(Mutex<CredentialsInner>);

/// The SCRAM credentials of all users, and the secret key from which fake credentials for unknown users are derived. No
/// other lock is taken while the lock around this struct is held.
#[derive(Debug)]
struct CredentialsInner {
    by_name: SortedMap<(String, ScramHash), Credential>,
    /// The credentials with which clients have logged in. Each equals the one in `by_name`.
    in_use: SortedMap<(String, ScramHash), (Credential, Arc<Revocation>)>,
    /// The key from which fake credentials for unknown users are derived, so that a login attempt does not reveal
    /// whether a user exists.
    secret: Secret,
    is_secret_persisted: bool,
}

type Secret = [u8; 32];

/// One record of the internal topic `__users`: a stored SCRAM credential, a deleted one, or the secret key from which
/// fake credentials for unknown users are derived.
pub(crate) enum Entry {
    Put(String, Credential),
    Delete(String, ScramHash),
    Secret(Secret),
}

impl Credentials {
    /// Creates an empty credential table. `secret` is the key for deriving fake credentials for unknown users. If the
    /// topic `__users` already holds such a key, loading the topic replaces `secret` with it.
    fn new(secret: Secret) -> Self {
        let (by_name, in_use) = (SortedMap::new(), SortedMap::new());
        Self(Mutex::new(CredentialsInner { by_name, in_use, secret, is_secret_persisted: false }))
    }

    /// Returns a user's credential. For an unknown user, returns a fake credential that matches no password. The fake
    /// is the same on every call and takes as long to look up as a real one, so that a client cannot find out which
    /// users exist.
    pub(crate) fn credential(&self, name: &str, hash: ScramHash) -> Credential {
        let kept = self.0.lock();
        let made_up = |what: &[u8]| hash.mac(&kept.secret, &[what, name.as_bytes()]);
        let salt = made_up(b"salt").into_iter().take(SALT_LEN).collect();
        let (stored_key, server_key) = (made_up(b"stored"), made_up(b"server"));
        let nobody = Credential { hash, iterations: ITERATIONS_MIN, salt, stored_key, server_key };
        kept.by_name.get(&(name.into(), hash)).cloned().unwrap_or(nobody)
    }

    /// Returns the user's SCRAM credential for either hash function, to check the password of a PLAIN login. For an
    /// unknown user, returns a fake credential that matches no password.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn any_credential(&self, name: &str) -> Credential {
        let hash = ScramHash::ALL.into_iter().find(|hash| self.has(name, *hash));
        self.credential(name, hash.unwrap_or(ScramHash::Sha256))
    }

    #[cfg(feature = "listener")]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().by_name.is_empty()
    }

    /// Returns the signal that ends a login with `credential`, or `None` if the user has lost it while the client was logging in.
    #[cfg_attr(not(feature = "listener"), allow(dead_code))]
    pub(crate) fn revocation(&self, name: &str, credential: &Credential) -> Option<Arc<Revocation>> {
        let (mut kept, key) = (self.0.lock(), (name.to_owned(), credential.hash));
        if kept.by_name.get(&key) != Some(credential) {
            return None;
        }
        let (_, revocation) =
            kept.in_use.entry(key).or_insert_with(|| (credential.clone(), Arc::new(Revocation::new())));
        Some(Arc::clone(revocation))
    }

    /// Returns all users with their credentials, sorted by name.
    pub(crate) fn list(&self) -> Vec<(String, Vec<Credential>)> {
        let mut users: Vec<(String, Vec<Credential>)> = Vec::new();
        for ((name, _), credential) in &self.0.lock().by_name {
            match users.last_mut() {
                Some((last, credentials)) if last == name => credentials.push(credential.clone()),
                _ => users.push((name.clone(), vec![credential.clone()])),
            }
        }
        users
    }

    fn has(&self, name: &str, hash: ScramHash) -> bool {
        self.0.lock().by_name.contains_key(&(name.into(), hash))
    }

    /// Returns the entry that persists the secret key for unknown users' fake credentials, or `None` if the key is
    /// already persisted. The entry is written when the first user is added, so that fake credentials stay the same
    /// after a restart.
    fn unpersisted_secret(&self) -> Option<Entry> {
        let kept = self.0.lock();
        (!kept.is_secret_persisted).then_some(Entry::Secret(kept.secret))
    }
}

impl Table for Credentials {
    type Entry = Entry;
    const TOPIC: &str = "__users";

    fn encode(entry: &Entry) -> Change {
        match entry {
            Entry::Put(name, Credential { hash, iterations, salt, stored_key, server_key }) => {
                let value = [&VALUE.to_le_bytes()[..], &iterations.to_le_bytes(), stored_key, server_key, salt];
                Change { key: encode_key(name, *hash), value: Some(value.concat()) }
            }
            Entry::Delete(name, hash) => Change { key: encode_key(name, *hash), value: None },
            Entry::Secret(secret) => Change { key: KEY_SECRET.to_le_bytes().into(), value: Some(secret.to_vec()) },
        }
    }

    fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Entry, RecordDecodeError> {
        let mut key = ByteReader::new(key);
        match (key.u16().ok_or(MALFORMED)?, value) {
            (KEY_SECRET, Some(secret)) => Ok(Entry::Secret(secret.try_into().map_err(|_| MALFORMED)?)),
            (KEY_CREDENTIAL, value) => {
                let hash = key.u8().and_then(ScramHash::from_number).ok_or(MALFORMED)?;
                let name = key.rest_text().ok_or(MALFORMED)?.to_owned();
                let Some(value) = value else { return Ok(Entry::Delete(name, hash)) };
                Ok(Entry::Put(name, decode_credential(hash, value)?))
            }
            (KEY_SECRET, None) => Err(MALFORMED),
            (found, _) => Err(RecordDecodeError::Version { found, supported: KEY_SECRET }),
        }
    }

    fn apply(&self, entries: Vec<Entry>) {
        let mut kept = self.0.lock();
        for entry in entries {
            match entry {
                Entry::Put(name, credential) => drop(kept.by_name.insert((name, credential.hash), credential)),
                Entry::Delete(name, hash) => drop(kept.by_name.remove(&(name, hash))),
                Entry::Secret(secret) => (kept.secret, kept.is_secret_persisted) = (secret, true),
            }
        }
        // Only the result counts, because a replay of the changelog passes through old credentials.
        let CredentialsInner { by_name, in_use, .. } = &mut *kept;
        let ended = Vec::from_iter(in_use.extract_if(.., |key, (credential, _)| by_name.get(key) != Some(credential)));
        drop(kept);
        ended.into_iter().for_each(|(_, (_, revocation))| revocation.revoke());
    }

    fn entries(&self) -> Vec<Entry> {
        let kept = self.0.lock();
        let credentials = kept.by_name.iter().map(|((name, _), credential)| (name.clone(), credential.clone()));
        let credentials = credentials.map(|(name, credential)| Entry::Put(name, credential));
        credentials.chain([Entry::Secret(kept.secret)]).collect()
    }

    fn len(&self) -> usize {
        self.0.lock().by_name.len() + 1
    }
}

fn encode_key(name: &str, hash: ScramHash) -> Vec<u8> {
    [&KEY_CREDENTIAL.to_le_bytes()[..], &[hash.number()], name.as_bytes()].concat()
}

fn decode_credential(hash: ScramHash, value: &[u8]) -> Result<Credential, RecordDecodeError> {
    let mut reader = after_version(value, VALUE, MALFORMED)?;
    let iterations = reader.u32().ok_or(MALFORMED)?;
    let (stored_key, server_key) = reader.bytes(hash.len()).zip(reader.bytes(hash.len())).ok_or(MALFORMED)?;
    Ok(Credential {
        hash,
        iterations,
        salt: reader.rest().into(),
        stored_key: stored_key.into(),
        server_key: server_key.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::auth::principal::Principal;
    use crate::platform::fs::Simulated;

    fn open(fs: &Simulated) -> Broker {
        Broker::builder().fs(fs.clone()).data_dir("/data").min_free_bytes(0).open().unwrap()
    }

    /// F-26.
    #[test]
    fn credential_encoding_matches_documented_format() {
        let credential = Credential::new(ScramHash::Sha256, b"pencil", b"salt".to_vec(), 4096);
        let Change { key, value } = Credentials::encode(&Entry::Put("user".into(), credential.clone()));
        assert_eq!(key, b"\x01\0\x01user");
        let value = value.unwrap();
        assert_eq!((&value[..6], value.len(), &value[70..]), (&b"\x01\0\0\x10\0\0"[..], 74, &b"salt"[..]));
        assert!(matches!(Credentials::decode(&key, Some(&value)), Ok(Entry::Put(_, same)) if same == credential));
        assert!(matches!(Credentials::decode(b"\x09\0", None), Err(RecordDecodeError::Version { found: 9, .. })));
        for strange in [&b""[..], b"\x01\0", b"\x01\0\x03user", b"\x01\0\x01\xff"] {
            assert!(
                matches!(Credentials::decode(strange, Some(&value)), Err(RecordDecodeError::Malformed(_))),
                "{strange:?}"
            );
        }
        assert!(matches!(Credentials::decode(&key, Some(&value[..69])), Err(RecordDecodeError::Malformed(_))));
    }

    #[test]
    fn user_survives_power_failure_and_password_is_not_stored() {
        let machine = Simulated::new(1).without_write_back();
        let broker = open(&machine);
        broker.users().add("alice", "open sesame").unwrap();
        broker.users().add("bob", "hunter2").unwrap();
        broker.users().add("alice", "better").unwrap();
        assert!(broker.users().remove("bob").unwrap());
        for path in machine.files() {
            let bytes = machine.read_file(&path).unwrap();
            for password in ["open sesame", "hunter2", "better"] {
                assert!(!bytes.windows(password.len()).any(|part| part == password.as_bytes()), "in {path:?}");
            }
        }

        let broker = open(&machine.crash(0));
        let mechanisms = vec![SaslMechanism::ScramSha256, SaslMechanism::ScramSha512];
        assert_eq!(broker.users().list().unwrap(), [User { name: "alice".into(), mechanisms }]);
        let store = credential_store(&broker).unwrap();
        for hash in ScramHash::ALL {
            assert!(store.table().credential("alice", hash).matches_password(b"better"));
            assert!(!store.table().credential("alice", hash).matches_password(b"open sesame"));
            assert!(!store.table().credential("bob", hash).matches_password(b"hunter2"));
        }
    }

    /// Repeating a login attempt, even after a restart, must not reveal whether a user exists.
    #[test]
    fn unknown_users_get_distinct_stable_salts() {
        let machine = Simulated::new(2);
        let broker = open(&machine);
        let ask = |broker: &Broker, name| credential_store(broker).unwrap().table().any_credential(name);
        let early = ask(&broker, "nobody");
        broker.users().add("alice", "better").unwrap();
        let asked = |broker: &Broker| ["alice", "nobody", "none"].map(|name| ask(broker, name));
        let before = asked(&broker);
        assert_eq!(before[1], early);
        broker.close(std::time::Duration::from_secs(5)).unwrap();
        let after = asked(&open(&machine));
        assert_eq!(before, after);
        let [alice, nobody, none] = after;
        assert_eq!((alice.iterations, alice.salt.len()), (nobody.iterations, nobody.salt.len()));
        assert_ne!(nobody.salt, none.salt);
    }

    #[test]
    fn only_a_credential_that_is_gone_after_a_replay_ends_logins() {
        let table = Credentials::new([0; 32]);
        let [old, new] = ["old", "new"].map(|it| Credential::new(ScramHash::Sha256, it.as_bytes(), vec![1], 1));
        let put = |credential: &Credential| Entry::Put("alice".into(), credential.clone());
        table.apply(vec![put(&new)]);
        let login = table.revocation("alice", &new).unwrap();
        table.apply(vec![put(&old), put(&new)]);
        assert!(!login.is_revoked());
        assert!(table.revocation("alice", &old).is_none(), "the exchange began before the change");
        table.apply(vec![Entry::Delete("alice".into(), ScramHash::Sha256)]);
        assert!(login.is_revoked());
    }

    #[test]
    fn reading_users_creates_no_topic() {
        let broker = Broker::in_memory().unwrap();
        assert_eq!(broker.users().list().unwrap(), []);
        assert!(!broker.users().remove("alice").unwrap());
        assert!(broker.topics().expect("known").is_empty());
    }

    #[test]
    fn managing_users_requires_cluster_permission() {
        let broker = Broker::builder().in_memory().deny_by_default().open().unwrap();
        let plugin = broker.as_principal(Principal::user("plugin")).unwrap();
        let refused = [
            plugin.users().add("alice", "x"),
            plugin.users().remove("alice").map(drop),
            plugin.users().list().map(drop),
        ];
        assert!(refused.into_iter().all(|refused| matches!(refused, Err(Error::Denied { .. }))));
        broker.users().add("alice", "x").unwrap();
    }
}

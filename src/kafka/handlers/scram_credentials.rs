//! Handlers for DescribeUserScramCredentials and AlterUserScramCredentials.

use crate::broker::auth::resource::{Operation, Resource};
use crate::common::error::Error;
use crate::common::sorted::{SortedMap, SortedSet};
use crate::kafka::context::RequestContext;
use crate::net::security::scram::{Credential, ITERATIONS_MIN, ScramHash};
use crate::net::security::users;
use crate::wire::protocol::api_error::{ApiError, outcome};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::scram::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, AlterUserScramCredentialsResult,
    CredentialInfo, DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult, ScramCredentialUpsertion,
};

/// Kafka's maximum SCRAM iteration count. It bounds the hashing that the broker does for a PLAIN login.
const ITERATIONS_MAX: u32 = 16_384;
/// Maximum salt length in bytes.
const SALT_LEN_MAX: usize = 1024;

/// Handles DescribeUserScramCredentials, listing each user's mechanisms and iteration counts.
pub(crate) async fn describe_user_scram_credentials(
    session: &RequestContext,
    request: DescribeUserScramCredentialsRequest<'_>,
    _version: i16,
) -> Option<DescribeUserScramCredentialsResponse<'static>> {
    let known = session.caller().check(Operation::Describe, &Resource::CLUSTER);
    let known = session.blocking(|| known.and_then(|()| users::credential_store(session.broker()))).await;
    let known: SortedMap<String, Vec<Credential>> = match known {
        Ok(store) => store.table().list().into_iter().collect(),
        Err(error) => {
            let (error_code, error_message) = outcome(Err(refused(&error)));
            return Some(DescribeUserScramCredentialsResponse { error_code, error_message, ..Default::default() });
        }
    };
    let mut asked: SortedMap<String, usize> = SortedMap::new();
    for user in request.users.unwrap_or_default() {
        *asked.entry(user.name.into_owned()).or_default() += 1;
    }
    if asked.is_empty() {
        asked = known.keys().map(|name| (name.clone(), 1)).collect();
    }
    let describe = |(name, times): (String, usize)| {
        let credentials = known.get(&name).filter(|_| times == 1);
        let info = |credential: &Credential| CredentialInfo {
            mechanism: number(credential.hash),
            iterations: i32::try_from(credential.iterations).unwrap_or(i32::MAX),
            ..Default::default()
        };
        let (error_code, error_message) = outcome(match credentials {
            Some(_) => Ok(()),
            None if times > 1 => Err(ApiError::new(error_code::DUPLICATE_RESOURCE, "the request names the user twice")),
            None => Err(ApiError::new(error_code::RESOURCE_NOT_FOUND, "the user has no credentials")),
        });
        DescribeUserScramCredentialsResult {
            user: name.into(),
            error_code,
            error_message,
            credential_infos: credentials.into_iter().flatten().map(info).collect(),
            ..Default::default()
        }
    };
    let results = asked.into_iter().map(describe).collect();
    Some(DescribeUserScramCredentialsResponse { results, ..Default::default() })
}

/// Handles AlterUserScramCredentials. The client sends salted hashes, never the password itself.
pub(crate) async fn alter_user_scram_credentials(
    session: &RequestContext,
    request: AlterUserScramCredentialsRequest<'_>,
    _version: i16,
) -> Option<AlterUserScramCredentialsResponse<'static>> {
    let mut users: SortedMap<String, CredentialChanges> = SortedMap::new();
    for deletion in request.deletions {
        let wishes = users.entry(deletion.name.into_owned()).or_default();
        wishes.add(hash(deletion.mechanism), |hash, wishes| {
            wishes.gone.push(hash);
            Ok(())
        });
    }
    for upsertion in request.upsertions {
        let wishes = users.entry(upsertion.name.clone().into_owned()).or_default();
        wishes.add(hash(upsertion.mechanism), |hash, wishes| {
            wishes.new.push(credential(hash, &upsertion)?);
            Ok(())
        });
    }
    let carry_out = |(name, wishes): (String, CredentialChanges)| {
        let (error_code, error_message) = outcome(wishes.apply(session, &name));
        AlterUserScramCredentialsResult { user: name.into(), error_code, error_message, ..Default::default() }
    };
    let results = session.blocking(|| users.into_iter().map(carry_out).collect()).await;
    Some(AlterUserScramCredentialsResponse { results, ..Default::default() })
}

/// Converts an error to a Kafka error code and message.
fn refused(error: &Error) -> ApiError {
    let code = match error {
        Error::Denied { .. } => error_code::CLUSTER_AUTHORIZATION_FAILED,
        error => error_code::code(error),
    };
    ApiError::new(code, error.to_string())
}

/// The credential changes requested for one user. They are applied all or nothing.
#[derive(Default)]
struct CredentialChanges {
    seen: SortedSet<ScramHash>,
    gone: Vec<ScramHash>,
    new: Vec<Credential>,
    refused: Option<ApiError>,
}

impl CredentialChanges {
    fn add(&mut self, hash: Option<ScramHash>, add: impl FnOnce(ScramHash, &mut Self) -> Result<(), ApiError>) {
        let added = match hash {
            None => Err(ApiError::new(error_code::UNSUPPORTED_SASL_MECHANISM, "unknown SCRAM mechanism")),
            Some(hash) if !self.seen.insert(hash) => {
                Err(ApiError::new(error_code::DUPLICATE_RESOURCE, "the request alters a credential twice"))
            }
            Some(hash) => add(hash, self),
        };
        self.refused = self.refused.take().or(added.err());
    }

    fn apply(self, session: &RequestContext, name: &str) -> Result<(), ApiError> {
        session.caller().check_alter_user(name).map_err(|error| refused(&error))?;
        if !users::is_name(name) {
            let reason = "a user name must have 1 to 249 bytes and no control characters";
            return Err(ApiError::new(error_code::UNACCEPTABLE_CREDENTIAL, reason));
        }
        if let Some(refused) = self.refused {
            return Err(refused);
        }
        match users::alter(session.broker(), name, &self.gone, self.new) {
            Ok(true) => Ok(()),
            Ok(false) => {
                Err(ApiError::new(error_code::RESOURCE_NOT_FOUND, "the user has no such credential to delete"))
            }
            Err(error) => Err(refused(&error)),
        }
    }
}

fn credential(hash: ScramHash, upsertion: &ScramCredentialUpsertion<'_>) -> Result<Credential, ApiError> {
    let refuse = |reason: String| Err(ApiError::new(error_code::UNACCEPTABLE_CREDENTIAL, reason));
    let iterations = u32::try_from(upsertion.iterations).unwrap_or(0);
    if !(ITERATIONS_MIN..=ITERATIONS_MAX).contains(&iterations) {
        return refuse(format!("the iteration count must be {ITERATIONS_MIN} to {ITERATIONS_MAX}"));
    }
    if !(1..=SALT_LEN_MAX).contains(&upsertion.salt.len()) {
        return refuse(format!("the salt must have 1 to {SALT_LEN_MAX} bytes"));
    }
    if upsertion.salted_password.len() != hash.len() {
        return refuse(format!("the salted password must have {} bytes for this mechanism", hash.len()));
    }
    Ok(Credential::of_salted(hash, &upsertion.salted_password, upsertion.salt.to_vec(), iterations))
}

/// Returns Kafka's wire code for a SCRAM mechanism.
fn number(hash: ScramHash) -> i8 {
    hash.number().cast_signed()
}

fn hash(number: i8) -> Option<ScramHash> {
    ScramHash::from_number(number.cast_unsigned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::Broker;
    use crate::broker::auth::acl::Acl;
    use crate::broker::auth::principal::Principal;
    use crate::kafka::context::testing::run;
    use crate::wire::protocol::messages::scram::{ScramCredentialDeletion, UserName};

    fn administered_by_anonymous() -> Broker {
        Broker::builder().in_memory().super_users([Principal::anonymous()]).open().unwrap()
    }

    fn upsertion(name: &'static str, mechanism: i8, iterations: i32) -> ScramCredentialUpsertion<'static> {
        let salted = ScramHash::Sha256.salted(b"open sesame", b"salt", 4096);
        ScramCredentialUpsertion {
            name: name.into(),
            mechanism,
            iterations,
            salt: b"salt".into(),
            salted_password: salted.into(),
            ..Default::default()
        }
    }

    fn alter(
        session: &RequestContext,
        deletions: Vec<(&'static str, i8)>,
        upsertions: Vec<ScramCredentialUpsertion<'static>>,
    ) -> Vec<(String, i16)> {
        let deletion = |(name, mechanism): (&'static str, _)| ScramCredentialDeletion {
            name: name.into(),
            mechanism,
            ..Default::default()
        };
        let deletions = deletions.into_iter().map(deletion).collect();
        let request = AlterUserScramCredentialsRequest { deletions, upsertions, ..Default::default() };
        let response = run(alter_user_scram_credentials(session, request, 0)).unwrap();
        response.results.into_iter().map(|result| (result.user.into(), result.error_code)).collect()
    }

    /// A described user: the name, the error code, and each mechanism with its iteration count.
    type Described = (String, i16, Vec<(i8, i32)>);

    fn describe(session: &RequestContext, users: Option<&[&'static str]>) -> Vec<Described> {
        let name = |name: &&'static str| UserName { name: (*name).into(), ..Default::default() };
        let users = users.map(|users| users.iter().map(name).collect());
        let request = DescribeUserScramCredentialsRequest { users, ..Default::default() };
        let response = run(describe_user_scram_credentials(session, request, 0)).unwrap();
        let infos =
            |infos: Vec<CredentialInfo<'_>>| infos.iter().map(|info| (info.mechanism, info.iterations)).collect();
        let results = response.results.into_iter();
        results.map(|result| (result.user.into(), result.error_code, infos(result.credential_infos))).collect()
    }

    #[test]
    fn upserted_credential_is_described_and_verifies_password() {
        let broker = administered_by_anonymous();
        let session = RequestContext::for_test(&broker);
        assert_eq!(describe(&session, None), []);
        assert_eq!(alter(&session, vec![], vec![upsertion("alice", 1, 4096)]), [("alice".into(), 0)]);
        broker.users().add("bob", "hunter2").unwrap();
        assert!(
            users::credential_store(&broker)
                .unwrap()
                .table()
                .credential("alice", ScramHash::Sha256)
                .matches_password(b"open sesame")
        );
        let (alice, bob) = (("alice".into(), 0, vec![(1, 4096)]), ("bob".into(), 0, vec![(1, 4096), (2, 4096)]));
        assert_eq!(describe(&session, None), [alice.clone(), bob]);
        let (carol, dave) = (("carol".into(), 91, vec![]), ("dave".into(), 92, vec![]));
        assert_eq!(describe(&session, Some(&["alice", "dave", "carol", "dave"])), [alice, carol, dave]);

        assert_eq!(alter(&session, vec![("alice", 1), ("bob", 2)], vec![]), [("alice".into(), 0), ("bob".into(), 0)]);
        assert_eq!(describe(&session, None), [("bob".into(), 0, vec![(1, 4096)])]);
    }

    #[test]
    fn changing_super_user_password_cannot_escalate_privileges() {
        let open = |super_users: &[&str]| {
            let super_users: Vec<_> = super_users.iter().map(|name| name.parse::<Principal>().unwrap()).collect();
            Broker::builder().in_memory().super_users(super_users).open().unwrap()
        };
        let alter_both = |broker: &Broker| {
            let upsertions = vec![upsertion("admin", 1, 4096), upsertion("bob", 1, 4096)];
            let reply = alter(&RequestContext::for_test(broker), vec![], upsertions);
            reply.into_iter().map(|(_, code)| code).collect::<Vec<_>>()
        };
        assert_eq!(alter_both(&open(&[])), [31, 31], "nobody is an administrator");
        let broker = open(&["User:admin"]);
        assert_eq!(alter_both(&broker), [31, 31], "there are no ACLs yet");
        let anonymous = Principal::anonymous();
        broker.acls().add([Acl::allow(anonymous, Operation::Alter, Resource::CLUSTER)]).unwrap();
        assert_eq!(alter_both(&broker), [31, 0]);
        let removed = alter(&RequestContext::for_test(&broker), vec![("admin", 1)], vec![]);
        assert_eq!(removed, [("admin".into(), 31)]);
        assert_eq!(alter_both(&open(&["User:admin", "User:ANONYMOUS"])), [0, 0]);
    }

    #[test]
    fn invalid_credential_changes_are_not_applied() {
        let broker = administered_by_anonymous();
        let session = RequestContext::for_test(&broker);
        let short = ScramCredentialUpsertion { salted_password: b"short".into(), ..upsertion("short", 1, 4096) };
        let upsertions = vec![
            upsertion("few", 1, 4095),
            upsertion("many", 1, 16_385),
            upsertion("negative", 1, -1),
            upsertion("mechanism", 3, 4096),
            upsertion("twice", 1, 4096),
            upsertion("", 1, 4096),
            short,
        ];
        let reply = alter(&session, vec![("twice", 1), ("nobody", 1)], upsertions);
        let names = [("", 93), ("few", 93), ("many", 93), ("mechanism", 33), ("negative", 93), ("nobody", 91)];
        let names = names.into_iter().chain([("short", 93), ("twice", 92)]);
        assert_eq!(reply, names.map(|(name, code)| (name.to_owned(), code)).collect::<Vec<_>>());
        assert_eq!(broker.users().list().unwrap(), []);
    }
}

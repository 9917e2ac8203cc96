//! Passwords, as SCRAM keeps them.

use std::borrow::Cow;

use super::super::wire;

messages! {
    /// Which users have passwords.
    struct DescribeUserScramCredentialsRequest: 50, 0..=0, flexible 0 {
        users: Option<Vec<UserName<'a>>>,
    }

    /// One user.
    struct UserName {
        name: Cow<'a, str>,
    }

    /// The users.
    struct DescribeUserScramCredentialsResponse: 50, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        results: Vec<DescribeUserScramCredentialsResult<'a>>,
    }

    /// One user.
    struct DescribeUserScramCredentialsResult {
        user: Cow<'a, str>,
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
        credential_infos: Vec<CredentialInfo<'a>>,
    }

    /// A mechanism for which there is a password.
    struct CredentialInfo {
        mechanism: i8,
        iterations: i32,
    }

    /// Sets and removes passwords.
    struct AlterUserScramCredentialsRequest: 51, 0..=0, flexible 0 {
        deletions: Vec<ScramCredentialDeletion<'a>>,
        upsertions: Vec<ScramCredentialUpsertion<'a>>,
    }

    /// A password that shall go.
    struct ScramCredentialDeletion {
        name: Cow<'a, str>,
        mechanism: i8,
    }

    /// A password, salted and hashed by the client.
    struct ScramCredentialUpsertion {
        name: Cow<'a, str>,
        mechanism: i8,
        iterations: i32,
        salt: Cow<'a, [u8]>,
        salted_password: Cow<'a, [u8]>,
    }

    /// What became of it.
    struct AlterUserScramCredentialsResponse: 51, 0..=0, flexible 0 {
        throttle_time_ms: i32,
        results: Vec<AlterUserScramCredentialsResult<'a>>,
    }

    /// One user.
    struct AlterUserScramCredentialsResult {
        user: Cow<'a, str>,
        error_code: i16,
        error_message: Option<Cow<'a, str>>,
    }
}

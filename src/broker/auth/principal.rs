//! Principals: the identities to which ACLs and quotas apply.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::common::error::{Error, Result};

/// An identity for ACLs and quotas, in Kafka's `type:name` form, such as `User:alice`.
///
/// ```
/// use headwater::Principal;
/// let alice = Principal::user("alice");
/// assert_eq!("User:alice".parse::<Principal>()?, alice);
/// assert_eq!((alice.kind(), alice.name()), ("User", "alice"));
///
/// let refusal = "alice".parse::<Principal>().unwrap_err();
/// assert_eq!(refusal.to_string(), "principal = alice is rejected: it must be type:name, as in User:alice");
/// # Ok::<(), headwater::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[doc(alias = "KafkaPrincipal")]
pub struct Principal {
    /// The principal in the form `type:name`, such as `User:alice`. Only the name may contain more colons.
    text: Arc<str>,
}

impl Principal {
    /// Returns the principal `User:name`.
    pub fn user(name: &str) -> Self {
        Self { text: format!("User:{name}").into() }
    }

    /// Returns `User:ANONYMOUS`, the principal of unauthenticated clients.
    pub fn anonymous() -> Self {
        Self::user("ANONYMOUS")
    }

    /// Returns `User:*`, which matches every principal in an [ACL](crate::Acl). Elsewhere it is an ordinary user named
    /// `*`.
    pub fn wildcard() -> Self {
        Self::user("*")
    }

    /// Returns the principal type, which is the text before the first colon. It is `User` unless the application
    /// defines other types.
    pub fn kind(&self) -> &str {
        self.text.split_once(':').map_or("", |(kind, _)| kind)
    }

    /// Returns the name, which is the text after the first colon.
    pub fn name(&self) -> &str {
        self.text.split_once(':').map_or("", |(_, name)| name)
    }

    /// Returns the full `type:name` text.
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl FromStr for Principal {
    type Err = Error;

    /// Parses a principal in the form `type:name`, such as `User:alice`.
    ///
    /// # Errors
    /// [`Error::InvalidConfig`] if the text has no colon, or the type or name is empty.
    fn from_str(text: &str) -> Result<Self> {
        match text.split_once(':') {
            Some((kind, name)) if !kind.is_empty() && !name.is_empty() => Ok(Self { text: text.into() }),
            _ => Err(Error::InvalidConfig {
                setting: "principal",
                value: text.into(),
                limit: "it must be type:name, as in User:alice".into(),
            }),
        }
    }
}

#[cfg(feature = "json")]
impl serde::Serialize for Principal {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text)
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}

impl fmt::Debug for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Principal({})", self.text)
    }
}

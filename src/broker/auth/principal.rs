//! A principal: who somebody is, for permissions and quotas.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use crate::common::error::{Error, Result};

/// Who somebody is, as Kafka writes it: a kind and a name, `User:alice`.
///
/// ```
/// use headwater::Principal;
/// let alice = Principal::user("alice");
/// assert_eq!("User:alice".parse::<Principal>()?, alice);
/// assert_eq!((alice.kind(), alice.name()), ("User", "alice"));
///
/// let refusal = "alice".parse::<Principal>().unwrap_err();
/// assert_eq!(refusal.to_string(), "principal = alice is refused: a kind and a name are allowed, as in User:alice");
/// # Ok::<(), headwater::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[doc(alias = "KafkaPrincipal")]
pub struct Principal {
    /// `kind:name`; only the name may have further colons.
    text: Arc<str>,
}

impl Principal {
    /// A user of that name: `User:name`.
    pub fn user(name: &str) -> Self {
        Self { text: format!("User:{name}").into() }
    }

    /// Whoever has not said who they are: `User:ANONYMOUS`.
    pub fn anonymous() -> Self {
        Self::user("ANONYMOUS")
    }

    /// In an [ACL](crate::Acl), everybody: `User:*`. Elsewhere it is a user whose name is an asterisk.
    pub fn everybody() -> Self {
        Self::user("*")
    }

    /// What stands before the first colon: `User`, unless a program has kinds of its own.
    pub fn kind(&self) -> &str {
        self.text.split_once(':').map_or("", |(kind, _)| kind)
    }

    /// What stands behind it.
    pub fn name(&self) -> &str {
        self.text.split_once(':').map_or("", |(_, name)| name)
    }

    /// Both, as Kafka writes them.
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl FromStr for Principal {
    type Err = Error;

    /// # Errors
    /// [`Error::InvalidConfig`] without a colon, or with nothing before or behind it.
    fn from_str(text: &str) -> Result<Self> {
        match text.split_once(':') {
            Some((kind, name)) if !kind.is_empty() && !name.is_empty() => Ok(Self { text: text.into() }),
            _ => Err(Error::InvalidConfig {
                setting: "principal",
                value: text.into(),
                limit: "a kind and a name are allowed, as in User:alice".into(),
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

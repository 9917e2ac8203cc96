//! Passwords and tokens, which must not appear in any output.

use std::fmt;
use std::path::PathBuf;

use crate::connect::runtime::error::ConnectorError;

/// A password, key or token, or the place to read it from. `Debug` never shows the value.
///
/// A file or variable is read at each connection attempt, so a secret can be replaced without a restart.
///
/// ```
/// use headwater::connect::Secret;
/// let secret = Secret::new("hunter2");
/// assert_eq!(secret.reveal()?, "hunter2");
/// assert!(!format!("{secret:?}").contains("hunter2"));
/// # Ok::<(), headwater::connect::ConnectorError>(())
/// ```
#[derive(Clone)]
pub struct Secret(Origin);

#[derive(Clone)]
enum Origin {
    Value(String),
    File(PathBuf),
    Variable(String),
}

impl Secret {
    /// Wraps a value.
    pub fn new(value: impl Into<String>) -> Self {
        Self(Origin::Value(value.into()))
    }

    /// Refers to a UTF-8 file. A byte order mark and line breaks at its end are not part of the secret.
    pub fn file(path: impl Into<PathBuf>) -> Self {
        Self(Origin::File(path.into()))
    }

    /// Refers to an environment variable.
    pub fn env(name: impl Into<String>) -> Self {
        Self(Origin::Variable(name.into()))
    }

    /// Returns the value.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] if the file or variable is missing or is not UTF-8.
    pub fn reveal(&self) -> Result<String, ConnectorError> {
        match &self.0 {
            Origin::Value(value) => Ok(value.clone()),
            #[expect(clippy::disallowed_methods, reason = "the file is the operator's, not in the data directory")]
            Origin::File(path) => match std::fs::read_to_string(path) {
                Ok(text) => Ok(text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']).into()),
                Err(error) => Err(ConnectorError::fatal(format!("cannot read the secret {}: {error}", path.display()))),
            },
            // The error's text would contain the value.
            Origin::Variable(name) => std::env::var(name).map_err(|_| {
                ConnectorError::fatal(format!("the environment variable {name} is not set, or is not UTF-8"))
            }),
        }
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Origin::Value(_) => f.write_str("Secret(..)"),
            Origin::File(path) => write!(f, "Secret(file {})", path.display()),
            Origin::Variable(name) => write!(f, "Secret(variable {name})"),
        }
    }
}

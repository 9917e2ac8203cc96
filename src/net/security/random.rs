//! Cryptographically secure random bytes for salts, nonces and secrets.

use std::io;
use std::sync::Arc;

use crate::common::error::{Error, Result};

/// Returns `N` random bytes from the operating system.
///
/// # Errors
/// [`Error::Io`] if the operating system's random source fails.
pub(crate) fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| Error::Io {
        what: "read random bytes from",
        path: "the system".into(),
        source: Arc::new(io::Error::from(error)),
    })?;
    Ok(bytes)
}

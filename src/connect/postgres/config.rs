//! The address and credentials of a PostgreSQL database.

use std::fmt;

use crate::connect::postgres::url::{SslMode, Url};
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::secret::Secret;
#[cfg(feature = "client-tls")]
use crate::outbound::config::TlsConfig;

/// The address and credentials of a PostgreSQL database. Neither `Debug` nor `Display` shows the password.
///
/// The URL has libpq's form, `postgres://USER@HOST:PORT,HOST:PORT/DATABASE?NAME=VALUE&…`. The `PG*` environment
/// variables and the files in the home directory are not read. A parameter that is not in this table is an error.
///
/// | Parameter | Meaning |
/// |---|---|
/// | `host`, `port`, `user`, `password`, `dbname` | Replace that part of the URL. A host that starts with `/` is the directory of a Unix socket. `host` and `port` may be lists with commas; a single port applies to all hosts |
/// | `target_session_attrs` | The kind of server to accept: `any`, `read-write`, `read-only`, `primary`, `standby` or `prefer-standby` |
/// | `load_balance_hosts` | `disable` (default), or `random` to try the hosts in random order |
/// | `sslmode` | `disable`, `allow`, `prefer` (default), `require`, `verify-ca` or `verify-full`. Only `verify-full` checks the host name. TLS needs the feature `tls` or `client-tls` |
/// | `sslrootcert` | A PEM file of certificate authorities, or `system`. With a file, every mode verifies the chain, up to a self-signed certificate in it |
/// | `sslcert`, `sslkey` | PEM files of a client certificate and its unencrypted key |
/// | `channel_binding` | `disable`, `prefer` (default) or `require` |
/// | `connect_timeout` | Seconds for connecting and for authentication, for each host. Default: 10 |
/// | `application_name` | Default: `headwater` |
/// | `options` | Settings of the session, such as `-c%20work_mem%3D64MB` |
///
/// Several hosts are tried in turn. As in libpq, one that cannot be reached, is starting up or is of the wrong kind is
/// skipped, and a refused login ends the attempt. Unlike libpq, a URL without `target_session_attrs` prefers a primary. A
/// source prefers the server that has its slot, and makes all its connections to that server until it reconnects.
///
/// Certificates follow libpq's rules: they may have X.509 version 1, and the host may be in the common name. RSA keys need
/// at least 2,048 bits, signatures with SHA-1 are refused, and revocation lists are not read.
///
/// The connection must go to the server itself, or through a pooler in session mode. A pooler that is seen to share
/// sessions is refused. The server may ask for SCRAM-SHA-256, MD5 or a cleartext password. Statements have no time limit; TCP keepalive
/// detects a dead server within about a minute.
///
/// ```
/// use headwater::connect::Secret;
/// use headwater::connect::postgres::PostgresConfig;
///
/// let config = PostgresConfig::new("postgres://cdc@127.0.0.1/shop").password(Secret::env("SHOP_PASSWORD"));
/// config.validate()?;
/// assert_eq!(config.to_string(), "127.0.0.1:5432/shop");
/// # Ok::<(), headwater::connect::ConnectorError>(())
/// ```
#[derive(Clone, Debug)]
pub struct PostgresConfig {
    url: Result<Url, String>,
    #[cfg(feature = "client-tls")]
    pub(super) tls: Option<TlsConfig>,
}

impl PostgresConfig {
    /// Parses a URL. If it is invalid, [`validate`](Self::validate) and the pipeline report that.
    pub fn new(url: impl AsRef<str>) -> Self {
        Self {
            url: Url::parse(url.as_ref()),
            #[cfg(feature = "client-tls")]
            tls: None,
        }
    }

    /// Sets the password. It replaces one in the URL.
    #[must_use]
    pub fn password(mut self, password: Secret) -> Self {
        if let Ok(url) = &mut self.url {
            url.password = Some(password);
        }
        self
    }

    /// Sets the certificates for TLS, and makes `verify-full` the default `sslmode`. Files in the URL take precedence.
    /// Unlike `sslrootcert`, the CA file may name an intermediate authority.
    #[cfg(feature = "client-tls")]
    #[must_use]
    pub fn tls(mut self, tls: TlsConfig) -> Self {
        if let Ok(url) = &mut self.url {
            url.ssl_mode.get_or_insert(SslMode::VerifyFull);
        }
        self.tls = Some(tls);
        self
    }

    /// Checks the URL, without any I/O.
    ///
    /// # Errors
    /// [`ConnectorError::Fatal`] says what is wrong with it.
    pub fn validate(&self) -> Result<(), ConnectorError> {
        self.url().map(drop)
    }

    /// Returns the same settings with another URL.
    pub(super) fn with_url(&self, url: Url) -> Self {
        let mut config = self.clone();
        config.url = Ok(url);
        config
    }

    pub(super) fn url(&self) -> Result<&Url, ConnectorError> {
        let url = self.url.as_ref().map_err(|cause| ConnectorError::fatal(format!("the PostgreSQL URL {cause}")))?;
        if !cfg!(feature = "client-tls") && url.ssl_mode >= Some(SslMode::Require) {
            return Err(ConnectorError::fatal(
                "the PostgreSQL URL asks for TLS; build Headwater with the feature `tls`",
            ));
        }
        Ok(url)
    }
}

impl From<&str> for PostgresConfig {
    fn from(url: &str) -> Self {
        Self::new(url)
    }
}

impl From<String> for PostgresConfig {
    fn from(url: String) -> Self {
        Self::new(url)
    }
}

impl fmt::Display for PostgresConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.url {
            Ok(url) => url.fmt(f),
            Err(_) => f.write_str("an invalid URL"),
        }
    }
}

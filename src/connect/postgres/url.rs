//! The parser of libpq's connection URLs.
//!
//! A password with an unescaped `/`, `?` or `&` ends up in other parts of the URL, so errors do not quote the URL.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use percent_encoding::percent_decode_str;

use crate::connect::runtime::secret::Secret;

const PARAMETERS: &str = "host, port, user, password, dbname, sslmode, sslrootcert, sslcert, sslkey, channel_binding, \
                          connect_timeout, application_name, options, target_session_attrs and load_balance_hosts";
const DEFAULT_PORT: u16 = 5432;
const ESCAPE_ADVICE: &str = "percent-encode characters such as @ / ? & % in names and passwords";

/// libpq's `sslmode`, from the weakest to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// libpq's `channel_binding`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ChannelBinding {
    Disable,
    #[default]
    Prefer,
    Require,
}

/// libpq's `target_session_attrs`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SessionKind {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
    PreferStandby,
}

/// One of the servers in a URL.
#[derive(Clone, Debug)]
pub(super) struct Host {
    /// A host name, an IP address, or the directory of a Unix socket.
    pub(super) name: String,
    pub(super) port: u16,
    /// The address to use instead of resolving the name, which may stand for several servers.
    pub(super) address: Option<SocketAddr>,
}

/// The parts of a connection URL.
#[derive(Clone, Debug, Default)]
pub(super) struct Url {
    /// The servers to try. A parsed URL has at least one.
    pub(super) hosts: Vec<Host>,
    pub(super) session_kind: Option<SessionKind>,
    /// Whether the hosts are tried in random order.
    pub(super) balances_load: bool,
    pub(super) user: String,
    pub(super) password: Option<Secret>,
    pub(super) database: String,
    pub(super) ssl_mode: Option<SslMode>,
    /// The file of trusted certificate authorities. `None` stands for those of the operating system.
    pub(super) root_certificate: Option<PathBuf>,
    pub(super) certificate: Option<PathBuf>,
    pub(super) key: Option<PathBuf>,
    pub(super) channel_binding: ChannelBinding,
    pub(super) connect_timeout: Duration,
    pub(super) application_name: String,
    pub(super) options: String,
}

/// The parameters `host` and `port`, which are paired once both are known.
#[derive(Default)]
struct HostLists {
    names: Vec<String>,
    ports: Vec<u16>,
}

impl Url {
    /// Parses `postgres://user:password@host:port,host:port/database?name=value&…`. The error completes "the URL …".
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let rest = ["postgres://", "postgresql://"].iter().find_map(|scheme| text.trim().strip_prefix(scheme));
        let rest = rest.ok_or("must have the form postgres://USER@HOST:PORT/DATABASE")?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
        if database.contains('@') {
            return Err(format!("has an @ after the host; {ESCAPE_ADVICE}"));
        }
        let (credentials, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
        let (hosts, ports): (Vec<_>, Vec<_>) = address.split(',').map(split_address).collect::<Result<_, _>>()?;
        let (host, port, mut lists) = (hosts.join(","), ports.join(","), HostLists::default());

        let connect_timeout = Duration::from_secs(10);
        let mut url = Self { connect_timeout, application_name: "headwater".into(), ..Self::default() };
        for (name, value) in
            [("user", user), ("password", password), ("host", &host), ("port", &port), ("dbname", database)]
        {
            if !value.is_empty() {
                url.set(&mut lists, name, decode(value)?)?;
            }
        }
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) =
                parameter.split_once('=').ok_or(format!("has a parameter without =; {ESCAPE_ADVICE}"))?;
            if !url.set(&mut lists, &decode(name)?, decode(value)?)? {
                let may_be_password = query.contains('@') || query.contains("password=");
                let name = if may_be_password { String::new() } else { format!(" {name:?}") };
                return Err(format!("has an unknown parameter{name}; the parameters are {PARAMETERS}"));
            }
        }
        url.complete(lists)
    }

    /// Sets a parameter. Returns `false` if there is none of that name.
    fn set(&mut self, lists: &mut HostLists, name: &str, value: String) -> Result<bool, String> {
        match name {
            "host" => lists.names = value.split(',').map(String::from).collect(),
            "port" => {
                let parse = |port: &str| match port {
                    "" => Some(DEFAULT_PORT),
                    _ => port.parse().ok().filter(|&port| port > 0),
                };
                let ports = value.split(',').map(parse).collect::<Option<_>>();
                lists.ports =
                    ports.ok_or(format!("has a port that is not a number from 1 to 65535; {ESCAPE_ADVICE}"))?;
            }
            "target_session_attrs" => {
                self.session_kind = Some(match value.as_str() {
                    "any" => SessionKind::Any,
                    "read-write" => SessionKind::ReadWrite,
                    "read-only" => SessionKind::ReadOnly,
                    "primary" => SessionKind::Primary,
                    "standby" => SessionKind::Standby,
                    "prefer-standby" => SessionKind::PreferStandby,
                    _ => {
                        let kinds = "any, read-write, read-only, primary, standby or prefer-standby";
                        return Err(format!("needs a target_session_attrs of {kinds}"));
                    }
                });
            }
            "load_balance_hosts" => {
                self.balances_load = match value.as_str() {
                    "disable" => false,
                    "random" => true,
                    _ => return Err("needs a load_balance_hosts of disable or random".into()),
                };
            }
            "user" => self.user = value,
            "password" => self.password = Some(Secret::new(value)),
            "dbname" => self.database = value,
            "sslmode" => {
                self.ssl_mode = Some(match value.as_str() {
                    "disable" => SslMode::Disable,
                    "allow" => SslMode::Allow,
                    "prefer" => SslMode::Prefer,
                    "require" => SslMode::Require,
                    "verify-ca" => SslMode::VerifyCa,
                    "verify-full" => SslMode::VerifyFull,
                    _ => {
                        return Err(
                            "needs an sslmode of disable, allow, prefer, require, verify-ca or verify-full".into()
                        );
                    }
                });
            }
            "sslrootcert" => self.root_certificate = Some(value.into()),
            "sslcert" => self.certificate = Some(value.into()),
            "sslkey" => self.key = Some(value.into()),
            "channel_binding" => {
                self.channel_binding = match value.as_str() {
                    "disable" => ChannelBinding::Disable,
                    "prefer" => ChannelBinding::Prefer,
                    "require" => ChannelBinding::Require,
                    _ => return Err("needs a channel_binding of disable, prefer or require".into()),
                };
            }
            "connect_timeout" => {
                let seconds = value.parse().ok().filter(|seconds| (1..=3600).contains(seconds));
                self.connect_timeout =
                    Duration::from_secs(seconds.ok_or("needs a connect_timeout of 1 to 3600 seconds")?);
            }
            "application_name" => self.application_name = value,
            "options" => self.options = value,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Checks the parameters together, and fills in the defaults that depend on others.
    fn complete(mut self, HostLists { names, ports }: HostLists) -> Result<Self, String> {
        if names.is_empty() {
            return Err("names no host; for a Unix socket, add ?host=DIRECTORY".into());
        }
        if names.iter().any(String::is_empty) {
            return Err("has an empty item in its list of hosts".into());
        }
        if ports.len() > 1 && ports.len() != names.len() {
            return Err(format!("has {} ports for {} hosts; give one port, or one for each", ports.len(), names.len()));
        }
        let ports = ports.into_iter().cycle().chain(std::iter::repeat(DEFAULT_PORT));
        self.hosts = names.into_iter().zip(ports).map(|(name, port)| Host { name, port, address: None }).collect();
        if self.user.is_empty() {
            return Err("names no user; write postgres://USER@HOST/DATABASE".into());
        }
        if self.certificate.is_some() != self.key.is_some() {
            return Err("needs both sslcert and sslkey, or neither".into());
        }
        if self.root_certificate.take_if(|path| path.as_os_str() == "system").is_some()
            && *self.ssl_mode.get_or_insert(SslMode::VerifyFull) != SslMode::VerifyFull
        {
            return Err("has sslrootcert=system, which needs sslmode=verify-full".into());
        }
        if self.database.is_empty() {
            self.database = self.user.clone();
        }
        Ok(self)
    }

    /// Returns the first host. A connection is made with a URL that has no other.
    pub(super) fn host(&self) -> &Host {
        &self.hosts[0]
    }

    /// Returns the URL of one server, whatever its role is.
    pub(super) fn of_host(&self, host: Host) -> Self {
        Self { hosts: vec![host], session_kind: None, ..self.clone() }
    }

    /// Returns whether the first host is the directory of a Unix socket.
    pub(super) fn is_unix_socket(&self) -> bool {
        self.host().name.starts_with('/')
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let show = |Host { name, port, .. }: &Host| match name.contains(':') {
            true => format!("[{name}]:{port}"),
            false => format!("{name}:{port}"),
        };
        write!(f, "{}/{}", Vec::from_iter(self.hosts.iter().map(show)).join(","), self.database)
    }
}

/// Splits `host:port` or `[address]:port`. Either part may be empty.
fn split_address(address: &str) -> Result<(&str, &str), &'static str> {
    let (host, port) = match address.strip_prefix('[') {
        Some(address) => address.split_once(']').ok_or("has an IPv6 address without its closing ]")?,
        None => address.split_at(address.find(':').unwrap_or(address.len())),
    };
    Ok((host, port.strip_prefix(':').unwrap_or(port)))
}

/// Decodes percent escapes. As in libpq, `+` is not a space, and a malformed escape or `%00` is an error.
fn decode(text: &str) -> Result<String, String> {
    let is_escape =
        |rest: &str| rest.as_bytes().get(..2).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
    match percent_decode_str(text).decode_utf8() {
        Ok(decoded) if text.split('%').skip(1).all(is_escape) && !decoded.contains('\0') => Ok(decoded.into_owned()),
        _ => Err(format!("has an invalid percent escape; {ESCAPE_ADVICE}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first five URLs are from "Connection URIs" in libpq's manual, with a user added.
    #[test]
    fn urls_mean_what_they_mean_to_libpq() {
        for (text, user, place) in [
            ("postgresql://user@localhost", "user", "localhost:5432/user"),
            (
                "postgresql://other@localhost/otherdb?connect_timeout=10&application_name=myapp",
                "other",
                "localhost:5432/otherdb",
            ),
            ("postgresql:///mydb?host=localhost&port=5433&user=u", "u", "localhost:5433/mydb"),
            ("postgresql://u@[2001:db8::1234]/database", "u", "[2001:db8::1234]:5432/database"),
            ("postgresql://u@%2Fvar%2Flib%2Fpostgresql/dbname", "u", "/var/lib/postgresql:5432/dbname"),
            ("postgres://a%40b+c:p%2Fw@[::1]:6000/caf%C3%A9", "a@b+c", "[::1]:6000/café"),
            ("postgresql://u@host1:123,host2:456/somedb?target_session_attrs=any", "u", "host1:123,host2:456/somedb"),
            ("postgres://u@a:1,[::1],%2Ftmp:3/db?load_balance_hosts=random", "u", "a:1,[::1]:5432,/tmp:3/db"),
            ("postgres://u@a,b/db?port=7", "u", "a:7,b:7/db"),
            ("postgres://u@/db?port=,2&host=a,::1", "u", "a:5432,[::1]:2/db"),
        ] {
            let url = Url::parse(text).unwrap();
            assert_eq!((url.user.as_str(), url.to_string().as_str()), (user, place));
        }
        assert_eq!(Url::parse("postgres://u:p%2Fw:@x@h").unwrap().password.unwrap().reveal().unwrap(), "p/w:@x");
    }

    #[test]
    fn bad_urls_are_refused_without_showing_the_password() {
        for (text, cause) in [
            ("host=h password=hunter2", "must have the form"),
            ("postgres://u:hunter2/x@h/db", "@ after the host"),
            ("postgres://u:hunter2?x@h/db", "port"),
            ("postgres://u:x@y?hunter2=1@h/db", "unknown parameter;"),
            ("postgres://u@h/db?password=x&hunter2=1", "unknown parameter;"),
            ("postgres://u:hunter2@h/db?sslmod=require", "unknown parameter \"sslmod\""),
            ("postgres://u:hunter2%@h/db", "percent escape"),
            ("postgres://u:hunter2@h/db%00", "percent escape"),
            ("postgres://u:hunter2@a,b,c/db?port=1,2", "2 ports for 3 hosts"),
            ("postgres://u:hunter2@a,/db", "empty item"),
            ("postgres://u:hunter2@a,b/db?target_session_attrs=master", "target_session_attrs"),
            ("postgres://u:hunter2@/db", "no host"),
            ("postgres://u:hunter2@h?sslmode=yes", "sslmode"),
            ("postgres://u:hunter2@h?sslmode=require&sslrootcert=system", "verify-full"),
        ] {
            let error = Url::parse(text).unwrap_err();
            assert!(error.contains(cause) && !error.contains("hunter2"), "{text}: {error}");
        }
    }
}

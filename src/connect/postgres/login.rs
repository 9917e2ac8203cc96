//! The start of a session: the choice of TLS, the startup message, and authentication.

use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{self, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256};
use postgres_protocol::message::frontend;

use crate::connect::postgres::config::PostgresConfig;
#[cfg(feature = "client-tls")]
use crate::connect::postgres::encryption;
use crate::connect::postgres::error::PostgresError;
#[cfg(feature = "client-tls")]
use crate::connect::postgres::url::SslMode;
use crate::connect::postgres::url::{ChannelBinding, Url};
use crate::connect::postgres::wire::Wire;
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;

// The codes of the server's authentication messages.
const OK: u32 = 0;
const CLEARTEXT: u32 = 3;
const MD5: u32 = 5;
const SASL: u32 = 10;
const SASL_CONTINUE: u32 = 11;
const SASL_FINAL: u32 = 12;

/// Connects to the host of `url`, and returns once the server has accepted the user. `config` has the certificates.
pub(super) fn log_in(
    #[cfg_attr(not(feature = "client-tls"), expect(unused_variables, reason = "only TLS needs it"))]
    config: &PostgresConfig,
    url: &Url,
    replicates: bool,
    context: Option<&Context>,
) -> Result<Wire, PostgresError> {
    let plain = || authenticate(Wire::connect(url, context)?, url, replicates, None);
    // As in libpq, `sslmode` does not apply to a Unix socket.
    #[cfg(feature = "client-tls")]
    if !url.is_unix_socket() {
        let mode = url.ssl_mode.unwrap_or(SslMode::Prefer);
        let encrypted = || {
            let mut wire = Wire::connect(url, context)?;
            let certificate_hash = encryption::negotiate(&mut wire, config, url, mode)?;
            authenticate(wire, url, replicates, certificate_hash)
        };
        // pg_hba.conf may admit the user only with TLS, or only without. Unlike libpq, `prefer` does not fall back to
        // plain text after a certificate has failed verification.
        return match mode {
            SslMode::Disable => plain(),
            SslMode::Allow => plain().or_else(|error| if error.code() == "28000" { encrypted() } else { Err(error) }),
            SslMode::Prefer => encrypted().or_else(|error| match error.code() {
                "28000" => plain().map_err(|second| if second.code() == "28000" { error } else { second }),
                _ => Err(error),
            }),
            _ => encrypted(),
        };
    }
    plain()
}

/// Sends the startup message, and answers the server's challenges. `certificate_hash` is the data for channel binding.
fn authenticate(
    mut wire: Wire,
    url: &Url,
    replicates: bool,
    certificate_hash: Option<Vec<u8>>,
) -> Result<Wire, PostgresError> {
    let parameters = [
        ("user", url.user.as_str()),
        ("database", &url.database),
        ("client_encoding", "UTF8"),
        ("application_name", &url.application_name),
        ("options", &url.options),
        ("replication", if replicates { "database" } else { "" }),
    ];
    let parameters = parameters.into_iter().filter(|(_, value)| !value.is_empty());
    frontend::startup_message(parameters, &mut wire.output).map_err(refused)?;

    let password = || match &url.password {
        Some(secret) => Ok(secret.reveal()?),
        None => Err(refused(format_args!(
            "the server asks for the password of {:?}; set one (`password_file` or `password_env` in a pipeline file)",
            url.user
        ))),
    };
    let unbound = || {
        refused("the server does not offer channel binding, which the URL requires; check that it uses TLS and SCRAM")
    };
    let must_bind = url.channel_binding == ChannelBinding::Require;
    let (code, data) = exchange(&mut wire)?;
    match (code, &data[..]) {
        (SASL, mechanisms) => {
            let offers_binding = mechanisms.split(|&byte| byte == 0).any(|name| name == SCRAM_SHA_256_PLUS.as_bytes());
            let (mechanism, binding) = match certificate_hash.filter(|_| url.channel_binding != ChannelBinding::Disable)
            {
                Some(hash) if offers_binding => (SCRAM_SHA_256_PLUS, sasl::ChannelBinding::tls_server_end_point(hash)),
                _ if must_bind => return Err(unbound()),
                Some(_) => (SCRAM_SHA_256, sasl::ChannelBinding::unrequested()),
                None => (SCRAM_SHA_256, sasl::ChannelBinding::unsupported()),
            };
            let mut scram = ScramSha256::new(password()?.as_bytes(), binding);
            frontend::sasl_initial_response(mechanism, scram.message(), &mut wire.output).map_err(refused)?;
            scram.update(&expect(&mut wire, SASL_CONTINUE)?).map_err(refused)?;
            frontend::sasl_response(scram.message(), &mut wire.output).map_err(refused)?;
            scram.finish(&expect(&mut wire, SASL_FINAL)?).map_err(refused)?;
        }
        _ if must_bind => return Err(unbound()),
        (OK, _) => return Ok(wire),
        (CLEARTEXT, _) => frontend::password_message(password()?.as_bytes(), &mut wire.output).map_err(refused)?,
        (MD5, &[a, b, c, d]) => {
            let hash = md5_hash(url.user.as_bytes(), password()?.as_bytes(), [a, b, c, d]);
            frontend::password_message(hash.as_bytes(), &mut wire.output).map_err(refused)?;
        }
        _ => return Err(refused(format_args!("the server asks for method {code}; use scram-sha-256 in pg_hba.conf"))),
    }
    expect(&mut wire, OK)?;
    Ok(wire)
}

/// Sends what is queued, and returns the code and the data of the server's next authentication message.
fn exchange(wire: &mut Wire) -> Result<(u32, Vec<u8>), PostgresError> {
    wire.flush()?;
    let message = wire.receive()?;
    match (message.tag, wire.body(&message).split_first_chunk()) {
        (b'R', Some((code, data))) => Ok((u32::from_be_bytes(*code), data.into())),
        (b'E', _) => Err(PostgresError::from_response(wire.body(&message))),
        _ => Err(PostgresError::protocol("an unknown message during authentication")),
    }
}

fn expect(wire: &mut Wire, expected: u32) -> Result<Vec<u8>, PostgresError> {
    match exchange(wire)? {
        (code, data) if code == expected => Ok(data),
        _ => Err(PostgresError::protocol("authentication messages in the wrong order")),
    }
}

fn refused(cause: impl std::fmt::Display) -> PostgresError {
    ConnectorError::fatal(format!("cannot log in to PostgreSQL: {cause}")).into()
}

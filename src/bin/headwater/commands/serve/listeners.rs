//! The listeners of `headwater serve`: their addresses, TLS and SASL.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use headwater::{Broker, Error, Listener, ListenerBuilder, MetricsListener, Sasl};

use crate::commands::serve::settings::{self, Setting};
use crate::exit::{Exit, Failure, print_stderr};

#[derive(Args)]
#[command(next_help_heading = "Listener options")]
pub(crate) struct Listeners {
    /// Address to listen on for Kafka clients; can be repeated. A listener uses TLS and SASL if they are configured,
    /// unless the address starts with `PLAINTEXT://`, `SSL://`, `SASL_PLAINTEXT://` or `SASL_SSL://`. In a cluster,
    /// clients are sent to the other nodes' listener with the same protocol and the same position among those
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:9092", value_parser = listener)]
    listen: Vec<ListenerSpec>,
    /// Address that clients are told to connect to. Give it once for all listeners, or once per --listen in the same
    /// order [default: the IP address that the client connected to]
    #[arg(long, value_name = "HOST:PORT", value_parser = host_and_port)]
    advertised: Vec<(String, u16)>,
    /// TLS certificate of the listeners (PEM). It is reloaded every minute, and on SIGHUP with --reload-on-sighup
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Require client certificates signed by this CA (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_client_ca: Option<PathBuf>,
    /// Require SASL authentication, with the credentials from `headwater users`
    #[arg(long, value_enum)]
    sasl: Option<SaslMode>,
    /// Allow a non-loopback --listen without both TLS and authentication, and allow --sasl plain without TLS
    #[arg(long)]
    allow_insecure: bool,
    /// Allow a non-loopback --observe, which shows the names of topics and groups to everyone who reaches it
    #[arg(long, requires = "observe")]
    observe_insecure: bool,
    /// Allow a non-loopback --ui without both TLS and authentication, and allow its login without TLS
    #[arg(long, requires = "ui")]
    ui_insecure: bool,
    /// Accept requests to create a topic with more replicas than exist, for tools that always ask for 3
    #[arg(long)]
    any_replication_factor: bool,
    /// Milliseconds to wait for more members before the first rebalance of an empty classic group. Kafka's default is
    /// 3000
    #[arg(long, value_name = "MS", default_value_t = 0)]
    group_initial_rebalance_delay_ms: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum SaslMode {
    /// SCRAM only, which never sends the password
    Scram,
    /// SCRAM and PLAIN. PLAIN sends the password, so it requires TLS
    Plain,
}

#[derive(Clone)]
struct ListenerSpec {
    /// The security protocol from the prefix of the `--listen` address, such as `SASL_SSL://`. Without a prefix it is
    /// `None`, and the listener uses TLS and SASL if they are configured.
    protocol: Option<Protocol>,
    address: String,
}

#[derive(Clone, Copy)]
struct Protocol {
    has_tls: bool,
    has_sasl: bool,
}

fn listener(text: &str) -> Result<ListenerSpec, String> {
    let Some((protocol, address)) = text.split_once("://") else {
        return Ok(ListenerSpec { protocol: None, address: text.into() });
    };
    let (has_tls, has_logins) = match protocol.to_ascii_uppercase().as_str() {
        "PLAINTEXT" => (false, false),
        "SSL" => (true, false),
        "SASL_PLAINTEXT" => (false, true),
        "SASL_SSL" => (true, true),
        _ => return Err(format!("unknown protocol {protocol:?}; use PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL")),
    };
    Ok(ListenerSpec { protocol: Some(Protocol { has_tls, has_sasl: has_logins }), address: address.into() })
}

fn host_and_port(text: &str) -> Result<(String, u16), String> {
    let (host, port) =
        text.rsplit_once(':').ok_or("the port is missing; use HOST:PORT, such as broker.example:9092")?;
    let port = port.parse().map_err(|_| format!("invalid port {port:?}; use a number up to 65535"))?;
    Ok((host.trim_start_matches('[').trim_end_matches(']').into(), port))
}

/// The open Kafka listeners and the TLS configuration that they share.
pub(crate) struct OpenListeners {
    pub(crate) ports: Vec<Listener>,
    #[cfg(feature = "tls")]
    tls: Option<headwater::Tls>,
}

impl Listeners {
    /// Checks that the addresses of `--listen`, `--observe` and `--ui` can be resolved, so that a typing error does not
    /// wait for recovery or create a data directory.
    pub(crate) fn check_addresses(&self, observe: Option<&str>, ui: Option<&str>) -> Result<(), Failure> {
        let listen = self.listen.iter().map(|listener| ("--listen", Some(&*listener.address)));
        for (option, address) in listen.chain([("--observe", observe), ("--ui", ui)]) {
            let Some(address) = address else { continue };
            if !host_and_port(address).is_ok_and(|(host, _)| !host.is_empty()) {
                return Err(Failure::usage(format!(
                    "invalid address {address:?} for {option}; use HOST:PORT with a port up to 65535, such as \
                     127.0.0.1:9092, or the host 0.0.0.0 for all interfaces"
                )));
            }
            // This is no usage error, because DNS can fail for a while, and the service manager should try again.
            address.to_socket_addrs().map_err(|error| {
                Failure::new(Exit::Failed, "listen", format!("cannot resolve {address:?} for {option}: {error}"))
            })?;
        }
        Ok(())
    }

    /// Opens every `--listen` address.
    pub(super) fn open(&self, broker: &Broker, settings: &[Setting]) -> Result<OpenListeners, Failure> {
        if self.advertised.len() > 1 && self.advertised.len() != self.listen.len() {
            return Err(Failure::usage("wrong number of --advertised options; pass one in total, or one per --listen"));
        }
        #[cfg(feature = "tls")]
        let mut open = OpenListeners { ports: Vec::new(), tls: self.tls()? };
        #[cfg(not(feature = "tls"))]
        let mut open = OpenListeners { ports: Vec::new() };
        for (at, ListenerSpec { protocol, address }) in self.listen.iter().enumerate() {
            let Protocol { has_tls, has_sasl: has_logins } = protocol.unwrap_or(self.default_protocol());
            let delay = Duration::from_millis(self.group_initial_rebalance_delay_ms.into());
            let mut port = settings::apply_to_listener(settings, broker.port().group_initial_rebalance_delay(delay));
            if let Some((host, number)) = self.advertised.get(at).or(self.advertised.first()) {
                port = port.advertised(host, *number);
            }
            if self.allow_insecure {
                port = port.allow_insecure();
            }
            if self.any_replication_factor {
                port = port.any_replication_factor();
            }
            if has_tls {
                port = self.with_tls(port, &open)?;
            }
            if has_logins {
                port = port.sasl(match self.sasl {
                    Some(SaslMode::Plain) => Sasl::scram().and_plain(),
                    Some(SaslMode::Scram) | None => Sasl::scram(),
                });
            }
            open.ports
                .push(port.listen(address).map_err(|error| explain_insecure(address, "--allow-insecure", error))?);
        }
        let bound = Vec::from_iter(open.ports.iter().map(|port| port.addr()));
        for (address, own) in self.listen.iter().map(|listener| &listener.address).zip(&bound) {
            for other in unserved(address.to_socket_addrs().into_iter().flatten(), own.port(), &bound) {
                print_stderr(format_args!(
                    "{address} also means {other}; add `--listen {other}` for the clients that use it"
                ));
            }
        }
        Ok(open)
    }

    /// Returns whether any Kafka listener requires SASL.
    pub(super) fn requires_login(&self) -> bool {
        self.listen.iter().any(|listener| listener.protocol.unwrap_or(self.default_protocol()).has_sasl)
    }

    /// Returns the security protocol for a `--listen` address without a prefix such as `SSL://`: TLS if `--tls-cert`
    /// was given, and SASL if `--sasl` was given.
    fn default_protocol(&self) -> Protocol {
        Protocol { has_tls: self.tls_cert.is_some(), has_sasl: self.sasl.is_some() }
    }

    /// Opens the HTTP listener for metrics and health checks, which has neither TLS nor authentication.
    pub(crate) fn monitoring(&self, broker: &Broker, address: &str) -> Result<MetricsListener, Failure> {
        self.http_listener_builder(broker, address, self.observe_insecure).serve_metrics(address).map_err(|error| {
            match error {
                Error::InvalidConfig { setting: "listeners", .. } => Failure::usage(format!(
                    "--observe {address} would expose topic and group names to other machines without authentication; \
                 use a loopback address, or pass --observe-insecure; --allow-insecure opens only the Kafka listeners"
                )),
                error => error.into(),
            }
        })
    }

    /// Opens the web UI listener and returns it with its URL. The web UI uses TLS if a certificate is configured, and
    /// requires a login if any Kafka listener requires authentication.
    pub(crate) fn open_web_ui(
        &self,
        broker: &Broker,
        open: &OpenListeners,
        address: &str,
    ) -> Result<(String, MetricsListener), Failure> {
        let mut port = self.http_listener_builder(broker, address, self.ui_insecure);
        let Protocol { has_tls, has_sasl: has_logins } = self.default_protocol();
        if has_tls {
            port = self.with_tls(port, open)?;
        }
        if has_logins || self.requires_login() {
            port = port.sasl(Sasl::scram());
        }
        let port = port.dashboard(address).map_err(|error| match error {
            Error::InvalidConfig { setting: "sasl.enabled.mechanisms", .. } => Failure::usage(format!(
                "browsers would send passwords unencrypted to the web UI at {address}; pass --tls-cert and --tls-key, \
                 or --ui-insecure"
            )),
            error => explain_insecure(address, "--ui-insecure", error),
        })?;
        let protocol = if has_tls { "https" } else { "http" };
        Ok((format!("{protocol}://{}/", self.display_address(port.addr())), port))
    }

    /// Returns a builder for an HTTP listener on `address`. Besides IP addresses and `localhost`, its DNS rebinding
    /// check accepts one name in the `Host` header: the host name in `address`, or else the first `--advertised` host.
    fn http_listener_builder(&self, broker: &Broker, address: &str, is_insecure: bool) -> ListenerBuilder {
        let port = if is_insecure { broker.port().allow_insecure() } else { broker.port() };
        // IP addresses and `localhost` are always accepted as the `Host` header.
        let is_name = |host: &str| !host.starts_with('[') && host != "localhost" && host.parse::<IpAddr>().is_err();
        let named = address.rsplit_once(':').filter(|(host, _)| is_name(host));
        match (named, self.advertised.first()) {
            (Some((host, _)), _) => port.advertised(host, 0),
            (None, Some((host, number))) => port.advertised(host, *number),
            (None, None) => port,
        }
    }

    /// Returns the `HOST:PORT` to print for a listener bound to `address`. A wildcard address is replaced by the first
    /// `--advertised` host, or by `localhost`.
    pub(crate) fn display_address(&self, address: SocketAddr) -> String {
        if !address.ip().is_unspecified() {
            return address.to_string();
        }
        match self.advertised.first() {
            Some((host, _)) if host.contains(':') => format!("[{host}]:{}", address.port()),
            Some((host, _)) => format!("{host}:{}", address.port()),
            None => format!("localhost:{}", address.port()),
        }
    }

    #[cfg(feature = "tls")]
    fn tls(&self) -> Result<Option<headwater::Tls>, Failure> {
        let (Some(certificate), Some(key)) = (&self.tls_cert, &self.tls_key) else { return Ok(None) };
        // `Tls::pem` needs a CA file. Without `--tls-client-ca` no client certificate is verified, so the server's own
        // certificate serves as a placeholder.
        let authorities = self.tls_client_ca.as_ref().unwrap_or(certificate);
        Ok(Some(headwater::Tls::pem(certificate, key, authorities)?))
    }

    #[cfg(feature = "tls")]
    fn with_tls(&self, port: ListenerBuilder, open: &OpenListeners) -> Result<ListenerBuilder, Failure> {
        let tls =
            open.tls.clone().ok_or_else(|| Failure::usage("a listener with TLS needs --tls-cert and --tls-key"))?;
        let port = port.tls(tls);
        Ok(if self.tls_client_ca.is_some() { port.client_auth(headwater::ClientAuth::Required) } else { port })
    }

    #[cfg(not(feature = "tls"))]
    fn with_tls(&self, _: ListenerBuilder, _: &OpenListeners) -> Result<ListenerBuilder, Failure> {
        Err(Failure::usage(crate::exit::NO_TLS))
    }
}

impl OpenListeners {
    /// Reloads the TLS certificate. If that fails, the old one stays in use.
    pub(crate) fn reload_certificate(&self) -> Result<(), Error> {
        #[cfg(feature = "tls")]
        if let Some(tls) = &self.tls {
            tls.reload()?;
        }
        Ok(())
    }
}

/// Rewrites the library's errors about insecure listeners in terms of command-line options. `consent` is the option that
/// would allow this listener.
fn explain_insecure(address: &str, consent: &str, error: Error) -> Failure {
    match error {
        Error::InvalidConfig { setting: "listeners", .. } => Failure::usage(format!(
            "{address} is reachable from other machines, so it needs both TLS and authentication; pass --tls-cert, \
             --tls-key and --sasl scram, or {consent}"
        )),
        Error::InvalidConfig { setting: "sasl.enabled.mechanisms", .. } => Failure::usage(format!(
            "--sasl plain would send passwords unencrypted to {address}; pass --tls-cert and --tls-key, use \
             --sasl scram, or pass {consent}"
        )),
        error => error.into(),
    }
}

/// Returns those of a name's `resolved` addresses on whose `port` none of the `bound` sockets listens.
fn unserved(resolved: impl Iterator<Item = SocketAddr>, port: u16, bound: &[SocketAddr]) -> Vec<SocketAddr> {
    let is_served = |ip: IpAddr| {
        let mut hosts = bound.iter().filter(|socket| socket.port() == port).map(SocketAddr::ip);
        hosts.any(|host| host == ip || host.is_unspecified() && host.is_ipv4() == ip.is_ipv4())
    };
    resolved.map(|address| SocketAddr::new(address.ip(), port)).filter(|address| !is_served(address.ip())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_address_of_a_name_has_the_bound_port_and_is_left_out_if_it_is_served() {
        let parse = |text: &str| Vec::from_iter(text.split(' ').map(|it| it.parse::<SocketAddr>().expect("valid")));
        let hints = |bound| unserved(parse("[::1]:0 127.0.0.1:0").into_iter(), 9, &parse(bound));
        assert_eq!(hints("[::1]:9 127.0.0.1:10"), parse("127.0.0.1:9"));
        assert_eq!(hints("[::1]:9 127.0.0.1:9"), []);
        assert_eq!(hints("[::1]:9 0.0.0.0:9"), []);
    }
}

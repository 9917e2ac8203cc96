//! The ports that `headwater serve` opens for clients: where, and how they are secured.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use headwater::{Broker, Error, MetricsPort, Port, PortBuilder, Sasl};

use crate::exit::{Failure, note};

#[derive(Args)]
#[command(next_help_heading = "Options for listeners")]
pub(crate) struct Listeners {
    /// Where to listen; may be given several times. Each listener has TLS and logins where these are set up, or what
    /// Kafka's PLAINTEXT://, SSL://, SASL_PLAINTEXT:// or SASL_SSL:// before the address says
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:9092", value_parser = listener)]
    listen: Vec<Listener>,
    /// What clients are told to connect to, where that is another address than the one they came by: one for all
    /// listeners, or one for each in their order
    #[arg(long, value_name = "HOST:PORT", value_parser = host_and_port)]
    advertised: Vec<(String, u16)>,
    /// The certificate that listeners show, a file in PEM. It is read anew every minute
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The certificate's private key
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Lets in only clients with a certificate that this authority has signed, a file in PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_client_ca: Option<PathBuf>,
    /// Has clients log in, with the names and passwords of `headwater users`
    #[arg(long, value_enum)]
    sasl: Option<Logins>,
    /// Allows what lets strangers in, or listen: addresses that other machines can reach without both TLS and a proof of
    /// who one is
    #[arg(long)]
    allow_insecure: bool,
    /// Makes topics also for clients that ask for more replicas than the one that there is
    #[arg(long)]
    any_replication_factor: bool,
    /// Wait this long for more members before the first rebalance of an empty classic group. Kafka's default is 3000
    #[arg(long, value_name = "MS", default_value_t = 0)]
    group_initial_rebalance_delay_ms: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Logins {
    /// By SCRAM, which does not say the password
    Scram,
    /// By SCRAM or PLAIN, which does, and needs TLS
    Plain,
}

#[derive(Clone)]
struct Listener {
    /// `None` has all that is set up.
    protocol: Option<Protocol>,
    address: String,
}

#[derive(Clone, Copy)]
struct Protocol {
    has_tls: bool,
    has_logins: bool,
}

fn listener(text: &str) -> Result<Listener, String> {
    let Some((protocol, address)) = text.split_once("://") else {
        return Ok(Listener { protocol: None, address: text.into() });
    };
    let (has_tls, has_logins) = match protocol.to_ascii_uppercase().as_str() {
        "PLAINTEXT" => (false, false),
        "SSL" => (true, false),
        "SASL_PLAINTEXT" => (false, true),
        "SASL_SSL" => (true, true),
        _ => return Err(format!("{protocol:?} is none of PLAINTEXT, SSL, SASL_PLAINTEXT and SASL_SSL")),
    };
    Ok(Listener { protocol: Some(Protocol { has_tls, has_logins }), address: address.into() })
}

fn host_and_port(text: &str) -> Result<(String, u16), String> {
    let (host, port) = text.rsplit_once(':').ok_or("a port is missing, as in broker.example:9092")?;
    let port = port.parse().map_err(|_| format!("{port:?} is no port"))?;
    Ok((host.trim_start_matches('[').trim_end_matches(']').into(), port))
}

/// Ports that are open.
pub(crate) struct Open {
    pub(crate) ports: Vec<Port>,
    #[cfg(feature = "tls")]
    tls: Option<headwater::Tls>,
    /// What was wrong with the certificate when it was last looked at.
    complaint: Option<String>,
}

impl Listeners {
    /// Opens them, and tells of each.
    pub(crate) fn open(&self, broker: &Broker, mut tell: impl FnMut(SocketAddr)) -> Result<Open, Failure> {
        if self.advertised.len() > 1 && self.advertised.len() != self.listen.len() {
            return Err(Failure::usage("--advertised is given once for all listeners, or once for each --listen"));
        }
        #[cfg(feature = "tls")]
        let mut open = Open { ports: Vec::new(), tls: self.tls()?, complaint: None };
        #[cfg(not(feature = "tls"))]
        let mut open = Open { ports: Vec::new(), complaint: None };
        let mut asks_for_users = false;
        for (at, Listener { protocol, address }) in self.listen.iter().enumerate() {
            let Protocol { has_tls, has_logins } = protocol.unwrap_or(self.all());
            let delay = Duration::from_millis(self.group_initial_rebalance_delay_ms.into());
            let mut port = broker.port().group_initial_rebalance_delay(delay);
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
                port = self.secured(port, &open)?;
            }
            if has_logins {
                port = port.sasl(match self.sasl {
                    Some(Logins::Plain) => Sasl::scram().and_plain(),
                    Some(Logins::Scram) | None => Sasl::scram(),
                });
                asks_for_users = true;
            }
            let port = port.listen(address).map_err(|error| insecure(address, error))?;
            tell(port.addr());
            open.ports.push(port);
        }
        if asks_for_users && broker.users().list().is_ok_and(|users| users.is_empty()) {
            note(
                "nobody can log in yet: `headwater users add NAME --dir DIR` adds somebody while no broker has the directory",
            );
        }
        Ok(open)
    }

    /// What is set up, and a listener has that does not say otherwise.
    fn all(&self) -> Protocol {
        Protocol { has_tls: self.tls_cert.is_some(), has_logins: self.sasl.is_some() }
    }

    /// Opens a port for monitoring, which has neither TLS nor logins.
    pub(crate) fn monitoring(&self, broker: &Broker, address: &str) -> Result<MetricsPort, Failure> {
        self.for_pages(broker, address).observe(address).map_err(|error| match error {
            Error::InvalidConfig { setting: "listeners", .. } => Failure::usage(format!(
                "whoever reaches {address} would read the names of topics and groups: observe at an address of this machine, \
                 or say --allow-insecure"
            )),
            error => error.into(),
        })
    }

    /// Opens a port for the live page, and says what a browser is to open. It has TLS if that is set up, and logins if any
    /// listener has them.
    pub(crate) fn page(&self, broker: &Broker, open: &Open, address: &str) -> Result<(String, MetricsPort), Failure> {
        let mut port = self.for_pages(broker, address);
        let Protocol { has_tls, has_logins } = self.all();
        if has_tls {
            port = self.secured(port, open)?;
        }
        if has_logins || self.listen.iter().any(|listener| listener.protocol.is_some_and(|own| own.has_logins)) {
            port = port.sasl(Sasl::scram());
        }
        let port = port.dashboard(address).map_err(|error| match error {
            Error::InvalidConfig { setting: "sasl.enabled.mechanisms", .. } => Failure::usage(format!(
                "browsers say passwords as they are, and whoever listens at {address} would read them: say --tls-cert and \
                 --tls-key; --allow-insecure does without"
            )),
            error => insecure(address, error),
        })?;
        let protocol = if has_tls { "https" } else { "http" };
        Ok((format!("{protocol}://{}/", self.reached(port.addr())), port))
    }

    /// A port that is asked by the name that its address has, or else by the one that clients are told.
    fn for_pages(&self, broker: &Broker, address: &str) -> PortBuilder {
        let port = if self.allow_insecure { broker.port().allow_insecure() } else { broker.port() };
        // By the others it is always asked for.
        let is_name = |host: &str| !host.starts_with('[') && host != "localhost" && host.parse::<IpAddr>().is_err();
        let named = address.rsplit_once(':').filter(|(host, _)| is_name(host));
        match (named, self.advertised.first()) {
            (Some((host, _)), _) => port.advertised(host, 0),
            (None, Some((host, number))) => port.advertised(host, *number),
            (None, None) => port,
        }
    }

    /// What leads to a port that listens there: where that is everywhere, the name that clients are told, or this machine.
    pub(crate) fn reached(&self, address: SocketAddr) -> String {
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
        // Where clients need no certificate nobody's is looked at, and the own one stands where authorities would.
        let authorities = self.tls_client_ca.as_ref().unwrap_or(certificate);
        Ok(Some(headwater::Tls::pem(certificate, key, authorities)?))
    }

    #[cfg(feature = "tls")]
    fn secured(&self, port: PortBuilder, open: &Open) -> Result<PortBuilder, Failure> {
        let tls =
            open.tls.clone().ok_or_else(|| Failure::usage("a listener with TLS needs --tls-cert and --tls-key"))?;
        let port = port.tls(tls);
        Ok(if self.tls_client_ca.is_some() { port.client_auth(headwater::ClientAuth::Required) } else { port })
    }

    #[cfg(not(feature = "tls"))]
    fn secured(&self, _: PortBuilder, _: &Open) -> Result<PortBuilder, Failure> {
        Err(Failure::usage(crate::exit::NO_TLS))
    }
}

impl Open {
    /// Takes up a certificate that was renewed, and complains once of one that is of no use: the old one stays.
    pub(crate) fn renew(&mut self) {
        #[cfg(feature = "tls")]
        let complaint = self.tls.as_ref().and_then(|tls| tls.reload().err()).map(|error| error.to_string());
        #[cfg(not(feature = "tls"))]
        let complaint = None;
        if let Some(words) = complaint.as_ref().filter(|words| self.complaint.as_ref() != Some(*words)) {
            note(format_args!("the certificate that was loaded stays in use: {words}"));
        }
        self.complaint = complaint;
    }
}

/// Says in the program's words why an address or a login is not secure enough.
fn insecure(address: &str, error: Error) -> Failure {
    match error {
        Error::InvalidConfig { setting: "listeners", .. } => Failure::usage(format!(
            "{address} can be reached from other machines, and does not both encrypt and know who comes: --tls-cert and \
             --tls-key with --sasl scram do; --allow-insecure does without"
        )),
        Error::InvalidConfig { setting: "sasl.enabled.mechanisms", .. } => Failure::usage(format!(
            "whoever listens at {address} would read the passwords of --sasl plain: say --tls-cert and --tls-key, or --sasl \
             scram; --allow-insecure does without"
        )),
        error => error.into(),
    }
}

//! How the program reaches a broker that runs: in the clear or by TLS, as nobody in particular or as a user.

use std::env::var;
use std::fs::read_to_string;
use std::io::{self, IsTerminal, stderr, stdin};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use console::Term;
use headwater::SaslMechanism;
use headwater::client::{Client, Dial, Login, Stream};

use crate::exit::Failure;

/// How long connecting may take.
const CONNECT: Duration = Duration::from_secs(10);
/// Where the password is looked for, if no file is named.
const PASSWORD: &str = "HEADWATER_PASSWORD";
/// Where systems keep the authorities that they believe, unless `SSL_CERT_FILE` says otherwise.
#[cfg(feature = "tls")]
const SYSTEM_AUTHORITIES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// What a broker may want that is secured.
#[derive(Args)]
#[command(next_help_heading = "Options for a broker with TLS and logins")]
pub(crate) struct Secured {
    /// Speaks TLS with the broker
    #[arg(long, global = true)]
    tls: bool,
    /// Who signs the broker's certificate: a file in PEM [default: whom this system believes]
    #[arg(long, value_name = "FILE", global = true)]
    tls_ca: Option<PathBuf>,
    /// A certificate to show to the broker, in PEM
    #[arg(long, value_name = "FILE", requires = "tls_key", global = true)]
    tls_cert: Option<PathBuf>,
    /// The certificate's private key
    #[arg(long, value_name = "FILE", requires = "tls_cert", global = true)]
    tls_key: Option<PathBuf>,
    /// Logs in under this name
    #[arg(long, value_name = "NAME", global = true)]
    user: Option<String>,
    /// The password's file [default: the variable HEADWATER_PASSWORD, or else you are asked]
    #[arg(long, value_name = "FILE", requires = "user", global = true)]
    password_file: Option<PathBuf>,
    /// How the password is proven
    #[arg(long, value_enum, default_value = "scram-sha-256", requires = "user", global = true)]
    mechanism: Mechanism,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mechanism {
    #[value(name = "scram-sha-256")]
    ScramSha256,
    #[value(name = "scram-sha-512")]
    ScramSha512,
    /// It is sent as it is, and needs TLS
    Plain,
}

/// Puts TLS around a connection to a host, or nothing.
type Wrap = Box<dyn Fn(&str, TcpStream) -> io::Result<Box<dyn Stream>> + Send>;

impl Secured {
    /// Connects to one of the nodes that are named, with commas between them.
    pub(crate) fn connect(&self, addresses: &str) -> Result<Client, Failure> {
        let addresses: Vec<String> = addresses.split(',').map(str::to_owned).collect();
        let has_port = |address: &String| {
            address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        if let Some(address) = addresses.iter().find(|address| !has_port(address)) {
            return Err(Failure::usage(format!("{address:?} has no port; a broker is at one such as localhost:9092")));
        }
        let wrap = self.wrap()?;
        let dial: Dial = Box::new(move |address, patience| {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            wrap(host.trim_start_matches('[').trim_end_matches(']'), dial(address, patience)?)
        });
        Ok(Client::connect(addresses, dial, self.login()?)?)
    }

    /// Whether anything was said.
    pub(crate) fn is_given(&self) -> bool {
        self.speaks_tls() || self.user.is_some()
    }

    /// Whether somebody could listen in on the way to a broker.
    pub(crate) fn is_overheard(&self, addresses: &str) -> bool {
        let is_far = |address: SocketAddr| !address.ip().to_canonical().is_loopback();
        // An address that is none is told of by whoever connects.
        !self.speaks_tls() && addresses.split(',').flat_map(str::to_socket_addrs).flatten().any(is_far)
    }

    fn speaks_tls(&self) -> bool {
        self.tls || [&self.tls_ca, &self.tls_cert, &self.tls_key].into_iter().any(Option::is_some)
    }

    #[cfg(feature = "tls")]
    fn wrap(&self) -> Result<Wrap, Failure> {
        use headwater::client::ClientTls;
        if !self.speaks_tls() {
            return Ok(Box::new(|_, socket| Ok(Box::new(socket))));
        }
        let system = || {
            let named = std::env::var_os("SSL_CERT_FILE").map(PathBuf::from);
            named.or_else(|| SYSTEM_AUTHORITIES.iter().map(PathBuf::from).find(|file| file.is_file()))
        };
        let authorities = self.tls_ca.clone().or_else(system);
        let authorities = authorities.ok_or_else(|| {
            Failure::usage(
                "whom this system believes is not known: --tls-ca FILE names who signs the broker's certificate",
            )
        })?;
        let tls = match (&self.tls_cert, &self.tls_key) {
            (Some(certificate), Some(key)) => ClientTls::with_certificate(certificate, key, &authorities)?,
            _ => ClientTls::new(&authorities)?,
        };
        Ok(Box::new(move |host, socket| tls.wrap(host, socket)))
    }

    #[cfg(not(feature = "tls"))]
    fn wrap(&self) -> Result<Wrap, Failure> {
        if self.speaks_tls() {
            return Err(Failure::usage(crate::exit::NO_TLS));
        }
        Ok(Box::new(|_, socket| Ok(Box::new(socket))))
    }

    fn login(&self) -> Result<Option<Login>, Failure> {
        let Some(user) = self.user.clone() else { return Ok(None) };
        let mechanism = match self.mechanism {
            Mechanism::ScramSha256 => SaslMechanism::ScramSha256,
            Mechanism::ScramSha512 => SaslMechanism::ScramSha512,
            Mechanism::Plain if self.speaks_tls() => SaslMechanism::Plain,
            Mechanism::Plain => {
                return Err(Failure::usage(
                    "plain sends the password as it is, so that everybody on the way reads it: say --tls",
                ));
            }
        };
        let password = match (&self.password_file, var(PASSWORD)) {
            (Some(file), _) => password_in(file)?,
            (None, Ok(password)) => password,
            (None, Err(_)) if is_attended() => ask(&format!("password of {user}: "))?,
            (None, Err(_)) => {
                return Err(Failure::usage(format!(
                    "the password is missing: --password-file FILE or {PASSWORD} has it"
                )));
            }
        };
        Ok(Some(Login { user, password, mechanism }))
    }
}

fn dial(address: &str, patience: Duration) -> io::Result<TcpStream> {
    let mut failed = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in address.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, CONNECT.min(patience)) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                stream.set_read_timeout(Some(patience))?;
                stream.set_write_timeout(Some(patience))?;
                return Ok(stream);
            }
            Err(error) => failed = error,
        }
    }
    Err(failed)
}

/// The password in a file: its first line.
pub(crate) fn password_in(file: &Path) -> Result<String, Failure> {
    let text = read_to_string(file).map_err(|error| Failure::file(file.display(), &error))?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

/// Whether there is somebody to be asked.
pub(crate) fn is_attended() -> bool {
    stdin().is_terminal()
}

/// Asks for what is not to be seen.
pub(crate) fn ask(what: &str) -> Result<String, Failure> {
    let ask = |terminal: Term| {
        terminal.write_str(what)?;
        terminal.read_secure_line()
    };
    terminal().and_then(ask).map_err(|error| Failure::file("the terminal", &error))
}

/// Where somebody sees what is asked, also if the standard error goes to a file.
fn terminal() -> io::Result<Term> {
    if stderr().is_terminal() {
        return Ok(Term::stderr());
    }
    #[cfg(unix)]
    {
        let terminal = std::fs::File::options().read(true).write(true).open("/dev/tty")?;
        Ok(Term::read_write_pair(terminal.try_clone()?, terminal))
    }
    #[cfg(not(unix))]
    Ok(Term::stdout())
}

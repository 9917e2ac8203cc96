//! Starts and stops the servers under test. Each cell gets a new process and an empty directory.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use headwater::Broker;

use crate::jetstream::{self, Publishing};
use crate::{Result, kafka};

/// Time limit for a server to start listening.
const START: Duration = Duration::from_secs(20);
/// The first argument that makes this program run as a server.
pub(crate) const SERVE: &str = "--serve";

/// A server implementation under test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Headwater,
    /// The "plain sockets" baseline, which only responds to produce and fetch requests.
    Hollow,
    JetStream {
        program: PathBuf,
        version: (u32, u32, u32),
    },
}

impl Kind {
    pub(crate) fn name(&self) -> String {
        match self {
            Kind::Headwater => "Headwater".into(),
            Kind::Hollow => "plain sockets".into(),
            Kind::JetStream { version: (major, minor, patch), .. } => format!("JetStream {major}.{minor}.{patch}"),
        }
    }

    /// Identifies a nats-server executable by running it with `--version`.
    pub(crate) fn jet_stream(program: &Path) -> Result<Self> {
        let output = Command::new(program).arg("--version").output()?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let unknown = || format!("cannot parse the version of {} from {text:?}", program.display());
        let (_, version) = text.trim().rsplit_once('v').ok_or_else(unknown)?;
        let numbers: Vec<u32> = version.split('.').filter_map(|number| number.parse().ok()).collect();
        let [major, minor, patch] = numbers[..] else { return Err(unknown().into()) };
        Ok(Kind::JetStream { program: program.to_owned(), version: (major, minor, patch) })
    }

    /// Returns whether the server can fsync before it acks.
    pub(crate) fn syncs(&self) -> bool {
        match self {
            Kind::Headwater => true,
            Kind::JetStream { version, .. } => *version >= (2, 10, 0),
            Kind::Hollow => false,
        }
    }

    /// Returns whether the server supports JetStream's fast ingest, in which one ack covers many messages.
    pub(crate) fn ingests_fast(&self) -> bool {
        matches!(self, Kind::JetStream { version, .. } if *version >= (2, 14, 0))
    }
}

/// The server configuration that a cell needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Setup {
    /// Number of Kafka partitions or JetStream streams.
    pub(crate) partitions: usize,
    /// Whether to configure JetStream to fsync before each ack. Kafka clients request that with `acks` instead.
    pub(crate) syncs: bool,
    pub(crate) publishing: Publishing,
}

/// A running server process. Dropping it kills the process and removes its directory.
pub(crate) struct Server {
    child: Child,
    pub(crate) address: SocketAddr,
    dir: PathBuf,
}

impl Server {
    /// Starts a server and returns once it accepts writes.
    pub(crate) fn start(kind: &Kind, setup: Setup, dir: &Path) -> Result<Self> {
        let dir = dir.join("cell");
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        fs::create_dir_all(&dir)?;
        // Pick a free port. Another process could take it before the server binds, but that is unlikely.
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        let mut command = match kind {
            Kind::Headwater | Kind::Hollow => {
                let mut command = Command::new(std::env::current_exe()?);
                command.arg(SERVE).arg(if *kind == Kind::Hollow { "hollow" } else { "headwater" });
                command.arg(address.to_string()).arg(dir.join("data"));
                command
            }
            Kind::JetStream { program, .. } => {
                let config = dir.join("nats.conf");
                let sync = if setup.syncs { "sync_interval: always" } else { "" };
                let text = format!(
                    "listen: \"{address}\"\nmax_connections: 10000\njetstream {{ store_dir: \"{}\"\n {sync} }}\n",
                    dir.join("data").display()
                );
                fs::write(&config, text)?;
                let mut command = Command::new(program);
                command.arg("-c").arg(config);
                command
            }
        };
        let log = File::create(dir.join("log"))?;
        command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log);
        let server = Self { child: command.spawn()?, address, dir };
        server.prepare(kind, setup).map_err(|error| format!("{error}; {}", server.last_words()))?;
        Ok(server)
    }

    /// Waits until the server listens, then creates the topic or the streams.
    fn prepare(&self, kind: &Kind, setup: Setup) -> Result<()> {
        let since = Instant::now();
        while let Err(error) = TcpStream::connect(self.address) {
            if since.elapsed() > START {
                return Err(error.into());
            }
            thread::sleep(Duration::from_millis(5));
        }
        let Setup { partitions, publishing, .. } = setup;
        match kind {
            Kind::Hollow => Ok(()),
            Kind::Headwater => kafka::Link::new(self.address)?.create_topic(partitions),
            Kind::JetStream { .. } => jetstream::Link::new(self.address)?.create_streams(partitions, publishing),
        }
    }

    /// Returns the last line of the server's log, for an error message.
    fn last_words(&self) -> String {
        let log = File::open(self.dir.join("log")).map(BufReader::new);
        let last = log.ok().and_then(|log| log.lines().map_while(std::io::Result::ok).last());
        last.map_or("its log is empty".into(), |line| format!("its log ends with {line:?}"))
    }

    /// Returns the server's anonymous resident memory in bytes. File-backed pages are excluded, because the kernel can
    /// reclaim them.
    pub(crate) fn memory(&self) -> Result<f64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).ok_or("no RssAnon in /proc")?;
        let kib: f64 = line.trim().trim_end_matches(" kB").parse()?;
        Ok(kib * 1024.0)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Ignore errors. If the server has already exited, the cell has reported that failure.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Runs a server in a child process, until the parent kills it or exits.
pub(crate) fn serve(mut words: impl Iterator<Item = String>) -> Result<()> {
    let mut word = || words.next().ok_or("usage: --serve headwater|hollow ADDRESS DIR");
    let (what, address, dir) = (word()?, word()?, word()?);
    let broker = match what.as_str() {
        "hollow" => {
            let listener = TcpListener::bind(address)?;
            thread::spawn(move || kafka::hollow::serve(&listener));
            None
        }
        _ => {
            let broker = Broker::open(dir)?;
            let port = broker.port().max_connections_per_address(4096).listen(address)?;
            Some((broker, port))
        }
    };
    // Standard input closes when the parent exits.
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    drop(broker);
    Ok(())
}

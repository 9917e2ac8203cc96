//! The JetStream cluster: three servers with three replicas per stream, and clients that wait for the ack of each
//! message.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::Result;
use crate::callers::{Load, Rate, call};

const PATIENCE: Duration = Duration::from_secs(30);
/// Response timeout during startup, when there may be no leader yet.
const LEADERLESS: Duration = Duration::from_secs(3);

/// A cluster of three nats-server processes.
pub(crate) struct Cluster {
    servers: Vec<Child>,
    ports: Vec<u16>,
    /// Number of streams, equal to the number of Headwater partitions.
    streams: usize,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for server in &mut self.servers {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

impl Cluster {
    /// Starts three servers with `sync` as their `sync_interval`, and creates the streams.
    pub(crate) fn start(program: &Path, dir: &Path, sync: &str, streams: usize) -> Result<Self> {
        let dir = dir.join("jetstream");
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::create_dir_all(&dir)?;
        let listeners = (0..6).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<Vec<_>>>()?;
        let ports = listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect::<Result<Vec<u16>>>()?;
        drop(listeners);
        let (ports, routes) = ports.split_at(3);
        let all: Vec<String> = routes.iter().map(|port| format!("nats://127.0.0.1:{port}")).collect();
        let mut cluster = Self { servers: Vec::new(), ports: ports.to_vec(), streams };
        for at in 0..3 {
            let config = dir.join(format!("{at}.conf"));
            std::fs::write(
                &config,
                format!(
                    "server_name: s{at}\nlisten: 127.0.0.1:{}\nmax_payload: 8MB\n\
                     jetstream {{ max_file_store: 200GB, store_dir: \"{}\", sync_interval: {sync} }}\n\
                     cluster {{ name: c, listen: 127.0.0.1:{}, routes: [{}] }}\n",
                    ports[at],
                    dir.join(format!("data-{at}")).display(),
                    routes[at],
                    all.join(", ")
                ),
            )?;
            let server =
                Command::new(program).arg("-c").arg(&config).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
            cluster.servers.push(server);
        }
        let since = Instant::now();
        loop {
            match cluster.create_streams() {
                Ok(()) => return Ok(cluster),
                Err(error) if since.elapsed() > PATIENCE => return Err(error),
                Err(_) => std::thread::sleep(Duration::from_millis(200)),
            }
        }
    }

    fn create_streams(&self) -> Result<()> {
        // A request gets no response until the cluster and the stream have a leader. `start` retries after the timeout.
        let mut link = Link::new(self.ports[0])?;
        link.stream.get_ref().set_read_timeout(Some(LEADERLESS))?;
        for at in 0..self.streams {
            let config = format!(
                "{{\"name\":\"S{at}\",\"subjects\":[\"s.{at}\"],\"storage\":\"file\",\"num_replicas\":3,\"max_bytes\":2000000000}}"
            );
            link.ask(&format!("$JS.API.STREAM.CREATE.S{at}"), config.as_bytes())?;
        }
        (0..self.streams).try_for_each(|at| link.ask(&format!("s.{at}"), b"first"))
    }

    pub(crate) fn load(&self, load: Load) -> Result<Rate> {
        let value = vec![7; load.records * load.bytes];
        call(load.callers, load.time, |at| {
            let (mut link, value, mut turn) = (Link::new(self.ports[0])?, &value, load.turns(at, self.streams));
            Ok(move || link.ask(&format!("s.{}", turn()), value))
        })
    }
}

/// A connection to a NATS server.
struct Link {
    stream: BufReader<TcpStream>,
    line: Vec<u8>,
}

impl Link {
    fn new(port: u16) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let mut link = Self { stream: BufReader::new(stream), line: Vec::new() };
        // Each connection needs a unique inbox, because the server sends a reply to every subscriber of the inbox.
        let inbox = format!("_INBOX.{}", link.stream.get_ref().local_addr()?.port());
        let hello = format!("CONNECT {{\"verbose\":false,\"pedantic\":false}}\r\nSUB {inbox} 1\r\nPING\r\n");
        link.stream.get_mut().write_all(hello.as_bytes())?;
        while link.read_line()? != b"PONG" {}
        Ok(link)
    }

    fn read_line(&mut self) -> Result<&[u8]> {
        self.line.clear();
        self.stream.read_until(b'\n', &mut self.line)?;
        match self.line.strip_suffix(b"\r\n") {
            None => Err("the server has closed the connection".into()),
            Some(line) if line.starts_with(b"-ERR") => Err(String::from_utf8_lossy(line).into()),
            Some(line) => Ok(line),
        }
    }

    /// Publishes a message and waits for the reply.
    fn ask(&mut self, subject: &str, body: &[u8]) -> Result<()> {
        let inbox = format!("_INBOX.{}", self.stream.get_ref().local_addr()?.port());
        let mut message = format!("PUB {subject} {inbox} {}\r\n", body.len()).into_bytes();
        message.extend_from_slice(body);
        message.extend_from_slice(b"\r\n");
        self.stream.get_mut().write_all(&message)?;
        loop {
            let line = self.read_line()?;
            if line == b"PING" {
                self.stream.get_mut().write_all(b"PONG\r\n")?;
                continue;
            }
            if !line.starts_with(b"MSG ") {
                continue;
            }
            let length = line.rsplit(|byte| *byte == b' ').next().unwrap_or_default();
            let length: usize = std::str::from_utf8(length)?.parse()?;
            let mut answer = vec![0; length + 2];
            self.stream.read_exact(&mut answer)?;
            let has_failed = answer.windows(7).any(|part| part == b"\"error\"");
            return if has_failed { Err(String::from_utf8_lossy(&answer).into()) } else { Ok(()) };
        }
    }
}

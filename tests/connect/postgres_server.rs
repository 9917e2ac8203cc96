//! A throwaway PostgreSQL server on a free loopback port. The benchmarks use this file too.
#![allow(dead_code, reason = "each user needs a different part")]

use std::cell::Cell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

/// Returns the command for one of PostgreSQL's programs, from the directory in `PG_BIN`.
pub(crate) fn bin(name: &str) -> Command {
    let mut command = Command::new(program(name));
    command.env_clear().env("PGCLIENTENCODING", "UTF8");
    command
}

fn program(name: &str) -> PathBuf {
    Path::new(&std::env::var_os("PG_BIN").expect("PG_BIN names PostgreSQL's bin directory")).join(name)
}

/// Runs a command, and returns its trimmed output or its error output.
fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
    let text = |bytes| String::from_utf8_lossy(bytes).trim_end_matches('\n').to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// A server with `wal_level=logical` and the superuser `postgres`. Dropping it stops it and deletes its files.
///
/// `fsync` is off unless the settings turn it on: a killed server loses nothing that it has written. The files are in
/// the directory `HEADWATER_TMPFS`, if that is set.
pub(crate) struct Server {
    root: TempDir,
    port: u16,
    /// Whether the server runs as the system user `postgres`, because it refuses to run as root.
    changes_user: bool,
    process: Option<Child>,
}

impl Server {
    /// Starts a server that trusts every user.
    pub(crate) fn start() -> Self {
        Self::start_with(&[])
    }

    /// Starts a server that trusts every user, with more lines for `postgresql.conf`.
    pub(crate) fn start_with(settings: &[&str]) -> Self {
        Self::create(settings, "host all all 127.0.0.1/32 trust").launch()
    }

    /// Starts a server that asks for SCRAM on TCP connections. `password` is that of `postgres`.
    pub(crate) fn start_scram(password: &str) -> Self {
        Self::create(&[], "host all all 127.0.0.1/32 scram-sha-256").launch().with_password(password)
    }

    /// Starts a server that asks for TLS and SCRAM on TCP connections. Its certificate names `127.0.0.1`, and is signed
    /// by [`Self::ca_file`]. So is `client.crt` in [`Self::directory`], which names `postgres` and has the key `client.key`.
    pub(crate) fn start_tls(password: &str) -> Self {
        let settings =
            ["ssl=on", "ssl_cert_file='../server.crt'", "ssl_key_file='../server.key'", "ssl_ca_file='../ca.crt'"];
        let server = Self::create(&settings, "hostssl all all 127.0.0.1/32 scram-sha-256");
        let parameters = |name: &str| {
            let mut parameters = rcgen::CertificateParams::new([name.to_owned()]).expect("a valid name");
            parameters.distinguished_name.push(rcgen::DnType::CommonName, name);
            (parameters, rcgen::KeyPair::generate().expect("a key"))
        };
        let (mut authority, key) = parameters("authority");
        authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        server.write("ca.crt", &authority.self_signed(&key).expect("signed").pem());
        let issuer = rcgen::Issuer::new(authority, key);
        for (file, name) in [("server", "127.0.0.1"), ("client", "postgres")] {
            let (parameters, key) = parameters(name);
            server.write(&format!("{file}.crt"), &parameters.signed_by(&key, &issuer).expect("signed").pem());
            server.write(&format!("{file}.key"), &key.serialize_pem());
        }
        server.launch().with_password(password)
    }

    fn create(settings: &[&str], host_rule: &str) -> Self {
        let parent = std::env::var_os("HEADWATER_TMPFS").map_or_else(std::env::temp_dir, PathBuf::from);
        let root = tempfile::Builder::new().prefix("hw-pg-").tempdir_in(parent).expect("a directory");
        let changes_user = output(Command::new("id").arg("-u")).as_deref() == Ok("0");
        let server = Self { root, port: 0, changes_user, process: None };
        server.give_to_owner(server.directory());
        server.initialize();
        let defaults = "listen_addresses='127.0.0.1'\nwal_level=logical\nfsync=off\nmax_replication_slots=20\n\
                        max_wal_senders=20\ndynamic_shared_memory_type=mmap";
        let sockets = server.directory().display();
        server.write(
            "data/postgresql.conf",
            &format!("{defaults}\nunix_socket_directories='{sockets}'\n{}\n", settings.join("\n")),
        );
        server.write_host_rules(host_rule);
        server
    }

    /// Creates the data directory. `initdb` takes longer than most tests, so its results are kept as tar archives, which
    /// all test processes share. Each server of one test comes from another archive, and so has its own system identifier.
    fn initialize(&self) {
        const ARCHIVES: usize = 3;
        thread_local!(static CREATED: Cell<usize> = const { Cell::new(0) });
        let options = ["--username=postgres", "--auth=trust", "--encoding=UTF8", "--locale=C", "--no-sync", "data"];
        let initdb = || _ = output(self.as_owner("initdb").args(options)).expect("initdb succeeds");
        let number = CREATED.replace(CREATED.get() + 1);
        if number >= ARCHIVES {
            return initdb();
        }
        let installed = program("initdb").metadata().and_then(|it| it.modified()).expect("initdb exists");
        let mut key = DefaultHasher::new();
        (program("initdb"), installed, options, self.changes_user, number).hash(&mut key);
        let archive = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("initdb-{:x}.tar", key.finish()));
        let tar = |mode, path: &Path| {
            output(Command::new("tar").current_dir(self.directory()).arg(mode).arg(path).arg("data"))
                .expect("tar runs");
        };
        let turn = std::fs::File::create(archive.with_extension("lock")).expect("the lock file");
        turn.lock().expect("the lock");
        if archive.exists() {
            drop(turn);
            return tar("-xpf", &archive);
        }
        initdb();
        let partial = archive.with_extension("partial");
        tar("-cf", &partial);
        std::fs::rename(partial, archive).expect("renamed");
    }

    /// Starts on a free port. Another process can take the port first, so this tries several.
    fn launch(mut self) -> Self {
        for _ in 0..5 {
            self.port = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port").port();
            if self.try_start() {
                return self;
            }
        }
        panic!("PostgreSQL does not start:\n{}", self.log());
    }

    fn with_password(self, password: &str) -> Self {
        self.sql("postgres", &format!("ALTER ROLE postgres PASSWORD '{}'", password.replace('\'', "''")));
        self
    }

    /// Returns a command that runs as the owner of the server's files. `name` is in `PG_BIN`, or is an absolute path.
    pub(crate) fn as_owner(&self, name: &str) -> Command {
        let mut command = if self.changes_user { Command::new("setpriv") } else { bin(name) };
        if self.changes_user {
            command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups", "--reset-env"]).arg(program(name));
        }
        command.current_dir(self.directory());
        command
    }

    fn give_to_owner(&self, path: &Path) {
        if self.changes_user {
            output(Command::new("chown").arg("postgres:").arg(path)).expect("the user postgres exists");
        }
    }

    /// Writes a file that only the server's user can read.
    pub(crate) fn write(&self, name: &str, text: &str) {
        let path = self.directory().join(name);
        std::fs::write(&path, text).expect("written");
        output(Command::new("chmod").arg("600").arg(&path)).expect("changed");
        self.give_to_owner(&path);
    }

    fn write_host_rules(&self, rules: &str) {
        self.write("data/pg_hba.conf", &format!("local all all trust\nlocal replication all trust\n{rules}\n"));
    }

    /// Starts the server, and blocks until it accepts connections. Returns `false` if it exits.
    fn try_start(&mut self) -> bool {
        let log =
            std::fs::File::options().create(true).append(true).open(self.directory().join("log")).expect("opened");
        let mut command = self.as_owner("postgres");
        command
            .args(["-D", "data", "-p", &self.port.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        self.process = Some(command.spawn().expect("started"));
        let start = Instant::now();
        while self.try_sql("postgres", "SELECT").is_err() {
            if self.process.take_if(|process| process.try_wait().expect("waited").is_some()).is_some() {
                return false;
            }
            assert!(start.elapsed() < Duration::from_secs(120), "PostgreSQL does not answer:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(10));
        }
        true
    }

    fn shut_down(&mut self, mode: &str) {
        let Some(mut process) = self.process.take() else { return };
        if output(self.as_owner("pg_ctl").args(["stop", "-D", "data", "--no-wait", "--mode", mode])).is_err() {
            let _ = process.kill();
        }
        let _ = process.wait();
    }

    /// Shuts down cleanly.
    pub(crate) fn stop(&mut self) {
        self.shut_down("fast");
    }

    /// Ends all of the server's processes without a checkpoint. The next start runs crash recovery.
    pub(crate) fn crash(&mut self) {
        self.shut_down("immediate");
    }

    /// Starts a stopped or crashed server on the same port. Another process's outgoing connection may hold it briefly.
    pub(crate) fn start_again(&mut self) {
        let start = Instant::now();
        while !self.try_start() {
            assert!(start.elapsed() < Duration::from_secs(90), "PostgreSQL does not start:\n{}", self.log());
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    pub(crate) fn restart(&mut self) {
        self.stop();
        self.start_again();
    }

    /// Replaces the lines of `pg_hba.conf` for TCP connections, and restarts.
    pub(crate) fn set_host_rules(&mut self, rules: &str) {
        self.write_host_rules(rules);
        self.restart();
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// Returns the directory of the Unix socket and the certificates. The data directory is `data` in it.
    pub(crate) fn directory(&self) -> &Path {
        self.root.path()
    }

    pub(crate) fn ca_file(&self) -> PathBuf {
        self.directory().join("ca.crt")
    }

    /// Returns what the server has logged.
    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.directory().join("log")).unwrap_or_default()).into_owned()
    }

    /// Returns the URL of a database for the user `postgres`.
    pub(crate) fn url(&self, database: &str) -> String {
        self.url_as("postgres", database)
    }

    pub(crate) fn url_as(&self, user: &str, database: &str) -> String {
        format!("postgres://{user}@127.0.0.1:{}/{database}", self.port)
    }

    pub(crate) fn create_database(&self, name: &str) {
        self.sql("postgres", &format!("CREATE DATABASE \"{name}\""));
    }

    /// Returns a `psql` command that connects as `postgres` through the Unix socket, and stops at the first error.
    pub(crate) fn psql(&self, database: &str) -> Command {
        let mut command = bin("psql");
        command.args([
            "-XAtqw",
            "-v",
            "ON_ERROR_STOP=1",
            "-U",
            "postgres",
            "-d",
            database,
            "-p",
            &self.port.to_string(),
        ]);
        command.arg("-h").arg(self.directory());
        command
    }

    /// Runs statements in one transaction. Returns a line for each row, with `|` between values and nothing for NULL.
    #[track_caller]
    pub(crate) fn sql(&self, database: &str, sql: &str) -> String {
        match self.try_sql(database, sql) {
            Ok(rows) => rows,
            Err(error) => panic!("{sql}\n{error}"),
        }
    }

    pub(crate) fn try_sql(&self, database: &str, sql: &str) -> Result<String, String> {
        output(self.psql(database).args(["-c", sql]))
    }

    /// Opens a session, in which a transaction can stay open between calls.
    pub(crate) fn session(&self, database: &str) -> Session {
        Session(self.psql(database).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("psql starts"))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.crash();
    }
}

/// A running `psql`. Dropping it rolls its transaction back.
pub(crate) struct Session(Child);

impl Session {
    /// Runs statements, and returns their rows as [`Server::sql`] does.
    pub(crate) fn sql(&mut self, sql: &str) -> String {
        const END: &str = "-- end of the rows --";
        writeln!(self.0.stdin.as_mut().expect("piped"), "{sql};\n\\echo '{END}'").expect("psql is running");
        let mut rows = Vec::new();
        for line in BufReader::new(self.0.stdout.as_mut().expect("piped")).lines() {
            match line.expect("text") {
                line if line == END => return rows.join("\n"),
                line => rows.push(line),
            }
        }
        panic!("psql has failed at: {sql}");
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

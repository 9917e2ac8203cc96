//! Tests of `headwater serve` under `nohup` and under a service manager.
#![cfg(target_os = "linux")]

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixStream};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::support::{directory, run};

const DEADLINE: Duration = Duration::from_secs(120);

/// A daemon, with the sockets that stand in for its service manager and its output. It is killed on drop.
struct Service {
    child: Child,
    manager: UnixDatagram,
    /// Both stdout and stderr.
    output: BufReader<UnixStream>,
    _dir: TempDir,
}

impl Service {
    /// Runs the shell commands `setup`, and then `serve` with `options`. `prepare` gets the daemon's end of the output.
    fn start_with(setup: &str, options: &str, prepare: impl FnOnce(&UnixStream)) -> Self {
        let dir = directory();
        let name = format!("{}-{}", std::process::id(), dir.path().display());
        let address = SocketAddr::from_abstract_name(&name).expect("the name is short enough");
        let manager = UnixDatagram::bind_addr(&address).expect("bind the notification socket");
        let (output, its) = UnixStream::pair().expect("create a socket pair");
        manager.set_read_timeout(Some(DEADLINE)).expect("set a timeout");
        output.set_read_timeout(Some(DEADLINE)).expect("set a timeout");
        prepare(&its);
        let stat = rustix::fs::fstat(&its).expect("stat the socket");
        let script = format!("{setup}\nexec \"$0\" serve --dir data --listen 127.0.0.1:0 {options} 2>&1");
        // The test runner may itself have been started with ignored signals.
        let mut command = Command::new("env");
        command.args(["--default-signal", "sh", "-c", &script, env!("CARGO_BIN_EXE_headwater")]);
        command.env("NOTIFY_SOCKET", format!("@{name}")).env_remove("WATCHDOG_PID").env_remove("WATCHDOG_USEC");
        command.env("JOURNAL_STREAM", format!("{}:{}", stat.st_dev, stat.st_ino));
        let child = command.current_dir(&dir).stdin(Stdio::null()).stdout(OwnedFd::from(its)).spawn();
        Self { child: child.expect("start the daemon"), manager, output: BufReader::new(output), _dir: dir }
    }

    fn start(setup: &str, options: &str) -> Self {
        Self::start_with(setup, options, |_| {})
    }

    /// Returns the notifications up to and including the next one that contains `text`.
    fn notified(&self, text: &str) -> String {
        let (mut all, mut buffer, since) = (String::new(), [0; 4096], Instant::now());
        while !all.contains(text) {
            assert!(since.elapsed() < DEADLINE, "no {text:?} in {all:?}");
            let len = self.manager.recv(&mut buffer).unwrap_or_else(|_| panic!("no {text:?} in {all:?}"));
            all += &format!("{}\n", String::from_utf8_lossy(&buffer[..len]));
        }
        all
    }

    /// Returns the next line of output that contains `text`.
    fn line(&mut self, text: &str) -> String {
        let mut lines = (&mut self.output).lines().map(|line| line.expect("read a line"));
        lines.find(|line| line.contains(text)).unwrap_or_else(|| panic!("no line contains {text:?}"))
    }

    fn address(&mut self) -> String {
        self.line("listening ").replace("listening ", "")
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("send the signal");
    }

    /// Waits for the exit without reading the output, and returns the exit code.
    fn exit_code(&mut self) -> Option<i32> {
        let since = Instant::now();
        self.manager.set_read_timeout(Some(Duration::from_millis(10))).expect("set a timeout");
        loop {
            if let Some(status) = self.child.try_wait().expect("wait for the daemon") {
                return status.code();
            }
            assert!(since.elapsed() < DEADLINE, "the daemon has not exited");
            let _ = self.manager.recv(&mut [0; 4096]);
        }
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn signals_that_were_ignored_at_the_start_stay_ignored() {
    let mut service = Service::start("unset NOTIFY_SOCKET; trap '' HUP INT", "");
    let address = service.address();
    let status = std::fs::read_to_string(format!("/proc/{}/status", service.child.id())).unwrap();
    let ignored = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    assert_eq!(ignored.unwrap() & 0b11, 0b11, "{status}");
    service.signal(Signal::HUP);
    service.signal(Signal::INT);
    assert_eq!(run(&["topics", "list", "--broker", &address]).0, 0);
    service.signal(Signal::TERM);
    assert_eq!(service.exit_code(), Some(0));
}

#[test]
fn sighup_stops_unless_reloading_is_requested() {
    // A process can inherit NOTIFY_SOCKET without being a service, so the variable must not change what SIGHUP does.
    let mut service = Service::start("", "");
    service.address();
    service.signal(Signal::HUP);
    assert_eq!(service.exit_code(), Some(0));

    let mut service = Service::start("unset NOTIFY_SOCKET; trap '' HUP", "--reload-on-sighup");
    service.address();
    service.signal(Signal::HUP);
    assert_eq!(service.line("reload"), "reloaded");
}

#[cfg(feature = "tls")]
#[test]
fn reload_takes_a_renewed_certificate_and_survives_a_mismatched_key() {
    let dir = directory();
    let path = |name: &str| dir.path().join(name).display().to_string();
    for name in ["old", "new"] {
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        std::fs::write(path(&format!("{name}.pem")), identity.cert.pem()).unwrap();
        std::fs::write(path(&format!("{name}.key")), identity.signing_key.serialize_pem()).unwrap();
    }
    let install = |from, to| std::fs::copy(path(from), path(to)).unwrap();
    install("old.pem", "pem");
    install("old.key", "key");
    let options = format!("--reload-on-sighup --tls-cert '{}' --tls-key '{}'", path("pem"), path("key"));
    let mut service = Service::start("unset NOTIFY_SOCKET", &options);
    let address = service.address();
    let list_trusting = |name| run(&["topics", "list", "--broker", &address, "--tls-ca", &path(name)]).0;

    install("new.pem", "pem");
    service.signal(Signal::HUP);
    assert!(service.line("reload").contains("the previous one stays in use"));
    assert_eq!(list_trusting("old.pem"), 0);

    install("new.key", "key");
    service.signal(Signal::HUP);
    service.line("reloaded");
    assert_eq!(list_trusting("new.pem"), 0);
}

/// `openssl req -x509` makes such a certificate by default.
#[cfg(feature = "tls")]
#[test]
fn self_signed_certificate_of_an_authority_is_accepted_only_if_it_is_trusted() {
    let dir = directory();
    let path = |name: &str| dir.path().join(name).display().to_string();
    for name in ["own", "other"] {
        let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate().unwrap();
        std::fs::write(path(&format!("{name}.pem")), params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(path(&format!("{name}.key")), key.serialize_pem()).unwrap();
    }
    let options = format!("--tls-cert '{}' --tls-key '{}'", path("own.pem"), path("own.key"));
    let mut service = Service::start("unset NOTIFY_SOCKET", &options);
    let address = service.address();
    let list_trusting = |name| run(&["topics", "list", "--broker", &address, "--tls-ca", &path(name)]);
    let (trusted, untrusted) = (list_trusting("own.pem"), list_trusting("other.pem"));
    assert_eq!(trusted.0, 0, "{}", trusted.2);
    assert!(untrusted.0 != 0 && untrusted.2.contains("put this certificate in the CA file"), "{}", untrusted.2);
}

#[test]
fn manager_is_told_of_start_reload_and_stop() {
    let mut service = Service::start("", "--stop-within 100 --reload-on-sighup");
    let started = service.notified("READY=1");
    assert!(started.contains("STATUS=opening data\nEXTEND_TIMEOUT_USEC="), "{started}");
    assert!(started.ends_with(&format!("READY=1\nSTATUS=listening on {}\n", service.address())), "{started}");

    let now = || Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::Monotonic)).unwrap().as_micros();
    let before = now();
    service.signal(Signal::HUP);
    let reloaded = service.notified("READY=1");
    let time = reloaded.strip_prefix("RELOADING=1\nMONOTONIC_USEC=").and_then(|rest| rest.lines().next()?.parse().ok());
    assert!(time.is_some_and(|time: u128| (before..=now()).contains(&time)), "{reloaded}");

    service.signal(Signal::TERM);
    assert!(service.notified("EXTEND_TIMEOUT_USEC=130000000").contains("STOPPING=1"));
    assert_eq!(service.exit_code(), Some(0));
}

#[test]
fn watchdog_is_fed_only_if_it_watches_this_process() {
    let service = Service::start("export WATCHDOG_USEC=200000 WATCHDOG_PID=$$", "");
    service.notified("READY=1");
    service.notified("WATCHDOG=1\nWATCHDOG=1");

    let service = Service::start("export WATCHDOG_USEC=200000 WATCHDOG_PID=1", "");
    assert!(!service.notified("READY=1").contains("WATCHDOG"));
}

#[test]
fn sigterm_during_startup_exits_cleanly_without_listening() {
    // The daemon waits for its pipeline file, which is a FIFO.
    let fifo = directory();
    let fifo = fifo.path().join("pipelines.toml");
    rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, rustix::fs::Mode::RWXU).unwrap();
    let mut service = Service::start("", &format!("--pipelines '{}'", fifo.display()));
    let (sender, opened) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(std::fs::File::create(fifo).unwrap()));
    let mut file = opened.recv_timeout(DEADLINE).unwrap();
    service.signal(Signal::TERM);
    service.notified("STOPPING=1");
    file.write_all(b"sink.a = { type = 'files', path = 'a', format = 'jsonl-envelope', topics = ['t'] }").unwrap();
    drop(file);
    assert_eq!(service.exit_code(), Some(0));
    assert_eq!(std::io::read_to_string(&mut service.output).unwrap(), "");
}

#[test]
fn blocked_or_closed_output_stalls_neither_serving_nor_stopping() {
    let fill = |mut socket: &UnixStream| {
        socket.set_nonblocking(true).unwrap();
        while socket.write(&[b'\n'; 4096]).is_ok() {}
        socket.set_nonblocking(false).unwrap();
    };
    let close = |socket: &UnixStream| socket.shutdown(std::net::Shutdown::Write).unwrap();
    for mut service in [Service::start_with("", "", fill), Service::start_with("", "", close)] {
        let started = service.notified("READY=1");
        let address = started.rsplit(' ').next().unwrap().trim();
        assert_eq!(run(&["topics", "list", "--broker", address]).0, 0);
        service.signal(Signal::TERM);
        assert_eq!(service.exit_code(), Some(0));
    }
}

#[test]
fn refused_address_is_named_and_nothing_is_announced() {
    for (option, address) in [("--ui", "0.0.0.0:0"), ("--observe", "0.0.0.0:0"), ("--listen", "9092"), ("--ui", "a:b")]
    {
        let mut service = Service::start("", &format!("{option} {address}"));
        assert_eq!(service.exit_code(), Some(2));
        let output = std::io::read_to_string(&mut service.output).unwrap();
        assert!(output.starts_with("<3>") && output.contains(address) && output.lines().count() == 1, "{output}");
    }
    let mut service = Service::start("export JOURNAL_STREAM=1:1", "--listen 9092");
    assert!(service.line("9092").starts_with("headwater: "), "another stream is the journal");
}

#[test]
fn full_disk_is_reported() {
    let mut service = Service::start("", "--min-free-bytes 1000000G");
    let address = service.address();
    assert_ne!(
        run(&["topics", "create", "t", "--broker", &address]).0 + run(&["produce", "t", "v", "--broker", &address]).0,
        0
    );
    assert!(service.line("the disk is full").starts_with("<4>"));
    service.notified("but not enough disk space");
}

#[test]
fn file_size_limit_fails_the_write_but_not_the_daemon() {
    let mut service = Service::start("ulimit -f 128", "");
    let address = service.address();
    run(&["topics", "create", "t", "--broker", &address]);
    assert_ne!(run(&["produce", "t", &"x".repeat(100_000), "--broker", &address]).0, 0);
    assert_eq!(run(&["topics", "list", "--broker", &address]).0, 0);
}

//! Servers as processes on loopback, their disks, and the kernel's counters for them.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::log::scratch_dir;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_headwater");
const BLKIO: &str = "/sys/fs/cgroup/blkio";

/// Runs a command, and returns its output if it succeeds.
fn output_of(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().into())
}

/// Returns a free address. Its port is below the range from which outgoing connections take theirs.
fn free_address() -> String {
    static NEXT: AtomicU16 = AtomicU16::new(21_000);
    let addresses = std::iter::repeat_with(|| format!("127.0.0.1:{}", NEXT.fetch_add(1, Ordering::Relaxed)));
    addresses.take(1000).find(|address| TcpListener::bind(address).is_ok()).expect("no port is free")
}

/// An ext4 file system on a loop device, with a cgroup whose writes to it are limited.
struct ThrottledDisk {
    device: String,
    mount: PathBuf,
    cgroup: PathBuf,
}

impl ThrottledDisk {
    fn mount(at: &Path, bytes_per_second: u64) -> Option<Self> {
        let image = at.with_extension("img");
        fs::File::create(&image).and_then(|file| file.set_len(4 << 30)).and_then(|()| fs::create_dir(at)).ok()?;
        let device = output_of(Command::new("losetup").args(["--find", "--show"]).arg(&image))?;
        let name = device.rsplit('/').next()?.to_owned();
        let disk = Self { device, mount: at.into(), cgroup: format!("{BLKIO}/headwater-{name}").into() };
        output_of(Command::new("mkfs.ext4").args(["-q", "-E", "lazy_itable_init=0", &disk.device]))?;
        output_of(Command::new("mount").arg(&disk.device).arg(at))?;
        let limit = format!("{} {bytes_per_second}", fs::read_to_string(format!("/sys/block/{name}/dev")).ok()?.trim());
        fs::create_dir_all(&disk.cgroup).ok()?;
        fs::write(disk.cgroup.join("blkio.throttle.write_bps_device"), limit).ok().map(|()| disk)
    }
}

impl Drop for ThrottledDisk {
    fn drop(&mut self) {
        output_of(Command::new("umount").arg(&self.mount));
        output_of(Command::new("losetup").args(["--detach", &self.device]));
        let _ = fs::remove_dir(&self.cgroup);
    }
}

/// Returns whether this process can give nodes throttled disks. That needs root, loop devices and cgroup v1.
pub(crate) fn can_throttle() -> bool {
    let dir = scratch_dir();
    Path::new(BLKIO).is_dir() && ThrottledDisk::mount(&dir.path().join("probe"), 1 << 20).is_some()
}

/// One `headwater serve`. It is killed on drop.
pub(crate) struct Server {
    process: Child,
    pub(crate) address: String,
    /// The file to which `strace` writes a line per fsync.
    trace: PathBuf,
    _disk: Option<ThrottledDisk>,
}

impl Server {
    /// Returns the bytes that the process has caused to be written to disks.
    pub(crate) fn written(&self) -> u64 {
        let io = fs::read_to_string(format!("/proc/{}/io", self.process.id())).expect("cannot read /proc");
        io.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok()).expect("no I/O accounting")
    }

    /// Returns the number of fsyncs of a server in a [traced cluster](Servers::traced_cluster).
    pub(crate) fn fsyncs(&self) -> u64 {
        let trace = fs::read_to_string(&self.trace).expect("cannot read the trace");
        trace.lines().filter(|line| line.contains("sync(") || line.contains("syncfs(")).count() as u64
    }

    /// Sums a counter of `ss --info`, such as `bytes_sent`, over the open connections of the process.
    pub(crate) fn socket_bytes(&self, counter: &str) -> u64 {
        let sockets = output_of(Command::new("ss").arg("-tinpHO")).expect("cannot run ss; install iproute2");
        let words = sockets.lines().filter(|line| line.contains(&format!("pid={},", self.process.id())));
        let words = words.flat_map(str::split_whitespace);
        words.filter_map(|word| word.strip_prefix(counter)?.strip_prefix(':')?.parse::<u64>().ok()).sum()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// Servers with default settings. The directory is removed after they have stopped.
pub(crate) struct Servers {
    pub(crate) all: Vec<Server>,
    program: PathBuf,
    /// The cluster addresses of the first three. Empty for standalone brokers.
    seeds: Vec<String>,
    disk_rate: Option<u64>,
    is_traced: bool,
    dir: TempDir,
}

impl Servers {
    /// Starts three nodes of `program`, each on a disk with this many bytes per second if there is a `disk_rate`.
    pub(crate) fn cluster(program: &Path, disk_rate: Option<u64>) -> Self {
        Self::start_cluster(program, disk_rate, false)
    }

    /// Starts three nodes of `program` under `strace`, which stops them only at their fsyncs.
    pub(crate) fn traced_cluster(program: &Path) -> Self {
        Self::start_cluster(program, None, true)
    }

    fn start_cluster(program: &Path, disk_rate: Option<u64>, is_traced: bool) -> Self {
        let seeds = (0..3).map(|_| free_address()).collect();
        let mut nodes =
            Self { all: Vec::new(), program: program.into(), seeds, disk_rate, is_traced, dir: scratch_dir() };
        nodes.grow_to(3);
        nodes
    }

    /// Starts three standalone brokers.
    pub(crate) fn standalone() -> Self {
        let mut brokers = Self {
            all: Vec::new(),
            program: PROGRAM.into(),
            seeds: Vec::new(),
            disk_rate: None,
            is_traced: false,
            dir: scratch_dir(),
        };
        (0..3).for_each(|_| brokers.start());
        brokers
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.all.iter().map(|server| server.address.clone()).collect()
    }

    /// Adds nodes, and waits until no replica or leader has moved for five seconds.
    pub(crate) fn grow_to(&mut self, count: usize) {
        (self.all.len()..count).for_each(|_| self.start());
        let quiet = Duration::from_secs(if count > 3 { 5 } else { 1 });
        let (mut last, mut changed_at, since) = (None, Instant::now(), Instant::now());
        while changed_at.elapsed() < quiet {
            let ask = |args: &[&str]| {
                output_of(Command::new(&self.program).args(args).args(["--broker", &self.all[0].address]))
            };
            // A cluster is also healthy while replicas move, but then says so in a second line.
            let status = ask(&["cluster", "health"])
                .filter(|health| health == "healthy")
                .and_then(|_| ask(&["cluster", "status", "--json"]));
            let status = status.filter(|rows| rows.lines().count() == count);
            if status.is_none() || status != last {
                (last, changed_at) = (status, Instant::now());
            }
            assert!(
                since.elapsed() < Duration::from_secs(300),
                "{count} nodes of {} do not settle",
                self.program.display()
            );
            let has_ended = |server: &mut Server| server.process.try_wait().is_ok_and(|status| status.is_some());
            assert!(!self.all.iter_mut().any(has_ended), "a node of {} has stopped", self.program.display());
            sleep(Duration::from_millis(300));
        }
    }

    fn start(&mut self) {
        let (name, address) = (format!("n{}", self.all.len()), free_address());
        let dir = self.dir.path().join(&name);
        let disk = self.disk_rate.map(|rate| ThrottledDisk::mount(&dir, rate).expect("cannot mount a loop device"));
        let (mut command, trace) = (Command::new(&self.program), dir.with_extension("trace"));
        if self.is_traced {
            command = Command::new("strace");
            // With -D the server is this process's child, and `strace` ends with it.
            command.args(["-D", "-f", "--seccomp-bpf", "-e", "trace=fsync,fdatasync,msync,syncfs", "-o"]);
            command.arg(&trace).arg(&self.program);
        }
        command.args(["serve", "--listen", &address, "--dir"]).arg(dir.join("data"));
        if !self.seeds.is_empty() {
            let own = self.seeds.get(self.all.len()).cloned().unwrap_or_else(free_address);
            command.args(["--node", &name, "--cluster", &own, "--seeds", &self.seeds.join(","), "--cluster-insecure"]);
        }
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("cannot start a server");
        if let Some(disk) = &disk {
            fs::write(disk.cgroup.join("cgroup.procs"), process.id().to_string()).expect("cannot enter the cgroup");
        }
        self.all.push(Server { process, address, trace, _disk: disk });
    }

    /// Runs `work`, and returns by how much it has raised each server's `counters`.
    pub(crate) fn count<const N: usize>(
        &self,
        counters: impl Fn(&Server) -> [u64; N],
        work: impl FnOnce(),
    ) -> [Vec<f64>; N] {
        let before = Vec::from_iter(self.all.iter().map(&counters));
        work();
        let after = Vec::from_iter(self.all.iter().map(&counters));
        std::array::from_fn(|at| {
            after.iter().zip(&before).map(|(to, from)| to[at].saturating_sub(from[at]) as f64).collect()
        })
    }
}

//! Work of the `headwater` binary. It is built unless the variable `HEADWATER` names one.
//!
//! - `cluster`: `headwater perf produce` sends fsynced batches of 100 records, one at a time, to three nodes or to one
//!   standalone broker. All share the machine's cores and its disk.
//! - `tail`: a pipeline reads a file with lines of 100 B into a topic. Its time runs until `topics list` shows every line,
//!   and includes starting and stopping `serve`, which fsyncs them. The baseline copies the file and fsyncs the copy.

use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::log::scratch_dir;
use crate::rounds::{Options, remove};
use crate::{Rounds, VALUE_BYTES, scaled};

pub(crate) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn binary() -> PathBuf {
    let built = || {
        let build = ["build", "--release", "--features", "cli", "--target-dir", "target"];
        assert!(
            Command::new("cargo").args(build).current_dir(ROOT).status().is_ok_and(|it| it.success()),
            "build failed"
        );
        "target/release/headwater".into()
    };
    Path::new(ROOT).join(std::env::var_os("HEADWATER").unwrap_or_else(built))
}

pub(crate) fn cluster(options: &Options) -> Rounds {
    let (binary, records) = (binary(), scaled(options, 200e3));
    let measure = |nodes: usize| {
        let dir = scratch_dir();
        let sockets = [(); 6].map(|()| TcpListener::bind("127.0.0.1:0").expect("no free port"));
        let addresses = sockets.map(|socket| socket.local_addr().expect("no address").to_string());
        let (clients, peers) = addresses.split_at(3);
        let start = |at: usize| {
            let node = format!("--node n{at} --cluster {} --seeds {} --cluster-insecure", peers[at], peers.join(","));
            let node = if nodes > 1 { &node[..] } else { "" };
            Daemon::start(&binary, dir.path(), &format!("--dir n{at} --listen {} {node}", clients[at]))
        };
        let daemons = Vec::from_iter((0..nodes).map(start));
        let output_of = |line: &str| output(&binary, dir.path(), &format!("{line} --json --broker {}", clients[0]));
        wait_until(|| output_of("cluster health").is_some());
        let report = output_of(&format!("perf produce -n {records}")).expect("perf failed");
        drop(daemons);
        remove(dir);
        field(&report, "records_per_second").expect("no rate") / 1e3
    };
    options.interleave(|| measure(3), || measure(1))
}

pub(crate) fn tail(options: &Options) -> Rounds {
    let (binary, lines, input) = (binary(), scaled(options, 2e6), scratch_dir());
    let path = input.path().join("input.log");
    let text = String::from_iter((0..lines).map(|line| format!("{line:0width$}\n", width = VALUE_BYTES - 1)));
    std::fs::write(&path, text).and_then(|()| File::open(&path)?.sync_all()).expect("cannot write the input");
    let timed = |work: &dyn Fn(&Path)| {
        let (dir, start) = (scratch_dir(), Instant::now());
        work(dir.path());
        let rate = lines as f64 / start.elapsed().as_secs_f64() / 1e6;
        remove(dir);
        rate
    };
    let ours = |dir: &Path| {
        let pipeline = format!("source.lines = {{ type = \"tail\", paths = [{path:?}] }}");
        std::fs::write(dir.join("pipelines.toml"), pipeline).expect("cannot write the pipeline");
        let _daemon = Daemon::start(&binary, dir, "--dir data --listen 127.0.0.1:0 --pipelines pipelines.toml");
        let stored = || field(&output(&binary, dir, "topics list --json --dir data")?, "records");
        // A command that came first would take the directory's lock.
        wait_until(|| dir.join("data/pipeline-status").exists() && stored() == Some(lines as f64));
    };
    let copy = |dir: &Path| {
        let copy = dir.join("copy");
        std::fs::copy(&path, &copy).and_then(|_| File::open(&copy)?.sync_all()).expect("cannot copy the input");
    };
    options.interleave(|| timed(&ours), || timed(&copy))
}

/// A running `headwater serve`, which stops cleanly when it is dropped.
struct Daemon(Child);

impl Daemon {
    fn start(binary: &Path, dir: &Path, options: &str) -> Self {
        let mut command = Command::new(binary);
        command.arg("serve").args(options.split_whitespace()).current_dir(dir).stdout(Stdio::null());
        Self(command.spawn().expect("cannot start the broker"))
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

/// Runs a command, and returns its output if it succeeds.
fn output(binary: &Path, dir: &Path, line: &str) -> Option<String> {
    let output = Command::new(binary).args(line.split(' ')).current_dir(dir).output().expect("cannot run a command");
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the number in the first field of a JSON text that has this name.
fn field(json: &str, name: &str) -> Option<f64> {
    json.split_once(&format!("\"{name}\":"))?.1.split([',', '}']).next()?.parse().ok()
}

fn wait_until(is_done: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < TIMEOUT, "the broker makes no progress");
        std::thread::sleep(Duration::from_millis(50));
    }
}

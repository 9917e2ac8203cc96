//! Runs cases in child processes, and reads a process's state from the kernel.

use std::io::{Read, Seek};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, panic, process, thread};

/// The time after which a wait counts as a hang.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// The variable that tells a child which case to run.
const CASE: &str = "HEADWATER_LIMITS_CASE";
/// The variable with which a developer selects the cases whose names contain its value.
const FILTER: &str = "HEADWATER_LIMITS_FILTER";
/// The exit code of a child whose case has passed. A child that finds no test to run exits with 0.
const PASSED: i32 = 42;

pub(crate) type Case<'a> = (String, Box<dyn Fn() + 'a>);

/// Runs each case in a child process, which executes the calling test again. Reports all failures together.
pub(crate) fn run_each(cases: &[Case<'_>]) {
    if let Ok(name) = env::var(CASE) {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            report(info);
            process::exit(101);
        }));
        cases.iter().find(|case| case.0 == name).expect("the parent named a case").1();
        process::exit(PASSED);
    }
    let (test, filter) = (thread::current(), env::var(FILTER).unwrap_or_default());
    let mut failures = Vec::new();
    for (name, _) in cases.iter().filter(|case| case.0.contains(&filter)) {
        let mut command = Command::new(env::current_exe().expect("the test program"));
        let dir = tempfile::tempdir().expect("a directory");
        command.args(["--exact", test.name().expect("a test's thread has its name"), "--nocapture"]);
        let (status, output) = run(command.env(CASE, name).env("TMPDIR", dir.path()), |_, _| {});
        if status.and_then(|status| status.code()) != Some(PASSED) {
            failures.push(format!("{name}: {}\n{}", status.map_or("hangs".into(), |it| it.to_string()), output.trim()));
        }
    }
    assert!(failures.is_empty(), "{} cases failed:\n\n{}", failures.len(), failures.join("\n\n"));
}

/// Runs `body` in a process of its own.
pub(crate) fn run_alone(body: impl Fn()) {
    run_each(&[("the test".into(), Box::new(body))]);
}

/// Runs `command`, and returns its exit status, or `None` if it hangs, and its output. While it runs, `watch` is
/// called with its process ID and its output so far.
pub(crate) fn run(command: &mut Command, mut watch: impl FnMut(u32, &str)) -> (Option<ExitStatus>, String) {
    let log = tempfile::NamedTempFile::new().expect("a file");
    let (mut reader, writer) = (log.reopen().expect("a file"), log.reopen().expect("a file"));
    let stdout = writer.try_clone().expect("a descriptor");
    let mut child = command.stdin(Stdio::null()).stdout(stdout).stderr(writer).spawn().expect("a child");
    let (started, mut output) = (Instant::now(), Vec::new());
    loop {
        let status = child.try_wait().expect("the child's status");
        output.clear();
        reader.rewind().and_then(|()| reader.read_to_end(&mut output)).expect("the child's output");
        let output = String::from_utf8_lossy(&output);
        if status.is_some() {
            return (status, output.into());
        }
        if started.elapsed() > 2 * PATIENCE {
            child.kill().and_then(|()| child.wait()).expect("the child ends");
            return (None, output.into());
        }
        watch(child.id(), &output);
        thread::park_timeout(Duration::from_millis(5));
    }
}

/// Waits until `left` returns nothing, without calling the product.
#[track_caller]
pub(crate) fn until_none(what: &str, mut left: impl FnMut() -> Vec<String>) {
    let started = Instant::now();
    loop {
        let left = left();
        if left.is_empty() {
            return;
        }
        assert!(started.elapsed() < PATIENCE, "{what}: {left:#?}");
        thread::park_timeout(Duration::from_millis(1));
    }
}

/// Waits until `is_true` holds.
#[track_caller]
pub(crate) fn until(what: &str, is_true: impl Fn() -> bool) {
    until_none("it has not happened that", || if is_true() { Vec::new() } else { vec![what.into()] });
}

/// Returns the name and the state of each of Headwater's threads. The kernel keeps 15 bytes of a name.
fn tasks() -> Vec<(String, char)> {
    let read = |task: fs::DirEntry| {
        let stat = fs::read_to_string(task.path().join("stat")).ok()?;
        let (name, rest) = stat.split_once('(')?.1.rsplit_once(") ")?;
        Some((name.to_owned(), rest.chars().next()?))
    };
    let tasks = fs::read_dir("/proc/self/task").expect("the threads").flatten().filter_map(read);
    tasks.filter(|(name, _)| name.starts_with("headwater-") || name.starts_with("hw-")).collect()
}

/// Returns the names of Headwater's threads.
pub(crate) fn threads() -> Vec<String> {
    tasks().into_iter().map(|(name, _)| name).collect()
}

/// Waits until Headwater's threads have been asleep in several samples in a row. A busy loop is always runnable.
#[track_caller]
pub(crate) fn until_idle() {
    let mut quiet = 0;
    until_none("threads that stay busy", || {
        let busy: Vec<_> = tasks().into_iter().filter(|task| task.1 == 'R').map(|task| task.0).collect();
        quiet = if busy.is_empty() { quiet + 1 } else { 0 };
        if quiet < 3 && busy.is_empty() { vec!["one that keeps waking".into()] } else { busy }
    });
}

/// Returns the descriptors and maps of this process whose target contains `text`.
pub(crate) fn files(text: &str) -> Vec<String> {
    let links =
        fs::read_dir("/proc/self/fd").expect("the descriptors").flatten().flat_map(|fd| fs::read_link(fd.path()));
    let maps = fs::read_to_string("/proc/self/maps").expect("the maps");
    let maps = maps.lines().filter_map(|line| Some(format!("map {}", &line[line.find('/')?..])));
    links.map(|link| format!("descriptor {}", link.display())).chain(maps).filter(|it| it.contains(text)).collect()
}

//! Runs the binary as a child process.

use std::process::{Command, Output, Stdio};

use headwater::{Broker, Principal};
use tempfile::TempDir;

pub(crate) fn directory() -> TempDir {
    tempfile::tempdir().expect("create a temporary directory")
}

pub(crate) fn program(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_headwater"));
    command.args(arguments).env_remove("HEADWATER_BROKER").stdin(Stdio::null());
    command
}

/// Runs a command to completion and returns its exit code, stdout and stderr.
pub(crate) fn run(arguments: &[&str]) -> (i32, String, String) {
    decode_output(&program(arguments).output().expect("run headwater"))
}

pub(crate) fn decode_output(output: &Output) -> (i32, String, String) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("the output is UTF-8");
    (output.status.code().expect("the process was not killed by a signal"), text(&output.stdout), text(&output.stderr))
}

/// Runs `scenario` twice: once with `--dir` and once with `--broker`.
pub(crate) fn on_both(scenario: impl Fn(&dyn Fn(&[&str]) -> (i32, String, String))) {
    let dir = directory();
    let data = dir.path().join("data");
    // Make the anonymous user a super user, to match the full access of `--dir`. Otherwise a client could not add the
    // first ACL.
    let broker = Broker::builder().in_memory().deny_by_default().super_users([Principal::anonymous()]).open();
    let port = broker.as_ref().expect("open the broker").listen("127.0.0.1:0").expect("open the listener");
    let address = port.addr().to_string();
    for target in [["--dir", data.to_str().expect("the path is UTF-8")], ["--broker", &address]] {
        scenario(&|arguments| run(&[arguments, &target].concat()));
    }
}

//! The program in a process with low limits, as in a container or on a small device.
#![cfg(all(target_os = "linux", target_arch = "x86_64"))]

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use crate::support::{decode_output, directory, run};

/// Returns the program with an address space of `mib` MiB.
fn confined(mib: u64, arguments: &[&str]) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", &format!(r#"ulimit -v {}; exec "$0" "$@""#, mib << 10), env!("CARGO_BIN_EXE_headwater")]);
    command.args(arguments).env_remove("HEADWATER_BROKER").env("MALLOC_ARENA_MAX", "1").stdin(Stdio::null());
    command
}

/// Large stacks limit the threads as `ulimit -u` does, which would not apply to root.
#[test]
fn daemon_with_few_threads_serves_or_ends_with_an_error() {
    const STACK_MIB: u64 = 512;
    let serves_with = |threads: u64| {
        let mut command = confined((threads + 1) * STACK_MIB, &["serve", "--in-memory", "--listen", "127.0.0.1:0"]);
        command.env("RUST_MIN_STACK", (STACK_MIB << 20).to_string()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut daemon = command.spawn().expect("it starts");
        let line = BufReader::new(daemon.stdout.as_mut().expect("piped")).lines().map_while(Result::ok).next();
        let listed = line.map(|line| run(&["topics", "list", "--broker", &line.replace("listening ", "")]));
        listed.iter().for_each(|_| daemon.kill().expect("it ends"));
        let output = daemon.wait_with_output().expect("it ends");
        assert!(
            listed.as_ref().map_or(output.status.code() == Some(1), |listed| listed.0 == 0),
            "{listed:?} {output:?}"
        );
        assert!(!String::from_utf8_lossy(&output.stderr).contains("panicked"), "{threads} threads: {output:?}");
        listed.is_some()
    };
    let served = Vec::from_iter((1..=16).map(serves_with));
    assert!(!served[0] && served[15], "{served:?}");
}

#[test]
fn benchmark_with_too_many_threads_ends_with_an_error() {
    let mut command = confined(4096, &["perf", "ring", "--producers", "16"]);
    let output = command.env("RUST_MIN_STACK", (512 << 20).to_string()).output().expect("it starts");
    let (code, _, message) = decode_output(&output);
    assert!(code == 1 && message.contains("cannot start a thread"), "{output:?}");
}

#[test]
fn maps_leave_room_for_the_heap() {
    let dir = directory();
    let broker = headwater::Broker::open(dir.path()).expect("a broker");
    let mut producer = broker.topic("t").partitions(40).create().expect("a topic").producer().expect("a producer");
    (0..40).for_each(|partition| _ = producer.produce(headwater::Record::new("v").partition(partition)).expect("sent"));
    broker.close(std::time::Duration::from_secs(60)).expect("closed");
    // What the last segment of 64 MiB leaves over takes every size.
    for mib in (800..864).step_by(2) {
        let output = confined(mib, &["consume", "t", "--dir", &dir.path().to_string_lossy()]).output();
        let output = output.expect("it starts");
        assert!(output.status.success(), "{mib} MiB: {output:?}");
        assert_eq!(decode_output(&output).1, "v\n".repeat(40));
    }
}

#[test]
#[ignore = "needs root"]
fn root_is_warned_in_the_directory_of_another_user_whose_broker_then_names_the_cause() {
    use std::os::unix::fs::MetadataExt;
    use std::os::unix::process::CommandExt;
    const USER: u32 = 12345;
    let dir = directory();
    assert_eq!(dir.path().metadata().expect("it exists").uid(), 0, "only root can act as another user");
    // The user may not be able to reach the build directory.
    let (program, data) = (dir.path().join("headwater"), dir.path().join("data"));
    let copied = Command::new("install").arg(env!("CARGO_BIN_EXE_headwater")).arg(&program).status();
    assert!(copied.expect("it starts").success());
    std::os::unix::fs::chown(dir.path(), Some(USER), Some(USER)).expect("given away");
    let as_user = |words: &str| {
        let mut command = Command::new(&program);
        command.args(words.split(' ')).arg("--dir").arg(&data).env_remove("HEADWATER_BROKER").uid(USER).gid(USER);
        command
    };
    for words in ["topics create t", "produce t v"] {
        assert!(as_user(words).output().expect("it starts").status.success());
    }
    let consumed = run(&["consume", "t", "--group", "g", "--dir", &data.to_string_lossy()]);
    assert!(consumed.0 == 0 && consumed.2.contains("belongs to user 12345"), "{consumed:?}");

    let mut command = as_user("serve --listen 127.0.0.1:0");
    let mut daemon = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("it starts");
    let (log, (sender, lines)) = (BufReader::new(daemon.stderr.take().expect("piped")), std::sync::mpsc::channel());
    std::thread::spawn(move || sender.send(log.lines().map_while(Result::ok).find(|line| line.contains("denied"))));
    let line = lines.recv_timeout(std::time::Duration::from_secs(60));
    daemon.kill().and_then(|()| daemon.wait()).expect("it ends");
    assert!(matches!(&line, Ok(Some(line)) if line.contains("Permission denied")), "{line:?}");
}

#[test]
fn export_to_an_open_descriptor_keeps_what_its_file_has() {
    let dir = directory();
    let script = r#"hw() { "$0" "$@" --dir data; }; hw topics create t && hw produce t v && echo earlier >all &&
        hw export t /dev/stdout --format value >>all && hw export t /dev/fd/3 --format value 3>>all"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script, env!("CARGO_BIN_EXE_headwater")]).env_remove("HEADWATER_BROKER").current_dir(&dir);
    let output = shell.output().expect("it starts");
    assert_eq!(std::fs::read_to_string(dir.path().join("all")).expect("written"), "earlier\nv\nv\n", "{output:?}");
}

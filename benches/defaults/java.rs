//! Kafka's Java producer with its defaults, beside the same producer with `acks=1`, on one partition.
//!
//! This runs `benches/compare/kafka/DurableProduce.java`, which describes the method. It builds the `headwater` binary
//! unless the variable `HEADWATER` names one, and fetches the client if `target/interop/java` does not have it.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::daemon::{ROOT, binary};
use crate::log::scratch_dir;
use crate::rounds::Options;
use crate::{Rounds, scaled};

pub(crate) fn compare(options: &Options) -> Rounds {
    let binary = binary().display().to_string();
    if !Path::new(ROOT).join("target/interop/java.installed").exists() {
        run(&[
            "CARGO_TARGET_DIR=target",
            "READ_IN_PROCESS=no",
            &format!("HEADWATER={binary}"),
            "tests/interop/run",
            "java",
        ]);
    }
    let (dir, rounds, seconds) = (scratch_dir(), options.rounds(), scaled(options, 1e3) as f64 / 1e3);
    let settings = format!("--rounds {rounds} --seconds {seconds} --warm-up {} --samples yes", 14.0 * seconds);
    let mut command = vec!["java", "-cp", "target/interop/java/*", "benches/compare/kafka/DurableProduce.java"];
    command.extend(settings.split(' '));
    command.extend(["--rows", "^100 B, 1 partition$", "--dir", dir.path().to_str().expect("a UTF-8 path"), &binary]);
    let sample = |line: &str| {
        let (all, one) = line.strip_prefix("sample ")?.split_once(' ')?;
        Some((all.parse().ok()?, one.parse().ok()?))
    };
    let samples: Rounds = run(&command).lines().filter_map(sample).collect();
    assert_eq!(samples.len(), rounds, "the Java program did not report every round");
    samples
}

/// Runs a command in the repository's root, and returns its output.
fn run(words: &[&str]) -> String {
    let output = Command::new("env").args(words).current_dir(ROOT).stderr(Stdio::inherit()).output();
    let output = output.expect("cannot start a command");
    assert!(output.status.success(), "`{}` failed", words.join(" "));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

//! The numeric options of the command line, which are taken from its help, and the numbers of a pipeline file.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use headwater::Broker;
use rustix::process::{Pid, Signal, kill_process};

use crate::process::{PATIENCE, run};
use crate::workload::send_and_read;

/// The names that the help gives to numeric values.
const NUMERIC: &str = "BYTES CAPACITY CONSUMERS COUNT MILLISECONDS MS N NODES NUMBER OFFSET PARTITIONS POSITION PRODUCERS \
                       RECORDS SECONDS";
const VALUES: [&str; 4] = ["0", "4294967295", "9223372036854775806", "18446744073709551615"];
/// Options that ask for work or waiting without end when they are large.
const ENDLESS: [&str; 2] = ["--records", "--timeout-ms"];

/// Each command with numeric options, and arguments with which it succeeds. An option that is named here is replaced.
const COMMANDS: [(&str, &str); 17] = [
    ("serve", "--dir data --listen 127.0.0.1:0"),
    ("topics create", "new"),
    ("topics alter", "t --partitions 2"),
    ("topics add-partitions", "t --num 2"),
    ("produce", "t value"),
    ("consume", "t"),
    ("import", "t in.csv"),
    ("export", "t out.jsonl"),
    ("dump", "data"),
    ("backup", "copy"),
    ("groups reset", "g --to earliest"),
    ("queues peek", "q"),
    ("queues redrive", "q"),
    ("quotas set", "--principal ann --fetch 1M"),
    ("perf produce", "--records 2"),
    ("perf consume", "--records 2"),
    ("perf ring", "--records 2"),
];

fn program(words: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_headwater"));
    command.args(words.split_whitespace());
    command
}

fn numeric_options(command: &str) -> Result<Vec<String>> {
    let help = String::from_utf8(program(command).arg("-h").output()?.stdout)?;
    let option = |line: &str| {
        let (name, value) = line[line.find("--")?..].split_once(" <")?;
        let is_numeric = NUMERIC.split(' ').any(|numeric| value.starts_with(&format!("{numeric}>")));
        (is_numeric && !name.contains(' ') && line.trim_start().starts_with('-')).then(|| name.to_owned())
    };
    Ok(help.lines().filter_map(option).collect())
}

/// Creates a directory with a topic, a group, a queue and a file to import.
fn prepare(dir: &Path) -> Result<()> {
    let broker = Broker::open(dir.join("data"))?;
    send_and_read(&broker)?;
    broker.topic("dead").create()?;
    broker.queue("q").topic("t").dead_letter("dead").build()?.take(PATIENCE)?.expect("a job").reject()?;
    std::fs::write(dir.join("in.csv"), "a,b\n1,2\n")?;
    Ok(broker.close(PATIENCE)?)
}

/// Runs a command line in a copy of `template`, and stops a server once it listens. Returns its exit code, or what went wrong.
fn execute(template: &Path, line: &str) -> Result<i32, String> {
    let dir = tempfile::tempdir().expect("a directory");
    assert!(Command::new("cp").arg("-r").arg(template.join(".")).arg(dir.path()).status().expect("cp runs").success());
    let mut is_stopped = false;
    let stop = |id: u32, output: &str| {
        if output.contains("listening ") && !std::mem::replace(&mut is_stopped, true) {
            kill_process(Pid::from_raw(id.cast_signed()).expect("a process ID"), Signal::TERM)
                .expect("it is our child");
        }
    };
    let (status, output) = run(program(line).current_dir(dir.path()), stop);
    let code = status.and_then(|status| status.code()).filter(|_| !output.contains("panicked"));
    code.ok_or_else(|| format!("{line}: {status:?}\n{output}"))
}

#[test]
fn numeric_options_work_or_are_refused() -> Result<()> {
    let (template, mut lines) = (tempfile::tempdir()?, Vec::new());
    prepare(template.path())?;
    for (command, arguments) in COMMANDS {
        assert_eq!(execute(template.path(), &format!("{command} {arguments}")), Ok(0), "{command}");
        let options = numeric_options(command)?;
        assert!(!options.is_empty(), "{command}");
        // All commands share the definition of this option.
        for option in options.iter().filter(|option| *option != "--min-free-bytes" || command == "produce") {
            let others = arguments.split(option).next().unwrap_or_default();
            let values = if ENDLESS.contains(&&**option) { &VALUES[..1] } else { &VALUES[..] };
            lines.extend(values.iter().map(|value| format!("{command} {others} {option} {value}")));
        }
    }
    for value in VALUES {
        lines.push(format!("serve --dir data --listen 127.0.0.1:0 --alert-age {value}ms"));
        lines.push(format!("consume t --timeout-ms {value} --from earliest --limit 1"));
        lines.push(format!("consume t --from {value}ms"));
        lines.push(format!("produce t value --time {value}"));
        lines.push(format!("queues cancel q --position {value}:0"));
        lines.push(format!("queues cancel q --position 0:{value}"));
        lines.push(format!("queues run q --position 0:1 --delay {value}ms"));
        lines.push(format!("queues run q --position 0:1 --at {value}"));
    }
    let failures: Vec<_> = lines.iter().filter_map(|line| execute(template.path(), line).err()).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

#[test]
fn numbers_of_a_pipeline_file_work_or_are_refused() -> Result<()> {
    let template = tempfile::tempdir()?;
    prepare(template.path())?;
    let (source, sink) =
        ("[source.p]\ntype = 'tail'\npaths = ['in.csv']", "[sink.p]\ntype = 'files'\ntopics = ['t']\npath = 'out'");
    let check = |table: &str, entry: &str| {
        std::fs::write(template.path().join("p.toml"), format!("{table}\n{entry}\n")).expect("a file");
        execute(template.path(), "serve --dir data --listen 127.0.0.1:0 --pipelines p.toml")
    };
    for (table, key, unit) in [
        (source, "max_line_bytes", ""),
        (source, "max_open_files", ""),
        (source, "rotation_wait", "ms"),
        (sink, "max_file_bytes", ""),
        (sink, "max_buffer_bytes", ""),
        (sink, "flush_interval", "ms"),
    ] {
        let entry =
            |value: &str| if unit.is_empty() { format!("{key} = {value}") } else { format!("{key} = '{value}{unit}'") };
        assert_eq!(check(table, &entry("1000")), Ok(0), "{key}");
        assert_eq!(VALUES.iter().find_map(|value| check(table, &entry(value)).err()), None, "{key}");
    }
    Ok(())
}

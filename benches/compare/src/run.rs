//! Runs cells in child processes for several rounds and collects the measurements.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::cell::Cell;
use crate::contender::{Contender, Fit};
use crate::harness::Result;
use crate::task::{Task, Topic};

/// Prefix of each measurement line on a child's standard output. Other lines come from the peer and are ignored.
pub(crate) const FIGURE: &str = "figure";

const SIGKILL: i32 = 9;

/// The result of one task for one contender.
pub(crate) enum Outcome {
    /// The contender did not run the task. Its `Fit` gives the reason.
    NotRun,
    Failed(String),
    /// The value of each measurement in each round, by name.
    Measured(BTreeMap<String, Vec<f64>>),
}

impl Outcome {
    pub(crate) fn figure(&self, name: &str) -> Option<Spread> {
        self.rounds(name).map(|rounds| Spread::of(rounds.to_vec()))
    }

    /// Divides this outcome's measurement by `other`'s, round by round.
    pub(crate) fn ratio(&self, other: &Outcome, name: &str) -> Option<Spread> {
        let rounds = self.rounds(name)?.iter().zip(other.rounds(name)?);
        Some(Spread::of(rounds.map(|(own, other)| own / other).collect()))
    }

    fn rounds(&self, name: &str) -> Option<&[f64]> {
        match self {
            Outcome::Measured(figures) => figures.get(name).map(Vec::as_slice),
            Outcome::NotRun | Outcome::Failed(_) => None,
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    fn of(mut values: Vec<f64>) -> Self {
        assert!(!values.is_empty(), "cannot take the median of no values");
        values.sort_by(f64::total_cmp);
        Spread { median: values[values.len() / 2], min: values[0], max: values[values.len() - 1] }
    }
}

/// The working directory and the number of rounds of a run.
pub(crate) struct Runner {
    /// Absolute path under which each round gets a fresh directory.
    pub(crate) dir: PathBuf,
    pub(crate) rounds: usize,
}

impl Runner {
    /// Runs `task` for every contender. Rounds are the outer loop, so that a temporary slowdown of the machine affects
    /// all contenders alike.
    pub(crate) fn measure(&self, task: &Task, contenders: &[Box<dyn Contender>]) -> Vec<Outcome> {
        let fits: Vec<Fit> = contenders.iter().map(|contender| contender.fit(task)).collect();
        let mut figures: Vec<BTreeMap<String, Vec<f64>>> = contenders.iter().map(|_| BTreeMap::new()).collect();
        let mut failures: Vec<Option<String>> = contenders.iter().map(|_| None).collect();
        for round in 1..=self.rounds {
            for (((contender, fit), figures), failure) in
                contenders.iter().zip(&fits).zip(&mut figures).zip(&mut failures)
            {
                if !fit.is_run() || failure.is_some() {
                    continue;
                }
                let name = contender.label().name;
                eprintln!("{} · {name} · round {round} of {}", task.title, self.rounds);
                match self.round(task, name) {
                    Ok(measured) => {
                        measured.into_iter().for_each(|(name, value)| figures.entry(name).or_default().push(value));
                    }
                    Err(error) => {
                        eprintln!("  failed: {error}");
                        *failure = Some(error.to_string());
                    }
                }
            }
        }
        fits.iter()
            .zip(figures)
            .zip(failures)
            .map(|((fit, figures), failure)| match failure {
                _ if !fit.is_run() => Outcome::NotRun,
                Some(failure) => Outcome::Failed(failure),
                None => Outcome::Measured(figures),
            })
            .collect()
    }

    /// Runs all cells of `task` for the contender `name`, in sequence and in one fresh directory.
    fn round(&self, task: &Task, name: &str) -> Result<Vec<(String, f64)>> {
        let scratch = Scratch::new(&self.dir, task.topic)?;
        let mut figures = Vec::new();
        for cell in &task.cells {
            figures.extend(child(cell, name, &scratch, patience(task.topic))?);
        }
        Ok(figures)
    }
}

/// Returns the time after which a child process is killed and counted as failed.
fn patience(topic: Topic) -> Duration {
    match topic {
        // The slowest healthy cell needs a few minutes to write a gigabyte.
        Topic::Log => Duration::from_secs(600),
        // A cell runs for one second and then drains. Much longer means a deadlock or a lost wake-up.
        Topic::Memory => Duration::from_secs(20),
    }
}

fn child(cell: &Cell, name: &str, scratch: &Scratch, patience: Duration) -> Result<Vec<(String, f64)>> {
    let (stdout, stderr) = (scratch.path.join("stdout"), scratch.path.join("stderr"));
    let log_dir = scratch.path.join("log");
    fs::create_dir_all(&log_dir)?;
    let mut child = Command::new(std::env::current_exe()?)
        .args(["--cell", &cell.to_string(), "--peers", name, "--dir"])
        .arg(&log_dir)
        // Pass only the variables that configure walrus-rust. It looks up `WALRUS_QUIET` several times per record, so a
        // large environment would slow it down.
        .env_clear()
        .env("WALRUS_QUIET", "1")
        .env("WALRUS_DATA_DIR", &log_dir)
        .stdin(Stdio::null())
        .stdout(File::create(&stdout)?)
        .stderr(File::create(&stderr)?)
        .spawn()?;
    let deadline = Instant::now() + patience;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if Instant::now() > deadline {
            child.kill()?;
            child.wait()?;
            return Err(format!("timed out after {} s", patience.as_secs()).into());
        }
        thread::sleep(Duration::from_millis(10));
    };
    if !ended_well(cell, status) {
        let stderr = fs::read_to_string(&stderr)?;
        let reason = stderr.lines().find(|line| !line.trim().is_empty()).unwrap_or("no message");
        return Err(format!("{status}: {reason}").into());
    }
    parse_figures(&fs::read_to_string(&stdout)?)
}

/// Returns whether the child exited as expected: by SIGKILL for `Fill`, and successfully for any other cell.
fn ended_well(cell: &Cell, status: ExitStatus) -> bool {
    match cell {
        Cell::Fill { .. } => status.signal() == Some(SIGKILL),
        _ => status.success(),
    }
}

fn parse_figures(stdout: &str) -> Result<Vec<(String, f64)>> {
    let mut figures = Vec::new();
    for line in stdout.lines() {
        if let [FIGURE, name, value] = line.split(' ').collect::<Vec<_>>()[..] {
            figures.push((name.to_owned(), value.parse()?));
        }
    }
    Ok(figures)
}

/// The directory of one round. Dropping it removes the directory and, except for in-memory tasks, syncs the file
/// systems.
struct Scratch {
    path: PathBuf,
    topic: Topic,
}

impl Scratch {
    fn new(parent: &Path, topic: Topic) -> Result<Self> {
        let path = parent.join(format!("cell-{}", std::process::id()));
        fs::create_dir_all(&path)?;
        Ok(Scratch { path, topic })
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Removal is best effort, since leftover files only waste space. The sync keeps this peer's deletions and file
        // system journal writes out of the next peer's time.
        if let Err(error) = fs::remove_dir_all(&self.path) {
            eprintln!("cannot remove {}: {error}", self.path.display());
        }
        if self.topic != Topic::Memory {
            rustix::fs::sync();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Outcome, Spread, parse_figures};

    #[test]
    fn parse_figures_ignores_other_output_lines() {
        let figures = parse_figures("[walrus] new\nfigure rate 12.5\nblock 7 sealed\n").expect("one figure");
        assert_eq!(figures, [("rate".to_owned(), 12.5)]);
    }

    #[test]
    fn ratio_pairs_the_values_of_each_round() {
        let outcome = |rounds: [f64; 3]| Outcome::Measured([("rate".to_owned(), rounds.to_vec())].into());
        let ratio = outcome([2.0, 9.0, 4.0]).ratio(&outcome([2.0, 3.0, 1.0]), "rate").expect("both were measured");
        assert_eq!((ratio.min, ratio.median, ratio.max), (1.0, 3.0, 4.0));
    }

    #[test]
    fn spread_has_median_minimum_and_maximum() {
        let spread = Spread::of(vec![3.0, 1.0, 10.0]);
        assert_eq!((spread.min, spread.median, spread.max), (1.0, 3.0, 10.0));
    }
}

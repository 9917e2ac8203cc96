//! Runs the same workloads on Headwater and on comparable crates (its peers). `README.md` describes the workloads and
//! the tables.

mod cell;
mod contender;
mod digits;
mod figures;
mod harness;
mod headwater;
mod machine;
mod memory;
mod memory_contenders;
mod memory_plan;
mod peers;
mod plan;
mod report;
mod run;
mod task;
mod versions;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use crate::cell::Cell;
use crate::contender::Contender;
use crate::harness::Result;
use crate::run::Runner;
use crate::task::{Scale, Task};

const USAGE: &str =
    "usage: headwater-compare [--quick] [--headline] [--only A,B,…] [--rows TEXT] [--peers NAME,…] [--rounds N] [--dir DIR]

  --quick     Use short runs, which are less accurate
  --headline  Run only what the headline ratios of the logs need
  --only      Workloads to run (default: all). A to E are logs, F to N channels and rings in memory
  --rows      Run only the tables whose title contains TEXT, ignoring case
  --peers     Peers to run (default: all)
  --rounds    Runs per measurement, of which the median is reported (default: 3)
  --dir       Directory for the logs (default: ./target/compare)

The tables go to standard output, the progress to standard error.";

const ROUNDS: usize = 3;

fn main() -> ExitCode {
    match Options::parse(std::env::args().skip(1)).and_then(|options| match options {
        Some(options) => options.run(),
        None => {
            println!("{USAGE}");
            Ok(())
        }
    }) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

struct Options {
    scale: Scale,
    workloads: BTreeSet<char>,
    /// Whether to run only the tasks that yield a headline ratio.
    is_headline: bool,
    /// Lower-case text that a table's title must contain. Empty selects all tables.
    rows: String,
    /// Names of the peers to run. Empty selects all peers.
    peers: Vec<String>,
    rounds: usize,
    dir: PathBuf,
    /// The single cell to run. Only set in a child process.
    cell: Option<Cell>,
}

impl Options {
    /// Parses the command line. Returns `None` if it asks for help.
    fn parse(mut words: impl Iterator<Item = String>) -> Result<Option<Self>> {
        let mut options = Options {
            scale: Scale::FULL,
            workloads: plan::WORKLOADS.chars().collect(),
            is_headline: false,
            rows: String::new(),
            peers: Vec::new(),
            rounds: ROUNDS,
            dir: PathBuf::from("target/compare"),
            cell: None,
        };
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} needs a value\n\n{USAGE}"));
            match word.as_str() {
                "--quick" => options.scale = Scale::QUICK,
                "--headline" => options.is_headline = true,
                "--only" => options.workloads = parse_workloads(&value()?)?,
                "--rows" => options.rows = value()?.to_lowercase(),
                "--peers" => options.peers = value()?.split(',').map(str::to_owned).collect(),
                "--rounds" => options.rounds = value()?.parse()?,
                "--dir" => options.dir = PathBuf::from(value()?),
                "--cell" => options.cell = Some(value()?.parse()?),
                // `cargo bench` adds this to every benchmark.
                "--bench" => {}
                "--help" | "-h" => return Ok(None),
                _ => return Err(format!("unknown argument {word}\n\n{USAGE}").into()),
            }
        }
        if options.rounds == 0 {
            return Err("--rounds must be at least 1".into());
        }
        if options.is_headline && options.peers.is_empty() {
            let peers = options.tasks().into_iter().filter_map(|task| Some(task.headline()?.1));
            options.peers = peers.chain([figures::HEADWATER]).map(str::to_owned).collect();
        }
        Ok(Some(options))
    }

    fn run(self) -> Result<()> {
        let contenders = self.contenders()?;
        match &self.cell {
            Some(cell) => self.run_cell(cell, contenders),
            None => self.compare(&contenders),
        }
    }

    fn contenders(&self) -> Result<Vec<Box<dyn Contender>>> {
        let mut contenders = peers::all();
        contenders.extend(memory_contenders::all());
        let names: Vec<&str> = contenders.iter().map(|contender| contender.label().name).collect();
        if let Some(unknown) = self.peers.iter().find(|name| !names.contains(&name.as_str())) {
            return Err(format!("unknown peer {unknown}; choose from {}", names.join(", ")).into());
        }
        contenders
            .retain(|contender| self.peers.is_empty() || self.peers.iter().any(|name| name == contender.label().name));
        Ok(contenders)
    }

    fn tasks(&self) -> Vec<Task> {
        let mut tasks = plan::tasks(&self.scale, &self.workloads);
        tasks.retain(|task| task.title.to_lowercase().contains(&self.rows));
        tasks.retain(|task| !self.is_headline || task.headline().is_some());
        tasks
    }

    /// Runs one cell in a child process and prints its measurements.
    fn run_cell(&self, cell: &Cell, mut contenders: Vec<Box<dyn Contender>>) -> Result<()> {
        contenders.retain(|contender| contender.knows(cell));
        let [contender] = &contenders[..] else { return Err("--cell needs exactly one peer in --peers".into()) };
        let figures = contender.run(cell, &self.dir)?;
        for (name, value) in figures {
            println!("{} {name} {value:e}", run::FIGURE);
        }
        Ok(())
    }

    /// Runs all selected tasks from the parent process, and prints each table as soon as it is complete.
    fn compare(&self, contenders: &[Box<dyn Contender>]) -> Result<()> {
        std::fs::create_dir_all(&self.dir)?;
        let dir = self.dir.canonicalize()?;
        let command: Vec<String> = std::env::args().collect();
        let mut out = std::io::stdout().lock();
        write!(out, "{}", report::head(&command.join(" "), &dir))?;
        out.flush()?;
        let runner = Runner { dir, rounds: self.rounds };
        let mut done = Vec::new();
        for task in self.tasks() {
            let outcomes = runner.measure(&task, contenders);
            write!(out, "{}", report::table(&task, contenders, &outcomes))?;
            out.flush()?;
            done.push((task, outcomes));
        }
        write!(out, "{}", report::headlines(&done, contenders))?;
        write!(out, "{}{}", report::summary(&done, contenders), report::notes(&done, contenders))?;
        Ok(())
    }
}

fn parse_workloads(list: &str) -> Result<BTreeSet<char>> {
    list.split(',')
        .map(|name| match name.chars().collect::<Vec<_>>()[..] {
            [workload] if plan::WORKLOADS.contains(workload) => Ok(workload),
            _ => Err(format!("unknown workload `{name}`; choose from {}", plan::WORKLOADS).into()),
        })
        .collect()
}

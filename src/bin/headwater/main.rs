//! The program `headwater`: topics, groups and files from the command line, and the broker as a daemon. It calls the
//! public API and nothing else.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "it is a program")]

mod exit;
mod output;
pub(crate) mod args;
mod signal;
mod confirm;
mod format;
mod backend;
pub(crate) mod commands;

use std::env::args_os;
use std::io::Write;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use crate::backend::target::At;
use crate::commands::acls;
use crate::commands::backup;
use crate::commands::cluster;
use crate::commands::consume;
use crate::commands::dump_verify;
use crate::commands::export;
use crate::commands::groups;
use crate::commands::import;
use crate::commands::man;
use crate::commands::perf;
use crate::commands::produce;
use crate::commands::quotas;
use crate::commands::serve;
use crate::commands::topics;
use crate::commands::users;
use crate::exit::{EXIT_CODES, Failure};
use crate::output::{EVERYWHERE, Output};

/// An event log: topics, groups and files from the command line, and the broker as a daemon.
///
/// Commands work on a directory (`--dir`, by default `data`), or ask a broker that runs (`--broker`).
#[derive(Parser)]
#[command(name = "headwater", version, after_long_help = EXIT_CODES)]
struct Cli {
    /// Writes JSON, an object a line, also what went wrong
    #[arg(long, global = true, help_heading = EVERYWHERE)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Serves the topics of a directory to Kafka clients until SIGTERM, SIGINT or SIGHUP.
    ///
    /// Prints `listening ADDR` once clients can connect; under systemd, use `Type=notify`.
    Serve(serve::Serve),
    /// Tells how a cluster is, and has nodes leave it
    Cluster(cluster::Cluster),
    /// Lists, describes, makes, alters and deletes topics
    Topics(topics::Topics),
    /// Sends a record, or one for each line of the standard input
    Produce(produce::Produce),
    /// Writes the records of a topic
    Consume(consume::Consume),
    /// Lists, describes, resets and deletes consumer groups
    Groups(At<groups::Command>),
    /// Lists, adds and removes ACLs: who may do what
    Acls(At<acls::Command>),
    /// Lists, adds and removes users, who can log in where a broker wants that
    Users(At<users::Command>),
    /// Lists, sets and removes quotas: who may have how much in a second
    Quotas(At<quotas::Command>),
    /// Makes records of a file of CSV or JSON lines
    Import(import::Import),
    /// Writes the records of a topic to a file
    Export(export::Export),
    /// Writes what a directory's files hold, without a broker, around damage
    Dump(dump_verify::Dump),
    /// Checks every byte of a directory's files, without a broker
    Verify(dump_verify::Files),
    /// Writes a consistent copy of a data directory, also while a broker has it
    Backup(backup::Backup),
    /// Measures how fast this machine, or a broker, is
    Perf(perf::Perf),
    /// Writes completions for a shell
    Completions(man::Completions),
    /// Writes the manual page
    Man(man::Manual),
}

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() && args_os().any(|argument| argument == "--json") => {
            return Failure::from(error).tell(true);
        }
        Err(error) => error.exit(),
    };
    let mut output = Output::new(cli.json);
    let ended = run(&cli.command, &mut output);
    // What was found before a failure is told before it.
    let written = output.flush().map_err(Failure::from);
    match ended.and(written) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.tell(cli.json),
    }
}

fn run(command: &Command, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Serve(options) => serve::serve(options, output),
        Command::Cluster(options) => cluster::cluster(options, output),
        Command::Topics(options) => topics::topics(options, output),
        Command::Produce(options) => produce::produce(options, output),
        Command::Consume(options) => consume::consume(options, output),
        Command::Groups(options) => groups::groups(options, output),
        Command::Acls(options) => acls::acls(options, output),
        Command::Users(options) => users::users(options, output),
        Command::Quotas(options) => quotas::quotas(options, output),
        Command::Import(options) => import::import(options, output),
        Command::Export(options) => export::export(options, output),
        Command::Dump(options) => dump_verify::dump(options, output),
        Command::Verify(options) => dump_verify::verify(options, output),
        Command::Backup(options) => backup::backup(options, output),
        Command::Perf(options) => perf::perf(options, output),
        Command::Completions(options) => man::completions(options, Cli::command(), output),
        Command::Man(options) => man::manual(options, Cli::command(), output),
    }
}

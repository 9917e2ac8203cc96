//! The `headwater` command-line tool: runs a broker and manages topics, groups and data files. It uses only the public
//! API of the library.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool prints to stdout and stderr")]

mod help;
mod hint;
mod exit;
mod output;
pub(crate) mod args;
mod signal;
mod confirm;
mod format;
mod backend;
mod default_broker;
mod pipeline_file;
mod pipeline_routes;
mod pipeline_check;
mod status_file;
mod pause_file;
mod pipeline_change;
mod request_file;
pub(crate) mod commands;

use std::env::args_os;
use std::io::Write;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::args::rewrite::{rewrite, with_aliases};
use crate::backend::target::WithTarget;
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
use crate::commands::pipelines;
use crate::commands::produce;
use crate::commands::queues;
use crate::commands::quotas;
use crate::commands::serve;
use crate::commands::topics;
use crate::commands::transactions;
use crate::commands::users;
use crate::default_broker::with_default_broker;
use crate::exit::{EXIT_CODES, Failure};
use crate::output::{COMMON_HEADING, Output};

/// Run a Kafka-compatible broker, and manage its topics, consumer groups and data files
///
/// Most commands either open a data directory themselves (`--dir`, default `data`) or connect to a running broker
/// (`-b`, `--broker`). Options may come before or after the subcommand. A topic is an operand or the value of `-t`.
#[derive(Parser)]
#[command(name = "headwater", version, after_long_help = [help::OVERVIEW, EXIT_CODES].join("\n\n"))]
struct Cli {
    /// Print results and errors as JSON, one object per line
    #[arg(long, global = true, help_heading = COMMON_HEADING)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Serve a data directory to Kafka clients until SIGTERM or SIGINT
    ///
    /// Prints `listening ADDR` once clients can connect. SIGHUP stops the broker too, unless it runs under nohup or with
    /// --reload-on-sighup. Under systemd, use `Type=notify`.
    Serve(serve::Serve),
    /// Show the status of a cluster, change its replicas, or remove a node
    Cluster(cluster::ClusterCommand),
    /// List, describe, create, alter and delete topics
    Topics(topics::Topics),
    /// Send one record, or one record per line of standard input
    Produce(produce::Produce),
    /// Print the records of one or more topics
    Consume(consume::Consume),
    /// List, describe, reset and delete consumer groups
    Groups(WithTarget<groups::Command>),
    /// List, describe and pause work queues, and find, cancel, run, redrive or purge their jobs
    #[command(after_long_help = help::QUEUES)]
    Queues(WithTarget<queues::Command>),
    /// List, describe and abort the transactions of Kafka producers
    Transactions(WithTarget<transactions::Command>),
    /// List, add and remove access control lists (ACLs)
    Acls(WithTarget<acls::Command>),
    /// List, add and remove the users that can authenticate with SASL
    Users(WithTarget<users::Command>),
    /// List, set and remove quotas on byte and request rates
    Quotas(WithTarget<quotas::Command>),
    /// Check, show, verify, reset and drop the pipelines of `serve --pipelines`
    #[command(subcommand)]
    #[command(after_long_help = help::PIPELINES)]
    Pipelines(pipelines::Command),
    /// Import a CSV file, a workbook or JSON into a topic
    #[command(after_long_help = help::IMPORT)]
    Import(import::Import),
    /// Export the records of a topic to a file
    #[command(after_long_help = [help::EXPORT, help::RECORD_FIELDS].join("\n\n"))]
    Export(export::Export),
    /// Print the records in a data directory without a broker, reporting and skipping corrupt ranges
    #[command(after_long_help = [help::RECORD_FIELDS, help::CORRUPT_RANGE_FIELDS].join("\n\n"))]
    Dump(dump_verify::Dump),
    /// Check a data directory for corruption without a broker
    #[command(after_long_help = [help::VERIFY, help::CORRUPT_RANGE_FIELDS].join("\n\n"))]
    Verify(dump_verify::InspectOptions),
    /// Write a consistent copy of a data directory, even while a broker is using it, or of a running cluster
    Backup(backup::Backup),
    /// Measure the throughput and latency of this machine or of a broker
    Perf(perf::Perf),
    /// Print a shell completion script
    Completions(man::Completions),
    /// Generate man pages
    Man(man::Manual),
}

fn main() -> ExitCode {
    signal::catch_file_size_limit();
    let cli = match parse() {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() && args_os().any(|argument| argument == "--json") => {
            return Failure::from(error).report(true);
        }
        Err(error) => error.exit(),
    };
    let mut output = Output::new(cli.json);
    let result = run(&cli.command, &mut output);
    // Flush first, so that partial results appear before the error message.
    let written = output.flush().map_err(Failure::from);
    match result.and(written) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(cli.json),
    }
}

fn definition() -> clap::Command {
    with_aliases(Cli::command())
}

fn parse() -> Result<Cli, clap::Error> {
    let mut definition = definition();
    let arguments = rewrite(&definition, args_os().collect());
    let mut matches = definition.try_get_matches_from_mut(&arguments).map_err(hint::without_destructive_suggestions)?;
    if let Some(arguments) = with_default_broker(&definition, &matches, arguments)? {
        matches = definition.try_get_matches_from_mut(arguments)?;
    }
    hint::remember_target(&matches);
    Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut definition))
}

fn run(command: &Command, output: &mut Output) -> Result<(), Failure> {
    match command {
        Command::Serve(options) => serve::serve(options, output),
        Command::Cluster(options) => cluster::cluster(options, output),
        Command::Topics(options) => topics::topics(options, output),
        Command::Produce(options) => produce::produce(options, output),
        Command::Consume(options) => consume::consume(options, output),
        Command::Groups(options) => groups::groups(options, output),
        Command::Queues(options) => queues::queues(options, output),
        Command::Transactions(options) => transactions::transactions(options, output),
        Command::Acls(options) => acls::acls(options, output),
        Command::Users(options) => users::users(options, output),
        Command::Quotas(options) => quotas::quotas(options, output),
        Command::Pipelines(command) => pipelines::pipelines(command, output),
        Command::Import(options) => import::import(options, output),
        Command::Export(options) => export::export(options, output),
        Command::Dump(options) => dump_verify::dump(options, output),
        Command::Verify(options) => dump_verify::verify(options, output),
        Command::Backup(options) => backup::backup(options, output),
        Command::Perf(options) => perf::perf(options, output),
        Command::Completions(options) => man::completions(options, definition(), output),
        Command::Man(options) => man::manual(options, definition(), output),
    }
}

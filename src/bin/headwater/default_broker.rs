//! The environment variable that stands in for `--broker`.

use std::env::var_os;
use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use crate::backend::connection::parse_brokers;

const VARIABLE: &str = "HEADWATER_BROKER";

/// Returns `arguments` with the variable's value as `--broker`, or `None` if the variable is unset or empty, the command has
/// no such option, or the arguments choose a target. Clap's own `env` would report a conflict with `--dir`.
pub(crate) fn with_default_broker(
    mut command: &Command,
    mut matches: &ArgMatches,
    mut arguments: Vec<OsString>,
) -> Result<Option<Vec<OsString>>, clap::Error> {
    let Some(value) = var_os(VARIABLE).filter(|value| !value.is_empty()) else { return Ok(None) };
    let mut first_option = 1;
    while let Some((name, inner)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        (command, matches, first_option) = (subcommand, inner, first_option + 1);
    }
    let has = |id: &str| command.get_arguments().any(|argument| argument.get_id() == id);
    let is_given = |id| has(id) && matches.value_source(id) == Some(ValueSource::CommandLine);
    if !has("broker") || is_given("broker") || is_given("dir") {
        return Ok(None);
    }
    let invalid = |reason| clap::Error::raw(ErrorKind::InvalidValue, format!("{VARIABLE}: {reason}\n"));
    let brokers = parse_brokers(&value.to_string_lossy()).map_err(invalid)?;
    arguments.insert(first_option.min(arguments.len()), format!("--broker={brokers}").into());
    Ok(Some(arguments))
}

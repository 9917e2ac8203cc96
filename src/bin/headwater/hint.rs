//! Makes the commands that error messages suggest safe to paste.

use std::sync::OnceLock;

use clap::ArgMatches;
use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;

/// The subcommands and aliases that discard records, offsets, permissions or nodes.
const DESTRUCTIVE: [&str; 14] = [
    "delete",
    "delete-records",
    "delete-offsets",
    "trim-prefix",
    "offset-delete",
    "purge",
    "remove",
    "rm",
    "drop",
    "abort",
    "leave",
    "reset",
    "reset-offsets",
    "seek",
];
/// The commands that accept both `--dir` and `--broker`.
const ON_EITHER_TARGET: [&str; 8] =
    ["topics", "produce", "groups", "queues", "transactions", "acls", "users", "quotas"];

/// The `--dir` or `--broker` option of this process.
struct GivenTarget {
    /// The option and its value, quoted for a shell.
    option: String,
    /// The commands besides [`ON_EITHER_TARGET`] that accept the option.
    commands: &'static [&'static str],
}

static TARGET: OnceLock<GivenTarget> = OnceLock::new();

/// Removes destructive subcommands from clap's suggestions, which go by spelling alone.
pub(crate) fn without_destructive_suggestions(mut error: clap::Error) -> clap::Error {
    if let Some(ContextValue::Strings(mut names)) = error.remove(ContextKind::SuggestedSubcommand) {
        names.retain(|name| !DESTRUCTIVE.contains(&name.as_str()));
        if !names.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
        }
    }
    error
}

/// Records the `--dir` or `--broker` of the command line for [`with_target`].
pub(crate) fn remember_target(mut matches: &ArgMatches) {
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    for (id, flag, commands) in [("dir", "--dir", &["pipelines", "dump", "verify"][..]), ("broker", "-b", &["cluster"])]
    {
        if let Some(value) = matches.try_get_raw(id).ok().flatten().and_then(|mut values| values.next())
            && matches.value_source(id) == Some(ValueSource::CommandLine)
        {
            TARGET.get_or_init(|| GivenTarget {
                option: format!("{flag} {}", quote(&value.to_string_lossy())),
                commands,
            });
        }
    }
}

/// Adds the user's `--dir` or `--broker` to each command that `message` has in backticks. Without it, the command would
/// operate on the default directory.
pub(crate) fn with_target(message: &str) -> String {
    const START: &str = "`headwater ";
    let Some(GivenTarget { option, commands }) = TARGET.get() else { return message.into() };
    let complete = |part: &str| {
        let (command, rest) = part.split_once('`')?;
        let name = command.split(' ').next()?;
        let is_accepted = ON_EITHER_TARGET.contains(&name) || commands.contains(&name);
        let is_complete = command.split(' ').any(|word| matches!(word, "--dir" | "--broker" | "-b" | "--help"));
        (is_accepted && !is_complete).then(|| format!("{command} {option}`{rest}"))
    };
    let mut parts = message.split(START);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| text + START + complete(part).as_deref().unwrap_or(part))
}

fn quote(value: &str) -> String {
    let is_plain =
        |letter: char| letter.is_alphanumeric() || "/._-:,".contains(letter) || cfg!(windows) && letter == '\\';
    match value {
        _ if value.chars().all(is_plain) => value.into(),
        _ if cfg!(windows) => format!("\"{value}\""),
        _ => format!("'{}'", value.replace('\'', r"'\''")),
    }
}

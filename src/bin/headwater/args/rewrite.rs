//! Rewrites the command lines that users of kcat, rpk and Kafka's tools type into the form that clap parses.
//!
//! Subcommands move in front of all options, so that an option may stand anywhere. Other spellings of an option are
//! ordinary clap aliases and need no rewriting.

use std::ffi::OsString;

use clap::{Arg, Command};

/// Other names of subcommands, at any level.
const ALIASES: [(&str, &[&str]); 14] = [
    ("topics", &["topic"]),
    ("groups", &["group"]),
    ("queues", &["queue"]),
    ("transactions", &["transaction", "txn"]),
    ("acls", &["acl"]),
    ("users", &["user"]),
    ("quotas", &["quota"]),
    ("pipelines", &["pipeline"]),
    ("list", &["ls"]),
    ("status", &["list", "ls", "info"]),
    ("alter", &["alter-config"]),
    ("add", &["create"]),
    ("delete", &["rm", "remove"]),
    ("remove", &["rm", "delete"]),
];
/// The options with which kcat selects its mode.
const KCAT_MODES: [(&str, &str); 3] = [("-C", "consume"), ("-P", "produce"), ("-L", "topics")];
/// The values of `--format` that are also valid topic names.
const FORMAT_NAMES: [&str; 5] = ["value", "json", "jsonl", "csv", "tsv"];

/// Adds the aliases to the subcommands of `command`, at every level.
pub(crate) fn with_aliases(command: Command) -> Command {
    let aliases = ALIASES.iter().filter(|(name, _)| *name == command.get_name()).flat_map(|(_, aliases)| *aliases);
    let aliases: Vec<&str> =
        aliases.copied().filter(|alias| command.get_all_aliases().all(|it| it != *alias)).collect();
    command.aliases(aliases).mut_subcommands(with_aliases)
}

/// Returns `arguments`, which start with the program's name, in the form that `root` parses.
pub(crate) fn rewrite(root: &Command, mut arguments: Vec<OsString>) -> Vec<OsString> {
    let (mut command, mut start) = (root, 1);
    while command.has_subcommands() && start <= arguments.len() {
        let subcommand = match find_subcommand(root, command, &arguments[start..]) {
            Search::Found(index, subcommand) => {
                arguments.remove(start + index);
                subcommand
            }
            // In kcat, `-G GROUP` selects the consumer without `-C`.
            _ if start == 1 && is_kcat_group_mode(&arguments[1..]) => match root.find_subcommand("consume") {
                Some(consume) => consume,
                None => return arguments,
            },
            Search::Absent => match command.find_subcommand("list") {
                Some(list) => list,
                None => return arguments,
            },
            Search::LeftToClap => return arguments,
        };
        // rpk has `produce` and `consume` below `topic`.
        if root.get_subcommands().any(|top| std::ptr::eq(top, subcommand)) {
            arguments.drain(1..start);
            start = 1;
        }
        arguments.insert(start, subcommand.get_name().into());
        (command, start) = (subcommand, start + 1);
    }
    if start == 2 && command.get_name() == "consume" {
        // In `consume -f json`, the word is the topic to follow. It is a format only if another topic is given.
        let with_names = expand_format_option(command, &arguments, &FORMAT_NAMES);
        let is_valid = with_names != arguments && root.clone().try_get_matches_from(&with_names).is_ok();
        return if is_valid { with_names } else { expand_format_option(command, &arguments, &[]) };
    }
    if start == 3 && arguments[1] == "topics" {
        // kcat's `-L -J`. The short name cannot be global, because `consume` has its own `-J`.
        let options = arguments.iter_mut().take_while(|word| *word != "--");
        options.filter(|word| *word == "-J").for_each(|word| *word = "--json".into());
    }
    arguments
}

fn is_kcat_group_mode(arguments: &[OsString]) -> bool {
    let starts_with = |word: &OsString, prefix| word.to_string_lossy().starts_with(prefix);
    arguments.first().is_some_and(|word| starts_with(word, "-")) && arguments.iter().any(|word| starts_with(word, "-G"))
}

enum Search<'a> {
    /// The argument at this index names a subcommand.
    Found(usize, &'a Command),
    /// There are only options.
    Absent,
    /// The arguments ask for help, or have an operand that is not a subcommand.
    LeftToClap,
}

fn find_subcommand<'a>(root: &'a Command, command: &'a Command, arguments: &[OsString]) -> Search<'a> {
    let mut words = arguments.iter().map(|word| word.to_string_lossy()).enumerate();
    while let Some((index, word)) = words.next() {
        let is_option = word.starts_with('-');
        let found = match (&*word, command.get_name()) {
            ("--" | "-h" | "--help" | "-V" | "--version", _) => return Search::LeftToClap,
            ("produce" | "consume", "topics") => root.find_subcommand(&*word),
            _ if std::ptr::eq(root, command) => {
                root.find_subcommand(KCAT_MODES.iter().find(|(mode, _)| *mode == word).map_or(&*word, |(_, name)| name))
            }
            // Kafka's tools select the action with an option, such as `--list`.
            _ => command.find_subcommand(word.strip_prefix("--").unwrap_or(&word)),
        };
        match found {
            Some(subcommand) => return Search::Found(index, subcommand),
            None if !is_option => return Search::LeftToClap,
            None if needs_value(command, &word) => drop(words.next()),
            None => {}
        }
    }
    Search::Absent
}

/// Returns whether `word` is an option, of `command` or a subcommand, whose value is the next argument.
fn needs_value(command: &Command, word: &str) -> bool {
    if let Some(long) = word.strip_prefix("--") {
        let is_named = |arg: &Arg| {
            arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default()).any(|it| it == long)
        };
        return takes_value(command, &is_named);
    }
    let letters = word.strip_prefix('-').unwrap_or_default();
    let first_with_value = letters.char_indices().find(|(_, letter)| short_takes_value(command, *letter));
    first_with_value.is_some_and(|(at, letter)| at + letter.len_utf8() == letters.len())
}

fn short_takes_value(command: &Command, letter: char) -> bool {
    takes_value(command, &|arg| {
        arg.get_short() == Some(letter) || arg.get_all_short_aliases().unwrap_or_default().contains(&letter)
    })
}

fn takes_value(command: &Command, is_named: &dyn Fn(&Arg) -> bool) -> bool {
    command.get_arguments().any(|arg| is_named(arg) && arg.get_action().takes_values())
        || command.get_subcommands().any(|subcommand| takes_value(subcommand, is_named))
}

/// Replaces `-f FORMAT` with `--format=FORMAT` in the arguments of `consume`, where `-f` otherwise means `--follow`.
/// A format is one of `names`, or has a `%` or a backslash, which no topic name has.
fn expand_format_option(consume: &Command, arguments: &[OsString], names: &[&str]) -> Vec<OsString> {
    let is_format = |text: &&str| text.contains(['%', '\\']) || names.contains(text);
    let (mut expanded, mut rest) = (Vec::new(), arguments.iter());
    while let Some(argument) = rest.next() {
        let word = argument.to_str().unwrap_or_default();
        let is_flags = |flags: &str| flags.chars().all(|letter| letter != '-' && !short_takes_value(consume, letter));
        let around_f = word.strip_prefix('-').and_then(|letters| letters.split_once('f'));
        if let Some((flags, attached)) = around_f.filter(|(flags, _)| is_flags(flags)) {
            let next = rest.as_slice().first().and_then(|next| next.to_str());
            if let Some(format) = if attached.is_empty() { next } else { Some(attached) }.filter(is_format) {
                expanded.extend((!flags.is_empty()).then(|| format!("-{flags}").into()));
                expanded.push(format!("--format={format}").into());
                if attached.is_empty() {
                    rest.next();
                }
                continue;
            }
        }
        expanded.push(argument.clone());
        if word == "--" {
            expanded.extend(rest.by_ref().cloned());
        } else if needs_value(consume, word) {
            expanded.extend(rest.next().cloned());
        }
    }
    expanded
}

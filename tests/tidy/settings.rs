//! The check that every public duration, size and count has a row in `tests/limits`.

use super::rust::{Token, has_word, tokens};
use super::tree::{Finding, Tree, finding};

const NUMBERS: [&str; 10] = ["Duration", "NonZeroU64", "usize", "u64", "u32", "u16", "u8", "i64", "i32", "i8"];
/// The structs whose public fields are settings. Those of other structs are results.
const CONFIGS: [&str; 3] = ["TopicConfig", "Retention", "Quota"];
/// The code whose public items are hidden from the documentation, or are tools for tests.
const EXEMPT_PATHS: [&str; 7] = [
    "src/bin/",
    "src/input/",
    "src/remote/client/",
    "src/outbound/",
    "src/cluster/simulation.rs",
    "src/platform/fs/",
    "src/fuzzing.rs",
];
/// The methods whose number is an ID.
const EXEMPT: [&str; 1] = ["ClusterSnapshot::name_of"];

/// Finds the public methods with a numeric parameter, and the numeric fields of [`CONFIGS`], that no row names.
pub(crate) fn untested_settings(tree: &Tree) -> Vec<Finding> {
    let rows: String = tree.rust(&["tests/limits/"]).map(|(_, source)| source.text.as_str()).collect();
    let mut findings = Vec::new();
    for (path, source) in tree.rust(&["src/"]).filter(|(path, _)| !EXEMPT_PATHS.iter().any(|it| path.starts_with(it))) {
        let (tokens, mut owner) = (tokens(&source.code), "");
        for (at, token) in tokens.iter().enumerate() {
            if source.code[token.line - 1].starts_with("impl")
                && token.text == "impl"
                && (at == 0 || tokens[at - 1].line < token.line)
            {
                owner = type_of_impl(&tokens[at + 1..]);
            } else if token.text == "struct" {
                owner = tokens.get(at + 1).map_or("", |name| name.text);
            } else if token.text == "pub"
                && let Some(name) = numeric_item(&tokens[at + 1..], CONFIGS.contains(&owner))
            {
                let name = format!("{owner}::{name}");
                if !has_word(&rows, &name) && !EXEMPT.contains(&&*name) {
                    findings.push(finding(path, token.line, format!("add a row for `{name}` to tests/limits")));
                }
            }
        }
    }
    findings
}

/// Returns the first name after the generic parameters of an `impl`.
fn type_of_impl<'a>(header: &[Token<'a>]) -> &'a str {
    let mut depth = 0;
    let mut texts = header.iter().map(|token| token.text);
    let is_name = |text: &&str| {
        depth += i32::from(*text == "<") - i32::from(*text == ">");
        depth == 0 && *text != ">"
    };
    texts.find(is_name).unwrap_or_default()
}

/// Returns the name of the function or field that `item` starts with, if it takes a number.
fn numeric_item<'a>(item: &[Token<'a>], has_settings: bool) -> Option<&'a str> {
    let mut texts = item.iter().map(|token| token.text).skip_while(|text| ["const", "async"].contains(text));
    let (first, second) = (texts.next()?, texts.next()?);
    let (name, types): (_, Vec<_>) = match (first, second) {
        ("fn", name) => (name, texts.take_while(|text| !["-", "->", "{", ";", "where"].contains(text)).collect()),
        (name, ":") if has_settings => (name, texts.take_while(|text| *text != ",").collect()),
        _ => return None,
    };
    // A `u8` after a bracket is an element of a byte string.
    let is_number = |(at, text): (usize, &&str)| {
        NUMBERS.contains(text) && (*text != "u8" || at == 0 || !["[", "<"].contains(&types[at - 1]))
    };
    types.iter().enumerate().any(is_number).then_some(name)
}

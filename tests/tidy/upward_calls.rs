//! Finds calls of methods that an upper layer adds to a type of a lower one, such as `Broker`. They need no import, so the check
//! of the imports cannot see them.
//!
//! Without types, a call is recognised in two ways: its receiver is named after the type, or the method is private to the crate and
//! no other function in the caller's reach has its name.

use std::collections::BTreeMap;

use super::rust::{Token, item_before, references, tokens};
use super::tree::{Finding, Source, Tree, finding};

/// A file of the library.
struct File<'a> {
    path: &'a str,
    source: &'a Source,
    /// The position of its top-level module in `lib.rs`.
    layer: usize,
    layer_name: String,
    tokens: Vec<Token<'a>>,
    /// For each token, the type of the inherent `impl` block around it.
    owners: Vec<Option<&'a str>>,
}

/// The definition of a function.
struct Function<'a> {
    /// The type, if it is an inherent method.
    owner: Option<&'a str>,
    path: &'a str,
    layer: usize,
    /// Whether that type is from another layer.
    is_added: bool,
    is_public: bool,
}

pub(crate) fn upward_calls(tree: &Tree) -> Vec<Finding> {
    let files = files(tree);
    let functions = functions_by_name(&files);
    let mut findings = Vec::new();
    for file in &files {
        for (at, token) in file.tokens.iter().enumerate().filter(|(at, _)| is_method_call(file, *at)) {
            let (higher, allowed): (Vec<_>, Vec<_>) =
                functions.get(token.text).into_iter().flatten().partition(|it| it.layer > file.layer);
            for method in higher.iter().filter(|it| it.is_added) {
                let Some(owner) = method.owner else { continue };
                // A receiver named `queue` can also be an `OpenQueue`.
                let has_namesake = allowed.iter().any(|it| it.owner.is_some_and(|other| other.ends_with(owner)));
                if !method.is_public && allowed.is_empty() || has_receiver(file, at, owner) && !has_namesake {
                    let message = format!("`{owner}::{}` is defined in a higher layer, in {}", token.text, method.path);
                    findings.push(finding(file.path, token.line, message));
                }
            }
        }
    }
    findings
}

/// Returns whether the token `at` is the name in a call such as `a.f()` or `A::f::<T>()`, outside tests.
fn is_method_call(file: &File<'_>, at: usize) -> bool {
    let text = |at: usize| file.tokens.get(at).map_or("", |token| token.text);
    let has_arguments = text(at + 1) == "(" || text(at + 1) == "::" && text(at + 2) == "<";
    at >= 2 && matches!(text(at - 1), "." | "::") && has_arguments && !file.source.is_test[file.tokens[at].line - 1]
}

fn files(tree: &Tree) -> Vec<File<'_>> {
    let order = tree.file_of(&[]).map(Source::declared).unwrap_or_default();
    let files = tree.modules().filter_map(|(path, source, module)| {
        let layer = order.iter().position(|declared| Some(&declared.name) == module.first())?;
        let tokens = tokens(&source.code);
        Some(File { path, source, layer, layer_name: module[0].clone(), owners: owners(&tokens), tokens })
    });
    files.collect()
}

fn owners<'a>(tokens: &[Token<'a>]) -> Vec<Option<&'a str>> {
    let mut owner = None;
    let mut depth = 0;
    let mut owners = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        if token.text == "{" && depth == 0 {
            owner = implemented_type(item_before(tokens, at));
        }
        depth += i32::from(token.text == "{") - i32::from(token.text == "}");
        owners.push(owner.filter(|_| depth > 0));
    }
    owners
}

/// Returns the type in the head of an inherent `impl` block.
fn implemented_type<'a>(head: &[Token<'a>]) -> Option<&'a str> {
    if head.iter().any(|token| matches!(token.text, "for" | "fn")) {
        return None;
    }
    let mut depth = 0;
    let mut behind_keyword = head.iter().map(|token| token.text).skip_while(|text| *text != "impl").skip(1);
    behind_keyword.find(|text| {
        depth += i32::from(*text == "<") - i32::from(*text == ">");
        depth == 0 && *text != ">"
    })
}

fn functions_by_name<'a>(files: &[File<'a>]) -> BTreeMap<&'a str, Vec<Function<'a>>> {
    let mut functions = BTreeMap::<_, Vec<_>>::new();
    for file in files {
        let imports = references(&file.tokens, &["crate"]);
        let is_import = |line: usize| file.source.code[line - 1].starts_with("use ");
        let foreign = imports.iter().filter(|it| is_import(it.line) && it.path.get(1) != Some(&file.layer_name));
        let foreign: Vec<&str> = foreign.filter_map(|it| it.path.last()).map(String::as_str).collect();
        for (at, pair) in file.tokens.windows(2).enumerate().filter(|(_, pair)| pair[0].text == "fn") {
            let owner = file.owners[at];
            let head = item_before(&file.tokens, at + 1);
            let visibility = head.windows(2).find(|pair| pair[0].text == "pub");
            let is_added = visibility.is_some() && owner.is_some_and(|owner| foreign.contains(&owner));
            let is_public = visibility.is_some_and(|pair| pair[1].text != "(");
            let function = Function { owner, path: file.path, layer: file.layer, is_added, is_public };
            functions.entry(pair[1].text).or_default().push(function);
        }
    }
    functions
}

/// Returns whether the call at the token `at` is written like `broker.f`, `broker().f` or `Broker::f`, or has the receiver `self`
/// in an `impl` block of the type `owner`.
fn has_receiver(file: &File<'_>, at: usize, owner: &str) -> bool {
    let before = &file.tokens[..at - 1];
    let receiver = match before {
        [.., getter, open, close] if open.text == "(" && close.text == ")" => getter.text,
        _ => before[before.len() - 1].text,
    };
    let is_self = receiver.eq_ignore_ascii_case("self") && file.owners[at] == Some(owner);
    is_self || receiver.replace('_', "").eq_ignore_ascii_case(owner)
}

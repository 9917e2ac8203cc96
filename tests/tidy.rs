//! Checks the source tree against the project conventions that can be verified mechanically.
//!
//! Examples are the order of the layers, the comment at each atomic access, and a test for each rule of the file
//! format. Each check is a function from a tree to a list of findings. The tests in this file run the checks on this
//! repository. The tests in `planted` run them on small trees with deliberate violations, so a check that stops
//! detecting anything also fails.

use std::collections::{BTreeMap, BTreeSet};

#[path = "tidy/links.rs"]
mod links;
#[path = "tidy/planted.rs"]
mod planted;
#[path = "tidy/rust.rs"]
mod rust;
#[path = "tidy/seeded_bugs.rs"]
mod seeded_bugs;
#[path = "tidy/settings.rs"]
mod settings;
#[path = "tidy/tree.rs"]
mod tree;
#[path = "tidy/upward_calls.rs"]
mod upward_calls;

use rust::{has_word, inline_modules, is_word, references, resolve, tokens};
use tree::{Declared, Finding, Source, Tree, finding};

/// Path prefixes of the files that may use `unsafe`.
const UNSAFE_PATHS: [&str; 11] = [
    "benches/counts/meter.rs",
    "benches/defaults/buffer_remote.rs",
    "benches/defaults/channel.rs",
    "benches/defaults/neighbour.rs",
    "src/ring/",
    "src/platform/crc.rs",
    "src/platform/system_clock.rs",
    "src/platform/write_back.rs",
    "src/storage/guarded_store.rs",
    "src/storage/mmap.rs",
    "src/storage/activity/words.rs",
];

/// Maximum length of a file in `src`. Comment lines in Rust files do not count, so the limit never favours a short comment.
const SOURCE_LINES_MAX: usize = 850;

/// Restricted imports, as (import prefix, files that may use it, message for a violation).
///
/// clippy.toml restricts files, clocks and sockets. It cannot restrict atomics and locks, because
/// `crate::platform::sync` re-exports the same types that are forbidden elsewhere.
const RESTRICTED_IMPORTS: [(&[&str], &[&str], &str); 4] = [
    // The atomics of a `Clock` and of file contents are not part of any loom model, so they must stay `std` atomics.
    (
        &["std", "sync", "atomic"],
        &[
            "src/platform/sync.rs",
            "src/platform/time.rs",
            "src/platform/fs/",
            "src/storage/guarded_store.rs",
            "src/storage/mmap.rs",
            "src/storage/activity/words.rs",
        ],
        "import atomics from crate::platform::sync",
    ),
    (&["core", "sync", "atomic"], &["src/platform/sync.rs"], "import atomics from crate::platform::sync"),
    (&["parking_lot"], &["src/platform/sync.rs", "src/platform/fs/"], "import locks from crate::platform::sync"),
    (&["loom"], &["src/platform/sync.rs"], "import loom types from crate::platform::sync"),
];

/// Locks of `std`, which are forbidden because a panic poisons them.
const STD_LOCKS: [&str; 3] = ["Mutex", "RwLock", "Condvar"];

const ORDERINGS: [&str; 5] = ["Relaxed", "Acquire", "Release", "AcqRel", "SeqCst"];

/// Markers of unfinished work. The markers and the paths below are split in two so that this file passes its own check.
const UNWANTED_WORDS: [&str; 5] = [
    concat!("TO", "DO"),
    concat!("FIX", "ME"),
    concat!("XX", "X"),
    concat!("to", "do!"),
    concat!("unimple", "mented!"),
];
const MACHINE_PATHS: [&str; 5] = [
    concat!("/ho", "me/"),
    concat!("/ro", "ot/"),
    concat!("/wo", "rk/"),
    concat!("/Us", "ers/"),
    concat!("C:", "\\Us"),
];

// ── Tests on this repository ──

#[test]
fn imports_follow_layer_order_and_avoid_reexports() {
    expect_none(&layers(Tree::of_this_crate()));
}

#[test]
fn no_layer_calls_a_method_of_a_higher_one() {
    expect_none(&upward_calls::upward_calls(Tree::of_this_crate()));
}

#[test]
fn imports_of_the_command_follow_layer_order() {
    expect_none(&layers(&Tree::of_this_crate().of_the_command()));
}

#[test]
fn every_source_file_is_a_declared_module() {
    expect_none(&undeclared_files(Tree::of_this_crate()));
}

#[test]
fn every_rust_file_starts_with_a_module_doc() {
    expect_none(&purposes(Tree::of_this_crate()));
}

#[test]
fn unsafe_is_confined_to_ring_mmap_and_checksums() {
    expect_none(&misplaced_unsafe(Tree::of_this_crate()));
}

#[test]
fn every_format_rule_is_cited_by_code_and_test() {
    expect_none(&format_rules(Tree::of_this_crate()));
}

#[test]
fn every_atomic_access_documents_its_ordering() {
    expect_none(&orderings(Tree::of_this_crate()));
}

#[test]
fn atomics_and_locks_are_imported_from_platform_sync() {
    expect_none(&restricted_imports(Tree::of_this_crate()));
}

#[test]
fn links_work_on_a_git_host() {
    expect_none(&links::dead_links(Tree::of_this_crate()));
}

#[test]
fn no_unfinished_work_markers_or_local_paths() {
    expect_none(&unwanted_words(Tree::of_this_crate()));
}

#[test]
fn source_files_stay_within_the_length_limit() {
    expect_none(&lengths(Tree::of_this_crate()));
}

#[test]
fn source_files_follow_the_directory_conventions() {
    expect_none(&conventions(Tree::of_this_crate()));
}

#[test]
fn every_public_setting_is_tested_at_its_limits() {
    expect_none(&settings::untested_settings(Tree::of_this_crate()));
}

#[test]
fn every_seeded_bug_has_a_test_that_must_find_it() {
    expect_none(&seeded_bugs::unmatched_rows(Tree::of_this_crate()));
}

#[test]
fn readme_has_run_and_test_commands() {
    expect_none(&readme(Tree::of_this_crate()));
}

#[test]
fn package_has_lock_file_licences_and_no_workspace() {
    expect_none(&package(Tree::of_this_crate()));
}

/// Panics if there are any findings, and lists each on its own line as `file:line: message`.
#[track_caller]
fn expect_none(findings: &[Finding]) {
    let lines: Vec<String> = findings.iter().map(Finding::to_string).collect();
    assert!(findings.is_empty(), "{} findings:\n{}", lines.len(), lines.join("\n"));
}

// ── The checks ──

/// Finds imports that violate the layer order.
///
/// A module may use only the siblings that are declared before it. It must name the module that defines an item, not a
/// re-export in a parent module.
fn layers(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, source, module) in tree.modules() {
        let tokens = tokens(&source.code);
        let inline = inline_modules(&tokens);
        for reference in references(&tokens, &["crate", "super", "self"]) {
            let around = inline.iter().filter(|m| (m.first_line..=m.last_line).contains(&reference.line));
            let from: Vec<String> = module.iter().cloned().chain(around.map(|m| m.name.clone())).collect();
            let to = resolve(&from, &reference.path);
            // Find the closest common ancestor. Its `mod` lines define the order of its children.
            let shared = from.iter().zip(&to).take_while(|(a, b)| a == b).count();
            let (Some(user), Some(used)) = (from.get(shared), to.get(shared)) else { continue };
            let parent = &from[..shared];
            let Some(parent_file) = tree.file_of(parent) else { continue };
            let declared = parent_file.declared();
            let place = |name: &str| declared.iter().position(|module| module.name == name);
            let written = reference.path.join("::");
            match (place(user), place(used)) {
                // The importing module is inline, such as a `mod tests`, and has no position in the order.
                (None, _) => {}
                // Test code may use test-only modules in any order.
                (_, Some(used_at)) if declared[used_at].is_test && source.is_test[reference.line - 1] => {}
                (Some(user_at), Some(used_at)) if used_at > user_at => findings.push(finding(
                    path,
                    reference.line,
                    format!("`{written}` violates the layer order: `{user}` is declared before `{used}`"),
                )),
                (Some(_), Some(_)) => {}
                (Some(_), None) if parent.is_empty() => findings.push(finding(
                    path,
                    reference.line,
                    format!("`{written}` uses a re-export; import it from its own module"),
                )),
                (Some(_), None) => {
                    let owner = reexports(parent_file, &declared).remove(used.as_str());
                    if let Some(owner) = owner {
                        let message = format!("`{written}` uses a re-export; import `super::{owner}::{used}`");
                        findings.push(finding(path, reference.line, message));
                    } else if used == "*" && !source.is_test[reference.line - 1] {
                        let message = format!("`{written}` is a glob import; import each item by name");
                        findings.push(finding(path, reference.line, message));
                    }
                }
            }
        }
    }
    findings
}

/// Maps each name that a `mod.rs` imports from a child module to the name of that child.
fn reexports(file: &Source, children: &[Declared]) -> BTreeMap<String, String> {
    let tokens = tokens(&file.code);
    let roots: Vec<&str> = children.iter().map(|child| child.name.as_str()).collect();
    let uses = references(&tokens, &roots).into_iter().chain(references(&tokens, &["self"]));
    let mut owners = BTreeMap::new();
    for reference in uses {
        let path = reference.path.iter().filter(|part| *part != "self").collect::<Vec<_>>();
        if let [child, .., name] = path[..]
            && roots.contains(&child.as_str())
        {
            owners.insert(name.clone(), child.clone());
        }
    }
    owners
}

/// Finds source files that no `mod` line declares, and that are therefore never compiled.
fn undeclared_files(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, _, module) in tree.modules() {
        let Some((name, parent)) = module.split_last() else { continue };
        let is_declared =
            tree.file_of(parent).is_some_and(|file| file.declared().iter().any(|declared| declared.name == *name));
        if !is_declared {
            findings.push(finding(path, 1, format!("no file declares `mod {name}`, so this file is never compiled")));
        }
    }
    findings
}

/// Finds Rust files that do not start with a module doc comment.
fn purposes(tree: &Tree) -> Vec<Finding> {
    let files = tree.rust(&["src/", "tests/", "benches/", "examples/"]);
    let silent = files.filter(|(_, source)| !source.text.starts_with("//! "));
    silent.map(|(path, _)| finding(path, 1, "does not start with a `//! ` comment")).collect()
}

fn misplaced_unsafe(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, source) in tree.rust(&["src/", "tests/", "benches/", "examples/"]) {
        // The comparison benchmarks are separate packages, and the baseline of the replay benchmark maps a file.
        let is_baseline = path.starts_with("benches/compare/") || path == "benches/defaults/replay.rs";
        if is_baseline || UNSAFE_PATHS.iter().any(|prefix| path.starts_with(prefix)) {
            continue;
        }
        let keywords = tokens(&source.code).into_iter().filter(|token| token.text == "unsafe");
        findings.extend(keywords.map(|token| finding(path, token.line, format!("`unsafe` outside {UNSAFE_PATHS:?}"))));
    }
    findings
}

/// Checks that every rule in format.md is cited by both library code and a test, and that every cited rule is defined.
fn format_rules(tree: &Tree) -> Vec<Finding> {
    const FORMAT: &str = "src/docs/format.md";
    if tree.get(FORMAT).is_none() {
        let has_docs = tree.files.keys().any(|path| path.starts_with("src/docs/"));
        let missing = finding(FORMAT, 1, "is missing, although src/docs exists");
        return if has_docs { vec![missing] } else { Vec::new() };
    }
    let mut findings = Vec::new();
    let mut defined = BTreeMap::new();
    for (path, format) in tree.files.iter().filter(|(path, _)| path.starts_with("src/docs/format")) {
        for (index, line) in format.text.lines().enumerate() {
            let rule = line.strip_prefix("**").and_then(|rest| rest.split("**").next()).and_then(first_rule);
            if let Some(rule) = rule.filter(|rule| defined.insert(*rule, (path, index + 1)).is_some()) {
                findings.push(finding(path, index + 1, format!("F-{rule} is defined twice")));
            }
        }
    }
    if defined.is_empty() {
        findings.push(finding(FORMAT, 1, "defines no rule (a line that begins with `**F-1**`)"));
    }
    let (mut kept, mut tested) = (BTreeSet::new(), BTreeSet::new());
    for (path, source) in &tree.files {
        let is_in_docs = path.starts_with("src/docs/");
        if is_in_docs || !["src/", "tests/", "README.md", "ARCHITECTURE.md"].iter().any(|home| path.starts_with(home)) {
            continue;
        }
        // The test trees in `planted` cite made-up rules.
        if path.starts_with("tests/tidy") {
            continue;
        }
        for (index, line) in source.text.lines().enumerate() {
            for rule in rules(line) {
                let is_test = path.starts_with("tests/") || source.is_test.get(index) == Some(&true);
                if path.ends_with(".rs") {
                    if is_test { &mut tested } else { &mut kept }.insert(rule);
                }
                if !defined.contains_key(&rule) {
                    findings.push(finding(path, index + 1, format!("F-{rule} is not defined in {FORMAT}")));
                }
            }
        }
    }
    for (rule, (path, line)) in defined {
        if !kept.contains(&rule) {
            findings.push(finding(path, line, format!("F-{rule} is cited by no code in src")));
        }
        if !tested.contains(&rule) {
            findings.push(finding(path, line, format!("F-{rule} is cited by no test")));
        }
    }
    findings
}

/// Returns the numbers of the format rules that `line` cites.
fn rules(line: &str) -> Vec<u32> {
    let cited = line.match_indices("F-").filter(|(at, _)| !line[..*at].ends_with(is_word));
    cited.filter_map(|(at, _)| first_rule(&line[at..])).collect()
}

/// Returns the rule number if `text` starts with a format rule citation.
fn first_rule(text: &str) -> Option<u32> {
    let digits = text.strip_prefix("F-")?;
    digits[..digits.find(|c: char| !c.is_ascii_digit()).unwrap_or(digits.len())].parse().ok()
}

/// Finds atomic orderings that have no explanatory comment.
///
/// The comment must name the ordering or contain the word "pairs". It must be within the statement, or within the three
/// lines above the statement.
fn orderings(tree: &Tree) -> Vec<Finding> {
    const LINES_ABOVE: usize = 3;
    let mut findings = Vec::new();
    for (path, source) in tree.rust(&["src/"]) {
        let tokens = tokens(&source.code);
        for reference in references(&tokens, &["Ordering", "atomic", "crate", "std"]) {
            let Some(at) = reference.path.iter().position(|part| part == "Ordering") else { continue };
            let index = reference.line - 1;
            let Some(name) = reference.path.get(at + 1) else { continue };
            if source.is_test[index] {
                continue;
            }
            let is_imported =
                source.code[index].trim_start().trim_start_matches("pub").trim_start().starts_with("use ");
            if is_imported && (name == "*" || ORDERINGS.contains(&name.as_str())) {
                findings.push(finding(path, index + 1, "do not import orderings; write `Ordering::…` at each use"));
                continue;
            }
            if !ORDERINGS.contains(&name.as_str()) {
                continue;
            }
            let is_end = |line: &String| line.trim_end().ends_with([';', '{', '}']);
            let start = source.code[..index].iter().rposition(is_end).map_or(0, |end| end + 1);
            // Comment lines are blank in `code`. Skip them to find the first line of the statement.
            let start = (start..=index).find(|line| !source.code[*line].trim().is_empty()).unwrap_or(index);
            let near = source.comments[start.saturating_sub(LINES_ABOVE)..=index].join("\n");
            if !near.contains("pairs") && !has_word(&near, name) {
                findings.push(finding(
                    path,
                    index + 1,
                    format!("`Ordering::{name}` needs a comment on what it pairs with"),
                ));
            }
        }
    }
    findings
}

/// Finds non-test code that imports atomics, locks or loom types without going through `crate::platform::sync`.
/// The binary is a crate of its own, which cannot reach the replacements.
fn restricted_imports(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, source) in tree.rust(&["src/"]).filter(|(path, _)| !path.starts_with("src/bin/")) {
        for reference in references(&tokens(&source.code), &["std", "core", "parking_lot", "loom"]) {
            if source.is_test[reference.line - 1] {
                continue;
            }
            let written = reference.path.join("::");
            let is_std_lock = reference.path.len() > 2
                && reference.path[..2] == ["std", "sync"]
                && STD_LOCKS.contains(&reference.path[2].as_str());
            if is_std_lock {
                findings.push(finding(
                    path,
                    reference.line,
                    format!("`{written}`: import locks from crate::platform::sync"),
                ));
            }
            for (prefix, allowed, message) in RESTRICTED_IMPORTS {
                let is_restricted =
                    reference.path.len() >= prefix.len() && reference.path.iter().zip(prefix).all(|(a, b)| a == b);
                if is_restricted && !allowed.iter().any(|start| path.starts_with(start)) {
                    findings.push(finding(path, reference.line, format!("`{written}`: {message}")));
                }
            }
        }
    }
    findings
}

fn unwanted_words(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    // Data files and lock files are not written by hand, and may contain any word.
    let ours = tree.files.iter().filter(|(path, _)| !path.ends_with(".csv") && !path.ends_with("Cargo.lock"));
    for (path, source) in ours {
        for (index, line) in source.text.lines().enumerate() {
            let words = UNWANTED_WORDS.iter().filter(|word| has_word(line, word));
            let paths = MACHINE_PATHS.iter().filter(|start| has_word(line, start));
            findings.extend(words.map(|word| finding(path, index + 1, format!("`{word}` marks unfinished work"))));
            findings
                .extend(paths.map(|start| finding(path, index + 1, format!("`{start}…` is a machine-specific path"))));
        }
    }
    findings
}

fn lengths(tree: &Tree) -> Vec<Finding> {
    // The format is a reference that is searched by rule number, so it is one file.
    let counted = tree.files.iter().filter(|(path, _)| path.starts_with("src/") && *path != "src/docs/format.md");
    let counted = counted.map(|(path, source)| {
        let is_comment = |line: &&str| path.ends_with(".rs") && line.trim_start().starts_with("//");
        (path, source.text.lines().filter(|line| !is_comment(line)).count())
    });
    let long = counted.filter(|(_, lines)| *lines > SOURCE_LINES_MAX);
    long.map(|(path, lines)| finding(path, lines, format!("is longer than {SOURCE_LINES_MAX} lines"))).collect()
}

/// Checks that a directory's root module is `mod.rs`, and that `src` contains no `*_tests.rs` file.
fn conventions(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, _) in tree.rust(&["src/"]) {
        if path.ends_with("_tests.rs") {
            findings.push(finding(path, 1, "unit tests go inline, in `tests.rs` or in a `tests/` directory"));
        }
        let directory = format!("{}/", path.trim_end_matches(".rs"));
        if tree.files.keys().any(|other| other.starts_with(&directory)) {
            findings.push(finding(path, 1, format!("move this file to `{directory}mod.rs`")));
        }
    }
    findings
}

fn readme(tree: &Tree) -> Vec<Finding> {
    let Some(text) = tree.get("README.md").map(|file| &file.text) else { return Vec::new() };
    let has_line =
        |starts: &[&str]| text.lines().any(|line| starts.iter().any(|start| line.trim_start().starts_with(start)));
    let mut findings = Vec::new();
    if !has_line(&["cargo build", "cargo run"]) {
        findings.push(finding("README.md", 1, "has no line that begins with `cargo build` or `cargo run`"));
    }
    // .ci/run extracts this line from the README and runs it verbatim.
    if !has_line(&["cargo test --all-features"]) {
        findings.push(finding("README.md", 1, "has no line that begins with `cargo test --all-features`"));
    }
    findings
}

fn package(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    let needed = [("Cargo.lock", "[[package]]"), ("LICENSE-MIT", "MIT License"), ("LICENSE-APACHE", "Apache License")];
    for (path, words) in needed {
        if !tree.get(path).is_some_and(|file| file.text.contains(words)) {
            findings.push(finding(path, 1, format!("is missing, or does not contain `{words}`")));
        }
    }
    let manifest = tree.get("Cargo.toml").map_or("", |file| &file.text);
    for (index, line) in manifest.lines().enumerate() {
        if line.trim_start().starts_with("[workspace") {
            findings.push(finding("Cargo.toml", index + 1, "the root package must not define a workspace"));
        }
    }
    findings
}

//! Tests of the checks themselves, on small trees with deliberate violations. Each check must report exactly the
//! violating lines.

use super::rust::split;
use super::tree::{Finding, Tree};
use super::*;

/// Runs `check` on a tree of `files` and asserts that its findings are at `places`, each written as `path:line`.
#[track_caller]
fn expect(check: fn(&Tree) -> Vec<Finding>, files: &[(&str, &str)], places: &[&str]) {
    let found = check(&Tree::of(files));
    let found_places: Vec<String> = found.iter().map(|f| format!("{}:{}", f.path, f.line)).collect();
    assert_eq!(found_places, places, "{found:#?}");
}

const LIB: &str =
    concat!("//! Lib.\n", "mod error;\n", "pub mod fs;\n", "pub(crate) mod log;\n", "pub use log::Log;\n");
const FS: &str =
    concat!("//! Fs.\n", "mod disk;\n", "mod sim;\n", "pub use disk::{Disk, Open as Opened};\n", "pub trait File {}\n");

#[test]
fn imports_of_earlier_modules_and_parent_are_allowed() {
    let disk = concat!(
        "//! Disk.\n",
        "use super::File;\n",
        "use crate::{error::{self, Error}, fs::File as F};\n",
        "fn f() -> self::X { crate::error::g() }\n",
        "#[cfg(test)]\n",
        "mod tests {\n",
        "    use super::*;\n",
        "    use super::super::File;\n",
        "}\n"
    );
    let log = concat!(
        "//! Log.\n",
        "//! See [`crate::Nobody`].\n",
        "use crate::fs::{Disk, disk};\n",
        "let s = \"crate::Nobody\"; // crate::Nobody\n"
    );
    let files = [("src/lib.rs", LIB), ("src/fs/mod.rs", FS), ("src/fs/disk.rs", disk), ("src/log.rs", log)];
    expect(layers, &files, &[]);
}

#[test]
fn upward_import_is_found_in_every_syntax() {
    let error = concat!(
        "//! Error.\n",
        "use crate::log::Log;\n",
        "use crate::{\n",
        "    error::X,\n",
        "    fs::File,\n",
        "};\n",
        "fn f() { crate::log::g(); }\n",
        "mod inner {\n",
        "    use super::super::log::Log;\n",
        "}\n"
    );
    let files = [("src/lib.rs", LIB), ("src/error.rs", error)];
    expect(layers, &files, &["src/error.rs:2", "src/error.rs:5", "src/error.rs:7", "src/error.rs:9"]);
}

#[test]
fn call_of_a_method_that_a_higher_layer_adds_is_found() {
    let error = concat!(
        "//! Error.\n",
        "pub struct Broker;\n",
        "impl Broker {\n",
        "    fn open(&self) { self.queue(); }\n",
        "}\n",
        "fn f(broker: &Broker) { broker.queue(); }\n",
        "fn g(session: &Session) { session.broker().queue(); }\n",
        "fn h(it: &Broker) { it.start_queues(); }\n",
        "fn other_type(job: &Job) { job.queue(); }\n",
    );
    let log = concat!(
        "//! Log.\n",
        "use crate::error::Broker;\n",
        "impl Broker {\n",
        "    pub fn queue(&self) { self.start_queues(); }\n",
        "    pub(crate) fn start_queues(&self) {}\n",
        "}\n",
    );
    let files = [("src/lib.rs", LIB), ("src/error.rs", error), ("src/log.rs", log)];
    let places = ["src/error.rs:4", "src/error.rs:6", "src/error.rs:7", "src/error.rs:8"];
    expect(upward_calls::upward_calls, &files, &places);
}

#[test]
fn import_through_crate_reexport_is_found() {
    let log = concat!(
        "//! Log.\n",
        "use crate::Error;\n",
        "use crate::{error::X, Log};\n",
        "use crate::*;\n",
        "pub(crate) fn f(_: crate::Error) {}\n"
    );
    let files = [("src/lib.rs", LIB), ("src/log.rs", log)];
    expect(layers, &files, &["src/log.rs:2", "src/log.rs:3", "src/log.rs:4", "src/log.rs:5"]);
}

#[test]
fn sibling_order_violations_and_parent_reexports_are_found() {
    let disk = concat!("//! Disk.\n", "use super::sim::Sim;\n", "use crate::fs::sim;\n");
    let sim = concat!("//! Sim.\n", "use super::disk::Disk;\n", "use super::Disk;\n", "use super::*;\n");
    let files = [("src/lib.rs", LIB), ("src/fs/mod.rs", FS), ("src/fs/disk.rs", disk), ("src/fs/sim.rs", sim)];
    expect(layers, &files, &["src/fs/disk.rs:2", "src/fs/disk.rs:3", "src/fs/sim.rs:3", "src/fs/sim.rs:4"]);
}

#[test]
fn only_tests_may_import_later_test_modules() {
    let fs = concat!("//! Fs.\n", "mod disk;\n", "#[cfg(test)]\n", "mod conformance;\n");
    let disk = concat!(
        "//! Disk.\n",
        "use super::conformance::run;\n",
        "#[cfg(test)]\n",
        "mod tests {\n",
        "    use crate::fs::conformance;\n",
        "}\n"
    );
    let files = [("src/lib.rs", LIB), ("src/fs/mod.rs", fs), ("src/fs/disk.rs", disk)];
    expect(layers, &files, &["src/fs/disk.rs:2"]);
}

#[test]
fn undeclared_file_is_found() {
    let files = [
        ("src/lib.rs", LIB),
        ("src/fs/mod.rs", FS),
        ("src/fs/disk.rs", ""),
        ("src/lost.rs", ""),
        ("src/fs/lost.rs", ""),
        ("src/bin/tool.rs", ""),
    ];
    expect(undeclared_files, &files, &["src/fs/lost.rs:1", "src/lost.rs:1"]);
}

#[test]
fn missing_module_doc_is_found() {
    let files =
        [("src/a.rs", "//! A.\n"), ("tests/b.rs", "use std;\n"), ("examples/c.rs", ""), ("benches/d.rs", "// D\n")];
    expect(purposes, &files, &["benches/d.rs:1", "examples/c.rs:1", "tests/b.rs:1"]);
}

#[test]
fn misplaced_unsafe_is_found_except_in_comments_and_strings() {
    let code = concat!(
        "// unsafe\n",
        "#![deny(unsafe_code)]\n",
        "let s = \"unsafe\"; let r = r#\"\" unsafe\"#; let c = '\"';\n",
        "fn f<'a>() { unsafe { g() } }\n",
        "/* unsafe /* x */ unsafe */\n"
    );
    let files =
        [("src/ring/a.rs", code), ("src/storage/mmap.rs", code), ("src/storage/b.rs", code), ("tests/c.rs", code)];
    expect(misplaced_unsafe, &files, &["src/storage/b.rs:4", "tests/c.rs:4"]);
}

#[test]
fn uncited_untested_or_undefined_format_rule_is_found() {
    let format = concat!(
        "# Format\n",
        "**F-1** one\n",
        "**F-2** two\n",
        "**F-3** three\n",
        "**F-12** twelve\n",
        "**F-3** again\n"
    );
    let code =
        concat!("//! F-1, F-2 and F-12, but not UTF-8.\n", "#[cfg(test)]\n", "mod tests {\n", "    // F-12\n", "}\n");
    let compat = "//! F-1\n// F-3, F-9\n";
    let files = [("src/docs/format.md", format), ("src/a.rs", code), ("tests/compat.rs", compat)];
    let places = ["src/docs/format.md:6", "tests/compat.rs:2", "src/docs/format.md:3", "src/docs/format.md:6"];
    expect(format_rules, &files, &places);
    expect(format_rules, &[("src/docs/mod.rs", "//! Docs.\n")], &["src/docs/format.md:1"]);
    expect(format_rules, &[("src/docs/format.md", "F-1\n")], &["src/docs/format.md:1"]);
}

#[test]
fn undocumented_ordering_is_found() {
    let silent = concat!(
        "//! A.\n",
        "fn f() {\n",
        "    a.load(Ordering::Acquire);\n",
        "    // Once.\n",
        "\n",
        "\n",
        "\n",
        "    b.store(1, atomic::Ordering::SeqCst);\n",
        "}\n"
    );
    expect(orderings, &[("src/a.rs", silent)], &["src/a.rs:3", "src/a.rs:8"]);
    let spoken = concat!(
        "//! A.\n",
        "fn f() {\n",
        "    // Acquire: pairs with g.\n",
        "    a.load(Ordering::Acquire);\n",
        "    let x = 1;\n",
        "    b.load(Ordering::Relaxed); // Relaxed: alone.\n",
        "}\n",
        "fn cmp() -> Ordering { Ordering::Less }\n",
        "fn g() {\n",
        "    // AcqRel: pairs with both; a failure is looked at again.\n",
        "    c\n",
        "        .compare_exchange(\n",
        "            0,\n",
        "            1,\n",
        "            Ordering::AcqRel,\n",
        "            Ordering::Relaxed,\n",
        "        );\n",
        "}\n",
        "#[cfg(all(test, not(loom)))]\n",
        "mod tests {\n",
        "    fn t() { a.load(Ordering::SeqCst); }\n",
        "}\n"
    );
    expect(orderings, &[("src/a.rs", spoken)], &[]);
    let elsewhere = concat!(
        "//! A.\n",
        "fn f() {\n",
        "    // Release: pairs with g.\n",
        "    let x = 1;\n",
        "    let y = 2;\n",
        "    let z = 3;\n",
        "    a.store(1, Ordering::Release);\n",
        "}\n",
        "use std::sync::atomic::Ordering::Relaxed;\n",
        "use std::sync::atomic::Ordering::*;\n"
    );
    expect(orderings, &[("src/a.rs", elsewhere)], &["src/a.rs:7", "src/a.rs:9", "src/a.rs:10"]);
}

#[test]
fn direct_import_of_atomic_or_lock_is_found() {
    let code = concat!(
        "//! A.\n",
        "use std::{io, sync::{Arc, atomic::AtomicU64}};\n",
        "use std::sync::Mutex;\n",
        "use parking_lot::RwLock;\n",
        "use std::sync::Arc;\n",
        "use loom::cell;\n",
        "#[cfg(test)]\n",
        "mod tests {\n",
        "    use std::sync::atomic::AtomicU64;\n",
        "}\n",
        "#[cfg(not(test))]\n",
        "mod imp {\n",
        "    use std::sync::atomic::AtomicU64;\n",
        "}\n"
    );
    let files = [("src/a.rs", code), ("src/ring/models.rs", code), ("tests/b.rs", code)];
    let ring = (
        "src/ring/mod.rs",
        concat!("//! Ring.\n", "mod slot;\n", "#[cfg(all(test, loom))]\n", "pub(crate) mod models;\n"),
    );
    let files = [&files[..], &[ring]].concat();
    expect(restricted_imports, &files, &["src/a.rs:2", "src/a.rs:3", "src/a.rs:4", "src/a.rs:6", "src/a.rs:13"]);
    expect(
        restricted_imports,
        &[("src/platform/sync.rs", concat!("//! S.\n", "pub use std::sync::atomic::fence;\n", "use loom::cell;\n"))],
        &[],
    );
}

#[test]
fn unfinished_work_marker_and_local_path_are_found() {
    let text = format!(
        concat!("fine: {word}S, mktemp a.{triple}{triple}\n", "// {word}: later\n", "{mac}()\n", "see {home}me\n"),
        word = UNWANTED_WORDS[0],
        triple = UNWANTED_WORDS[2],
        mac = UNWANTED_WORDS[4],
        home = MACHINE_PATHS[0],
    );
    expect(unwanted_words, &[("notes.md", &text), ("a.csv", &text)], &["notes.md:2", "notes.md:3", "notes.md:4"]);
}

#[test]
fn a_file_that_is_too_long_is_found() {
    let lines = |count: usize| "// Not counted.\nf();\n".repeat(count);
    let (fits, long) = (lines(SOURCE_LINES_MAX), lines(SOURCE_LINES_MAX + 1));
    expect(lengths, &[("src/a.rs", &fits), ("src/b.rs", &long), ("tests/c.rs", &long)], &["src/b.rs:851"]);
}

#[test]
fn misplaced_tests_and_directory_roots_are_found() {
    let files = ["src/a.rs", "src/a/b.rs", "src/c/mod.rs", "src/c/tests.rs", "src/c_tests.rs"].map(|path| (path, ""));
    expect(conventions, &files, &["src/a.rs:1", "src/c_tests.rs:1"]);
}

#[test]
fn a_readme_without_its_commands_is_found() {
    let good = concat!(
        "# H\n",
        "```sh\n",
        "cargo run --release --example quickstart\n",
        "cargo test --all-features\n",
        "```\n"
    );
    expect(readme, &[("README.md", good)], &[]);
    expect(readme, &[("README.md", "Say `cargo test --all-features`.\n")], &["README.md:1", "README.md:1"]);
}

#[test]
fn a_missing_lock_file_or_licence_and_a_workspace_are_found() {
    let files = [("Cargo.toml", "[package]\n[workspace]\n"), ("LICENSE-MIT", "MIT License"), ("LICENSE-APACHE", "")];
    expect(package, &files, &["Cargo.lock:1", "LICENSE-APACHE:1", "Cargo.toml:2"]);
}

#[test]
fn split_separates_code_from_literals_and_comments() {
    let (code, comments) = split(concat!(
        "let a = 'x'; let b: &'static str = \"// no\"; // yes\n",
        "let c = br#\"\"/*\"#; let d = '\\''; /* y\n",
        "es */ end"
    ));
    let words: Vec<&str> = code.split_whitespace().collect();
    assert_eq!(words.join(" "), "let a = ; let b: &'static str = ; let c = ; let d = ; end");
    assert_eq!(comments.split_whitespace().collect::<Vec<_>>().join(" "), "// yes /* y es */");
    assert_eq!(code.lines().count(), 3);
}

#[test]
fn seeded_bug_that_no_step_tries_is_found() {
    let files = [
        ("src/a.rs", "seeded_bug!(\"tried\");\nseeded_bug!(\"misplaced\") || seeded_bug!(\"unlisted\");\n"),
        (".ci/seeded-bugs.txt", "# BUG\ntried storage it a\nremoved storage it a\nmisplaced stor it a\n"),
        (".ci/run", "step bugs .ci/seeded-bugs storage\n"),
    ];
    expect(seeded_bugs::unmatched_rows, &files, &[".ci/seeded-bugs.txt:3", ".ci/seeded-bugs.txt:4", "src/a.rs:2"]);
}

#[test]
fn setting_without_a_row_is_found() {
    let builder = concat!(
        "//! Builder.\n",
        "impl<T: Into<u8>> Builder<T> {\n",
        "    pub fn tested(self, time: Duration) -> Self { self }\n",
        "    pub const fn untested(\n",
        "        self, time: impl Into<Option<Duration>>) -> Self { self }\n",
        "    pub fn key(self, key: &[u8]) -> u64 { 0 }\n",
        "    pub(crate) fn internal(self, count: usize) {}\n",
        "}\n",
        "pub struct Quota {\n",
        "    pub bytes: Option<u64>,\n",
        "}\n",
        "pub struct Report { pub bytes: u64, }\n"
    );
    let files = [("src/builder.rs", builder), ("tests/limits/a.rs", "row(\"Builder::tested, Other::untested\")")];
    expect(settings::untested_settings, &files, &["src/builder.rs:4", "src/builder.rs:10"]);
}

#[test]
fn dead_link_is_found_in_every_syntax() {
    let page = concat!(
        "# A `page`\n",
        "[ok](#a-page), [ok][b.md#two-words], [`Item`], [ok](https://example.com)\n",
        "[item](crate::Item)\n",
        "[heading](#missing)\n",
        "[only on a Git host](b.md)\n",
        "[only in rustdoc][b.md]\n",
        "```\n[code](missing)\n```\n",
        "[b.md#two-words]: b.md#two-words\n",
        "[c.md]: c.md\n",
        "[`Item`]: b.md\n",
        "[`OnlyInRustdoc`]\n",
        "```rust\n# hidden();\n```\n",
    );
    let labels = "[b.md]: crate::docs::b\n[b.md#two-words]: crate::docs::b#two-words\n[`Item`]: crate::Item\n";
    let files = [("src/docs/a.md", page), ("src/docs/b.md", "## Two words\n"), ("src/docs/links.md", labels)];
    let places = [
        "src/docs/a.md:3",
        "src/docs/a.md:4",
        "src/docs/a.md:5",
        "src/docs/a.md:6",
        "src/docs/a.md:11",
        "src/docs/a.md:13",
        "src/docs/a.md:15",
    ];
    expect(links::dead_links, &files, &places);
}

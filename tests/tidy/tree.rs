//! The input and output of the checks: a tree of source files, and the findings about it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::sync::LazyLock;

use super::rust::{inline_modules, is_for_tests, item_before, split, tokens};

/// The files of a crate, keyed by their path relative to the crate root.
pub(crate) struct Tree {
    pub(crate) files: BTreeMap<String, Source>,
}

pub(crate) struct Source {
    pub(crate) text: String,
    /// The lines of the file, with comments and literals blanked out.
    pub(crate) code: Vec<String>,
    /// The lines of the file, with everything except comments blanked out.
    pub(crate) comments: Vec<String>,
    /// For every line, whether it is compiled for tests only.
    pub(crate) is_test: Vec<bool>,
}

#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Finding {
    pub(crate) path: String,
    pub(crate) line: usize,
    pub(crate) message: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.path, self.line, self.message)
    }
}

pub(crate) fn finding(path: &str, line: usize, message: impl Into<String>) -> Finding {
    Finding { path: path.into(), line, message: message.into() }
}

impl Tree {
    /// Returns this crate's tree. It is read and parsed once for all tests.
    pub(crate) fn of_this_crate() -> &'static Self {
        static TREE: LazyLock<Tree> = LazyLock::new(Tree::read_this_crate);
        &TREE
    }

    fn read_this_crate() -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut files = BTreeMap::new();
        collect(root, root, &mut files);
        assert!(files.contains_key("src/lib.rs"), "no src/lib.rs below {}", root.display());
        Self { files }.with_test_files_marked()
    }

    pub(crate) fn of(files: &[(&str, &str)]) -> Self {
        let files = files.iter().map(|(path, text)| ((*path).into(), Source::new(path, text))).collect();
        Self { files }.with_test_files_marked()
    }

    /// Returns the files of the `headwater` command, with the paths that they would have in a library.
    pub(crate) fn of_the_command(&self) -> Self {
        let files = self.rust(&["src/bin/headwater/"]).map(|(path, source)| {
            let path = path.replace("bin/headwater/main.rs", "lib.rs").replace("bin/headwater/", "");
            (path.clone(), Source::new(&path, &source.text))
        });
        Self { files: files.collect() }.with_test_files_marked()
    }

    /// Marks every line of a file as test code if its module, or an ancestor module, is declared under `#[cfg(test)]`.
    fn with_test_files_marked(mut self) -> Self {
        let is_test = |module: &[String]| {
            let (name, parent) = module.split_last()?;
            let declared = self.file_of(parent)?.declared();
            declared.into_iter().find(|declared| declared.name == *name).map(|declared| declared.is_test)
        };
        let tests =
            self.modules().filter(|(_, _, module)| (1..=module.len()).any(|len| is_test(&module[..len]) == Some(true)));
        let tests: Vec<String> = tests.map(|(path, ..)| path.to_owned()).collect();
        for path in tests {
            if let Some(source) = self.files.get_mut(&path) {
                source.is_test.fill(true);
            }
        }
        self
    }

    pub(crate) fn get(&self, path: &str) -> Option<&Source> {
        self.files.get(path)
    }

    pub(crate) fn rust(&self, prefixes: &'static [&str]) -> impl Iterator<Item = (&str, &Source)> {
        let files = self.files.iter().map(|(path, source)| (path.as_str(), source));
        files.filter(move |(path, _)| path.ends_with(".rs") && prefixes.iter().any(|start| path.starts_with(start)))
    }

    /// Returns the library's files with their module paths, such as `[fs, disk]` for `src/fs/disk.rs`.
    pub(crate) fn modules(&self) -> impl Iterator<Item = (&str, &Source, Vec<String>)> {
        self.rust(&["src/"]).filter(|(path, _)| !path.starts_with("src/bin/")).map(|(path, source)| {
            let inner = path.trim_start_matches("src/").trim_end_matches(".rs");
            let mut module: Vec<String> = inner.split('/').map(str::to_owned).collect();
            if matches!(module.last().map(String::as_str), Some("mod" | "lib")) {
                module.pop();
            }
            (path, source, module)
        })
    }

    /// Returns the source file of `module`.
    pub(crate) fn file_of(&self, module: &[String]) -> Option<&Source> {
        if module.is_empty() {
            return self.get("src/lib.rs");
        }
        let path = module.join("/");
        self.get(&format!("src/{path}.rs")).or_else(|| self.get(&format!("src/{path}/mod.rs")))
    }
}

pub(crate) fn collect(root: &Path, directory: &Path, files: &mut BTreeMap<String, Source>) {
    for entry in std::fs::read_dir(directory).expect("list a source directory") {
        let path = entry.expect("read a directory entry").path();
        let relative = path.strip_prefix(root).expect("the path is below the root");
        let name = relative.to_string_lossy().replace('\\', "/");
        // Skip what git does not track: `.git` (a file in a linked worktree), build output, and data that examples and
        // fuzzers leave behind.
        if name == ".git" {
            continue;
        }
        if path.is_dir() {
            let is_found = ["data", "fuzz/corpus", "fuzz/artifacts"].contains(&name.as_str());
            if !is_found && !name.ends_with("target") {
                collect(root, &path, files);
            }
        } else if let Ok(bytes) = std::fs::read(&path) {
            // A file that was deleted since the listing is skipped. Binary files, such as golden files, count as empty.
            let is_text = !bytes.contains(&0);
            let text = if is_text { String::from_utf8_lossy(&bytes).into_owned() } else { String::new() };
            files.insert(name.clone(), Source::new(&name, &text));
        }
    }
}

impl Source {
    pub(crate) fn new(path: &str, text: &str) -> Self {
        if !path.ends_with(".rs") {
            return Self { text: text.into(), code: Vec::new(), comments: Vec::new(), is_test: Vec::new() };
        }
        let (code, comments) = split(text);
        let lines = |part: &str| part.split('\n').map(str::to_owned).collect::<Vec<_>>();
        let (code, comments) = (lines(&code), lines(&comments));
        let mut is_test = vec![false; code.len()];
        for block in inline_modules(&tokens(&code)).iter().filter(|block| block.is_test) {
            is_test[block.first_line - 1..block.last_line].fill(true);
        }
        Self { text: text.into(), code, comments, is_test }
    }

    /// Returns the modules that this file declares with `mod name;`, in declaration order.
    pub(crate) fn declared(&self) -> Vec<Declared> {
        let tokens = tokens(&self.code);
        let ends = (2..tokens.len()).filter(|at| tokens[at - 2].text == "mod" && tokens[*at].text == ";");

        ends.map(|at| Declared {
            name: tokens[at - 1].text.to_owned(),
            is_test: is_for_tests(item_before(&tokens, at)),
        })
        .collect()
    }
}

/// A `mod name;` declaration.
pub(crate) struct Declared {
    pub(crate) name: String,
    pub(crate) is_test: bool,
}

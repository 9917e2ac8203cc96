//! Compares the seeded bugs in the source with the table of the tests that must find them.

use std::collections::BTreeSet;

use super::tree::{Finding, Tree, finding};

const TABLE: &str = ".ci/seeded-bugs.txt";

/// Finds bugs without a row, rows without a bug, and rows of a part that tries no bugs.
pub(crate) fn unmatched_rows(tree: &Tree) -> Vec<Finding> {
    let text_of = |path| tree.get(path).map_or("", |file| file.text.as_str());
    let mut bugs = Vec::new();
    for (path, source) in tree.rust(&["src/"]) {
        for (index, line) in source.text.lines().enumerate() {
            let names = line.split("seeded_bug!(\"").skip(1).filter_map(|rest| rest.split('"').next());
            bugs.extend(names.map(|name| (name, path, index + 1)));
        }
    }
    let mut findings = Vec::new();
    let mut listed = BTreeSet::new();
    for (index, row) in text_of(TABLE).lines().enumerate().filter(|(_, row)| !row.starts_with('#')) {
        let mut columns = row.split_whitespace();
        let bug = columns.next().unwrap_or_default();
        let part = columns.next().unwrap_or_default();
        listed.insert(bug);
        if !bugs.iter().any(|(name, ..)| *name == bug) {
            findings.push(finding(TABLE, index + 1, format!("the source has no seeded bug `{bug}`")));
        } else if !text_of(".ci/run").contains(&format!(".ci/seeded-bugs {part}\n")) {
            findings.push(finding(TABLE, index + 1, format!("no step tries the bugs of the part `{part}`")));
        }
    }
    for (name, path, line) in bugs.into_iter().filter(|(name, ..)| !listed.contains(name)) {
        findings.push(finding(path, line, format!("the seeded bug `{name}` has no row in {TABLE}")));
    }
    findings
}

//! Checks that the links in Markdown files work on a Git host. Rustdoc checks its own view of the manual, except anchors.

use super::tree::{Finding, Tree, finding};

/// The file that defines the labels of the manual's pages for rustdoc.
const RUSTDOC_LABELS: &str = "src/docs/links.md";

/// Finds links to missing files or headings, and links of the manual that would work in only one of its two views.
pub(crate) fn dead_links(tree: &Tree) -> Vec<Finding> {
    let defines = |text: &str, label: &str| text.lines().any(|line| line.starts_with(&format!("[{label}]: ")));
    let for_rustdoc = tree.files.get(RUSTDOC_LABELS).map_or("", |source| &source.text);
    let mut findings = Vec::new();
    for (path, source) in tree.files.iter().filter(|(path, _)| path.ends_with(".md") && *path != RUSTDOC_LABELS) {
        let is_in_manual = path.starts_with("src/docs/") || path == "ARCHITECTURE.md";
        for (number, line) in prose(&source.text) {
            let between = |start, end| line.split(start).skip(1).filter_map(move |rest| Some(rest.split_once(end)?.0));
            let defined = line.strip_prefix('[').and_then(|rest| Some(rest.split_once("]: ")?.1));
            for target in between("](", ')').chain(defined).filter(|target| !target.contains("://")) {
                if !exists(tree, path, target) {
                    findings.push(finding(path, number, format!("`{target}` is not a file or heading")));
                } else if is_in_manual && defined.is_none() && !target.starts_with('#') {
                    findings.push(finding(path, number, format!("`{target}` is dead in rustdoc; use a label")));
                }
            }
            let pages = between("][", ']').filter(|label| label.contains(".md"));
            for label in pages.chain(item_labels(line)).filter(|_| is_in_manual) {
                if !defines(&source.text, label) || !defines(for_rustdoc, label) {
                    findings.push(finding(path, number, format!("define `{label}` here and in {RUSTDOC_LABELS}")));
                }
            }
        }
        let hidden = hidden_lines(&source.text).filter(|_| is_in_manual);
        findings.extend(hidden.map(|number| finding(path, number, "a Git host shows this hidden line of an example")));
    }
    findings
}

/// Returns the labels of a line's links to Rust items, with their backticks.
fn item_labels(line: &str) -> impl Iterator<Item = &str> {
    let links = line.split('[').skip(1).filter_map(|rest| Some(rest.split_once(']')?.0));
    let is_text = move |label: &str| ["(", "["].iter().any(|next| line.contains(&format!("[{label}]{next}")));
    links.filter(move |label| label.starts_with('`') && label.ends_with('`') && !is_text(label))
}

/// Returns the numbers of the lines that rustdoc hides in Rust examples.
fn hidden_lines(text: &str) -> impl Iterator<Item = usize> {
    let mut language = None;
    (1..).zip(text.lines()).filter_map(move |(number, line)| {
        if let Some(name) = line.trim_start().strip_prefix("```") {
            language = language.xor(Some(name));
        }
        let is_rust = language.is_some_and(|name| matches!(name, "" | "no_run") || name.starts_with("rust"));
        (is_rust && line.trim_start().starts_with("# ")).then_some(number)
    })
}

/// Returns the numbered lines outside code blocks.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        is_code ^= line.trim_start().starts_with("```");
        !is_code
    })
}

fn exists(tree: &Tree, from: &str, target: &str) -> bool {
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let mut parts = Vec::from_iter(from.split('/'));
    if !file.is_empty() {
        parts.pop();
    }
    for part in file.split('/').filter(|part| !part.is_empty()) {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    let slug = |heading: &str| {
        let kept = heading.trim_start_matches('#').trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.collect::<String>().to_lowercase().replace(' ', "-")
    };
    let has_heading = |text| prose(text).any(|(_, line)| line.starts_with('#') && slug(line) == anchor);
    tree.files.get(&parts.join("/")).is_some_and(|source| anchor.is_empty() || has_heading(&source.text))
}

//! Finds the files that the paths and patterns name.
//!
//! The `glob` crate only matches names here. Its own walk skips names that are not UTF-8, and follows cycles of links.

use std::path::{Component, Path, PathBuf};

use glob::{MatchOptions, Pattern};

use crate::broker::topic::context::CLUSTER;
use crate::broker::topic::data_dir::{LOCK, TOPICS};
use crate::connect::runtime::error::ConnectorError;
use crate::connect::tail::file::{self, Stat};
use crate::connect::tail::names::name;
use crate::connect::tail::options::Options;

/// As in a shell, so that `*` does not match an editor's `.app.log.swp`.
const LIKE_SHELL: MatchOptions =
    MatchOptions { case_sensitive: cfg!(unix), require_literal_separator: true, require_literal_leading_dot: true };

/// A path that may have wildcards.
struct PathPattern {
    text: PathBuf,
    /// The components before the first one with a wildcard.
    base: PathBuf,
    rest: Vec<Pattern>,
}

pub(super) struct Patterns {
    include: Vec<PathPattern>,
    exclude: Vec<Pattern>,
}

/// The files that match, and the first directory or file that could not be examined.
#[derive(Default)]
pub(super) struct Matches {
    pub(super) files: Vec<Stat>,
    pub(super) error: Option<ConnectorError>,
}

impl Patterns {
    pub(super) fn new(options: &Options) -> Result<Self, ConnectorError> {
        if options.paths.is_empty() || options.paths.iter().any(|path| path.as_os_str().is_empty()) {
            return Err(ConnectorError::fatal("the tail source needs at least one path, and none may be empty"));
        }
        Ok(Self {
            include: options.paths.iter().map(|path| PathPattern::new(path)).collect::<Result<_, _>>()?,
            exclude: options.exclude.iter().map(|text| parse(text)).collect::<Result<_, _>>()?,
        })
    }

    /// Fails if a path without wildcards is something other than a file.
    pub(super) fn check_kinds(&self) -> Result<(), ConnectorError> {
        for path in self.include.iter().filter(|pattern| pattern.rest.is_empty()).map(|pattern| &pattern.text) {
            let problem = match path.metadata() {
                Ok(kind) if kind.is_dir() => {
                    format!("a directory; use a pattern such as {}", path.join("*.log").display())
                }
                Ok(kind) if !kind.is_file() => {
                    "a pipe, socket or device, which cannot be read again after a crash".into()
                }
                _ => continue,
            };
            return Err(ConnectorError::fatal(format!("cannot follow {}: it is {problem}", path.display())));
        }
        Ok(())
    }

    /// Returns the directories in which the patterns start, if they do not exist.
    pub(super) fn missing_directories(&self) -> impl Iterator<Item = &Path> {
        let directories = self.include.iter().filter_map(|pattern| match pattern.rest[..] {
            [] => pattern.base.parent(),
            _ => Some(&pattern.base),
        });
        directories.filter(|directory| !file::or_current(directory).exists())
    }

    pub(super) fn is_excluded(&self, path: &Path) -> bool {
        self.exclude.iter().any(|pattern| pattern.matches(&name(path)) || pattern.matches(&path.to_string_lossy()))
    }

    /// Returns whether a file at `path` would match. It need not exist, and links may lead to its directory.
    pub(super) fn would_match(&self, path: &Path) -> bool {
        let path = resolve(path);
        self.include.iter().any(|PathPattern { base, rest, .. }| {
            let Ok(below) = path.strip_prefix(resolve(base)) else { return false };
            let rest = Vec::from_iter(rest.iter().map(Pattern::as_str)).join("/");
            parse(&rest).is_ok_and(|rest| rest.matches_path_with(below, LIKE_SHELL))
                && !base.join(below).ancestors().take_while(|it| it.starts_with(base)).any(|it| self.is_excluded(it))
        })
    }

    pub(super) fn find(&self) -> Matches {
        let mut matches = Matches::default();
        for pattern in &self.include {
            self.walk(&pattern.base, &pattern.rest, &mut matches);
            // A name such as `app[1].log` may be meant literally.
            if !pattern.rest.is_empty() && pattern.text.is_file() {
                self.walk(&pattern.text, &[], &mut matches);
            }
        }
        matches
    }

    fn walk(&self, path: &Path, rest: &[Pattern], matches: &mut Matches) {
        if self.is_excluded(path) {
            return;
        }
        let result = match rest {
            [] => Stat::of_path(path).map(|stat| matches.files.extend(stat)),
            [first, after @ ..] if first.as_str() == "**" => list_without_broker(path).map(|children| {
                self.walk(path, after, matches);
                for (child, is_directory) in children.iter().filter(|(child, _)| !name(child).starts_with('.')) {
                    if *is_directory || after.is_empty() {
                        self.walk(child, if *is_directory { rest } else { after }, matches);
                    }
                }
            }),
            [first, after @ ..] => list_without_broker(path).map(|children| {
                for (child, _) in children.iter().filter(|(child, _)| first.matches_with(&name(child), LIKE_SHELL)) {
                    self.walk(child, after, matches);
                }
            }),
        };
        if let Err(error) = result {
            matches.error.get_or_insert_with(|| file::unreadable(path, &error));
        }
    }
}

impl PathPattern {
    fn new(path: &Path) -> Result<Self, ConnectorError> {
        let mut pattern = Self { text: path.into(), base: PathBuf::new(), rest: Vec::new() };
        for component in path.components() {
            let text = component.as_os_str().to_string_lossy();
            let has_wildcard = matches!(component, Component::Normal(_)) && text.contains(['*', '?', '[']);
            if !has_wildcard && pattern.rest.is_empty() {
                pattern.base.push(component);
            } else if component == Component::ParentDir {
                return Err(ConnectorError::fatal(format!("the pattern {} has .. after a wildcard", path.display())));
            } else {
                pattern.rest.push(parse(&text)?);
            }
        }
        Ok(pattern)
    }
}

/// Lists a directory, without a broker's own files if it is a data directory. Their lines would come back for ever.
fn list_without_broker(path: &Path) -> std::io::Result<Vec<(PathBuf, bool)>> {
    let mut children = file::list(path)?;
    if [LOCK, TOPICS].iter().all(|own| children.iter().any(|(child, _)| child.ends_with(own))) {
        children.retain(|(child, _)| {
            let name = name(child);
            ![LOCK, TOPICS, CLUSTER, "meta", "quarantine", "producers", "activity"].contains(&&*name)
                && !["wal-", "pipeline-status"].iter().any(|start| name.starts_with(start) && !name.contains(".log"))
        });
    }
    Ok(children)
}

/// Follows the links in the part of `path` that exists.
fn resolve(path: &Path) -> PathBuf {
    let resolved =
        |start: &Path| Some(file::or_current(start).canonicalize().ok()?.join(path.strip_prefix(start).ok()?));
    path.ancestors().find_map(resolved).unwrap_or_else(|| path.into())
}

fn parse(text: &str) -> Result<Pattern, ConnectorError> {
    Pattern::new(text).map_err(|error| {
        ConnectorError::fatal(format!("{text:?} is not a valid pattern: {}; write [[] for a literal [", error.msg))
    })
}

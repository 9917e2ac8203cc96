//! Reads what the file sink has written as JSON Lines: one Parquet file, or the directory of a topic.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use headwater::input::compression::strip_extension;
use headwater::input::text::TextReader;

type Lines = Box<dyn Read + Send>;

/// Files in the order of their offsets.
#[derive(Clone)]
pub(super) struct SinkFiles(Vec<PathBuf>);

impl SinkFiles {
    /// Returns `None` if `path` is neither a directory nor a Parquet file.
    pub(super) fn find(path: &Path, note: &mut dyn FnMut(String)) -> io::Result<Option<Self>> {
        let mut files = Vec::new();
        if path.is_dir() {
            list(path, &mut files)?;
        } else if path.is_file() && is_parquet(path)? {
            files.push(path.into());
        } else {
            return Ok(None);
        }
        if files.is_empty() {
            return Err(io::Error::other(
                "the directory has no .jsonl or .parquet files; name a file, or the directory of one topic of a file sink",
            ));
        }
        files.sort_by(|one, other| (one.file_name(), one).cmp(&(other.file_name(), other)));
        // The names are SERIES-PARTITION-FIRST-LAST.
        let series =
            BTreeSet::from_iter(files.iter().filter_map(|file| file.file_name()?.to_str()?.rsplitn(4, '-').nth(3)));
        if series.len() > 1 {
            note(format!(
                "warning: the files are of {} series, which repeat records if the sink was reset",
                series.len()
            ));
        }
        #[cfg(feature = "parquet")]
        if let Ok(first) = File::open(&files[0]).and_then(headwater::connect::files::ParquetLines::new)
            && !first.is_exact()
        {
            note("warning: an earlier release wrote this Parquet, so nested values in columns become strings, and absent fields nulls".into());
        }
        Ok(Some(Self(files)))
    }

    /// Returns the lines of all files.
    pub(super) fn lines(&self) -> Lines {
        Box::new(Chain { rest: self.0.clone().into_iter(), current: None })
    }
}

/// Adds the files of `directory` and of its folders by date.
fn list(directory: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in directory.read_dir()? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() && name.contains('=') {
            list(&entry.path(), files)?;
        } else if !name.starts_with('.')
            && [".jsonl", ".parquet"].iter().any(|end| strip_extension(&name).ends_with(end))
        {
            files.push(entry.path());
        }
    }
    Ok(())
}

fn is_parquet(path: &Path) -> io::Result<bool> {
    let mut head = Vec::new();
    File::open(path)?.take(5).read_to_end(&mut head)?;
    Ok(head == b"PAR1\x15")
}

fn open(path: &Path) -> io::Result<Lines> {
    if !is_parquet(path)? {
        return Ok(Box::new(TextReader::open(File::open(path)?, None)?.chain(&b"\n"[..])));
    }
    #[cfg(feature = "parquet")]
    return Ok(Box::new(headwater::connect::files::ParquetLines::new(File::open(path)?)?));
    #[cfg(not(feature = "parquet"))]
    return Err(io::Error::new(
        io::ErrorKind::InvalidData,
        "it is a Parquet file; rebuild headwater with the feature `parquet`, or convert it to JSON Lines",
    ));
}

struct Chain {
    rest: std::vec::IntoIter<PathBuf>,
    current: Option<(PathBuf, Lines)>,
}

impl Read for Chain {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let named = |path: &Path, error: io::Error| {
            io::Error::new(error.kind(), format!("in {}: {error}", path.file_name().unwrap_or_default().display()))
        };
        loop {
            if let Some((path, lines)) = &mut self.current {
                match lines.read(buffer).map_err(|error| named(path, error))? {
                    0 if !buffer.is_empty() => {}
                    count => return Ok(count),
                }
            }
            let Some(path) = self.rest.next() else { return Ok(0) };
            self.current = Some((path.clone(), open(&path).map_err(|error| named(&path, error))?));
        }
    }
}

//! Reads what the file sink has written as JSON Lines: one Parquet file, or the directory of a topic.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::{Path, PathBuf};

use headwater::input::compression::strip_extension;
use headwater::input::text::TextReader;

type Lines = Box<dyn Read + Send>;

/// The most that is held of a line while files are merged.
const LINE_BYTES_MAX: u64 = 256 << 20;

/// Files in the order of their offsets. Those with the same name are the parts of one range, in folders by date.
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
        let mut ranges = Vec::from_iter(files.iter().filter_map(|file| range_of(file)));
        ranges.dedup();
        let series = BTreeSet::from_iter(ranges.iter().map(|(series, ..)| series));
        if series.len() > 1 {
            note(format!(
                "warning: the files are of {} series, which repeat records if the sink was reset; to restore one, move away \
                 the files whose names begin differently",
                series.len()
            ));
        }
        let overlaps = |pair: &&[Range<'_>]| (pair[0].0, pair[0].1) == (pair[1].0, pair[1].1) && pair[1].2 <= pair[0].3;
        if let Some([_, (_, partition, first, _)]) = ranges.windows(2).find(overlaps) {
            note(format!(
                "warning: two files have offset {first} of partition {partition}, as after a restore of the broker; the records \
                 of both are imported"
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

    pub(super) fn is_parquet(&self) -> bool {
        self.0.iter().all(|file| is_parquet(file).unwrap_or(false))
    }

    /// Returns the lines of all files.
    pub(super) fn lines(&self) -> Lines {
        let ranges = Vec::from_iter(self.0.chunk_by(|one, next| one.file_name() == next.file_name()).map(Vec::from));
        Box::new(Chain { rest: ranges.into_iter(), current: None })
    }
}

/// The series, partition, and first and last offset in a file's name.
type Range<'a> = (&'a str, u32, u64, u64);

fn range_of(file: &Path) -> Option<Range<'_>> {
    let mut fields = file.file_name()?.to_str()?.split('.').next()?.rsplitn(4, '-');
    let (last, first, partition) =
        (fields.next()?.parse().ok()?, fields.next()?.parse().ok()?, fields.next()?.parse().ok()?);
    Some((fields.next()?, partition, first, last))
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

/// The lines of several files in the order of their offsets. Plain values have none, and keep the order of the files.
struct Merge {
    /// Each file with the offset and the text of its next line, which is empty at its end.
    parts: Vec<(BufReader<Lines>, u64, Vec<u8>)>,
    line: Cursor<Vec<u8>>,
}

impl Merge {
    fn open(paths: &[PathBuf]) -> io::Result<Lines> {
        if let [path] = paths {
            return open(path);
        }
        let parts =
            paths.iter().map(|path| Ok((BufReader::new(open(path)?), 0, Vec::new()))).collect::<io::Result<_>>()?;
        Ok(Box::new(Self { parts, line: Cursor::default() }))
    }
}

impl Read for Merge {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        #[derive(serde::Deserialize)]
        struct Position {
            offset: u64,
        }
        if self.line.fill_buf()?.is_empty() {
            for (file, offset, line) in self.parts.iter_mut().filter(|(.., line)| line.is_empty()) {
                file.take(LINE_BYTES_MAX).read_until(b'\n', line)?;
                *offset = serde_json::from_slice::<Position>(line).map_or(0, |position| position.offset);
            }
            let first =
                self.parts.iter_mut().filter(|(.., line)| !line.is_empty()).min_by_key(|(_, offset, _)| *offset);
            self.line = Cursor::new(first.map(|(.., line)| std::mem::take(line)).unwrap_or_default());
        }
        self.line.read(buffer)
    }
}

struct Chain {
    rest: std::vec::IntoIter<Vec<PathBuf>>,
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
            let Some(parts) = self.rest.next() else { return Ok(0) };
            self.current = Some((parts[0].clone(), Merge::open(&parts).map_err(|error| named(&parts[0], error))?));
        }
    }
}

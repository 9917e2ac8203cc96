//! Opens the input, detects its format, and makes a table that arrives through a pipe readable more than once.

use std::cell::RefCell;
use std::env::temp_dir;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, SeekFrom, Write, stdin};
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use headwater::input::compression::strip_extension;
use headwater::input::encoding::Encoding;
use headwater::input::table::is_workbook;
use headwater::input::text::TextReader;
use indicatif::{ProgressBar, ProgressStyle};

use crate::commands::import::options::{InputFormat, ReadOptions};
use crate::commands::import::sink_files::SinkFiles;
use crate::signal::is_stop_requested;

const BUFFER_BYTES: usize = 64 << 10;
/// The amount of leading whitespace after which format detection gives up.
const SNIFF_BYTES: usize = 4096;

type Stream = Box<dyn Read + Send>;

/// The input of an import.
pub(super) struct Input {
    pub(super) format: InputFormat,
    /// The format that the file's extension stands for.
    pub(super) named_format: Option<InputFormat>,
    pub(super) progress: ProgressBar,
    encoding: Option<Encoding>,
    bytes: Bytes,
}

enum Bytes {
    File(UnchangedFile),
    SinkFiles(SinkFiles),
    /// JSON from a pipe, which may never end. It can be read once.
    Stream(RefCell<Option<Stream>>),
}

impl Input {
    /// Opens the file at `path`, or stdin for `-`. Calls `note` before it copies a pipe to a temporary file.
    pub(super) fn open(path: &Path, options: &ReadOptions, note: &mut dyn FnMut(String)) -> io::Result<Self> {
        let (named_format, encoding) = (format_of_name(&path.to_string_lossy()), options.encoding);
        let progress = ProgressBar::hidden();
        if let Some(files) = SinkFiles::find(path, note)? {
            let (format, encoding) = (InputFormat::Jsonl, Some(Encoding::UTF_8));
            return Ok(Self { format, named_format: Some(format), progress, encoding, bytes: Bytes::SinkFiles(files) });
        }
        let mut stream: Stream = match if path.as_os_str() == "-" { stdin_file() } else { Some(File::open(path)?) } {
            Some(file) if is_rereadable(&file) => return Self::from_file(file, named_format, options),
            Some(file) => Box::new(file),
            None => Box::new(stdin()),
        };
        let mut recorder = Recorder { stream: &mut stream, copy: Vec::new() };
        let detected = match options.format {
            Some(format) => Ok(format),
            None => TextReader::new(&mut recorder, encoding).and_then(|text| detect_format(text, named_format)),
        };
        // Zip archives and workbooks can be read only from a file.
        let is_archive = recorder.copy.starts_with(b"PK") || recorder.copy.starts_with(b"\xd0\xcf");
        let format = if is_archive { InputFormat::Xlsx } else { detected? };
        let stream = Box::new(Cursor::new(recorder.copy).chain(stream));
        if matches!(format, InputFormat::Json | InputFormat::Jsonl) {
            let bytes = Bytes::Stream(RefCell::new(Some(stream)));
            return Ok(Self { format, named_format, progress, encoding, bytes });
        }
        if !path.is_file() {
            note(format!("copying the input to a temporary file in {}, to check it first", temp_dir().display()));
        }
        Self::from_file(spool(stream)?, named_format, options)
    }

    fn from_file(file: File, named_format: Option<InputFormat>, options: &ReadOptions) -> io::Result<Self> {
        let (version, encoding) = (version(&file)?, options.encoding);
        let style = ProgressStyle::with_template("{msg} {bar:40} {bytes} of {total_bytes}, {eta} left");
        let progress = ProgressBar::new(version.0).with_style(style.expect("the progress bar template is valid"));
        let file = UnchangedFile { file: Arc::new(file), version, position: 0, progress: progress.clone() };
        let (format, named_format) = match options.format {
            Some(InputFormat::Xlsx) => (InputFormat::Xlsx, named_format),
            None | Some(InputFormat::Csv) if is_workbook(BufReader::new(file.clone())) => (InputFormat::Xlsx, None),
            Some(format) => (format, named_format),
            None => {
                let text = TextReader::open(file.clone(), encoding)?;
                let named_format = text.file_name().map_or(named_format, format_of_name);
                (detect_format(text, named_format)?, named_format)
            }
        };
        Ok(Self { format, named_format, progress, encoding, bytes: Bytes::File(file) })
    }

    pub(super) fn is_stream(&self) -> bool {
        matches!(self.bytes, Bytes::Stream(_))
    }

    /// Returns whether the [`text`](Self::text) is converted from Parquet.
    pub(super) fn is_parquet(&self) -> bool {
        matches!(&self.bytes, Bytes::SinkFiles(files) if files.is_parquet())
    }

    /// Returns the bytes of a file, from its start.
    pub(super) fn file(&self) -> io::Result<impl Read + Seek + Send + use<>> {
        match &self.bytes {
            Bytes::File(file) => Ok(BufReader::with_capacity(BUFFER_BYTES, file.clone())),
            Bytes::Stream(_) | Bytes::SinkFiles(_) => Err(io::Error::other("a pipe cannot be read twice")),
        }
    }

    /// Returns the decompressed and decoded text, from its start.
    pub(super) fn text(&self) -> io::Result<TextReader<'static>> {
        if let Bytes::SinkFiles(files) = &self.bytes {
            return TextReader::new(files.lines(), self.encoding);
        }
        if let Bytes::Stream(stream) = &self.bytes
            && let Some(stream) = stream.take()
        {
            return TextReader::new(stream, self.encoding);
        }
        TextReader::open(self.file()?, self.encoding)
    }
}

impl Drop for Input {
    fn drop(&mut self) {
        self.progress.finish_and_clear();
    }
}

#[cfg(unix)]
fn stdin_file() -> Option<File> {
    std::os::fd::AsFd::as_fd(&stdin()).try_clone_to_owned().ok().map(File::from)
}

#[cfg(not(unix))]
fn stdin_file() -> Option<File> {
    None
}

/// Returns whether `file` is a regular file of which nothing has been read. The files in /proc claim to be empty.
fn is_rereadable(mut file: &File) -> bool {
    file.metadata().is_ok_and(|it| it.is_file() && it.len() > 0) && file.stream_position().is_ok_and(|at| at == 0)
}

fn format_of_name(name: &str) -> Option<InputFormat> {
    match strip_extension(&name.to_ascii_lowercase()).rsplit_once('.')?.1 {
        "csv" | "psv" => Some(InputFormat::Csv),
        "tsv" | "tab" => Some(InputFormat::Tsv),
        "json" | "geojson" => Some(InputFormat::Json),
        "jsonl" | "ndjson" => Some(InputFormat::Jsonl),
        _ => None,
    }
}

/// Chooses between JSON and a table. The name decides, unless it says table and the text starts with a JSON object.
fn detect_format(text: impl BufRead, named: Option<InputFormat>) -> io::Result<InputFormat> {
    let mut start = Vec::new();
    for byte in text.take(SNIFF_BYTES as u64).bytes() {
        start.extend(Some(byte?).filter(|byte| !byte.is_ascii_whitespace() && *byte != 0x1e));
        if start.len() == 2 {
            break;
        }
    }
    Ok(match (named, &start[..]) {
        (Some(InputFormat::Json | InputFormat::Jsonl), _) | (_, b"{\"" | b"[{") => InputFormat::Json,
        (None, [] | [b'{' | b'[', ..]) => InputFormat::Json,
        _ => InputFormat::Csv,
    })
}

/// Copies `stream` to a temporary file that has no name, so that it vanishes however the process ends.
fn spool(mut stream: Stream) -> io::Result<File> {
    let failed = |error: io::Error| {
        io::Error::other(format!(
            "cannot copy the table to a temporary file in {}: {error}; set TMPDIR to a directory with more space, or \
             import from a file",
            temp_dir().display()
        ))
    };
    let (mut file, mut buffer) = (tempfile::tempfile().map_err(failed)?, vec![0; BUFFER_BYTES]);
    loop {
        let read = stream.read(&mut buffer);
        check_not_stopped()?;
        match read {
            Ok(0) => return Ok(file),
            Ok(length) => file.write_all(&buffer[..length]).map_err(failed)?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn check_not_stopped() -> io::Result<()> {
    if is_stop_requested() { Err(io::Error::other("stopped by a signal")) } else { Ok(()) }
}

/// A reader that keeps a copy of what passes through it.
struct Recorder<'a> {
    stream: &'a mut Stream,
    copy: Vec<u8>,
}

impl Read for Recorder<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.stream.read(buffer)?;
        self.copy.extend_from_slice(&buffer[..length]);
        Ok(length)
    }
}

/// A reader of a file that fails once the file's length or modification time changes, or a termination signal arrives.
/// Every pass over the file therefore sees the same bytes. Each clone has its own position.
#[derive(Clone)]
struct UnchangedFile {
    file: Arc<File>,
    version: (u64, Option<SystemTime>),
    position: u64,
    progress: ProgressBar,
}

fn version(file: &File) -> io::Result<(u64, Option<SystemTime>)> {
    file.metadata().map(|metadata| (metadata.len(), metadata.modified().ok()))
}

impl Read for UnchangedFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        check_not_stopped()?;
        self.file.seek(SeekFrom::Start(self.position))?;
        let length = self.file.read(buffer)?;
        if version(&self.file)? != self.version {
            return Err(io::Error::other(
                "the file changed while it was being read; import a copy, or pipe it to standard input",
            ));
        }
        self.position += length as u64;
        self.progress.set_position(self.position);
        Ok(length)
    }
}

impl Seek for UnchangedFile {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(SeekFrom::Start(self.position))?;
        self.position = self.file.seek(to)?;
        Ok(self.position)
    }
}

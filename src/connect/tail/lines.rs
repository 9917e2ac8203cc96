//! Turns the bytes of a file into records.
//!
//! A record's position is the offset at which its line ends. A last line without an end and the same line with its end
//! thus differ, so that the runtime cannot drop the longer one as a repeat.

use std::fs::File;
use std::io;

use memchr::{memchr, memrchr};

use crate::common::record::Record;
use crate::connect::emitter::Emitter;
use crate::connect::error::ConnectorError;
use crate::connect::position::SourcePosition;
use crate::connect::tail::file::{Interruption, at, read_at};
use crate::connect::tail::followed::{Expecting, Followed, WINDOW, bytes_before};

/// The header with the path of a record's file.
const PATH_HEADER: &str = "hw-path";
const BOM: &[u8] = "\u{feff}".as_bytes();
/// The size of a read, unless a line is longer.
const CHUNK: u64 = 256 << 10;
/// How much of a line is kept in its dead letter, or in memory while it waits for its end.
const KEPT_BYTES: usize = 16 << 10;

/// Returns how many bytes decide whether a line is too long.
fn longest_read(max_line_bytes: usize) -> u64 {
    (BOM.len() + max_line_bytes + b"\r\n".len()) as u64
}

/// Emits lines until the file's goal is reached or `out` is full. If the file `is_finished`, its last line needs no
/// end.
pub(super) fn read(
    file: &mut Followed,
    is_finished: bool,
    max_line_bytes: usize,
    out: &mut Emitter<'_>,
) -> Result<(), Interruption> {
    let mut chunk = CHUNK;
    while file.fingerprint.offset < file.goal && (is_finished || file.searched < file.goal) && !out.is_full() {
        let offset = file.fingerprint.offset;
        let (back, end) = (offset.min(WINDOW), file.goal.min(offset + chunk));
        let read = |handle: &File| Ok((read_at(handle, offset - back, back + end - offset)?, file.verify(handle)?));
        let (bytes, head) = file.with_file(read).map_err(at(&file.path))?;
        // Verifying after the read catches a truncation at any time before it.
        if head.is_none() || bytes.len() as u64 != back + end - offset {
            file.head = None;
            return Err(Interruption::Changed(file.path.clone()));
        }

        let (back, is_last) = (back as usize, end == file.goal);
        let used = back + emit(file, &bytes[back..], is_finished && is_last, max_line_bytes, out)?;
        file.fingerprint.offset += (used - back) as u64;
        file.fingerprint.tail_hash = crc32fast::hash(&bytes[used.saturating_sub(WINDOW as usize)..used]);
        (file.searched, file.half_line) = (file.fingerprint.offset, Vec::new());
        if is_last && !out.is_full() {
            file.searched = end;
            file.half_line = if bytes.len() - used <= KEPT_BYTES { bytes[used..].to_vec() } else { Vec::new() };
        }
        chunk = if used == back { longest_read(max_line_bytes) } else { CHUNK };
        // Skipping a long line emits nothing, so `out` would never be full.
        if out.context().is_stopping() {
            break;
        }
    }
    Ok(())
}

/// Emits the lines in `bytes`, which are at the file's offset. Returns how many bytes it has used.
pub(super) fn emit(
    file: &mut Followed,
    bytes: &[u8],
    is_file_end: bool,
    max_line_bytes: usize,
    out: &mut Emitter<'_>,
) -> Result<usize, ConnectorError> {
    let (stream, offset) = (file.stream, file.fingerprint.offset);
    let position = |at: usize| SourcePosition { stream, at: u128::from(offset) + at as u128 };
    let (origin, path) = (file.origin.to_string_lossy(), file.path.display());
    let record = |value| Record::new::<[u8]>(value).header(PATH_HEADER, origin.as_bytes());
    let mut used = 0;
    if let Some(problem) = unsupported(bytes).filter(|_| offset == 0) {
        let reason = format!("{path} is {problem}, or add it to `exclude`");
        out.reject(position(1), record(&bytes[..bytes.len().min(KEPT_BYTES)]), reason)?;
        file.expecting = Expecting::FileEnd;
    }
    if file.expecting == Expecting::FileEnd {
        return Ok(bytes.len());
    }
    if file.expecting == Expecting::FirstLine {
        // A writer without `O_APPEND` keeps its offset when its file is truncated, and so leaves a hole.
        used = bytes.iter().take_while(|byte| **byte == 0).count();
    }
    while used < bytes.len() {
        let rest = &bytes[used..];
        let newline = memchr(b'\n', rest);
        let end = newline.map_or(bytes.len(), |newline| used + newline + 1);
        let mut line = &rest[..newline.unwrap_or(rest.len())];
        line = line.strip_suffix(b"\r").unwrap_or(line);
        if file.expecting == Expecting::FirstLine {
            line = line.strip_prefix(BOM).unwrap_or(line);
        }
        if file.expecting == Expecting::LineEnd {
            // The line was rejected when its start was read.
        } else if line.len() > max_line_bytes {
            let byte = offset + used as u64;
            let reason =
                format!("the line at byte {byte} of {path} is longer than `max_line_bytes` ({max_line_bytes})");
            // How much of the line has been written differs from one run to the next, but its start does not.
            out.reject(position(used + 1), record(&line[..max_line_bytes.min(KEPT_BYTES)]), reason)?;
        } else if newline.is_some() || (is_file_end && !line.is_empty()) {
            out.emit(position(end), record(line))?;
        } else if !is_file_end {
            break;
        }
        file.expecting = if newline.is_some() || is_file_end { Expecting::Line } else { Expecting::LineEnd };
        used = end;
        if out.is_full() {
            break;
        }
    }
    Ok(used)
}

/// Returns what a file is, with the remedy, if its start shows that it does not consist of lines.
fn unsupported(start: &[u8]) -> Option<&'static str> {
    match start {
        [0x1f, 0x8b, ..] => Some("compressed with gzip; decompress it"),
        [0x28, 0xb5, 0x2f, 0xfd, ..]
        | [0xfd, b'7', b'z', b'X', b'Z', ..]
        | [b'B', b'Z', b'h', _, b'1', b'A', b'Y', ..]
        | [b'P', b'K', 3, 4, ..] => Some("compressed with zstd, xz, bzip2 or zip; decompress it"),
        [0xff, 0xfe, ..]
        | [0xfe, 0xff, ..]
        | [0, 0, 0xfe, 0xff, ..]
        | [1..=255, 0, 1..=255, 0, ..]
        | [0, 1..=255, 0, 1..=255, ..] => Some("in UTF-16 or UTF-32; convert it to UTF-8"),
        _ => None,
    }
}

/// Moves the offset past the file's last complete line.
pub(super) fn skip_to_end(file: &mut Followed, max_line_bytes: usize) -> io::Result<()> {
    let size = file.size;
    let last_line = |handle: &File, reach: u64| {
        let start = size.saturating_sub(reach);
        let newline = memrchr(b'\n', &read_at(handle, start, size - start)?);
        io::Result::Ok(newline.map(|newline| (start + newline as u64 + 1, Expecting::Line)))
    };
    let (offset, expecting, tail) = file.with_file(|handle| {
        let longest = longest_read(max_line_bytes);
        let (offset, expecting) = if file.head.as_deref().and_then(unsupported).is_some() {
            (size, Expecting::FileEnd)
        } else if let Some(found) = last_line(handle, WINDOW)? {
            found
        } else {
            let none = if size <= longest { (0, Expecting::FirstLine) } else { (size, Expecting::LineEnd) };
            last_line(handle, longest)?.unwrap_or(none)
        };
        Ok((offset, expecting, bytes_before(handle, offset)?))
    })?;
    (file.fingerprint.offset, file.fingerprint.tail_hash, file.expecting) = (offset, crc32fast::hash(&tail), expecting);
    Ok(())
}

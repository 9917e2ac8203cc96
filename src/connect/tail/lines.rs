//! Turns the bytes of a file into records.
//!
//! A record's position is the offset at which its line ends. A last line without an end and the same line with its end
//! thus differ, so that the runtime cannot drop the longer one as a repeat.

use std::borrow::Cow;

use crate::common::record::Record;
use crate::connect::emitter::Emitter;
use crate::connect::error::ConnectorError;
use crate::connect::position::SourcePosition;
use crate::connect::tail::followed::{Expecting, Followed};
use crate::connect::tail::format::TextFormat;

/// The header with the path of a record's file.
const PATH_HEADER: &str = "hw-path";
/// How much of a line is kept in its dead letter, or in memory while it waits for its end.
pub(super) const KEPT_BYTES: usize = 16 << 10;

fn record<'a>(value: &'a [u8], origin: &'a str) -> Record<'a> {
    Record::new::<[u8]>(value).header(PATH_HEADER, origin.as_bytes())
}

/// Rejects the rest of a file as one bad record.
pub(super) fn reject_file(
    file: &mut Followed,
    sample: &[u8],
    problem: &str,
    out: &mut Emitter<'_>,
) -> Result<(), ConnectorError> {
    let position = SourcePosition { stream: file.stream, at: u128::from(file.position()) + 1 };
    let reason = format!("cannot read {}: {problem}, or add it to `exclude`", file.path.display());
    out.reject(position, record(&sample[..sample.len().min(KEPT_BYTES)], &file.origin.to_string_lossy()), reason)?;
    file.expecting = Expecting::FileEnd;
    Ok(())
}

/// Emits the lines in `bytes`, which are at the file's position. Returns how many bytes it has used.
pub(super) fn emit(
    file: &mut Followed,
    bytes: &[u8],
    is_file_end: bool,
    max_line_bytes: usize,
    out: &mut Emitter<'_>,
) -> Result<usize, ConnectorError> {
    let Some(text) = file.text.filter(|_| file.expecting != Expecting::FileEnd) else {
        return Ok(if is_file_end || file.expecting == Expecting::FileEnd { bytes.len() } else { 0 });
    };
    let (stream, offset, limit) = (file.stream, file.position(), max_line_bytes * text.width);
    let position = |at: usize| SourcePosition { stream, at: u128::from(offset) + at as u128 };
    let (origin, path) = (file.origin.to_string_lossy(), file.path.display());
    let bytes = if is_file_end { bytes } else { &bytes[..bytes.len() - bytes.len() % text.width] };
    let mut used = 0;
    if file.expecting == Expecting::FirstLine {
        // A writer without `O_APPEND` keeps its offset when its file is truncated, and so leaves a hole.
        used = bytes.iter().take_while(|byte| **byte == 0).count() / text.width * text.width;
        if used == bytes.len() && !is_file_end {
            // The last zeros can be the start of a character in big-endian UTF-16 or UTF-32.
            return Ok(used / 4 * 4);
        }
    }
    while used < bytes.len() {
        let rest = &bytes[used..];
        if file.expecting == Expecting::LineFeed {
            let after_cr = text.strip_prefix(rest, b'\r').unwrap_or(rest);
            if after_cr.is_empty() && !is_file_end {
                break;
            }
            used = text.strip_prefix(after_cr, b'\n').map_or(used, |after| bytes.len() - after.len());
            file.expecting = Expecting::Line;
            continue;
        }

        let byte = offset + used as u64;
        let mut table = file.table.as_mut().filter(|_| file.expecting != Expecting::LineEnd);
        let is_heading = table.as_ref().is_some_and(|table| byte < table.data_start);
        let mut length = text.find_end(rest);
        if let (Some(table), Some(first), false) = (&mut table, length, is_heading) {
            length = match table.find_row_end(text, &rest[..rest.len().min(limit + text.width)], first) {
                None if rest.len() <= limit && !is_file_end => break,
                None if rest.len() <= limit && table.is_row(text, rest) => None,
                // The quote is never closed. Only the first line is bad, and the next one starts a row.
                None => Some(first),
                found => found,
            };
        }
        let end = length.map_or(bytes.len(), |length| used + length + text.width);
        let mut line = &rest[..length.unwrap_or(rest.len())];
        if length.is_none() && is_file_end {
            line = text.trim_padding(line);
        }
        line = text.trim(line);

        if file.expecting == Expecting::LineEnd || (is_heading && length.is_some()) {
            // The line was rejected when its start was read, or is not data.
        } else if line.len() > limit {
            let reason =
                format!("the line at byte {byte} of {path} is longer than `max_line_bytes` ({max_line_bytes})");
            // How much of the line has been written differs from one run to the next, but its start does not.
            out.reject(position(used + 1), record(&line[..limit.min(KEPT_BYTES)], &origin), reason)?;
        } else if length.is_some() || (is_file_end && !line.is_empty()) {
            let decoded = decode(text, line);
            let value = match (&decoded, table) {
                (Ok(line), Some(table)) => table.encode(line),
                (Ok(line), None) => Ok(Some(&**line)),
                (Err(problem), _) => Err(problem.clone()),
            };
            match value {
                Ok(Some(value)) => out.emit(position(end), record(value, &origin))?,
                Ok(None) => {}
                Err(problem) => {
                    let reason = format!("cannot read the line at byte {byte} of {path}: {problem}");
                    out.reject(position(end), record(decoded.as_deref().unwrap_or(line), &origin), reason)?;
                }
            }
        } else if !is_file_end {
            break;
        }
        file.expecting = match length {
            Some(length) => expecting_after(text, &rest[length..]),
            None if is_file_end => Expecting::Line,
            None => Expecting::LineEnd,
        };
        used = end;
        if out.is_full() {
            break;
        }
    }
    Ok(used)
}

/// Returns what follows the line end at the start of `bytes`.
pub(super) fn expecting_after(text: TextFormat, bytes: &[u8]) -> Expecting {
    if text.strip_prefix(bytes, b'\r').is_some() { Expecting::LineFeed } else { Expecting::Line }
}

fn decode(text: TextFormat, line: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    text.decode(line).map_err(|encoding| format!("it is not valid {encoding}; set `encoding` to that of the file"))
}

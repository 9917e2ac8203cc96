//! Divides the bytes of a file into lines, and what is rejected into pieces.
//!
//! A record's position is the offset after its line end. A last line without an end counts as if it had one. So the
//! runtime drops it as a repeat if only its end follows, but not if it turns out to be longer.

use std::borrow::Cow;

use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::tail::container;
use crate::connect::tail::csv::Quoting;
use crate::connect::tail::followed::{Expecting, Followed};
use crate::connect::tail::format::{TextFormat, Value};
use crate::connect::tail::options::Options;
use crate::connect::tail::records::Records;
use crate::input::compression::Compression;

/// The largest dead letter with a piece of a long line or of a rejected file.
const PIECE_BYTES: usize = 128 << 10;
/// How much of a rejected file goes to a dead-letter topic that the user has named.
pub(super) const REJECTED_BYTES_MAX: u64 = 16 << 20;
/// The most lines that are emitted together.
const RUN_LINES: usize = 1024;

/// What follows the bytes that were read.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ending {
    /// More bytes, which the next read gets.
    More,
    /// Nothing so far.
    Goal,
    /// Nothing for so long that a record of several lines is complete.
    Pause,
    /// Nothing: the file is finished.
    FileEnd,
}

/// Rejects the rest of a file. With a dead-letter topic, the next reads write it there in pieces. By default, the file first
/// waits until it is rotated, so that its rows are stored if the user corrects the options in time.
pub(super) fn reject_file(file: &mut Followed, problem: &str, out: &Emitter<'_>) {
    let reason = format!("cannot read {}: {problem}; `exclude` can leave the file out", file.path.display());
    let rejects = &out.context().rejects;
    match rejects.policy().topic().filter(|_| !rejects.is_default() || file.is_rotated()) {
        Some(_) => (file.expecting, file.rejection, file.unterminated) = (Expecting::Rejected, Some(reason.into()), 0),
        None => file.refuse(&reason),
    }
}

/// Writes the bytes of a rejected file as dead letters, which end with a line where possible.
fn reject_pieces(
    file: &Followed,
    records: &mut Records<'_>,
    bytes: &[u8],
    ending: Ending,
    out: &mut Emitter<'_>,
) -> Result<usize, ConnectorError> {
    let earlier = || format!("{} was rejected; its first dead letter has the reason", file.path.display()).into();
    let reason = file.rejection.clone().unwrap_or_else(earlier);
    // The positions follow those of the lines, and the bytes of a corrupt archive follow its content.
    let is_raw = file.unpacked.is_none() && file.head.as_deref().and_then(Compression::detect).is_some();
    let (base, mut used) = (if is_raw { 2 << 64 } else { 1 << 64 }, 0);
    while used < bytes.len() && (used == 0 || !out.is_full()) {
        let piece = match bytes[used..].get(..PIECE_BYTES) {
            Some(full) => &full[..memchr::memrchr(b'\n', full).map_or(PIECE_BYTES, |end| end + 1)],
            None if ending == Ending::More => break,
            None => &bytes[used..],
        };
        let byte = file.position() + used as u64;
        let start = base + u128::from(byte);
        // A piece that an earlier run has ended at the end of the file must end there again.
        let stored = out.stored_position(file.stream).filter(|end| *end > start).map_or(u128::MAX, |end| end - start);
        let piece = &piece[..stored.min(piece.len() as u128) as usize];
        records.reject(start + piece.len() as u128, (piece, Some(byte)), &reason, out)?;
        used += piece.len();
    }
    Ok(used)
}

/// Emits the lines in `bytes`, which are at the file's position. Returns how many bytes it has used, and the reason if it has
/// refused the next line.
pub(super) fn emit(
    file: &mut Followed,
    bytes: &[u8],
    ending: Ending,
    options: &Options,
    out: &mut Emitter<'_>,
) -> Result<(usize, Option<String>), ConnectorError> {
    let origin = file.origin.to_string_lossy().into_owned();
    let mut records = Records::new(options, file.stream, origin, out.context().now());
    let used = match (file.expecting, file.text) {
        (Expecting::Rejected, _) if file.position() >= REJECTED_BYTES_MAX && !out.context().rejects.is_default() => {
            let (path, byte) = (file.path.display(), file.position());
            out.context().control.warn([format!(
                "{path} was rejected, and its bytes from {byte} on are not in the dead letters; `exclude` can leave the file out"
            )]);
            file.expecting = Expecting::FileEnd;
            bytes.len()
        }
        (Expecting::Rejected, _) => reject_pieces(file, &mut records, bytes, ending, out)?,
        (Expecting::FileEnd, _) => bytes.len(),
        (_, None) => {
            if ending == Ending::FileEnd {
                bytes.len()
            } else {
                0
            }
        }
        (_, Some(text)) => emit_lines(file, (text, bytes, ending), (options, &mut records), out)?,
    };
    if let Some(problem) = records.time_problem.filter(|_| !std::mem::replace(&mut file.lacks_times, true)) {
        out.context().control.warn([format!(
            "a record of {} gets the time at which it was read, because {problem}",
            file.path.display()
        )]);
    }
    out.context().control.warn(file.replacement_doubt.take_if(|_| used > 0).map(String::from));
    Ok((used, records.refusal))
}

fn emit_lines(
    file: &mut Followed,
    (text, bytes, ending): (TextFormat, &[u8], Ending),
    (options, records): (&Options, &mut Records<'_>),
    out: &mut Emitter<'_>,
) -> Result<usize, ConnectorError> {
    let (offset, limit, path) = (file.position(), options.max_line_bytes * text.width, file.path.display());
    let (is_file_end, joins_lines) = (ending == Ending::FileEnd, options.joins_lines());
    let bytes = if is_file_end { bytes } else { &bytes[..bytes.len() - bytes.len() % text.width] };
    let (mut used, mut was_continued) = (0, false);
    if file.expecting == Expecting::FirstLine {
        // A writer without `O_APPEND` keeps its offset when its file is truncated, and so leaves a hole.
        used = bytes.iter().take_while(|byte| **byte == 0).count() / text.width * text.width;
        if used == bytes.len() && !is_file_end {
            // The last zeros can be the start of a character in big-endian UTF-16.
            return Ok(used / 2 * 2);
        }
    }
    // The state before the first line of the open records.
    let mut settled = (used, file.expecting, file.unterminated);
    let (is_plain, mut run) = (file.table.is_none() && !joins_lines && !options.event_time.is_set(), Vec::new());
    while used < bytes.len() {
        if is_plain && (file.expecting, file.unterminated) == (Expecting::Line, 0) {
            used += find_run((text, &bytes[used..]), offset + used as u64, options, &mut run);
            records.emit_run(&run, out)?;
            if used == bytes.len() || !run.is_empty() && out.is_full() {
                break;
            }
        }
        let (rest, before) = (&bytes[used..], (used, file.expecting, file.unterminated));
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
        let is_inside = matches!(file.expecting, Expecting::LineEnd | Expecting::LongLine);
        let mut table = file.table.as_deref_mut().filter(|_| !is_inside);
        let is_heading = table.as_ref().is_some_and(|table| byte < table.data_start);
        let mut length = text.find_end(rest);
        if let (Some(table), Some(first), false) = (&mut table, length, is_heading) {
            length = match table.find_row_end(text, &rest[..rest.len().min(limit + text.width)], first) {
                None if rest.len() <= limit && !is_file_end => break,
                None if rest.len() <= limit && table.quoting(text, rest) == Quoting::Closed => None,
                // The quote is never closed. Only the first line is bad, and the next one starts a row.
                None => Some(first),
                found => found,
            };
        }
        let (mut end, mut is_cut) = (length.map_or(bytes.len(), |length| used + length + text.width), false);
        let mut line = &rest[..length.unwrap_or(rest.len())];
        if length.is_none() && is_file_end {
            line = text.trim_padding(line);
        }
        line = if container::keeps_cr(options.format, line) { line } else { text.trim(line) };
        let at =
            |end: usize, length: Option<usize>| u128::from(offset) + (end + length.map_or(text.width, |_| 0)) as u128;
        let (stored, mut unterminated, mut outcome) =
            (rest.get(..file.unterminated as usize).unwrap_or(rest), 0, Ok(()));

        if file.expecting == Expecting::LineEnd || (is_heading && length.is_some()) {
            // The pipeline has started in the middle of the line, or it is not data.
        } else if line.len() > limit || file.expecting == Expecting::LongLine {
            // Pieces do not depend on how much of the line has been written, so they are the same after a restart.
            is_cut = length.unwrap_or(rest.len()) > PIECE_BYTES;
            if is_cut {
                (line, end, length) = (&rest[..PIECE_BYTES], used + PIECE_BYTES, None);
            } else if length.is_none() && !is_file_end {
                break;
            }
            records.flush(out)?;
            let reason = format!(
                "the line at byte {byte} of {path} is longer than `max_line_bytes` ({})",
                options.max_line_bytes
            );
            let reason =
                if is_inside { format!("byte {byte} of {path} continues a line that is too long") } else { reason };
            if !line.is_empty() {
                outcome = records.reject(at(end, length.or(is_cut.then_some(0))), (line, Some(byte)), &reason, out);
            }
            is_cut |= length.is_none();
        } else if length.is_none() && !is_file_end {
            break;
        } else {
            let is_stored = !stored.is_empty() && text.trim(text.trim_padding(stored)).len() == line.len();
            was_continued |= !stored.is_empty() && !is_stored;
            unterminated = if length.is_none() { rest.len() as u64 } else { 0 };
            let (at, decoded) = (at(end, length), decode(text, line));
            let describe = |problem: &str| format!("cannot read the line at byte {byte} of {path}: {problem}");
            let line = decoded.as_deref().unwrap_or(line);
            outcome = match (&decoded, table) {
                _ if is_stored || length.is_none() && line.is_empty() => Ok(()),
                _ if joins_lines => records
                    .join((at, end - used), line, decoded.as_ref().err().cloned(), describe, out)
                    .map(|is_first| settled = if is_first { before } else { settled }),
                (Ok(_), None) => records.emit(at, line, Value { bytes: line, misfits: &[] }, out),
                (Ok(_), Some(table)) => match table.encode(line) {
                    Ok(value) => value.map_or(Ok(()), |value| records.emit(at, line, value, out)),
                    Err(problem) => records.reject(at, (line, None), &describe(&problem), out),
                },
                (Err(problem), _) => records.reject(at, (line, None), &describe(problem), out),
            };
        }
        if records.refusal.is_some() {
            break;
        }
        outcome?;
        file.expecting = match length {
            Some(length) => expecting_after(text, &rest[length..]),
            None if is_cut => Expecting::LongLine,
            None if is_file_end => Expecting::Line,
            None => Expecting::LineEnd,
        };
        (used, file.unterminated) = (end, unterminated);
        // Leaving open records behind must not be all that the call has done.
        if out.is_full() && (records.is_empty() || settled.0 > 0) {
            break;
        }
    }
    let is_over =
        is_file_end || ending == Ending::Pause && records.has_whole() || ending == Ending::Goal && records.is_held_up();
    if is_over && (!out.is_full() || used == bytes.len()) || records.refusal.is_some() {
        records.flush(out)?;
    }
    file.holds_record = records.has_whole();
    if !records.is_empty() {
        (used, file.expecting, file.unterminated) = settled;
    }
    if was_continued && used > 0 {
        out.context().control.warn([format!(
            "the last line of {path} was stored without its end, and has been continued; it is stored again, whole; raise \
             `last_line_wait` or `rotation_wait`"
        )]);
    }
    Ok(used)
}

/// Fills `run` with the positions and texts of the next lines, as far as they are complete and need no conversion. That is the usual
/// case, and much quicker. Returns how many bytes they have.
fn find_run<'a>(
    (text, bytes): (TextFormat, &'a [u8]),
    offset: u64,
    options: &Options,
    run: &mut Vec<(u128, &'a [u8])>,
) -> usize {
    run.clear();
    let mut rest = bytes;
    while let Some(length) =
        text.find_end(rest).filter(|length| *length <= options.max_line_bytes && run.len() < RUN_LINES)
        && expecting_after(text, &rest[length..]) == Expecting::Line
        && let Ok(Cow::Borrowed(line)) = text.decode(text.trim(&rest[..length]))
    {
        rest = &rest[length + text.width..];
        if options.keeps(line) {
            run.push((u128::from(offset) + (bytes.len() - rest.len()) as u128, line));
        }
    }
    bytes.len() - rest.len()
}

/// Returns what follows the line end at the start of `bytes`.
pub(super) fn expecting_after(text: TextFormat, bytes: &[u8]) -> Expecting {
    if text.strip_prefix(bytes, b'\r').is_some() { Expecting::LineFeed } else { Expecting::Line }
}

fn decode(text: TextFormat, line: &[u8]) -> Result<Cow<'_, [u8]>, String> {
    text.decode(line).map_err(|encoding| {
        format!("it is not valid {encoding}; name the file's encoding, as in `encoding = \"windows-1252\"`")
    })
}

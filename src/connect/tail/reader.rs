//! Reads a followed file in chunks, whether it is compressed or not, and advances its position.

use std::fs::File;
use std::io::{self, ErrorKind};

use crate::connect::runtime::dead_letter::stopping_error;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::tail::archive::Unpacker;
use crate::connect::tail::csv::{Table, with_keys};
use crate::connect::tail::file::{Interruption, at, read_at};
use crate::connect::tail::followed::{Expecting, Followed, WINDOW};
use crate::connect::tail::format::TextFormat;
use crate::connect::tail::lines::{self, Ending};
use crate::connect::tail::options::{Options, TailFormat};

/// The size of a read, unless a line is longer. It is also the most that is examined to detect a file's format.
const CHUNK: u64 = 256 << 10;
/// How much of a line is kept in memory while it waits for its end.
const KEPT_BYTES: usize = 16 << 10;

/// Why [`read`] has returned.
#[derive(PartialEq, Eq)]
pub(super) enum Pause {
    /// The file's goal is reached, or the output is full.
    Done,
    /// The columns of a CSV file have been fixed. That must be durable before a row is stored.
    NeedsCommit,
}

/// Returns how many bytes decide where a record ends. A line can have a byte order mark and CR CR LF, and only the next
/// one shows that a record of several lines is complete.
fn longest_read(file: &Followed, options: &Options) -> u64 {
    ((options.max_line_bytes + 6) * file.text.map_or(1, |text| text.width) * if options.joins_lines() { 2 } else { 1 })
        as u64
}

fn has_work(file: &Followed, ending: Ending, out: &Emitter<'_>) -> bool {
    let is_due = file.searched < file.goal || ending == Ending::FileEnd || ending == Ending::Pause && file.holds_record;
    // Skipping a long line emits nothing, so `out` would never be full.
    file.fingerprint.offset < file.goal && is_due && !file.is_refused && !out.is_full() && !out.context().is_stopping()
}

/// Detects the format of a file that has something to read.
pub(super) fn prepare(
    file: &mut Followed,
    ending: Ending,
    options: &Options,
    out: &mut Emitter<'_>,
) -> Result<Pause, Interruption> {
    let sample_len = file.sample_len;
    if file.needs_format() && has_work(file, ending, out) {
        let count = if sample_len == 0 { CHUNK } else { sample_len };
        let sample = read_verified(file, |file, handle| match file.unpacked {
            Some(_) => Ok(Unpacker::new(handle, file.goal)?.read_at(0, count)?.to_vec()),
            None => read_at(handle, 0, if sample_len == 0 { count.min(file.goal) } else { count }),
        })?;
        let is_whole = (ending == Ending::FileEnd || file.unpacked.is_some()) && (sample.len() as u64) < CHUNK;
        detect_format(file, &sample, is_whole, options, out);
    }
    Ok(if file.sample_len == sample_len { Pause::Done } else { Pause::NeedsCommit })
}

/// Emits lines until the file's goal is reached or `out` is full. `ending` is what follows the goal.
pub(super) fn read(
    file: &mut Followed,
    ending: Ending,
    options: &Options,
    out: &mut Emitter<'_>,
) -> Result<Pause, Interruption> {
    if !has_work(file, ending, out) || (file.unpacked.is_some() && !open_archive(file, options, out)?) {
        return Ok(Pause::Done);
    }
    if prepare(file, ending, options, out)? == Pause::NeedsCommit {
        return Ok(Pause::NeedsCommit);
    }
    let mut chunk = CHUNK;
    while has_work(file, ending, out) {
        let used = match file.unpacked {
            Some(offset) => read_archive_chunk(file, offset, chunk, options, out)?,
            // A sparse file can have terabytes of holes.
            None if file.expecting == Expecting::FileEnd
                && file.goal - file.fingerprint.offset > lines::REJECTED_BYTES_MAX =>
            {
                return file.skip_to(file.goal).map(|()| Pause::Done).map_err(at(&file.path));
            }
            None => read_chunk(file, chunk, ending, options, out)?,
        };
        chunk = if used == 0 { longest_read(file, options).max(CHUNK) } else { CHUNK };
    }
    Ok(Pause::Done)
}

/// Emits the half line of a file that is gone.
pub(super) fn finish(file: &mut Followed, options: &Options, out: &mut Emitter<'_>) -> Result<(), ConnectorError> {
    let (mut bytes, half_line) = (std::mem::take(&mut file.before_half_line), std::mem::take(&mut file.half_line));
    if file.needs_format() && file.position() == 0 && !half_line.is_empty() {
        detect_format(file, &half_line, true, options, out);
    }
    let mut rest = &half_line[..];
    // A full output ends each call after one line.
    while !rest.is_empty() {
        let used = emit_and_advance(file, &[&bytes, rest].concat(), bytes.len(), Ending::FileEnd, options, out)?;
        bytes.extend(rest.split_off(..used).unwrap_or_default());
        if let Some(reason) = file.rejection.as_deref().filter(|_| file.is_refused) {
            return Err(stopping_error(reason));
        }
    }
    Ok(())
}

/// Emits the lines after the first `back` of `bytes`, which come before the file's position. Returns how many bytes it has used.
fn emit_and_advance(
    file: &mut Followed,
    bytes: &[u8],
    back: usize,
    ending: Ending,
    options: &Options,
    out: &mut Emitter<'_>,
) -> Result<usize, ConnectorError> {
    let stored = file.unterminated as usize;
    let (used, refusal) = lines::emit(file, &bytes[back..], ending, options, out)?;
    if used > stored {
        file.fingerprint.advance(&bytes[..back + used], used - stored);
    }
    refusal.iter().for_each(|reason| file.refuse(reason));
    Ok(used)
}

/// Calls `read`, and then checks the fingerprint, which catches a truncation at any time before.
fn read_verified<T>(
    file: &mut Followed,
    read: impl FnOnce(&Followed, &File) -> io::Result<T>,
) -> Result<T, Interruption> {
    let result = file.with_file(|handle| Ok((read(file, handle), file.verify(handle)?)));
    match result.map_err(at(&file.path))? {
        (result, Some(_)) => result.map_err(at(&file.path)),
        (_, None) => Err(changed(file)),
    }
}

fn changed(file: &mut Followed) -> Interruption {
    (file.head, file.unpacker) = (None, None);
    Interruption::Changed(file.path.clone())
}

/// Sets the file's format from its first bytes, or rejects the file. A CSV file has no format until it has a row.
fn detect_format(file: &mut Followed, sample: &[u8], is_whole: bool, options: &Options, out: &Emitter<'_>) {
    let text = match TextFormat::detect(sample, options) {
        Ok(text) => text,
        Err(problem) => return lines::reject_file(file, &with_keys(format!("it is {problem}")), out),
    };
    if options.format != TailFormat::Csv {
        file.text = Some(text);
        return;
    }
    let lines = text.find_last_end(sample).map_or(0, |end| end + text.width);
    let is_whole = is_whole || file.sample_len > 0;
    let length = if is_whole { sample.len() } else { lines };
    let detect = |is_whole| Table::detect(text, &sample[..length], is_whole, &options.table);
    let detected = match detect(is_whole) {
        // The first row is very long or has an unclosed quote. The header is enough to read the others.
        Ok(None) if sample.len() as u64 >= CHUNK => detect(true),
        detected => detected,
    };
    match detected {
        Ok(Some(table)) => {
            let guesses = table.guesses.iter().filter(|_| file.sample_len == 0);
            out.context().control.warn(guesses.map(|guess| format!("in {}, {guess}", file.path.display())));
            (file.text, file.table, file.sample_len) = (Some(text), Some(table.into()), length as u64);
        }
        Ok(None) if (sample.len() as u64) < CHUNK && file.sample_len == 0 => {}
        Ok(None) => {
            let problem = format!("its first {} bytes do not have a header and a row", sample.len());
            lines::reject_file(file, &problem, out);
        }
        Err(problem) => lines::reject_file(file, &problem, out),
    }
}

fn read_chunk(
    file: &mut Followed,
    chunk: u64,
    ending: Ending,
    options: &Options,
    out: &mut Emitter<'_>,
) -> Result<usize, Interruption> {
    let position = file.position();
    let (back, end) = (position.min(WINDOW), file.goal.min(file.fingerprint.offset + chunk));
    let bytes = read_verified(file, |_, handle| read_at(handle, position - back, back + end - position))?;
    if bytes.len() as u64 != back + end - position {
        return Err(changed(file));
    }
    let is_last = end == file.goal;
    let used =
        emit_and_advance(file, &bytes, back as usize, if is_last { ending } else { Ending::More }, options, out)?;
    (file.searched, file.half_line, file.before_half_line) = (file.fingerprint.offset, Vec::new(), Vec::new());
    if is_last && !out.is_full() && !file.is_refused {
        file.searched = end;
        let (before, half_line) = bytes.split_at((back + file.position() - position) as usize);
        if end > file.fingerprint.offset && half_line.len() <= KEPT_BYTES {
            (file.half_line, file.before_half_line) =
                (half_line.into(), before[before.len().saturating_sub(WINDOW as usize)..].into());
        }
    }
    Ok(used)
}

/// Prepares to read an archive. Returns `false` if there is nothing to read at present.
///
/// The whole archive is checked first, because its checksum comes after the lines that it protects.
fn open_archive(file: &mut Followed, options: &Options, out: &mut Emitter<'_>) -> Result<bool, Interruption> {
    if file.unpacker.is_some() {
        return Ok(true);
    }
    let goal = file.goal;
    let may_grow = goal < file.size || !file.is_idle_for(options.rotation_wait);
    if file.expecting != Expecting::FileEnd && !(may_grow && file.incomplete_size == goal) {
        let checked =
            read_verified(file, |_, handle| match Unpacker::new(handle, goal).and_then(|content| content.finish(0)) {
                Err(error) if error.kind() == ErrorKind::InvalidData => Ok(Err(error)),
                result => result.and_then(|_| Unpacker::new(handle, goal)).map(Ok),
            })?;
        match checked {
            Ok(unpacker) => file.unpacker = Some(unpacker.into()),
            Err(_) if may_grow => file.incomplete_size = goal,
            Err(error) => {
                // Its dead letters get its bytes as they are.
                lines::reject_file(file, &error.to_string(), out);
                file.unpacked.take_if(|_| !file.is_refused);
                return Ok(!file.is_refused);
            }
        }
    }
    if file.expecting == Expecting::FileEnd {
        file.skip_to(goal).map_err(at(&file.path))?;
    } else if file.unpacker.is_none() {
        // The other files must not wait for this round to end.
        file.goal = file.fingerprint.offset;
    }
    Ok(file.unpacker.is_some())
}

fn read_archive_chunk(
    file: &mut Followed,
    offset: u64,
    chunk: u64,
    options: &Options,
    out: &mut Emitter<'_>,
) -> Result<usize, Interruption> {
    let Some(mut unpacker) = file.unpacker.take() else { return Err(changed(file)) };
    let bytes = read_verified(file, |_, _| unpacker.read_at(offset, chunk))?;
    let is_last = (bytes.len() as u64) < chunk;
    let (used, refusal) = lines::emit(file, bytes, if is_last { Ending::FileEnd } else { Ending::More }, options, out)?;
    (file.unpacked, file.holds_record) = (Some(offset + used as u64), false);
    if let Some(reason) = refusal {
        file.refuse(&reason);
    } else if is_last && used == bytes.len() {
        file.skip_to(file.goal).map_err(at(&file.path))?;
    } else {
        file.unpacker = Some(unpacker);
    }
    Ok(used)
}

/// Moves the offset past the file's last complete line.
pub(super) fn skip_to_end(file: &mut Followed, options: &Options) -> io::Result<()> {
    let sample = file.with_file(|handle| read_at(handle, 0, CHUNK))?;
    let Ok(text) = TextFormat::detect(&sample, options) else {
        file.expecting = Expecting::FileEnd;
        return file.skip_to(file.size);
    };
    let (width, longest) = (text.width as u64, ((options.max_line_bytes + 6) * text.width) as u64);
    let size = file.size - file.size % width;
    let last_line = |reach: u64| {
        let start = size.saturating_sub(reach);
        let bytes = file.with_file(|handle| read_at(handle, start, size - start))?;
        let after = |end: usize| (start + end as u64 + width, lines::expecting_after(text, &bytes[end..]));
        io::Result::Ok(text.find_last_end(&bytes).map(after))
    };
    let none = if size <= longest { (0, Expecting::FirstLine) } else { (size, Expecting::LineEnd) };
    let (offset, expecting) = match last_line(WINDOW)? {
        Some(found) => found,
        None => last_line(longest)?.unwrap_or(none),
    };
    file.expecting = expecting;
    file.skip_to(offset)
}

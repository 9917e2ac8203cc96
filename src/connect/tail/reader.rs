//! Reads a followed file in chunks, whether it is compressed or not, and advances its position.

use std::fs::File;
use std::io::{self, ErrorKind};

use crate::connect::emitter::Emitter;
use crate::connect::error::ConnectorError;
use crate::connect::tail::archive::Unpacker;
use crate::connect::tail::csv::Table;
use crate::connect::tail::file::{Interruption, at, read_at};
use crate::connect::tail::followed::{Expecting, Followed, WINDOW};
use crate::connect::tail::format::TextFormat;
use crate::connect::tail::lines::{self, KEPT_BYTES};
use crate::connect::tail::options::{Options, TailFormat};

/// The size of a read, unless a line is longer. It is also the most that is examined to detect a file's format.
const CHUNK: u64 = 256 << 10;

/// Why [`read`] has returned.
#[derive(PartialEq, Eq)]
pub(super) enum Pause {
    /// The file's goal is reached, or the output is full.
    Done,
    /// The columns of a CSV file have been fixed. That must be durable before a row is stored.
    NeedsCommit,
}

/// Returns how many bytes decide whether a line is too long. It can have a byte order mark and CR CR LF.
fn longest_read(file: &Followed, options: &Options) -> u64 {
    ((options.max_line_bytes + 6) * file.text.map_or(1, |text| text.width)) as u64
}

/// Emits lines until the file's goal is reached or `out` is full. If the file `is_finished`, its last line needs no
/// end.
pub(super) fn read(
    file: &mut Followed,
    is_finished: bool,
    options: &Options,
    out: &mut Emitter<'_>,
) -> Result<Pause, Interruption> {
    let has_work = |file: &Followed, out: &Emitter<'_>| {
        // Skipping a long line emits nothing, so `out` would never be full.
        let can_emit = !out.is_full() && !out.context().is_stopping();
        file.fingerprint.offset < file.goal && (is_finished || file.searched < file.goal) && can_emit
    };
    if !has_work(file, out) || (file.unpacked.is_some() && !open_archive(file, options, out)?) {
        return Ok(Pause::Done);
    }
    if file.needs_format() {
        let (sample_len, count) = (file.sample_len, if file.sample_len == 0 { CHUNK } else { file.sample_len });
        let sample = read_verified(file, |file, handle| match file.unpacked {
            Some(_) => Ok(Unpacker::new(handle, file.goal)?.read_at(0, count)?.to_vec()),
            None => read_at(handle, 0, if sample_len == 0 { count.min(file.goal) } else { count }),
        })?;
        let is_whole = (is_finished || file.unpacked.is_some()) && (sample.len() as u64) < CHUNK;
        detect_format(file, &sample, is_whole, options, out)?;
        if file.sample_len != sample_len {
            return Ok(Pause::NeedsCommit);
        }
    }
    let mut chunk = CHUNK;
    while has_work(file, out) {
        let used = match file.unpacked {
            Some(offset) => read_archive_chunk(file, offset, chunk, options, out)?,
            None => read_chunk(file, chunk, is_finished, options, out)?,
        };
        chunk = if used == 0 { longest_read(file, options).max(CHUNK) } else { CHUNK };
    }
    Ok(Pause::Done)
}

/// Emits the half line of a file that is gone.
pub(super) fn finish(file: &mut Followed, options: &Options, out: &mut Emitter<'_>) -> Result<(), ConnectorError> {
    let half_line = std::mem::take(&mut file.half_line);
    if file.needs_format() && file.position() == 0 && !half_line.is_empty() {
        detect_format(file, &half_line, true, options, out)?;
    }
    lines::emit(file, &half_line, true, options.max_line_bytes, out).map(drop)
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
fn detect_format(
    file: &mut Followed,
    sample: &[u8],
    is_whole: bool,
    options: &Options,
    out: &mut Emitter<'_>,
) -> Result<(), ConnectorError> {
    let text = match TextFormat::detect(sample, options) {
        Ok(text) => text,
        Err(problem) => return lines::reject_file(file, sample, &format!("it is {problem}"), out),
    };
    if options.format == TailFormat::Lines {
        file.text = Some(text);
        return Ok(());
    }
    let lines = text.find_last_end(sample).map_or(0, |end| end + text.width);
    let is_whole = is_whole || file.sample_len > 0;
    let length = if is_whole { sample.len() } else { lines };
    match Table::detect(text, &sample[..length], is_whole, &options.table) {
        Ok(Some(table)) => (file.text, file.table, file.sample_len) = (Some(text), Some(table), length as u64),
        Ok(None) if (sample.len() as u64) < CHUNK && file.sample_len == 0 => {}
        Ok(None) => {
            let problem = format!("its first {} bytes do not have a header and a row; correct it", sample.len());
            lines::reject_file(file, sample, &problem, out)?;
        }
        Err(problem) => lines::reject_file(file, sample, &problem, out)?,
    }
    Ok(())
}

fn read_chunk(
    file: &mut Followed,
    chunk: u64,
    is_finished: bool,
    options: &Options,
    out: &mut Emitter<'_>,
) -> Result<usize, Interruption> {
    let offset = file.fingerprint.offset;
    let (back, end) = (offset.min(WINDOW), file.goal.min(offset + chunk));
    let bytes = read_verified(file, |_, handle| read_at(handle, offset - back, back + end - offset))?;
    if bytes.len() as u64 != back + end - offset {
        return Err(changed(file));
    }
    let (back, is_last) = (back as usize, end == file.goal);
    let used = lines::emit(file, &bytes[back..], is_finished && is_last, options.max_line_bytes, out)?;
    let (before, after) = bytes.split_at(back + used);
    file.fingerprint.offset += used as u64;
    file.fingerprint.tail_hash = crc32fast::hash(&before[before.len().saturating_sub(WINDOW as usize)..]);
    (file.searched, file.half_line) = (file.fingerprint.offset, Vec::new());
    if is_last && !out.is_full() {
        file.searched = end;
        file.half_line = if after.len() <= KEPT_BYTES { after.to_vec() } else { Vec::new() };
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
            Ok(unpacker) => file.unpacker = Some(unpacker),
            Err(_) if may_grow => file.incomplete_size = goal,
            Err(error) => lines::reject_file(file, &[], &error.to_string(), out)?,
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
    let used = lines::emit(file, bytes, is_last, options.max_line_bytes, out)?;
    file.unpacked = Some(offset + used as u64);
    if is_last && used == bytes.len() {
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

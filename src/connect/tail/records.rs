//! Makes records of a file's lines: joins them, filters them, and gives them their headers and times.
//!
//! Lines that are being joined stay in the file. Its position advances only to a point at which no record is open, so a
//! restart needs no other state.

use crate::common::record::Record;
use crate::common::types::Timestamp;
use crate::connect::log_event::{HOST_HEADER, PATH_HEADER, STREAM_HEADER};
use crate::connect::runtime::dead_letter::stopping_error;
use crate::connect::runtime::emitter::Emitter;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::kept_text::TEXT_HEADER;
use crate::connect::runtime::position::SourcePosition;
use crate::connect::tail::container::{self, Part};
use crate::connect::tail::format::Value;
use crate::connect::tail::options::{Options, is_match};

/// The empty header of a record that continues in a later one, because of the size limit or a rotation.
const CUT_HEADER: &str = "hw-cut";
/// The header with the offset in the file of a dead letter that is a piece of something longer.
const BYTE_HEADER: &str = "hw-byte";

/// The time between two lines of a container's record across which its other stream can write, if `multiline_wait` is shorter,
/// and the most records that wait for that.
const INTERLEAVED_MS: i64 = 100;
const INTERLEAVED_MAX: usize = 1000;
/// How long, by the times in the log, an unfinished line may hold up the lines of a busy other stream.
const UNFINISHED_MS: i64 = 5000;

/// A record of several lines or parts.
struct Joined {
    value: Vec<u8>,
    stream: Option<&'static str>,
    /// The times of its first and last line, in the log of a container.
    time: Option<Timestamp>,
    last_time: Option<Timestamp>,
    is_partial: bool,
    /// The position of its last line. That of an unfinished line is just after all others, so they can be stored first.
    at: u128,
    /// The reason why it is bad.
    problem: Option<String>,
}

/// The records of one read of a file.
pub(super) struct Records<'a> {
    options: &'a Options,
    stream: u64,
    origin: String,
    /// The time of the read.
    now: Timestamp,
    /// The records since the last point at which none was open. A container's two streams can overlap.
    open: Vec<Joined>,
    /// The size of their lines in the file.
    open_bytes: usize,
    /// Why a line was refused, because the user has asked for a stop.
    pub(super) refusal: Option<String>,
    /// Why the first record without a readable time has none.
    pub(super) time_problem: Option<String>,
}

impl<'a> Records<'a> {
    pub(super) fn new(options: &'a Options, stream: u64, origin: String, now: Timestamp) -> Self {
        Self { options, stream, origin, now, open: Vec::new(), open_bytes: 0, refusal: None, time_problem: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns whether a line waits for its other parts.
    pub(super) fn has_partial(&self) -> bool {
        self.open.iter().any(|record| record.is_partial)
    }

    /// Returns whether a record has only whole lines, and so need not wait for more once the file is idle.
    pub(super) fn has_whole(&self) -> bool {
        self.open.iter().any(|record| !record.is_partial)
    }

    /// Returns whether an unfinished line has held up others for so long that it must be cut.
    pub(super) fn is_held_up(&self) -> bool {
        let oldest = self.open.iter().filter(|record| !record.is_partial).filter_map(|record| record.last_time).min();
        let newest = self.open.iter().filter_map(|record| record.last_time).max();
        self.has_partial() && oldest.zip(newest).is_some_and(|(oldest, newest)| newest.0 - oldest.0 > UNFINISHED_MS)
    }

    /// Emits a record that is one line. `line` is its text before any conversion.
    #[inline]
    pub(super) fn emit(
        &mut self,
        at: u128,
        line: &[u8],
        value: Value<'_>,
        out: &mut Emitter<'_>,
    ) -> Result<(), ConnectorError> {
        if !self.options.keeps(line) {
            return Ok(());
        }
        let time = self.time_of(value.bytes).unwrap_or(self.now);
        let record = self.record(value.bytes).timestamp(time);
        let record = if value.misfits.is_empty() { record } else { record.header(TEXT_HEADER, value.misfits) };
        out.emit(SourcePosition { stream: self.stream, at }, record)
    }

    /// Emits a record for each position and line. They need no conversion, and have no time of their own.
    pub(super) fn emit_run(&self, run: &[(u128, &[u8])], out: &mut Emitter<'_>) -> Result<(), ConnectorError> {
        out.emit_run(self.stream, &self.record(b"").timestamp(self.now), run)
    }

    /// Rejects a line, or with `byte` a piece of something longer.
    pub(super) fn reject(
        &mut self,
        at: u128,
        (value, byte): (&[u8], Option<u64>),
        reason: &str,
        out: &mut Emitter<'_>,
    ) -> Result<(), ConnectorError> {
        self.check_rejectable(reason, out)?;
        // The first piece has the reason. After it, a hole of a sparse file says nothing.
        if byte > Some(0) && value.iter().all(|byte| *byte == 0) {
            return Ok(());
        }
        let byte = byte.map(|byte| byte.to_string());
        let record = byte.iter().fold(self.record(value), |record, byte| record.header(BYTE_HEADER, byte));
        out.reject(SourcePosition { stream: self.stream, at }, record, reason)
    }

    /// Fails, and notes the reason, if the user has asked for a stop.
    fn check_rejectable(&mut self, reason: &str, out: &Emitter<'_>) -> Result<(), ConnectorError> {
        match out.context().rejects.policy().topic() {
            Some(_) => Ok(()),
            None => Err(stopping_error(self.refusal.insert(reason.into()))),
        }
    }

    #[inline]
    fn record<'r>(&'r self, value: &'r [u8]) -> Record<'r> {
        let record = Record::new::<[u8]>(value).header(PATH_HEADER, self.origin.as_bytes());
        self.options.host.iter().fold(record, |record, host| record.header(HOST_HEADER, host.as_bytes()))
    }

    #[inline]
    fn time_of(&mut self, value: &[u8]) -> Option<Timestamp> {
        let time = self.options.event_time.is_set().then(|| self.options.event_time.read(value, self.now))?;
        time.map_err(|problem| _ = self.time_problem.get_or_insert(problem)).ok()
    }

    /// Adds a line of `size` bytes in the file, or one that is bad. Returns whether all earlier lines are in records that
    /// have been emitted.
    pub(super) fn join(
        &mut self,
        (at, size): (u128, usize),
        line: &[u8],
        problem: Option<String>,
        describe: impl FnOnce(&str) -> String,
        out: &mut Emitter<'_>,
    ) -> Result<bool, ConnectorError> {
        let parsed = problem.map_or_else(|| container::parse(self.options.format, line).map_err(String::from), Err);
        let problem = parsed.as_ref().err().map(|problem| describe(problem));
        problem.iter().try_for_each(|reason| self.check_rejectable(reason, out))?;
        let bad = || Part { content: line.into(), stream: None, time: None, is_partial: false };
        let Part { content, stream, time, is_partial } = parsed.unwrap_or_else(|_| bad());
        let is_start = || self.options.multiline_start.as_ref().is_none_or(|start| is_match(start, &content));
        let last =
            self.open.iter().rposition(|it| it.stream == stream).filter(|last| self.open[*last].problem.is_none());
        let mut continued = last.filter(|last| problem.is_none() && (self.open[*last].is_partial || !is_start()));
        if self.open_bytes + size > self.options.max_line_bytes {
            continued.take().into_iter().for_each(|cut| self.open[cut].is_partial = true);
            self.flush(out)?;
        } else if continued.is_none() && !self.has_partial() && !self.is_interleaved(stream, time) {
            self.flush(out)?;
        }
        let is_first = self.open.is_empty();
        match continued.map(|last| &mut self.open[last]) {
            Some(record) => {
                record.value.extend((!record.is_partial).then_some(b'\n'));
                record.value.extend_from_slice(&content);
                (record.at, record.last_time, record.is_partial) = (at, time, is_partial);
            }
            None => self.open.push(Joined {
                value: content.into_owned(),
                stream,
                time,
                last_time: time,
                is_partial,
                at,
                problem,
            }),
        }
        self.open_bytes += size;
        // A line of a container is longer than the number of its streams, so these positions are free.
        let mut was_cut = false;
        for (record, at) in self.open.iter_mut().filter(|record| record.is_partial).zip(at + 1..) {
            record.at = at;
            was_cut |= out.is_marked(SourcePosition { stream: self.stream, at });
        }
        // If an earlier run has ended a record here because the file was idle, it must end here again.
        let is_complete =
            self.options.multiline_start.is_none() || out.is_marked(SourcePosition { stream: self.stream, at });
        if was_cut || is_complete && !self.has_partial() {
            self.flush(out)?;
        }
        Ok(is_first)
    }

    /// Returns whether a line of `stream` may have come between two lines of a record of the other stream.
    fn is_interleaved(&self, stream: Option<&str>, time: Option<Timestamp>) -> bool {
        let wait = i64::try_from(self.options.multiline_wait.as_millis()).unwrap_or(i64::MAX).max(INTERLEAVED_MS);
        let is_recent = |record: &Joined| time.zip(record.last_time).is_some_and(|(now, last)| now.0 - last.0 < wait);
        self.open.len() < INTERLEAVED_MAX && self.open.iter().any(|record| record.stream != stream && is_recent(record))
    }

    /// Emits the open records.
    pub(super) fn flush(&mut self, out: &mut Emitter<'_>) -> Result<(), ConnectorError> {
        let mut open = std::mem::take(&mut self.open);
        open.sort_by_key(|record| record.at);
        for Joined { value, stream, time, is_partial, at, problem, .. } in open.drain(..) {
            if let Some(reason) = problem {
                self.reject(at, (&value, None), &reason, out)?;
            } else if self.options.keeps(&value) {
                let time = self.time_of(&value).or(time).unwrap_or(self.now);
                let record =
                    stream.iter().fold(self.record(&value), |record, name| record.header(STREAM_HEADER, *name));
                let record = if is_partial { record.header(CUT_HEADER, "") } else { record };
                out.emit(SourcePosition { stream: self.stream, at }, record.timestamp(time))?;
            }
        }
        (self.open, self.open_bytes) = (open, 0);
        Ok(())
    }
}

//! The lines in the logs of containers.

use std::borrow::Cow;

use serde::Deserialize;

use crate::common::types::Timestamp;
use crate::connect::tail::options::TailFormat;

/// A line that a program has written, or a part of one.
pub(super) struct Part<'a> {
    pub(super) content: Cow<'a, [u8]>,
    /// `stdout` or `stderr`, in the log of a container.
    pub(super) stream: Option<&'static str>,
    pub(super) time: Option<Timestamp>,
    /// Whether the next part of its stream continues the line.
    pub(super) is_partial: bool,
}

/// Takes a line of a file apart. Returns the reason if it does not have the format.
pub(super) fn parse(format: TailFormat, line: &[u8]) -> Result<Part<'_>, &'static str> {
    // A crash of the host can leave zeros in place of the last lines.
    let entry = &line[line.iter().take_while(|byte| **byte == 0).count()..];
    match format {
        TailFormat::Cri => parse_cri(entry).ok_or("it is not `TIME STREAM TAG TEXT`, as the format cri needs"),
        TailFormat::Docker => {
            parse_docker(entry).ok_or("it is not an object with `log`, `stream` and `time`, as the format docker needs")
        }
        _ => Ok(Part { content: line.into(), stream: None, time: None, is_partial: false }),
    }
}

/// Returns whether a CR at the end of `line` is content, because the runtime has divided a longer line there.
pub(super) fn keeps_cr(format: TailFormat, line: &[u8]) -> bool {
    format == TailFormat::Cri && line.ends_with(b"\r") && parse_cri(line).is_some_and(|part| part.is_partial)
}

/// The tag is `P` or `F`, which more tags may follow after a colon.
fn parse_cri(line: &[u8]) -> Option<Part<'_>> {
    let mut fields = line.splitn(4, |byte| *byte == b' ');
    let (time, stream, tag) = (fields.next()?, fields.next()?, fields.next()?);
    let is_partial = match tag.split(|byte| *byte == b':').next()? {
        b"P" => true,
        b"F" => false,
        _ => return None,
    };
    part(fields.next().unwrap_or_default().into(), str::from_utf8(stream).ok()?, str::from_utf8(time).ok()?, is_partial)
}

fn parse_docker(line: &[u8]) -> Option<Part<'_>> {
    #[derive(Deserialize)]
    struct Entry<'a> {
        #[serde(default)]
        log: String,
        stream: &'a str,
        time: &'a str,
    }
    let Entry { log, stream, time } = serde_json::from_slice(line).ok()?;
    let whole = log.strip_suffix('\n').map(|text| text.strip_suffix('\r').unwrap_or(text).len());
    let mut content = log.into_bytes();
    content.truncate(whole.unwrap_or(usize::MAX));
    part(content.into(), stream, time, whole.is_none())
}

fn part<'a>(content: Cow<'a, [u8]>, stream: &str, time: &str, is_partial: bool) -> Option<Part<'a>> {
    let stream = ["stdout", "stderr"].into_iter().find(|name| *name == stream)?;
    let time = Timestamp(time.parse::<jiff::Timestamp>().ok()?.as_millisecond());
    Some(Part { content, stream: Some(stream), time: Some(time), is_partial })
}

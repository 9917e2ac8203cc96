//! Keeps the bytes of records from acting as commands on a terminal.

use std::io::{self, IsTerminal, Write};

/// Returns whether the output goes to a terminal. Anything else gets the exact bytes.
pub(crate) fn is_shown() -> bool {
    static IS_TERMINAL: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    *IS_TERMINAL.get_or_init(|| io::stdout().is_terminal())
}

/// Writes `bytes` with escapes for control characters other than tabs and line ends, and for what is not UTF-8.
pub(super) fn write_escaped(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    for chunk in bytes.utf8_chunks() {
        let (text, mut start) = (chunk.valid(), 0);
        let is_layout = |at: usize| text[at..].starts_with(['\t', '\n']) || text[at..].starts_with("\r\n");
        for (at, control) in text.char_indices().filter(|(at, letter)| letter.is_control() && !is_layout(*at)) {
            // This escape is also valid in JSON.
            write!(out, "{}\\u{:04x}", &text[start..at], u32::from(control))?;
            start = at + control.len_utf8();
        }
        out.write_all(&text.as_bytes()[start..])?;
        chunk.invalid().iter().try_for_each(|byte| write!(out, "\\x{byte:02x}"))?;
    }
    Ok(())
}

/// Calls `write` with a writer into `out`. On a terminal, its output is escaped line by line.
pub(crate) fn escaping<T, E: From<io::Error>>(
    out: &mut dyn Write,
    write: impl FnOnce(&mut dyn Write) -> Result<T, E>,
) -> Result<T, E> {
    if !is_shown() {
        return write(out);
    }
    let mut lines = EscapedLines { out, pending: Vec::new() };
    let written = write(&mut lines)?;
    write_escaped(lines.out, &lines.pending)?;
    Ok(written)
}

/// A writer that waits for the end of each line, because a character can come in two writes.
struct EscapedLines<'a> {
    out: &'a mut dyn Write,
    pending: Vec<u8>,
}

impl Write for EscapedLines<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.pending.extend_from_slice(bytes);
        if bytes.ends_with(b"\n") {
            write_escaped(self.out, &std::mem::take(&mut self.pending))?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// ESC, BEL, a lone CR, DEL and the CSI of ECMA-48, also as a single byte.
    #[test]
    fn controls_are_escaped_and_text_is_not() {
        let mut shown = Vec::new();
        write_escaped(&mut shown, b"caf\xc3\xa9\t\x1b]0;t\x07\r\n\r\x7f\xc2\x9b\x9b").expect("written");
        assert_eq!(String::from_utf8_lossy(&shown), "café\t\\u001b]0;t\\u0007\r\n\\u000d\\u007f\\u009b\\x9b");
    }
}

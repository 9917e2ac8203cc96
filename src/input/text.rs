//! Turns the bytes of a file into UTF-8 text, in one pass and in constant memory.
//!
//! The file is in the encoding of its byte order mark, else in the one that the user names, and else in UTF-8.

use std::io::{self, BufRead, ErrorKind, Read, Seek};

use encoding_rs::{Decoder, DecoderResult};
use memchr::{memchr_iter, memmem};

use super::compression::{Bytes, Compression, binary_format, invalid, peek};
use super::encoding::Encoding;

const CHUNK_BYTES: usize = 64 << 10;
/// The longest run of padding characters inside a text. At its end any number is accepted.
const PADDING_BYTES_MAX: usize = 1 << 20;
/// NUL, and the Ctrl-Z with which DOS programs end a file.
pub const PADDING: [char; 2] = ['\0', '\x1a'];
/// The byte order mark.
pub const BOM: &str = "\u{feff}";

/// The text of a file, decompressed and converted to UTF-8.
///
/// It removes byte order marks at the start of a line, and NUL and Ctrl-Z at the end of the file. It leaves line ends
/// as they are. Content that cannot be read gives [`ErrorKind::InvalidData`], after the text before it.
pub struct TextReader<'a> {
    source: Bytes<'a>,
    compression: Option<Compression>,
    file_name: Option<String>,
    encoding: Encoding,
    decoder: Decoder,
    raw: Vec<u8>,
    /// The caller has consumed `text[..start]`. `text[end..]` is padding, unless more text follows.
    text: String,
    start: usize,
    end: usize,
    is_at_line_start: bool,
    is_finished: bool,
    failure: Option<String>,
    /// The numbers of LF and CR that have been decoded.
    line_ends: (usize, usize),
}

impl<'a> TextReader<'a> {
    /// Reads a stream, which may be compressed with gzip, zstd or xz.
    ///
    /// # Errors
    ///
    /// Fails if `source` cannot be read or is not text.
    pub fn new(source: impl Read + Send + 'a, encoding: Option<Encoding>) -> io::Result<Self> {
        let (head, source) = peek(source)?;
        match Compression::detect(&head) {
            Some(compression) => Self::decode(compression.decompress(source)?, Some(compression), encoding),
            None => Self::decode(source, None, encoding),
        }
    }

    /// Reads a file from its start. With the feature `cli`, it may also be a zip archive with one file.
    ///
    /// # Errors
    ///
    /// Fails if `source` cannot be read or is not text.
    pub fn open(mut source: impl Read + Seek + Send + 'a, encoding: Option<Encoding>) -> io::Result<Self> {
        source.rewind()?;
        #[cfg(feature = "cli")]
        {
            let compression = Compression::detect(&peek(&mut source)?.0);
            source.rewind()?;
            if compression == Some(Compression::Zip) {
                let (name, content) = super::compression::unzip(source)?;
                return Ok(Self { file_name: Some(name), ..Self::decode(content, compression, encoding)? });
            }
        }
        Self::new(source, encoding)
    }

    fn decode(source: Bytes<'a>, compression: Option<Compression>, given: Option<Encoding>) -> io::Result<Self> {
        let (head, source) = peek(source)?;
        let encoding = examine(&head, given).map_err(|problem| invalid(format!("it is {problem}")))?;
        let encoding = encoding.unwrap_or(Encoding::UTF_8);
        Ok(Self {
            source,
            compression,
            file_name: None,
            encoding,
            decoder: encoding.0.new_decoder_without_bom_handling(),
            raw: Vec::new(),
            text: String::new(),
            start: 0,
            end: 0,
            is_at_line_start: true,
            is_finished: false,
            failure: None,
            line_ends: (0, 0),
        })
    }

    /// Returns how the file is compressed.
    pub fn compression(&self) -> Option<Compression> {
        self.compression
    }

    /// Returns the name of the file inside a zip archive.
    pub fn file_name(&self) -> Option<&str> {
        self.file_name.as_deref()
    }

    /// Returns the encoding of the file.
    pub fn encoding(&self) -> Encoding {
        self.encoding
    }

    /// Decodes the next chunk. Requires that all text has been consumed.
    fn refill(&mut self) -> io::Result<()> {
        self.raw.resize(CHUNK_BYTES, 0);
        let count = self.source.read(&mut self.raw)?;
        self.raw.truncate(count);
        self.is_finished = count == 0;

        self.text.drain(..self.end);
        self.text.truncate(PADDING_BYTES_MAX);
        let held = self.text.len();
        self.text.reserve(self.decoder.max_utf8_buffer_length_without_replacement(count).unwrap_or(0));
        let (result, _) =
            self.decoder.decode_to_string_without_replacement(&self.raw, &mut self.text, self.is_finished);
        self.remove_byte_order_marks();
        let new = &self.text[held..];
        self.line_ends.0 += memchr_iter(b'\n', new.as_bytes()).count();
        self.line_ends.1 += memchr_iter(b'\r', new.as_bytes()).count();
        let length = new.trim_end_matches(PADDING).len();
        (self.start, self.end) = (0, if length == 0 { 0 } else { held + length });

        let line = 1 + if self.line_ends.0 > 0 { self.line_ends.0 } else { self.line_ends.1 };
        if held == PADDING_BYTES_MAX && length > 0 {
            self.end = 0;
            self.failure = Some(format!("more than {held} NUL bytes interrupt the text; the file is corrupt"));
        } else if result != DecoderResult::InputEmpty {
            self.failure = Some(format!(
                "line {line} is not valid {}; correct it, or name the file's encoding, as in `--encoding windows-1252`",
                self.encoding
            ));
        }
        Ok(())
    }

    /// Removes the marks at the start of a line, where joining files leaves them.
    fn remove_byte_order_marks(&mut self) {
        let is_line_start =
            |before: &str| before.ends_with(['\n', '\r']) || (before.is_empty() && self.is_at_line_start);
        if memmem::find(self.text.as_bytes(), BOM.as_bytes()).is_some() {
            let mut kept = String::with_capacity(self.text.len());
            for (index, part) in self.text.split(BOM).enumerate() {
                if index > 0 && !is_line_start(&kept) {
                    kept.push_str(BOM);
                }
                kept.push_str(part);
            }
            self.text = kept;
        }
        self.is_at_line_start = is_line_start(&self.text);
    }
}

/// Returns the encoding of the uncompressed file that starts with `head`: that of its byte order mark, or else `given`.
///
/// # Errors
///
/// If the file is not text that can be read, returns what it is and the remedy.
pub(crate) fn examine(head: &[u8], given: Option<Encoding>) -> Result<Option<Encoding>, &'static str> {
    if let Some(format) = binary_format(head) {
        return Err(format);
    }
    if matches!(head, [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..]) {
        return Err("in UTF-32; convert it to UTF-8, as with `iconv -f utf-32 -t utf-8`");
    }
    let encoding = Encoding::of_mark(head).or(given);
    // Text may use a few control characters as separators, but not many different ones.
    let controls = (0..=6).chain(0x0e..=0x19).filter(|control| head.contains(control)).count();
    match encoding {
        None if has_wide_characters(head) => Err(
            "not in UTF-8, because it has zero bytes from line 1 on; name its encoding, as in `--encoding utf-16le`",
        ),
        None if controls > 5 => Err("a binary file; choose a text file"),
        _ => Ok(encoding),
    }
}

/// Returns whether `head` has the zero bytes of UTF-16 or UTF-32. Such text can be valid UTF-8, so the decoder would accept it.
fn has_wide_characters(head: &[u8]) -> bool {
    // Longer runs of zeros are holes in the file, or padding.
    let runs = head.chunk_by(|one, next| (*one == 0) == (*next == 0));
    let short_runs = runs.filter(|run| run[0] == 0 && run.len() < 4).count();
    let line_ends = head.windows(3).filter(|three| three[1] == b'\n');
    let (wide, narrow): (Vec<_>, Vec<_>) = line_ends.partition(|three| three.contains(&0));
    short_runs > 1 && (wide.len() > narrow.len() || 4 * short_runs >= head.len())
}

impl BufRead for TextReader<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.start == self.end {
            if let Some(failure) = &self.failure {
                return Err(invalid(failure.clone()));
            }
            if self.is_finished {
                break;
            }
            match self.refill() {
                Err(error) if error.kind() != ErrorKind::Interrupted => {
                    // A decoder that has failed may report a normal end next time.
                    self.failure = Some(error.to_string());
                    return Err(error);
                }
                _ => {}
            }
        }
        Ok(&self.text.as_bytes()[self.start..self.end])
    }

    fn consume(&mut self, count: usize) {
        self.start = self.end.min(self.start + count);
    }
}

impl Read for TextReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Cursor, Write};

    use super::*;

    const TEXT: &str = "id,name\r\n1,Zoë 😀\r\n";

    fn read_as(bytes: &[u8], label: Option<&str>) -> Result<(String, String), String> {
        let encoding = label.map(str::parse).transpose()?;
        let mut reader = TextReader::open(Cursor::new(bytes), encoding).map_err(|error| error.to_string())?;
        let text = io::read_to_string(&mut reader).map_err(|error| error.to_string())?;
        Ok((text, reader.encoding().to_string()))
    }

    fn read(bytes: &[u8]) -> Result<String, String> {
        read_as(bytes, None).map(|(text, _)| text)
    }

    fn compressed(text: &str) -> io::Result<[Vec<u8>; 3]> {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(text.as_bytes())?;
        let mut xz = lzma_rust2::XzWriter::new(Vec::new(), lzma_rust2::XzOptions::with_preset(0))?;
        xz.write_all(text.as_bytes())?;
        let zstd = ruzstd::encoding::compress_to_vec(text.as_bytes(), ruzstd::encoding::CompressionLevel::Fastest);
        Ok([gzip.finish()?, xz.finish()?, zstd])
    }

    #[test]
    fn joined_archives_are_read_whole_and_damaged_ones_fail() {
        for bytes in compressed(TEXT).unwrap() {
            let twice = bytes.repeat(2);
            assert_eq!(read(&twice).unwrap(), TEXT.repeat(2));
            assert_eq!(read(&[&bytes[..], &[0; 8]].concat()).is_ok(), bytes[0] != 0x28);
            for length in (6..twice.len()).filter(|length| *length != bytes.len()) {
                let result = read(&twice[..length]);
                assert!(
                    result.as_ref().is_err_and(|error| error.contains("truncated")),
                    "{length} of {bytes:x?}: {result:?}"
                );
            }
            for index in 6..bytes.len() {
                let mut damaged = bytes.clone();
                damaged[index] ^= 4;
                assert!(read(&damaged).ok().is_none_or(|text| text == TEXT), "{index} of {bytes:x?}");
            }
        }
    }

    #[cfg(feature = "cli")]
    #[test]
    fn zip_must_have_one_file() {
        let zip = |names: &[&str]| {
            let mut zip = zip::ZipWriter::new(Cursor::new(Vec::new()));
            for name in names {
                zip.start_file(*name, zip::write::SimpleFileOptions::default()).unwrap();
                zip.write_all(TEXT.as_bytes()).unwrap();
            }
            zip.finish().unwrap().into_inner()
        };
        let one = zip(&["__MACOSX/._a.csv", "a.csv"]);
        assert_eq!(read(&one).unwrap(), TEXT);
        assert!(read(&one[..one.len() - 30]).unwrap_err().contains("truncated"));
        assert!(read(&zip(&["a.csv", "b.csv"])).unwrap_err().contains("2 files"));
    }

    #[test]
    fn utf16_needs_a_mark_or_its_name_and_utf32_is_refused() {
        for text in [TEXT, "id,name", "имя,город\nАнна,Москва\n", "名前\t都市\n山田\t東京\n"]
        {
            let marked = format!("{BOM}{text}");
            assert_eq!(read(marked.as_bytes()).as_deref(), Ok(text));
            for (label, unit) in [("utf-16le", u16::to_le_bytes as fn(u16) -> [u8; 2]), ("utf-16be", u16::to_be_bytes)]
            {
                let bytes = Vec::from_iter(marked.encode_utf16().flat_map(unit));
                assert_eq!(read_as(&bytes, Some("latin1")).unwrap().0, text);
                assert_eq!(read_as(&bytes[2..], Some(label)).unwrap().0, text);
                assert!(read(&bytes[2..]).unwrap_err().contains("--encoding"), "{label} {text}");
            }
            for unit in [u32::to_le_bytes, u32::to_be_bytes] {
                let bytes = Vec::from_iter(marked.chars().map(u32::from).flat_map(unit));
                assert!(read(&bytes).unwrap_err().contains("UTF-32"));
                assert!(read(&bytes[4..]).is_err(), "{text}");
            }
        }
    }

    #[test]
    fn legacy_encoding_is_refused_until_it_is_named() {
        for (label, text) in [
            ("windows-1252", "id,name\n1,Zoë"),
            ("macintosh", "name\rRenée Müller\r"),
            ("windows-1250", "miasto\nŁódź\nWrocław\n"),
            ("Shift_JIS", "name,city\nやまだ,東京\n"),
        ] {
            let bytes = encoding_rs::Encoding::for_label(label.as_bytes()).unwrap().encode(text).0;
            let error = read(&bytes).unwrap_err();
            assert!(
                error.starts_with("line 2 is not valid UTF-8") && error.contains("--encoding windows-1252"),
                "{error}"
            );
            assert_eq!(read_as(&bytes, Some(label)), Ok((text.into(), label.into())));
        }
    }

    #[test]
    fn encoding_is_checked_in_the_whole_file() {
        let filler = b"0123456789\n".repeat(40_000);
        assert!(read(&["Zoë\n".as_bytes(), &filler, b"Zo\xeb\n"].concat()).unwrap_err().starts_with("line 40002 is"));
    }

    #[test]
    fn labels_are_accepted_as_people_type_them() {
        for (labels, name) in [
            ("latin1 Latin-1 latin_1 cp1252 CP-1252 ISO-8859-1 iso8859_1 win1252 ANSI 1252", "windows-1252"),
            ("utf8 UTF-8 utf-8-sig utf_8 ascii", "UTF-8"),
            ("utf16 UTF-16 utf-16-le", "UTF-16LE"),
            ("macroman mac_roman", "macintosh"),
            ("sjis shift-jis cp932 windows-31j", "Shift_JIS"),
        ] {
            for label in labels.split(' ') {
                assert_eq!(label.parse::<Encoding>().unwrap().to_string(), name, "{label}");
            }
        }
        assert!("klingon".parse::<Encoding>().unwrap_err().contains("unknown encoding"));
    }

    #[test]
    fn binary_files_are_refused_by_name() {
        let tar = [&b"a.csv"[..], &[0; 252], b"ustar\x0000"].concat();
        let noise: Vec<u8> = (0..=255).collect();
        for (bytes, name) in [(&b"BZh91AY&SY"[..], "bzip2"), (b"%PDF-1.7\n", "PDF"), (&tar, "tar"), (&noise, "binary")]
        {
            assert!(read(bytes).unwrap_err().contains(name), "{name}");
        }
    }

    #[test]
    fn marks_and_padding_are_removed_only_where_they_are_not_text() {
        assert_eq!(read("\u{feff}a\n\u{feff}b\u{feff}\0c\n\x1a".as_bytes()).unwrap(), "a\nb\u{feff}\0c\n");
        let padded = [&b"a,b\n"[..], &vec![0; 2 * PADDING_BYTES_MAX]].concat();
        assert_eq!(read(&padded).unwrap(), "a,b\n");
        assert!(read(&[&padded[..], b"c"].concat()).unwrap_err().contains("NUL"));
    }
}

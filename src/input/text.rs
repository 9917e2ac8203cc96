//! Turns the bytes of a file into UTF-8 text, in one pass and in constant memory.
//!
//! Unless the start of the file settles the encoding, the first byte that is not ASCII does. All text before it is the
//! same in every candidate, so it can come at any distance. The rest of the file must then agree with that decision.

use std::io::{self, BufRead, ErrorKind, Read, Seek};

use memchr::{memchr_iter, memchr2, memmem};

use super::compression::{Bytes, Compression, binary_format, invalid, peek};
use super::encoding::{Decoder, Encoding};

const CHUNK_BYTES: usize = 64 << 10;
/// How much text a guess of the encoding is based on.
const SAMPLE_BYTES: u64 = 256 << 10;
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
    /// `None` while all bytes have been ASCII.
    decoder: Option<(Encoding, Decoder)>,
    is_detected_late: bool,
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
    lines_returned: u64,
    /// Whether the last line has ended with CR, which can be the start of a longer line end.
    is_after_cr: bool,
    has_empty_line: bool,
}

impl<'a> TextReader<'a> {
    /// Reads a stream, which may be compressed with gzip, zstd or xz. Detects the encoding if none is given.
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
        Ok(Self {
            source,
            compression,
            file_name: None,
            decoder: encoding.map(|encoding| (encoding, encoding.decoder())),
            is_detected_late: encoding.is_none(),
            raw: Vec::new(),
            text: String::new(),
            start: 0,
            end: 0,
            is_at_line_start: true,
            is_finished: false,
            failure: None,
            line_ends: (0, 0),
            lines_returned: 0,
            is_after_cr: false,
            has_empty_line: false,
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

    /// Returns the encoding of the text that has been read. ASCII counts as UTF-8.
    pub fn encoding(&self) -> Encoding {
        self.decoder.as_ref().map_or(Encoding::UTF_8, |(encoding, _)| *encoding)
    }

    /// Returns whether the encoding is a statistical guess, which the user should be told.
    pub fn is_guessed(&self) -> bool {
        self.is_detected_late && self.encoding() != Encoding::UTF_8
    }

    /// Returns the number of the line that [`next_line`](Self::next_line) has returned last, from 1.
    pub fn line_number(&self) -> u64 {
        self.lines_returned
    }

    /// Replaces `line` with the next line, without its LF, CRLF, CR or CR CR LF. Returns `false` at the end.
    ///
    /// # Errors
    ///
    /// Fails if the text cannot be read, or the line is longer than `max_bytes`.
    pub fn next_line(&mut self, line: &mut Vec<u8>, max_bytes: usize) -> io::Result<bool> {
        line.clear();
        // The rest of a line end is skipped only now, so that a line from a pipe does not wait for the next one.
        if std::mem::take(&mut self.is_after_cr) && !self.skip(b'\n')? && self.skip(b'\r')? {
            self.has_empty_line = !self.skip(b'\n')?;
        }
        if std::mem::take(&mut self.has_empty_line) {
            (self.is_after_cr, self.lines_returned) = (true, self.lines_returned + 1);
            return Ok(true);
        }
        loop {
            let number = self.lines_returned + 1;
            let text = self.fill_buf()?;
            let length = memchr2(b'\n', b'\r', text).unwrap_or(text.len());
            if line.len() + length > max_bytes {
                return Err(invalid(format!("line {number} is longer than the limit of {max_bytes} bytes")));
            }
            line.extend_from_slice(&text[..length]);
            let (line_end, is_file_end) = (text.get(length).copied(), text.is_empty());
            self.consume(length + usize::from(line_end.is_some()));
            if is_file_end && line.is_empty() {
                return Ok(false);
            }
            if is_file_end || line_end.is_some() {
                (self.is_after_cr, self.lines_returned) = (line_end == Some(b'\r'), number);
                return Ok(true);
            }
        }
    }

    fn skip(&mut self, byte: u8) -> io::Result<bool> {
        let is_next = self.fill_buf()?.first() == Some(&byte);
        self.consume(is_next.into());
        Ok(is_next)
    }

    /// Decodes the next chunk. Requires that all text has been consumed.
    fn refill(&mut self) -> io::Result<()> {
        self.raw.resize(CHUNK_BYTES, 0);
        let count = self.source.read(&mut self.raw)?;
        self.raw.truncate(count);
        self.is_finished = count == 0;
        if self.decoder.is_none() && !self.raw.is_ascii() {
            let encoding = self.choose_encoding()?;
            self.decoder = Some((encoding, encoding.decoder()));
        }

        self.text.drain(..self.end);
        self.text.truncate(PADDING_BYTES_MAX);
        let (held, encoding) = (self.text.len(), self.encoding());
        let utf8_start = if self.is_guessed() { encoding.find_utf8(&self.raw) } else { None };
        let raw = &self.raw[..utf8_start.unwrap_or(self.raw.len())];
        let is_valid = match &mut self.decoder {
            Some((_, decoder)) => decoder.decode(raw, self.is_finished, &mut self.text),
            None => str::from_utf8(raw).map(|ascii| self.text.push_str(ascii)).is_ok(),
        };
        self.remove_byte_order_marks();
        let new = &self.text[held..];
        self.line_ends.0 += memchr_iter(b'\n', new.as_bytes()).count();
        self.line_ends.1 += memchr_iter(b'\r', new.as_bytes()).count();
        let length = new.trim_end_matches(PADDING).len();
        (self.start, self.end) = (0, if length == 0 { 0 } else { held + length });

        let line = 1 + if self.line_ends.0 > 0 { self.line_ends.0 } else { self.line_ends.1 };
        let mixed = "correct that line, or pass --encoding to read the whole file in one encoding";
        if held == PADDING_BYTES_MAX && length > 0 {
            self.end = 0;
            self.failure = Some(format!("more than {held} NUL bytes interrupt the text; the file is corrupt"));
        } else if utf8_start.is_some() {
            self.failure = Some(format!("line {line} is in UTF-8, but earlier text is in {encoding}; {mixed}"));
        } else if !is_valid && self.is_detected_late && !self.is_guessed() {
            self.failure = Some(format!("line {line} is not valid UTF-8, but other text in the file is; {mixed}"));
        } else if !is_valid {
            self.failure =
                Some(format!("line {line} is not valid {encoding}; correct it, or pass the right --encoding"));
        }
        Ok(())
    }

    /// Decides on the encoding at the first chunk that is not ASCII, and reads ahead if that is necessary.
    fn choose_encoding(&mut self) -> io::Result<Encoding> {
        // A few bytes of another encoding can be valid UTF-8 by chance, but whole lines from a pipe must not wait.
        if self.raw.ends_with(b"\n") && str::from_utf8(&self.raw).is_ok() {
            return Ok(Encoding::UTF_8);
        }
        let is_utf8 = |bytes: &[u8]| str::from_utf8(bytes).err().is_none_or(|error| error.error_len().is_none());
        let is_whole = self.source.by_ref().take(SAMPLE_BYTES).read_to_end(&mut self.raw)? < SAMPLE_BYTES as usize;
        let is_valid = if is_whole { str::from_utf8(&self.raw).is_ok() } else { is_utf8(&self.raw) };
        Ok(if is_valid { Encoding::UTF_8 } else { Encoding::guess(&self.raw) })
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

/// Returns the encoding of the uncompressed file that starts with `head`, if that or `given` settles it.
///
/// # Errors
///
/// If the file is not text, returns what it is and the remedy.
pub fn examine(head: &[u8], given: Option<Encoding>) -> Result<Option<Encoding>, &'static str> {
    if let Some(format) = binary_format(head) {
        return Err(format);
    }
    let encoding = Encoding::detect(head, given);
    // Text may use a few control characters as separators, but not many different ones.
    let controls = (0..=6).chain(0x0e..=0x19).filter(|control| head.contains(control)).count();
    if encoding.is_none() && controls > 5 { Err("a binary file; choose a text file") } else { Ok(encoding) }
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
    fn unicode_is_recognised_with_and_without_a_mark() {
        for text in [TEXT, "имя,город\nАнна,Москва\n", "名前\t都市\n山田\t東京\n"] {
            for marked in [text.into(), format!("{BOM}{text}")] {
                let files: [Vec<u8>; 5] = [
                    marked.bytes().collect(),
                    marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                    marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
                    marked.chars().flat_map(|character| u32::from(character).to_le_bytes()).collect(),
                    marked.chars().flat_map(|character| u32::from(character).to_be_bytes()).collect(),
                ];
                for bytes in files {
                    assert_eq!(read(&bytes).as_deref(), Ok(text), "{bytes:x?}");
                }
            }
        }
    }

    #[test]
    fn legacy_encodings_are_guessed() {
        for (label, text) in [
            ("windows-1252", "id,name\n1,Zoë"),
            ("windows-1252", "a\n£5\n20 €\n"),
            ("windows-1252", "a\n„Gruß“\n"),
            ("windows-1252", "São Paulo;Århus;Muñoz;Crème brûlée;Müller;Øre;Straße;garçon\n"),
            ("macintosh", "name\rRenée Müller\r"),
            ("windows-1250", "miasto\nŁódź\nWrocław\nBiałystok\nCzęstochowa\n"),
            ("windows-1251", "имя,город\nАнна,Москва\nИван,Новосибирск\n"),
            ("Shift_JIS", "名前,都市\nやまだ,東京\nスズキ,大阪\n"),
            ("GBK", "姓名,城市\n张三,北京\n李四,上海\n"),
        ] {
            let bytes = encoding_rs::Encoding::for_label(label.as_bytes()).unwrap().encode(text).0;
            assert_eq!(read_as(&bytes, None), Ok((text.into(), label.into())));
        }
    }

    #[test]
    fn encoding_is_checked_in_the_whole_file() {
        let filler = b"0123456789\n".repeat(40_000);
        assert!(read(&[&filler[..], b"Zo\xeb\n"].concat()).unwrap().ends_with("9\nZoë\n"));
        for (first, last) in [(&b"Zo\xeb\n"[..], "Zoë\n".as_bytes()), ("Zoë\n".as_bytes(), b"Zo\xeb\n")] {
            assert!(read(&[first, &filler, last].concat()).unwrap_err().starts_with("line 40002 is"));
            assert!(read(&[first, last].concat()).unwrap_err().contains("is not valid UTF-8"));
        }
        assert!(read_as(b"a\nZo\xeb", Some("utf8")).unwrap_err().starts_with("line 2 is not valid UTF-8"));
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

    #[test]
    fn lines_end_in_every_way() {
        let mut reader = TextReader::new(&b"a\nb\r\nc\rd\r\r\ne\r\rf\n\ntoo long"[..], None).unwrap();
        let mut line = Vec::new();
        for expected in ["a", "b", "c", "d", "e", "", "f", ""] {
            assert!(reader.next_line(&mut line, 4).unwrap());
            assert_eq!(line, expected.as_bytes());
        }
        assert!(reader.next_line(&mut line, 4).unwrap_err().to_string().starts_with("line 9 is longer"));
    }
}

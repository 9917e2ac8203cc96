//! Character encodings: their names, how they are recognised, and their conversion to UTF-8.

use std::fmt;
use std::str::FromStr;

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{DecoderResult, MACINTOSH, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_874, WINDOWS_1252};

/// A character encoding. It is parsed from names such as `utf-8`, `utf16`, `latin1`, `cp1252` and `shift_jis`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Encoding(Kind);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    /// One of the WHATWG Encoding Standard, which leaves out UTF-32.
    Standard(&'static encoding_rs::Encoding),
    Utf32Le,
    Utf32Be,
}

impl Encoding {
    /// UTF-8, which includes ASCII.
    pub const UTF_8: Self = Self(Kind::Standard(UTF_8));
    const UTF_16LE: Self = Self(Kind::Standard(UTF_16LE));
    const UTF_16BE: Self = Self(Kind::Standard(UTF_16BE));

    /// Returns the encoding of the file that starts with `head`, if that or `given` settles it.
    ///
    /// A byte order mark overrides `given`. So does the evident byte order of UTF-16 or UTF-32.
    pub fn detect(head: &[u8], given: Option<Self>) -> Option<Self> {
        match head {
            [0xef, 0xbb, 0xbf, ..] => Some(Self::UTF_8),
            [0xff, 0xfe, 0, 0, ..] => Some(Self(Kind::Utf32Le)),
            [0, 0, 0xfe, 0xff, ..] => Some(Self(Kind::Utf32Be)),
            [0xff, 0xfe, ..] => Some(Self::UTF_16LE),
            [0xfe, 0xff, ..] => Some(Self::UTF_16BE),
            _ => Self::from_zeros(head)
                .filter(|found| given.is_none_or(|given| given.unit_bytes() == found.unit_bytes()))
                .or(given),
        }
    }

    /// Recognises UTF-16 and UTF-32 by the zero bytes of their ASCII characters.
    fn from_zeros(head: &[u8]) -> Option<Self> {
        let head = &head[..head.iter().rposition(|byte| *byte != 0)? + 1];
        let (quads, pairs) = (head.as_chunks::<4>().0, head.as_chunks::<2>().0);
        let is_utf32 = |read: fn([u8; 4]) -> u32| {
            let is_text = |quad: &[u8; 4]| char::from_u32(read(*quad)).is_some_and(|character| character >= '\t');
            !quads.is_empty() && quads.iter().all(is_text)
        };
        let is_utf16 = |read: fn([u8; 2]) -> u16| {
            let units = || pairs.iter().map(|pair| read(*pair));
            let latin = units().filter(|unit| (1..0x100).contains(unit)).count();
            let swapped = units().filter(|unit| unit & 0xff == 0).count();
            let has_line_end = latin > 1 && units().any(|unit| unit == 0x0a || unit == 0x0d);
            // In other scripts only the separators have a zero byte. Single-byte text with stray zeros differs from
            // that in its line feeds, which are next to other characters.
            let has_narrow_line_end = units().any(|unit| unit >> 8 == 0x0a || unit == 0x0d0a);
            latin > 4 * swapped && (2 * latin > pairs.len() || (has_line_end && !has_narrow_line_end))
        };
        if is_utf32(u32::from_le_bytes) {
            Some(Self(Kind::Utf32Le))
        } else if is_utf32(u32::from_be_bytes) {
            Some(Self(Kind::Utf32Be))
        } else if is_utf16(u16::from_le_bytes) {
            Some(Self::UTF_16LE)
        } else {
            is_utf16(u16::from_be_bytes).then_some(Self::UTF_16BE)
        }
    }

    /// Guesses the encoding of a sample that is not valid UTF-8. Returns UTF-8 if part of it evidently is.
    pub(super) fn guess(sample: &[u8]) -> Self {
        let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
        let mut foreign = Vec::new();
        for line in lines(sample).filter(|line| str::from_utf8(line).is_err()) {
            foreign.extend_from_slice(line);
        }
        detector.feed(&foreign, false);
        let guess =
            Self(Kind::Standard(western(&foreign).unwrap_or_else(|| detector.guess(None, Utf8Detection::Deny))));
        let valid: usize = sample.utf8_chunks().map(|chunk| count_non_ascii(chunk.valid())).sum();
        if valid > sample.utf8_chunks().count() || guess.find_utf8(sample).is_some() { Self::UTF_8 } else { guess }
    }

    /// Returns where the first line starts that has UTF-8 which text in this encoding would not contain by chance.
    pub(super) fn find_utf8(self, bytes: &[u8]) -> Option<usize> {
        let Kind::Standard(encoding) = self.0 else { return None };
        let is_utf8 = |line: &[u8]| {
            if encoding == WINDOWS_1252 || encoding == MACINTOSH {
                // `ß“` and `é »` are valid UTF-8 too, but not for characters that are in common use.
                let is_common =
                    |character| matches!(character, '\u{a0}'..='\u{17f}' | '\u{2010}'..='\u{2122}' | '\u{feff}'..);
                line.utf8_chunks().any(|chunk| chunk.valid().contains(is_common) || count_non_ascii(chunk.valid()) > 1)
            } else {
                let by_chance = if encoding.is_single_byte() && encoding != WINDOWS_874 { 2 } else { 11 };
                str::from_utf8(line).is_ok_and(|line| count_non_ascii(line) > by_chance)
            }
        };
        let found = lines(bytes).position(|line| !line.is_ascii() && is_utf8(line))?;
        Some(lines(bytes).take(found).map(<[u8]>::len).sum())
    }

    /// Returns the size of a code unit: 2 in UTF-16, 4 in UTF-32, and otherwise 1.
    pub fn unit_bytes(self) -> usize {
        self.ascii(0).len()
    }

    /// Returns the bytes of an ASCII character.
    pub fn ascii(self, character: u8) -> Vec<u8> {
        match self.0 {
            Kind::Utf32Le => vec![character, 0, 0, 0],
            Kind::Utf32Be => vec![0, 0, 0, character],
            _ if self == Self::UTF_16LE => vec![character, 0],
            _ if self == Self::UTF_16BE => vec![0, character],
            Kind::Standard(_) => vec![character],
        }
    }

    /// Converts a whole text. Returns `None` if it is not valid in this encoding.
    pub fn decode(self, bytes: &[u8]) -> Option<String> {
        let mut text = String::new();
        self.decoder().decode(bytes, true, &mut text).then_some(text)
    }

    pub(super) fn decoder(self) -> Decoder {
        match self.0 {
            Kind::Standard(encoding) => Decoder::Standard(encoding.new_decoder_without_bom_handling()),
            Kind::Utf32Le => Decoder::Utf32 { read: u32::from_le_bytes, pending: Vec::new() },
            Kind::Utf32Be => Decoder::Utf32 { read: u32::from_be_bytes, pending: Vec::new() },
        }
    }
}

fn lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    bytes.split_inclusive(|byte| matches!(byte, b'\n' | b'\r'))
}

fn count_non_ascii(text: &str) -> usize {
    text.bytes().filter(|byte| *byte >= 0xc0).count()
}

/// Returns the encoding of a sample that reads as Western text and has too few different letters for statistics.
fn western(sample: &[u8]) -> Option<&'static encoding_rs::Encoding> {
    let is_letter = |byte: u8| byte.is_ascii_alphabetic() || byte >= 0xc0;
    let has = |test: &dyn Fn(u8, u8, u8) -> bool| sample.windows(3).any(|three| test(three[0], three[1], three[2]));
    let mut seen = [false; 256];
    sample.iter().for_each(|byte| seen[usize::from(*byte)] = true);
    let letters = seen[0xc0..].iter().filter(|seen| **seen).count();
    // Western words rarely have three accented letters in a row. Kana in Shift JIS start with 0x82 or 0x83.
    let is_other_script = has(&|a, b, c| [a, b, c].iter().all(|byte| *byte >= 0x80 && *byte != 0xa0))
        || has(&|a, b, c| matches!((a, b, c), (0x81..=0x83, 0x40.., 0x81..=0x83)));
    if is_other_script {
        return None;
    }
    // These are ä, é, è and ü on a Macintosh. In windows-1252 they would be capitals inside a word.
    if !seen[0xe0..].contains(&true) && has(&|a, b, _| a.is_ascii_lowercase() && matches!(b, 0x8a | 0x8e | 0x8f | 0x9f))
    {
        return Some(MACINTOSH);
    }
    let is_unassigned = [0x81, 0x8d, 0x8f, 0x90, 0x9d].iter().any(|byte| seen[*byte]);
    let has_symbol_in_word = has(&|a, b, c| {
        is_letter(a) && is_letter(c) && matches!(b, 0xa1..=0xac | 0xaf | 0xb1 | 0xb3 | 0xb6 | 0xb9 | 0xbc..=0xbf)
    });
    (letters < 6 && !is_unassigned && !has_symbol_in_word).then_some(WINDOWS_1252)
}

impl FromStr for Encoding {
    type Err = String;

    fn from_str(label: &str) -> Result<Self, String> {
        let lower = label.trim().to_ascii_lowercase();
        let plain = lower.replace(['-', '_', ' '], "");
        let page = ["windows", "win", "cp", "ms"].iter().find_map(|prefix| plain.strip_prefix(prefix));
        let standard = match page.unwrap_or(&plain) {
            "utf32" | "utf32le" | "ucs4" => return Ok(Self(Kind::Utf32Le)),
            "utf32be" => return Ok(Self(Kind::Utf32Be)),
            "utf8sig" | "utf8bom" | "utf8mb4" | "ascii" | "usascii" | "65001" => "utf-8".into(),
            "utf16" | "utf16le" | "ucs2" | "ucs2le" | "unicode" | "1200" => "utf-16le".into(),
            "utf16be" | "ucs2be" | "1201" => "utf-16be".into(),
            "ansi" => "windows-1252".into(),
            "macroman" | "macosroman" => "macintosh".into(),
            "maccyrillic" => "x-mac-cyrillic".into(),
            "latin9" => "iso-8859-15".into(),
            "932" | "shiftjis" => "shift_jis".into(),
            "936" => "gbk".into(),
            "949" | "euckr" => "euc-kr".into(),
            "950" => "big5".into(),
            "eucjp" => "euc-jp".into(),
            "koi8r" => "koi8-r".into(),
            "koi8u" => "koi8-u".into(),
            page if page == "874" || page.starts_with("125") => format!("windows-{page}"),
            _ => plain.clone(),
        };
        let find = |label: &String| encoding_rs::Encoding::for_label_no_replacement(label.as_bytes());
        [standard, lower].iter().find_map(find).map(|encoding| Self(Kind::Standard(encoding))).ok_or_else(|| {
            format!(
                "unknown encoding {label:?}; use a name such as utf-8, utf-16, windows-1252, latin1, macroman or \
                 shift_jis, or convert the file with `iconv`"
            )
        })
    }
}

impl fmt::Display for Encoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            Kind::Standard(encoding) => encoding.name(),
            Kind::Utf32Le => "UTF-32LE",
            Kind::Utf32Be => "UTF-32BE",
        })
    }
}

/// A converter to UTF-8 whose input may be split anywhere.
pub(super) enum Decoder {
    Standard(encoding_rs::Decoder),
    Utf32 { read: fn([u8; 4]) -> u32, pending: Vec<u8> },
}

impl Decoder {
    /// Appends the text in `bytes`. Returns `false` if it has stopped at an invalid sequence.
    pub(super) fn decode(&mut self, bytes: &[u8], is_last: bool, text: &mut String) -> bool {
        match self {
            Self::Standard(decoder) => {
                text.reserve(decoder.max_utf8_buffer_length_without_replacement(bytes.len()).unwrap_or(0));
                decoder.decode_to_string_without_replacement(bytes, text, is_last).0 == DecoderResult::InputEmpty
            }
            Self::Utf32 { read, pending } => {
                pending.extend_from_slice(bytes);
                for quad in pending.as_chunks().0 {
                    let Some(character) = char::from_u32(read(*quad)) else { return false };
                    text.push(character);
                }
                pending.drain(..pending.len() / 4 * 4);
                !is_last || pending.is_empty()
            }
        }
    }
}

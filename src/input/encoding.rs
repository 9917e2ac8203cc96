//! Character encodings and their names. `encoding_rs` does the decoding, and nothing is guessed.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use encoding_rs::{UTF_8, UTF_16BE, UTF_16LE};

/// A character encoding. It is parsed from names such as `utf-8`, `utf16`, `latin1`, `cp1252` and `shift_jis`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Encoding(pub(super) &'static encoding_rs::Encoding);

impl Encoding {
    /// UTF-8, which includes ASCII.
    pub const UTF_8: Self = Self(UTF_8);

    /// Returns the encoding that the byte order mark at the start of `head` names.
    pub(super) fn of_mark(head: &[u8]) -> Option<Self> {
        encoding_rs::Encoding::for_bom(head).map(|(encoding, _)| Self(encoding))
    }

    /// Returns the bytes of an ASCII character.
    pub fn ascii(self, character: u8) -> Vec<u8> {
        if self.0 == UTF_16LE {
            vec![character, 0]
        } else if self.0 == UTF_16BE {
            vec![0, character]
        } else {
            vec![character]
        }
    }

    /// Converts a whole text. Returns `None` if it is not valid in this encoding.
    pub fn decode(self, bytes: &[u8]) -> Option<Cow<'_, str>> {
        self.0.decode_without_bom_handling_and_without_replacement(bytes)
    }
}

impl FromStr for Encoding {
    type Err = String;

    fn from_str(label: &str) -> Result<Self, String> {
        let lower = label.trim().to_ascii_lowercase();
        let plain = lower.replace(['-', '_', ' '], "");
        let page = ["windows", "win", "cp", "ms"].iter().find_map(|prefix| plain.strip_prefix(prefix));
        let standard = match page.unwrap_or(&plain) {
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
        [standard, lower].iter().find_map(find).map(Self).ok_or_else(|| {
            format!(
                "unknown encoding {label:?}; use a name such as utf-8, utf-16, windows-1252, latin1, macroman or \
                 shift_jis, or convert the file with `iconv`"
            )
        })
    }
}

impl fmt::Display for Encoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.name())
    }
}

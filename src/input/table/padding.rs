//! The leading zeros with which a workbook shows a whole number, such as the postcode 02134.

/// The leading zeros with which a number format shows a whole number.
#[derive(Clone, Copy, Default)]
pub(super) struct Padding {
    /// The zeros that the format has as text, as in `"0"0000`.
    literal: usize,
    /// The number of digits to which it pads: 5 for `00000`, and 9 for `000\-00\-0000`.
    width: usize,
}

impl Padding {
    /// Returns no padding for the format of a quantity, which has decimals, thousands, an exponent, a fraction or a percent sign.
    pub(super) fn of(format: &str) -> Self {
        let (mut characters, mut padding, mut has_digit) = (format.chars(), Self::default(), false);
        while let Some(character) = characters.next() {
            let mut text = String::new();
            match character {
                '0' => padding.width += 1,
                '#' if padding.width > 0 => padding.width += 1,
                '"' => text.extend(characters.by_ref().take_while(|it| *it != '"')),
                '\\' => text.extend(characters.next()),
                '[' => _ = characters.find(|it| *it == ']'),
                '_' | '*' => _ = characters.next(),
                '.' | ',' | 'E' | 'e' | '/' | '%' => return Self::default(),
                // The other sections are for negative numbers, zero and text.
                ';' => break,
                _ => {}
            }
            if !has_digit && text.bytes().all(|byte| byte == b'0') {
                padding.literal += text.len();
            }
            has_digit |= matches!(character, '0' | '#');
        }
        if has_digit { padding } else { Self::default() }
    }

    /// Returns the padding of a number that is shown as `text`.
    pub(super) fn of_shown(text: &[u8]) -> Self {
        let digits = || text.iter().filter(|byte| byte.is_ascii_digit());
        let is_padded = digits().next() == Some(&b'0') && !text.iter().any(|byte| b".,Ee/%".contains(byte));
        Self { literal: 0, width: if is_padded { digits().count() } else { 0 } }
    }

    /// Returns whether it can put a zero before a number.
    pub(super) fn has_zeros(self) -> bool {
        self.zeros(1) > 0
    }

    /// Returns the number of zeros before a number of `digits` digits.
    pub(super) fn zeros(self, digits: usize) -> usize {
        self.literal + self.width.saturating_sub(digits)
    }
}

/// Returns a number format with leading zeros from `bytes`, which are an xls file or the styles of an xlsb file.
///
/// `calamine` does not tell the formats of these files. Their records are found by their headers, whose lengths must agree.
pub(super) fn find_padded_format(bytes: &[u8]) -> Option<String> {
    let wide = |text: &[u8]| Some(encoding_rs::UTF_16LE.decode_without_bom_handling(text).0.into_owned());
    let format_at = |at: usize| match bytes[at..] {
        // [MS-XLS] 2.4.126, Format.
        [0x1e, 0x04, size, 0, _, _, length, 0, is_wide @ (0 | 1), ref rest @ ..] => {
            let text = rest.get(..usize::from(length) << is_wide).filter(|text| text.len() + 5 == usize::from(size))?;
            if is_wide == 1 { wide(text) } else { Some(encoding_rs::mem::decode_latin1(text).into_owned()) }
        }
        // [MS-XLSB], BrtFmt.
        [0x2c, size, _, _, length, 0, 0, 0, ref rest @ ..] => {
            wide(rest.get(..2 * usize::from(length)).filter(|text| text.len() + 6 == usize::from(size))?)
        }
        _ => None,
    };
    memchr::memchr2_iter(0x1e, 0x2c, bytes).filter_map(format_at).find(|format| Padding::of(format).has_zeros())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn padded_formats_are_found_in_binary_workbooks() {
        let xls = |format: &str| {
            [&[0x1e, 4, format.len() as u8 + 5, 0, 164, 0, format.len() as u8, 0, 0], format.as_bytes()].concat()
        };
        let xlsb = |format: &str| {
            let text = Vec::from_iter(format.encode_utf16().flat_map(u16::to_le_bytes));
            [&[0x2c, text.len() as u8 + 6, 164, 0, format.len() as u8, 0, 0, 0], &text[..]].concat()
        };
        for record in [&xls as &dyn Fn(&str) -> Vec<u8>, &xlsb] {
            let ordinary = ["General", "0", "#,##0.00", "yyyy\\-mm\\-dd", "0%"].map(record).concat();
            assert_eq!(find_padded_format(&ordinary), None);
            assert_eq!(find_padded_format(&[ordinary, record("00000")].concat()).as_deref(), Some("00000"));
        }
    }
}

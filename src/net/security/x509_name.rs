//! The subject of a certificate in the words of RFC 2253, as Kafka names whoever shows one: `CN=billing,O=Example,C=CH`.

use std::fmt::Write;

use tokio_rustls::rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

const OBJECT_ID: u8 = 0x06;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// UTF8String, PrintableString and IA5String: all are UTF-8.
const TEXTS: [u8; 3] = [0x0c, 0x13, 0x16];

/// The attributes that have a name there, by their object ids. All others are numbers.
const NAMES: [(&[u8], &str); 9] = [
    (&[0x55, 4, 3], "CN"),
    (&[0x55, 4, 6], "C"),
    (&[0x55, 4, 7], "L"),
    (&[0x55, 4, 8], "ST"),
    (&[0x55, 4, 9], "STREET"),
    (&[0x55, 4, 10], "O"),
    (&[0x55, 4, 11], "OU"),
    (&[0x09, 0x92, 0x26, 0x89, 0x93, 0xf2, 0x2c, 0x64, 1, 1], "UID"),
    (&[0x09, 0x92, 0x26, 0x89, 0x93, 0xf2, 0x2c, 0x64, 1, 25], "DC"),
];

/// The subject of a certificate; `None` if it cannot be read.
pub(crate) fn subject(certificate: &CertificateDer<'_>) -> Option<String> {
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let mut parts = Vec::new();
    let mut rest = certificate.subject();
    while !rest.is_empty() {
        let attributes = Value::take(&mut rest)?.of(SET)?;
        parts.push(attributes_in_words(attributes)?);
    }
    // What is widest stands first in the certificate, and last in words.
    parts.reverse();
    Some(parts.join(","))
}

/// One part of the name, which mostly is one attribute.
fn attributes_in_words(mut rest: &[u8]) -> Option<String> {
    let mut words = String::new();
    while !rest.is_empty() {
        let mut attribute = Value::take(&mut rest)?.of(SEQUENCE)?;
        let id = Value::take(&mut attribute)?.of(OBJECT_ID)?;
        let value = Value::take(&mut attribute)?;
        if !words.is_empty() {
            words.push('+');
        }
        let name = NAMES.iter().find(|(known, _)| *known == id).map(|(_, name)| *name);
        match (name, str::from_utf8(value.content)) {
            (Some(name), Ok(text)) if TEXTS.contains(&value.tag) => {
                words.push_str(name);
                words.push('=');
                push_escaped(&mut words, text);
            }
            (name, _) => {
                words.push_str(&name.map_or_else(|| dotted(id), str::to_owned));
                words.push_str("=#");
                value.whole.iter().for_each(|byte| write!(words, "{byte:02x}").expect("a string takes everything"));
            }
        }
    }
    Some(words)
}

/// Escapes what Java escapes, so that a name is the same in an ACL that was made for Kafka.
fn push_escaped(words: &mut String, text: &str) {
    let (begin, end) = (text.len() - text.trim_start_matches(' ').len(), text.trim_end_matches(' ').len());
    for (at, letter) in text.char_indices() {
        match letter {
            '\0' => words.push_str("\\00"),
            ',' | '=' | '+' | '<' | '>' | '#' | ';' | '"' | '\\' => words.extend(['\\', letter]),
            ' ' if at < begin || at >= end => words.push_str("\\ "),
            _ => words.push(letter),
        }
    }
}

/// An object id in numbers.
fn dotted(id: &[u8]) -> String {
    let (mut words, mut number) = (String::new(), 0_u128);
    for byte in id {
        // What has more than 128 bits is nobody's; it stays unlike all others in its last ones.
        number = number << 7 | u128::from(byte & 0x7f);
        if byte & 0x80 == 0 {
            if words.is_empty() {
                let first = (number / 40).min(2);
                words = first.to_string();
                number -= first * 40;
            }
            write!(words, ".{number}").expect("a string takes everything");
            number = 0;
        }
    }
    words
}

/// A value in DER.
struct Value<'a> {
    tag: u8,
    content: &'a [u8],
    whole: &'a [u8],
}

impl<'a> Value<'a> {
    /// The next one of `bytes`, which is what follows it then.
    fn take(bytes: &mut &'a [u8]) -> Option<Self> {
        let whole = *bytes;
        let (&[tag, length], mut rest) = whole.split_first_chunk()?;
        let mut len = usize::from(length);
        if length >= 0x80 {
            let (long, behind) = rest.split_at_checked(usize::from(length & 0x7f))?;
            let add = |len: usize, byte: &u8| len.checked_mul(256)?.checked_add(usize::from(*byte));
            (len, rest) = (long.iter().try_fold(0, add)?, behind);
        }
        let (content, rest) = rest.split_at_checked(len)?;
        *bytes = rest;
        Some(Self { tag, content, whole: &whole[..whole.len() - rest.len()] })
    }

    fn of(self, tag: u8) -> Option<&'a [u8]> {
        (self.tag == tag).then_some(self.content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DnType, DnValue, KeyPair};

    fn of(attributes: Vec<(DnType, DnValue)>) -> Option<String> {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        attributes.into_iter().for_each(|(kind, value)| params.distinguished_name.push(kind, value));
        subject(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der())
    }

    #[test]
    fn a_subject_reads_as_kafka_writes_it() {
        let attributes = vec![
            (DnType::CountryName, DnValue::PrintableString("CH".try_into().unwrap())),
            (DnType::OrganizationName, " Löwe & Söhne, Bern ".into()),
            (DnType::CustomDnType(vec![1, 2, 840, 113_549, 1, 9, 1]), DnValue::Ia5String("a@b".try_into().unwrap())),
            (DnType::CommonName, "billing".into()),
        ];
        let words = r"CN=billing,1.2.840.113549.1.9.1=#1603614062,O=\ Löwe & Söhne\, Bern\ ,C=CH";
        assert_eq!(of(attributes).as_deref(), Some(words));
        assert_eq!(of(Vec::new()).as_deref(), Some(""));
    }

    #[test]
    fn a_name_cannot_pretend_to_be_more_than_one() {
        let forged = of(vec![(DnType::CommonName, "billing,O=Example".into())]);
        assert_eq!(forged.as_deref(), Some(r"CN=billing\,O\=Example"));
    }

    #[test]
    fn lengths_that_lie_are_no_values() {
        for bytes in
            [&[0x30][..], &[0x30, 5, 1], &[0x30, 0x82, 1], &[0x30, 0x89, 255, 255, 255, 255, 255, 255, 255, 255, 255]]
        {
            assert!(Value::take(&mut &*bytes).is_none(), "{bytes:?}");
        }
    }
}

//! Formats a certificate's subject as an RFC 2253 name, which Kafka uses as the principal: `CN=billing,O=Example,C=CH`.

use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::asn1_rs::{Class, Tag, ToDer};
use x509_parser::nom::Parser;
use x509_parser::prelude::{AttributeTypeAndValue, X509CertificateParser};

/// The ASN.1 string types whose content is UTF-8. In a formatted certificate subject, attribute values of other types
/// are written in hex.
const TEXTS: [Tag; 3] = [Tag::Utf8String, Tag::PrintableString, Tag::Ia5String];

/// The short names that RFC 2253 defines for certificate subject attributes, as (object ID, name). Other attributes are
/// written with their dotted object ID.
const NAMES: [(&str, &str); 9] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// Returns a certificate's subject as an RFC 2253 name, such as `CN=billing,O=Example`, or `None` if the certificate is
/// malformed.
pub(crate) fn subject(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = X509CertificateParser::new().with_deep_parse_extensions(false).parse(certificate).ok()?;
    let parts = certificate.subject().iter().map(|part| {
        let attributes: Option<Vec<_>> = part.iter().map(format_attribute).collect();
        Some(attributes?.join("+"))
    });
    let mut parts: Vec<_> = parts.collect::<Option<_>>()?;
    // A certificate stores the most general part first. RFC 2253 writes it last.
    parts.reverse();
    Some(parts.join(","))
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let (id, value) = (dotted(attribute.attr_type().as_bytes()), attribute.attr_value());
    let name = NAMES.iter().find(|(known, _)| *known == id).map(|(_, name)| *name);
    let is_text = value.class() == Class::Universal && value.header.is_primitive() && TEXTS.contains(&value.tag());
    let mut formatted = format!("{}=", name.unwrap_or(&id));
    match str::from_utf8(value.data) {
        Ok(text) if name.is_some() && is_text => push_escaped(&mut formatted, text),
        _ => {
            formatted.push('#');
            formatted.extend(value.to_der_vec().ok()?.iter().map(|byte| format!("{byte:02x}")));
        }
    }
    Some(formatted)
}

/// Appends the attribute value `text` to `words`, escaping special characters as Java does in an RFC 2253 name, so that
/// principals match ACLs written for Kafka.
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

/// Formats the content of a DER object ID as dotted numbers (X.690, section 8.19).
///
/// The `x509_parser` crate's formatting is not used: it derives the first two numbers from the first byte alone, which
/// is wrong for IDs from `2.40` on.
fn dotted(id: &[u8]) -> String {
    let number = |bytes: &[u8]| bytes.iter().fold(0_u128, |number, byte| number << 7 | u128::from(byte & 0x7f));
    let mut numbers = id.split_inclusive(|byte| byte & 0x80 == 0).map(number);
    let Some(first) = numbers.next() else { return String::new() };
    let root = (first / 40).min(2);
    numbers.fold(format!("{root}.{}", first - 40 * root), |dotted, number| format!("{dotted}.{number}"))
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
    fn subject_is_formatted_like_kafka() {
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

    /// The expected values follow RFC 2253, sections 2.3 and 2.4.
    #[test]
    fn uncommon_attributes_and_string_types_are_formatted() {
        let attributes = vec![
            (DnType::CustomDnType(vec![0, 9, 2342, 19_200_300, 100, 1, 25]), "example".into()),
            (DnType::CustomDnType(vec![2, 999, u64::MAX]), "a".into()),
            (DnType::CommonName, DnValue::UniversalString("a".try_into().unwrap())),
        ];
        let expected = "CN=#1c0400000061,2.999.18446744073709551615=#0c0161,DC=example";
        assert_eq!(of(attributes).as_deref(), Some(expected));
    }

    #[test]
    fn separators_in_a_value_are_escaped() {
        let forged = of(vec![(DnType::CommonName, "billing,O=Example".into())]);
        assert_eq!(forged.as_deref(), Some(r"CN=billing\,O\=Example"));
    }

    #[test]
    fn invalid_der_lengths_are_rejected() {
        for bytes in
            [&[0x30][..], &[0x30, 5, 1], &[0x30, 0x82, 1], &[0x30, 0x89, 255, 255, 255, 255, 255, 255, 255, 255, 255]]
        {
            assert!(subject(&bytes.into()).is_none(), "{bytes:?}");
        }
    }
}

//! Distinguished names as text (RFC 4514) in RabbitMQ's format. They can serve as user names.

use std::fmt::Write as _;

use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// Short names of attributes. Others are shown by their object identifier.
const SHORT: [(&str, &str); 16] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "SERIALNUMBER"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "TITLE"),
    ("2.5.4.42", "GIVENNAME"),
    ("2.5.4.43", "INITIALS"),
    ("2.5.4.44", "GENERATIONQUALIFIER"),
    ("2.5.4.65", "PSEUDONYM"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "EMAILADDRESS"),
];

/// Formats a name. Its last part comes first: `CN=client,O=Example,C=US`.
pub(crate) fn distinguished_name(name: &X509Name<'_>) -> String {
    let parts = name.iter().map(|part| part.iter().map(attribute).collect::<Vec<_>>().join("+"));
    let mut parts: Vec<_> = parts.collect();
    parts.reverse();
    parts.join(",")
}

fn attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let number = attribute.attr_type().to_id_string();
    let short = SHORT.iter().find(|(known, _)| *known == number).map(|(_, short)| *short);
    format!("{}={}", short.unwrap_or(&number), escaped(&text(attribute.attr_value())))
}

/// Converts a value of any string type to UTF-8.
fn text(value: &Any<'_>) -> String {
    let bytes = value.as_bytes();
    match value.tag() {
        Tag::BmpString => {
            let units = bytes.as_chunks().0.iter().map(|unit| u16::from_be_bytes(*unit));
            char::decode_utf16(units).map(|found| found.unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
        }
        Tag::UniversalString => {
            let codes = bytes.as_chunks().0.iter().map(|code| u32::from_be_bytes(*code));
            codes.map(|code| char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
        }
        Tag::TeletexString => bytes.iter().copied().map(char::from).collect(),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

fn escaped(value: &str) -> String {
    let mut out = String::with_capacity(value.len());
    let last = value.len().saturating_sub(1);
    for (at, byte) in value.bytes().enumerate() {
        match byte {
            b'"' | b'+' | b',' | b';' | b'<' | b'>' | b'\\' => out.extend(['\\', char::from(byte)]),
            b'#' if at == 0 => out.push_str("\\#"),
            b' ' if at == 0 || at == last => out.push_str("\\ "),
            b' '..=b'}' => out.push(char::from(byte)),
            _ => {
                let _ = write!(out, "\\{byte:02X}");
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, KeyPair};
    use x509_parser::certificate::X509Certificate;
    use x509_parser::prelude::FromDer;

    use super::*;

    fn shown(parts: Vec<(DnType, DnValue)>) -> String {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name = DistinguishedName::new();
        parts.into_iter().for_each(|(kind, value)| params.distinguished_name.push(kind, value));
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        distinguished_name(X509Certificate::from_der(certificate.der()).unwrap().1.subject())
    }

    #[test]
    fn names_have_the_same_format_as_in_rabbitmq() {
        let name = vec![
            (DnType::CountryName, "US".into()),
            (DnType::OrganizationName, "Example, Inc.".into()),
            (DnType::CustomDnType(vec![2, 5, 4, 13]), "x".into()),
            (DnType::CommonName, "client".into()),
        ];
        assert_eq!(shown(name), "CN=client,2.5.4.13=x,O=Example\\, Inc.,C=US");
        assert_eq!(shown(Vec::new()), "");
    }

    #[test]
    fn all_string_types_are_converted_to_utf_8() {
        let bmp = DnValue::BmpString("Jürgen".try_into().unwrap());
        assert_eq!(shown(vec![(DnType::CommonName, bmp)]), "CN=J\\C3\\BCrgen");
        let universal = DnValue::UniversalString("aü".try_into().unwrap());
        assert_eq!(shown(vec![(DnType::CommonName, universal)]), "CN=a\\C3\\BC");
    }

    #[test]
    fn special_characters_are_escaped() {
        for (value, expected) in [
            ("a+b=c", "a\\+b=c"),
            ("#1 # 2", "\\#1 # 2"),
            (" a b ", "\\ a b\\ "),
            (" ", "\\ "),
            ("\"<;>\\", "\\\"\\<\\;\\>\\\\"),
            ("~\n", "\\7E\\0A"),
            ("", ""),
        ] {
            assert_eq!(escaped(value), expected);
        }
    }
}

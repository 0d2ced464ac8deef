//! TLS parameters and certificate of a client.

use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::{CommonState, ProtocolVersion};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

use super::distinguished_name::distinguished_name;

/// Parameters of a TLS connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsSession {
    /// TLS version in RabbitMQ's format: `tlsv1.3`.
    pub version: &'static str,
    /// Registered name of the cipher suite.
    pub cipher: String,
    /// The verified client certificate.
    pub certificate: Option<PeerCertificate>,
}

/// A client certificate signed by an authority of `tls.ca`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerCertificate {
    /// Distinguished name, such as `CN=client,O=Example`.
    pub subject: String,
    /// Distinguished name of the issuer.
    pub issuer: String,
    /// Start and end of the validity period.
    pub validity: String,
    /// First common name of the subject.
    pub common_name: Option<String>,
    /// DNS names among the subject's alternative names.
    pub dns_names: Vec<String>,
    /// Email addresses among the subject's alternative names.
    pub emails: Vec<String>,
}

impl TlsSession {
    pub fn of(state: &CommonState) -> Self {
        let version = match state.protocol_version() {
            Some(ProtocolVersion::TLSv1_2) => "tlsv1.2",
            Some(ProtocolVersion::TLSv1_3) => "tlsv1.3",
            _ => "tls",
        };
        let cipher = state.negotiated_cipher_suite().map(|suite| format!("{:?}", suite.suite()));
        let first = state.peer_certificates().and_then(<[CertificateDer<'_>]>::first);
        Self {
            version,
            cipher: cipher.unwrap_or_default(),
            certificate: first.and_then(|certificate| PeerCertificate::parse(certificate)),
        }
    }
}

impl PeerCertificate {
    /// Returns `None` for an invalid certificate.
    fn parse(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let mut found = Self {
            subject: distinguished_name(certificate.subject()),
            issuer: distinguished_name(certificate.issuer()),
            validity: format!("{} - {}", certificate.validity().not_before, certificate.validity().not_after),
            ..Self::default()
        };
        let mut common_names = certificate.subject().iter_common_name();
        found.common_name = common_names.next().and_then(|name| name.as_str().ok()).map(str::to_owned);
        if let Ok(Some(alternatives)) = certificate.subject_alternative_name() {
            for name in &alternatives.value.general_names {
                match name {
                    GeneralName::DNSName(name) => found.dns_names.push((*name).to_owned()),
                    GeneralName::RFC822Name(name) => found.emails.push((*name).to_owned()),
                    _ => {}
                }
            }
        }
        Some(found)
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, DnType, KeyPair, SanType};

    use super::*;

    #[test]
    fn the_names_in_a_certificate_are_read() {
        let mut params = CertificateParams::new(vec!["client.example".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, "client");
        params.distinguished_name.push(DnType::OrganizationName, "Example");
        params.subject_alt_names.push(SanType::Rfc822Name("c@example.com".try_into().unwrap()));
        params.subject_alt_names.push(SanType::URI("spiffe://example/c".try_into().unwrap()));
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let found = PeerCertificate::parse(certificate.der()).unwrap();
        assert_eq!(found.common_name.as_deref(), Some("client"));
        assert_eq!(found.subject, "O=Example,CN=client");
        assert_eq!(found.dns_names, ["client.example"]);
        assert_eq!(found.emails, ["c@example.com"]);
        assert_eq!(PeerCertificate::parse(b"no certificate"), None);
    }
}

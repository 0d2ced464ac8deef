//! Finds certificates of this node that expire soon.

use std::path::Path;

use serde::Serialize;
use warren_config::Config;
use x509_parser::pem::Pem;

const DAY_S: i64 = 24 * 3600;

/// A certificate that expires soon or has expired, with the fields of RabbitMQ's health check.
#[derive(Clone, Debug, Serialize)]
pub struct ExpiringCertificate {
    pub subject: String,
    pub file: String,
    pub expires_on: String,
    /// Negative if it has expired.
    #[serde(skip)]
    pub seconds_left: i64,
}

/// Reads the certificates for clients and for other nodes, and returns those that expire within this number of days.
#[must_use]
pub fn expiring_certificates(config: &Config, days: i64) -> Vec<ExpiringCertificate> {
    let mut files = Vec::new();
    if let Some(tls) = &config.tls {
        let own = tls.certificates.iter().map(|certificate| &certificate.files).chain([&tls.certificate]);
        files.extend(own.map(|files| &files.certificate).chain(&tls.ca));
    }
    let of_cluster = config.cluster.as_ref().and_then(|cluster| cluster.security.tls.as_ref());
    files.extend(of_cluster.into_iter().flat_map(|tls| [&tls.certificate, &tls.ca]));
    files.sort_unstable();
    files.dedup();
    files.into_iter().flat_map(|file| expiring_in(file, days)).collect()
}

fn expiring_in(file: &Path, days: i64) -> Vec<ExpiringCertificate> {
    let Ok(bytes) = std::fs::read(file) else { return Vec::new() };
    let now_s = x509_parser::time::ASN1Time::now().timestamp();
    let mut expiring = Vec::new();
    for pem in Pem::iter_from_buffer(&bytes).flatten() {
        let Ok(certificate) = pem.parse_x509() else { continue };
        let end = certificate.validity().not_after;
        let seconds_left = end.timestamp() - now_s;
        if seconds_left <= days.saturating_mul(DAY_S) {
            let (subject, file) = (certificate.subject().to_string(), file.display().to_string());
            expiring.push(ExpiringCertificate { subject, file, expires_on: end.to_string(), seconds_left });
        }
    }
    expiring
}

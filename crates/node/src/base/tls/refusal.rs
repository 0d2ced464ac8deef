//! Explains why the certificate of a client was refused. The client sees only an alert such as `unknown_ca`.

use std::io;

use tokio_rustls::rustls::{CertificateError, Error};

/// Returns the reason and the remedy if a handshake has failed because of the client's certificate.
pub(crate) fn certificate_refusal(error: &io::Error) -> Option<(&'static str, &'static str)> {
    use CertificateError::*;
    let problem = match error.get_ref()?.downcast_ref()? {
        Error::NoCertificatesPresented => {
            return Some((
                "the client has sent no certificate",
                "give the client a certificate signed by a CA in tls.ca, or set tls.verify to \"optional\"",
            ));
        }
        Error::InvalidCertificate(problem) => problem,
        _ => return None,
    };
    // rustls has no variants for these two errors of its library.
    let is_other = |name| format!("{problem:?}").contains(name);
    Some(match problem {
        UnknownIssuer | BadSignature => (
            "the certificate is not signed by a CA in tls.ca",
            "add the issuing CA to tls.ca, and make sure that the client sends its intermediate \
             certificates",
        ),
        Expired | ExpiredContext { .. } => {
            ("the certificate has expired", "renew it, or correct the clock of this machine")
        }
        NotValidYet | NotValidYetContext { .. } => {
            ("the certificate is not valid yet", "check the clocks of the issuer and the broker")
        }
        InvalidPurpose | InvalidPurposeContext { .. } => (
            "the certificate is not valid for client authentication",
            "issue it with extendedKeyUsage = clientAuth",
        ),
        _ if is_other("UnsupportedCertVersion") => (
            "the certificate uses X.509 version 1",
            "issue it with an extension, such as extendedKeyUsage = clientAuth, which makes it version 3",
        ),
        _ if is_other("CaUsedAsEndEntity") => {
            ("the certificate is a CA certificate", "issue one with basicConstraints = CA:FALSE")
        }
        _ => (
            "the certificate is invalid",
            "check it with `openssl verify -purpose sslclient -CAfile CA CERTIFICATE`",
        ),
    })
}

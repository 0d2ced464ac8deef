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
                "give it one that an authority in tls.ca has signed, or set tls.verify to \"optional\"",
            ));
        }
        Error::InvalidCertificate(problem) => problem,
        _ => return None,
    };
    // rustls has no variants for these two errors of its library.
    let is_other = |name| format!("{problem:?}").contains(name);
    Some(match problem {
        UnknownIssuer | BadSignature => (
            "no authority in tls.ca has signed it",
            "add its authority to tls.ca, and let the client send its intermediate certificates",
        ),
        Expired | ExpiredContext { .. } => {
            ("it has expired", "renew it, or correct the clock of this machine")
        }
        NotValidYet | NotValidYetContext { .. } => {
            ("it is not valid yet", "compare the clocks of issuer and broker")
        }
        InvalidPurpose | InvalidPurposeContext { .. } => {
            ("it is not meant for clients", "issue it with extendedKeyUsage = clientAuth")
        }
        _ if is_other("UnsupportedCertVersion") => (
            "it has X.509 version 1",
            "issue it with an extension, such as extendedKeyUsage = clientAuth, which makes it version 3",
        ),
        _ if is_other("CaUsedAsEndEntity") => {
            ("it is the certificate of an authority", "issue one with basicConstraints = CA:FALSE")
        }
        _ => ("it is invalid", "check it with `openssl verify -purpose sslclient -CAfile CA CERTIFICATE`"),
    })
}

//! Selects the certificate by the server name that the client requests (SNI).

use std::collections::HashMap;
use std::sync::Arc;

use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;

/// Certificates by server name, with a default.
#[derive(Debug)]
pub(crate) struct CertificateResolver {
    default: Arc<CertifiedKey>,
    names: HashMap<String, Arc<CertifiedKey>>,
}

impl CertificateResolver {
    pub(crate) fn new(default: Arc<CertifiedKey>) -> Self {
        Self { default, names: HashMap::new() }
    }

    /// Adds a certificate for a name. The first one for each name is used.
    pub(crate) fn add(&mut self, name: &str, certificate: &Arc<CertifiedKey>) {
        self.names.entry(name.to_owned()).or_insert_with(|| Arc::clone(certificate));
    }

    /// Finds the certificate for a name. An exact match takes precedence over a wildcard.
    fn find(&self, name: &str) -> &Arc<CertifiedKey> {
        let name = name.to_ascii_lowercase();
        let wildcard = || self.names.get(&format!("*.{}", name.split_once('.')?.1));
        self.names.get(&name).or_else(wildcard).unwrap_or(&self.default)
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let found = hello.server_name().map_or(&self.default, |name| self.find(name));
        Some(Arc::clone(found))
    }
}

#[cfg(test)]
mod tests {
    use tokio_rustls::rustls::crypto::aws_lc_rs::sign::any_supported_type;
    use tokio_rustls::rustls::pki_types::PrivateKeyDer;

    use super::*;

    #[test]
    fn an_exact_name_precedes_a_wildcard_and_the_default() {
        let key = rcgen::KeyPair::generate().unwrap().serialize_der();
        let key = any_supported_type(&PrivateKeyDer::try_from(key).unwrap()).unwrap();
        let certificate = || Arc::new(CertifiedKey::new(Vec::new(), Arc::clone(&key)));
        let (default, exact, wildcard) = (certificate(), certificate(), certificate());
        let mut names = CertificateResolver::new(Arc::clone(&default));
        names.add("mq.example.com", &exact);
        names.add("*.example.com", &wildcard);
        let cases = [
            ("mq.example.com", &exact),
            ("MQ.Example.Com", &exact),
            ("other.example.com", &wildcard),
            ("a.b.example.com", &default),
            ("example.com", &default),
            ("localhost", &default),
        ];
        for (name, expected) in cases {
            assert!(Arc::ptr_eq(names.find(name), expected), "{name}");
        }
    }
}

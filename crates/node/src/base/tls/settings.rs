//! Configuration of rustls: versions, certificates and client authentication.

use std::sync::Arc;

use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{ServerSessionMemoryCache, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{Error, InconsistentKeys, ServerConfig, version};
use warren_config::{CertificateFiles, Secret, TlsConfig, TlsVersion, Verify};

use super::files::{FileError, authorities, certificates, key_with_password};
use super::server_names::CertificateResolver;

/// Stored tickets with which clients reconnect without a signature. A handshake of TLS 1.3 adds two.
const SESSIONS_MAX: usize = 4096;

/// Configurations by protocol.
pub(crate) struct ServerConfigs {
    pub(crate) amqp: Arc<ServerConfig>,
    pub(crate) http: Arc<ServerConfig>,
}

impl ServerConfigs {
    pub(crate) fn load(config: &TlsConfig) -> Result<Self, FileError> {
        let provider = Arc::new(default_provider());
        let names = Arc::new(load_certificates(config, &provider)?);
        let versions: &[_] = match config.min_version {
            TlsVersion::Tls12 => &[&version::TLS13, &version::TLS12],
            TlsVersion::Tls13 => &[&version::TLS13],
        };
        let server = |verifier| -> Result<ServerConfig, FileError> {
            let file_error = |error| FileError::new(&config.certificate.certificate, &error);
            let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(versions)
                .map_err(file_error)?;
            let builder = match verifier {
                Some(verifier) => builder.with_client_cert_verifier(verifier),
                None => builder.with_no_client_auth(),
            };
            let mut server = builder.with_cert_resolver(Arc::clone(&names) as _);
            server.session_storage = ServerSessionMemoryCache::new(SESSIONS_MAX);
            Ok(server)
        };
        let amqp = Arc::new(server(verifier(config, &provider)?)?);
        let mut http = server(None)?;
        http.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Self { amqp, http: Arc::new(http) })
    }
}

fn load_certificates(
    config: &TlsConfig,
    provider: &CryptoProvider,
) -> Result<CertificateResolver, FileError> {
    let load = |files| load_certified_key(files, config.key_password.as_ref(), provider).map(Arc::new);
    let mut names = CertificateResolver::new(load(&config.certificate)?);
    for named in &config.certificates {
        let certificate = load(&named.files)?;
        named.names.iter().for_each(|name| names.add(name, &certificate));
    }
    Ok(names)
}

/// Loads a certificate and checks that the key belongs to it.
fn load_certified_key(
    files: &CertificateFiles,
    password: Option<&Secret>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, FileError> {
    let (chain, key) = (certificates(&files.certificate)?, key_with_password(&files.key, password)?);
    let invalid =
        |error| FileError::new(&files.certificate, &format!("with the key {}: {error}", files.key.display()));
    let certified = CertifiedKey::new(chain, provider.key_provider.load_private_key(key).map_err(invalid)?);
    match certified.keys_match() {
        Ok(()) | Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok(certified),
        // `openssl x509 -req` before OpenSSL 3.2 writes X.509 version 1. rustls cannot check it, but most clients accept it.
        Err(Error::InvalidCertificate(reason))
            if format!("{reason:?}").contains("UnsupportedCertVersion") =>
        {
            Ok(certified)
        }
        Err(error) => Err(invalid(error)),
    }
}

fn verifier(
    config: &TlsConfig,
    provider: &Arc<CryptoProvider>,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, FileError> {
    let Some(ca) = config.ca.as_ref().filter(|_| config.verify != Verify::None) else { return Ok(None) };
    let roots = Arc::new(authorities(ca)?);
    let builder = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider));
    let builder = match config.verify {
        Verify::Optional => builder.allow_unauthenticated(),
        Verify::None | Verify::Required => builder,
    };
    builder.build().map(Some).map_err(|error| FileError::new(ca, &error))
}

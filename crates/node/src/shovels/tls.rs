//! TLS settings from the options of an `amqps://` URI (RabbitMQ: URI Query Parameters).

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::WebPkiSupportedAlgorithms;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme, crypto,
};
use warren_core::protocol::uri::AmqpUri;

use super::transport::OpenError;
use crate::base::tls::files;
use crate::base::tls::files::FileError;

/// Larger files are not read as certificates or keys.
const PEM_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Blocks while it reads the files.
pub(super) fn client_config(uri: &AmqpUri) -> Result<ClientConfig, OpenError> {
    let provider = crypto::aws_lc_rs::default_provider();
    let algorithms = provider.signature_verification_algorithms;
    let config =
        ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions()?;
    let config = if uri.option("verify") == Some("verify_none") {
        config.dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate(algorithms)))
    } else {
        let public = || RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() };
        config.with_root_certificates(read_pem(uri, "cacertfile", files::authorities)?.unwrap_or_else(public))
    };
    match (read_pem(uri, "certfile", files::certificates)?, read_pem(uri, "keyfile", files::key)?) {
        (Some(chain), Some(key)) => Ok(config.with_client_auth_cert(chain, key)?),
        (None, None) => Ok(config.with_no_client_auth()),
        _ => Err("certfile and keyfile must be set together".into()),
    }
}

/// Reads the file that an option names. A user has chosen the path, so the error reveals nothing about the file.
fn read_pem<T>(
    uri: &AmqpUri,
    option: &str,
    read: fn(&Path) -> Result<T, FileError>,
) -> Result<Option<T>, String> {
    let Some(path) = uri.option(option).map(Path::new) else { return Ok(None) };
    let is_small_file =
        path.metadata().is_ok_and(|file| file.is_file() && (1..=PEM_BYTES_MAX).contains(&file.len()));
    let content = if is_small_file { read(path).ok() } else { None };
    content.map(Some).ok_or_else(|| format!("{option} is not a readable PEM file on this node"))
}

/// Accepts every certificate whose key the server has.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

//! TLS settings from the options of an `amqps://` URI (RabbitMQ: URI Query Parameters).

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::verify_server_cert_signed_by_trust_anchor;
use tokio_rustls::rustls::crypto::WebPkiSupportedAlgorithms;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme, crypto,
};
use warren_config::Secret;
use warren_node::base::tls::files;
use warren_node::base::tls::files::FileError;
use warren_protocol::uri::AmqpUri;

use super::transport::OpenError;

/// Larger files are not read as certificates or keys.
const PEM_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Blocks while it reads the files.
pub(super) fn client_config(uri: &AmqpUri) -> Result<ClientConfig, OpenError> {
    let provider = crypto::aws_lc_rs::default_provider();
    let algorithms = provider.signature_verification_algorithms;
    let config =
        ClientConfig::builder_with_provider(Arc::new(provider)).with_safe_default_protocol_versions()?;
    let public = || RootCertStore { roots: webpki_roots::TLS_SERVER_ROOTS.to_vec() };
    let roots = || read_pem(uri, "cacertfile", files::authorities).map(|roots| roots.unwrap_or_else(public));
    let config = if uri.option("verify") == Some("verify_none") {
        config.dangerous().with_custom_certificate_verifier(Arc::new(AnyName { roots: None, algorithms }))
    } else if sends_no_name(uri) {
        config
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyName { roots: Some(roots()?), algorithms }))
    } else {
        config.with_root_certificates(roots()?)
    };
    let password = uri.option("password").map(|text| Secret(text.into()));
    let key = read_pem(uri, "keyfile", |path| files::key_with_password(path, password.as_ref()))
        .map_err(|error| format!("{error}, or the option password does not decrypt it"))?;
    let mut config = match (read_pem(uri, "certfile", files::certificates)?, key) {
        (Some(chain), Some(key)) => config.with_client_auth_cert(chain, key)?,
        (None, None) => config.with_no_client_auth(),
        _ => return Err("certfile and keyfile must be set together".into()),
    };
    config.enable_sni = !sends_no_name(uri);
    Ok(config)
}

/// Returns the name that the server's certificate must have, as far as it is checked.
pub(super) fn server_name(uri: &AmqpUri, host: &str) -> Result<ServerName<'static>, OpenError> {
    let name = uri.option("server_name_indication").filter(|_| !sends_no_name(uri));
    Ok(ServerName::try_from(name.unwrap_or(host).to_owned())?)
}

/// As in Erlang, the name in the certificate is then not checked either, but its chain is.
fn sends_no_name(uri: &AmqpUri) -> bool {
    uri.option("server_name_indication") == Some("disable")
}

/// Reads the file that an option names. A user has chosen the path, so the error reveals nothing about the file.
fn read_pem<T>(
    uri: &AmqpUri,
    option: &str,
    read: impl Fn(&Path) -> Result<T, FileError>,
) -> Result<Option<T>, String> {
    let Some(path) = uri.option(option).map(Path::new) else { return Ok(None) };
    let is_small_file =
        path.metadata().is_ok_and(|file| file.is_file() && (1..=PEM_BYTES_MAX).contains(&file.len()));
    let content = if is_small_file { read(path).ok() } else { None };
    content.map(Some).ok_or_else(|| format!("{option} is not a readable PEM file on this node"))
}

/// Accepts a certificate with any name if the server has its key.
#[derive(Debug)]
struct AnyName {
    /// Without them, any issuer is accepted too.
    roots: Option<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AnyName {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(roots) = &self.roots {
            let certificate = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(
                &certificate,
                roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

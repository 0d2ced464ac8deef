//! Authentication between nodes by a shared secret, and mutual TLS.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{ClientConfig, ServerConfig, version};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use warren_config::{PeerSecurity, TlsFiles};

use warren_node::base::tls::files::{FileError, ReloadableFiles, authorities, certificates, key};

/// Used if no secret is configured; only allowed between nodes on the same machine.
const LOOPBACK_SECRET: &[u8] = b"warren";

/// Credentials for links between nodes.
#[derive(Clone)]
pub struct Security {
    /// `None` means [`LOOPBACK_SECRET`].
    secret: Option<Vec<u8>>,
    /// Reloaded when the files change, because a node may run longer than its certificate is valid.
    pub tls: Option<Arc<ReloadableFiles<PeerTls>>>,
}

/// Mutual TLS with one certificate for both directions.
pub struct PeerTls {
    pub(crate) acceptor: TlsAcceptor,
    pub(crate) connector: TlsConnector,
}

impl Security {
    /// # Errors
    /// If a file cannot be read or is invalid.
    pub fn load(config: &PeerSecurity) -> Result<Self, String> {
        Ok(Self {
            secret: config.secret.as_ref().map(|secret| secret.0.clone()),
            tls: config.tls.as_ref().map(load_tls).transpose().map_err(|error| error.to_string())?,
        })
    }

    pub(crate) fn secret(&self) -> &[u8] {
        self.secret.as_deref().unwrap_or(LOOPBACK_SECRET)
    }

    /// Returns whether every process on this machine could connect as a node.
    pub(crate) fn is_unprotected(&self) -> bool {
        self.secret.is_none()
    }

    /// Checks that a node may be reached at this address.
    ///
    /// # Errors
    /// If the address is on another machine and no secret is configured.
    pub(crate) fn check_address(&self, address: IpAddr) -> Result<(), String> {
        if self.is_unprotected() && !address.to_canonical().is_loopback() {
            return Err(format!(
                "nodes on other machines need a secret: {address} is not on this machine, and neither \
                 cluster.secret nor cluster.secret_file is set"
            ));
        }
        Ok(())
    }
}

fn load_tls(config: &TlsFiles) -> Result<Arc<ReloadableFiles<PeerTls>>, FileError> {
    let TlsFiles { ca, certificate, key } = config.clone();
    let config = config.clone();
    ReloadableFiles::load(vec![ca, certificate, key], move || PeerTls::load(&config)).map(Arc::new)
}

impl PeerTls {
    fn load(files: &TlsFiles) -> Result<Self, FileError> {
        let provider = Arc::new(default_provider());
        let roots = Arc::new(authorities(&files.ca)?);
        let chain = certificates(&files.certificate)?;
        let key = key(&files.key)?;
        let file_error = |file, error| FileError::new(file, &error);
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
            .build()
            .map_err(|error| FileError::new(&files.ca, &error))?;
        let versions = [&version::TLS13];
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions)
            .and_then(|builder| {
                builder.with_client_cert_verifier(verifier).with_single_cert(chain.clone(), key.clone_key())
            })
            .map_err(|error| file_error(&files.certificate, error))?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions)
            .and_then(|builder| builder.with_root_certificates(roots).with_client_auth_cert(chain, key))
            .map_err(|error| file_error(&files.certificate, error))?;
        Ok(Self { acceptor: Arc::new(server).into(), connector: Arc::new(client).into() })
    }
}

impl fmt::Debug for Security {
    /// Omits the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Security")
            .field("tls", &self.tls.is_some())
            .field("is_unprotected", &self.is_unprotected())
            .finish()
    }
}

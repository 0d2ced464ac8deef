//! TLS for clients: AMQP, HTTP and metrics.
//!
//! - `files`: certificates and keys from PEM files; also used for links between nodes
//! - `expiry`: certificates that expire soon
//! - `settings`: configuration of rustls
//! - `server_names`: selects the certificate by server name
//! - `peer`, `distinguished_name`: the certificate of a client; `refusal`: why it was refused
//!
//! `clients::certificates` regularly checks the files for changes. New certificates apply to new connections; if
//! they are invalid, the old ones stay active.

mod distinguished_name;
mod expiry;
pub mod files;
mod peer;
mod refusal;
mod server_names;
mod settings;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use warren_config::TlsConfig;

pub use expiry::{ExpiringCertificate, expiring_certificates};
use files::ReloadableFiles;
pub use peer::{PeerCertificate, TlsSession};
pub(crate) use refusal::certificate_refusal;
use settings::ServerConfigs;

/// Chooses the cryptography for HTTPS requests of this process. Call it before creating a `ureq::Agent`, which has
/// none of its own and would panic at the first handshake.
pub fn install_crypto_provider() {
    // An error means that an earlier call has installed it.
    let _ = default_provider().install_default();
}

/// Certificates and client authentication for all TLS listeners.
pub struct Tls(ReloadableFiles<ServerConfigs>);

/// Result of a reload.
#[derive(Debug, PartialEq, Eq)]
pub enum ReloadOutcome {
    /// No change to report.
    Unchanged,
    /// The new certificates are active.
    Changed,
    /// The new files are invalid for this reason, and the old certificates stay active. Reported once.
    Failed(String),
}

impl ReloadOutcome {
    pub fn log(&self) {
        match self {
            Self::Unchanged => {}
            Self::Changed => tracing::info!("certificates reloaded: they apply to new connections"),
            Self::Failed(reason) => {
                tracing::error!(reason, "cannot use the new certificates: the previous ones stay in use");
            }
        }
    }
}

impl Tls {
    /// Loads the files.
    ///
    /// # Errors
    /// If a file cannot be read or the files do not match; names the setting, the file and the reason.
    pub fn load(config: &TlsConfig) -> Result<Arc<Self>, String> {
        let own = config.clone();
        let settings = ReloadableFiles::load(files_of(config), move || ServerConfigs::load(&own));
        let settings = settings.map(|settings| Arc::new(Self(settings)));
        settings.map_err(|problem| format!("{}: {problem}", setting_name(config, problem.file())))
    }

    /// Reloads the files if they have changed.
    pub fn reload_if_changed(&self) -> ReloadOutcome {
        self.0.reload_if_changed()
    }

    /// Reloads the files even if they have not changed.
    pub fn reload(&self) -> ReloadOutcome {
        self.0.reload()
    }

    /// Returns the acceptor for a new AMQP connection.
    pub(crate) fn amqp(&self) -> TlsAcceptor {
        Arc::clone(&self.0.get().amqp).into()
    }

    /// Returns the acceptor for a new HTTP connection.
    pub(crate) fn http(&self) -> TlsAcceptor {
        Arc::clone(&self.0.get().http).into()
    }
}

fn files_of(config: &TlsConfig) -> Vec<PathBuf> {
    let named = config.certificates.iter().map(|named| &named.files);
    let pairs = std::iter::once(&config.certificate).chain(named);
    pairs.flat_map(|pair| [&pair.certificate, &pair.key]).chain(&config.ca).cloned().collect()
}

/// Returns the setting that contains the path of a file.
fn setting_name(config: &TlsConfig, file: &Path) -> &'static str {
    if config.certificate.certificate == file {
        "tls.certificate"
    } else if config.certificate.key == file {
        "tls.key"
    } else if config.ca.as_deref() == Some(file) {
        "tls.ca"
    } else {
        "tls.certificates"
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

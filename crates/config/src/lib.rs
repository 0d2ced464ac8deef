//! The configuration. `config/warren.toml` is compiled into the program and defines all keys, their types and their
//! defaults.
//!
//! ```text
//! defaults, file, environment, options --(values)--> TOML tables --(section)--> Config: typed and checked
//! ```

mod checked;
mod cluster;
mod effective;
mod lines;
mod network;
mod oauth2;
mod overlay;
mod ports;
mod recovery;
mod schema;
mod section;
mod units;
mod values;

pub use checked::{
    CertificateUser, Config, Disk, Limits, Listener, LogFormat, Logging, Memory, Node, Security, Storage,
    Undeliverable,
};
pub use cluster::{ClusterConfig, Minority, PeerSecurity, Secret, TlsFiles};
pub use effective::{ConfigChange, EffectiveConfig};
pub use network::{CertificateFiles, HttpConfig, IpNetwork, NamedCertificate, TlsConfig, TlsVersion, Verify};
pub use oauth2::{Oauth2, TokenKey, usable_key};
pub use overlay::Overlay;
pub use ports::{Mqtt, Port, PortProtocol, Protocols, Stomp};
pub use recovery::Recovery;
pub use schema::json_schema;
pub use units::Unit;
pub use values::ConfigError;

#[cfg(test)]
mod cluster_tests;
#[cfg(test)]
mod oauth2_tests;
#[cfg(test)]
mod tests;

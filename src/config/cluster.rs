//! Validates `[cluster]`.

use std::fmt;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::checked::Validator;
use super::error::ConfigError;
use super::raw;

/// Shorter secrets are too easy to guess.
const SECRET_BYTES: std::ops::RangeInclusive<usize> = 8..=1024;

/// Settings of a node in a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// Listener for other nodes.
    pub bind: SocketAddr,
    /// Host and port where other nodes reach this node; `None`: the bind address, see [`Self::advertise`].
    pub advertise: Option<String>,
    /// Host and port where clients reach this node, shown to operators; `None`: see [`Self::client_address`].
    pub client_address: Option<String>,
    /// Nodes to contact while this node does not belong to a cluster, as host and port.
    pub seeds: Vec<String>,
    /// Number of Raft groups for replicated queues. Only used by the node that creates the cluster.
    pub groups: u16,
    /// Number of replicas of each replicated queue, limited by the number of nodes.
    pub replicas: u16,
    /// How nodes authenticate to each other.
    pub security: PeerSecurity,
    /// Interval between Raft ticks.
    pub tick_ms: u64,
    /// Minimum election timeout, a multiple of `tick_ms`. The maximum is twice that.
    pub election_timeout_ms: u64,
    /// Behaviour towards publishers while a majority of the nodes is missing.
    pub minority: Minority,
    /// Time without a leader before publishers are blocked or rejected.
    pub leader_timeout_ms: u64,
    /// Maximum number of leadership transfers per second for balancing.
    pub leader_moves_per_second: u32,
    /// Maximum number of groups whose membership changes at the same time.
    pub member_changes_max: u16,
    /// Timeout for transferring leadership during a shutdown.
    pub drain_timeout_ms: u64,
    /// Time after the start of the last node at which an upgrade is finalized; 0 means only by command.
    pub finalize_upgrade_after_s: u64,
}

/// How nodes authenticate to each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerSecurity {
    /// Certificates for mutual TLS between nodes. They encrypt the connections but do not replace the secret,
    /// because their CA may also sign certificates of clients.
    pub tls: Option<TlsFiles>,
    /// Secret shared by all nodes. `None` means a public default secret, which is allowed on loopback only.
    pub secret: Option<Secret>,
}

/// PEM files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The CA that signed the certificates of all nodes.
    pub ca: PathBuf,
    /// This node's certificate and the intermediate certificates.
    pub certificate: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
}

/// A secret, hidden in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Behaviour towards publishers while a majority of the nodes is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Minority {
    /// Block publishers (`connection.blocked`).
    Block,
    /// Reject messages that need a confirm (`basic.nack`).
    Nack,
}

impl ClusterConfig {
    /// Returns the address where other nodes reach this node, whose cluster listener is bound to `bound`.
    #[must_use]
    pub fn advertise(&self, bound: SocketAddr) -> String {
        self.advertise.clone().unwrap_or_else(|| bound.to_string())
    }

    /// Returns the address where clients reach this node, whose AMQP listener is bound to `listener`.
    #[must_use]
    pub fn client_address(&self, listener: SocketAddr, bound: SocketAddr) -> String {
        if let Some(address) = &self.client_address {
            return address.clone();
        }
        if !listener.ip().is_unspecified() {
            return listener.to_string();
        }
        let advertised = self.advertise(bound);
        let host = advertised.rsplit_once(':').map_or(advertised.as_str(), |(host, _)| host);
        format!("{host}:{}", listener.port())
    }
}

impl Validator<'_> {
    pub(super) fn cluster(&self, raw: raw::Cluster) -> Result<ClusterConfig, ConfigError> {
        // The default port is below the range for outgoing connections (Linux: from 32768), which could
        // occupy it.
        let bind = self.bind("cluster.bind", &raw.bind, 25682)?;
        let advertise = self.optional_address("cluster.advertise", &raw.advertise)?;
        if bind.ip().is_unspecified() && advertise.is_none() {
            let allowed = format!(
                "the host and port where other nodes reach this node, because cluster.bind is {bind}"
            );
            return Err(self.invalid_text("cluster.advertise", "", &allowed));
        }
        for seed in &raw.seeds {
            self.check_address("cluster.seeds", seed)?;
        }
        let tick_ms: u64 = self.number("cluster.tick_ms", raw.tick_ms, 10..=1000)?;
        // With fewer than four ticks per election timeout, one late heartbeat would start an election.
        let election_range = raw.tick_ms * 4..=60_000;
        let election_timeout_ms: u64 =
            self.number("cluster.election_timeout_ms", raw.election_timeout_ms, election_range)?;
        Ok(ClusterConfig {
            bind,
            advertise,
            client_address: self.optional_address("cluster.client_address", &raw.client_address)?,
            groups: self.number("cluster.groups", raw.groups, 1..=256)?,
            replicas: self.number("cluster.replicas", raw.replicas, 1..=9)?,
            tick_ms,
            election_timeout_ms: election_timeout_ms.next_multiple_of(tick_ms),
            minority: self.minority(&raw.minority)?,
            leader_timeout_ms: self.number(
                "cluster.leader_timeout_ms",
                raw.leader_timeout_ms,
                100..=3_600_000,
            )?,
            leader_moves_per_second: self.number(
                "cluster.leader_moves_per_second",
                raw.leader_moves_per_second,
                1..=1000,
            )?,
            member_changes_max: self.number("cluster.member_changes_max", raw.member_changes_max, 1..=256)?,
            drain_timeout_ms: self.number("cluster.drain_timeout_ms", raw.drain_timeout_ms, 0..=600_000)?,
            finalize_upgrade_after_s: self.number(
                "cluster.finalize_upgrade_after_s",
                raw.finalize_upgrade_after_s,
                0..=31_536_000,
            )?,
            security: self.peer_security(&raw, bind)?,
            seeds: raw.seeds,
        })
    }

    fn minority(&self, found: &str) -> Result<Minority, ConfigError> {
        match found {
            "block" => Ok(Minority::Block),
            "nack" => Ok(Minority::Nack),
            other => Err(self.invalid_text("cluster.minority", other, "\"block\" or \"nack\"")),
        }
    }

    fn peer_security(&self, raw: &raw::Cluster, bind: SocketAddr) -> Result<PeerSecurity, ConfigError> {
        let security = PeerSecurity { tls: self.peer_tls(raw)?, secret: self.secret(raw)? };
        let reason = match &security {
            PeerSecurity { secret: Some(_), .. } => return Ok(security),
            PeerSecurity { tls: Some(_), .. } => {
                "the CA of cluster.tls_ca may also sign certificates that do not belong to nodes".to_owned()
            }
            PeerSecurity { tls: None, .. } if bind.ip().is_loopback() => return Ok(security),
            PeerSecurity { tls: None, .. } => {
                format!("cluster.bind {bind} is reachable from other machines")
            }
        };
        let allowed = format!("a file with a secret that all nodes share, because {reason}");
        Err(self.invalid_text("cluster.secret_file", "", &allowed))
    }

    fn peer_tls(&self, raw: &raw::Cluster) -> Result<Option<TlsFiles>, ConfigError> {
        let files = [
            ("cluster.tls_ca", &raw.tls_ca),
            ("cluster.tls_certificate", &raw.tls_certificate),
            ("cluster.tls_key", &raw.tls_key),
        ];
        if files.iter().all(|(_, file)| file.is_empty()) {
            return Ok(None);
        }
        if let Some((key, _)) = files.iter().find(|(_, file)| file.is_empty()) {
            return Err(self.invalid_text(
                key,
                "",
                "a PEM file: tls_ca, tls_certificate and tls_key are required together",
            ));
        }
        let [ca, certificate, key] = files.map(|(_, file)| PathBuf::from(file));
        Ok(Some(TlsFiles { ca, certificate, key }))
    }

    /// Errors must not contain the secret.
    fn secret(&self, raw: &raw::Cluster) -> Result<Option<Secret>, ConfigError> {
        let (key, secret) = match (raw.secret.as_str(), raw.secret_file.as_str()) {
            ("", "") => return Ok(None),
            (secret, "") => ("cluster.secret", secret.as_bytes().to_vec()),
            ("", file) => ("cluster.secret_file", self.read_secret(file)?),
            (_, file) => {
                return Err(self.invalid_text(
                    "cluster.secret_file",
                    file,
                    "empty, because cluster.secret is set",
                ));
            }
        };
        if !SECRET_BYTES.contains(&secret.len()) {
            let found = format!("a secret of {} bytes", secret.len());
            return Err(self.invalid_value(key, found, "8 to 1024 bytes"));
        }
        Ok(Some(Secret(secret)))
    }

    /// Reads a secret file without trailing whitespace.
    fn read_secret(&self, file: &str) -> Result<Vec<u8>, ConfigError> {
        let mut secret = fs::read(Path::new(file)).map_err(|problem| {
            self.invalid_value("cluster.secret_file", format!("{file:?} ({problem})"), "a readable file")
        })?;
        secret.truncate(secret.trim_ascii_end().len());
        Ok(secret)
    }

    fn optional_address(&self, key: &'static str, found: &str) -> Result<Option<String>, ConfigError> {
        let address = non_empty(found);
        if let Some(address) = &address {
            self.check_address(key, address)?;
        }
        Ok(address)
    }

    /// Checks that the text is a host name or address and a port.
    fn check_address(&self, key: &'static str, found: &str) -> Result<(), ConfigError> {
        let parts = found.rsplit_once(':');
        let is_address = parts.is_some_and(|(host, port)| {
            let is_host = !host.is_empty() && !host.contains(char::is_whitespace);
            is_host
                && (!host.contains(':') || host.starts_with('['))
                && port.parse::<u16>().is_ok_and(|port| port > 0)
        });
        if is_address && found.len() <= 255 {
            return Ok(());
        }
        Err(self.invalid_text(key, found, "a host and a port such as \"10.0.0.1:25682\""))
    }
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

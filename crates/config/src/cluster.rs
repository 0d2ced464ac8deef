//! Validates `[cluster]`.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use super::ConfigError;
use super::checked::NODE_NAME;
use super::section::{BIND_ADDRESS, Section, TextForm};

/// Shorter secrets are too easy to guess.
const SECRET_BYTES: std::ops::RangeInclusive<usize> = 8..=1024;

const HOST_AND_PORT: TextForm<String> = TextForm {
    allowed: "a host and a port such as \"10.0.0.1:25682\"",
    parse: |text| {
        let (host, port) = text.rsplit_once(':').filter(|_| text.len() <= 255)?;
        let is_host = !host.is_empty()
            && !host.contains(char::is_whitespace)
            && (!host.contains(':') || host.starts_with('['));
        (is_host && port.parse::<u16>().ok()? > 0).then(|| text.to_owned())
    },
};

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
    /// Number of replicas of each replicated queue, limited by the number of nodes; 0 means three, or five from five nodes on.
    pub replicas: u16,
    /// The group of machines that may fail together with this one.
    pub zone: Option<String>,
    /// Time after which the replicas of a node that is down are rebuilt on other nodes; 0 means never.
    pub rebuild_after_s: u64,
    /// Delay of writes and syncs from which a node compares its disk with those of the others.
    pub slow_disk_ms: u64,
    pub security: PeerSecurity,
    /// Interval between Raft ticks.
    pub tick_ms: u64,
    /// Minimum election timeout, a multiple of `tick_ms`. The maximum is twice that.
    pub election_timeout_ms: u64,
    pub minority: Minority,
    /// Time without a leader before publishers are blocked or rejected.
    pub leader_timeout_ms: u64,
    /// Time without a majority after which the node closes the clients that it cannot serve; 0 means never.
    pub isolation_timeout_s: u64,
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
    pub(super) fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        let bind = section.parse("bind", &BIND_ADDRESS)?;
        let advertise = section.parse_optional("advertise", &HOST_AND_PORT)?;
        // A host name is advertised as it is: it stays valid when a container gets a new address, and it is the text by
        // which the node finds itself among the seeds.
        let is_named = section.text("bind").parse::<SocketAddr>().is_err() && bind.port() > 0;
        let advertise = advertise.or_else(|| is_named.then(|| section.text("bind").to_owned()));
        if bind.ip().is_unspecified() && advertise.is_none() {
            let allowed = format!(
                "the host and port where other nodes reach this node, because cluster.bind is {bind}"
            );
            return Err(section.invalid("advertise", &allowed));
        }
        let tick_ms: u32 = section.number("tick_ms", 10..=1000)?;
        // With fewer than four ticks per election timeout, one late heartbeat would start an election.
        let election_ms: u32 = section.number("election_timeout_ms", 4 * i64::from(tick_ms)..=60_000)?;
        let replicas = section.number("replicas", 0..=9)?;
        if matches!(replicas, 1 | 2) {
            let allowed =
                "0, or in the range 3 to 9, because fewer replicas do not survive the loss of a node";
            return Err(section.invalid("replicas", allowed));
        }
        Ok(Self {
            bind,
            advertise,
            client_address: section.parse_optional("client_address", &HOST_AND_PORT)?,
            seeds: section.parse_list("seeds", &HOST_AND_PORT)?,
            groups: section.number("groups", 1..=256)?,
            replicas,
            zone: section.parse_optional("zone", &NODE_NAME)?,
            rebuild_after_s: section.number("rebuild_after_s", 0..=31_536_000)?,
            slow_disk_ms: section.number("slow_disk_ms", 50..=3_600_000)?,
            tick_ms: tick_ms.into(),
            election_timeout_ms: election_ms.next_multiple_of(tick_ms).into(),
            minority: section.choice("minority", &[("block", Minority::Block), ("nack", Minority::Nack)])?,
            leader_timeout_ms: section.number("leader_timeout_ms", 100..=3_600_000)?,
            isolation_timeout_s: section.number("isolation_timeout_s", 0..=86_400)?,
            leader_moves_per_second: section.number("leader_moves_per_second", 1..=1000)?,
            member_changes_max: section.number("member_changes_max", 1..=256)?,
            drain_timeout_ms: section.number("drain_timeout_ms", 0..=600_000)?,
            finalize_upgrade_after_s: section.number("finalize_upgrade_after_s", 0..=31_536_000)?,
            security: read_security(section, bind)?,
        })
    }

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

fn read_security(section: &Section<'_>, bind: SocketAddr) -> Result<PeerSecurity, ConfigError> {
    let security = PeerSecurity { tls: read_tls(section)?, secret: read_secret(section)? };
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
    Err(section.invalid("secret_file", &allowed))
}

fn read_tls(section: &Section<'_>) -> Result<Option<TlsFiles>, ConfigError> {
    let allowed = "a PEM file: tls_ca, tls_certificate and tls_key are required together";
    let file = |key| section.optional_text(key).ok_or_else(|| section.invalid(key, allowed));
    match ["tls_ca", "tls_certificate", "tls_key"].map(file) {
        [Err(_), Err(_), Err(_)] => Ok(None),
        [ca, certificate, key] => Ok(Some(TlsFiles { ca: ca?, certificate: certificate?, key: key? })),
    }
}

/// Errors must not contain the secret.
fn read_secret(section: &Section<'_>) -> Result<Option<Secret>, ConfigError> {
    let (key, secret) = match (section.text("secret"), section.text("secret_file")) {
        ("", "") => return Ok(None),
        (secret, "") => ("secret", secret.as_bytes().to_vec()),
        ("", file) => ("secret_file", section.read_file("secret_file", file)?.trim_ascii_end().to_vec()),
        _ => return Err(section.invalid("secret_file", "empty, because cluster.secret is set")),
    };
    if !SECRET_BYTES.contains(&secret.len()) {
        let found = format!("a secret of {} bytes", secret.len());
        return Err(section.invalid_as(key, &found, "8 to 1024 bytes long"));
    }
    Ok(Some(Secret(secret)))
}

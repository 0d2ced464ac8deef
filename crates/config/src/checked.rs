//! The validated configuration: typed values within their allowed ranges.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use warren_storage::SyncPolicy;

use super::ConfigError;
use super::cluster::ClusterConfig;
use super::effective::EffectiveConfig;
use super::network::{HttpConfig, IP_NETWORK, IpNetwork, PATH_PREFIX, TlsConfig};
use super::oauth2::Oauth2;
use super::overlay::Overlay;
use super::ports::Protocols;
use super::recovery::Recovery;
use super::section::{BIND_ADDRESS, SHORT_STRING, Section, TextForm};
use super::values::Sources;

pub(super) const NODE_NAME: TextForm<String> = TextForm {
    allowed: "1 to 64 letters, digits or . _ - @",
    parse: |name| {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte));
        (is_plain && (1..=64).contains(&name.len())).then(|| name.to_owned())
    },
};

const LOG_FILTER: TextForm<String> = TextForm {
    allowed: "a level such as \"info\", or \"off\"",
    parse: |filter| (!filter.trim().is_empty()).then(|| filter.to_owned()),
};

/// All settings of one node, by their tables. Values of the command line have already replaced those of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub node: Node,
    pub listener: Listener,
    /// `[tls]`; `None` without certificates.
    pub tls: Option<TlsConfig>,
    /// `proxy_protocol.trusted`: proxies that may set the client address with a PROXY header.
    pub trusted_proxies: Vec<IpNetwork>,
    pub protocols: Protocols,
    pub management: HttpConfig,
    /// `management.load_definitions`: a definitions file, or a folder of them, that is imported at each start.
    pub load_definitions: Option<PathBuf>,
    /// `management.skip_unchanged_definitions`: whether a start imports these files only if they have changed.
    pub skips_unchanged_definitions: bool,
    /// `management.requests_per_user`: maximum number of concurrent HTTP requests of one user.
    pub management_requests_per_user: usize,
    /// `management.path_prefix`: empty, or a path such as `/mq`.
    pub management_path_prefix: String,
    pub metrics: HttpConfig,
    /// `metrics.per_object`: whether `/metrics` has the samples of each object instead of their sums.
    pub has_metrics_per_object: bool,
    pub limits: Limits,
    pub memory: Memory,
    pub disk: Disk,
    pub undeliverable: Undeliverable,
    pub storage: Storage,
    pub recovery: Recovery,
    pub security: Security,
    pub logging: Logging,
    /// `[cluster]`; `None` for a single node.
    pub cluster: Option<ClusterConfig>,
}

/// Identity and data directory of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Directory for all persistent data.
    pub data_dir: PathBuf,
    /// Node name, as operators see it.
    pub name: String,
    /// The name of the cluster, unless the global parameter gives another; `None` generates one.
    pub cluster_name: Option<String>,
    /// Number of shards; 0 means one per core.
    pub shards: u16,
    /// Time after which a single node finalizes an upgrade; 0 means only by command.
    pub finalize_upgrade_after_s: u64,
    /// Default queue type that vhosts get when they are created without one; `None` means classic.
    pub default_queue_type: Option<&'static str>,
    /// A quorum queue accepts a declaration of a classic queue with its name.
    pub relaxed_redeclaration: bool,
    /// Set by `--temporary`. There is no key for it, because it lets administrators delete everything with one request.
    pub is_temporary: bool,
}

impl Node {
    fn read(section: &Section<'_>, cluster: Option<&Section<'_>>) -> Result<Self, ConfigError> {
        let name = section.parse("name", &NODE_NAME)?;
        let name_in_cluster =
            cluster.map_or(Ok(None), |cluster| cluster.parse_optional("name", &NODE_NAME))?;
        let queue_types = [("classic", None), ("quorum", Some("quorum")), ("stream", Some("stream"))];
        let no_directory = || section.invalid("data_dir", "the path of a directory");
        Ok(Self {
            is_temporary: false,
            data_dir: section.optional_text("data_dir").ok_or_else(no_directory)?,
            name: name_in_cluster.unwrap_or(name),
            cluster_name: section.optional_text("cluster_name"),
            shards: section.number("shards", 0..=1024)?,
            finalize_upgrade_after_s: section.number("finalize_upgrade_after_s", 0..=31_536_000)?,
            default_queue_type: section.choice("default_queue_type", &queue_types)?,
            relaxed_redeclaration: section.flag("relaxed_redeclaration"),
        })
    }
}

/// Listeners for AMQP clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listener {
    /// Address and port of the main listener.
    pub bind: SocketAddr,
    /// Addresses and ports of additional listeners.
    pub additional_binds: Vec<SocketAddr>,
    /// Maximum number of open connections.
    pub connections_max: usize,
    /// Timeout for the connection handshake.
    pub handshake_timeout_ms: u64,
}

impl Listener {
    fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            bind: section.parse("bind", &BIND_ADDRESS)?,
            additional_binds: section.parse_list("additional_binds", &BIND_ADDRESS)?,
            connections_max: section.number("connections_max", 1..=1_000_000)?,
            handshake_timeout_ms: section.number("handshake_timeout_ms", 100..=600_000)?,
        })
    }
}

/// Limits for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of channels per connection (`connection.tune`).
    pub channel_max: u16,
    /// Maximum number of consumers per channel; 0 means no limit.
    pub channel_consumers_max: usize,
    /// Maximum frame size (`connection.tune`).
    pub frame_max_bytes: u32,
    /// Heartbeat interval in seconds (`connection.tune`); 0 disables heartbeats.
    pub heartbeat_s: u16,
    /// Time after which a client that does not read is disconnected; 0 means no limit.
    pub send_timeout_ms: u64,
    /// Time until an unacknowledged delivery is requeued; 0 means no limit.
    pub consumer_timeout_ms: u64,
    /// Maximum size of a message body.
    pub message_bytes_max: u64,
    /// Queued bytes for one connection above which its consumers receive no further deliveries.
    pub outbox_bytes: usize,
    /// Queued bytes of publishes for one shard above which it slows down publishers.
    pub mailbox_bytes: usize,
    /// Maximum size of the open transactions of one connection.
    pub transaction_bytes_max: usize,
    /// Maximum number of steps for routing one message; 0 means no limit.
    pub routing_steps_max: usize,
    /// Maximum processor time for matching the names in a vhost for one change of a policy.
    pub policy_match_ms: u64,
    /// Maximum number of copies of one message that automatic dead-lettering may create.
    pub dead_letter_copies_max: u32,
    /// Maximum size of everything that is stored although alarms block publishers.
    pub alarm_budget_bytes: u64,
}

impl Limits {
    fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            channel_max: section.number("channel_max", 1..=65_535)?,
            channel_consumers_max: section.number("channel_consumers_max", 0..=1_000_000)?,
            frame_max_bytes: section.number("frame_max_bytes", 8192..=1 << 30)?,
            heartbeat_s: section.number("heartbeat_s", 0..=65_535)?,
            send_timeout_ms: section.number("send_timeout_ms", 0..=86_400_000)?,
            consumer_timeout_ms: section.number("consumer_timeout_ms", 0..=315_360_000_000)?,
            message_bytes_max: section.number("message_bytes_max", 1..=512 << 20)?,
            outbox_bytes: section.number("outbox_bytes", 64 << 10..=1 << 30)?,
            mailbox_bytes: section.number("mailbox_bytes", 64 << 10..=4 << 30)?,
            transaction_bytes_max: section.number("transaction_bytes_max", 64 << 10..=512 << 20)?,
            routing_steps_max: section.number("routing_steps_max", 0..=1_000_000_000)?,
            policy_match_ms: section.number("policy_match_ms", 1..=60_000)?,
            // A record can hold higher numbers, so that exceeding the limit is noticed.
            dead_letter_copies_max: section.number("dead_letter_copies_max", 1..=65_000)?,
            alarm_budget_bytes: section.number("alarm_budget_bytes", 0..=1 << 30)?,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Memory {
    /// Limit for message bodies in memory, over all queues. Further bodies are stored on disk only. 0 means a share of
    /// the memory limit.
    pub messages_bytes: u64,
    /// Limit for incomplete large messages.
    pub large_messages_bytes: usize,
    /// Limit for the IDs of deduplicated messages. Above it, the oldest are forgotten.
    pub message_ids_bytes: usize,
    /// Limit for the queues, exchanges and bindings of a vhost, and again for its consumers; 0 means a share of
    /// the memory limit.
    pub vhost_bytes: usize,
    /// Memory use of the process above which publishers are blocked; 0 means a share of the machine's memory.
    pub limit_bytes: u64,
}

impl Memory {
    fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        let messages_bytes = section.number("messages_bytes", 0..=1 << 40)?;
        if (1..1 << 20).contains(&messages_bytes) {
            return Err(section.invalid("messages_bytes", "0, or at least 1048576"));
        }
        Ok(Self {
            messages_bytes,
            large_messages_bytes: section.number("large_messages_bytes", 1 << 20..=1 << 40)?,
            message_ids_bytes: section.number("message_ids_bytes", 1 << 20..=1 << 40)?,
            vhost_bytes: section.number("vhost_bytes", 0..=1 << 40)?,
            limit_bytes: section.number("limit_bytes", 0..=1 << 40)?,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// Free space in the file system of the data directory below which publishers are blocked.
    pub free_bytes_min: u64,
}

/// Confirmed messages that the broker cannot place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Undeliverable {
    pub is_kept: bool,
    pub age_max_s: u64,
    /// Limit for each vhost; 0 means that it depends on the size of the disk.
    pub bytes_max: u64,
}

impl Undeliverable {
    fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            is_kept: section.flag("keep"),
            age_max_s: section.number("age_max_s", 1..=315_360_000)?,
            bytes_max: section.number("bytes_max", 0..=1 << 50)?,
        })
    }
}

/// The node's log on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Storage {
    /// Size of one segment file.
    pub segment_bytes: u64,
    /// Log size that triggers a checkpoint. It limits how much a restart has to read.
    pub log_bytes_max: u64,
    /// When the log is synced.
    pub sync: SyncPolicy,
    /// Time after which a write or sync that has not returned counts as a disk failure.
    pub stall_timeout_ms: u64,
    /// Speed at which stored data is read to find damage; 0 if it is not.
    pub scrub_bytes_per_s: u64,
    /// Pause between two passes through the stored data.
    pub scrub_interval_s: u64,
}

impl Storage {
    fn read(section: &Section<'_>, is_in_cluster: bool) -> Result<Self, ConfigError> {
        let segment_bytes: i64 = section.number("segment_bytes", 1 << 20..=4 << 30)?;
        let interval = SyncPolicy::Interval { ms: section.number("sync_interval_ms", 1..=60_000)? };
        let policies = [("always", SyncPolicy::Always), ("interval", interval), ("os", SyncPolicy::Os)];
        let sync = section.choice("sync", &policies)?;
        if is_in_cluster && sync != SyncPolicy::Always {
            let allowed = "\"always\" with [cluster]: otherwise a node can lose its Raft log in a power failure, which can \
                           lose confirmed messages on all nodes and prevent this node from starting";
            return Err(section.invalid("sync", allowed));
        }
        Ok(Self {
            segment_bytes: segment_bytes.unsigned_abs(),
            // Two segments are the minimum: one is written while the other is being checkpointed.
            log_bytes_max: section.number("log_bytes_max", 2 * segment_bytes..=1 << 40)?,
            sync,
            stall_timeout_ms: section.number("stall_timeout_ms", 100..=3_600_000)?,
            scrub_bytes_per_s: section.number("scrub_bytes_per_s", 0..=16 << 30)?,
            scrub_interval_s: section.number("scrub_interval_s", 1..=31_536_000)?,
        })
    }
}

/// Users and authentication.
#[derive(Clone, PartialEq, Eq)]
pub struct Security {
    /// User that a new node creates.
    pub default_user: String,
    /// Plain text password of that user.
    pub default_password: String,
    /// Vhost that a new node creates. The default user has all permissions in it.
    pub default_vhost: String,
    /// Users that may log in from the local machine only.
    pub loopback_users: Vec<String>,
    /// User for clients that log in with ANONYMOUS; `None` disables the mechanism.
    pub anonymous_user: Option<String>,
    pub certificate_user: CertificateUser,
    /// OAuth 2.0 settings; `None` disables tokens.
    pub oauth2: Option<Oauth2>,
}

impl Security {
    fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        let fields = [
            ("common_name", CertificateUser::CommonName),
            ("subject", CertificateUser::Subject),
            ("dns_name", CertificateUser::DnsName),
            ("email", CertificateUser::Email),
        ];
        Ok(Self {
            default_user: section.parse("default_user", &SHORT_STRING)?,
            default_password: read_password(section)?,
            default_vhost: section.parse("default_vhost", &SHORT_STRING)?,
            loopback_users: section.parse_list("loopback_users", &SHORT_STRING)?,
            anonymous_user: section.parse_optional("anonymous_user", &SHORT_STRING)?,
            certificate_user: section.choice("certificate_user", &fields)?,
            oauth2: section.optional_table("oauth2").as_ref().map(Oauth2::read).transpose()?,
        })
    }
}

/// Errors must not contain the password.
fn read_password(section: &Section<'_>) -> Result<String, ConfigError> {
    let file_key = "default_password_file";
    let (key, password) = match section.text(file_key) {
        "" => ("default_password", section.text("default_password").to_owned()),
        file => {
            let text = String::from_utf8(section.read_file(file_key, file)?);
            let text = text.map_err(|_| section.invalid(file_key, "a text file"))?;
            (file_key, text.trim_end_matches(['\r', '\n']).to_owned())
        }
    };
    let invalid = || section.invalid_as(key, &format!("{} bytes long", password.len()), SHORT_STRING.allowed);
    (SHORT_STRING.parse)(&password).ok_or_else(invalid)
}

/// The certificate field that contains the user name (SASL EXTERNAL).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateUser {
    /// The common name of the subject.
    CommonName,
    /// The complete subject, such as `CN=client,O=Example`.
    Subject,
    /// The first DNS name.
    DnsName,
    /// The first e-mail address.
    Email,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Logging {
    /// Filter for standard error, in the syntax of `tracing`.
    pub filter: String,
    pub format: LogFormat,
    /// Filter for log lines that are published to the exchange `amq.rabbitmq.log`.
    pub exchange: String,
    /// Maximum number of lines about clients with the same text per minute; 0 means no limit.
    pub client_lines_per_minute: u64,
}

impl Logging {
    fn read(section: &Section<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            filter: section.parse("filter", &LOG_FILTER)?,
            format: section.choice("format", &[("text", LogFormat::Text), ("json", LogFormat::Json)])?,
            exchange: section.parse("exchange", &LOG_FILTER)?,
            client_lines_per_minute: section.number("client_lines_per_minute", 0..=1_000_000)?,
        })
    }
}

/// Format of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

impl Config {
    /// Reads and validates the file at `path`, or returns the defaults.
    ///
    /// # Errors
    /// If the file cannot be read or parsed, contains an unknown key or an invalid value.
    pub fn load(path: Option<&Path>) -> Result<Self, ConfigError> {
        Self::load_with_overlays(path, &[]).map(|(config, _)| config)
    }

    /// Like [`Self::load`], but `overlays` replace values of the file, later ones first. Also returns all
    /// effective settings.
    ///
    /// # Errors
    /// As for [`Self::load`], also for the overlays.
    pub fn load_with_overlays(
        path: Option<&Path>,
        overlays: &[Overlay],
    ) -> Result<(Self, EffectiveConfig), ConfigError> {
        let Some(file) = path else { return Self::from_text(None, "", overlays) };
        let text = std::fs::read_to_string(file).map_err(|problem| {
            ConfigError(format!("cannot read the configuration {}: {problem}", file.display()))
        })?;
        Self::from_text(path, &text, overlays)
    }

    /// Validates `text`; `file` is only used in errors.
    #[cfg(test)]
    pub(super) fn parse(file: &Path, text: &str) -> Result<Self, ConfigError> {
        Self::from_text(Some(file), text, &[]).map(|(config, _)| config)
    }

    fn from_text(
        file: Option<&Path>,
        text: &str,
        overlays: &[Overlay],
    ) -> Result<(Self, EffectiveConfig), ConfigError> {
        let sources = Sources { file, text, overlays };
        let values = sources.values()?;
        Ok((Self::read(&Section::root(&sources, values.clone()))?, EffectiveConfig(values)))
    }

    pub(super) fn read(root: &Section<'_>) -> Result<Self, ConfigError> {
        let (cluster, management) = (root.optional_table("cluster"), root.table("management"));
        Ok(Self {
            node: Node::read(&root.table("node"), cluster.as_ref())?,
            listener: Listener::read(&root.table("listener"))?,
            tls: TlsConfig::read(root)?,
            trusted_proxies: root.table("proxy_protocol").parse_list("trusted", &IP_NETWORK)?,
            protocols: Protocols::read(root)?,
            management: HttpConfig::read(&management)?,
            load_definitions: management.optional_text("load_definitions"),
            skips_unchanged_definitions: management.flag("skip_unchanged_definitions"),
            management_requests_per_user: management.number("requests_per_user", 1..=10_000)?,
            management_path_prefix: management.parse("path_prefix", &PATH_PREFIX)?,
            metrics: HttpConfig::read(&root.table("metrics"))?,
            has_metrics_per_object: root.table("metrics").flag("per_object"),
            limits: Limits::read(&root.table("limits"))?,
            memory: Memory::read(&root.table("memory"))?,
            disk: Disk { free_bytes_min: root.table("disk").number("free_bytes_min", 0..=1 << 50)? },
            undeliverable: Undeliverable::read(&root.table("undeliverable"))?,
            storage: Storage::read(&root.table("storage"), cluster.is_some())?,
            recovery: Recovery::read(&root.table("recovery"))?,
            security: Security::read(&root.table("security"))?,
            logging: Logging::read(&root.table("logging"))?,
            cluster: cluster.as_ref().map(ClusterConfig::read).transpose()?,
        })
    }
}

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Security")
            .field("default_user", &self.default_user)
            .field("loopback_users", &self.loopback_users)
            .finish_non_exhaustive()
    }
}

//! The validated configuration: typed values within their allowed ranges.

use std::fmt;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use super::cluster::ClusterConfig;
use super::effective::EffectiveConfig;
use super::error::ConfigError;
use super::lines::line_of;
use super::network::{HttpConfig, ProxyProtocol, TlsConfig};
use super::oauth2::Oauth2;
use super::overlay::{Overlay, merge_overlays};
use super::raw;
use crate::storage::SyncPolicy;

/// All settings of one node. Values of the command line have already replaced those of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// `[node]`
    pub node: Node,
    /// `[listener]`
    pub listener: Listener,
    /// `[tls]`; `None` without certificates.
    pub tls: Option<TlsConfig>,
    /// `[proxy_protocol]`
    pub proxy_protocol: ProxyProtocol,
    /// `[management]`
    pub management: HttpConfig,
    /// `management.load_definitions`: a definitions file that is imported at each start.
    pub load_definitions: Option<PathBuf>,
    /// `management.requests_per_user`: maximum number of concurrent HTTP requests of one user.
    pub management_requests_per_user: usize,
    /// `[metrics]`
    pub metrics: HttpConfig,
    /// `[limits]`
    pub limits: Limits,
    /// `[memory]`
    pub memory: Memory,
    /// `[disk]`
    pub disk: Disk,
    /// `[storage]`
    pub storage: Storage,
    /// `[security]`
    pub security: Security,
    /// `[logging]`
    pub logging: Logging,
    /// `[cluster]`; `None` for a single node.
    pub cluster: Option<ClusterConfig>,
}

/// Identity and data directory of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// Directory for all persistent data.
    pub data_dir: PathBuf,
    /// Node name, shown to clients as the cluster name.
    pub name: String,
    /// Number of shards; 0 means one per core.
    pub shards: u16,
    /// Time after which a single node finalizes an upgrade; 0 means only by command.
    pub finalize_upgrade_after_s: u64,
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
    /// Maximum processor time for matching a new policy with all names in its vhost.
    pub policy_match_ms: u64,
    /// Maximum number of copies of one message that automatic dead-lettering may create.
    pub dead_letter_copies_max: u32,
}

/// Memory limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Memory {
    /// Limit for message bodies in memory, over all queues. Further bodies are stored on disk only.
    pub messages_bytes: u64,
    /// Limit for incomplete large messages.
    pub large_messages_bytes: usize,
    /// Limit for the IDs of deduplicated messages. Above it, the oldest are forgotten.
    pub message_ids_bytes: usize,
    /// Memory use of the process above which publishers are blocked; 0 means a share of the machine's memory.
    pub limit_bytes: u64,
}

/// Disk space limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// Free space in the file system of the data directory below which publishers are blocked.
    pub free_bytes_min: u64,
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
}

/// Users and authentication.
#[derive(Clone, PartialEq, Eq)]
pub struct Security {
    /// User that a new node creates.
    pub default_user: String,
    /// Plain text password of that user.
    pub default_password: String,
    /// Users that may log in from the local machine only.
    pub loopback_users: Vec<String>,
    /// User for clients that log in with ANONYMOUS; `None` disables the mechanism.
    pub anonymous_user: Option<String>,
    /// Certificate field that contains the user name.
    pub certificate_user: CertificateUser,
    /// OAuth 2.0 settings; `None` disables tokens.
    pub oauth2: Option<Oauth2>,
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

/// Logging.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Logging {
    /// Filter for standard error, in the syntax of `tracing`.
    pub filter: String,
    /// Format of a log line.
    pub format: LogFormat,
    /// Filter for log lines that are published to the exchange `amq.rabbitmq.log`.
    pub exchange: String,
    /// Maximum number of lines about clients with the same text per minute; 0 means no limit.
    pub client_lines_per_minute: u64,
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
        let text = path.map_or_else(|| Ok(String::new()), std::fs::read_to_string);
        let text = text.map_err(|source| ConfigError::Unreadable {
            file: path.map(Path::to_owned).unwrap_or_default(),
            source,
        })?;
        Self::from_text(path, &text, overlays)
    }

    /// Validates `text`; `file` is only used in errors.
    #[cfg(test)]
    pub(super) fn parse(file: &Path, text: &str) -> Result<Self, ConfigError> {
        Self::from_text(Some(file), text, &[]).map(|(config, _)| config)
    }

    pub(super) fn from_text(
        file: Option<&Path>,
        text: &str,
        overlays: &[Overlay],
    ) -> Result<(Self, EffectiveConfig), ConfigError> {
        let raw: raw::RawConfig = toml::from_str(text).map_err(|problem| ConfigError::Malformed {
            file: file.map(Path::to_owned).unwrap_or_default(),
            detail: problem.to_string(),
        })?;
        let all = merge_overlays(&raw, overlays)?;
        let raw = all
            .clone()
            .try_into()
            .map_err(|error: toml::de::Error| ConfigError::Inconsistent(error.to_string()))?;
        let config = Validator { file, text, overlays }.validate(raw)?;
        Ok((config, EffectiveConfig(all)))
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

impl LogFormat {
    /// Returns the name used in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Json => "json",
        }
    }
}

impl FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err("\"text\" or \"json\"".to_owned()),
        }
    }
}

/// Validates one file, with one method per table.
pub(super) struct Validator<'a> {
    file: Option<&'a Path>,
    text: &'a str,
    overlays: &'a [Overlay],
}

impl Validator<'_> {
    fn validate(&self, raw: raw::RawConfig) -> Result<Config, ConfigError> {
        let tls = self.tls(&raw)?;
        let mut node = self.node(raw.node)?;
        if let Some(cluster) = raw.cluster.as_ref().filter(|cluster| !cluster.name.is_empty()) {
            self.check_name("cluster.name", &cluster.name)?;
            node.name.clone_from(&cluster.name);
        }
        Ok(Config {
            node,
            listener: self.listener(&raw.listener)?,
            tls,
            proxy_protocol: self.proxy_protocol(&raw.proxy_protocol)?,
            management: self.management(&raw.management)?,
            load_definitions: Some(raw.management.load_definitions.as_str())
                .filter(|path| !path.is_empty())
                .map(PathBuf::from),
            management_requests_per_user: self.number(
                "management.requests_per_user",
                raw.management.requests_per_user,
                1..=10_000,
            )?,
            metrics: self.metrics(&raw.metrics)?,
            limits: self.limits(&raw.limits)?,
            memory: self.memory(&raw.memory)?,
            disk: self.disk(&raw.disk)?,
            storage: self.storage(&raw.storage, raw.cluster.is_some())?,
            security: self.security(raw.security)?,
            logging: self.logging(raw.logging)?,
            cluster: raw.cluster.map(|cluster| self.cluster(cluster)).transpose()?,
        })
    }

    fn node(&self, raw: raw::Node) -> Result<Node, ConfigError> {
        if raw.data_dir.is_empty() {
            return Err(self.invalid_text("node.data_dir", &raw.data_dir, "the path of a directory"));
        }
        self.check_name("node.name", &raw.name)?;
        Ok(Node {
            data_dir: PathBuf::from(raw.data_dir),
            name: raw.name,
            shards: self.number("node.shards", raw.shards, 0..=1024)?,
            finalize_upgrade_after_s: self.number(
                "node.finalize_upgrade_after_s",
                raw.finalize_upgrade_after_s,
                0..=31_536_000,
            )?,
        })
    }

    fn listener(&self, raw: &raw::Listener) -> Result<Listener, ConfigError> {
        let additional = raw.additional_binds.iter();
        Ok(Listener {
            bind: self.bind("listener.bind", &raw.bind, 5672)?,
            additional_binds: additional
                .map(|bind| self.bind("listener.additional_binds", bind, 5672))
                .collect::<Result<_, _>>()?,
            connections_max: self.number("listener.connections_max", raw.connections_max, 1..=1_000_000)?,
            handshake_timeout_ms: self.number(
                "listener.handshake_timeout_ms",
                raw.handshake_timeout_ms,
                100..=600_000,
            )?,
        })
    }

    fn limits(&self, raw: &raw::Limits) -> Result<Limits, ConfigError> {
        let in_memory = 64 << 10..=1 << 30;
        Ok(Limits {
            channel_max: self.number("limits.channel_max", raw.channel_max, 1..=65_535)?,
            channel_consumers_max: self.number(
                "limits.channel_consumers_max",
                raw.channel_consumers_max,
                0..=1_000_000,
            )?,
            frame_max_bytes: self.number("limits.frame_max_bytes", raw.frame_max_bytes, 8192..=1 << 30)?,
            heartbeat_s: self.number("limits.heartbeat_s", raw.heartbeat_s, 0..=65_535)?,
            send_timeout_ms: self.number("limits.send_timeout_ms", raw.send_timeout_ms, 0..=86_400_000)?,
            consumer_timeout_ms: self.number(
                "limits.consumer_timeout_ms",
                raw.consumer_timeout_ms,
                0..=315_360_000_000,
            )?,
            message_bytes_max: self.number(
                "limits.message_bytes_max",
                raw.message_bytes_max,
                1..=512 << 20,
            )?,
            outbox_bytes: self.number("limits.outbox_bytes", raw.outbox_bytes, in_memory)?,
            mailbox_bytes: self.number("limits.mailbox_bytes", raw.mailbox_bytes, 64 << 10..=4 << 30)?,
            transaction_bytes_max: self.number(
                "limits.transaction_bytes_max",
                raw.transaction_bytes_max,
                64 << 10..=512 << 20,
            )?,
            routing_steps_max: self.number(
                "limits.routing_steps_max",
                raw.routing_steps_max,
                0..=1_000_000_000,
            )?,
            policy_match_ms: self.number("limits.policy_match_ms", raw.policy_match_ms, 1..=60_000)?,
            dead_letter_copies_max: self.number(
                "limits.dead_letter_copies_max",
                raw.dead_letter_copies_max,
                // A record can hold higher numbers, so that exceeding the limit is noticed.
                1..=16_000_000,
            )?,
        })
    }

    fn memory(&self, raw: &raw::Memory) -> Result<Memory, ConfigError> {
        let messages_bytes = self.number("memory.messages_bytes", raw.messages_bytes, 1 << 20..=1 << 40)?;
        let large_messages_bytes =
            self.number("memory.large_messages_bytes", raw.large_messages_bytes, 1 << 20..=1 << 40)?;
        let message_ids_bytes =
            self.number("memory.message_ids_bytes", raw.message_ids_bytes, 1 << 20..=1 << 40)?;
        let limit_bytes = self.number("memory.limit_bytes", raw.limit_bytes, 0..=1 << 40)?;
        Ok(Memory { messages_bytes, large_messages_bytes, message_ids_bytes, limit_bytes })
    }

    fn disk(&self, raw: &raw::Disk) -> Result<Disk, ConfigError> {
        let free_bytes_min = self.number("disk.free_bytes_min", raw.free_bytes_min, 0..=1 << 50)?;
        Ok(Disk { free_bytes_min })
    }

    fn storage(&self, raw: &raw::Storage, is_in_cluster: bool) -> Result<Storage, ConfigError> {
        let segment_bytes = self.number("storage.segment_bytes", raw.segment_bytes, 1 << 20..=4 << 30)?;
        // Two segments are the minimum: one is written while the other is being checkpointed.
        let log_bytes = raw.segment_bytes * 2..=1 << 40;
        Ok(Storage {
            segment_bytes,
            log_bytes_max: self.number("storage.log_bytes_max", raw.log_bytes_max, log_bytes)?,
            sync: self.sync(raw, is_in_cluster)?,
            stall_timeout_ms: self.number(
                "storage.stall_timeout_ms",
                raw.stall_timeout_ms,
                100..=3_600_000,
            )?,
        })
    }

    fn sync(&self, raw: &raw::Storage, is_in_cluster: bool) -> Result<SyncPolicy, ConfigError> {
        let ms = self.number("storage.sync_interval_ms", raw.sync_interval_ms, 1..=60_000)?;
        match raw.sync.as_str() {
            "always" => Ok(SyncPolicy::Always),
            "interval" | "os" if is_in_cluster => {
                let allowed = "\"always\" with [cluster]: otherwise a node can lose its Raft log in a power failure, which can \
                               lose confirmed messages on all nodes and prevent this node from starting";
                Err(self.invalid_text("storage.sync", &raw.sync, allowed))
            }
            "interval" => Ok(SyncPolicy::Interval { ms }),
            "os" => Ok(SyncPolicy::Os),
            other => Err(self.invalid_text("storage.sync", other, "\"always\", \"interval\" or \"os\"")),
        }
    }

    fn security(&self, raw: raw::Security) -> Result<Security, ConfigError> {
        self.check_short_string("security.default_user", &raw.default_user)?;
        let (key, default_password) = match raw.default_password_file.as_str() {
            "" => ("security.default_password", raw.default_password),
            file => ("security.default_password_file", self.read_password(file)?),
        };
        // Errors must not contain the password.
        if !(1..=255).contains(&default_password.len()) {
            return Err(self.invalid_value(
                key,
                format!("{} bytes", default_password.len()),
                "1 to 255 bytes",
            ));
        }
        for user in &raw.loopback_users {
            self.check_short_string("security.loopback_users", user)?;
        }
        if !raw.anonymous_user.is_empty() {
            self.check_short_string("security.anonymous_user", &raw.anonymous_user)?;
        }
        let certificate_user = match raw.certificate_user.as_str() {
            "common_name" => CertificateUser::CommonName,
            "subject" => CertificateUser::Subject,
            "dns_name" => CertificateUser::DnsName,
            "email" => CertificateUser::Email,
            other => {
                let allowed = "\"common_name\", \"subject\", \"dns_name\" or \"email\"";
                return Err(self.invalid_text("security.certificate_user", other, allowed));
            }
        };
        Ok(Security {
            anonymous_user: (!raw.anonymous_user.is_empty()).then_some(raw.anonymous_user),
            certificate_user,
            oauth2: raw.oauth2.map(|oauth2| self.oauth2(oauth2)).transpose()?,
            default_user: raw.default_user,
            default_password,
            loopback_users: raw.loopback_users,
        })
    }

    /// Reads a password file without trailing line breaks.
    fn read_password(&self, file: &str) -> Result<String, ConfigError> {
        let text = std::fs::read_to_string(file).map_err(|problem| {
            let found = format!("{file:?} ({problem})");
            self.invalid_value("security.default_password_file", found, "a readable text file")
        })?;
        Ok(text.trim_end_matches(['\r', '\n']).to_owned())
    }

    fn logging(&self, raw: raw::Logging) -> Result<Logging, ConfigError> {
        for (key, filter) in [("logging.filter", &raw.filter), ("logging.exchange", &raw.exchange)] {
            if filter.trim().is_empty() {
                return Err(self.invalid_text(key, filter, "a level such as \"info\", or \"off\""));
            }
        }
        let format = raw
            .format
            .parse()
            .map_err(|allowed: String| self.invalid_text("logging.format", &raw.format, &allowed))?;
        let client_lines_per_minute =
            self.number("logging.client_lines_per_minute", raw.client_lines_per_minute, 0..=1_000_000)?;
        Ok(Logging { filter: raw.filter, format, exchange: raw.exchange, client_lines_per_minute })
    }

    /// Checks the range of a number. Each range fits into its type, so the conversion cannot fail within it.
    pub(super) fn number<T: TryFrom<i64>>(
        &self,
        key: &'static str,
        found: i64,
        allowed: RangeInclusive<i64>,
    ) -> Result<T, ConfigError> {
        T::try_from(found).ok().filter(|_| allowed.contains(&found)).ok_or_else(|| {
            self.invalid_value(key, found.to_string(), &format!("{} to {}", allowed.start(), allowed.end()))
        })
    }

    /// Checks the name of a node.
    pub(super) fn check_name(&self, key: &'static str, found: &str) -> Result<(), ConfigError> {
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
        if (1..=64).contains(&found.len()) && found.bytes().all(plain) {
            return Ok(());
        }
        Err(self.invalid_text(key, found, "1 to 64 letters, digits or . _ - @"))
    }

    /// Checks that a name fits into an AMQP short string.
    pub(super) fn check_short_string(&self, key: &'static str, found: &str) -> Result<(), ConfigError> {
        if (1..=255).contains(&found.len()) {
            return Ok(());
        }
        Err(self.invalid_text(key, found, "1 to 255 bytes"))
    }

    pub(super) fn invalid_text(&self, key: &'static str, found: &str, allowed: &str) -> ConfigError {
        self.invalid_value(key, format!("{found:?}"), allowed)
    }

    pub(super) fn invalid_value(&self, key: &'static str, found: String, allowed: &str) -> ConfigError {
        let overlay = self.overlays.iter().rfind(|overlay| overlay.key == key);
        ConfigError::InvalidValue {
            file: self.file.map(Path::to_owned),
            line: if overlay.is_none() {
                line_of(self.text, key).and_then(|line| line.try_into().ok())
            } else {
                None
            },
            setting: overlay.map(|overlay| overlay.setting.clone()),
            key: key.into(),
            found: found.into(),
            allowed: allowed.to_owned(),
        }
    }
}

//! Translates RabbitMQ's settings to Warren's. The result consists of overlays, so Warren's usual checks apply, and their
//! errors name RabbitMQ's key with its file and line.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::Ipv6Addr;

use toml::{Table, Value};
use warren_config::{Config, Overlay, Unit};

use super::conf::{Entries, Entry};
use super::refusals;

/// The key that replaces the size of the memory in relative thresholds.
pub(super) const ASSUMED_MEMORY: &str = "total_memory_available_override_value";

/// Keys whose values need no change. Warren understands RabbitMQ's units of sizes.
const SAME: [(&str, &str); 16] = [
    ("default_user", "security.default_user"),
    ("default_pass", "security.default_password"),
    ("default_vhost", "security.default_vhost"),
    ("cluster_name", "node.cluster_name"),
    ("default_queue_type", "node.default_queue_type"),
    ("quorum_queue.property_equivalence.relaxed_checks_on_redeclaration", "node.relaxed_redeclaration"),
    ("definitions.skip_if_unchanged", "management.skip_unchanged_definitions"),
    ("heartbeat", "limits.heartbeat_s"),
    ("management.enabled", "management.enabled"),
    ("management.path_prefix", "management.path_prefix"),
    ("prometheus.enabled", "metrics.enabled"),
    ("prometheus.return_per_object_metrics", "metrics.per_object"),
    ("stomp.default_vhost", "stomp.default_vhost"),
    ("mqtt.vhost", "mqtt.vhost"),
    ("mqtt.exchange", "mqtt.exchange"),
    ("mqtt.prefetch", "mqtt.prefetch"),
];

/// Warren's settings for those of RabbitMQ.
pub(super) struct Translation {
    pub(super) overlays: Vec<Overlay>,
    /// The entries that have no effect.
    pub(super) ignored: Vec<Entry>,
}

impl Translation {
    pub(super) fn of(mut entries: Entries) -> Result<Self, String> {
        let mut ignored = refusals::check(&mut entries)?;
        let mut translator = Translator { entries, overlays: Vec::new() };
        translator.logins()?;
        translator.limits()?;
        translator.resources()?;
        translator.amqp_listeners()?;
        translator.http_listeners("management", "management", 15672)?;
        translator.http_listeners("prometheus", "metrics", 15692)?;
        translator.protocol_listeners("stomp")?;
        translator.protocol_listeners("mqtt")?;
        translator.topic_mapping()?;
        translator.tls()?;
        translator.definitions()?;
        translator.logging()?;
        refusals::check_untranslated(&translator.entries)?;
        ignored.extend(translator.entries.iter().cloned());
        Ok(Self { ignored, overlays: translator.overlays })
    }

    /// Translates entries that set the threshold of one alarm.
    pub(super) fn of_threshold(entries: Entries) -> Result<Overlay, String> {
        let mut translator = Translator { entries, overlays: Vec::new() };
        translator.resources()?;
        translator
            .overlays
            .pop()
            .ok_or_else(|| "the total memory size is unknown; set an absolute limit".to_owned())
    }

    /// Checks the settings and formats them as `warren.toml`.
    pub(super) fn to_toml(&self) -> Result<String, String> {
        let (_, effective) =
            Config::load_with_overlays(None, &self.overlays).map_err(|error| error.to_string())?;
        let mut text =
            "# Translated from RabbitMQ's configuration by `warren config from-rabbitmq`.\n".to_owned();
        if !self.ignored.is_empty() {
            text.push_str("\n# These keys are ignored:\n");
            for entry in &self.ignored {
                let _ =
                    writeln!(text, "# {} = {}", entry.key(), entry.value().replace(char::is_control, " "));
            }
        }
        let mut overlays: Vec<_> = self.overlays.iter().collect();
        overlays.sort_by_key(|overlay| &overlay.key);
        let mut current = "";
        for overlay in overlays {
            let Some((table, name)) = overlay.key.split_once('.') else { continue };
            let Some(value) = effective.value(table, name) else { continue };
            if std::mem::replace(&mut current, table) != table {
                let _ = writeln!(text, "\n[{table}]");
            }
            let line = Table::from_iter([(name.to_owned(), value.clone())]);
            let _ = write!(text, "# From {}\n{line}", overlay.setting);
        }
        Ok(text.trim_end().to_owned())
    }
}

struct Translator {
    /// The entries that are not translated yet.
    entries: Entries,
    overlays: Vec<Overlay>,
}

impl Translator {
    fn set(&mut self, key: &str, value: impl ToString, from: &Entry) {
        self.overlays.push(Overlay {
            setting: from.describe(),
            key: key.to_owned(),
            value: value.to_string(),
        });
    }

    fn is_set(&self, key: &str) -> bool {
        self.overlays.iter().any(|overlay| overlay.key == key)
    }

    fn logins(&mut self) -> Result<(), String> {
        // `refusals` has checked that these describe what Warren does.
        for prefix in ["auth_backends", "default_permissions", "default_user_tags.administrator"] {
            self.entries.remove_below(prefix);
        }
        let (entries, mut users) = (self.entries.take_below("loopback_users")?, BTreeSet::from(["guest"]));
        for entry in &entries {
            match entry.key().split_once('.') {
                Some((_, user)) if entry.flag()? => drop(users.insert(user)),
                Some((_, user)) => drop(users.remove(user)),
                None if entry.value() == "none" => users.clear(),
                None => return Err(entry.invalid("none; name users with loopback_users.NAME = true")),
            }
        }
        if let Some(entry) = entries.last() {
            self.set("security.loopback_users", Value::from(Vec::from_iter(users)), entry);
        }
        for (from, key) in SAME {
            if let Some(entry) = self.entries.take(from)? {
                self.set(key, entry.value(), &entry);
            }
        }
        Ok(())
    }

    /// Translates limits. Where RabbitMQ allows more than Warren, or no limit, Warren's largest value applies.
    fn limits(&mut self) -> Result<(), String> {
        if let Some(entry) = self.entries.take("channel_max")? {
            self.set(
                "limits.channel_max",
                if entry.value() == "0" { "65535" } else { entry.value() },
                &entry,
            );
        }
        if let Some(entry) = self.entries.take("connection_max")? {
            let count = if entry.value() == "infinity" { "1000000" } else { entry.value() };
            self.set("listener.connections_max", count, &entry);
        }
        if let Some(entry) = self.entries.take("frame_max")? {
            let bytes = Some(size_bytes(&entry)?).filter(|bytes| *bytes > 0).unwrap_or(u64::MAX);
            self.set("limits.frame_max_bytes", bytes.clamp(8192, 1 << 30), &entry);
        }
        if let Some(entry) = self.entries.take("max_message_size")? {
            self.set("limits.message_bytes_max", size_bytes(&entry)?.min(512 << 20), &entry);
        }
        if let Some(entry) = self.entries.take("stomp.max_frame_size")? {
            self.set("stomp.frame_bytes_max", size_bytes(&entry)?.clamp(8192, 512 << 20), &entry);
        }
        if let Some(entry) = self.entries.take("mqtt.max_session_expiry_interval_seconds")? {
            // Ten years, the longest `x-expires`.
            let seconds = if entry.value() == "infinity" { "315360000" } else { entry.value() };
            self.set("mqtt.session_expiry_s_max", seconds, &entry);
        }
        // The name of that setting before RabbitMQ 3.13.
        if let Some(entry) = self.entries.take("mqtt.subscription_ttl")? {
            let seconds = match entry.value() {
                "undefined" => 315_360_000,
                ms => {
                    ms.parse::<u64>().map_err(|_| entry.invalid("a number of milliseconds"))?.div_ceil(1000)
                }
            };
            self.set("mqtt.session_expiry_s_max", seconds, &entry);
        }
        if let Some(entry) = self.entries.take("consumer_timeout")? {
            let timeout_ms = match entry.value() {
                "false" | "undefined" | "infinity" => 0,
                number => number.parse::<u64>().map_err(|_| entry.invalid("a number of milliseconds"))?,
            };
            self.set("limits.consumer_timeout_ms", timeout_ms.min(315_360_000_000), &entry);
        }
        Ok(())
    }

    /// Translates the thresholds of the alarms. As in RabbitMQ, an absolute one wins over a relative one, and both
    /// relative ones are shares of the memory.
    fn resources(&mut self) -> Result<(), String> {
        let assumed = self.entries.take(ASSUMED_MEMORY)?;
        let memory_bytes = assumed.as_ref().map(size_bytes).transpose()?.or_else(warren_server::memory_bytes);
        // A watermark of 0 blocks all publishers in RabbitMQ, but selects the default in Warren.
        for (from, key, bytes_min) in [
            ("vm_memory_high_watermark", "memory.limit_bytes", 1),
            ("disk_free_limit", "disk.free_bytes_min", 0),
        ] {
            if let Some(entry) = self.entries.take(&format!("{from}.absolute"))? {
                self.set(key, size_bytes(&entry)?.max(bytes_min), &entry);
            } else if let Some(memory_bytes) = memory_bytes
                && let Some(entry) = self.entries.take(&format!("{from}.relative"))?
            {
                let share = entry.value().parse::<f64>().ok().filter(|share| (0.0..=1000.0).contains(share));
                let share = share.ok_or_else(|| entry.invalid("a fraction of the memory such as 0.6"))?;
                #[expect(
                    clippy::cast_possible_truncation,
                    clippy::cast_sign_loss,
                    reason = "the share is checked"
                )]
                let bytes = (memory_bytes as f64 * share) as u64;
                let setting =
                    format!("{}, {share} times the memory of {memory_bytes} bytes", entry.describe());
                self.overlays.push(Overlay {
                    setting,
                    key: key.to_owned(),
                    value: bytes.max(bytes_min).to_string(),
                });
            }
        }
        Ok(())
    }

    fn amqp_listeners(&mut self) -> Result<(), String> {
        let mut entries = self.entries.take_below("listeners.tcp")?;
        entries.sort_by_key(|entry| entry.key() != "listeners.tcp.default");
        if let Some(entry) = entries.first() {
            let listening = entries.iter().filter(|entry| entry.value() != "none");
            let all: Vec<_> = listening.map(|entry| address(entry.value())).collect();
            let mut addresses = Vec::new();
            for address in &all {
                // Warren's listener on `[::]` also accepts IPv4, so it cannot share its port with one on `0.0.0.0`.
                let is_covered =
                    address.strip_prefix("0.0.0.0").is_some_and(|port| all.contains(&format!("[::]{port}")));
                if !is_covered && !addresses.contains(&address.as_str()) {
                    addresses.push(address.as_str());
                }
            }
            // Warren always has a listener without TLS. For `none`, other machines cannot reach it.
            let (main, additional) = addresses.split_first().unwrap_or((&"127.0.0.1:5672", &[]));
            self.set("listener.bind", main, entry);
            if let Some(last) = entries.last().filter(|_| !additional.is_empty()) {
                self.set("listener.additional_binds", Value::from(additional.to_vec()), last);
            }
        }
        self.one_listener("listeners.ssl", "tls.bind")
    }

    /// Translates the default listener below `prefix`, or else the first one.
    fn one_listener(&mut self, prefix: &str, key: &str) -> Result<(), String> {
        let mut keys: Vec<_> = self.entries.below(prefix).map(|entry| entry.key().to_owned()).collect();
        keys.insert(0, format!("{prefix}.default"));
        if let Some(entry) = self.entries.take_first(&keys)?.filter(|entry| entry.value() != "none") {
            self.set(key, address(entry.value()), &entry);
        }
        Ok(())
    }

    /// Translates the listeners of a protocol's plugin, and those of its plugin for WebSocket.
    fn protocol_listeners(&mut self, name: &str) -> Result<(), String> {
        self.one_listener(&format!("{name}.listeners.tcp"), &format!("{name}.bind"))?;
        self.one_listener(&format!("{name}.listeners.ssl"), &format!("{name}.tls_bind"))?;
        let mut take = |key: &str| self.entries.take(&format!("web_{name}.{key}"));
        let (plain, secure) = (take("tcp.port")?.or(take("port")?), take("ssl.port")?);
        let listeners = [
            ("websocket_bind", plain, take("tcp.ip")?, take("tcp.listener")?),
            ("websocket_tls_bind", secure, take("ssl.ip")?, take("ssl.listener")?),
        ];
        for (key, port, host, listener) in listeners {
            let (key, host) = (format!("{name}.{key}"), host.as_ref().map_or("0.0.0.0", Entry::value));
            match (listener, port) {
                (Some(listener), _) if listener.value() == "none" => {}
                (Some(listener), _) => self.set(&key, address(listener.value()), &listener),
                (None, Some(port)) => self.set(&key, address(&format!("{host}:{}", port.value())), &port),
                (None, None) => {}
            }
        }
        Ok(())
    }

    /// Translates the listeners of the plugin `plugin` to those of the table `table`.
    fn http_listeners(&mut self, plugin: &str, table: &str, default_port: u16) -> Result<(), String> {
        // Before RabbitMQ 3.7.9 there was one listener, with a flag for TLS. Many files still use its keys.
        let flag = self.entries.take(&format!("{plugin}.listener.ssl"))?;
        let old_kind = if flag.as_ref().map_or(Ok(false), Entry::flag)? { "ssl" } else { "tcp" };
        for (kind, name, default_port) in
            [("ssl", "tls_bind", default_port - 1), ("tcp", "bind", default_port)]
        {
            let mut take = |name: &str| {
                let keys = [format!("{plugin}.{kind}.{name}"), format!("{plugin}.listener.{name}")];
                self.entries.take_first(if kind == old_kind { &keys } else { &keys[..1] })
            };
            let (port, host) = (take("port")?, take("ip")?);
            let Some(entry) = port
                .as_ref()
                .or(host.as_ref())
                .or_else(|| flag.as_ref().filter(|_| kind == "ssl" && old_kind == kind))
            else {
                continue;
            };
            let port = port.as_ref().map_or_else(|| default_port.to_string(), |port| port.value().to_owned());
            let host = host.as_ref().map_or("0.0.0.0", Entry::value);
            self.set(&format!("{table}.{name}"), address(&format!("{host}:{port}")), entry);
        }
        // A plugin that has only a listener for HTTPS does not serve HTTP.
        let (plain, secure) = (format!("{table}.bind"), format!("{table}.tls_bind"));
        if let Some(https) =
            self.overlays.iter().find(|overlay| overlay.key == secure).filter(|_| !self.is_set(&plain))
        {
            self.overlays.push(Overlay { setting: https.setting.clone(), key: plain, value: String::new() });
        }
        Ok(())
    }

    /// Translates the certificates. Without a listener for TLS, RabbitMQ does not open their files, so they are ignored.
    fn tls(&mut self) -> Result<(), String> {
        if !self.overlays.iter().any(|overlay| overlay.key == "tls.bind" || overlay.key.ends_with("tls_bind"))
        {
            return Ok(());
        }
        // Warren has one certificate for all listeners.
        let prefixes = [
            "ssl_options",
            "management.ssl",
            "management.listener.ssl_opts",
            "prometheus.ssl",
            "web_stomp.ssl",
            "web_mqtt.ssl",
        ];
        for (name, key) in
            [("certfile", "tls.certificate"), ("keyfile", "tls.key"), ("password", "tls.key_password")]
        {
            if let Some(entry) =
                self.entries.take_first(&prefixes.map(|prefix| format!("{prefix}.{name}")))?
            {
                self.set(key, entry.value(), &entry);
            }
        }
        if let Some(entry) = self.entries.take("ssl_options.cacertfile")? {
            self.set("tls.ca", entry.value(), &entry);
        }
        let versions = self.entries.take_below("ssl_options.versions")?;
        if let Some(entry) =
            versions.first().filter(|_| versions.iter().all(|entry| entry.value() == "tlsv1.3"))
        {
            self.set("tls.min_version", "1.3", entry);
        }
        let is_required = self.entries.take("ssl_options.fail_if_no_peer_cert")?;
        let is_required = is_required.as_ref().map_or(Ok(false), Entry::flag)?;
        let Some(verify) = self.entries.take("ssl_options.verify")? else { return Ok(()) };
        match verify.value() {
            "verify_none" => return Ok(()),
            "verify_peer" => {
                self.set("tls.verify", if is_required { "required" } else { "optional" }, &verify);
            }
            _ => return Err(verify.invalid("verify_peer or verify_none")),
        }
        // Warren's default is the common name. With it, a certificate for `admin` would log in as that user, although
        // RabbitMQ looks for a user that is named like the whole subject.
        let Some(entry) = self.entries.take("ssl_cert_login_from")? else {
            self.set("security.certificate_user", "subject", &verify);
            return Ok(());
        };
        let name_type = self.entries.take("ssl_cert_login_san_type")?;
        let field = match (entry.value(), name_type.as_ref().map(Entry::value)) {
            ("common_name", _) => "common_name",
            ("distinguished_name", _) => "subject",
            ("subject_alternative_name" | "subject_alt_name", None | Some("dns")) => "dns_name",
            ("subject_alternative_name" | "subject_alt_name", Some("email")) => "email",
            _ => {
                return Err(entry.invalid(
                    "common_name, distinguished_name, or an alternative name of the type dns or email",
                ));
            }
        };
        self.set("security.certificate_user", field, &entry);
        Ok(())
    }

    /// The bindings and permissions of a migrating user assume RabbitMQ's mapping. Sparkplug B needs the dot in `spBv1.0`.
    fn topic_mapping(&mut self) -> Result<(), String> {
        let sparkplug = self.entries.take("mqtt.sparkplug")?;
        if !sparkplug.as_ref().map_or(Ok(false), Entry::flag)? {
            let (setting, key) = ("RabbitMQ's default".to_owned(), "mqtt.topic_mapping".to_owned());
            self.overlays.push(Overlay { setting, key, value: "rabbitmq".to_owned() });
        }
        Ok(())
    }

    fn definitions(&mut self) -> Result<(), String> {
        self.entries.remove_below("definitions.import_backend");
        let keys = ["load_definitions", "definitions.local.path", "management.load_definitions"];
        if let Some(entry) = self.entries.take_first(&keys)? {
            self.set("management.load_definitions", entry.value(), &entry);
        }
        Ok(())
    }

    fn logging(&mut self) -> Result<(), String> {
        let filter = |level: &Entry| {
            log_filter(level.value())
                .ok_or_else(|| level.invalid("debug, info, warning, error, critical or none"))
        };
        if let Some(level) = self.entries.take("log.console.level")? {
            self.set("logging.filter", filter(&level)?, &level);
        }
        if let Some(switch) = self.entries.take("log.exchange")?
            && switch.flag()?
        {
            let level = self.entries.take("log.exchange.level")?;
            self.set("logging.exchange", level.as_ref().map_or(Ok("info"), filter)?, &switch);
        }
        Ok(())
    }
}

/// Returns Warren's filter for a log level of RabbitMQ.
pub(super) fn log_filter(level: &str) -> Option<&'static str> {
    Some(match level {
        "debug" => "debug",
        "info" | "notice" => "info",
        "warning" | "warn" => "warn",
        "error" | "critical" | "alert" | "emergency" => "error",
        "none" => "off",
        _ => return None,
    })
}

fn size_bytes(entry: &Entry) -> Result<u64, String> {
    let bytes = Unit::Bytes.parse(entry.value()).and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or_else(|| entry.invalid("a size such as 512MiB or 2GB"))
}

/// Converts a listener of RabbitMQ: a port alone, or a host and a port, with IPv6 addresses not in brackets.
fn address(listener: &str) -> String {
    match listener.rsplit_once(':') {
        None => format!("0.0.0.0:{listener}"),
        Some(("auto", port)) => address(port),
        Some((host, port)) if host.parse::<Ipv6Addr>().is_ok() => format!("[{host}]:{port}"),
        Some(_) => listener.to_owned(),
    }
}

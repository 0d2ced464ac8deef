//! The parts in which `warren server --temporary` and `warren demo` differ from other brokers: their settings, their
//! data directory, their output and their end. The requests of tests are in `crates/server/src/admin/testing.rs`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::OnceLock;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use tokio::sync::oneshot;
use warren_config::{Config, Overlay, Port};

use crate::cli::print_warning;
use crate::cli::terminal::Line;

/// Segments of the log are allocated in full. With the usual size, twenty brokers would need more than a gigabyte of a
/// temporary directory that is often in memory.
const SEGMENT_BYTES_MAX: u64 = 4 << 20;

/// Adds the settings of a temporary broker to the options of its command. `config` is the configuration without them.
pub(crate) fn overlays(config: &Config, mut options: Vec<Overlay>) -> Result<Vec<Overlay>, String> {
    if config.cluster.is_some() {
        return Err(
            "--temporary cannot be used with a [cluster] section, because the other nodes would not follow \
             this node's test clock: remove the option or the section"
                .to_owned(),
        );
    }
    let has_option = |key: &str| options.iter().any(|option| option.key == key);
    let mut settings = vec![
        ("node.data_dir", directory_path()?.display().to_string()),
        // An advance of the time relies on it: one shard knows by itself when all messages have arrived.
        ("node.shards", "1".to_owned()),
        ("storage.sync", "os".to_owned()),
        ("storage.segment_bytes", config.storage.segment_bytes.min(SEGMENT_BYTES_MAX).to_string()),
        ("listener.bind", "127.0.0.1:0".to_owned()),
        ("management.enabled", "true".to_owned()),
        ("management.bind", "127.0.0.1:0".to_owned()),
        ("metrics.enabled", has_option("metrics.bind").to_string()),
    ];
    let plain_ports = Port::OPTIONAL.iter().filter(|port| !port.is_tls());
    settings.extend(plain_ports.map(|port| (port.setting, "127.0.0.1:0".to_owned())));
    settings.retain(|(key, _)| !has_option(key));
    let overlay =
        |(key, value): (&str, _)| Overlay { setting: "--temporary".to_owned(), key: key.to_owned(), value };
    options.extend(settings.into_iter().map(overlay));
    Ok(options)
}

/// Returns the path of the data directory. It is chosen once, because a reload reads the settings again.
fn directory_path() -> Result<&'static PathBuf, String> {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    let number = getrandom::u64()
        .map_err(|error| format!("cannot generate a name for the temporary directory: {error}"))?;
    Ok(PATH.get_or_init(|| std::env::temp_dir().join(format!("warren-{number:016x}"))))
}

/// The data directory of a temporary broker. Dropping it deletes the directory.
pub(crate) struct Directory(PathBuf);

impl Directory {
    /// Creates the directory, or returns `None` if the broker is not temporary.
    pub(crate) fn create(config: &Config) -> Result<Option<Self>, String> {
        if !config.node.is_temporary {
            return Ok(None);
        }
        let path = config.node.data_dir.clone();
        warren_platform::private::create_private_dir(&path).map_err(|error| {
            format!(
                "cannot create the temporary directory {}: {error}; set TMPDIR to another place",
                path.display()
            )
        })?;
        Ok(Some(Self(path)))
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            print_warning(&format!("cannot delete the temporary directory {}: {error}", self.0.display()));
        }
    }
}

/// Waits until standard input is closed, if `is_watched`. The system closes a pipe even if its writer is killed.
pub(crate) async fn input_closed(is_watched: bool) {
    let (closed, is_closed) = oneshot::channel();
    let read = move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        let _ = closed.send(());
    };
    // Not a task: a runtime cannot end while one of its threads reads.
    if is_watched && std::thread::Builder::new().name("stdin".to_owned()).spawn(read).is_ok() {
        let _ = is_closed.await;
    } else {
        std::future::pending::<()>().await;
    }
}

/// Prints the one line from which a test learns how to reach the broker.
pub(crate) fn print_addresses(config: &Config, amqp: SocketAddr, ports: &[(&Port, SocketAddr)]) {
    let http_url = config.management.bind.map(|address| format!("http://{}", reachable(address)));
    let mut line =
        json!({"amqp_url": amqp_url(config, amqp), "http_url": http_url, "pid": std::process::id()});
    for (port, address) in ports.iter().filter(|(port, _)| !port.is_tls() && Port::OPTIONAL.contains(port)) {
        let (protocol, address) = (port.protocol.name().to_lowercase(), reachable(*address));
        if port.is_websocket() {
            line[format!("web_{protocol}_url")] = json!(format!("ws://{address}/ws"));
        } else {
            line[format!("{protocol}_url")] = json!(format!("{protocol}://{address}"));
        }
    }
    Line::json(&line).print();
}

/// Returns the URL with which the default user opens the default vhost.
pub(crate) fn amqp_url(config: &Config, address: SocketAddr) -> String {
    let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
    let security = &config.security;
    let (user, password) = (encode(&security.default_user), encode(&security.default_password));
    format!("amqp://{user}:{password}@{}/{}", reachable(address), encode(&security.default_vhost))
}

/// Returns an address at which this machine reaches a listener.
pub(crate) fn reachable(mut address: SocketAddr) -> SocketAddr {
    match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(ip) if ip.is_unspecified() => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    address
}

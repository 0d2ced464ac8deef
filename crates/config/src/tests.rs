//! Tests of the configuration: the example file shows the defaults, and errors explain what is wrong.

use std::path::Path;

use toml::{Table, Value};
use warren_storage::SyncPolicy;

use super::{Config, LogFormat};

const EXAMPLE: &str = include_str!("../../../config/warren.toml");

#[test]
fn every_key_of_the_example_has_one_line_of_comment() {
    let lines: Vec<&str> = EXAMPLE.lines().collect();
    for (number, line) in lines.iter().enumerate().filter(|(_, line)| line.contains(" = ")) {
        if line.starts_with('#') {
            continue;
        }
        let is_commented = lines[number - 1].starts_with("# ") && !lines[number - 2].starts_with('#');
        assert!(is_commented, "line {}: {line}", number + 1);
    }
}

#[test]
fn the_example_is_the_same_as_no_file() {
    assert_eq!(parse(EXAMPLE).unwrap(), Config::load(None).unwrap());
    assert_eq!(parse("").unwrap(), Config::load(None).unwrap());
}

#[test]
fn the_example_documents_the_checked_ranges() {
    let defaults = EXAMPLE.parse::<Table>().unwrap();
    for (table, key) in keys(&defaults).into_iter().filter(|(t, k)| defaults[t][k].is_integer()) {
        let comment = comment_above(&key);
        for out_of_range in [i64::MIN, i64::MAX] {
            let problem = parse(&format!("[{table}]\n{key} = {out_of_range}")).unwrap_err();
            let (_, allowed) = problem.rsplit_once("must be in the range ").unwrap();
            let is_documented = comment.contains(allowed) || key == "log_bytes_max";
            assert!(is_documented, "{table}.{key} allows {allowed}, its comment says: {comment}");
        }
    }
}

#[test]
fn values_are_read_from_the_file() {
    let config = parse(
        "[node]\ndata_dir = \"/var/lib/warren\"\nshards = 3\n[listener]\nbind = \"[::1]:5673\"\n\
         [storage]\nsync = \"interval\"\nsync_interval_ms = 20\n[logging]\nformat = \"json\"",
    )
    .unwrap();
    assert_eq!(config.node.data_dir, Path::new("/var/lib/warren"));
    assert_eq!(config.node.shards, 3);
    assert_eq!(config.listener.bind, "[::1]:5673".parse().unwrap());
    assert_eq!(config.storage.sync, SyncPolicy::Interval { ms: 20 });
    assert_eq!(config.logging.format, LogFormat::Json);
}

#[test]
fn an_error_contains_file_key_value_and_allowed_values() {
    let cases = [
        (
            "[limits]\nframe_max_bytes = 100",
            "limits.frame_max_bytes is 100, but must be in the range 8192 to 1073741824",
        ),
        ("[limits]\nchannel_max = 70000", "limits.channel_max is 70000, but must be in the range 1 to 65535"),
        ("[limits]\nheartbeat_s = -1", "limits.heartbeat_s is -1, but must be in the range 0 to 65535"),
        (
            "[storage]\nsegment_bytes = 1",
            "storage.segment_bytes is 1, but must be in the range 1048576 to 4294967296",
        ),
        ("[storage]\nsegment_bytes = 9223372036854775807", "must be in the range 1048576 to 4294967296"),
        (
            "[storage]\nlog_bytes_max = 67108864",
            "storage.log_bytes_max is 67108864, but must be in the range 134217728 to 1099511627776",
        ),
        (
            "[storage]\nsync = \"never\"",
            "storage.sync is \"never\", but must be \"always\", \"interval\" or \"os\"",
        ),
        ("[logging]\nformat = \"xml\"", "logging.format is \"xml\", but must be \"text\" or \"json\""),
        ("[listener]\nbind = \"localhost\"", "listener.bind is \"localhost\", but must be an IP address"),
        (
            "[listener]\nadditional_binds = [\"::1\"]",
            "listener.additional_binds is \"::1\", but must be an IP address and a port such as \"0.0.0.0:5672\"",
        ),
        (
            "[management]\nbind = \"15672\"",
            "management.bind is \"15672\", but must be an IP address and a port",
        ),
        (
            "[management]\npath_prefix = \"/api/mq\"",
            "management.path_prefix is \"/api/mq\", but must be a path",
        ),
        ("[management]\npath_prefix = \"/a b\"", "management.path_prefix is \"/a b\", but must be a path"),
        ("[metrics]\nbind = \"15692\"", "metrics.bind is \"15692\", but must be an IP address and a port"),
        (
            "[tls]\nbind = \"[::]:5671\"",
            "tls.certificate is \"\", but must be a PEM file, because other settings need TLS",
        ),
        (
            "[management]\ntls_bind = \"[::]:15671\"",
            "tls.certificate is \"\", but must be a PEM file, because other settings need TLS",
        ),
        (
            "[tls]\nkey = \"k\"",
            "tls.certificate is \"\", but must be a PEM file: a certificate and its key are",
        ),
        ("[tls]\nmin_version = \"1.1\"", "tls.min_version is \"1.1\", but must be \"1.2\" or \"1.3\""),
        (
            "[tls]\nverify = \"all\"",
            "tls.verify is \"all\", but must be \"none\", \"optional\" or \"required\"",
        ),
        (
            "[tls]\ncertificate = \"c\"\nkey = \"k\"\nverify = \"required\"",
            "tls.ca is \"\", but must be a PEM file, because tls.verify is \"required\"",
        ),
        (
            "[tls]\ncertificate = \"c\"\nkey = \"k\"\n[[tls.certificates]]\nnames = [\"a b\"]",
            "tls.certificates.names is \"a b\", but must be a host name such as",
        ),
        (
            "[proxy_protocol]\ntrusted = [\"10.0.0.0/40\"]",
            "proxy_protocol.trusted is \"10.0.0.0/40\", but must be an IP address or a network such as",
        ),
        ("[node]\nname = \"a b\"", "node.name is \"a b\", but must be 1 to 64 letters, digits"),
        ("[node]\ndata_dir = \"\"", "node.data_dir is \"\", but must be the path of a directory"),
        (
            "[security]\ndefault_password = \"\"",
            "security.default_password is 0 bytes long, but must be a string of 1 to 255",
        ),
        (
            "[security]\nloopback_users = [\"\"]",
            "security.loopback_users is \"\", but must be a string of 1 to 255 bytes",
        ),
        (
            "[node]\nshard = 1",
            "line 2: unknown key node.shard; the key must be one of: cluster_name, data_dir, ",
        ),
        ("[nodes]\nshards = 1", "line 1: unknown key nodes"),
        ("[node]\nshards = \"two\"", "line 2: node.shards is a quoted string, but must be a whole number"),
        ("node = 1", "node is a whole number, but must be a table"),
        ("[security]\nloopback_users = [1]", "security.loopback_users is 1, but must be"),
        ("[tls]\ncertificates = [1]", "tls.certificates is [1], but must be a list of tables"),
        ("[[tls.certificates]]\nname = []", "line 2: unknown key tls.certificates.name;"),
        ("[node\nshards = 1", "line 1"),
    ];
    for (text, expected) in cases {
        let problem = parse(text).unwrap_err();
        assert!(problem.contains(expected), "{text:?} gave: {problem}");
        assert!(problem.starts_with("configuration example.toml"), "{problem}");
    }
}

#[test]
fn an_unreadable_file_is_named() {
    let problem = Config::load(Some(Path::new("/nowhere/warren.toml"))).unwrap_err().to_string();
    assert!(problem.starts_with("cannot read the configuration /nowhere/warren.toml: "), "{problem}");
}

#[test]
fn a_password_stays_hidden() {
    let config = parse("[security]\ndefault_password = \"hidden\"").unwrap();
    assert!(!format!("{config:?}").contains("hidden"));
}

fn parse(text: &str) -> Result<Config, String> {
    Config::parse(Path::new("example.toml"), text).map_err(|problem| problem.to_string())
}

fn keys(file: &Table) -> Vec<(String, String)> {
    let tables = file.iter().filter_map(|(name, value)| Some((name, value.as_table()?)));
    let mut keys: Vec<_> = tables
        .flat_map(|(name, table): (&String, &Table)| table.keys().map(|key| (name.clone(), key.clone())))
        .collect();
    assert!(file.values().all(Value::is_table), "all keys belong to a table");
    keys.sort();
    keys
}

fn comment_above(key: &str) -> &'static str {
    let start = format!("{key} = ");
    let at = EXAMPLE.lines().position(|line| line.starts_with(&start)).unwrap();
    EXAMPLE.lines().nth(at - 1).unwrap()
}

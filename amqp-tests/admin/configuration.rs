//! Configuration by file, environment and flags: validation, and reload by SIGHUP.

use std::os::unix::net::UnixDatagram;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use crate::support::certificates::Folder;
use crate::support::codec::Decoder;
use crate::support::wire::*;

fn run_config(command: &str, text: &str, variables: &[(&str, &str)]) -> Output {
    let folder = Folder::new();
    let file = folder.put("warren.toml", text);
    Command::new(program())
        .args(["config", command])
        .arg(file)
        .envs(variables.iter().copied())
        .output()
        .expect("the program runs")
}

fn shown(text: &str, variables: &[(&str, &str)]) -> String {
    let output = run_config("show", text, variables);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

fn check_error(text: &str, variables: &[(&str, &str)]) -> String {
    let output = run_config("check", text, variables);
    assert!(!output.status.success() && output.stdout.is_empty(), "{text} with {variables:?}");
    String::from_utf8(output.stderr).expect("text")
}

#[test]
fn the_environment_overrides_the_file() {
    let text = "[node]\nname = \"of-the-file\"\n[limits]\nchannel_max = 5\n";
    assert!(shown(text, &[]).contains("name = \"of-the-file\"\n"));
    let variables = [
        ("WARREN_NODE__NAME", "of-the-environment"),
        ("WARREN_MANAGEMENT__ENABLED", "false"),
        ("WARREN_LIMITS__HEARTBEAT_S", "7"),
        ("WARREN_SECURITY__LOOPBACK_USERS", "one, two"),
        ("WARREN_CLUSTER__NAME", "node9"),
        ("WARREN_TEST_SOMETHING", "unrelated"),
    ];
    let shown = shown(text, &variables);
    for line in [
        "name = \"of-the-environment\"",
        "channel_max = 5",
        "heartbeat_s = 7",
        "enabled = false",
        "loopback_users = [\"one\", \"two\"]",
        "name = \"node9\"",
    ] {
        assert!(shown.lines().any(|found| found == line), "{line} is not in\n{shown}");
    }
}

#[test]
fn sizes_and_durations_can_have_units_in_the_file_and_in_variables() {
    let valid = [
        ("memory.limit_bytes", "4GiB", 4_i64 << 30),
        ("memory.limit_bytes", "1.5 gb", 1_500_000_000),
        ("memory.limit_bytes", "512M", 512 << 20),
        ("storage.scrub_bytes_per_s", "0.1kib", 102),
        ("limits.send_timeout_ms", "30s", 30_000),
        ("limits.send_timeout_ms", "250ms", 250),
        ("limits.consumer_timeout_ms", "1h 30m", 5_400_000),
        ("limits.heartbeat_s", "1.5min", 90),
        ("limits.heartbeat_s", "7", 7),
        ("cluster.rebuild_after_s", "7d", 604_800),
    ];
    let invalid = [
        ("memory.limit_bytes", "30s", "a size such as"),
        ("memory.limit_bytes", "GiB", "a size such as"),
        ("memory.limit_bytes", "1.2.3GB", "a size such as"),
        ("memory.limit_bytes", "99999999999999999999TB", "a size such as"),
        ("limits.heartbeat_s", "500ms", "whole seconds"),
        ("limits.send_timeout_ms", "4GiB", "a duration such as"),
        ("limits.send_timeout_ms", "1h30", "a duration such as"),
        ("limits.send_timeout_ms", "-1s", "a duration such as"),
        ("limits.send_timeout_ms", "", "a duration such as"),
    ];
    let schema = schema();
    let is_in_schema = |key: &str, text: &str| {
        let pattern =
            schema.pointer(&format!("/properties/{}/pattern", key.replace('.', "/properties/"))).unwrap();
        fancy_regex::Regex::new(pattern.as_str().unwrap()).unwrap().is_match(text).unwrap()
    };
    let variable = |key: &str| format!("WARREN_{}", key.replace('.', "__").to_uppercase());
    for (key, text, number) in valid {
        let (table, name) = key.split_once('.').unwrap();
        for shown in [shown(&format!("{key} = {text:?}"), &[]), shown("", &[(&variable(key), text)])] {
            assert_eq!(
                shown.parse::<toml::Table>().unwrap()[table][name].as_integer(),
                Some(number),
                "{text}"
            );
        }
        assert!(is_in_schema(key, text), "{text}");
    }
    for (key, text, allowed) in invalid {
        for error in
            [check_error(&format!("{key} = {text:?}"), &[]), check_error("", &[(&variable(key), text)])]
        {
            assert!(error.contains(&format!("{key} is {text:?}")) && error.contains(allowed), "{error}");
        }
    }
    assert!(!is_in_schema("memory.limit_bytes", "30s") && !is_in_schema("limits.heartbeat_s", "4GiB"));
    assert!(
        check_error("limits.frame_max_bytes = '2GiB'", &[])
            .contains("must be in the range 8192 to 1073741824")
    );
    assert!(check_error("limits.channel_max = '2k'", &[]).contains("must be a whole number"));
}

#[test]
fn listeners_can_have_host_names() {
    let config = "[listener]\nadditional_binds = [\"localhost:0\"]\n";
    let Some(broker) = Broker::own_at("localhost:0", config) else { return };
    for address in [broker.address(), &broker.additional_addresses()[0]] {
        assert!(address.starts_with("127.0.0.1:"), "{address}");
        Dial::to(address).open();
    }
    let error = check_error("[management]\nbind = \"no name:1\"\n", &[]);
    assert!(error.contains("line 2: management.bind") && error.contains("a known host name"), "{error}");
}

#[test]
fn no_setting_turns_replication_off() {
    let config = |replicas: u8| format!("[cluster]\nreplicas = {replicas}\n");
    for replicas in [1, 2] {
        let error = check_error(&config(replicas), &[]);
        assert!(error.contains("cluster.replicas") && error.contains("0, or in the range 3 to 9"), "{error}");
    }
    for replicas in [0, 3] {
        assert!(shown(&config(replicas), &[]).contains(&format!("\nreplicas = {replicas}\n")));
    }
}

fn schema() -> serde_json::Value {
    crate::support::program::run(&[], &["config", "schema"], "").json()
}

#[test]
fn the_schema_describes_every_key_with_the_limits_that_are_checked() {
    let schema = schema();
    let all_tables =
        "[cluster]\ntick_ms = 10\n[storage]\nsegment_bytes = 1048576\nlog_bytes_max = 8589934592\n";
    for (table, keys) in shown(all_tables, &[]).parse::<toml::Table>().unwrap() {
        assert_eq!(schema["properties"][&table]["additionalProperties"], false);
        for (key, value) in keys.as_table().unwrap() {
            let described = &schema["properties"][&table]["properties"][key];
            assert!(described["description"].is_string() && !described["default"].is_null(), "{table}.{key}");
            assert_eq!(value.is_integer(), described["minimum"].is_i64(), "{table}.{key}");
            let Some(maximum) = described["maximum"].as_i64() else { continue };
            let variable = format!("WARREN_{table}__{key}").to_uppercase();
            let error = check_error(all_tables, &[(&variable, &(maximum + 1).to_string())]);
            assert!(
                error.contains(&format!("must be in the range {} to {maximum}\n", described["minimum"])),
                "{error}"
            );
        }
    }
    let at = |path: &str| schema.pointer(&path.replace('.', "/properties/")).unwrap();
    assert_eq!(at(".storage.sync/enum"), &serde_json::json!(["always", "interval", "os"]));
    assert_eq!(at(".security.oauth2.leeway_s/maximum"), 600);
    assert_eq!(at(".tls.certificates/items.names/type"), "array");
}

#[test]
fn oauth2_can_be_configured_by_the_environment() {
    let variables = [
        ("WARREN_SECURITY__OAUTH2__RESOURCE_SERVER_ID", "rabbitmq"),
        ("WARREN_SECURITY__OAUTH2__JWKS_URL", "https://issuer.example/keys"),
        ("WARREN_SECURITY__OAUTH2__ALGORITHMS", "RS256, ES256"),
    ];
    let shown = shown("", &variables);
    for part in ["\"rabbitmq\"", "\"https://issuer.example/keys\"", "[\"RS256\", \"ES256\"]", "leeway_s = 5"]
    {
        assert!(shown.contains(part), "{part} is not in\n{shown}");
    }
    let wrong = [variables[0], variables[1], ("WARREN_SECURITY__OAUTH2__LEEWAY_S", "9999")];
    let error = check_error("", &wrong);
    assert!(
        error.contains("from WARREN_SECURITY__OAUTH2__LEEWAY_S: security.oauth2.leeway_s is 9999"),
        "{error}"
    );
    let error = check_error("", &[("WARREN_SECURITY__OAUTH2__ISUER", "x")]);
    assert!(error.contains("unknown key security.oauth2.isuer") && error.contains("issuer"), "{error}");
}

#[test]
fn secrets_are_hidden() {
    let text = "[security]\ndefault_password = \"hidden one\"\n[cluster]\nsecret = \"hidden two\"\n";
    let shown = shown(text, &[("WARREN_SECURITY__DEFAULT_USER", "admin")]);
    assert!(!shown.contains("hidden") && shown.contains("default_user = \"admin\""), "{shown}");
}

#[test]
fn the_default_password_can_be_read_from_a_file() {
    let folder = Folder::new();
    let file = folder.put("password", "of the file\n");
    let Some(broker) = Broker::own_with(&format!("[security]\ndefault_password_file = {file:?}\n")) else {
        return;
    };
    let dial = Dial { password: "of the file".to_owned(), ..Dial::to(broker.address()) };
    dial.open();
    let conn = Dial::to(broker.address()).send_start_ok();
    assert_eq!(conn.next(0).method().close().code, 403);
}

#[test]
fn errors_name_the_file_the_line_and_the_allowed_values() {
    let cases: [(&str, &[&str]); 4] = [
        (
            "[node]\n\n[limits]\nchannel_max = 0\n",
            &["warren.toml, line 4: limits.channel_max is 0, but must be in the range 1 to 65535"],
        ),
        ("[node]\nnam = \"x\"\n", &["warren.toml", "line 2", "unknown key node.nam;", "data_dir"]),
        ("[node]\nname = 5\n", &["warren.toml", "line 2", "node.name is a whole number", "a quoted string"]),
        ("[node\n", &["warren.toml", "line 1"]),
    ];
    for (text, expected) in cases {
        let error = check_error(text, &[]);
        for part in expected {
            assert!(error.contains(part), "{part} is not in {error}");
        }
    }
    let cases = [
        (
            ("WARREN_LIMITS__CHANNEL_MAX", "0"),
            "from WARREN_LIMITS__CHANNEL_MAX: limits.channel_max is 0, but must be in the range 1 to",
        ),
        (
            ("WARREN_LIMITS__CHANNEL_MAX", "many"),
            "limits.channel_max is \"many\", but must be a whole number",
        ),
        (("WARREN_LIMITS__CHANEL_MAX", "1"), "from WARREN_LIMITS__CHANEL_MAX: unknown key limits.chanel_max"),
        (("WARREN_LIMIT__CHANNEL_MAX", "1"), "unknown key limit.channel_max"),
        (("WARREN_TLS__CERTIFICATE", "/nowhere/c.pem"), "tls.key"),
    ];
    for (variable, expected) in cases {
        let error = check_error("", &[variable]);
        assert!(error.contains(expected), "{error}");
    }
    assert!(run_config("check", "[node]\nname = \"fine\"\n", &[]).status.success());
}

#[test]
fn sighup_reloads_settings_and_logs_those_that_need_a_restart() {
    let Some(broker) = Broker::own_with("[limits]\nchannel_max = 100\n") else { return };
    let offered_channels = || {
        let tune = Dial::to(broker.address()).send_start_ok().next(0).method().is((10, 30));
        Decoder(&tune.args).u16()
    };
    let before = Dial { channel_max: 100, ..Dial::to(broker.address()) }.open();
    assert_eq!(offered_channels(), 100);
    broker.rewrite_config("[limits]\nchannel_max = 50\n[listener]\nconnections_max = 77\n");
    broker.signal("HUP");
    eventually("the new limit", || (offered_channels() == 50).then_some(()));
    let line = eventually("a log line about the other setting", || {
        broker.log().lines().find(|line| line.contains("listener.connections_max")).map(str::to_owned)
    });
    assert!(line.contains("65536 -> 77") && line.contains("after a restart"), "{line}");
    before.channel(90);
    broker.rewrite_config("[limits]\nchannel_max = 0\n");
    broker.signal("HUP");
    eventually("a log line about the error", || {
        broker
            .log()
            .lines()
            .any(|line| line.contains("keeping the old one") && line.contains("line 2"))
            .then_some(())
    });
    assert_eq!(offered_channels(), 50);
}

#[test]
fn systemd_is_notified_of_readiness_and_shutdown() {
    let folder = Folder::new();
    let path = folder.path("notify");
    let manager = UnixDatagram::bind(&path).expect("a socket");
    manager.set_read_timeout(Some(Duration::from_secs(60))).expect("a socket option");
    let mut child = Command::new(program())
        .args(["server", "--bind", "127.0.0.1:0", "--management-bind", "off", "--metrics-bind", "off"])
        .arg("--data-dir")
        .arg(folder.path("data"))
        .env("NOTIFY_SOCKET", &path)
        .env("WATCHDOG_USEC", "300000")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the program runs");
    let await_notification = |text: &str| {
        let mut buffer = vec![0; 4096];
        loop {
            let count = manager.recv(&mut buffer).expect("a notification in time");
            if String::from_utf8_lossy(&buffer[..count]).lines().any(|line| line == text) {
                return;
            }
        }
    };
    await_notification("READY=1");
    await_notification("WATCHDOG=1");
    await_notification("WATCHDOG=1");
    let signalled =
        Command::new("sh").args(["-c", &format!("kill -HUP {0}; kill -TERM {0}", child.id())]).status();
    assert!(signalled.expect("sh runs").success());
    await_notification("STOPPING=1");
    assert!(child.wait().expect("it ends").success());
}

#[test]
fn the_version_contains_build_details() {
    let output = Command::new(program()).arg("--version").output().expect("the program runs");
    let version = String::from_utf8(output.stdout).expect("text");
    for text in [concat!("warren ", env!("CARGO_PKG_VERSION")), "commit:", "target:", "rustc 1."] {
        assert!(version.contains(text), "{version}");
    }
    assert!(["profile: release", "profile: dist"].iter().any(|text| version.contains(text)), "{version}");
}

//! Startup: clear errors for wrong configuration and occupied ports, and first users.

use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::json;

use crate::support::wire::*;

/// Starts a broker without HTTP listeners, which must fail, and returns its error output.
pub(crate) fn startup_error(dir: &Path, bind: &str, arguments: &[&str]) -> String {
    let arguments = [arguments, &["--management-bind", "off", "--metrics-bind", "off"]].concat();
    startup_error_with(dir, bind, &arguments)
}

/// Starts a broker, which must fail, and returns its error output.
fn startup_error_with(dir: &Path, bind: &str, arguments: &[&str]) -> String {
    let output = Command::new(program())
        .args(["server", "--data-dir"])
        .arg(dir)
        .args(["--bind", bind])
        .args(arguments)
        .output()
        .expect("the program runs");
    assert!(!output.status.success(), "startup must fail");
    assert!(output.stdout.is_empty(), "it must not report a listener");
    String::from_utf8(output.stderr).expect("text")
}

#[test]
fn the_error_for_a_port_in_use_names_the_address() {
    let dir = tempfile::tempdir().expect("a directory");
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("its address").to_string();
    let error = startup_error(dir.path(), &address, &[]);
    assert!(error.contains(&address) && error.contains("in use") && error.contains("--bind"), "{error}");
}

#[test]
fn the_error_for_an_http_port_in_use_names_the_flag() {
    let Some(broker) = Broker::own() else { return };
    let taken = [
        ("--management-bind", broker.management(), "--metrics-bind"),
        ("--metrics-bind", broker.metrics(), "--management-bind"),
    ];
    for (flag, address, other) in taken {
        TcpStream::connect(address).expect("the broker listens");
        let dir = tempfile::tempdir().expect("a directory");
        let error = startup_error_with(dir.path(), "127.0.0.1:0", &[flag, address, other, "off"]);
        assert!(error.contains(address) && error.contains("in use") && error.contains(flag), "{error}");
    }
}

#[test]
fn a_broker_listens_on_all_configured_addresses() {
    let Some(broker) = Broker::own_with("[listener]\nadditional_binds = [\"127.0.0.1:0\", \"[::1]:0\"]\n")
    else {
        return;
    };
    let addresses = broker.additional_addresses();
    assert_eq!(addresses.len(), 2, "{addresses:?}");
    for address in addresses {
        Dial::to(address).open();
    }
}

#[test]
fn a_broker_raises_its_soft_limit_of_open_files() {
    let Some(broker) = Broker::with_ulimit("-S -n 100") else { return };
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", broker.pid())).expect("the broker runs");
    let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")).expect("a limit");
    let mut words = files.split_whitespace();
    assert_eq!(words.next(), words.next(), "soft and hard limit are equal");
}

#[test]
fn the_error_for_a_data_directory_in_use_names_it() {
    let Some(broker) = Broker::own() else { return };
    let error = startup_error(&broker.data_dir(), "127.0.0.1:0", &[]);
    let dir = broker.data_dir().display().to_string();
    assert!(error.contains(&dir) && error.contains("in use by another process"), "{error}");
}

#[test]
fn data_of_a_newer_format_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("FORMAT"), "warren data format 99\n").expect("a file");
    let error = startup_error(dir.path(), "127.0.0.1:0", &[]);
    assert!(error.contains("warren data format 99") && error.contains("FORMAT"), "{error}");
}

#[test]
fn the_error_for_an_unknown_configuration_key_names_it() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = dir.path().join("config.toml");
    std::fs::write(&config, "[limits]\nchanel_max = 5\n").expect("a file");
    let config = config.display().to_string();
    let error = startup_error(dir.path(), "127.0.0.1:0", &["--config", &config]);
    assert!(error.contains(&config) && error.contains("chanel_max"), "{error}");
}

#[test]
fn deleted_default_users_are_not_created_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("definitions.json");
    std::fs::write(&file, r#"{"queues": [{"name": "q", "vhost": "/"}]}"#).expect("a writable file");
    let definitions = format!("[management]\nload_definitions = \"{}\"\n", file.display());
    for config in ["", &definitions] {
        let Some(mut broker) = Broker::own_with(config) else { return };
        assert_eq!(HttpApi::of(&broker).delete("/users/guest").0, 204, "{config}");
        broker.kill();
        broker.restart();
        assert_eq!(HttpApi::of(&broker).get("/whoami").0, 401, "{config}");
    }
}

// The first start is killed during the import. The second one must create the default user all the same.
#[test]
fn the_port_opens_when_all_definitions_are_imported() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name: &str| dir.path().join(name);
    let queues: Vec<_> = (0..3000).map(|number| json!({"name": number.to_string(), "vhost": "/"})).collect();
    std::fs::write(path("definitions.json"), json!({"queues": queues}).to_string()).expect("a writable file");
    let text = format!("[management]\nload_definitions = \"{}\"\n", path("definitions.json").display());
    std::fs::write(path("config.toml"), text).expect("a writable file");
    // No other test uses ports of this address.
    let free = TcpListener::bind("127.0.0.9:0").and_then(|port| port.local_addr()).expect("a port");
    let start = || {
        let importing = Command::new(program())
            .args(["server", "--management-bind", "off", "--metrics-bind", "off", "--bind"])
            .arg(free.to_string())
            .arg("--data-dir")
            .arg(path("data"))
            .arg("--config")
            .arg(path("config.toml"))
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(path("log")).expect("a file"))
            .spawn()
            .expect("the program runs");
        KilledOnDrop(importing)
    };
    let killed = start();
    eventually("the import to begin", || {
        let log = std::fs::read_to_string(path("log")).expect("a log file");
        log.contains("importing the definitions").then_some(())
    });
    drop(killed);
    let _importing = start();
    eventually("the broker to listen", || TcpStream::connect(free).ok());
    let conn = Dial::to(&free.to_string()).open();
    conn.channel(1).queue_declare("2999").durable().passive().ok();
}

#[test]
fn an_interrupted_first_start_is_completed_by_creating_the_vhost() {
    let Some(mut broker) = Broker::own() else { return };
    let api = HttpApi::of(&broker);
    assert_eq!(api.delete("/vhosts/%2F").0, 204);
    let other = json!({"password": "other", "tags": "administrator"});
    assert_eq!(api.put("/users/guest", &other).0, 204);
    broker.kill();
    broker.restart();
    Dial { password: "other".to_owned(), ..Dial::to(broker.address()) }.open();
}

#[test]
fn an_interrupted_first_start_of_a_cluster_is_completed_by_creating_the_user() {
    let Some(mut broker) = Broker::own_with("[cluster]\nbind = \"127.0.0.1:0\"\n") else { return };
    // Simulates a crash before anything was declared.
    let api = HttpApi::of(&broker);
    assert_eq!(api.delete("/vhosts/%2F").0, 204);
    assert_eq!(api.delete("/users/guest").0, 204);
    broker.kill();
    broker.restart();
    broker.connect();
}

#[test]
fn unreadable_definitions_do_not_initialize_the_data_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    let (data, file) = (dir.path().join("data"), dir.path().join("definitions.json"));
    let config = dir.path().join("config.toml");
    let text = format!("[management]\nload_definitions = \"{}\"\n", file.display());
    std::fs::write(&config, text).expect("a writable file");
    for bad in ["{", "[]", r#"{"queues": 5}"#] {
        std::fs::write(&file, bad).expect("a writable file");
        let error = startup_error(&data, "127.0.0.1:0", &["--config", &config.display().to_string()]);
        assert!(error.contains(&file.display().to_string()), "{error}");
        assert!(!data.join("log").exists(), "the next start must create the first user");
    }
}

#[test]
fn a_node_waiting_for_its_cluster_can_be_stopped() {
    for signal in ["TERM", "INT"] {
        let dir = tempfile::tempdir().expect("a directory");
        let (config, log) = (dir.path().join("node.toml"), dir.path().join("log"));
        // No node listens on the address of the seed.
        let text = "[cluster]\nname = \"one\"\nbind = \"127.0.0.1:0\"\nseeds = [\"127.0.0.1:1\"]\n";
        std::fs::write(&config, text).expect("a file");
        let node = Command::new(program())
            .args(["server", "--bind", "127.0.0.1:0", "--management-bind", "off", "--metrics-bind", "off"])
            .arg("--data-dir")
            .arg(dir.path().join("data"))
            .arg("--config")
            .arg(&config)
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(&log).expect("a file"))
            .spawn()
            .expect("the program runs");
        let mut node = KilledOnDrop(node);
        let log_text = || std::fs::read_to_string(&log).expect("a log file");
        eventually("the node to wait", || {
            log_text().contains("not accepted into a cluster yet").then_some(())
        });
        let kill = Command::new("sh").args(["-c", &format!("kill -{signal} {}", node.0.id())]).status();
        assert!(kill.expect("sh runs").success());
        let status = eventually("the node to exit", || node.0.try_wait().expect("a child of ours"));
        assert!(status.success(), "SIG{signal}: {status}");
        let expected_text = format!("SIG{signal}: stopping during startup");
        assert!(log_text().contains(&expected_text), "{}", log_text());
    }
}

#[test]
fn the_start_prints_each_address_once_and_then_how_to_log_in() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("output");
    let output = std::fs::File::create(&path).expect("a file");
    let any = "127.0.0.1:0";
    let broker = Command::new(program())
        .args(["server", "--bind", any, "--management-bind", any, "--metrics-bind", any, "--data-dir"])
        .arg(dir.path().join("data"))
        .stdout(output.try_clone().expect("the same file"))
        .stderr(output)
        .spawn()
        .expect("the program runs");
    let _broker = KilledOnDrop(broker);
    let text = eventually("the last line", || {
        let text = std::fs::read_to_string(&path).expect("a file");
        (text.contains("the web UI is at") && text.ends_with('\n')).then_some(text)
    });
    let lines: Vec<_> = text.lines().collect();
    let address = |protocol: &str| {
        let line = lines.iter().find_map(|line| line.strip_suffix(&format!(" ({protocol})")));
        line.and_then(|line| line.rsplit(' ').next()).expect("an address")
    };
    for protocol in ["AMQP 0-9-1", "HTTP, metrics"] {
        assert_eq!(text.matches(address(protocol)).count(), 1, "{text}");
    }
    let url = format!("http://{}", address("HTTP, management"));
    let last = format!("the web UI is at {url} (log in as guest with the password guest)");
    assert_eq!(lines.last(), Some(&last.as_str()), "{text}");
}

/// Returns the status and body of a probe without a login; `None` if the port is closed.
fn probe(address: &str, path: &str) -> Option<(u16, String)> {
    let agent: ureq::Agent = ureq::Agent::config_builder().http_status_as_error(false).build().into();
    let mut response = agent.get(format!("http://{address}{path}")).call().ok()?;
    Some((response.status().as_u16(), response.body_mut().read_to_string().expect("a text")))
}

#[test]
fn probes_need_no_login_and_say_whether_the_node_is_ready() {
    let Some(mut broker) = Broker::own() else { return };
    for address in [broker.management(), broker.metrics()] {
        for path in ["/healthz", "/readyz"] {
            assert_eq!(probe(address, path), Some((200, "ok\n".to_owned())), "{path}");
        }
    }
    // The broker waits some seconds for this client, which does not answer `connection.close`.
    let _client = broker.connect();
    broker.terminate();
    let is_unready = || (probe(broker.management(), "/readyz")?.0 == 503).then_some(());
    eventually("the node to be unready while it stops", is_unready);
    assert!(broker.await_end());
}

#[test]
fn a_node_that_is_starting_is_alive_but_not_ready() {
    let dir = tempfile::tempdir().expect("a directory");
    let config = dir.path().join("node.toml");
    // No node listens on the address of the seed, so the start does not finish.
    let text = "[cluster]\nname = \"one\"\nbind = \"127.0.0.1:0\"\nseeds = [\"127.0.0.1:1\"]\n";
    std::fs::write(&config, text).expect("a file");
    // No other test uses ports of this address.
    let free =
        TcpListener::bind("127.0.0.10:0").and_then(|port| port.local_addr()).expect("a port").to_string();
    let node = Command::new(program())
        .args(["server", "--bind", "127.0.0.1:0", "--metrics-bind", "off", "--management-bind", &free])
        .arg("--data-dir")
        .arg(dir.path().join("data"))
        .arg("--config")
        .arg(&config)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("the program runs");
    let _node = KilledOnDrop(node);
    let alive = eventually("the node to respond", || probe(&free, "/healthz"));
    assert_eq!(alive, (200, "ok\n".to_owned()));
    for path in ["/readyz", "/api/overview", "/"] {
        assert_eq!(probe(&free, path).map(|(status, _)| status), Some(503), "{path}");
    }
}

/// A child process that is killed at the end of the test.
struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

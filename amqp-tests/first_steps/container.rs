//! Warren as a replacement for RabbitMQ's container image: `rabbitmq-server` and RabbitMQ's tools, called through links.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::{Command, Stdio};

use serde_json::json;

use crate::support::certificates::Authority;
use crate::support::codec::Decoder;
use crate::support::container::{Container, STARTUP_LINE};
use crate::support::program::output_of;
use crate::support::wire::*;

const CONF: &str = "etc/rabbitmq/rabbitmq.conf";
const GUEST_WARNING: &str = "guest has the password guest";
const HEALTH_CHECKS: [&str; 6] = [
    "ping",
    "status",
    "check_running",
    "check_port_connectivity",
    "check_virtual_hosts",
    "node_health_check",
];

fn names(http: &HttpApi, path: &str) -> Vec<String> {
    let (status, list) = http.get(path);
    assert_eq!(status, 200, "{list}");
    list.as_array()
        .expect("a list")
        .iter()
        .map(|object| object["name"].as_str().expect("a name").to_owned())
        .collect()
}

#[test]
fn the_variables_create_the_user_and_the_vhost_of_a_new_data_directory() {
    let mut container = Container::new();
    container.set("RABBITMQ_DEFAULT_USER", "app");
    container.set("RABBITMQ_DEFAULT_PASS", "se#cret");
    container.set("RABBITMQ_DEFAULT_VHOST", "shop");
    container.start();
    container.dial("app", "se#cret", "shop").open().channel(1).queue_declare("orders").durable().ok();
    let http = container.http().with_login("app", "se#cret");
    assert_eq!((names(&http, "/users"), names(&http, "/vhosts")), (vec!["app".into()], vec!["shop".into()]));
    assert_eq!(container.lines_with(STARTUP_LINE).len(), 1);
    assert!(!container.log().contains("RABBITMQ_") && !container.log().contains("se#cret"));

    let owner = std::fs::metadata(container.path("var/lib/rabbitmq/warren/log")).unwrap().uid();
    let own_user = rustix::process::geteuid();
    assert_eq!(owner, if own_user.is_root() { 999 } else { own_user.as_raw() });
    for thread in std::fs::read_dir(format!("/proc/{}/task", container.pid())).unwrap() {
        // A thread may have ended since.
        let Ok(status) = std::fs::read_to_string(thread.unwrap().path().join("status")) else { continue };
        assert!(status.contains(&format!("Uid:\t{owner}\t{owner}\t{owner}\t{owner}\n")), "{status}");
    }

    container.set("RABBITMQ_DEFAULT_PASS", "later");
    container.start();
    assert_eq!(names(&container.http().with_login("app", "se#cret"), "/queues"), ["orders"]);
}

#[test]
fn later_sources_win() {
    let mut container = Container::new();
    let file = container.put(
        "own/name.conf",
        "channel_max = 1\nframe_max = 9000\ninclude more/*.conf\ndefault_user = first\n",
    );
    container.put("own/more/a.conf", "frame_max = 10000\nheartbeat = 1\n");
    container.put(CONF, "default_vhost = unread\n");
    container
        .put("etc/rabbitmq/conf.d/20-b.conf", "channel_max = 20\nheartbeat = 20\ndefault_user = second\n");
    container.put("etc/rabbitmq/conf.d/10-a.conf", "channel_max = 10\ndefault_pass = $(SECRET)!\n");
    container.put("etc/rabbitmq/conf.d/30-c.conf.old", "channel_max = 30\n");
    container.set("RABBITMQ_CONFIG_FILE", file.trim_end_matches(".conf"));
    container.set("SECRET", "hidden");
    container.set("RABBITMQ_DEFAULT_USER", "third");
    container.set("RABBITMQ_DEFAULT_VHOST", "");
    container.set("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "+S 1:1 -rabbit heartbeat 30 max_message_size 5");
    container.set("WARREN_LIMITS__HEARTBEAT_S", "40s");
    container.start();
    let dial = Dial { channel_max: 20, frame_max: 10_000, ..container.dial("third", "hidden!", "/") };
    let tune = dial.send_start_ok().next(0).method().is((10, 30));
    let mut offer = Decoder(&tune.args);
    assert_eq!((offer.u16(), offer.u32(), offer.u16()), (20, 10_000, 40));
    let conn = dial.open();
    conn.channel(1).put("nowhere", "123456");
    assert_eq!(conn.next(1).method().close().code, 406);
}

#[test]
fn guest_is_no_loopback_user_but_closed_to_web_pages_while_it_has_its_default_password() {
    let mut container = Container::new();
    // A loopback user would be refused under this name, whatever its password.
    let status_by_public_name = |container: &Container, login: &str| {
        use base64::Engine as _;
        let login = base64::engine::general_purpose::STANDARD.encode(login);
        let mut stream = TcpStream::connect(container.address("HTTP, management")).unwrap();
        write!(
            stream,
            "GET /api/whoami HTTP/1.0\r\nhost: mq.example\r\nauthorization: Basic {login}\r\n\r\n"
        )
        .unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response.split(' ').nth(1).unwrap().to_owned()
    };
    container.start();
    assert_eq!(container.lines_with(GUEST_WARNING).len(), 1);
    container.dial("guest", "guest", "/").open();
    assert_eq!(status_by_public_name(&container, "guest:guest"), "401");
    container.run("rabbitmqctl change_password guest other").expect_success();
    container.start();
    assert_eq!(status_by_public_name(&container, "guest:other"), "200");
    assert!(!container.log().contains(GUEST_WARNING));
    container.put(CONF, "loopback_users.guest = true\n");
    container.start();
    assert_eq!(status_by_public_name(&container, "guest:other"), "401");
}

#[test]
fn one_warning_lists_the_ignored_settings_and_one_names_each_missing_plugin() {
    let mut container = Container::new();
    container.put(CONF, "hipe_compile = false\nmotd_file = $(NOT_SET)\nlog.console.level = warning\n");
    container.put(
        "etc/rabbitmq/advanced.config",
        "% {cluster_nodes, []}\n[{rabbit, [{auth_backends, [rabbit_auth_backend_internal]}]}, {kernel, [{a, 1}]}].",
    );
    container.put("etc/rabbitmq/enabled_plugins", "[rabbitmq_management,\n rabbitmq_stream,rabbitmq_top].\n");
    container.set("RABBITMQ_ERLANG_COOKIE", "crumbs");
    container.set("RABBITMQ_DIST_PORT", "25673");
    container.start();
    let [warning] = &container.lines_with("are ignored")[..] else { panic!("several warnings") };
    for name in ["hipe_compile", "motd_file", "kernel.a", "RABBITMQ_ERLANG_COOKIE", "RABBITMQ_DIST_PORT"] {
        assert!(warning.contains(name), "{name} is not in {warning}");
    }
    assert!(!warning.contains("listeners") && !warning.contains("crumbs"), "{warning}");
    let plugins = container.lines_with("this RabbitMQ plugin");
    assert!(
        plugins.len() == 2 && plugins[0].contains("rabbitmq_stream") && plugins[1].contains("rabbitmq_top")
    );
    assert!(container.log().contains(STARTUP_LINE) && !container.log().contains("INFO"));
}

#[test]
fn an_unknown_setting_prevents_the_start_until_it_is_waived() {
    let mut container = Container::new();
    container.put(CONF, "default_policies.operator.a.max_length = 5\ncluster_name = paris\n");
    container.put("etc/rabbitmq/enabled_plugins", "[rabbitmq_management, rabbitmq_sharding].\n");
    let (error, keys) = (container.refusal(), "default_policies.operator,rabbitmq_sharding");
    assert!(error.contains(&format!("WARREN_IGNORE_RABBITMQ_SETTINGS={keys}")), "{error}");
    container.set("WARREN_IGNORE_RABBITMQ_SETTINGS", keys);
    container.start();
    assert_eq!(container.lines_with("default_policies.operator.a.max_length").len(), 1);
    assert_eq!(container.http().get("/cluster-name").1["name"], "paris");
}

#[test]
fn settings_that_warren_cannot_see_prevent_the_start() {
    let mut container = Container::new();
    container.set("RABBITMQ_SERVER_ERL_ARGS", "+S 1:1 -config /etc/shovels");
    container.put("etc/rabbitmq/rabbitmq-env.conf", "if false; then\nDEFAULT_USER=skipped\nfi\n");
    container.put("etc/rabbitmq/enabled_plugins", "[rabbitmq_top, acme_interceptor].\n");
    let mut waived = Vec::new();
    for key in ["-config", "rabbitmq-env.conf", "acme_interceptor"] {
        waived.push(key);
        let (error, keys) = (container.refusal(), waived.join(","));
        assert!(error.contains(&format!("WARREN_IGNORE_RABBITMQ_SETTINGS={keys} ")), "{error}");
        container.set("WARREN_IGNORE_RABBITMQ_SETTINGS", &keys);
    }
    container.start();
    assert_eq!(names(&container.http(), "/users"), ["guest"]);
}

#[test]
fn a_shovel_that_cannot_be_imported_prevents_the_start() {
    let mut container = Container::new();
    let shovel = r#"{"vhost": "/", "component": "shovel", "name": "a", "value": {"src-protocol": "amqp10"}}"#;
    let file = container.put("defs.json", &format!(r#"{{"parameters": [{shovel}]}}"#));
    container.put(CONF, &format!("load_definitions = {file}\n"));
    let error = container.refusal();
    assert!(error.contains("'shovel a'") && error.contains("SETTINGS=failed_definitions "), "{error}");
    container.set("WARREN_IGNORE_RABBITMQ_SETTINGS", "failed_definitions");
    container.start();
}

#[test]
fn correct_definitions_never_prevent_a_restart() {
    let mut container = Container::new();
    let definitions = serde_json::json!({
        "_comment": "an unknown section",
        "permissions": [{"user": "guest", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}],
        "queues": [
            {"vhost": "/", "name": "q", "arguments": {"x-queue-type": "undefined"}},
            {"vhost": "/", "name": "quorum-by-default", "arguments": {"x-quorum-initial-group-size": 1}},
        ],
    });
    let file = container.put("defs.json", &definitions.to_string());
    container.put(CONF, &format!("load_definitions = {file}\ndefault_queue_type = quorum\n"));
    container.start();
    container.run("rabbitmqctl delete_queue q").expect_success();
    container.run(r#"rabbitmqctl set_vhost_limits {"max-queues":0}"#).expect_success();
    container.start();
    assert_eq!(container.lines_with("queue 'q' in vhost '/' failed").len(), 1);
}

#[test]
fn the_tools_answer_puppet_and_scripts_that_read_json() {
    let mut container = Container::new();
    container.start();
    for (password, is_refused) in [("guest", false), ("other", true)] {
        let check = format!(
            r#"rabbit_access_control:check_user_pass_login(list_to_binary("guest"), list_to_binary("{password}"))."#
        );
        let output = output_of(container.command("rabbitmqctl").args(["eval", &check]), "").expect_success();
        assert_eq!(output.out.contains("refused"), is_refused, "{}", output.out);
    }
    let mirroring = "check_if_cluster_has_classic_queue_mirroring_policy";
    let initial_sync = "check_if_new_quorum_queue_replicas_have_finished_initial_sync";
    let leaders = "check_for_quorum_queues_without_an_elected_leader --across-all-vhosts";
    for check in ["check_if_node_is_quorum_critical", leaders, initial_sync, mirroring] {
        let passed = container.run(&format!("rabbitmq-queues {check} --formatter json"));
        assert_eq!(passed.expect_success().json()["result"], "ok");
    }
    container.run(r#"rabbitmqctl set_policy mirrored . {"ha-mode":"all"}"#).expect_success();
    let failed = container.run(&format!("rabbitmq-queues {mirroring}"));
    assert!(failed.code == 69 && failed.err.contains("'mirrored' in vhost '/'"), "{}", failed.err);
    let failed = container.run("rabbitmq-diagnostics check_port_listener 1 --formatter json");
    let report: serde_json::Value = serde_json::from_str(&failed.err).expect("JSON");
    assert_eq!((failed.code, &report["result"]), (69, &"error".into()));
}

#[test]
fn the_list_of_plugins_decides_about_the_ports_of_other_protocols() {
    for (plugin, expected) in [("rabbitmq_shovel", 0), ("rabbitmq_stomp", 1), ("rabbitmq_web_stomp", 2)] {
        let mut container = Container::new();
        container.put(
            CONF,
            "stomp.listeners.tcp.1 = 127.0.0.1:0\nweb_stomp.tcp.ip = 127.0.0.1\nweb_stomp.tcp.port = 0\n",
        );
        container.put("etc/rabbitmq/enabled_plugins", &format!("[{plugin}]."));
        container.start();
        assert_eq!(container.log().matches(" (STOMP").count(), expected, "{plugin}");
    }
}

#[test]
fn the_plain_server_warns_once_about_variables_of_rabbitmq() {
    let mut container = Container::new();
    container.set("RABBITMQ_DEFAULT_USER", "app");
    container.set("RABBITMQ_DEFAULT_PASS", "hidden");
    let mut server = container.with_variables(Command::new(program()));
    server.args([
        "server",
        "--bind",
        "localhost:0",
        "--management-bind",
        "off",
        "--metrics-bind",
        "off",
        "--data-dir",
    ]);
    server.arg(container.path("data"));
    container.start_with(server);
    let [warning] = &container.lines_with("RABBITMQ_")[..] else { panic!("several warnings") };
    assert!(warning.contains("RABBITMQ_DEFAULT_PASS, RABBITMQ_DEFAULT_USER") && !warning.contains("hidden"));
    assert!(!container.log().contains(STARTUP_LINE));
    container.dial("guest", "guest", "/").open();
}

#[test]
fn the_start_is_refused_where_ignoring_a_setting_would_weaken_security_or_split_the_data() {
    let advanced = "etc/rabbitmq/advanced.config";
    let cases = [
        (CONF, "auth_backends.1 = internal\nauth_backends.2 = ldap", "auth_backends.2 (", "operating.md"),
        (CONF, "auth_backends.1.authn = http", "auth_backends.1.authn", "operating.md"),
        (CONF, "auth_oauth2.resource_server_id = mq", "auth_oauth2.resource_server_id", "operating.md"),
        (
            CONF,
            "cluster_formation.classic_config.nodes.1 = a@b",
            "cluster_formation.classic_config",
            "clusters.md",
        ),
        (
            advanced,
            "[{rabbitmq_shovel, [{shovels, [{out, [{ack_mode, on_confirm}]}]}]}].",
            "shovels.out",
            "shovels.md",
        ),
        (CONF, "auth_mechanisms.1 = EXTERNAL", "auth_mechanisms.1", "operating.md"),
        (CONF, "default_permissions.write = ^$", "default_permissions.write", "containers.md"),
        (CONF, "management.ssl.fail_if_no_peer_cert = true", "management.ssl.fail_if", "operating.md"),
        (
            advanced,
            "[{rabbit, [{auth_backends, [rabbit_auth_backend_ldap]}]}].",
            "advanced.config",
            "operating.md",
        ),
        (CONF, "cluster_formation.peer_discovery_backend = k8s", "peer_discovery_backend", "clusters.md"),
        (advanced, "[{rabbit, [{cluster_nodes, {[a@b], disc}}]}].", "classic_config.nodes.1", "clusters.md"),
        (advanced, "[{rabbit, [{cluster_nodes, [a@localhost, b@localhost]}]}].", "nodes.1", "clusters.md"),
        (advanced, "[{rabbit, [{default_pass, {encrypted, <<>>}}]}].", "default_pass", "containers.md"),
        (
            advanced,
            "[{rabbit, [{ssl_options, [{verify_fun, {fun m:f/3, []}}]}]}].",
            "verify_fun",
            "operating.md",
        ),
        (advanced, "[{rabbit, [{auth_mechanisms, ['EXTERNAL']}]}].", "auth_mechanisms", "operating.md"),
    ];
    for (file, text, key, document) in cases {
        let mut container = Container::new();
        container.put(file, text);
        let error = container.refusal();
        assert!(error.contains(key) && error.contains(document), "{text}: {error}");
        let named = error.split_whitespace().last().unwrap();
        assert!(crate::support::repository().join(named).exists(), "{named}");
        assert!(!container.path("var").exists());
    }
}

#[test]
fn erlang_terms_win_over_rabbitmq_conf_and_a_list_of_only_this_node_means_no_cluster() {
    let mut container = Container::new();
    container.put(
        CONF,
        "consumer_timeout = 5\ncluster_formation.peer_discovery_backend = classic_config\n\
         cluster_formation.classic_config.nodes.1 = rabbit@mq\nmanagement.path_prefix = /mq/\n\
         prometheus.return_per_object_metrics = true",
    );
    container.set("RABBITMQ_NODENAME", "rabbit@mq");
    let terms = r#"[{rabbit, [{consumer_timeout, undefined}, {default_user, <<"shop">>}, {default_pass, <<"50%">>}]}]."#;
    container.put("etc/rabbitmq/advanced.config", terms);
    container.start();
    container.dial("shop", "50%", "/").open().channel(1).queue_declare("orders").durable().ok();
    let address = container.address("HTTP, management");
    let overview = HttpApi::at(&format!("{address}/mq")).with_login("shop", "50%").get("/overview").1;
    assert_eq!(overview["limits"]["consumer_timeout"], 0);
    let text = |url: String| ureq::get(url).call().unwrap().body_mut().read_to_string().unwrap();
    let page = text(format!("http://{address}/mq"));
    let script = page.split('"').find(|part| part.ends_with("main.js")).unwrap();
    assert!(text(format!("http://{address}/mq/{script}")).contains("import "));
    let metrics = text(format!("http://{}/metrics", container.address("HTTP, metrics")));
    assert!(metrics.contains(r#"rabbitmq_queue_messages{vhost="/",queue="orders"} 0"#));
}

#[test]
fn the_older_files_name_the_definitions_and_the_place_of_the_data() {
    let mut container = Container::new();
    let users = json!({"users": [{"name": "ann", "password": "pw", "tags": "administrator"}]});
    let file = container.put("defs.json", &users.to_string());
    let harmless = "{loopback_users, [ ]}, {tcp_listeners, [5672]}, {auth_mechanisms, ['PLAIN']}";
    let terms =
        format!("[{{rabbit, [{harmless}]}}, {{rabbitmq_management, [{{load_definitions, {file:?}}}]}}].");
    container.put("etc/rabbitmq/rabbitmq.config", &terms);
    container.put(CONF, "heartbeat = 5");
    let env_file = "etc/rabbitmq/rabbitmq-env.conf";
    container.put(env_file, "MNESIA_BASE=$HOME/data\n");
    assert!(container.refusal().contains("computes RABBITMQ_MNESIA_BASE"));
    let mnesia = container.path("own/mnesia");
    container
        .put(env_file, &format!("NODENAME=rabbit@$(hostname)\nMNESIA_BASE={mnesia:?} # on the volume\n"));
    container.start();
    assert_eq!(names(&container.http().with_login("ann", "pw"), "/users"), ["ann"]);
    assert!(container.path("own/warren/log").exists());
    container.lines_with("RABBITMQ_NODENAME in rabbitmq-env.conf");
    container.run("rabbitmqctl ping").expect_success();
}

#[test]
fn a_restart_keeps_a_changed_policy_while_unchanged_definitions_are_skipped() {
    let mut container = Container::new();
    let file = container.path("defs.json").display().to_string();
    container.put(CONF, &format!("load_definitions = {file}\ndefinitions.skip_if_unchanged = true\n"));
    for (in_file, expected) in [(1, 1), (1, 9), (2, 2)] {
        let policy = serde_json::json!({"vhost": "/", "name": "p", "pattern": ".", "definition": {"max-length": in_file}});
        container.put("defs.json", &format!(r#"{{"policies": [{policy}]}}"#));
        container.start();
        assert_eq!(container.http().get("/policies/%2F/p").1["definition"]["max-length"], expected);
        container.run(r#"rabbitmqctl set_policy p . {"max-length":9}"#).expect_success();
        container.kill();
    }
}

#[test]
fn a_mistake_in_the_files_does_not_create_guest() {
    let mut container = Container::new();
    let file = container.path("defs.json");
    container.put(CONF, &format!("load_definitions = {}\n", file.display()));
    std::fs::create_dir(&file).unwrap();
    assert!(container.refusal().contains("empty directory"));
    std::fs::remove_dir(&file).unwrap();

    container.put("defs.json", r#"{"users": [{"name": "ann", "password_hash": "${HASH}", "tags": ""}]}"#);
    // The owner of the folder can still enter it, so this needs a server that changes its user.
    if rustix::process::geteuid().is_root() {
        let set_mode = |container: &Container, mode| {
            std::fs::set_permissions(container.path("etc/rabbitmq"), PermissionsExt::from_mode(mode))
                .unwrap();
        };
        set_mode(&container, 0o700);
        assert!(container.refusal().contains("Give the user 999 access"));
        set_mode(&container, 0o755);
    } else {
        crate::support::skip::skip("a part of this test needs root");
    }
    assert!(container.refusal().contains("user 'ann' failed"));
    container.set("WARREN_IGNORE_RABBITMQ_SETTINGS", "failed_definitions");
    container.start();
    assert_eq!(container.http().get("/whoami").0, 401);
}

#[test]
fn data_of_rabbitmq_prevents_the_first_start_and_is_never_changed() {
    let mut container = Container::new();
    let file = container.put("var/lib/rabbitmq/mnesia/rabbit@one/schema.DAT", "queues");
    let state = || (std::fs::read(&file).unwrap(), std::fs::metadata(&file).unwrap().uid());
    let before = state();
    for _ in 0..2 {
        let error = container.refusal();
        assert!(
            error.contains("`warren migrate`") && error.contains("WARREN_IGNORE_RABBITMQ_DATA=true"),
            "{error}"
        );
    }
    container.set("WARREN_IGNORE_RABBITMQ_DATA", "true");
    container.start();
    container.set("WARREN_IGNORE_RABBITMQ_DATA", "");
    container.start();
    assert_eq!(state(), before);
    assert_eq!(std::fs::read_dir(container.path("var/lib/rabbitmq/mnesia")).unwrap().count(), 1);
}

#[test]
fn the_data_is_on_the_volume_if_that_is_mounted_at_or_in_the_folder_of_rabbitmq() {
    ["var/lib/rabbitmq/mnesia", "var/lib/rabbitmq/mnesia/rabbit@mq"].into_iter().for_each(check_volume_at);
}

fn check_volume_at(place: &str) {
    let mut container = Container::new();
    let (volume, mnesia) = (container.path("volume"), container.path(place));
    [&volume, &mnesia].iter().for_each(|folder| std::fs::create_dir_all(folder).expect("a folder"));
    std::fs::set_permissions(&volume, PermissionsExt::from_mode(0o700)).expect("a folder");
    let with_volume = |program: &std::path::Path| {
        let mut command = container.with_variables(Command::new("unshare"));
        command.args(["--mount", "sh", "-c", "mount --bind \"$0\" \"$1\" && exec \"$2\""]);
        command.args([&volume, &mnesia]).arg(program).stderr(Stdio::null());
        command
    };
    if !with_volume("true".as_ref()).status().is_ok_and(|status| status.success()) {
        return crate::support::skip::skip("this test needs the right to mount a folder");
    }
    let server = with_volume(&container.path("rabbitmq-server"));
    container.start_with(server);
    assert!(volume.join("warren/log").exists() && !container.path("var/lib/rabbitmq/warren").exists());
}

#[test]
fn a_folder_of_definitions_is_imported_by_name_with_the_default_queue_type() {
    let mut container = Container::new();
    let user = |password| json!({"name": "ann", "password": password, "tags": "administrator"});
    let all = json!({"user": "ann", "vhost": "shop", "configure": ".*", "write": ".*", "read": ".*"});
    let vhosts =
        json!([{"name": "shop", "description": "d"}, {"name": "old", "default_queue_type": "classic"}]);
    let queues = json!([
        {"vhost": "shop", "name": "a"}, {"vhost": "shop", "name": "b", "type": "classic"}, {"vhost": "old", "name": "c"},
    ]);
    container.put("defs/2.json", &json!({"users": [user("second")], "queues": queues}).to_string());
    container.put(
        "defs/1.json",
        &json!({"users": [user("first")], "vhosts": vhosts, "permissions": [all]}).to_string(),
    );
    container.put("defs/.1.json.swp", "no JSON");
    let folder = container.path("defs");
    container
        .put(CONF, &format!("default_queue_type = quorum\ndefinitions.local.path = {}\n", folder.display()));
    container.start();
    container.dial("ann", "second", "shop").open().channel(1).queue_declare("d").durable().ok();
    let http = container.http().with_login("ann", "second");
    assert_eq!(names(&http, "/users"), ["ann"]);
    for (queue, kind) in
        [("shop/a", "quorum"), ("shop/b", "classic"), ("old/c", "classic"), ("shop/d", "quorum")]
    {
        assert_eq!(http.get(&format!("/queues/{queue}")).1["type"], kind, "{queue}");
    }
    container.run("rabbitmqctl add_vhost later").expect_success();
    assert_eq!(http.get("/vhosts/later").1["default_queue_type"], "quorum");
}

#[test]
fn a_node_of_a_cluster_announces_its_start_after_the_import() {
    let mut container = Container::new();
    let file = container.put("defs.json", r#"{"queues": [{"vhost": "/", "name": "a"}]}"#);
    container.put(CONF, &format!("load_definitions = {file}\n"));
    container.set("WARREN_CLUSTER__BIND", "localhost:0");
    container.set("WARREN_CLUSTER__GROUPS", "1");
    container.start();
    container.lines_with(STARTUP_LINE);
    assert_eq!(names(&container.http(), "/queues"), ["a"]);
}

#[test]
fn the_variables_of_testcontainers_for_tls_open_a_listener_that_requires_certificates() {
    let mut container = Container::new();
    let authority = Authority::new("authority");
    let signed = authority.sign("localhost");
    for (name, text) in
        [("CACERTFILE", &authority.pem()), ("CERTFILE", &signed.certificate), ("KEYFILE", &signed.key)]
    {
        container.set(&format!("RABBITMQ_SSL_{name}"), &container.put(name, text));
    }
    container.put(CONF, "listeners.ssl.default = 127.0.0.1:0\n");
    container.start();
    container.address("AMQP 0-9-1, TLS");
    let address = container.address("HTTP, management");
    let request = ureq::get(format!("http://{address}/api/config/effective"));
    let response = request.header("authorization", "Basic Z3Vlc3Q6Z3Vlc3Q=").call();
    let settings = response.unwrap().body_mut().read_to_string().unwrap();
    assert!(settings.contains("verify = \"required\""), "{settings}");
}

#[test]
fn health_checks_succeed_only_while_the_node_accepts_clients() {
    let mut container = Container::new();
    let codes = |container: &Container, checks: &[&str]| {
        let lines = checks
            .iter()
            .flat_map(|check| [format!("rabbitmqctl {check}"), format!("rabbitmq-diagnostics -q {check}")]);
        let mut codes: Vec<_> = lines.map(|line| container.run(&line).code).collect();
        codes.dedup();
        codes
    };
    let alarm_checks = ["check_local_alarms", "check_alarms"];
    assert_eq!(codes(&container, &HEALTH_CHECKS), [69]);
    assert_eq!(container.run("rabbitmqctl await_startup -t 1").code, 69);
    let mut waiting = [&["await_startup"][..], &["wait", "--timeout", "60", "/nowhere/pid"]]
        .map(|words| container.command("rabbitmqctl").args(words).stdout(Stdio::null()).spawn().unwrap());
    container.start();
    assert!(waiting.iter_mut().all(|child| child.wait().unwrap().success()));
    assert_eq!((codes(&container, &HEALTH_CHECKS), codes(&container, &alarm_checks)), (vec![0], vec![0]));
    assert!(container.run("rabbitmqctl status").out.contains("Warren"));
    assert_eq!(
        container.run("rabbitmq-diagnostics -n rabbit@localhost ping -s -t 30 -q").expect_success().out,
        ""
    );

    container.put(CONF, "disk_free_limit.absolute = 900TB\n");
    container.start();
    eventually("the alarm", || (codes(&container, &alarm_checks) == [69]).then_some(()));
    assert_eq!(codes(&container, &["ping"]), [0]);
    assert!(
        container
            .run("rabbitmq-diagnostics -q alarms")
            .out
            .starts_with("Free disk space alarm on node rabbit@")
    );
    let stopped = Command::new("sh").args(["-c", &format!("kill -STOP {}", container.pid())]).status();
    assert!(stopped.unwrap().success());
    assert_eq!(container.run("rabbitmqctl -t 1 ping").code, 69);
    // A killed server leaves its socket behind.
    container.kill();
    assert_eq!(codes(&container, &["ping", "check_alarms"]), [69]);
}

/// Loading the program is not counted, because most of that time goes to RocksDB if it is a shared library, which the
/// image does not have.
#[test]
fn a_health_check_needs_little_more_processor_time_than_loading_the_program() {
    let mut container = Container::new();
    container.start();
    // The shell's `times` prints its own processor time, then that of its children, as `0m0.012s 0m0.004s`.
    let time_ms = |line: &str| {
        let mut shell = container.with_variables(Command::new("bash"));
        shell.env("LC_ALL", "C").current_dir(container.path("")).args(["-c", &format!("./{line} && times")]);
        let times = output_of(&mut shell, "").expect_success().out;
        let digits = |time: &str| time.replace(|c: char| !c.is_ascii_digit(), "").parse::<u64>().unwrap();
        times.lines().last().unwrap().split(' ').map(digits).sum::<u64>()
    };
    let pairs = (0..15)
        .map(|_| (time_ms("rabbitmq-diagnostics ping"), time_ms("rabbitmq-plugins enable amqp_client")));
    let (checks, loads): (Vec<_>, Vec<_>) = pairs.unzip();
    // The least time is the cost of the command itself; other programs on the machine only add to it.
    assert!(*checks.iter().min().unwrap() < loads.iter().min().unwrap() + 10, "{checks:?} ms, {loads:?} ms");
}

#[test]
fn rabbitmqctl_sets_up_users_vhosts_and_policies_with_the_arguments_of_rabbitmq() {
    let mut container = Container::new();
    assert_eq!(container.run("rabbitmqctl add_user ann first").code, 69);
    container.start();
    let file = container.put("defs.json", r#"{"queues": [{"vhost": "shop", "name": "a"}]}"#);
    for line in [
        "add_user ann first",
        "set_user_tags guest administrator",
        "-q set_user_tags ann monitoring policymaker",
        "change_password -- ann -second",
        "add_vhost shop --description sales",
        "add_vhost shop",
        "set_permissions -p shop ann ^a .* ^$",
        r#"set_policy --vhost=shop cap ^a {"max-length":9} --priority -3 --apply-to queues -n rabbit"#,
        &format!("import_definitions {file}"),
    ] {
        container.run(&format!("rabbitmqctl {line}")).expect_success();
    }
    container.run_with_input("rabbitmqctl add_user bob", "third\n").expect_success();
    container
        .run_with_input("rabbitmqctl import_definitions", r#"{"vhosts": [{"name": "piped"}]}"#)
        .expect_success();
    for (line, code, text) in [
        ("set_permissions -p nowhere ann a b c", 69, "Virtual host 'nowhere' does not exist"),
        ("set_permissions ann", 64, "USER CONFIGURE WRITE READ"),
        ("change_password ann", 64, "no password was given"),
        ("-n rabbit@elsewhere.example delete_user ann", 69, "not the node on this machine"),
        ("force_boot", 64, "run: warren cluster continue-alone --data-dir /"),
        ("eval halt().", 64, "not RabbitMQ"),
    ] {
        let output = container.run(&format!("rabbitmqctl {line}"));
        assert!(output.code == code && output.err.contains(text), "{line}: {} {}", output.code, output.err);
    }
    container.dial("ann", "-second", "shop").open();
    container.dial("bob", "third", "/").send_start_ok().next(0).method().is((10, 30));
    let http = container.http();
    assert_eq!(names(&http, "/users"), ["ann", "bob", "guest"]);
    assert_eq!(names(&http, "/vhosts"), ["/", "piped", "shop"]);
    assert_eq!(http.get("/users/ann").1["tags"], json!(["monitoring", "policymaker"]));
    assert_eq!(http.get("/vhosts/shop").1["description"], "sales");
    let permissions = http.get("/permissions/shop/ann").1;
    assert_eq!([&permissions["configure"], &permissions["write"], &permissions["read"]], ["^a", ".*", "^$"]);
    let policy = http.get("/policies/shop/cap").1;
    assert_eq!((&policy["priority"], &policy["apply-to"]), (&json!(-3), &json!("queues")));
    assert_eq!(http.get("/queues/shop/a").1["policy"], "cap");
}

#[test]
fn the_compose_files_set_valid_settings() {
    let read = |file| std::fs::read_to_string(crate::support::repository().join(file)).unwrap();
    for file in ["compose.yaml", "config/cluster/compose.yaml"] {
        let text = read(file);
        let pairs = text.lines().filter_map(|line| line.trim().split_once(": "));
        let variables: Vec<_> = pairs.filter(|(name, _)| name.starts_with("WARREN_")).collect();
        assert!(!variables.is_empty(), "{file}");
        crate::support::program::run(&variables, &["config", "check"], "").expect_success();
    }
}

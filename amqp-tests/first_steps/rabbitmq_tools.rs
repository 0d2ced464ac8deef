//! RabbitMQ's tools where their output cannot be recorded: stopping, connections, the status and plugins. The other commands
//! are in `differential/rabbitmqctl.txt`.

use std::fs::Permissions;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink};

use serde_json::json;

use crate::support::container::Container;
use crate::support::program::output_of;
use crate::support::wire::*;

#[test]
fn a_script_starts_a_server_in_the_background_stops_it_and_starts_the_next() {
    /// The container does not know the process of a detached server.
    struct Stopper<'a>(&'a Container);
    impl Drop for Stopper<'_> {
        fn drop(&mut self) {
            self.0.run("rabbitmqctl stop");
        }
    }
    let mut container = Container::new();
    container.set("RABBITMQ_NODENAME", "rabbit@mq");
    let _stopper = Stopper(&container);
    let script =
        "rabbitmq-server -detached --hostname mq; rabbitmqctl await_startup; rabbitmqctl add_user ann pw; rabbitmqctl stop
                  rabbitmq-server -detached; rabbitmqctl await_startup; rabbitmqctl authenticate_user ann pw";
    output_of(container.shell().args(["-ec", script]), "").expect_success();
    assert!(container.run("rabbitmq-server -detached").expect_success().err.contains("already running"));
    let second =
        output_of(container.command("rabbitmq-server").arg("-detached").env("RABBITMQ_NODENAME", "hare"), "");
    assert!(second.code != 0 && second.err.contains("for a second node"), "{}", second.err);
    for line in
        ["-n hare stop", "-n rabbit@elsewhere.example ping", "-n hare await_startup", "-n hare list_users"]
    {
        assert_eq!(container.run(&format!("rabbitmqctl {line}")).code, 69, "{line}");
    }
    container.run("rabbitmqctl -n rabbit@localhost shutdown").expect_success();
    let log = std::fs::read_to_string(container.path("var/log/rabbitmq/rabbit@mq.log")).unwrap();
    assert_eq!(log.lines().filter(|line| line.ends_with(" stopped")).count(), 2, "{log}");
    assert_eq!(container.run("rabbitmqctl stop").code, 69);
    container.run("rabbitmqctl stop --idempotent").expect_success();

    container.put("etc/rabbitmq/rabbitmq.conf", "auth_backends.1 = ldap");
    let refused = container.run("rabbitmq-server -detached");
    assert!(refused.code != 0 && refused.err.contains("auth_backends.1"), "{}", refused.err);
}

#[test]
fn scripts_find_the_files_that_rabbitmq_creates() {
    let mut container = Container::new();
    let pid_file = container.path("var/lib/rabbitmq/pid");
    for folder in ["var/lib/rabbitmq", "var/log/rabbitmq"].map(|folder| container.path(folder)) {
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::set_permissions(folder, Permissions::from_mode(0o1777)).unwrap();
    }
    container.set("RABBITMQ_PID_FILE", &pid_file.display().to_string());
    container.set("RABBITMQ_NODENAME", "hare@mq");
    container.start();
    let cookie = || std::fs::read_to_string(container.path("var/lib/rabbitmq/.erlang.cookie")).unwrap();
    assert!(cookie().len() >= 20 && container.path("var/lib/rabbitmq/mnesia").is_dir());
    assert!(container.path("var/log/rabbitmq/hare@mq.log").is_file());
    assert_eq!(std::fs::read_to_string(&pid_file).unwrap(), container.pid().to_string());
    assert_eq!(
        container.run("rabbitmqctl cluster_status --formatter json").json()["running_nodes"],
        json!(["hare@mq"])
    );
    container.run("rabbitmqctl -n hare stop").expect_success();
    assert!(!pid_file.exists());
}

#[test]
fn stopping_and_testing_passwords_are_not_reachable_over_tcp() {
    let mut container = Container::new();
    container.start();
    for path in ["/local/stop", "/local/authenticate", "/local/override"] {
        assert_eq!(container.http().post(path, &json!({"user": "guest", "password": "guest"})).0, 404);
    }
    assert_eq!(container.http().get("/local/shovels").0, 404);
}

#[test]
fn a_connection_is_listed_and_closed_by_its_pid() {
    let mut container = Container::new();
    container.start();
    let conn = container.dial("guest", "guest", "/").open();
    let channel = conn.channel(1);
    channel.queue_declare("orders").durable().ok();
    channel.consume("orders", "tag").ok();
    let listed = |line: &str| {
        let out = || container.run(&format!("rabbitmqctl -s {line}")).expect_success().out;
        eventually("the object", || Some(out()).filter(|out| !out.is_empty()))
    };
    assert_eq!(listed("list_connections user peer_host protocol"), "guest\t127.0.0.1\t{0,9,1}\n");
    let channel_pid = listed("list_channels pid");
    assert_eq!(listed("list_consumers queue_name channel_pid"), format!("orders\t{channel_pid}"));
    let pid = listed("list_connections pid");
    assert_eq!(listed("list_channels connection"), pid);
    container.run(&format!("rabbitmqctl close_connection {} upgrade", pid.trim())).expect_success();
    assert_eq!(conn.next(0).method().close().text, "CONNECTION_FORCED - upgrade");
}

#[test]
fn the_status_has_what_automation_reads() {
    let mut container = Container::new();
    container.start();
    let version = container.run("rabbitmqctl version").expect_success().out;
    assert!(container.run("rabbitmqctl -q status").out.contains(&format!("\nRabbitMQ version: {version}")));
    assert_eq!(container.run("rabbitmqctl --version").out, version);
    let text = container.run("rabbitmqctl status --unit mb").out;
    for line in [
        "\nTotal memory used: ",
        "\n * rabbitmq_management\n",
        "\n * rabbitmq_prometheus\n",
        " mb\nFree disk space: ",
    ] {
        assert!(text.contains(line), "{line}: {text}");
    }
    container
        .run("rabbitmq-diagnostics check_certificate_expiration --within 2 --unit days")
        .expect_success();
    let status = container.run("rabbitmq-diagnostics --formatter json status").json();
    assert_eq!((&status["pid"], &status["is_under_maintenance"]), (&json!(container.pid()), &json!(false)));
    let cluster = container.run("rabbitmqctl cluster_status --formatter=json").json();
    assert_eq!((&cluster["running_nodes"], &cluster["alarms"]), (&cluster["disk_nodes"], &json!([])));
    assert!(container.run("rabbitmqctl cluster_status").out.contains("Running Nodes\n\n"));
    container.run("rabbitmq-queues check_if_node_is_quorum_critical").expect_success();
    assert_eq!(container.run("rabbitmqctl export_definitions -").json()["users"][0]["name"], "guest");
}

#[test]
fn names_keep_their_backslashes_but_cannot_forge_a_cell_or_choose_a_path() {
    let mut container = Container::new();
    container.start();
    container
        .dial("guest", "guest", "/")
        .open()
        .channel(1)
        .queue_declare("a\\.{vhost}\t\u{1b}")
        .durable()
        .ok();
    assert_eq!(container.run("rabbitmqctl -s list_queues name").out, "a\\.{vhost}\\t\\u{1b}\n");
    container.run("rabbitmqctl add_vhost detailed").expect_success();
    assert_eq!(container.run("rabbitmqctl -s list_queues -p detailed").expect_success().out, "");
}

#[test]
fn a_vhost_is_a_boundary_for_definitions() {
    let mut container = Container::new();
    container.start();
    container.run("rabbitmqctl add_vhost shop").expect_success();
    let file = json!({"users": [{"name": "eve", "password": "x", "tags": "administrator"}], "queues": [{"name": "a"}]});
    container.run_with_input("rabbitmqctl import_definitions -p shop", &file.to_string()).expect_success();
    assert_eq!(container.run("rabbitmqctl -s list_users").out, "guest\t[administrator]\n");
    let exported = container.run("rabbitmqctl export_definitions -p shop -").json();
    assert!(exported["queues"][0]["name"] == "a" && exported.get("users").is_none(), "{exported}");
}

#[test]
fn warren_finds_the_node_of_the_image_without_a_login() {
    let mut container = Container::new();
    container.set("RABBITMQ_DEFAULT_USER", "app");
    container.start();
    let mut warren = container.with_variables(std::process::Command::new(program()));
    warren.env("XDG_CONFIG_HOME", "/nowhere").args(["list", "users", "--output", "json"]);
    assert_eq!(output_of(&mut warren, "").json()[0]["name"], "app");
}

#[test]
fn only_plugins_that_are_built_in_can_be_enabled() {
    let container = Container::new();
    let enabled = || container.run("rabbitmq-plugins list -E -m -q").expect_success().out;
    assert_eq!(enabled(), "rabbitmq_management\nrabbitmq_prometheus\n");
    container.run("rabbitmq-plugins enable --offline rabbitmq_management rabbitmq_shovel").expect_success();
    let output =
        container.run("rabbitmq-plugins enable rabbitmq_stream rabbitmq_event_exchange rabbitmq_top");
    assert!(output.code == 70 && output.err.contains(": rabbitmq_stream, rabbitmq_top."), "{}", output.err);
    assert!(
        container
            .run("rabbitmq-plugins disable rabbitmq_prometheus")
            .expect_success()
            .err
            .contains("stay enabled")
    );
    assert_eq!(enabled(), "rabbitmq_management\nrabbitmq_shovel\n");
    assert_eq!(container.run("rabbitmq-plugins is_enabled rabbitmq_stomp").code, 69);
    assert_eq!(container.run("rabbitmq-plugins is_enabled rabbitmq_prometheus").code, 69);
    assert_eq!(
        container.run("rabbitmq-plugins list -e -m -q q_prometheus|random").out,
        "rabbitmq_random_exchange\n"
    );
    assert!(container.run("rabbitmq-plugins list").out.contains("[  ] rabbitmq_prometheus"));
    container.run("rabbitmq-plugins is_enabled rabbitmq_management rabbitmq_event_exchange").expect_success();
    assert_eq!(container.run("rabbitmq-plugins enable").code, 64);
    container.run("rabbitmq-plugins enable --all").expect_success();
    assert!(enabled().contains("rabbitmq_prometheus"));
    container.run("rabbitmq-plugins disable --all").expect_success();
    assert_eq!(enabled(), "");
}

#[test]
fn a_test_runner_gets_a_broker_in_its_private_folder_with_only_the_port_for_amqp() {
    let mut container = Container::new();
    container.put("etc/rabbitmq/conf.d/00-ports.conf", "listeners.tcp.default = 127.0.0.1:0");
    std::fs::DirBuilder::new().mode(0o700).create(container.path("private")).unwrap();
    container.set("RABBITMQ_MNESIA_BASE", &container.path("private/mnesia").display().to_string());
    container.set("RABBITMQ_ENABLED_PLUGINS_FILE", &container.path("missing").display().to_string());
    container.start();
    assert_eq!(container.lines_with("is listening on").len(), 1);
}

#[test]
fn files_that_any_user_can_create_do_not_make_root_overwrite_others() {
    let mut container = Container::new();
    if container.path("").metadata().unwrap().uid() != 0 {
        return crate::support::skip::skip("this test needs root");
    }
    let secret = container.put("private/secret", "secret");
    std::fs::set_permissions(container.path("private"), Permissions::from_mode(0o700)).unwrap();
    let (list, mnesia) = (container.path("etc/rabbitmq/enabled_plugins"), container.path("private/mnesia"));
    symlink(&secret, &list).unwrap();
    assert_eq!(container.run("rabbitmq-plugins enable rabbitmq_management").code, 70);
    std::fs::remove_file(list).unwrap();
    container.put("etc/rabbitmq/rabbitmq-env.conf", &format!("ENABLED_PLUGINS_FILE={secret}"));
    assert_eq!(container.run("rabbitmq-plugins enable rabbitmq_management").code, 70);

    container.put(
        "etc/rabbitmq/rabbitmq-env.conf",
        &format!("PID_FILE={secret}\nMNESIA_BASE={}", mnesia.display()),
    );
    assert!(container.refusal().contains("rabbitmq-env.conf puts the data in"));
    container.set("RABBITMQ_MNESIA_BASE", &mnesia.display().to_string());
    container.start();
    assert_eq!(std::fs::read_to_string(secret).unwrap(), "secret");
}

#[test]
fn a_single_node_is_drained_and_revived() {
    let mut container = Container::new();
    container.start();
    for (command, is_drained, code) in [("drain", true, 69), ("revive", false, 0)] {
        container.run(&format!("rabbitmqctl {command}")).expect_success();
        assert_eq!(
            container.run("rabbitmqctl status --formatter json").json()["is_under_maintenance"],
            is_drained
        );
        assert_eq!(container.run("rabbitmq-diagnostics check_running").code, code);
    }
}

#[test]
fn thresholds_of_alarms_change_until_the_next_start() {
    let mut container = Container::new();
    container.put("etc/rabbitmq/rabbitmq.conf", "total_memory_available_override_value = 8GB");
    container.start();
    let await_check = |code| {
        eventually("the alarm to change", || {
            (container.run("rabbitmqctl check_alarms").code == code).then_some(())
        });
    };
    container.run("rabbitmqctl set_vm_memory_high_watermark 0").expect_success();
    await_check(69);
    container.run("rabbitmqctl set_vm_memory_high_watermark 0.5").expect_success();
    await_check(0);
    assert_eq!(container.run("rabbitmqctl set_vm_memory_high_watermark absolute 9000GB").code, 69);
    container.run("rabbitmqctl set_disk_free_limit 7MB").expect_success();
    let settings = container.run("rabbitmqctl environment").out;
    assert!(
        settings.contains("limit_bytes = 4000000000\n") && settings.contains("min = 7000000\n"),
        "{settings}"
    );
    container.kill();
    container.start();
    assert!(container.run("rabbitmqctl environment").out.contains("\nlimit_bytes = 0\n"));
}

#[test]
fn federation_links_are_listed_and_restarted() {
    let mut container = Container::new();
    container.start();
    container
        .run(r#"rabbitmqctl set_parameter federation-upstream far {"uri":"amqp://127.0.0.1:1"}"#)
        .expect_success();
    container.run(r#"rabbitmqctl set_policy far ^amq.topic$ {"federation-upstream":"far"}"#).expect_success();
    let id = eventually("the link", || {
        Some(container.http().get("/federation-links/state/down").1[0]["id"].as_str()?.to_owned())
    });
    let expected = format!(
        r#"id => <<"{id}">>,status => error,type => exchange,exchange => <<"amq.topic">>,queue => <<>>,"#
    );
    assert!(
        container.run("rabbitmqctl federation_status --only-down").expect_success().out.contains(&expected)
    );
    container.run(&format!("rabbitmqctl restart_federation_link {id}")).expect_success();
}

#[test]
fn a_new_node_starts_with_an_export_and_has_the_passwords_of_its_shovels() {
    let mut container = Container::new();
    container.start();
    let shovel = json!({"src-uri": "amqp://ann:secret@127.0.0.1:1", "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b"});
    container.run(&format!("rabbitmqctl set_parameter shovel far {shovel}")).expect_success();
    assert_eq!(
        container.run("rabbitmqctl export_definitions -p / -").json()["parameters"][0]["value"],
        shovel
    );
    let file = container.path("etc/rabbitmq/definitions.json").display().to_string();
    container.run(&format!("rabbitmqctl export_definitions {file}")).expect_success();

    let mut next = Container::new();
    next.put("etc/rabbitmq/rabbitmq.conf", &format!("load_definitions = {file}"));
    next.start();
    assert!(next.run("rabbitmqctl list_parameters").out.contains("ann:secret@"));
}

#[test]
fn only_some_connections_are_closed_and_a_queue_in_use_is_kept() {
    let mut container = Container::new();
    container.start();
    let connections = [(); 2].map(|()| container.dial("guest", "guest", "/").open());
    let channel = connections[0].channel(1);
    channel.queue_declare("orders").durable().ok();
    channel.consume("orders", "tag").ok();
    assert_eq!(container.run("rabbitmqctl delete_queue orders --if-unused").code, 69);
    eventually("both connections", || {
        (container.run("rabbitmqctl -s list_connections").out.lines().count() == 2).then_some(())
    });
    assert_eq!(
        container.run("rabbitmqctl -q close_all_connections --limit 1 upgrade").out,
        "Closed 1 connections\n"
    );
}

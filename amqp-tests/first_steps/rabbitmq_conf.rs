//! `warren config from-rabbitmq`, and with it the translation that `rabbitmq-server` uses.

use crate::support::certificates::Folder;
use crate::support::program::{CommandOutput, run};

fn translate(text: &str) -> CommandOutput {
    let folder = Folder::new();
    run(&[], &["config", "from-rabbitmq", folder.put("rabbitmq.conf", text).to_str().expect("a path")], "")
}

#[test]
fn each_key_is_translated_with_the_meaning_that_it_has_in_rabbitmq() {
    const TLS: &str = "listeners.ssl.default = 5671\nssl_options.certfile = c\nssl_options.keyfile = k\n\
                       ssl_options.cacertfile = a\n";
    const TLS_TOML: &str = "tls.bind = '0.0.0.0:5671'\ntls.certificate = 'c'\ntls.key = 'k'\ntls.ca = 'a'\n";
    let cases = [
        (
            "\u{feff}# comment\r\ndefault_user=ann # the first\r\n  default_pass = 'a#\"b=' \r\ndefault_vhost = shop",
            "security = { default_user = 'ann', default_password = 'a#\"b=', default_vhost = 'shop' }",
        ),
        (
            "listeners.tcp.1 = ::1:5673\nlisteners.tcp.default = 5672\nlisteners.tcp.x = localhost:1",
            "listener = { bind = '0.0.0.0:5672', additional_binds = ['[::1]:5673', 'localhost:1'] }",
        ),
        ("listeners.tcp.1 = 0.0.0.0:5672\nlisteners.tcp.2 = :::5672", "listener.bind = '[::]:5672'"),
        ("listeners.tcp = none", "listener.bind = '127.0.0.1:5672'"),
        (
            "management.tcp.port = 1\nmanagement.tcp.ip = 127.0.0.1\nprometheus.tcp.port = 2",
            "management.bind = '127.0.0.1:1'\nmetrics.bind = '0.0.0.0:2'",
        ),
        ("management.listener.port = 1\nmanagement.listener.ssl = false", "management.bind = '0.0.0.0:1'"),
        (
            "management.ssl.port = 1\nmanagement.ssl.certfile = c\nmanagement.ssl.keyfile = k",
            "management = { bind = '', tls_bind = '0.0.0.0:1' }\ntls = { certificate = 'c', key = 'k' }",
        ),
        (
            &format!("{TLS}ssl_options.verify = verify_none\nssl_options.fail_if_no_peer_cert = true"),
            TLS_TOML,
        ),
        (
            &format!("{TLS}ssl_options.verify = verify_peer\nssl_options.versions.1 = tlsv1.3"),
            &format!(
                "{TLS_TOML}tls.verify = 'optional'\ntls.min_version = '1.3'\nsecurity.certificate_user = 'subject'"
            ),
        ),
        (
            &format!(
                "{TLS}ssl_options.verify = verify_peer\nssl_options.fail_if_no_peer_cert = true\nssl_cert_login_from = common_name"
            ),
            &format!("{TLS_TOML}tls.verify = 'required'\nsecurity.certificate_user = 'common_name'"),
        ),
        ("management.load_definitions = /d.json", "management.load_definitions = '/d.json'"),
        (
            "definitions.import_backend = local_filesystem\ndefinitions.local.path = /d",
            "management.load_definitions = '/d'",
        ),
        ("loopback_users = none", "security.loopback_users = []"),
        ("loopback_users.ops = true", "security.loopback_users = ['guest', 'ops']"),
        ("loopback_users.guest = false\nauth_backends.1 = internal", "security.loopback_users = []"),
        (
            "heartbeat = 5\nchannel_max = 0\nframe_max = 4096\nmax_message_size = 2147483648\nconsumer_timeout = 7",
            "[limits]\nheartbeat_s = 5\nchannel_max = 65535\nframe_max_bytes = 8192\nmessage_bytes_max = 536870912\n\
             consumer_timeout_ms = 7",
        ),
        (
            "vm_memory_high_watermark.absolute = 2Gi\ndisk_free_limit.absolute = 50mb",
            "memory.limit_bytes = 2147483648\ndisk.free_bytes_min = 50000000",
        ),
        (
            "total_memory_available_override_value = 1GB\nvm_memory_high_watermark.relative = 0.5\n\
             disk_free_limit.relative = 1.5",
            "memory.limit_bytes = 500000000\ndisk.free_bytes_min = 1500000000",
        ),
        ("vm_memory_high_watermark.relative = 0", "memory.limit_bytes = 1"),
        (
            "log.console.level = warning\ndefault_queue_type = quorum",
            "logging.filter = 'warn'\nnode.default_queue_type = 'quorum'",
        ),
        ("log.exchange = true", "logging.exchange = 'info'"),
        (
            "[{rabbit, [{log, [{exchange, [{enabled, true}, {level, error}]}]}]}].",
            "logging.exchange = 'error'",
        ),
    ];
    for (conf, expected) in cases {
        let toml = translate(conf).expect_success().out;
        let expected = format!("mqtt.topic_mapping = 'rabbitmq'\n{expected}");
        assert_eq!(toml.parse::<toml::Table>().unwrap(), expected.parse().unwrap(), "{conf}");
        assert!(!toml.contains("ignored"), "{toml}");
    }
    assert!(!translate("mqtt.sparkplug = true").expect_success().out.contains("topic_mapping"));
}

#[test]
fn ignored_keys_become_comments() {
    let toml =
        translate("hipe_compile = false\nheartbeat = 9\nssl_options.certfile = unused").expect_success().out;
    assert!(toml.contains("\n# hipe_compile = false\n# ssl_options.certfile = unused\n"), "{toml}");
    let folder = Folder::new();
    run(&[], &["config", "check", folder.put("warren.toml", &toml).to_str().unwrap()], "").expect_success();
}

#[test]
fn the_configuration_of_the_kubernetes_operator_is_accepted_for_one_node() {
    let conf = |nodes: u8| {
        format!(
            "queue_master_locator = min-masters\ndisk_free_limit.absolute = 2GB\ncluster_partition_handling = pause_minority\n\
             cluster_formation.peer_discovery_backend = rabbit_peer_discovery_k8s\ncluster_formation.k8s.host = kubernetes.default\n\
             cluster_formation.target_cluster_size_hint = {nodes}\ncluster_name = shop\nauth_mechanisms.1 = PLAIN\n\
             total_memory_available_override_value = 1717986919\nlog.file = false\n\
             quorum_queue.initial_cluster_size = 3\nmqtt.durable_queue_type = quorum\nmqtt.tcp_listen_options.backlog = 4096"
        )
    };
    assert!(translate(&conf(1)).expect_success().out.contains(r#"cluster_name = "shop""#));
    assert_eq!(translate(&conf(3)).code, 1);
}

#[test]
fn errors_name_the_key_of_rabbitmq_and_its_line() {
    for (conf, expected) in [
        ("\nheartbeat = soon", ["heartbeat (", "line 2): limits.heartbeat_s is \"soon\""]),
        ("disk_free_limit.absolute = 2 parsecs", ["disk_free_limit.absolute (", "must be a size"]),
        ("loopback_users.guest = no", ["loopback_users.guest (", "true or false"]),
        ("default_pass = $(WARREN_TEST_NOT_SET)", ["default_pass (", "WARREN_TEST_NOT_SET is not set"]),
        ("raft.wal_data_dir = /x", ["raft.wal_data_dir (", "WARREN_NODE__DATA_DIR"]),
        ("quorum_queue.initial_cluster_size = 5", ["initial_cluster_size (", "cluster.replicas"]),
        ("quorum_queue.a_future_setting = 5", ["a_future_setting (", "may depend on them"]),
        ("mqtt.allow_anonymous = true", ["allow_anonymous (", "WARREN_SECURITY__ANONYMOUS_USER"]),
        ("log.exchange = true\ndefault_vhost = shop", ["log.exchange (", "only in the vhost /"]),
        ("include rabbitmq.conf", ["line 1", "include each other"]),
        ("include missing.conf", ["line 1", "cannot find the file missing.conf"]),
        ("include */a.conf", ["/*/a.conf", "one * in the file name"]),
        ("mqtt.mailbox_soft_limit = 0", ["mailbox_soft_limit (", "may depend on them"]),
        (
            "log.exchange = true\nlog.exchange.formatter = json",
            ["log.exchange.formatter (", "logging.format"],
        ),
        ("[{amqp_client, [{ssl_options, [{certfile, c}]}]}].", ["certfile (", "may depend on them"]),
        ("heartbeat 5", ["line 1", "expected KEY = VALUE"]),
        ("[{rabbit,\n []].", ["line 2", "expected a comma or }"]),
        ("cluster_formation.peer_discovery_backend = dns", ["peer_discovery_backend (", "clusters.md"]),
    ] {
        let output = translate(conf);
        assert!(
            output.code == 1 && expected.iter().all(|part| output.err.contains(part)),
            "{conf}: {}",
            output.err
        );
    }
}

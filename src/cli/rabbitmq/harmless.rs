//! The settings of RabbitMQ that Warren may ignore, because no message and no restriction of access depends on them.
//!
//! Each list has the keys of `rabbitmq.conf`, and the names that the same settings have in `advanced.config`. A key also
//! stands for all keys below it. `refusals` has checked the values that are not harmless before.

use super::conf::{Entry, is_below};

const LOGGING: &str = "log log_levels log_root lager logger sasl syslog sysmon_handler tracing motd_file product \
    product_name product_version summarize_process_state_when_logged reverse_dns_lookups error_logger \
    license_line";

const STATISTICS: &str = "collect_statistics collect_statistics_interval management_agent rabbitmq_management_agent \
    management.rates_mode management.sample_retention_policies management.disable_stats management.enable_queue_totals \
    management.db_cache_multiplier management.disable_metrics_collector management.disable_management_stats \
    management.stats_event_max_backlog management.process_stats_gc_timeout management.http_log_dir prometheus \
    cluster_tags node_tags os_mon management.management_db_cache_multiplier track_auth_attempt_source \
    tracking_execution_timeout";

const ERLANG: &str = "erlang kernel distribution net_ticktime hipe_compile background_gc_enabled \
    background_gc_target_interval delegate_count default_worker_pool_size socket_writer writer_gc_threshold \
    credit_flow_default_credit channel_operation_timeout channel_tick_interval credentials_obfuscation \
    config_entry_decoder vhost_restart_strategy memory_monitor_interval vm_memory_calculation_strategy \
    vm_memory_high_watermark_paging_ratio disk_monitor_failure_retries disk_monitor_failure_retry_interval \
    deprecated_features permit_deprecated_features feature_flags forced_feature_flags_on_init \
    credentials_obfuscation_fallback_secret file_handles_high_watermark vhost_process_reconciliation_enabled \
    vhost_process_reconciliation_run_interval ssl_apps env.ERL_CRASH_DUMP env.ERL_CRASH_DUMP_SECONDS env.ERL_MAX_PORTS \
    env.ERL_MAX_ETS_TABLES env.ERL_FULLSWEEP_AFTER";

/// Warren has its own storage, and its own way to form a cluster and to survive partitions.
const STORAGE_AND_CLUSTER: &str = "raft ra aten osiris mnesia metadata_store khepri_default_timeout classic_queue \
    classic_queue_default_version quorum_queue.compute_checksums quorum_queue.commands_soft_limit \
    quorum_queue.initial_cluster_size quorum_queue.continuous_membership_reconciliation \
    quorum_cluster_size quorum_commands_soft_limit quorum_compute_checksums \
    queue_index_embed_msgs_below queue_index_max_journal_entries msg_store_file_size_limit msg_store_credit_disc_bound \
    msg_store_io_batch_size msg_store_index_module message_store_shutdown_timeout msg_store_shutdown_timeout \
    lazy_queue_explicit_gc_run_operation_threshold queue_explicit_gc_run_operation_threshold fhc_read_buffering \
    fhc_write_buffering mnesia_table_loading_retry_timeout mnesia_table_loading_retry_limit mirroring_sync_batch_size \
    mirroring_sync_max_throughput mirroring_flow_control queue_master_locator queue_leader_locator cluster_formation \
    cluster_partition_handling cluster_keepalive_interval aws federation definitions.hashing \
    mnesia_table_loading_timeout khepri autoheal_state_transition_timeout classic_queue_flow_control \
    dead_letter_worker_consumer_prefetch dead_letter_worker_publisher_confirm_timeout stream_messages_soft_limit \
    stream_read_ahead halt_on_upgrade_failure \
    rabbitmq_federation rabbitmq_federation_common rabbitmq_exchange_federation rabbitmq_queue_federation \
    rabbitmq_shovel.defaults";

/// Ports that Warren does not open and logins that it does not offer are here too: a client that needs them gets an error.
const CONNECTIONS: &str = "listeners.ssl num_tcp_acceptors num_ssl_acceptors handshake_timeout ssl_handshake_timeout \
    initial_frame_max ranch_connection_max channel_max_per_node consumer_max_per_channel session_max_per_connection \
    link_max_per_session ssl ssl_options ssl_allow_poodle_attack ssl_cert_login_from ssl_cert_login_san_type \
    auth_mechanisms auth_cache auth_http auth_ldap anonymous_login_user anonymous_login_pass password_hashing_module \
    default_user_tags vm_memory_high_watermark disk_free_limit stream rabbitmq_stream \
    management.tcp management.ssl management.listener management.http management.cors management.cors_allow_origins \
    management.cors_max_age management.csp management.hsts management.headers management.delegate_count \
    management.login_session_timeout management.content_security_policy management.max_http_body_size \
    amqp_client.prefer_ipv6 amqp_client.gen_server_call_timeout amqp_client.writer_gc_threshold \
    amqp1_0.default_user amqp1_0.protocol_strict_mode stomp.trailing_lf \
    mqtt.max_packet_size_unauthenticated mqtt.disconnect_on_unauthorized \
    stomp.listeners stomp.default_user stomp.default_pass stomp.implicit_connect stomp.ssl_cert_login \
    stomp.hide_server_info mqtt.listeners mqtt.allow_anonymous mqtt.default_user mqtt.default_pass mqtt.ssl_cert_login \
    mqtt.topic_alias_maximum mqtt.retained_message_store_dets_sync_interval \
    web_stomp.tcp web_stomp.ssl web_mqtt.tcp web_mqtt.ssl web_mqtt.use_file_handle_cache web_stomp.use_file_handle_cache";

/// The tuning of sockets, which the broker and each plugin with a port have under these names.
const SOCKET_TUNING: &str = "tcp_listen_options num_acceptors num_tcp_acceptors num_ssl_acceptors cowboy_opts ws_opts \
    login_timeout";

/// Settings that are harmless only with a value that describes what Warren does.
const VALUES: &[(&str, &str)] = &[
    ("proxy_protocol", "false"),
    ("mqtt.proxy_protocol", "false"),
    ("stomp.proxy_protocol", "false"),
    ("web_mqtt.proxy_protocol", "false"),
    ("web_stomp.proxy_protocol", "false"),
    ("web_mqtt.ws_path", "/ws"),
    ("web_stomp.ws_path", "/ws"),
    ("web_stomp.ws_frame", "text"),
    ("stomp.default_topic_exchange", "amq.topic"),
    ("stomp.default_nack_requeue", "true"),
    ("mqtt.retained_message_store", "rabbit_mqtt_retained_msg_store_dets"),
    // Warren keeps every persistent session in a quorum queue, which is at least as safe as either choice.
    ("mqtt.durable_queue_type", "classic"),
    ("mqtt.durable_queue_type", "quorum"),
    ("mqtt.mailbox_soft_limit", "200"),
    ("ssl_cert_login_san_index", "0"),
    ("event_exchange.vhost", "/"),
    ("event_exchange.protocol", "amqp_0_9_1"),
    ("shovel.topology.predeclared", "false"),
    ("management.disable_basic_auth", "false"),
    ("management.oauth_enabled", "false"),
    ("management.oauth_disable_basic_auth", "false"),
    ("management.require_auth_for_api_reference", "false"),
    ("management.restrictions.operator_policy_changes.disabled", "false"),
    ("http_dispatch.auth_backends.1", "internal"),
    ("credential_validator.validation_backend", "rabbit_credential_validator_accept_everything"),
    ("web_stomp.use_http_auth", "false"),
    ("web_stomp.max_connections", "infinity"),
    ("web_mqtt.max_connections", "infinity"),
    ("vhost_max", "infinity"),
    ("cluster_queue_limit", "infinity"),
    ("queue_types.classic.enabled", "true"),
    ("queue_types.quorum.enabled", "true"),
    ("queue_types.stream.enabled", "true"),
    ("exchange_types.local_random.enabled", "true"),
    ("amqp1_0.default_vhost", "/"),
    ("default_consumer_prefetch.false", "0"),
    ("prevent_startup_if_node_was_reset", "false"),
];

/// Flags of `erl`, and applications whose settings on the command line only tune Erlang.
const ERLANG_FLAGS: &str = "kernel stdlib sasl os_mon ssl crypto public_key inets lager syslog sysmon_handler \
    name sname setcookie hidden connect_all proto_dist ssl_dist_opt ssl_dist_optfile dist_listen \
    epmd epmd_module epmd_port erl_epmd_port start_epmd pa pz boot mode smp emu_flavor emu_type \
    noshell noinput heart shutdown_time init_debug";

/// Plugins that act only on request, so that a client that needs one gets an error. The plugins for logins and for peer
/// discovery do nothing without their settings, which `refusals` checks. A `*` stands for any text.
const PLUGINS: &str = "*_exchange *_examples rabbitmq_auth_backend_* rabbitmq_peer_discovery_* rabbitmq_aws prometheus* \
    rabbitmq_management_* rabbitmq_shovel_prometheus rabbitmq_stream rabbitmq_stream_* rabbitmq_top rabbitmq_tracing";

/// Returns whether an argument of `erl`, without its dash, can be ignored together with its values.
pub(super) fn is_harmless_flag(name: &str) -> bool {
    ERLANG_FLAGS.split_whitespace().any(|flag| flag == name)
}

/// Returns whether Warren can start without this plugin, which it does not have.
pub(super) fn is_harmless_plugin(name: &str) -> bool {
    PLUGINS.split_whitespace().any(|pattern| match pattern.split_once('*') {
        Some((start, end)) => name.starts_with(start) && name.ends_with(end),
        None => name == pattern,
    })
}

pub(super) fn is_harmless(entry: &Entry) -> bool {
    let mut prefixes = [LOGGING, STATISTICS, ERLANG, STORAGE_AND_CLUSTER, CONNECTIONS]
        .into_iter()
        .flat_map(str::split_whitespace);
    prefixes.any(|prefix| is_below(entry.key(), prefix))
        || SOCKET_TUNING
            .split_whitespace()
            .any(|name| entry.key().split('.').take(2).any(|part| part == name))
        || VALUES.contains(&(entry.key(), entry.value()))
}

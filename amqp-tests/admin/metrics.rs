//! Metrics for Prometheus (behaviour 260).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::support::program::warren;
use crate::support::wire::*;

/// Metrics used by RabbitMQ's Grafana dashboards Overview and Quorum Queues since version 3.10.
const DASHBOARDS: &str = "rabbitmq_build_info rabbitmq_identity_info rabbitmq_queues rabbitmq_queue_messages_ready \
    rabbitmq_queue_messages_unacked rabbitmq_connections rabbitmq_channels rabbitmq_channel_consumers rabbitmq_consumers \
    rabbitmq_connections_opened_total rabbitmq_connections_closed_total rabbitmq_channels_opened_total \
    rabbitmq_channels_closed_total rabbitmq_queues_declared_total rabbitmq_queues_created_total \
    rabbitmq_queues_deleted_total rabbitmq_process_resident_memory_bytes rabbitmq_resident_memory_limit_bytes \
    rabbitmq_disk_space_available_bytes rabbitmq_disk_space_available_limit_bytes rabbitmq_process_open_fds \
    rabbitmq_process_max_fds rabbitmq_process_open_tcp_sockets rabbitmq_process_max_tcp_sockets \
    rabbitmq_erlang_uptime_seconds rabbitmq_message_size_bytes_bucket rabbitmq_message_size_bytes_sum \
    rabbitmq_message_size_bytes_count rabbitmq_global_publishers rabbitmq_global_consumers \
    rabbitmq_global_messages_received_total rabbitmq_global_messages_received_confirm_total \
    rabbitmq_global_messages_confirmed_total rabbitmq_global_messages_routed_total \
    rabbitmq_global_messages_unroutable_dropped_total rabbitmq_global_messages_unroutable_returned_total \
    rabbitmq_global_messages_delivered_total rabbitmq_global_messages_delivered_consume_auto_ack_total \
    rabbitmq_global_messages_delivered_consume_manual_ack_total rabbitmq_global_messages_delivered_get_auto_ack_total \
    rabbitmq_global_messages_delivered_get_manual_ack_total rabbitmq_global_messages_get_empty_total \
    rabbitmq_global_messages_redelivered_total rabbitmq_global_messages_acknowledged_total \
    rabbitmq_global_messages_dead_lettered_maxlen_total rabbitmq_global_messages_dead_lettered_rejected_total \
    rabbitmq_global_messages_dead_lettered_expired_total rabbitmq_global_messages_dead_lettered_delivery_limit_total \
    rabbitmq_global_messages_dead_lettered_confirmed_total rabbitmq_raft_term rabbitmq_raft_commit_index \
    rabbitmq_raft_last_written_index rabbitmq_raft_snapshot_index rabbitmq_raft_commit_latency_seconds \
    rabbitmq_raft_term_total rabbitmq_raft_log_commit_index rabbitmq_raft_log_last_written_index \
    rabbitmq_raft_log_snapshot_index rabbitmq_raft_entry_commit_latency_seconds";

/// The samples of one scrape, by name and labels as in the response.
struct Scrape(BTreeMap<String, f64>);

impl Scrape {
    fn of(broker: &Broker, path: &str) -> Self {
        let address = format!("http://{}{path}", broker.metrics());
        let mut answer = ureq::get(&address).call().expect("a scrape is answered");
        let kind = answer.headers()["content-type"].to_str().unwrap_or_default().to_owned();
        assert!(kind.starts_with("text/plain; version=0.0.4"), "{kind}");
        let text = answer.body_mut().with_config().limit(1 << 30).read_to_string();
        Self::parse(&text.expect("a scrape is text"))
    }

    /// Parses the text format and checks that it is valid.
    fn parse(text: &str) -> Self {
        let (mut samples, mut families, mut family) = (BTreeMap::new(), BTreeSet::new(), String::new());
        for line in text.lines() {
            if let Some(kind) = line.strip_prefix("# TYPE ") {
                let (name, kind) = kind.split_once(' ').expect("a type has a name");
                assert!(["counter", "gauge", "histogram", "untyped"].contains(&kind), "{line}");
                assert!(families.insert(name.to_owned()), "{name} has two types");
                name.clone_into(&mut family);
                continue;
            }
            if let Some(help) = line.strip_prefix("# HELP ") {
                assert!(help.starts_with(&format!("{family} ")), "{line}");
                continue;
            }
            let (sample, value) = line.rsplit_once(' ').expect("a sample has a value");
            assert!(sample.starts_with(&family), "{line} is in {family}");
            let name = sample.split('{').next().unwrap_or_default();
            assert!(
                name.bytes().all(|character| character.is_ascii_alphanumeric() || character == b'_'),
                "{line}"
            );
            let value = value.parse::<f64>().unwrap_or_else(|_| panic!("{line} has no numeric value"));
            assert!(samples.insert(sample.to_owned(), value).is_none(), "duplicate sample {sample}");
        }
        Self(samples)
    }

    fn get(&self, sample: &str) -> f64 {
        *self.0.get(sample).unwrap_or_else(|| panic!("no sample {sample}"))
    }

    /// Returns the sum of the samples with this name over all labels.
    fn sum(&self, name: &str) -> f64 {
        let is_of = |sample: &str| sample == name || sample.starts_with(&format!("{name}{{"));
        self.0.iter().filter(|(sample, _)| is_of(sample)).map(|(_, value)| value).sum()
    }

    fn names(&self) -> BTreeSet<&str> {
        self.0.keys().map(|sample| sample.split('{').next().unwrap_or_default()).collect()
    }
}

fn own() -> Option<Broker> {
    Broker::own_with("")
}

// behaviour 260
#[test]
fn counters_match_known_traffic() {
    let Some(broker) = own() else { return };
    let conn = broker.connect();
    let (publisher, consumer) = (conn.channel(1), conn.channel(2));
    let queue = unique("counted");
    publisher.queue_declare(&queue).ok();
    publisher.confirm_select().ok();
    for _ in 0..10 {
        publisher.put(&queue, "twelve bytes");
    }
    publisher.publish("amq.direct", "unbound", "m").send();
    publisher.publish("amq.direct", "unbound", "m").send();
    publisher.confirms(1, 12);
    assert!(consumer.get(&queue).is_some());
    consumer.ack(1).send();
    assert!(consumer.pull(&queue).is_some());
    consumer.consume(&queue, "c").ok();
    let tag = consumer.deliveries(8)[7].tag;
    consumer.ack(tag).multiple().send();
    assert!(publisher.get(&queue).is_none());
    let by_type = |name: &str| {
        format!(
            "rabbitmq_global_messages_{name}_total{{protocol=\"amqp091\",queue_type=\"rabbit_classic_queue\"}}"
        )
    };
    let expected = [
        ("rabbitmq_global_messages_received_total{protocol=\"amqp091\"}".to_owned(), 12.0),
        ("rabbitmq_global_messages_received_confirm_total{protocol=\"amqp091\"}".to_owned(), 12.0),
        ("rabbitmq_global_messages_confirmed_total{protocol=\"amqp091\"}".to_owned(), 12.0),
        ("rabbitmq_global_messages_routed_total{protocol=\"amqp091\"}".to_owned(), 10.0),
        ("rabbitmq_global_messages_unroutable_dropped_total{protocol=\"amqp091\"}".to_owned(), 2.0),
        (by_type("delivered"), 10.0),
        (by_type("delivered_consume_manual_ack"), 8.0),
        (by_type("delivered_get_manual_ack"), 1.0),
        (by_type("delivered_get_auto_ack"), 1.0),
        (by_type("get_empty"), 1.0),
        (by_type("acknowledged"), 9.0),
        ("rabbitmq_queue_messages_published_total".to_owned(), 10.0),
        ("rabbitmq_message_size_bytes_count{protocol=\"amqp091\"}".to_owned(), 12.0),
        ("rabbitmq_message_size_bytes_sum{protocol=\"amqp091\"}".to_owned(), 122.0),
        ("rabbitmq_queues".to_owned(), 1.0),
        ("rabbitmq_queues_declared_total".to_owned(), 1.0),
        ("rabbitmq_queues_created_total".to_owned(), 1.0),
        ("rabbitmq_connections".to_owned(), 1.0),
        ("rabbitmq_channels".to_owned(), 2.0),
        ("rabbitmq_consumers".to_owned(), 1.0),
        ("rabbitmq_channel_messages_acked_total".to_owned(), 9.0),
    ];
    let mut mismatches = Vec::new();
    eventually("the counters to match the traffic", || {
        let scrape = Scrape::of(&broker, "/metrics");
        let differs = |(sample, value): &&(String, f64)| (scrape.get(sample) - value).abs() > 1e-9;
        let differing: Vec<_> = expected.iter().filter(differs).map(|(sample, _)| sample.clone()).collect();
        let is_new = differing != mismatches;
        if is_new {
            eprintln!("not yet: {differing:?}");
        }
        mismatches = differing;
        mismatches.is_empty().then_some(())
    });
    conn.close();
    eventually("closed connections and channels to be uncounted", || {
        let scrape = Scrape::of(&broker, "/metrics");
        let open = ["rabbitmq_connections", "rabbitmq_channels", "rabbitmq_consumers"];
        let all_closed = open.iter().all(|name| scrape.get(name) == 0.0);
        (all_closed && scrape.get("rabbitmq_channels_closed_total") == 2.0).then_some(())
    });
}

// behaviour 260
#[test]
fn metrics_per_queue_and_channel_are_available_on_request() {
    let Some(broker) = own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    let (one, other) = (unique("one"), unique("other \"quoted\""));
    for (queue, count) in [(&one, 3), (&other, 1)] {
        ch.queue_declare(queue).ok();
        (0..count).for_each(|_| ch.put(queue, "abcd"));
    }
    ch.sync();
    let scrape = Scrape::of(&broker, "/metrics/per-object");
    let of = |name: &str, queue: &str| {
        format!("rabbitmq_{name}{{vhost=\"/\",queue=\"{}\"}}", queue.replace('"', "\\\""))
    };
    assert_eq!(scrape.get(&of("queue_messages_ready", &one)), 3.0);
    assert_eq!(scrape.get(&of("queue_messages_ready_bytes", &one)), 12.0);
    assert_eq!(scrape.get(&of("queue_messages_ready", &other)), 1.0);
    assert!(scrape.names().contains("warren_queue_oldest_message_age_seconds"));
    eventually("the channel to be listed", || {
        let scrape = Scrape::of(&broker, "/metrics/detailed?family=channel_exchange_metrics&vhost=%2F");
        (scrape.sum("rabbitmq_detailed_channel_messages_published_total") == 4.0).then_some(())
    });
    let scrape = Scrape::of(&broker, "/metrics/detailed?family=queue_coarse_metrics&family=exchange_metrics");
    let names = scrape.names();
    assert!(names.contains("rabbitmq_detailed_queue_messages_ready"), "{names:?}");
    assert!(!names.contains("rabbitmq_detailed_queue_messages_ram"), "{names:?}");
    assert_eq!(scrape.sum("rabbitmq_detailed_queue_messages"), 4.0);
    let scrape = Scrape::of(&broker, "/metrics/detailed?family=queue_coarse_metrics&vhost=elsewhere");
    assert_eq!(scrape.sum("rabbitmq_detailed_queue_messages"), 0.0);
}

// behaviour 260
#[test]
fn all_metrics_of_the_dashboards_exist() {
    let Some(broker) = own() else { return };
    let scrape = Scrape::of(&broker, "/metrics");
    let mut names = scrape.names();
    let per_object = Scrape::of(&broker, "/metrics/per-object");
    names.extend(per_object.names());
    // It exists only while there are channels.
    names.insert("rabbitmq_channel_consumers");
    let missing: Vec<_> = DASHBOARDS.split_whitespace().filter(|name| !names.contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
    // The dashboards depend on the exact spelling of the bounds, and join series by these labels.
    for bound in ["100.0", "1000.0", "10000.0", "100000.0", "1e+06", "1e+07", "5e+07", "1e+08", "+Inf"] {
        scrape.get(&format!("rabbitmq_message_size_bytes_bucket{{protocol=\"amqp091\",le=\"{bound}\"}}"));
    }
    for (name, label) in [
        ("rabbitmq_identity_info", "rabbitmq_cluster"),
        ("rabbitmq_identity_info", "rabbitmq_node"),
        ("rabbitmq_identity_info", "rabbitmq_endpoint=\"aggregated\""),
        ("rabbitmq_build_info", "rabbitmq_version"),
        ("rabbitmq_build_info", "erlang_version"),
    ] {
        let has_label = |sample: &String| sample.starts_with(name) && sample.contains(label);
        assert!(scrape.0.keys().any(has_label), "{name} has no {label}");
    }
    let dashboard = include_str!("../../deploy/grafana/warren.json");
    let words = dashboard.split(|character: char| !(character.is_ascii_alphanumeric() || character == '_'));
    let used: BTreeSet<_> = words
        .filter(|word| word.starts_with("warren_") || word.starts_with("rabbitmq_"))
        .filter(|word| !["rabbitmq_cluster", "rabbitmq_node", "rabbitmq_endpoint"].contains(word))
        .collect();
    assert!(used.len() > 30, "{used:?}");
    // Only nodes in a cluster have these.
    let clustered = ["warren_group_leader", "warren_replication_lag_entries", "warren_replication_lag_bytes"];
    let missing: Vec<_> =
        used.into_iter().filter(|name| !names.contains(name) && !clustered.contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

// behaviour 260
#[test]
fn the_metrics_and_labels_of_the_alert_rules_exist() {
    let Some(broker) = own() else { return };
    for object in [
        "queue s --type stream",
        "queue q -a x-message-group-header=g -a x-producer-sequences=detect-gaps",
        "exchange x x-delayed-message -a x-delayed-type=fanout -a x-transaction-check-queue=q",
    ] {
        warren(&broker, &["declare"].into_iter().chain(object.split(' ')).collect::<Vec<_>>())
            .expect_success();
    }
    let shovel = r#"{"src-uri": "amqp://", "src-queue": "from", "dest-uri": "amqp://", "dest-queue": "to"}"#;
    warren(&broker, &["set", "parameter", "shovel", "s", shovel]).expect_success();
    warren(&broker, &["set", "parameter", "federation-upstream", "u", r#"{"uri": "amqp://127.0.0.1:1"}"#])
        .expect_success();
    warren(&broker, &["set", "policy", "p", "^amq.topic$", r#"{"federation-upstream": "u"}"#])
        .expect_success();
    let rules: Vec<_> =
        include_str!("../../deploy/prometheus/alerts.yml").split("- alert: ").skip(1).collect();
    assert!(rules.len() > 10);
    for rule in rules {
        // One text that YAML does not allow without quotes makes Prometheus refuse the whole file.
        for (_, text) in rule
            .lines()
            .filter_map(|line| line.split_once("summary: ").or_else(|| line.split_once("description: ")))
        {
            let is_plain =
                text.starts_with(char::is_alphanumeric) && !text.contains(": ") && !text.contains(" #");
            assert!(is_plain || text.starts_with(['"', '\'', '>']), "{rule}");
        }
        let words = || rule.split(|c: char| !(c.is_ascii_alphanumeric() || "_.=\"".contains(c)));
        // Prometheus adds the label `instance`.
        let labels =
            words().filter_map(|word| word.strip_prefix("labels.")).filter(|name| *name != "instance");
        let selectors = words().filter(|word| word.contains("=\"")).map(str::to_owned);
        let parts: Vec<_> = labels.map(|name| format!("{name}=")).chain(selectors).collect();
        let metrics: Vec<_> =
            words().filter(|word| word.starts_with("warren_") || word.starts_with("rabbitmq_")).collect();
        assert!(!metrics.is_empty() || rule.contains("expr: up{"), "{rule}");
        for metric in metrics {
            let fits = |sample: &String| {
                sample.split('{').next() == Some(metric) && parts.iter().all(|part| sample.contains(part))
            };
            eventually(&format!("{metric} with {parts:?}"), || {
                Scrape::of(&broker, "/metrics").0.into_keys().find(fits)
            });
        }
    }
}

// behaviour 260
#[test]
fn messages_in_streams_do_not_count_as_old() {
    let Some(broker) = own() else { return };
    warren(&broker, &["declare", "queue", "s", "--type", "stream"]).expect_success();
    warren(&broker, &["publish", "", "s", "kept"]).expect_success();
    let scrape = eventually("the message in the metrics", || {
        Some(Scrape::of(&broker, "/metrics")).filter(|scrape| scrape.sum("rabbitmq_queue_messages") > 0.0)
    });
    assert_eq!(scrape.get("warren_oldest_message_age_seconds"), 0.0);
}

#[test]
fn the_age_of_the_oldest_unacknowledged_delivery_is_reported() {
    let Some(broker) = Broker::own() else { return };
    let conn = broker.connect();
    let ch = conn.channel(1);
    ch.queue_declare("jobs").ok();
    let name = r#"warren_queue_unacked_oldest_age_seconds{vhost="/",queue="jobs"}"#;
    let age_s = || Scrape::of(&broker, "/metrics/per-object").0[name];
    let deliver = || {
        ch.put("jobs", "job");
        (Instant::now(), ch.get_soon("jobs").tag)
    };
    let (_, first) = deliver();
    eventually("the age to grow", || (age_s() > 1.0).then_some(()));
    let (second_at, second) = deliver();
    assert!(age_s() > 1.0);
    ch.ack(first).send();
    eventually("the age of the second", || {
        (0.01..second_at.elapsed().as_secs_f64() + 0.5).contains(&age_s()).then_some(())
    });
    ch.ack(second).send();
    eventually("no age", || (age_s() == 0.0).then_some(()));
}

mod measurements {
    use super::*;

    // behaviour 260
    #[test]
    fn metrics_of_10000_queues_are_returned_quickly() {
        const QUEUES: usize = 10_000;
        let Some(broker) = own() else { return };
        let conn = broker.connect();
        let ch = conn.channel(1);
        for number in 0..QUEUES {
            ch.queue_declare(format!("many-{number}")).nowait().send();
        }
        ch.sync();
        let timed_scrape = |path: &str| {
            let began = Instant::now();
            let scrape = Scrape::of(&broker, path);
            (began.elapsed(), scrape)
        };
        let (aggregated, scrape) = timed_scrape("/metrics");
        assert_eq!(scrape.get("rabbitmq_queues"), 10_000.0);
        let (each, scrape) = timed_scrape("/metrics/per-object");
        let queues = scrape.0.keys().filter(|sample| sample.starts_with("rabbitmq_queue_messages_ready{"));
        assert_eq!(queues.count(), QUEUES);
        eprintln!("10,000 queues: aggregated in {aggregated:?}, per object in {each:?}");
        assert!(aggregated < Duration::from_secs(1), "{aggregated:?}");
        assert!(each < Duration::from_secs(10), "{each:?}");
    }
}

/// `rabbitmq-metrics.txt` has the names of RabbitMQ, and says which were left out.
#[test]
fn no_alert_on_a_metric_of_rabbitmq_falls_silent() {
    let Some(broker) = own() else { return };
    let conn = broker.connect();
    let channel = conn.channel(1);
    channel.consume(&channel.temp_queue(), "tag").ok();
    assert_eq!(HttpApi::of(&broker).with_login("guest", "wrong").get("/whoami").0, 401);
    let Scrape(samples) = eventually("the consumer", || {
        Some(Scrape::of(&broker, "/metrics")).filter(|scrape| scrape.0["rabbitmq_channel_consumers"] == 1.0)
    });
    assert_eq!(samples[r#"rabbitmq_auth_attempts_failed_total{protocol="http"}"#], 1.0);
    let names = include_str!("rabbitmq-metrics.txt").lines().filter(|line| !line.starts_with('#'));
    let is_missing = |name: &&str| !samples.keys().any(|sample| sample.split('{').next() == Some(name));
    assert_eq!(names.filter(is_missing).collect::<Vec<_>>(), [""; 0]);
}

//! The table of settings: one row for each queue argument and policy key.
//!
//! The validation of declarations and policies, the warnings of an export, and the forms and tags of the web UI all
//! follow from these rows. [`Setting`] explains the columns, and the tests compare the rows with the reference.

use super::QueueType;
use super::delivery_limits::{PERIOD_MS_MAX, RATE_MAX, UNACKED_MAX};
use super::keys::PROPERTIES as KEY_PROPERTIES;
use super::producers::{MODES as PRODUCER_MODES, PRODUCERS_MAX};
use super::row::Merge::{Higher, Lower, LowerUnlessNegative, Operator};
use super::row::Objects::{Exchanges, QueuesAndExchanges};
use super::row::{Setting, own, rabbitmq};
use super::validate::ValueCheck::{
    self, Any, AtLeastOne, Between, Bool, CacheSize, CacheTtl, DeadLetterRoutingKey, Identifier, Integer,
    MaxAge, Multiplier, Name, NotNegative, OneOf, Percent, Positive, QueueVersion, Regex, Tag, Text,
    TimeToLive,
};
use super::validate::one_of;

const ALL: &[QueueType] = &QueueType::ALL;
const CLASSIC_QUORUM: &[QueueType] = &[QueueType::Classic, QueueType::Quorum];
const CLASSIC: &[QueueType] = &[QueueType::Classic];
const QUORUM: &[QueueType] = &[QueueType::Quorum];
const STREAM: &[QueueType] = &[QueueType::Stream];

const LEADER_LOCATORS: &[&str] = &["client-local", "balanced", "random", "least-leaders", "min-masters"];

/// All settings. A declaration reports the first invalid argument in this order, which is RabbitMQ's.
pub static SETTINGS: &[Setting] = &[
    rabbitmq("x-expires", Positive, CLASSIC_QUORUM)
        .policy("is not a valid queue expiry")
        .policy_check(AtLeastOne)
        .operator_policy(Lower)
        .help("Unused queues are deleted after this time in milliseconds")
        .example("3600000")
        .tag("expires if unused for {duration}"),
    rabbitmq("x-message-ttl", TimeToLive, CLASSIC_QUORUM)
        .policy("is not a valid message TTL")
        .policy_check(NotNegative)
        .operator_policy(Lower)
        .help("Time until messages expire, in milliseconds")
        .example("60000")
        .tag("message TTL {duration}"),
    rabbitmq("x-dead-letter-exchange", Name, CLASSIC_QUORUM)
        .policy("is not a valid dead letter exchange name")
        .policy_check(Text)
        .help("Exchange for messages that are rejected, expired or beyond the maximum length")
        .example("dead-letters")
        .suggests("exchanges")
        .tag("dead-lettering"),
    rabbitmq("x-dead-letter-routing-key", DeadLetterRoutingKey, CLASSIC_QUORUM)
        .policy("is not a valid dead letter routing key")
        .policy_check(Text)
        .help("Routing key for dead-lettered messages; default: their original key")
        .suggests("queues"),
    rabbitmq(
        "x-dead-letter-strategy",
        OneOf(&["at-most-once", "at-least-once"], "invalid_dlx_strategy"),
        QUORUM,
    )
    .policy("is not a valid dead letter strategy")
    .help("at-least-once keeps dead letters and retries them until they arrive"),
    rabbitmq("x-max-length", NotNegative, CLASSIC_QUORUM)
        .policy("is not a valid maximum length")
        .operator_policy(Lower)
        .help("Maximum number of messages")
        .example("100000")
        .tag("max {messages}"),
    rabbitmq("x-max-length-bytes", NotNegative, ALL)
        .policy("is not a valid maximum length in bytes")
        .operator_policy(Lower)
        .help("Maximum total size of message bodies in bytes; a stream also counts headers")
        .example("1073741824")
        .tag("max {bytes}"),
    rabbitmq("x-max-in-memory-length", NotNegative, QUORUM)
        .policy("is not a valid maximum memory in bytes")
        .operator_policy(Lower),
    rabbitmq("x-max-in-memory-bytes", NotNegative, QUORUM)
        .policy("is not a valid maximum memory in bytes")
        .operator_policy(Lower),
    rabbitmq("x-max-priority", Between(0, 255), CLASSIC)
        .help("Highest message priority, 1 to 255")
        .example("10")
        .tag("max priority {count}"),
    rabbitmq(
        "x-overflow",
        OneOf(&["drop-head", "reject-publish", "reject-publish-dlx"], "invalid_overflow"),
        CLASSIC_QUORUM,
    )
    .policy("is not a valid overflow value")
    .operator_policy(Operator)
    .help("Behaviour when the maximum length is reached"),
    rabbitmq("x-queue-mode", Any, CLASSIC)
        .policy("is not a valid queue-mode value")
        .policy_check(one_of(&["default", "lazy"])),
    rabbitmq("x-queue-version", QueueVersion, CLASSIC)
        .policy("is not a valid queue-version value")
        .policy_types(CLASSIC_QUORUM)
        .operator_policy(Operator),
    rabbitmq("x-single-active-consumer", Bool, CLASSIC_QUORUM)
        .help("Only one consumer at a time receives messages")
        .tag("single active consumer"),
    rabbitmq("x-queue-type", ValueCheck::QueueType, ALL)
        .help("quorum: replicated to several nodes; classic: on one node; stream: keeps consumed messages"),
    rabbitmq("x-quorum-initial-group-size", Positive, QUORUM)
        .help("Minimum number of replicas of a quorum queue")
        .example("3"),
    rabbitmq("x-max-age", MaxAge, STREAM)
        .policy("is not a valid max age")
        .help("Streams delete older messages; the units are Y, M, D, h, m and s")
        .example("7D")
        .tag("max age {text}"),
    rabbitmq("x-stream-max-segment-size-bytes", NotNegative, STREAM)
        .policy("is not a valid segment size")
        .policy_check(Between(0, 3_000_000_000)),
    rabbitmq("x-stream-filter-size-bytes", NotNegative, STREAM)
        .policy("is not a valid filter size. Valid range is 16-255")
        .policy_check(Between(16, 255))
        .policy_types(ALL),
    rabbitmq("x-initial-cluster-size", Positive, STREAM)
        .policy("is not a valid cluster size")
        .policy_check(NotNegative)
        .help("Minimum number of replicas of a stream")
        .example("3"),
    // RabbitMQ's classic queues have no delivery limit. Ours accept the argument, and a policy that
    // applies only to classic queues.
    rabbitmq("x-delivery-limit", Integer, CLASSIC_QUORUM)
        .policy("is not a valid delivery limit")
        .policy_types(QUORUM)
        .operator_policy(LowerUnlessNegative)
        .help("Number of redeliveries before a message is dropped or dead-lettered")
        .example("20")
        .tag("delivery limit {count}"),
    // RabbitMQ has the next three for quorum queues only, and accepts any value as an argument. An unusable
    // value disables the delay.
    rabbitmq("x-delayed-retry-type", Any, CLASSIC_QUORUM)
        .policy("is not a valid delayed retry type. Must be one of: all, failed, returned, disabled")
        .policy_check(one_of(&["all", "failed", "returned", "disabled"]))
        .operator_policy(Operator)
        .help("Messages that are delayed before a redelivery")
        .example("failed")
        .tag("retry delay"),
    rabbitmq("x-delayed-retry-min", Any, CLASSIC_QUORUM)
        .policy("is not a valid delayed retry minimum delay. Must be a positive integer")
        .policy_check(AtLeastOne)
        .operator_policy(Higher)
        .help("Delay before the first redelivery, in milliseconds")
        .example("1000"),
    rabbitmq("x-delayed-retry-max", Any, CLASSIC_QUORUM)
        .policy("is not a valid delayed retry maximum delay. Must be a positive integer")
        .policy_check(AtLeastOne)
        .operator_policy(Lower)
        .help("Maximum delay before a redelivery, in milliseconds")
        .example("60000"),
    own("x-delayed-retry-multiplier", Multiplier, CLASSIC_QUORUM)
        .help("Factor by which the delay grows with each redelivery")
        .example("2"),
    own("x-delayed-retry-jitter", Percent, CLASSIC_QUORUM)
        .help("Random variation of the delay in percent")
        .example("10"),
    // The argument is for quorum queues only in RabbitMQ.
    rabbitmq("x-consumer-timeout", NotNegative, ALL)
        .policy("is not a valid consumer timeout")
        .help("Time limit for acknowledgements, in milliseconds")
        .example("1800000"),
    rabbitmq("x-queue-leader-locator", OneOf(LEADER_LOCATORS, "invalid_queue_locator_arg"), ALL)
        .policy("is not a valid queue leader locator value"),
    rabbitmq("x-queue-master-locator", Text, CLASSIC)
        .policy("is not a valid master locator")
        .policy_check(one_of(LEADER_LOCATORS))
        .operator_policy(Operator),
    rabbitmq("x-consumer-disconnected-timeout", NotNegative, QUORUM)
        .policy("is not a valid consumer disconnected timeout")
        .policy_types(CLASSIC_QUORUM),
    rabbitmq("x-member-placement-tag", Tag, QUORUM)
        .own_argument()
        .policy("is not a valid member-placement-tag value. Must be a non-empty string")
        .policy_types(CLASSIC_QUORUM)
        .operator_policy(Operator),
    own("x-message-deduplication", Bool, ALL)
        .help("Drop messages with an ID that was already published")
        .tag("deduplication"),
    own("x-cache-size", CacheSize, ALL).help("Number of remembered IDs, 1 to 1,000,000").example("10000"),
    own("x-cache-ttl", CacheTtl, ALL).help("Time until an ID is forgotten, in milliseconds"),
    own("x-deduplication-header", Name, ALL).help("Message header that contains the ID"),
    own("x-stream-initial-offset", Between(0, (1 << 62) - 1), STREAM)
        .help("Offset of the first message")
        .example("0"),
    own("x-message-group-header", Identifier, CLASSIC_QUORUM)
        .policy("is not a valid header name")
        .help("Messages with the same value of this header are processed in order")
        .example("order")
        .tag("message groups"),
    own("x-message-group-property", one_of(KEY_PROPERTIES), CLASSIC_QUORUM)
        .policy("is not a valid property")
        .help("Property that identifies the group instead of a header")
        .tag("message groups"),
    own("x-message-group-max-unacked", Between(1, 65_535), CLASSIC_QUORUM)
        .policy("is not a valid number of messages")
        .help("Unacknowledged messages per group; only 1 keeps the order strictly")
        .example("1"),
    own("x-tenant-header", Identifier, CLASSIC_QUORUM)
        .policy("is not a valid header name")
        .help("Header that identifies the tenant; tenants take turns")
        .example("customer")
        .tag("fair to tenants"),
    own("x-tenant-property", one_of(KEY_PROPERTIES), CLASSIC_QUORUM)
        .policy("is not a valid property")
        .help("Property that identifies the tenant instead of a header")
        .tag("fair to tenants"),
    own("x-tenant-max-unacked", Between(0, 65_535), CLASSIC_QUORUM)
        .policy("is not a valid number of messages")
        .help("Unacknowledged messages per tenant; 0 means no limit")
        .example("5"),
    own("x-delivery-rate", Between(1, RATE_MAX), CLASSIC_QUORUM)
        .policy("is not a valid number of deliveries")
        .help("Deliveries per period across all consumers")
        .example("200")
        .tag("rate limit"),
    own("x-tenant-delivery-rate", Between(1, RATE_MAX), CLASSIC_QUORUM)
        .policy("is not a valid number of deliveries")
        .help("Deliveries per period for each tenant")
        .example("10")
        .tag("rate limit per tenant"),
    own("x-delivery-rate-period", Between(1, PERIOD_MS_MAX), CLASSIC_QUORUM)
        .policy("is not a valid period")
        .help("The period of both rates, in milliseconds")
        .example("1000"),
    own("x-delivery-burst", Between(1, RATE_MAX), CLASSIC_QUORUM)
        .policy("is not a valid number of deliveries")
        .help("Maximum burst of deliveries after an idle period")
        .example("1"),
    own("x-max-unacked", Between(1, UNACKED_MAX), CLASSIC_QUORUM)
        .policy("is not a valid number of messages")
        .help("Unacknowledged messages across all consumers")
        .example("20")
        .tag("max {count} unacked"),
    own("x-producer-sequences", one_of(PRODUCER_MODES), ALL)
        .policy("is not a valid producer-sequences value")
        .help("Drop repeated sequence numbers; detect-gaps also reports gaps, increasing is for row IDs")
        .tag("producer sequences"),
    own("x-max-producers", Between(1, PRODUCERS_MAX), ALL)
        .policy("is not a valid number of producers")
        .help("Number of remembered producers, 1 to 1,000,000")
        .example("100000"),
    // Arguments of exchanges. Their queue types only say to which queues a policy with them still applies.
    own("x-transaction-check-queue", Identifier, CLASSIC_QUORUM)
        .objects(Exchanges)
        .policy("is not a valid queue name")
        .help("Enables transactional messages; this queue receives the transaction checks")
        .suggests("queues"),
    own("x-transaction-timeout", AtLeastOne, CLASSIC_QUORUM)
        .objects(Exchanges)
        .policy("is not a valid timeout")
        .help("Time from a half message to its first check, in milliseconds")
        .example("6000"),
    own("x-transaction-check-interval", AtLeastOne, CLASSIC_QUORUM)
        .objects(Exchanges)
        .policy("is not a valid interval")
        .help("Time between transaction checks, in milliseconds")
        .example("30000"),
    own("x-transaction-check-max", Between(1, 1000), CLASSIC_QUORUM)
        .objects(Exchanges)
        .policy("is not a valid number of checks")
        .help("Number of checks before a transaction is in doubt, 1 to 1,000")
        .example("15"),
    // Keys that only policies have. `alternate-exchange` is also an argument, which the exchange checks itself.
    rabbitmq("alternate-exchange", Text, ALL)
        .objects(Exchanges)
        .policy("is not a valid alternate exchange name")
        .help("Exchange for messages that match no binding")
        .suggests("exchanges"),
    rabbitmq("federation-upstream", Text, CLASSIC_QUORUM)
        .objects(QueuesAndExchanges)
        .policy("is not a valid federation upstream name")
        .help("Fetches messages from this upstream"),
    rabbitmq("federation-upstream-pattern", Regex, CLASSIC_QUORUM)
        .objects(QueuesAndExchanges)
        .policy("is not a valid federation upstream pattern name")
        .help("Fetches messages from the upstreams whose names match")
        .example("^site-"),
    rabbitmq("federation-upstream-set", Text, CLASSIC_QUORUM)
        .objects(QueuesAndExchanges)
        .policy("is not a valid federation upstream set name")
        .help("Fetches messages from these upstreams")
        .example("all"),
    rabbitmq("ha-mode", one_of(&["all", "exactly", "nodes"]), CLASSIC)
        .policy("is not a valid ha-mode value")
        .operator_policy(Operator)
        .help("Replicates queues that are not exclusive"),
    rabbitmq("ha-params", Any, CLASSIC)
        .policy("")
        .operator_policy(Operator)
        .help("Number of replicas (for ha-mode exactly)")
        .example("3"),
    rabbitmq("ha-promote-on-failure", Text, CLASSIC)
        .policy("is not a valid ha-promote-on-failure value")
        .operator_policy(Operator),
    rabbitmq("ha-promote-on-shutdown", Text, CLASSIC)
        .policy("is not a valid ha-promote-on-shutdown value")
        .operator_policy(Operator),
    rabbitmq("ha-sync-batch-size", Any, CLASSIC).policy("").operator_policy(Operator),
    rabbitmq("ha-sync-mode", Text, CLASSIC)
        .policy("is not a valid ha-sync-mode value")
        .operator_policy(Operator),
    own("keep-undeliverable", Bool, ALL)
        .objects(QueuesAndExchanges)
        .policy("is not a valid boolean")
        .help("Set to false to drop undeliverable messages instead of keeping them"),
    rabbitmq("routing-key", Text, CLASSIC_QUORUM).policy("is not a valid routing key"),
    rabbitmq("shards-per-node", NotNegative, CLASSIC_QUORUM).policy("is not a valid number of shards"),
    rabbitmq("target-group-size", AtLeastOne, QUORUM)
        .policy("is not a valid qq target count value")
        .operator_policy(Higher)
        .help("Number of replicas of a quorum queue")
        .example("3"),
    own("trace", Bool, CLASSIC_QUORUM)
        .objects(QueuesAndExchanges)
        .policy("is not a valid boolean")
        .help("Write each event of a message to the stream warren.trace"),
];

/// Returns those of RabbitMQ's arguments that it compares in a redeclaration. The order is RabbitMQ's too,
/// because the error names the first difference.
pub(super) fn compared_by_rabbitmq(queue_type: QueueType) -> &'static [&'static str] {
    match queue_type {
        QueueType::Classic => &[
            "x-expires",
            "x-message-ttl",
            "x-dead-letter-exchange",
            "x-dead-letter-routing-key",
            "x-max-length",
            "x-max-length-bytes",
            "x-max-priority",
            "x-overflow",
            "x-queue-mode",
            "x-queue-version",
            "x-single-active-consumer",
            "x-queue-type",
            "x-queue-master-locator",
            "x-queue-leader-locator",
        ],
        QueueType::Quorum => &[
            "x-dead-letter-exchange",
            "x-dead-letter-routing-key",
            "x-dead-letter-strategy",
            "x-expires",
            "x-max-length",
            "x-max-length-bytes",
            "x-max-in-memory-length",
            "x-max-in-memory-bytes",
            "x-overflow",
            "x-single-active-consumer",
            "x-queue-type",
            "x-quorum-initial-group-size",
            "x-delivery-limit",
            "x-message-ttl",
            "x-queue-leader-locator",
            // RabbitMQ has delayed retries from 4.3 on.
            "x-delayed-retry-type",
            "x-delayed-retry-min",
            "x-delayed-retry-max",
        ],
        QueueType::Stream => &[
            "x-max-length-bytes",
            "x-queue-type",
            "x-max-age",
            "x-stream-max-segment-size-bytes",
            "x-initial-cluster-size",
            "x-queue-leader-locator",
        ],
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::arguments::{Objects, policy_keys, queue_arguments};

    const QUEUES_PAGE: &str = include_str!("../../../../docs/reference/queues-and-exchanges.md");
    const POLICIES_PAGE: &str = include_str!("../../../../docs/guides/policies.md");
    const DIFFERENCES_PAGE: &str = include_str!("../../../../docs/reference/differences.md");

    /// Reads the table with this header. Each name in its first column is returned with the second column.
    fn documented(page: &'static str, header: &str) -> BTreeMap<&'static str, &'static str> {
        let rows = page.lines().skip_while(|line| !line.starts_with(header)).skip(2);
        let mut found = BTreeMap::new();
        for row in rows.take_while(|line| line.starts_with('|')) {
            let cells: Vec<_> = row.split('|').map(str::trim).collect();
            for name in cells[1].split('`').skip(1).step_by(2) {
                assert!(found.insert(name, cells[2]).is_none(), "{name} has two rows");
            }
        }
        found
    }

    #[track_caller]
    fn assert_documented(page: &'static str, header: &str, expected: &BTreeMap<&'static str, String>) {
        let found = documented(page, header);
        for name in expected.keys().chain(found.keys()) {
            // A remark may follow after a semicolon.
            let cell = found.get(name).and_then(|cell| cell.split(';').next());
            assert_eq!(cell, expected.get(name).map(String::as_str), "{name} in the table '{header}'");
        }
    }

    #[test]
    fn each_setting_has_one_row_and_a_use() {
        let mut names = BTreeSet::new();
        for setting in SETTINGS {
            assert!(names.insert(setting.name.trim_start_matches("x-")), "{} has two rows", setting.name);
            assert!(setting.argument().or_else(|| setting.policy_key()).is_some(), "{}", setting.name);
            assert!(setting.merge.is_none() || setting.policy_key().is_some(), "{}", setting.name);
        }
    }

    #[test]
    fn the_arguments_that_rabbitmq_compares_have_rows() {
        for queue_type in QueueType::ALL {
            for name in compared_by_rabbitmq(queue_type) {
                let is_accepted =
                    |setting: &Setting| setting.name == *name && setting.types.contains(&queue_type);
                assert!(queue_arguments().any(is_accepted), "{name}");
            }
        }
    }

    #[test]
    fn the_reference_lists_the_queue_arguments() {
        let mark = |setting: &Setting| if setting.policy_key().is_some() { "P" } else { "" }.to_owned();
        let expected = queue_arguments().map(|setting| (setting.name, mark(setting)));
        assert_documented(QUEUES_PAGE, "| Argument | | Meaning |", &expected.collect());
    }

    #[test]
    fn the_reference_lists_the_policy_keys_with_their_objects() {
        let objects = |setting: &Setting| {
            let queues = match setting.policy_types {
                ALL => "all queues and streams",
                CLASSIC_QUORUM => "classic and quorum queues",
                CLASSIC => "classic queues",
                QUORUM => "quorum queues",
                STREAM => "streams",
                other => panic!("no words for {other:?}"),
            };
            match setting.objects {
                Objects::Queues => queues.to_owned(),
                Exchanges => "exchanges".to_owned(),
                QueuesAndExchanges => format!("{queues}, exchanges"),
            }
        };
        let effective = policy_keys().iter().filter(|(_, setting)| setting.help.is_some());
        let expected = effective.map(|(key, setting)| (*key, objects(setting)));
        assert_documented(POLICIES_PAGE, "| Keys | For |", &expected.collect());
    }

    #[test]
    fn the_reference_lists_the_keys_of_operator_policies_with_their_rules() {
        let effective = policy_keys().iter().filter(|(_, setting)| setting.help.is_some());
        let expected = effective.filter_map(|(key, setting)| {
            let rule = match setting.merge? {
                Lower | LowerUnlessNegative => "the stricter limit applies",
                Higher => "the higher number applies",
                Operator => "the operator policy applies",
            };
            Some((*key, rule.to_owned()))
        });
        assert_documented(POLICIES_PAGE, "| Keys that an operator policy can have |", &expected.collect());
    }

    #[test]
    fn the_reference_names_the_policy_keys_without_effect() {
        let (_, rest) =
            DIFFERENCES_PAGE.split_once("These policy keys are accepted but have no effect").unwrap();
        let (list, _) = rest.split_once("\n- ").unwrap();
        for (key, _) in policy_keys().iter().filter(|(_, setting)| setting.help.is_none()) {
            let is_named = key.starts_with("ha-") || list.contains(&format!("`{key}`"));
            assert!(
                is_named,
                "{key} has no help text, and is not listed in differences.md as having no effect"
            );
        }
    }
}

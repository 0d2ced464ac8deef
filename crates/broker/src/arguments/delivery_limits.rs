//! Arguments that limit deliveries: rates for the queue and for each tenant, and unacknowledged messages.

use amq_protocol::types::FieldTable;
use warren_protocol::error::AmqpError;

use super::settings::MergedArguments;
use super::validate::invalid_argument;
use super::value::number;

pub(super) const RATE_MAX: i64 = 1_000_000_000;
pub(super) const PERIOD_MS_MAX: i64 = 86_400_000;
pub(super) const UNACKED_MAX: i64 = 1_000_000;

const RATE: &str = "x-delivery-rate";
const TENANT_RATE: &str = "x-tenant-delivery-rate";
const PERIOD: &str = "x-delivery-rate-period";
const BURST: &str = "x-delivery-burst";
const PERIOD_MS_DEFAULT: u64 = 1000;
/// Without `x-delivery-burst`, the deliveries of this time may follow each other at once.
const BURST_MS_DEFAULT: u64 = 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeliveryLimits {
    /// `x-delivery-rate`: for all consumers together.
    pub rate: Option<Rate>,
    /// `x-tenant-delivery-rate`: for each tenant of a fair queue.
    pub tenant_rate: Option<Rate>,
    /// `x-max-unacked`: for all consumers together.
    pub unacked_max: Option<u64>,
}

/// `count` deliveries in `period_ms`, and up to `burst` at once after a pause. All three are at least 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Rate {
    pub count: u64,
    pub period_ms: u64,
    pub burst: u64,
}

impl DeliveryLimits {
    pub const NONE: Self = Self { rate: None, tenant_rate: None, unacked_max: None };

    pub(super) fn read(merged: &MergedArguments<'_>) -> Self {
        let (rate, tenant_rate) = (read_rate(merged, RATE), read_rate(merged, TENANT_RATE));
        Self { rate, tenant_rate, unacked_max: merged.minimum("x-max-unacked") }
    }
}

/// The arguments and the policy each have a period of their own, so 600 per minute is lower than 20 per second.
fn read_rate(merged: &MergedArguments<'_>, name: &str) -> Option<Rate> {
    let read = |table, prefix: &str| {
        let value = |name: &str| number(table, name.strip_prefix(prefix)?).filter(|value| *value > 0);
        let (count, period_ms) = (value(name)?, value(PERIOD).unwrap_or(PERIOD_MS_DEFAULT));
        Some(Rate {
            count,
            period_ms,
            burst: value(BURST).unwrap_or_else(|| (count * BURST_MS_DEFAULT / period_ms).max(1)),
        })
    };
    let all = [read(merged.arguments, ""), read(merged.policy, "x-")].into_iter().flatten();
    let lower =
        all.clone().min_by(|one, other| (one.count * other.period_ms).cmp(&(other.count * one.period_ms)))?;
    Some(Rate { burst: all.map(|rate| rate.burst).min()?, ..lower })
}

/// Returns the period or burst in a table that has no rate. The names in a policy lack the `prefix` `x-`.
pub(crate) fn key_without_rate(table: &FieldTable, prefix: &str) -> Option<&'static str> {
    let find = |names: [&'static str; 2]| {
        names.into_iter().filter_map(|name| name.strip_prefix(prefix)).find(|name| table.contains_key(name))
    };
    find([PERIOD, BURST]).filter(|_| find([RATE, TENANT_RATE]).is_none())
}

/// Checks the arguments that depend on others.
pub(super) fn check(arguments: &FieldTable, queue: &str) -> Result<(), AmqpError> {
    if let Some(name) = key_without_rate(arguments, "") {
        return Err(invalid_argument(name, queue, &format!("it needs {RATE} or {TENANT_RATE}")));
    }
    let has_tenants =
        ["x-tenant-header", "x-tenant-property"].iter().any(|name| arguments.contains_key(name));
    if arguments.contains_key(TENANT_RATE) && !has_tenants {
        return Err(invalid_argument(TENANT_RATE, queue, "it needs x-tenant-header or x-tenant-property"));
    }
    Ok(())
}

//! Findings: what needs attention. Users get only those about objects that they may see.

use axum::Router;
use axum::routing::get;
use serde_json::{Value, json};
use warren_broker::undeliverable::SourceKind;
use warren_server::{Finding, FindingKind, ObjectType, Place};

use crate::http::{Api, ApiResult, Caller, ListQuery, ListScope};

pub(super) fn routes() -> Router<Api> {
    Router::new().route("/api/findings", get(list)).route("/api/findings/{vhost}", get(list))
}

async fn list(scope: ListScope, query: ListQuery) -> ApiResult {
    let findings = scope.caller.control.statistics().findings().await;
    let is_in_scope = |finding: &&Finding| scope.vhost.is_none() || finding.object.vhost == scope.vhost;
    let visible = findings.iter().filter(is_in_scope).filter(|finding| is_visible(&scope.caller, finding));
    let is_selected = |row: &Value| {
        let fields = [("object_type", "type"), ("name", "name")];
        fields
            .iter()
            .all(|(name, field)| query.parameters.get(name).is_none_or(|value| row["object"][field] == value))
    };
    query.reply(visible.map(row).filter(is_selected).collect())
}

/// The rules are those of the lists that show the evidence. The node has removed the parts of messages.
fn is_visible(caller: &Caller, Finding { kind, object, .. }: &Finding) -> bool {
    let Some(vhost) = &object.vhost else { return caller.is_monitoring() };
    match object.object_type {
        _ if caller.require_visible(vhost).is_err() => false,
        of_source if *kind == FindingKind::Undeliverable => {
            let kind = if of_source == ObjectType::Queue { SourceKind::Queue } else { SourceKind::Exchange };
            caller.is_administrator()
                || caller.control.may_read(vhost, Place::Undeliverable(kind, &object.name, None))
        }
        ObjectType::Client => caller.is_monitoring() || object.name == caller.name(),
        ObjectType::Policy => caller.require_access(vhost).is_ok(),
        _ => true,
    }
}

fn row(finding: &Finding) -> Value {
    let Finding { kind, object, since_ms, summary, evidence, remedy, command, .. } = finding;
    json!({
        "kind": kind, "severity": finding.severity, "object": object, "since": since_ms,
        "summary": summary, "evidence": evidence, "remedy": remedy, "command": command, "steps": finding.steps,
        "omitted": finding.omitted,
    })
}

//! Keeps an import inside the virtual host that its request names.
//!
//! The file may come from a tenant, while the user who imports it is an administrator. So the boundary is checked
//! on the commands that the file has become, whichever section and fields they came from. A kind of command that is not
//! listed here is refused, so a new kind of object stays outside until it gets a rule.

use std::sync::Arc;

use warren_broker::policy::{Policy, PolicyScope};
use warren_broker::shovel::{Component, Definition, ParameterSpec, VhostParameter, hide_passwords};
use warren_broker::topology::{
    Command, EVENT_VHOST, LOG_EXCHANGE, Topology, VhostLimits, without_line_breaks,
};
use warren_protocol::uri::HIDDEN_PASSWORD;

use super::report::ImportOutcome;

const READS_LOG: &str = "reads the broker's log, which covers all vhosts";

/// The only virtual host that an import may change.
#[derive(Clone, Copy, Debug)]
pub enum Boundary<'a> {
    /// The objects move into this existing vhost, whichever they name. Users, permissions and vhosts are skipped.
    Into(&'a str),
    /// The objects must name this vhost. They may create it, and give existing users permissions in it.
    Within(&'a str),
}

/// A boundary, with what operators had set for its vhost before the import.
pub(super) struct BoundaryCheck<'a> {
    vhost: &'a str,
    limits: VhostLimits,
    operator_policies: Vec<Arc<Policy>>,
    before: Topology,
}

impl<'a> BoundaryCheck<'a> {
    pub(super) fn new(boundary: Boundary<'a>, topology: &Topology) -> Self {
        let (Boundary::Into(vhost) | Boundary::Within(vhost)) = boundary;
        Self {
            vhost,
            limits: topology.vhost_settings(vhost).map(|settings| settings.limits).unwrap_or_default(),
            operator_policies: topology.policies(vhost, PolicyScope::Operator),
            before: topology.clone(),
        }
    }

    /// Returns the outcome and its reason if a command must not be applied.
    pub(super) fn refusal(&self, command: &Command) -> Option<(ImportOutcome, String)> {
        let vhost = self.vhost;
        if vhost_of(command) != Some(vhost) {
            return Some((ImportOutcome::Failed, format!("it is outside vhost '{vhost}'")));
        }
        let kept = |what: &str| {
            let reason = format!(
                "vhost '{vhost}' keeps its existing {what}: change them separately, or delete them first"
            );
            Some((ImportOutcome::Skipped, reason))
        };
        match command {
            Command::PutVhostParameter { component, name, spec: Some(spec), .. } => self
                .check_parameter(*component, name, spec)
                .err()
                .map(|reason| (ImportOutcome::Failed, reason)),
            Command::SetPolicy { scope: PolicyScope::User, name, spec, .. }
                if spec.definition.inner().keys().any(|key| key.as_str().starts_with("federation-")) =>
            {
                let policy = Policy::new(name, PolicyScope::User, spec.clone()).ok();
                let is_known =
                    self.before.policy(vhost, PolicyScope::User, name).map(|it| &**it) == policy.as_ref();
                self.check_use_of_upstreams(is_known).err().map(|reason| (ImportOutcome::Failed, reason))
            }
            Command::Bind { source, .. } if self.is_log(source) => {
                Some((ImportOutcome::Failed, self.untrusted(READS_LOG)))
            }
            Command::SetVhostLimits { limits, .. }
                if ![VhostLimits::default(), *limits].contains(&self.limits) =>
            {
                kept("limits")
            }
            // Only one operator policy applies to a queue, so a further one could lift the others by its priority.
            Command::SetPolicy { scope: PolicyScope::Operator, name, spec, .. } => {
                let policy = Policy::new(name, PolicyScope::Operator, spec.clone()).ok();
                let is_known = self.operator_policies.iter().any(|known| policy.as_ref() == Some(&**known));
                if is_known || self.operator_policies.is_empty() { None } else { kept("operator policies") }
            }
            _ => None,
        }
    }

    /// The file chooses the owner of a shovel or an upstream, so only its URIs confine it. Those with a host count too: any name may
    /// lead back to this broker, where the connection would be a local one and could log in as `guest`.
    fn check_parameter(&self, component: Component, name: &str, spec: &ParameterSpec) -> Result<(), String> {
        let definition = Definition::parse(component, self.vhost, name, spec)?;
        for uri in definition.uris() {
            if uri.vhost() != self.vhost {
                return Err(self.untrusted(&format!("connects to vhost '{}'", uri.vhost())));
            } else if uri.option("keyfile").is_some() {
                return Err(self.untrusted("uses a key file on the node"));
            }
        }
        if definition.trusts_user_id() {
            return Err(self.untrusted("lets another broker choose user IDs"));
        }
        if definition.source_exchanges().into_iter().any(|exchange| self.is_log(exchange)) {
            return Err(self.untrusted(READS_LOG));
        }
        // A hidden password stands for the stored one, which must not serve for another queue.
        let parsed: serde_json::Value = serde_json::from_str(&spec.definition).unwrap_or_default();
        let is_changed = |old: &VhostParameter| hide_passwords(&old.spec().definition) != parsed;
        if component == Component::UpstreamSet {
            return self.check_use_of_upstreams(
                self.before.vhost_parameter(component, self.vhost, name).is_some_and(|old| !is_changed(old)),
            );
        }
        if spec.definition.contains(&format!(":{HIDDEN_PASSWORD}@"))
            && self.before.vhost_parameter(component, self.vhost, name).is_some_and(is_changed)
        {
            return Err(self.untrusted(&format!("changes a {} and keeps its password", component.name())));
        }
        Ok(())
    }

    /// A new policy or set could fetch any queue that the login of an existing upstream may read.
    fn check_use_of_upstreams(&self, is_known: bool) -> Result<(), String> {
        let mut uris = self
            .before
            .parameters_of_vhost(Component::Upstream, self.vhost)
            .flat_map(|it| it.definition().uris());
        if !is_known
            && uris
                .any(|uri| uri.has_password() || uri.vhost() != self.vhost || uri.option("keyfile").is_some())
        {
            return Err(self.untrusted("could use the credentials of an existing upstream"));
        }
        Ok(())
    }

    fn is_log(&self, exchange: &str) -> bool {
        self.vhost == EVENT_VHOST && without_line_breaks(exchange) == LOG_EXCHANGE
    }

    fn untrusted(&self, deed: &str) -> String {
        format!(
            "it {deed}, but the import is limited to vhost '{}': if you trust it, create it separately",
            self.vhost
        )
    }
}

/// Returns `None` for commands that concern the whole broker, or that no import needs.
fn vhost_of(command: &Command) -> Option<&str> {
    match command {
        Command::CreateVhost { name: vhost }
        | Command::UpdateVhostMetadata { name: vhost, .. }
        | Command::ProtectVhost { name: vhost, .. }
        | Command::SetVhostLimits { name: vhost, .. }
        | Command::SetPermissions { vhost, .. }
        | Command::SetTopicPermissions { vhost, .. }
        | Command::SetPolicy { vhost, .. }
        | Command::DeclareExchange { vhost, .. }
        | Command::DeclareQueue { vhost, .. }
        | Command::Bind { vhost, .. }
        | Command::PutVhostParameter { vhost, .. } => Some(vhost),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use warren_broker::ids::MailboxLayout;

    use super::ImportOutcome::{Failed, Imported, Skipped};
    use super::*;
    use crate::definitions::{ReportedObject, dry_run};

    /// Imports one object into a broker with the user `u`, the vhost `/`, and the restricted vhost `t`.
    async fn import(section: &str, object: &Value, boundary: Option<Boundary<'_>>) -> ReportedObject {
        let mut topology = Topology::new(MailboxLayout::single_node(1));
        let existing = json!({
            "users": [{"name": "u"}],
            "vhosts": [{"name": "/"}, {"name": "t", "limits": {"max-queues": 5}}],
            "parameters": [operator_policy("cap", 10), shovel(&json!("amqp://ann:secret@host/t"))],
        });
        assert_eq!(dry_run(&mut topology, &existing, None).await.unwrap().counts.failed, 0);
        dry_run(&mut topology, &json!({section: [object]}), boundary).await.unwrap().objects.remove(0)
    }

    fn parameter(component: &str, name: &str, value: &Value) -> Value {
        json!({"vhost": "t", "component": component, "name": name, "value": value})
    }

    fn operator_policy(name: &str, length: u32) -> Value {
        parameter("operator_policy", name, &json!({"pattern": "", "definition": {"max-length": length}}))
    }

    fn shovel(source: &Value) -> Value {
        let value = json!({"src-uri": source, "src-queue": "a", "dest-uri": "amqp:///t", "dest-queue": "b"});
        parameter("shovel", "s", &value)
    }

    #[tokio::test]
    async fn a_file_for_one_vhost_neither_leaves_it_nor_lifts_its_restrictions() {
        for (object, outcome) in [
            (shovel(&json!("amqp:///t")), Imported),
            (shovel(&json!("amqp://ann:secret@host/t")), Imported),
            (shovel(&json!("amqp://ann:****@host/t")), Imported),
            (shovel(&json!("amqp://ann:****@host/t?heartbeat=5")), Failed),
            (shovel(&json!("amqp://")), Failed),
            (shovel(&json!(["amqp:///t", "amqp:///%2F"])), Failed),
            (shovel(&json!("amqp://guest:guest@/%2F")), Failed),
            (shovel(&json!("amqp://localhost")), Failed),
            (parameter("federation-upstream", "u", &json!({"uri": "amqp://host"})), Imported),
            (parameter("federation-upstream", "u", &json!({"uri": "amqp:///%2F"})), Failed),
            (
                parameter("federation-upstream-set", "s", &json!([{"upstream": "u", "trust-user-id": true}])),
                Failed,
            ),
            (shovel(&json!("amqps://host/t?certfile=c&keyfile=k")), Failed),
            (parameter("vhost-limits", "limits", &json!({"max-queues": 5})), Imported),
            (parameter("vhost-limits", "limits", &json!({})), Skipped),
            (operator_policy("cap", 10), Imported),
            (operator_policy("cap", 99), Skipped),
            (operator_policy("another", 99), Skipped),
        ] {
            for boundary in [Boundary::Into("t"), Boundary::Within("t")] {
                assert_eq!(import("parameters", &object, Some(boundary)).await.outcome, outcome, "{object}");
            }
            let trusted = import("parameters", &object, None).await;
            assert_eq!(trusted.outcome, Imported, "{object}");
            assert!(!trusted.details.unwrap().contains("secret"));
        }
        let permission =
            |vhost| json!({"user": "u", "vhost": vhost, "configure": "", "write": "", "read": ""});
        for (section, object, outcome) in [
            ("permissions", permission("t"), Imported),
            ("permissions", permission("/"), Failed),
            ("users", json!({"name": "u", "vhost": "t", "tags": "administrator"}), Failed),
            ("global_parameters", json!({"name": "cluster_name", "vhost": "t", "value": "x"}), Failed),
            ("vhosts", json!({"name": "other"}), Failed),
            ("vhosts", json!({"name": "t", "limits": {"max-queues": 99}}), Skipped),
            ("queues", json!({"name": "q", "vhost": "/"}), Failed),
        ] {
            assert_eq!(
                import(section, &object, Some(Boundary::Within("t"))).await.outcome,
                outcome,
                "{object}"
            );
        }
    }

    #[tokio::test]
    async fn a_file_for_the_default_vhost_does_not_get_the_log() {
        let log = "amq.rabbitmq.\nlog";
        let value =
            json!({"src-uri": "amqp://", "src-exchange": log, "dest-uri": "amqp://", "dest-queue": "b"});
        let shovel = json!({"vhost": "/", "component": "shovel", "name": "s", "value": value});
        let binding =
            json!({"vhost": "/", "source": log, "destination": "amq.topic", "destination_type": "exchange"});
        for (section, object) in [("parameters", shovel), ("bindings", binding)] {
            assert_eq!(import(section, &object, None).await.outcome, Imported, "{object}");
            assert_eq!(
                import(section, &object, Some(Boundary::Within("/"))).await.outcome,
                Failed,
                "{object}"
            );
        }
    }

    #[tokio::test]
    async fn names_that_no_client_can_create_are_refused() {
        let queue = |name: &str| json!({"vhost": "t", "name": name});
        assert_eq!(import("queues", &queue("amq.gen-a"), None).await.outcome, Imported);
        let binding =
            json!({"vhost": "t", "source": "amq.direct", "destination": "q", "routing_key": "k".repeat(256)});
        for (section, object) in [
            ("queues", queue("")),
            ("queues", queue("amq.rabbitmq.reply-to")),
            ("queues", queue("amq.undeliverable")),
            ("bindings", binding),
            ("users", json!({"name": ""})),
            ("vhosts", json!({"name": "v".repeat(256)})),
            ("policies", json!({"vhost": "t", "name": "", "pattern": "", "definition": {"max-length": 1}})),
            ("parameters", parameter("vhost-limits", "other", &json!({}))),
        ] {
            assert_eq!(import(section, &object, None).await.outcome, Failed, "{object}");
        }
    }
}

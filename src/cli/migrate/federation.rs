//! The federation of the old broker. Warren's links have its own name, so what belongs to the old ones stays behind.

use serde_json::Value;
use warren_broker::shovel::Component;
use warren_broker::topology::CLUSTER_NAME;

use crate::cli::error::CliError;
use crate::cli::http::ApiClient;
use crate::cli::output::{field_text, items};

pub(super) fn is_upstream(parameter: &Value) -> bool {
    Component::of_json(parameter) == Some(Component::Upstream)
}

/// The queues and exchanges that a broker has for links between its own vhosts.
pub(super) struct OwnLinks {
    cluster_name: String,
}

impl OwnLinks {
    pub(super) fn of(broker: &ApiClient) -> Result<Self, CliError> {
        Ok(Self { cluster_name: field_text(&broker.get("cluster-name")?, "name") })
    }

    pub(super) fn has(&self, name: &Value) -> bool {
        let Some(name) = name.as_str().and_then(|name| name.strip_prefix("federation: ")) else {
            return false;
        };
        let mut ends =
            name.split(" -> ").skip(1).filter_map(|downstream| downstream.strip_prefix(&self.cluster_name));
        ends.any(|end| end.is_empty() || end.starts_with([':', ' ']))
    }

    /// Removes these objects from definitions. No link would consume such a queue in Warren, so it would fill without end.
    ///
    /// Also removes the name of a cluster with upstreams. With the same name, both brokers would use one queue upstream, and
    /// RabbitMQ deletes that when it stops.
    pub(super) fn remove_from(&self, definitions: &mut Value) {
        let has_upstreams = items(&definitions["parameters"]).iter().any(is_upstream);
        for (section, objects) in definitions.as_object_mut().into_iter().flatten() {
            let is_left_out = |object: &Value| match section.as_str() {
                "queues" | "exchanges" => self.has(&object["name"]),
                "bindings" => self.has(&object["destination"]),
                "global_parameters" => has_upstreams && object["name"] == CLUSTER_NAME,
                _ => false,
            };
            objects
                .as_array_mut()
                .into_iter()
                .for_each(|objects| objects.retain(|object| !is_left_out(object)));
        }
    }
}

//! Shovels, federation upstreams and their links.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::sync::Arc;
use warren_broker::shovel::federation::Link;
use warren_broker::shovel::{Component, Definition, ParameterSpec, Shovel, ShovelId};
use warren_broker::topology::Command;
use warren_node::base::node_requests::Request;
use warren_node::clients::auth::VhostAccess;
use warren_protocol::uri::HIDDEN_PASSWORD;

use super::{Control, ControlError};
use crate::admin::Admin;

/// Restarts a federation link. The response says whether the node runs it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct RestartLink(ShovelId);

impl Request for RestartLink {
    const NAME: &'static str = "shovels.restart_link";
    type Response = bool;
    type Responder = Admin;

    async fn answer(self, admin: &Arc<Admin>) -> Self::Response {
        admin.shovels.restart(&self.0)
    }
}

impl Control {
    /// Creates or replaces a shovel, an upstream or a set, with the permissions of this handle's user. Returns true if it is
    /// new.
    ///
    /// # Errors
    /// Fails if the definition is invalid, or needs permissions that the user lacks.
    pub async fn set_vhost_parameter(
        &self,
        component: Component,
        vhost: &str,
        name: &str,
        value: &Value,
    ) -> Result<bool, ControlError> {
        let owner = (!self.identity.is_unrestricted()).then(|| self.identity.name.to_string());
        let spec = ParameterSpec { definition: value.to_string(), owner };
        let definition = Definition::parse(component, vhost, name, &spec).map_err(ControlError::Invalid)?;
        if spec.owner.is_some() {
            self.check_owner(&definition).map_err(ControlError::Invalid)?;
        }
        self.check_hidden_passwords(component, vhost, name, &spec).map_err(ControlError::Invalid)?;
        self.put_vhost_parameter(component, vhost, name, Some(spec), None).await
    }

    /// Returns the federation links of a vhost, whether they run or not.
    #[must_use]
    pub fn links(&self, vhost: &str) -> Vec<Link> {
        self.topology().links(vhost, self.shared.vhost_bytes_max()).links
    }

    /// Restarts a federation link. Returns false if no node that responds runs it.
    pub async fn restart_link(&self, id: ShovelId) -> bool {
        self.admin.shovels.restart(&id) || self.shared.any_node_confirms(&RestartLink(id)).await
    }

    /// Returns the limits of this node that decide whether messages and clients can move here.
    #[must_use]
    pub fn limits(&self) -> Value {
        let config = self.shared.live_config.load();
        json!({
            "max_message_size": config.limits.message_bytes_max,
            "consumer_timeout": config.limits.consumer_timeout_ms,
            "connections_max": self.shared.config.listener.connections_max,
        })
    }

    /// Deletes a shovel, an upstream or a set. Its shovel or links stop shortly afterwards.
    ///
    /// # Errors
    /// Fails if it does not exist.
    pub async fn delete_vhost_parameter(
        &self,
        component: Component,
        vhost: &str,
        name: &str,
    ) -> Result<(), ControlError> {
        self.put_vhost_parameter(component, vhost, name, None, None).await.map(drop)
    }

    /// Restarts a shovel.
    ///
    /// # Errors
    /// Fails if the shovel has been changed or deleted.
    pub async fn restart_shovel(&self, shovel: &Shovel) -> Result<(), ControlError> {
        let spec = shovel.spec().cloned();
        self.put_vhost_parameter(Component::Shovel, shovel.vhost(), shovel.name(), spec.clone(), spec)
            .await
            .map(drop)
    }

    async fn put_vhost_parameter(
        &self,
        component: Component,
        vhost: &str,
        name: &str,
        spec: Option<ParameterSpec>,
        expected: Option<ParameterSpec>,
    ) -> Result<bool, ControlError> {
        let (vhost, name) = (vhost.to_owned(), name.to_owned());
        self.apply(Command::PutVhostParameter { component, vhost, name, spec, expected }).await
    }

    /// A hidden password stands for the stored one. Another user could keep it, change the source queue, and so read
    /// everything that the user of that password may read, also in other vhosts.
    fn check_hidden_passwords(
        &self,
        component: Component,
        vhost: &str,
        name: &str,
        spec: &ParameterSpec,
    ) -> Result<(), String> {
        let is_of_another = self
            .shared
            .topology()
            .vhost_parameter(component, vhost, name)
            .is_some_and(|old| old.spec().owner != spec.owner);
        if is_of_another
            && !self.identity.has_tag("administrator")
            && spec.definition.contains(&format!(":{HIDDEN_PASSWORD}@"))
        {
            return Err(format!(
                "{} '{name}' has a hidden password that another user set: replace {HIDDEN_PASSWORD} with \
                 the password",
                component.name()
            ));
        }
        Ok(())
    }

    fn check_owner(&self, definition: &Definition) -> Result<(), String> {
        // The user may run the upstream, and could then write any name into its messages.
        if definition.trusts_user_id()
            && !["administrator", "impersonator"].iter().any(|tag| self.identity.has_tag(tag))
        {
            return Err("trust-user-id needs the tag administrator or impersonator".to_owned());
        }
        for uri in definition.uris().into_iter().filter(|uri| uri.address().is_none() && !uri.has_password())
        {
            if self.identity.token.is_some() {
                return Err(
                    "a URI cannot use the permissions of a token: add a user and a password to it".to_owned()
                );
            }
            let vhost = uri.vhost();
            if !VhostAccess::of(&self.identity, vhost, &self.shared.topology()).may_access_vhost() {
                return Err(format!("user \"{}\" may not connect to vhost \"{vhost}\"", self.identity.name));
            }
        }
        Ok(())
    }
}

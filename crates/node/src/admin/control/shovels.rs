//! Shovels.

use serde_json::{Value, json};
use warren_core::broker::shovel::{Shovel, ShovelSettings, ShovelSpec};
use warren_core::broker::topology::Command;
use warren_core::protocol::uri::HIDDEN_PASSWORD;

use super::{Control, ControlError};
use crate::clients::auth::VhostAccess;

impl Control {
    /// Creates or replaces a shovel that has the permissions of this handle's user. Returns true if it is new.
    ///
    /// # Errors
    /// Fails if the definition is invalid, or names a vhost of this broker that the user may not access.
    pub async fn set_shovel(
        &self,
        vhost: &str,
        name: &str,
        definition: &Value,
    ) -> Result<bool, ControlError> {
        let settings = ShovelSettings::parse(definition).map_err(ControlError::Invalid)?;
        // A shovel without an owner has all permissions.
        let owner = (!self.identity.is_unrestricted()).then(|| self.identity.name.to_string());
        if owner.is_some() {
            settings
                .owner_vhosts()
                .try_for_each(|vhost| self.check_shovel_owner(vhost))
                .map_err(ControlError::Invalid)?;
        }
        let spec = ShovelSpec { definition: definition.to_string(), owner };
        self.check_hidden_passwords(vhost, name, &spec).map_err(ControlError::Invalid)?;
        self.put_shovel(vhost, name, Some(spec), None).await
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

    /// Deletes a shovel. It stops shortly afterwards.
    ///
    /// # Errors
    /// Fails if the shovel does not exist.
    pub async fn delete_shovel(&self, vhost: &str, name: &str) -> Result<(), ControlError> {
        self.put_shovel(vhost, name, None, None).await.map(drop)
    }

    /// Restarts a shovel.
    ///
    /// # Errors
    /// Fails if the shovel has been changed or deleted.
    pub async fn restart_shovel(&self, shovel: &Shovel) -> Result<(), ControlError> {
        let spec = Some(shovel.spec().clone());
        self.put_shovel(shovel.vhost(), shovel.name(), spec.clone(), spec).await.map(drop)
    }

    async fn put_shovel(
        &self,
        vhost: &str,
        name: &str,
        spec: Option<ShovelSpec>,
        expected: Option<ShovelSpec>,
    ) -> Result<bool, ControlError> {
        let command = Command::PutShovel { vhost: vhost.to_owned(), name: name.to_owned(), spec, expected };
        self.apply(command).await
    }

    /// A hidden password stands for the stored one. Another user could keep it, change the source queue, and so read
    /// everything that the user of that password may read, also in other vhosts.
    fn check_hidden_passwords(&self, vhost: &str, name: &str, spec: &ShovelSpec) -> Result<(), String> {
        let is_of_another =
            self.shared.topology().shovel(vhost, name).is_some_and(|old| old.spec().owner != spec.owner);
        if is_of_another
            && !self.identity.has_tag("administrator")
            && spec.definition.contains(&format!(":{HIDDEN_PASSWORD}@"))
        {
            return Err(format!(
                "shovel '{name}' has the hidden password of another user: replace {HIDDEN_PASSWORD} by the password"
            ));
        }
        Ok(())
    }

    fn check_shovel_owner(&self, vhost: &str) -> Result<(), String> {
        if self.identity.token.is_some() {
            return Err(
                "a shovel cannot use the permissions of a token: add a user and a password to its URIs"
                    .to_owned(),
            );
        }
        if !VhostAccess::of(&self.identity, vhost, &self.shared.topology()).may_access_vhost() {
            return Err(format!("user \"{}\" may not connect to vhost \"{vhost}\"", self.identity.name));
        }
        Ok(())
    }
}

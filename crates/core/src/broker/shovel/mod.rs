//! Definitions of shovels, which consume from a source and publish to a destination (RabbitMQ: Configuring Dynamic
//! Shovels). The node runs them.
//!
//! - `settings`: the checked definition; `keys`: reads its values
//! - `passwords`: hides the passwords in a definition
//! - `header`: changes to the properties of forwarded messages
//! - `window`: messages between their delivery and their acknowledgement
//! - `demand`: decides when the consumers of the destination need messages

mod demand;
mod header;
mod keys;
mod passwords;
mod settings;
mod window;

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use demand::Demand;
pub use header::HeaderEditor;
pub use passwords::hide_passwords;
pub use settings::{DeleteAfter, ShovelEnd, ShovelSettings};
pub use window::Window;

/// The component of the runtime parameters that define shovels.
pub const COMPONENT: &str = "shovel";

/// A shovel as it is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShovelSpec {
    /// The value of the parameter as JSON, with passwords.
    pub definition: String,
    /// The user whose permissions apply to URIs without host and password. A shovel without an owner has
    /// all permissions.
    pub owner: Option<String>,
}

/// A shovel with a valid definition.
#[derive(Debug)]
pub struct Shovel {
    vhost: String,
    name: String,
    spec: ShovelSpec,
    settings: ShovelSettings,
}

impl Shovel {
    /// Checks a definition. Hidden passwords are taken from the shovel that this one replaces.
    ///
    /// # Errors
    /// Describes the first invalid value, with RabbitMQ's text if it has one.
    pub fn new(vhost: &str, name: &str, spec: ShovelSpec, replaced: Option<&Self>) -> Result<Self, String> {
        let definition =
            passwords::restore(&spec.definition, replaced.map_or("", |old| &old.spec.definition))?;
        let settings = ShovelSettings::parse(&definition)?;
        let spec = ShovelSpec { definition: definition.to_string(), ..spec };
        Ok(Self { vhost: vhost.to_owned(), name: name.to_owned(), spec, settings })
    }

    #[must_use]
    pub fn vhost(&self) -> &str {
        &self.vhost
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    #[must_use]
    pub fn spec(&self) -> &ShovelSpec {
        &self.spec
    }

    #[must_use]
    pub fn settings(&self) -> &ShovelSettings {
        &self.settings
    }

    /// Returns the definition with hidden passwords.
    #[must_use]
    pub fn visible_definition(&self) -> Value {
        hide_passwords(&self.spec.definition)
    }
}

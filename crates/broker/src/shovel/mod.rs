//! Shovels, which consume from a source and publish to a destination (RabbitMQ: Configuring Dynamic Shovels). A
//! parameter defines one, or a policy creates one as a federation link. The node runs them.
//!
//! - `parameter`: the stored definitions of shovels and upstreams; `keys`: reads their values; `passwords`: hides these
//! - `settings`: the checked definition of a shovel
//! - `federation`: upstreams, and what is special about links
//! - `header`: changes to the properties of forwarded messages
//! - `window`: messages between their delivery and their acknowledgement
//! - `caution`: takes one message at a time from a source whose connection keeps failing
//! - `demand`: decides when the consumers of the destination need messages

mod caution;
mod demand;
pub mod federation;
mod header;
mod keys;
mod parameter;
mod passwords;
mod settings;
mod window;

use serde::{Deserialize, Serialize};

pub use caution::Caution;
pub use demand::Demand;
use federation::{Link, LinkKind};
pub use header::HeaderEditor;
pub use parameter::{Component, Definition, ParameterSpec, VhostParameter};
pub use passwords::hide_passwords;
pub use settings::{DeleteAfter, ShovelEnd, ShovelSettings};
pub use window::Window;

/// Identifies a shovel or a federation link in its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShovelId {
    pub vhost: String,
    /// For a link, [`Link::id`].
    pub name: String,
    pub is_link: bool,
}

/// A shovel with a valid definition.
#[derive(Debug)]
pub struct Shovel {
    id: ShovelId,
    origin: Origin,
    settings: ShovelSettings,
}

#[derive(Debug)]
enum Origin {
    Parameter(ParameterSpec),
    Policy(Link),
}

impl Shovel {
    #[must_use]
    pub fn id(&self) -> &ShovelId {
        &self.id
    }

    #[must_use]
    pub fn vhost(&self) -> &str {
        &self.id.vhost
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.id.name
    }

    /// Returns the parameter that defines the shovel; `None` for a link.
    #[must_use]
    pub fn spec(&self) -> Option<&ParameterSpec> {
        if let Origin::Parameter(spec) = &self.origin { Some(spec) } else { None }
    }

    #[must_use]
    pub fn link(&self) -> Option<&Link> {
        if let Origin::Policy(link) = &self.origin { Some(link) } else { None }
    }

    #[must_use]
    pub fn settings(&self) -> &ShovelSettings {
        &self.settings
    }

    /// Whether messages keep their [original parts](warren_protocol::properties::Properties::original). Another broker
    /// could not read them, or could forge a user ID in them. And they would hide the properties that the shovel or
    /// link sets.
    #[must_use]
    pub fn keeps_originals(&self) -> bool {
        let ShovelSettings { source, destination, publish_properties, .. } = &self.settings;
        let is_local = source.uris.iter().chain(&destination.uris).all(|uri| uri.address().is_none());
        is_local && publish_properties.is_empty() && self.link().is_none()
    }

    /// Returns whether messages move through connections that others use too. Federated queues come in thousands and are
    /// mostly idle. The link of an exchange has its own connections, so that a blocked queue of another cannot stop it.
    #[must_use]
    pub fn shares_connections(&self) -> bool {
        self.settings.connection_name.is_some()
            || self.link().is_some_and(|link| link.kind() == LinkKind::Queue)
    }

    /// Returns the name of a connection, which its broker shows to operators. Only equal names share one.
    #[must_use]
    pub fn connection_name(&self, is_shared: bool) -> String {
        let Some(link) = self.link() else {
            return format!(
                "Shovel {}",
                self.settings.connection_name.as_ref().map_or_else(|| self.name(), |it| it.as_str())
            );
        };
        let object =
            if is_shared { String::new() } else { format!(", {}: {}", link.kind().name(), link.object()) };
        format!("Federation link (upstream: {}, vhost: {}{object})", link.upstream().name(), self.vhost())
    }
}

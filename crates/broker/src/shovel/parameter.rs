//! The runtime parameters of a vhost that name other brokers (RabbitMQ: Runtime Parameters). They have passwords and an
//! owner, so they are stored, exported and checked alike.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use warren_protocol::uri::AmqpUri;

use super::federation::{SetMember, Upstream, UpstreamOptions};
use super::{Origin, Shovel, ShovelId, ShovelSettings, passwords};

/// The kind of a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Component {
    Shovel,
    Upstream,
    UpstreamSet,
}

impl Component {
    pub const ALL: [Self; 3] = [Self::Shovel, Self::Upstream, Self::UpstreamSet];

    /// Returns the name in the HTTP API and in definitions files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Shovel => "shovel",
            Self::Upstream => "federation-upstream",
            Self::UpstreamSet => "federation-upstream-set",
        }
    }

    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|component| component.name() == name)
    }

    /// Returns the component of a parameter in a definitions file.
    #[must_use]
    pub fn of_json(parameter: &Value) -> Option<Self> {
        Self::from_name(parameter["component"].as_str()?)
    }
}

/// A parameter as it is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParameterSpec {
    /// The value of the parameter as JSON, with passwords.
    pub definition: String,
    /// The user whose permissions apply to URIs without host and password. Without an owner, these have all permissions.
    pub owner: Option<String>,
}

/// The checked value of a parameter.
#[derive(Debug)]
pub enum Definition {
    Shovel(Arc<Shovel>),
    Upstream(Arc<Upstream>),
    UpstreamSet(Vec<SetMember>),
}

impl Definition {
    /// Checks the value of a parameter. Hidden passwords stay hidden.
    ///
    /// # Errors
    /// Describes the first invalid value, with RabbitMQ's text if it has one.
    pub fn parse(
        component: Component,
        vhost: &str,
        name: &str,
        spec: &ParameterSpec,
    ) -> Result<Self, String> {
        let value = serde_json::from_str(&spec.definition).unwrap_or_default();
        Ok(match component {
            Component::Shovel => {
                let mut settings = ShovelSettings::parse(&value)?;
                (settings.source.owner, settings.destination.owner) =
                    (spec.owner.clone(), spec.owner.clone());
                let id = ShovelId { vhost: vhost.to_owned(), name: name.to_owned(), is_link: false };
                Self::Shovel(Arc::new(Shovel { id, origin: Origin::Parameter(spec.clone()), settings }))
            }
            Component::Upstream => {
                Self::Upstream(Arc::new(Upstream::parse(vhost, name, &value, spec.owner.clone())?))
            }
            Component::UpstreamSet => Self::UpstreamSet(SetMember::parse_set(&value)?),
        })
    }

    #[must_use]
    pub fn uris(&self) -> Vec<&AmqpUri> {
        match self {
            Self::Shovel(shovel) => {
                shovel.settings.source.uris.iter().chain(&shovel.settings.destination.uris).collect()
            }
            Self::Upstream(upstream) => upstream.uris().iter().collect(),
            Self::UpstreamSet(_) => Vec::new(),
        }
    }

    /// Returns the exchanges that the definition names as a source of messages.
    #[must_use]
    pub fn source_exchanges(&self) -> Vec<&str> {
        match self {
            Self::Shovel(shovel) => {
                shovel.settings.source.exchange.iter().map(|name| name.as_str()).collect()
            }
            _ => self.upstream_options().into_iter().filter_map(UpstreamOptions::exchange).collect(),
        }
    }

    /// Returns whether another broker may choose the `user_id` of messages.
    #[must_use]
    pub fn trusts_user_id(&self) -> bool {
        self.upstream_options().into_iter().any(UpstreamOptions::trusts_user_id)
    }

    fn upstream_options(&self) -> Vec<&UpstreamOptions> {
        match self {
            Self::Shovel(_) => Vec::new(),
            Self::Upstream(upstream) => vec![upstream.options()],
            Self::UpstreamSet(members) => members.iter().map(SetMember::options).collect(),
        }
    }
}

/// A parameter with a valid definition.
#[derive(Debug)]
pub struct VhostParameter {
    component: Component,
    vhost: String,
    name: String,
    spec: ParameterSpec,
    definition: Definition,
}

impl VhostParameter {
    /// Checks a definition. Hidden passwords are taken from the parameter that this one replaces.
    ///
    /// # Errors
    /// See [`Definition::parse`].
    pub fn new(
        component: Component,
        vhost: &str,
        name: &str,
        spec: ParameterSpec,
        replaced: Option<&Self>,
    ) -> Result<Self, String> {
        let value = passwords::restore(&spec.definition, replaced.map_or("", |old| &old.spec.definition))?;
        let spec = ParameterSpec { definition: value.to_string(), ..spec };
        let definition = Definition::parse(component, vhost, name, &spec)?;
        Ok(Self { component, vhost: vhost.to_owned(), name: name.to_owned(), spec, definition })
    }

    #[must_use]
    pub fn component(&self) -> Component {
        self.component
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
    pub fn spec(&self) -> &ParameterSpec {
        &self.spec
    }

    #[must_use]
    pub fn definition(&self) -> &Definition {
        &self.definition
    }

    #[must_use]
    pub fn shovel(&self) -> Option<&Arc<Shovel>> {
        if let Definition::Shovel(shovel) = &self.definition { Some(shovel) } else { None }
    }
}

//! Parameters of components, and global parameters.

use axum::Router;
use axum::extract::Path;
use axum::response::Response;
use axum::routing::get;
use serde_json::{Value, json};
use warren_broker::policy::PolicyScope;
use warren_broker::shovel;
use warren_broker::topology::{CLUSTER_NAME, Command, VhostLimits};
use warren_server::Control;

use super::limits::parse_vhost_limits;
use super::policies::{self, invalid, validation_error};
use crate::definitions::{limits_parameter, policy_parameter, vhost_parameter};
use crate::http::{Administrator, Api, ApiError, ApiResult, Body, Caller, ListQuery, Policymaker, reply};

const CLUSTER_TAGS: &str = "cluster_tags";
/// Name of the only parameter of the component `vhost-limits`.
const LIMITS: &str = "limits";

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/parameters", get(list))
        .route("/api/parameters/{component}", get(list))
        .route("/api/parameters/{component}/{vhost}", get(list_of_vhost))
        .route("/api/parameters/{component}/{vhost}/{name}", get(show).put(put).delete(delete))
        .route("/api/global-parameters", get(list_global))
        .route("/api/global-parameters/{name}", get(show_global).put(put_global).delete(delete_global))
        .route("/api/cluster-name", get(show_cluster_name).put(put_cluster_name))
}

/// Components of RabbitMQ whose parameters Warren supports.
#[derive(Clone, Copy, PartialEq)]
enum Component {
    VhostLimits,
    Policy(PolicyScope),
    /// A shovel, a federation upstream, or a set of them.
    Stored(shovel::Component),
}

impl Component {
    /// Components in the list of all parameters. Policies have separate lists.
    const LISTED: [Self; 5] = [
        Self::VhostLimits,
        Self::Policy(PolicyScope::Operator),
        Self::Stored(shovel::Component::Shovel),
        Self::Stored(shovel::Component::Upstream),
        Self::Stored(shovel::Component::UpstreamSet),
    ];

    fn of(name: &str) -> Option<Self> {
        let mut all = Self::LISTED.into_iter().chain([Self::Policy(PolicyScope::User)]);
        all.find(|component| component.name() == name)
    }

    fn name(self) -> &'static str {
        match self {
            Self::VhostLimits => "vhost-limits",
            Self::Policy(PolicyScope::User) => "policy",
            Self::Policy(PolicyScope::Operator) => "operator_policy",
            Self::Stored(component) => component.name(),
        }
    }

    /// Returns the parameters in one virtual host.
    fn rows(self, control: &Control, vhost: &str) -> Vec<Value> {
        match self {
            Self::VhostLimits => limits_parameter(&control.topology(), vhost).into_iter().collect(),
            Self::Policy(scope) => {
                let policies = control.topology().policies(vhost, scope).into_iter();
                policies.map(|policy| policy_parameter(self.name(), vhost, &policy)).collect()
            }
            Self::Stored(component) => {
                control.topology().parameters_of_vhost(component, vhost).map(vhost_parameter).collect()
            }
        }
    }
}

/// Lists the parameters of one or all components in all virtual hosts that the user can see.
async fn list(caller: Policymaker, component: Option<Path<String>>, query: ListQuery) -> ApiResult {
    let components = match component {
        Some(Path(name)) => Vec::from_iter(Component::of(&name)),
        None => Component::LISTED.to_vec(),
    };
    let (control, vhosts) = (&caller.control, caller.vhosts());
    let rows = |component: Component| vhosts.iter().flat_map(move |vhost| component.rows(control, vhost));
    query.reply(components.into_iter().flat_map(rows).collect())
}

/// Returns the parameters of a component in a virtual host that the user may access.
fn rows(caller: &Caller, component: &str, vhost: &str) -> Result<Vec<Value>, ApiError> {
    caller.require_access(vhost)?;
    Ok(Component::of(component).map(|found| found.rows(&caller.control, vhost)).unwrap_or_default())
}

async fn list_of_vhost(
    caller: Policymaker,
    Path((component, vhost)): Path<(String, String)>,
    query: ListQuery,
) -> ApiResult {
    query.reply(rows(&caller, &component, &vhost)?)
}

async fn show(
    caller: Policymaker,
    Path((component, vhost, name)): Path<(String, String, String)>,
) -> ApiResult {
    reply::found(rows(&caller, &component, &vhost)?.into_iter().find(|row| row["name"] == *name))
}

async fn put(
    caller: Policymaker,
    Path((component, vhost, name)): Path<(String, String, String)>,
    body: Body,
) -> ApiResult {
    caller.require_access_to_create(&vhost)?;
    body.require(&["value"])?;
    let value = &body.0["value"];
    let found =
        Component::of(&component).ok_or_else(|| invalid(&format!("component {component} not found")))?;
    require_tag(&caller, found)?;
    match found {
        Component::VhostLimits if name == LIMITS => {
            let is_new = found.rows(&caller.control, &vhost).is_empty();
            let limits = parse_vhost_limits(value)?;
            caller.control.apply(Command::SetVhostLimits { name: vhost, limits }).await?;
            Ok(reply::put(is_new))
        }
        Component::VhostLimits => Err(invalid(&format!("the only parameter of {component} is '{LIMITS}'"))),
        Component::Policy(PolicyScope::User) => {
            Err(ApiError::bad_request("policies may not be set using this method"))
        }
        Component::Policy(scope) => {
            let value = value.as_object().ok_or_else(|| invalid(&format!("not an object: {value}")))?;
            policies::set(&caller.control, &vhost, scope, &name, &Body(value.clone())).await
        }
        Component::Stored(component) => caller
            .control
            .set_vhost_parameter(component, &vhost, &name, value)
            .await
            .map(reply::put)
            .map_err(validation_error),
    }
}

async fn delete(
    caller: Policymaker,
    Path((component, vhost, name)): Path<(String, String, String)>,
) -> ApiResult {
    caller.require_access(&vhost)?;
    let found = Component::of(&component).ok_or_else(ApiError::object_not_found)?;
    if !found.rows(&caller.control, &vhost).iter().any(|row| row["name"] == *name) {
        return Err(ApiError::object_not_found());
    }
    require_tag(&caller, found)?;
    match found {
        Component::VhostLimits => {
            let limits = VhostLimits::default();
            caller.control.apply(Command::SetVhostLimits { name: vhost, limits }).await?;
            Ok(reply::no_content())
        }
        Component::Policy(scope) => policies::clear(&caller.control, &vhost, scope, &name).await,
        Component::Stored(component) => {
            caller.control.delete_vhost_parameter(component, &vhost, &name).await?;
            Ok(reply::no_content())
        }
    }
}

/// Limits and operator policies need the tag `administrator`, whichever path is used.
fn require_tag(caller: &Caller, component: Component) -> Result<(), ApiError> {
    if caller.is_administrator()
        || matches!(component, Component::Policy(PolicyScope::User) | Component::Stored(_))
    {
        return Ok(());
    }
    Err(ApiError::not_authorised("Not administrator user"))
}

/// Parses the value of a parameter; invalid JSON becomes a string.
fn value_of(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| text.into())
}

fn global_parameter(control: &Control, name: &str) -> Option<String> {
    control.topology().parameter(name).map(str::to_owned)
}

async fn list_global(caller: Policymaker, query: ListQuery) -> ApiResult {
    let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    let all: Vec<_> = caller.control.topology().parameters().map(owned).collect();
    query.reply(all.iter().map(|(name, value)| json!({"name": name, "value": value_of(value)})).collect())
}

async fn show_global(caller: Policymaker, Path(name): Path<String>) -> ApiResult {
    let value = global_parameter(&caller.control, &name);
    reply::found(value.map(|value| json!({"name": name, "value": value_of(&value)})))
}

async fn put_global(caller: Policymaker, Path(name): Path<String>, body: Body) -> ApiResult {
    body.require(&["value"])?;
    let value = Some(body.0["value"].to_string());
    Ok(reply::put(caller.control.apply(Command::PutParameter { name, value }).await?))
}

async fn delete_global(caller: Policymaker, Path(name): Path<String>) -> ApiResult {
    global_parameter(&caller.control, &name).ok_or_else(ApiError::object_not_found)?;
    caller.control.apply(Command::PutParameter { name, value: None }).await?;
    Ok(reply::no_content())
}

/// Returns the tags that operators have set for the cluster.
pub(super) fn cluster_tags(control: &Control) -> Value {
    global_parameter(control, CLUSTER_TAGS).as_deref().map_or_else(|| json!({}), value_of)
}

async fn show_cluster_name(caller: Caller) -> Response {
    reply::json(&json!({"name": caller.control.cluster_name()}))
}

async fn put_cluster_name(caller: Administrator, body: Body) -> ApiResult {
    body.require(&["name"])?;
    let name = body.text("name")?.ok_or_else(|| ApiError::bad_request("name should be a string"))?;
    let value = Some(Value::from(name).to_string());
    caller.control.apply(Command::PutParameter { name: CLUSTER_NAME.to_owned(), value }).await?;
    Ok(reply::no_content())
}

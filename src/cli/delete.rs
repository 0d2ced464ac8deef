//! `warren delete`, `purge`, `pause`, `resume` and `close`. Destructive commands ask for confirmation.

use clap::{Args, Subcommand};

use super::access::{Access, VhostAccess, VhostCommand};
use super::declare::BindingArgs;
use super::error::CliError;
use super::http::{ApiClient, encode_segment};
use super::output::{field_text, print_result};

#[derive(Debug, Subcommand)]
pub(crate) enum ObjectRef {
    /// A queue and its messages
    Queue {
        name: String,
        /// Only if it has no messages
        #[arg(long)]
        if_empty: bool,
        /// Only if it has no consumers
        #[arg(long)]
        if_unused: bool,
    },
    /// An exchange and its bindings
    Exchange {
        name: String,
        /// Only if it has no bindings
        #[arg(long)]
        if_unused: bool,
    },
    /// All bindings with this key from an exchange to a queue or another exchange
    Binding(BindingArgs),
    /// A virtual host and all objects in it
    Vhost { name: String },
    /// A user
    User { name: String },
    /// The permissions of a user in the virtual host
    Permissions { user: String },
    /// The topic permissions of a user in the virtual host
    TopicPermissions { user: String },
    /// A policy
    Policy { name: String },
    /// An operator policy
    OperatorPolicy { name: String },
    /// A limit of the virtual host
    VhostLimit { limit: String },
    /// A limit of a user
    UserLimit { user: String, limit: String },
    /// A parameter of a component of the virtual host
    Parameter { component: String, name: String },
    /// A global parameter
    GlobalParameter { name: String },
}

/// Arguments of commands for one queue.
#[derive(Args, Debug)]
pub(crate) struct QueueArgs {
    queue: String,
    #[command(flatten)]
    scope: VhostAccess,
}

#[derive(Args, Debug)]
pub(crate) struct Close {
    #[command(subcommand)]
    target: CloseTarget,
    #[command(flatten)]
    access: Access,
}

#[derive(Debug, Subcommand)]
enum CloseTarget {
    /// A client connection, by its name in `warren list connections`
    Connection {
        name: String,
        /// Reason sent to the client
        #[arg(long, default_value = "Closed by an operator")]
        reason: String,
    },
}

pub(crate) fn run(VhostCommand { command, scope }: VhostCommand<ObjectRef>) -> Result<(), CliError> {
    let node = scope.access.client()?;
    let in_vhost = |path: &str, kind: &str, name: &str| (scope.path(path, name), scope.describe(kind, name));
    let (path, text) = match command {
        ObjectRef::Queue { name, if_empty, if_unused } => {
            let (path, text) = in_vhost("queues", "queue", &name);
            (format!("{path}?if-empty={if_empty}&if-unused={if_unused}"), text)
        }
        ObjectRef::Exchange { name, if_unused } => {
            let (path, text) = in_vhost("exchanges", "exchange", &name);
            (format!("{path}?if-unused={if_unused}"), text)
        }
        // The API deletes bindings by their `properties_key`, so `unbind` looks them up first.
        ObjectRef::Binding(binding) => return unbind(&node, &scope, &binding),
        ObjectRef::Vhost { name } => {
            (format!("vhosts/{}", encode_segment(&name)), format!("vhost '{name}' and everything in it"))
        }
        ObjectRef::User { name } => (format!("users/{}", encode_segment(&name)), format!("user '{name}'")),
        ObjectRef::Permissions { user } => in_vhost("permissions", "permissions of user", &user),
        ObjectRef::TopicPermissions { user } => {
            in_vhost("topic-permissions", "topic permissions of user", &user)
        }
        ObjectRef::Policy { name } => in_vhost("policies", "policy", &name),
        ObjectRef::OperatorPolicy { name } => in_vhost("operator-policies", "operator policy", &name),
        ObjectRef::VhostLimit { limit } => {
            (scope.path("vhost-limits", &limit), format!("limit {limit} of vhost '{}'", scope.vhost))
        }
        ObjectRef::UserLimit { user, limit } => (
            format!("user-limits/{}/{}", encode_segment(&user), encode_segment(&limit)),
            format!("limit {limit} of user '{user}'"),
        ),
        ObjectRef::Parameter { component, name } => {
            let path = format!("parameters/{}", encode_segment(&component));
            in_vhost(&path, &format!("parameter of {component}"), &name)
        }
        ObjectRef::GlobalParameter { name } => {
            (format!("global-parameters/{}", encode_segment(&name)), format!("global parameter '{name}'"))
        }
    };
    scope.access.confirm(&format!("delete {text}"))?;
    node.call("DELETE", &path, None)?;
    print_result(&format!("deleted {text}"), scope.access.output);
    Ok(())
}

fn unbind(node: &ApiClient, scope: &VhostAccess, binding: &BindingArgs) -> Result<(), CliError> {
    let BindingArgs { source, destination, key, .. } = binding;
    let (path, ends) = (binding.path(&scope.vhost), format!("from '{source}' to '{destination}'"));
    let mut matching = node.list(&path)?;
    matching.retain(|binding| binding["routing_key"] == *key);
    if matching.is_empty() {
        return Err(CliError::new(CliError::NOT_FOUND, format!("no binding {ends} with the key '{key}'")));
    }
    scope.access.confirm(&format!("delete {} binding(s) {ends}", matching.len()))?;
    for binding in matching {
        let name = binding["properties_key"].as_str().unwrap_or("~");
        node.call("DELETE", &format!("{path}/{}", encode_segment(name)), None)?;
    }
    print_result(&format!("deleted the binding {ends} with the key '{key}'"), scope.access.output);
    Ok(())
}

pub(crate) fn purge(QueueArgs { queue, scope }: &QueueArgs) -> Result<(), CliError> {
    let (node, text) = (scope.access.client()?, scope.describe("queue", queue));
    scope.access.confirm(&format!("delete all ready messages of {text}"))?;
    node.call("DELETE", &format!("{}/contents", scope.path("queues", queue)), None)?;
    print_result(&format!("purged {text}"), scope.access.output);
    Ok(())
}

pub(crate) fn set_paused(QueueArgs { queue, scope }: &QueueArgs, is_paused: bool) -> Result<(), CliError> {
    let (action, outcome) = match is_paused {
        true => ("pause", "accepts messages, but delivers none until 'warren resume'"),
        false => ("resume", "delivers messages again"),
    };
    scope.access.client()?.call("PUT", &format!("{}/{action}", scope.path("queues", queue)), None)?;
    print_result(&format!("{} {outcome}", scope.describe("queue", queue)), scope.access.output);
    Ok(())
}

/// Returns the name of a connection in the API, which consists of its addresses. `name` may be that of its client.
fn address_of(node: &ApiClient, name: &str) -> Result<String, CliError> {
    if name.contains(" -> ") {
        return Ok(name.to_owned());
    }
    let connections = node.list("connections?columns=name,user_provided_name")?;
    let named = connections.iter().filter(|connection| connection["user_provided_name"] == name);
    match named.map(|connection| field_text(connection, "name")).collect::<Vec<_>>().as_slice() {
        [] => Ok(name.to_owned()),
        [address] => Ok(address.clone()),
        all => Err(CliError::usage(format!(
            "several clients are named '{name}'; choose one of: {}",
            all.join(", ")
        ))),
    }
}

pub(crate) fn close(close: &Close) -> Result<(), CliError> {
    let Close { target: CloseTarget::Connection { name, reason }, access } = close;
    let node = access.client()?;
    let name = &address_of(&node, name)?;
    access.confirm(&format!("close connection '{name}'"))?;
    node.delete_with_reason(&format!("connections/{}", encode_segment(name)), reason)?;
    print_result(&format!("closed connection '{name}'"), access.output);
    Ok(())
}

//! `warren declare` and `warren set`: creates or updates objects.

use clap::{Args, Subcommand, ValueEnum};

use serde_json::{Map, Value, json};

use super::access::{VhostAccess, VhostCommand};
use super::error::CliError;
use super::http::{ApiClient, encode_segment};
use super::output::{cell_text, items, print_result, print_warning};

#[derive(Debug, Subcommand)]
pub(crate) enum ObjectSpec {
    /// A queue or stream
    Queue {
        name: String,
        /// classic, quorum or stream; default: the default queue type of the virtual host
        #[arg(long = "type", value_name = "TYPE")]
        kind: Option<String>,
        #[command(flatten)]
        options: DeclareOptions,
    },
    /// An exchange
    Exchange {
        name: String,
        /// direct, fanout, topic, headers, x-consistent-hash, x-delayed-message, ...
        #[arg(value_name = "TYPE")]
        kind: String,
        /// Clients cannot publish to it, only other exchanges can
        #[arg(long)]
        internal: bool,
        #[command(flatten)]
        options: DeclareOptions,
    },
    /// A consistent-hash exchange with this name, and the queues NAME-0, NAME-1, ... as its partitions
    Partitions(Partitions),
    /// A binding from an exchange to a queue or another exchange
    Binding {
        #[command(flatten)]
        binding: BindingArgs,
        /// Argument as NAME=VALUE; VALUE is JSON or plain text
        #[arg(long = "argument", short, value_name = "NAME=VALUE", value_parser = argument)]
        arguments: Vec<(String, Value)>,
    },
    /// A virtual host
    Vhost {
        name: String,
        /// Description
        #[arg(long, default_value = "")]
        description: String,
        /// Comma-separated tags
        #[arg(long, default_value = "")]
        tags: String,
        /// Type of queues that are declared without a type
        #[arg(long, value_name = "TYPE")]
        default_queue_type: Option<String>,
    },
    /// A user; properties that are not given keep their values
    User {
        name: String,
        /// New password; --password-stdin is safer, because other users can see command lines
        #[arg(long = "new-password", value_name = "PASSWORD")]
        password: Option<String>,
        /// Read the password from the first line of standard input
        #[arg(long)]
        password_stdin: bool,
        /// Comma-separated tags: administrator, monitoring, policymaker, management
        #[arg(long)]
        tags: Option<String>,
    },
    /// Permissions of a user in the virtual host
    Permissions {
        user: String,
        /// Regular expression for queues and exchanges that the user may declare and delete
        #[arg(default_value = ".*")]
        configure: String,
        /// Regular expression for names that the user may publish to and bind
        #[arg(default_value = ".*")]
        write: String,
        /// Regular expression for names that the user may consume from and bind to
        #[arg(default_value = ".*")]
        read: String,
    },
    /// Routing keys that a user may use with a topic exchange of the virtual host
    TopicPermissions { user: String, exchange: String, write: String, read: String },
    /// A policy
    Policy(Policy),
    /// An operator policy, which limits what other policies can set
    OperatorPolicy(Policy),
    /// A limit of the virtual host: max-connections, max-queues or max-stored-bytes; -1 removes it
    VhostLimit {
        limit: String,
        #[arg(allow_hyphen_values = true)]
        value: i64,
    },
    /// A limit of a user: max-connections or max-channels; -1 removes it
    UserLimit {
        user: String,
        limit: String,
        #[arg(allow_hyphen_values = true)]
        value: i64,
    },
    /// A parameter of a component of the virtual host
    Parameter {
        component: String,
        name: String,
        /// JSON or plain text
        #[arg(value_parser = json_or_text)]
        value: Value,
    },
    /// A global parameter
    GlobalParameter {
        name: String,
        /// JSON or plain text
        #[arg(value_parser = json_or_text)]
        value: Value,
    },
}

#[derive(Args, Debug)]
pub(crate) struct DeclareOptions {
    /// The object does not survive a restart
    #[arg(long)]
    transient: bool,
    /// Delete the object with its last consumer or binding
    #[arg(long)]
    auto_delete: bool,
    /// Argument as NAME=VALUE; VALUE is JSON or plain text
    #[arg(long = "argument", short, value_name = "NAME=VALUE", value_parser = argument)]
    arguments: Vec<(String, Value)>,
}

#[derive(Args, Debug)]
pub(crate) struct Partitions {
    name: String,
    /// Number of partitions; changing it later moves keys to other partitions, which can temporarily reorder
    /// their messages
    #[arg(long, short = 'n', value_parser = clap::value_parser!(u32).range(1..=65_536))]
    count: u32,
    /// Queue type of the partitions
    #[arg(long = "type", value_name = "TYPE", default_value = "quorum", value_parser = ["classic", "quorum", "stream"])]
    kind: String,
    /// Argument of each partition as NAME=VALUE; VALUE is JSON or plain text
    #[arg(long = "argument", short, value_name = "NAME=VALUE", value_parser = argument)]
    arguments: Vec<(String, Value)>,
}

#[derive(Args, Debug)]
pub(crate) struct Policy {
    name: String,
    /// Regular expression for the names of queues and exchanges
    pattern: String,
    /// Settings as a JSON object such as '{"max-length": 1000}'
    #[arg(value_parser = json_or_text)]
    definition: Value,
    /// all, queues, classic_queues, quorum_queues, streams or exchanges
    #[arg(long, default_value = "all")]
    apply_to: String,
    /// If several policies match, the one with the highest priority applies
    #[arg(long, default_value_t = 0, allow_hyphen_values = true)]
    priority: i64,
    /// Only show what the policy would apply to, and which settings would be lost
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args, Debug)]
pub(crate) struct BindingArgs {
    pub(crate) source: String,
    pub(crate) destination: String,
    /// Binding key
    #[arg(long, short, default_value = "")]
    pub(crate) key: String,
    /// Type of the destination
    #[arg(long, value_enum, default_value = "queue")]
    destination_type: DestinationType,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum DestinationType {
    Queue,
    Exchange,
}

impl BindingArgs {
    /// Returns the API path of all bindings from the source to the destination.
    pub(crate) fn path(&self, vhost: &str) -> String {
        let [vhost, source, destination] = [vhost, &self.source, &self.destination].map(encode_segment);
        let kind = if self.destination_type == DestinationType::Queue { "q" } else { "e" };
        format!("bindings/{vhost}/e/{source}/{kind}/{destination}")
    }
}

pub(crate) fn run(VhostCommand { command, scope }: VhostCommand<ObjectSpec>) -> Result<(), CliError> {
    let node = scope.access.client()?;
    let is_dry_run = match &command {
        ObjectSpec::Partitions(partitions) => return declare_partitions(&node, partitions, &scope),
        ObjectSpec::Policy(policy) | ObjectSpec::OperatorPolicy(policy) => Some(policy.dry_run),
        _ => None,
    };
    let is_queue = matches!(command, ObjectSpec::Queue { .. });
    let request = request(&node, command, &scope)?;
    let preview =
        is_dry_run.map(|_| node.call("PUT", &format!("{}?dry_run=true", request.path), Some(&request.body)));
    let preview = preview.transpose()?;
    if is_dry_run != Some(true) {
        let is_new = node.create(request.method, &request.path, &request.body)?;
        print_result(if is_new { &request.created } else { &request.updated }, scope.access.output);
    }
    if let Some(preview) = &preview {
        print_result(&matches_text(preview), scope.access.output);
    }
    let checked = if is_queue { node.get(&request.path).ok() } else { preview };
    let warnings = checked.iter().flat_map(|object| items(&object["warnings"]));
    warnings.for_each(|warning| print_warning(&cell_text(warning)));
    Ok(())
}

/// The exchange and its bindings come last, so that a refused argument leaves no topic with some of its partitions.
fn declare_partitions(
    node: &ApiClient,
    partitions: &Partitions,
    scope: &VhostAccess,
) -> Result<(), CliError> {
    let Partitions { name, count, kind, arguments } = partitions;
    let exchange = scope.path("exchanges", name);
    let bound = node.list(&format!("{exchange}/bindings/source")).unwrap_or_default().len();
    if bound > *count as usize {
        return Err(CliError::usage(format!(
            "'{name}' has {bound} partitions; to reduce the number, first empty and delete the last \
             partitions"
        )));
    } else if (1..*count as usize).contains(&bound) {
        print_warning(
            "some keys move to the new partitions, so their new messages can overtake those in \
                       the old partitions",
        );
        scope.access.confirm(&format!("raise the number of partitions from {bound} to {count}"))?;
    }
    let mut arguments = Map::from_iter(arguments.iter().cloned());
    arguments.insert("x-queue-type".to_owned(), json!(kind));
    if kind != "stream" {
        arguments.insert("x-single-active-consumer".to_owned(), json!(true));
    }

    let queues = || (0..*count).map(|index| format!("{name}-{index}"));
    for queue in queues() {
        node.create("PUT", &scope.path("queues", &queue), &json!({"durable": true, "arguments": arguments}))?;
    }
    node.create("PUT", &exchange, &json!({"type": "x-consistent-hash", "durable": true}))?;
    for destination in queues() {
        let binding = BindingArgs {
            source: name.clone(),
            destination,
            key: "1".to_owned(),
            destination_type: DestinationType::Queue,
        };
        node.create("POST", &binding.path(&scope.vhost), &json!({"routing_key": binding.key}))?;
    }
    let text =
        format!("{} has the partitions {name}-0 to {name}-{}", scope.describe("exchange", name), count - 1);
    print_result(&text, scope.access.output);
    Ok(())
}

/// Describes the objects in the preview of a policy.
fn matches_text(preview: &Value) -> String {
    const NAMED_MAX: usize = 10;
    let objects = items(&preview["objects"]).iter().take(NAMED_MAX);
    let names: Vec<_> =
        objects.map(|it| format!("{} '{}'", cell_text(&it["type"]), cell_text(&it["name"]))).collect();
    match preview["count"].as_u64().unwrap_or(0).saturating_sub(names.len() as u64) {
        _ if names.is_empty() => "it applies to no queue or exchange yet".to_owned(),
        0 => format!("it applies to {}", names.join(", ")),
        more => format!("it applies to {} and {more} more", names.join(", ")),
    }
}

/// A request that creates or updates an object.
struct ApiRequest {
    method: &'static str,
    path: String,
    body: Value,
    /// Message if the object is new.
    created: String,
    /// Message if the object existed.
    updated: String,
}

impl ApiRequest {
    /// Creates or replaces an object.
    fn put(path: String, body: Value, object: &str) -> Self {
        let (created, updated) = (format!("created {object}"), format!("updated {object}"));
        Self { method: "PUT", path, body, created, updated }
    }

    /// Creates an object unless it exists. The node rejects the request if its properties differ.
    fn declare(path: String, body: Value, object: &str) -> Self {
        Self { updated: format!("{object} already exists"), ..Self::put(path, body, object) }
    }

    /// Sets a value.
    fn set(path: String, body: Value, value: &str) -> Self {
        let text = format!("set {value}");
        Self { method: "PUT", path, body, created: text.clone(), updated: text }
    }
}

fn request(node: &ApiClient, object: ObjectSpec, scope: &VhostAccess) -> Result<ApiRequest, CliError> {
    let vhost = &scope.vhost;
    Ok(match object {
        ObjectSpec::Queue { name, kind, options } => {
            let mut arguments = Map::from_iter(options.arguments);
            arguments.extend(kind.map(|kind| ("x-queue-type".to_owned(), Value::from(kind))));
            let body = json!({
                "durable": !options.transient, "auto_delete": options.auto_delete, "arguments": arguments,
            });
            ApiRequest::declare(scope.path("queues", &name), body, &scope.describe("queue", &name))
        }
        ObjectSpec::Exchange { name, kind, internal, options } => {
            let body = json!({
                "type": kind, "durable": !options.transient, "auto_delete": options.auto_delete,
                "internal": internal, "arguments": Map::from_iter(options.arguments),
            });
            ApiRequest::declare(scope.path("exchanges", &name), body, &scope.describe("exchange", &name))
        }
        ObjectSpec::Partitions(_) => unreachable!("partitions need several requests"),
        ObjectSpec::Binding { binding, arguments } => {
            let BindingArgs { source, destination, key, .. } = &binding;
            let body = json!({"routing_key": key, "arguments": Map::from_iter(arguments)});
            let object = format!("binding from '{source}' to '{destination}' in vhost '{vhost}'");
            ApiRequest { method: "POST", ..ApiRequest::declare(binding.path(vhost), body, &object) }
        }
        ObjectSpec::Vhost { name, description, tags, default_queue_type } => {
            let mut body = json!({"description": description, "tags": tags});
            if let Some(kind) = default_queue_type {
                body["default_queue_type"] = kind.into();
            }
            ApiRequest::put(format!("vhosts/{}", encode_segment(&name)), body, &format!("vhost '{name}'"))
        }
        ObjectSpec::User { name, password, password_stdin, tags } => {
            let path = format!("users/{}", encode_segment(&name));
            let password = if password_stdin { Some(read_password()?) } else { password };
            let body = user_body(node, &path, password, tags)?;
            ApiRequest::put(path, body, &format!("user '{name}'"))
        }
        ObjectSpec::Permissions { user, configure, write, read } => {
            let body = json!({"configure": configure, "write": write, "read": read});
            let value = scope.describe("permissions of user", &user);
            ApiRequest::set(scope.path("permissions", &user), body, &value)
        }
        ObjectSpec::TopicPermissions { user, exchange, write, read } => {
            let body = json!({"exchange": exchange, "write": write, "read": read});
            let value = scope.describe("topic permissions of user", &user);
            ApiRequest::set(scope.path("topic-permissions", &user), body, &value)
        }
        ObjectSpec::Policy(policy) => policy_request("policies", "policy", &policy, scope)?,
        ObjectSpec::OperatorPolicy(policy) => {
            policy_request("operator-policies", "operator policy", &policy, scope)?
        }
        ObjectSpec::VhostLimit { limit, value } => {
            let text = format!("{limit} of vhost '{vhost}' to {value}");
            let path = scope.path("vhost-limits", &limit);
            ApiRequest::set(path, json!({"value": value}), &text)
        }
        ObjectSpec::UserLimit { user, limit, value } => {
            let text = format!("{limit} of user '{user}' to {value}");
            let path = format!("user-limits/{}/{}", encode_segment(&user), encode_segment(&limit));
            ApiRequest::set(path, json!({"value": value}), &text)
        }
        ObjectSpec::Parameter { component, name, value } => {
            let path = scope.path(&format!("parameters/{}", encode_segment(&component)), &name);
            let body = json!({"component": component, "vhost": vhost, "name": name, "value": value});
            ApiRequest::set(path, body, &format!("parameter '{name}' of {component} in vhost '{vhost}'"))
        }
        ObjectSpec::GlobalParameter { name, value } => {
            let body = json!({"name": name, "value": value});
            let path = format!("global-parameters/{}", encode_segment(&name));
            ApiRequest::set(path, body, &format!("global parameter '{name}'"))
        }
    })
}

/// Returns the request body for a user. The API replaces the whole user, so properties that are not given are
/// taken from the existing user.
fn user_body(
    node: &ApiClient,
    path: &str,
    password: Option<String>,
    tags: Option<String>,
) -> Result<Value, CliError> {
    let mut user = match node.get(path) {
        Err(error) if error.code == CliError::NOT_FOUND => json!({"password_hash": "", "tags": ""}),
        existing => existing?,
    };
    if let Some(fields) = user.as_object_mut() {
        fields.extend(tags.map(|tags| ("tags".to_owned(), tags.into())));
        if let Some(password) = password {
            fields.remove("password_hash");
            fields.insert("password".to_owned(), password.into());
        }
    }
    Ok(user)
}

fn policy_request(
    path: &str,
    kind: &str,
    policy: &Policy,
    scope: &VhostAccess,
) -> Result<ApiRequest, CliError> {
    if !policy.definition.is_object() {
        let text =
            format!("the definition of policy '{}' is not a JSON object: {}", policy.name, policy.definition);
        return Err(CliError::usage(text));
    }
    let body = json!({
        "pattern": policy.pattern, "definition": policy.definition, "apply-to": policy.apply_to,
        "priority": policy.priority,
    });
    Ok(ApiRequest::put(scope.path(path, &policy.name), body, &scope.describe(kind, &policy.name)))
}

/// Parses JSON; other text becomes a string.
pub(crate) fn json_or_text(text: &str) -> Result<Value, String> {
    Ok(serde_json::from_str(text).unwrap_or_else(|_| Value::from(text)))
}

/// Parses `NAME=VALUE`, where the value is JSON or plain text.
pub(crate) fn argument(text: &str) -> Result<(String, Value), String> {
    let (name, text) = split_pair(text)?;
    Ok((name.to_owned(), json_or_text(text)?))
}

/// Parses a message property. Its value is always a string, except for headers.
pub(crate) fn property(text: &str) -> Result<(String, Value), String> {
    let (name, text) = split_pair(text)?;
    let value = if name == "headers" { json_or_text(text)? } else { text.into() };
    Ok((name.to_owned(), value))
}

fn split_pair(text: &str) -> Result<(&str, &str), String> {
    text.split_once('=').ok_or_else(|| "expected NAME=VALUE".to_owned())
}

pub(super) fn read_password() -> Result<String, CliError> {
    let mut line = String::new();
    std::io::stdin()
        .read_line(&mut line)
        .map_err(|error| CliError::usage(format!("cannot read standard input: {error}")))?;
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}

//! The commands that create, change and delete objects.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde_json::{Value, json};
use warren_management::definitions::Boundary;

use super::super::erlang::Term;
use super::call::Call;
use super::format::name_of_pid;
use super::node::LONG_TIMEOUT;
use super::{Command, EXIT_BAD_DATA, EXIT_FAILED, EXIT_UNAVAILABLE, EXIT_USAGE, Outcome, command};
use crate::cli::definitions;
use crate::cli::error::CliError;
use crate::cli::http::encode_segment;
use crate::cli::output::{field_text, items, print_line, print_warning};
use crate::cli::private_file::PrivateFile;
use crate::cli::terminal::Line;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    command("add_user USER [PASSWORD]", r#"Adding user "{USER}" ..."#, add_user),
    command("eval EXPRESSION", "", check_password_for_puppet),
    command("authenticate_user USER [PASSWORD]", r#"Authenticating user "{USER}" ..."#, authenticate_user),
    command("change_password USER [PASSWORD]", r#"Changing password for user "{USER}" ..."#,
        |call| change_user(call, password_fields(call)?)),
    command("clear_password USER", r#"Clearing password for user "{USER}" ..."#,
        |call| change_user(call, json!({"password_hash": ""}))).if_no_user(EXIT_UNAVAILABLE),
    command("set_user_tags USER [TAGS...]", r#"Setting tags for user "{USER}" to [{TAGS...}] ..."#,
        |call| change_user(call, json!({"tags": call.rest("TAGS").join(",")}))),
    command("delete_user USER", r#"Deleting user "{USER}" ..."#,
        |call| call.delete("users/{USER}")).ignoring_missing(),
    command("set_user_limits USER DEFINITION", r#"Setting user limits to "{DEFINITION}" for user "{USER}" ..."#,
        set_user_limits).if_no_user(EXIT_UNAVAILABLE),
    command("clear_user_limits USER LIMIT", r#"Clearing "{LIMIT}" limit for user "{USER}" ..."#,
        clear_user_limits).if_no_user(EXIT_UNAVAILABLE),

    command("set_permissions USER CONFIGURE WRITE READ", r#"Setting permissions for user "{USER}" in vhost "{vhost}" ..."#,
        |call| call.put("permissions/{vhost}/{USER}", &permissions(call))).if_no_vhost(EXIT_UNAVAILABLE),
    command("set_permissions_globally USER CONFIGURE WRITE READ",
        r#"Setting permissions for user "{USER}" in all virtual hosts ..."#, set_permissions_globally),
    command("clear_permissions USER", r#"Clearing permissions for user "{USER}" in vhost "{vhost}" ..."#,
        |call| call.delete("permissions/{vhost}/{USER}")).ignoring_missing(),
    command("set_topic_permissions USER EXCHANGE WRITE READ",
        r#"Setting topic permissions on "{EXCHANGE}" for user "{USER}" in vhost "{vhost}" ..."#,
        set_topic_permissions).if_no_vhost(EXIT_UNAVAILABLE),
    command("clear_topic_permissions USER [EXCHANGE]",
        r#"Clearing topic permissions for user "{USER}" in vhost "{vhost}" ..."#,
        clear_topic_permissions).ignoring_missing(),

    command("add_vhost NAME", r#"Adding vhost "{NAME}" ..."#, |call| call.put("vhosts/{NAME}", &vhost_metadata(call))),
    command("update_vhost_metadata VHOST", r#"Updating metadata of vhost "{vhost}" ..."#,
        |call| change_vhost(call, &vhost_metadata(call))),
    command("set_vhost_tags VHOST [TAGS...]", r#"Setting tags for virtual host "{vhost}" to [{TAGS...}] ..."#,
        |call| change_vhost(call, &json!({"tags": call.rest("TAGS").join(",")}))),
    command("enable_vhost_deletion_protection VHOST",
        r#"Protecting virtual host "{vhost}" from removal by updating its metadata..."#,
        |call| call.send("POST", "vhosts/{vhost}/deletion/protection", &Value::Null)),
    command("disable_vhost_deletion_protection VHOST",
        r#"Removing deletion protection from virtual host "{vhost}" by updating its metadata..."#,
        |call| call.delete("vhosts/{vhost}/deletion/protection")),
    command("delete_vhost VHOST", r#"Deleting vhost "{vhost}" ..."#,
        |call| call.delete("vhosts/{vhost}").map_err(|error| if_rejected(error, EXIT_BAD_DATA))),
    command("trace_on", r#"Starting tracing for vhost "{vhost}" ..."#, |call| set_tracing(call, true)),
    command("trace_off", r#"Stopping tracing for vhost "{vhost}" ..."#, |call| set_tracing(call, false)),
    command("set_vhost_limits DEFINITION", r#"Setting vhost limits to "{DEFINITION}" for vhost "{vhost}" ..."#,
        |call| put_value(call, "parameters/vhost-limits/{vhost}/limits", "DEFINITION")),
    command("clear_vhost_limits", r#"Clearing vhost "{vhost}" limits ..."#,
        |call| call.delete("parameters/vhost-limits/{vhost}/limits")),

    command("set_policy NAME PATTERN DEFINITION",
        r#"Setting policy "{NAME}" for pattern "{PATTERN}" to "{DEFINITION}" with priority "{priority}" for vhost "{vhost}" ..."#,
        |call| set_policy(call, "policies/{vhost}/{NAME}")),
    command("clear_policy NAME", r#"Clearing policy "{NAME}" on vhost "{vhost}" ..."#,
        |call| call.delete("policies/{vhost}/{NAME}")),
    command("set_operator_policy NAME PATTERN DEFINITION",
        "Setting operator policy override \"{NAME}\" for pattern \"{PATTERN}\" to \"{DEFINITION}\" with priority \
         \"{priority}\" for vhost \"{vhost}\" ...",
        |call| set_policy(call, "operator-policies/{vhost}/{NAME}")),
    command("clear_operator_policy NAME", r#"Clearing operator policy "{NAME}" on vhost "{vhost}" ..."#,
        |call| call.delete("operator-policies/{vhost}/{NAME}")),

    command("set_parameter COMPONENT NAME VALUE",
        r#"Setting runtime parameter "{NAME}" for component "{COMPONENT}" to "{VALUE}" in vhost "{vhost}" ..."#,
        |call| put_value(call, "parameters/{COMPONENT}/{vhost}/{NAME}", "VALUE")),
    command("clear_parameter COMPONENT NAME",
        r#"Clearing runtime parameter "{NAME}" for component "{COMPONENT}" on vhost "{vhost}" ..."#,
        |call| call.delete("parameters/{COMPONENT}/{vhost}/{NAME}")),
    command("set_global_parameter NAME VALUE", r#"Setting global runtime parameter "{NAME}" to "{VALUE}" ..."#,
        |call| put_value(call, "global-parameters/{NAME}", "VALUE")),
    command("clear_global_parameter NAME", r#"Clearing global runtime parameter "{NAME}" ..."#,
        |call| call.delete("global-parameters/{NAME}")),
    command("set_cluster_name NAME", "Setting cluster name to {NAME} ...",
        |call| call.put("cluster-name", &json!({"name": call.value("NAME")}))),
    command("delete_shovel NAME", "Deleting shovel {NAME} in vhost {vhost}",
        |call| call.delete("parameters/shovel/{vhost}/{NAME}")),
    command("restart_shovel NAME", "Restarting dynamic Shovel {NAME} in virtual host {vhost} on node {node}",
        |call| call.delete("shovels/vhost/{vhost}/{NAME}/restart")),
    command("restart_federation_link ID", "Restarting federation link {ID} on node {node}", restart_link),

    command("purge_queue NAME", "Purging queue '{NAME}' in vhost '{vhost}' ...",
        |call| call.delete("queues/{vhost}/{NAME}/contents")).if_no_object(EXIT_BAD_DATA),
    command("delete_queue NAME", "Deleting queue '{NAME}' on vhost '{vhost}' ...", delete_queue)
        .if_no_vhost(EXIT_USAGE).if_no_object(EXIT_USAGE),
    command("close_connection PID REASON", "Closing connection {PID}, reason: {REASON}...",
        |call| close_connection(call, &name_of_pid(call.value("PID")))),
    command("close_all_user_connections NAME REASON", "Closing connections of user {NAME}, reason: {REASON}...",
        |call| call.client().delete_with_reason(&call.path("connections/username/{NAME}"), call.value("REASON")).map(drop)),
    command("close_all_connections REASON", "Closing all connections in vhost {vhost}, reason: {REASON}...",
        close_all_connections),

    command("import_definitions [FILE]", r#"Importing definitions in JSON from a file at "{FILE}" ..."#, import_definitions),
    command("export_definitions FILE", r#"Exporting definitions in JSON to a file at "{FILE}" ..."#, export_definitions),
    command("enable_feature_flag NAME", r#"Enabling feature flag "{NAME}" ..."#, enable_feature_flag),
    command("hash_password [PASSWORD]", "Will hash password {PASSWORD}", hash_password),
];

/// Gives an exit code to a request that the node has refused for an object that exists.
fn if_rejected(error: CliError, code: u8) -> CliError {
    if error.code == CliError::REJECTED { CliError::new(code, error.text) } else { error }
}

fn password_fields(call: &Call<'_>) -> Result<Value, CliError> {
    let field = if call.options().is_password_hashed { "password_hash" } else { "password" };
    Ok(json!({field: call.password()?}))
}

/// Scripts run this at each start of the container, and rely on its failure to keep a password that was changed since.
fn add_user(call: &Call<'_>) -> Outcome {
    let mut user = password_fields(call)?;
    if call.exists("users/{USER}")? {
        return Err(CliError::new(EXIT_FAILED, call.text(r#"User "{USER}" already exists"#)));
    }
    user["tags"] = "".into();
    call.put("users/{USER}", &user)?;
    call.remark(
        "Done. Don't forget to grant the user permissions to some virtual hosts! See 'rabbitmqctl help set_permissions' \
         to learn more.",
    );
    Ok(())
}

/// Sets either the tags or the password of a user that exists, and keeps the other.
fn change_user(call: &Call<'_>, mut fields: Value) -> Outcome {
    let user = call.get("users/{USER}")?;
    let kept: &[_] =
        if fields.get("tags").is_some() { &["password_hash", "hashing_algorithm"] } else { &["tags"] };
    kept.iter().for_each(|name| fields[name] = user[name].clone());
    call.put("users/{USER}", &fields)
}

fn authenticate_user(call: &Call<'_>) -> Outcome {
    let login = json!({"user": call.value("USER"), "password": call.password()?});
    if call.client().call("POST", "local/authenticate", Some(&login))? != true {
        return Err(CliError::new(EXIT_BAD_DATA, call.text(r#"failed to authenticate user "{USER}""#)));
    }
    call.print_message("Success");
    Ok(())
}

/// Warren runs no Erlang. It knows only the expression with which Puppet's module checks a password, and Puppet looks only
/// for the word "refused" in the result.
fn check_password_for_puppet(call: &Call<'_>) -> Outcome {
    let login = || {
        let expression = call.value("EXPRESSION").trim();
        let strings =
            expression.strip_prefix("rabbit_access_control:check_user_pass_login(list_to_binary(")?;
        let strings = strings.strip_suffix(")).")?.replacen("\"), list_to_binary(\"", "\", \"", 1);
        let pair = Term::parse(&format!("{{{strings}}}")).ok()?;
        let (user, password) = pair.pair()?;
        Some(json!({"user": user, "password": password.text()?}))
    };
    let unknown = "this is Warren, not RabbitMQ; eval cannot run Erlang code, and supports only Puppet's \
         password check";
    let login = login().ok_or_else(|| CliError::new(EXIT_USAGE, unknown))?;
    let is_accepted = call.client().call("POST", "local/authenticate", Some(&login))? == true;
    print_line(if is_accepted { "{ok,user}" } else { "{refused,\"invalid credentials\"}" });
    Ok(())
}

fn set_user_limits(call: &Call<'_>) -> Outcome {
    let limits = call.json("DEFINITION")?;
    let invalid =
        || CliError::new(EXIT_UNAVAILABLE, r#"the limits must be an object such as {"max-channels": 5}"#);
    limits.as_object().ok_or_else(invalid)?.iter().try_for_each(|(name, value)| {
        call.put(&format!("user-limits/{{USER}}/{}", encode_segment(name)), &json!({"value": value}))
    })
}

fn clear_user_limits(call: &Call<'_>) -> Outcome {
    if call.value("LIMIT") != "all" {
        return call.delete("user-limits/{USER}/{LIMIT}");
    }
    call.announce(r#"Clearing all limits for user "{USER}" ..."#);
    call.delete("user-limits/{USER}/max-connections")?;
    call.delete("user-limits/{USER}/max-channels")
}

fn permissions(call: &Call<'_>) -> Value {
    json!({"configure": call.value("CONFIGURE"), "write": call.value("WRITE"), "read": call.value("READ")})
}

fn set_permissions_globally(call: &Call<'_>) -> Outcome {
    items(&call.get("vhosts?columns=name")?).iter().try_for_each(|vhost| {
        call.put(
            &format!("permissions/{}/{{USER}}", encode_segment(&field_text(vhost, "name"))),
            &permissions(call),
        )
    })
}

fn set_topic_permissions(call: &Call<'_>) -> Outcome {
    let body =
        json!({"exchange": call.value("EXCHANGE"), "write": call.value("WRITE"), "read": call.value("READ")});
    call.put("topic-permissions/{vhost}/{USER}", &body)
}

/// Without an exchange, the path is that of all topic permissions of the user in the vhost.
fn clear_topic_permissions(call: &Call<'_>) -> Outcome {
    if call.optional("EXCHANGE").is_some() {
        call.announce(
            r#"Clearing topic permissions on "{EXCHANGE}" for user "{USER}" in vhost "{vhost}" ..."#,
        );
    }
    call.delete("topic-permissions/{vhost}/{USER}/{EXCHANGE}")
}

/// Returns the fields that options set. The node keeps the others.
fn vhost_metadata(call: &Call<'_>) -> Value {
    let options = call.options();
    let fields = [
        ("description", &options.description),
        ("tags", &options.tags),
        ("default_queue_type", &options.default_queue_type),
    ];
    fields.into_iter().filter_map(|(name, value)| Some((name, value.clone()?))).collect()
}

/// Unlike the request alone, this does not create the vhost.
fn change_vhost(call: &Call<'_>, fields: &Value) -> Outcome {
    call.get("vhosts/{vhost}")?;
    call.put("vhosts/{vhost}", fields)
}

fn set_tracing(call: &Call<'_>, is_on: bool) -> Outcome {
    change_vhost(call, &json!({"tracing": is_on}))?;
    call.print_message(&call.text(if is_on {
        "Trace enabled for vhost {vhost}"
    } else {
        "Trace disabled for vhost {vhost}"
    }));
    Ok(())
}

/// Sets a parameter to the JSON in the argument `name`.
fn put_value(call: &Call<'_>, path: &str, name: &str) -> Outcome {
    call.put(path, &json!({"value": call.json(name)?}))
}

fn set_policy(call: &Call<'_>, path: &str) -> Outcome {
    let options = call.options();
    let policy = json!({
        "pattern": call.value("PATTERN"), "definition": call.json("DEFINITION")?, "priority": options.priority,
        "apply-to": options.apply_to,
    });
    call.put(path, &policy)
}

fn delete_queue(call: &Call<'_>) -> Outcome {
    let (if_empty, if_unused) = (call.options().if_empty, call.options().if_unused);
    let conditions = [(if_empty, " if queue is empty"), (if_unused, " if queue is unused")];
    let conditions: Vec<_> =
        conditions.into_iter().filter_map(|(is_set, text)| is_set.then_some(text)).collect();
    call.announce(&format!("Deleting queue '{{NAME}}' on vhost '{{vhost}}'{} ...", conditions.join(" and")));
    let ready = call.get("queues/{vhost}/{NAME}")?["messages_ready"].as_u64().unwrap_or_default();
    call.delete(&format!("queues/{{vhost}}/{{NAME}}?if-empty={if_empty}&if-unused={if_unused}"))?;
    call.print_message(&format!("Queue was successfully deleted with {ready} ready messages"));
    Ok(())
}

fn close_connection(call: &Call<'_>, name: &str) -> Outcome {
    call.client()
        .delete_with_reason(&format!("connections/{}", encode_segment(name)), call.value("REASON"))
        .map(drop)
}

fn close_all_connections(call: &Call<'_>) -> Outcome {
    let (field, wanted) = if call.options().is_global {
        call.announce("Closing all connections to node {node} (across all vhosts), reason: {REASON}...");
        ("node", call.node_name()?)
    } else {
        ("vhost", call.text("{vhost}"))
    };
    let mut count = 0;
    let limit = if call.options().limit == 0 { usize::MAX } else { call.options().limit };
    let connections = call.get("connections?columns=name,node,vhost")?;
    for connection in items(&connections).iter().filter(|it| it[field] == *wanted).take(limit) {
        match close_connection(call, &field_text(connection, "name")) {
            Err(error) if error.code == CliError::NOT_FOUND => {}
            closed => count += closed.map(|()| 1)?,
        }
    }
    call.print_message(&format!("Closed {count} connections"));
    Ok(())
}

/// Unlike RabbitMQ's command, this ends only when the import has, and fails if an object does. A vhost in `-p` is a
/// boundary, as for `warren import`.
fn import_definitions(call: &Call<'_>) -> Outcome {
    let path = call.optional("FILE").unwrap_or("-");
    if path == "-" {
        call.announce("Importing definitions in JSON from standard input ...");
    }
    let client = call.client_with_timeout(call.arguments().timeout.unwrap_or(LONG_TIMEOUT));
    let (file, vhost) = (definitions::read_file(Path::new(path))?, call.arguments().vhost.as_deref());
    let (report, result) = definitions::send_import(&client, &file, vhost.map(Boundary::Into), false)?;
    let notable = items(&report["objects"]).iter().filter(|object| object.get("reason").is_some());
    notable.for_each(|object| print_warning(&definitions::describe_object(object)));
    result
}

fn export_definitions(call: &Call<'_>) -> Outcome {
    let path = call.value("FILE");
    if path == "-" {
        call.announce("");
    }
    let mut file =
        call.get(if call.arguments().vhost.is_some() { "definitions/{vhost}" } else { "definitions" })?;
    call.reveal_passwords(&mut file["parameters"])?;
    definitions::export_warnings(&file).for_each(|warning| print_warning(&warning));
    if path != "-" {
        let path = Path::new(path);
        return write_for_server(call, path, &file).map_err(|error| CliError::file(path, error));
    }
    Line::json(&file).print();
    Ok(())
}

/// Gives the file to the server's user. Scripts export as root to the file of `load_definitions`, and the next start would
/// fail if only root could read it.
fn write_for_server(call: &Call<'_>, path: &Path, definitions: &Value) -> io::Result<()> {
    let file = PrivateFile::create(path)?;
    file.writer()?.write_all(format!("{definitions:#}\n").as_bytes())?;
    file.offer_to(call.data_dir().metadata()?.uid());
    file.complete()
}

fn enable_feature_flag(call: &Call<'_>) -> Outcome {
    if call.value("NAME") == "all" {
        call.announce("Enabling all feature flags ...");
    }
    call.put("feature-flags/{NAME}/enable", &Value::Null).map_err(|error| if_rejected(error, EXIT_USAGE))
}

/// Needs no node, because definitions are written with it.
fn hash_password(call: &Call<'_>) -> Outcome {
    call.announce("Will hash password {PASSWORD}");
    let hash = warren_server::rabbitmq_hash(&call.password()?);
    call.print_value(
        &hash.map_err(|error| CliError::usage(format!("cannot generate random numbers: {error}")))?,
    );
    Ok(())
}

fn restart_link(call: &Call<'_>) -> Outcome {
    let links = call.get("federation-links?columns=id,vhost")?;
    let link = items(&links).iter().find(|link| link["id"] == call.value("ID"));
    let link = link.ok_or_else(|| CliError::new(EXIT_UNAVAILABLE, "Link with the given ID was not found"))?;
    let vhost = encode_segment(link["vhost"].as_str().unwrap_or_default());
    call.delete(&format!("federation-links/vhost/{vhost}/{{ID}}/{{node}}/restart"))
}

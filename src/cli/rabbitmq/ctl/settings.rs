//! The commands that show and change the settings of the running node. As in RabbitMQ, a change ends with the process.

use serde_json::json;

use super::super::conf::Entries;
use super::super::sources::Sources;
use super::super::translate::{ASSUMED_MEMORY, Translation, log_filter};
use super::call::Call;
use super::{Command, EXIT_BAD_DATA, EXIT_UNAVAILABLE, Outcome, command};
use crate::cli::error::CliError;
use crate::cli::terminal::print_document;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    command("environment", "Application environment of node {node} ...", print_settings),
    command("set_log_level LEVEL", r#"Setting log level to "{LEVEL}" ..."#, set_log_level),
    command("set_vm_memory_high_watermark [absolute] LIMIT", "", set_memory_limit),
    command("set_disk_free_limit [mem_relative] LIMIT", "", set_disk_limit),
];

fn print_settings(call: &Call<'_>) -> Outcome {
    let (client, path) = (call.client(), "config/effective");
    let text = client
        .request_bytes("GET", path, &[])?
        .map_err(|response| client.rejection("GET", path, &response))?;
    print_document(String::from_utf8_lossy(&text).trim_end());
    Ok(())
}

fn set_log_level(call: &Call<'_>) -> Outcome {
    let unknown =
        call.text("level {LEVEL} is not supported. Try one of debug, info, warning, error, critical, none");
    let filter = log_filter(call.value("LEVEL"));
    call.put("log-level", &json!({"filter": filter.ok_or_else(|| CliError::new(EXIT_UNAVAILABLE, unknown))?}))
}

fn set_memory_limit(call: &Call<'_>) -> Outcome {
    let (kind, value, unit) = match &call.arguments().words[1..] {
        [share] => ("relative", share, ""),
        [kind, size] if kind == "absolute" => ("absolute", size, " bytes"),
        _ => return Err(call.usage_error()),
    };
    // With more than all memory, the process would be killed before its alarm. `60` for 60 % is a likely mistake.
    if kind == "relative" && value.parse::<f64>().is_ok_and(|share| share > 1.0) {
        return Err(CliError::new(EXIT_BAD_DATA, "The threshold should be a fraction between 0.0 and 1.0"));
    }
    override_setting(call, &format!("vm_memory_high_watermark.{kind}"), value)?;
    call.remark(&format!("Setting memory threshold on {} to {value}{unit} ...", call.node_name()?));
    Ok(())
}

fn set_disk_limit(call: &Call<'_>) -> Outcome {
    let (kind, value, unit) = match &call.arguments().words[1..] {
        [size] => ("absolute", size, "bytes"),
        [kind, share] if kind == "mem_relative" => ("relative", share, "times the total RAM"),
        _ => return Err(call.usage_error()),
    };
    override_setting(call, &format!("disk_free_limit.{kind}"), value)?;
    call.remark(&format!("Setting disk free limit on {} to {value} {unit} ...", call.node_name()?));
    Ok(())
}

/// Gives the node the threshold that `key = value` in `rabbitmq.conf` stands for.
fn override_setting(call: &Call<'_>, key: &str, value: &str) -> Outcome {
    let mut entries = Entries::default();
    // An error in RabbitMQ's files must not fail the command: they may name variables that only the server has.
    if let Ok(sources) = Sources::read()
        && let Some(memory) = sources.entries.get(ASSUMED_MEMORY)
    {
        entries.add(ASSUMED_MEMORY, memory.value(), "rabbitmq.conf");
    }
    entries.add(key, value, "rabbitmqctl");
    let overlay = Translation::of_threshold(entries).map_err(|error| CliError::new(EXIT_BAD_DATA, error))?;
    call.send(
        "POST",
        "local/override",
        &json!({"setting": overlay.setting, "key": overlay.key, "value": overlay.value}),
    )
}

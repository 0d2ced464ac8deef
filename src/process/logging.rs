//! Logging of this process: lines on standard error, and the same lines for the exchange `amq.rabbitmq.log`.

use std::io::{IsTerminal, Write};

use tracing::Subscriber;
use tracing_subscriber::filter::{FilterExt, LevelFilter};
use tracing_subscriber::fmt::format::{DefaultFields, Format};
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, reload};
use warren_config::{Config, LogFormat};
use warren_server::{ClientLineLimit, LogFilter, LogLines, LogOutput, Logging, TextFields};

/// Level names accepted in a filter without a module path.
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// Filters name these crates as parts of the program: `warren::node` stands for the modules of `warren_node`.
const CRATES: [&str; 6] = ["cluster", "config", "management", "node", "server", "storage"];

/// Starts logging as configured. The log of a demo is only in its web UI.
pub(crate) fn start(config: &Config, is_demo: bool) -> Result<Logging, String> {
    let is_json = config.logging.format == LogFormat::Json;
    let lines = LogLines::new(is_json);
    let to: Box<dyn Write + Send> =
        if is_demo { Box::new(std::io::sink()) } else { Box::new(std::io::stderr()) };
    let output =
        LogOutput::start(to, is_json).map_err(|error| format!("cannot start the logging thread: {error}"))?;
    let stderr_layer = fmt::layer().with_ansi(std::io::stderr().is_terminal()).with_writer(output.clone());
    let exchange_layer = fmt::layer().with_ansi(false).with_writer(lines.clone());
    let (stderr_filter, filter) = reloadable_filter(&config.logging.filter)?;
    let (exchange_filter, exchange) = reloadable_filter(&config.logging.exchange)?;
    // Trace events describe single steps, including those of publishing log lines, so the exchange would feed
    // itself forever.
    let exchange_filter = exchange_filter.and(LevelFilter::DEBUG);
    let client_lines = config.logging.client_lines_per_minute;
    let stderr_filter = stderr_filter.and(ClientLineLimit::new(client_lines, Some(output.clone())));
    let exchange_filter = exchange_filter.and(ClientLineLimit::new(client_lines, None));
    tracing_subscriber::registry()
        .with(with_format(stderr_layer, is_json).with_filter(stderr_filter))
        .with(with_format(exchange_layer, is_json).with_filter(exchange_filter))
        .init();
    Ok(Logging { filter, exchange, lines, output })
}

fn with_format<S, W>(
    layer: fmt::Layer<S, DefaultFields, Format, W>,
    is_json: bool,
) -> Box<dyn Layer<S> + Send + Sync>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    if is_json { layer.json().boxed() } else { layer.fmt_fields(TextFields).boxed() }
}

fn reloadable_filter<S: 'static>(text: &str) -> Result<(reload::Layer<EnvFilter, S>, LogFilter), String> {
    let (filter, handle) = reload::Layer::new(parse(text)?);
    let set = move |text: &str| handle.reload(parse(text)?).map_err(|error| error.to_string());
    Ok((filter, LogFilter::new(text, |text| parse(text).map(drop), set)))
}

/// Parses a filter. `EnvFilter` reads an unknown level as a module name and then logs nothing else, so
/// unknown words are rejected.
fn parse(text: &str) -> Result<EnvFilter, String> {
    let directives: Vec<_> = text.split(',').map(str::trim).collect();
    let is_unknown = |directive: &&&str| {
        let is_level = LEVELS.iter().any(|level| level.eq_ignore_ascii_case(directive));
        !is_level && !directive.contains(['=', ':', '['])
    };
    if let Some(directive) = directives.iter().find(is_unknown) {
        return Err(format!(
            "log filter '{text}': '{directive}' is not a level; use {}, or a list such as \
             info,warren::node=debug",
            LEVELS.join(", ")
        ));
    }
    let with_crate =
        |filter: String, name: &&str| filter.replace(&format!("warren::{name}"), &format!("warren_{name}"));
    EnvFilter::try_new(CRATES.iter().fold(directives.join(","), with_crate))
        .map_err(|error| format!("log filter '{text}': {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_level_is_named_in_the_error() {
        for good in ["info", "OFF", "warn, warren::node=debug", "info,warren::node", "[span]=trace"] {
            assert!(parse(good).is_ok(), "{good}");
        }
        for bad in ["", "verbose", "warning", "info,", "info,warren=loud"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
        assert!(parse("verbose").is_err_and(|reason| reason.contains("'verbose' is not a level")));
    }

    #[test]
    fn a_filter_selects_the_modules_of_a_crate() {
        let subscriber =
            tracing_subscriber::registry().with(parse("warn,warren::node::clients=debug").unwrap());
        tracing::subscriber::with_default(subscriber, || {
            assert!(tracing::enabled!(target: "warren_node::clients::listener", tracing::Level::DEBUG));
            assert!(!tracing::enabled!(target: "warren_node::queues", tracing::Level::DEBUG));
        });
    }
}

//! The program `warren`, an AMQP 0-9-1 message broker. It starts the node and the HTTP API, which are in `crates/`, and
//! has the commands that talk to a running one. `ARCHITECTURE.md` shows how the crates fit together.
//!
//! - `process`: the process around a node: its settings, log and service manager
//! - `cli`: the commands that use a node over HTTP

#[expect(
    clippy::disallowed_methods,
    reason = "the commands are clients of a node: they read the clock and environment"
)]
mod cli;
mod process;

use std::net::SocketAddr;
use std::pin::pin;
use std::process::ExitCode;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use tokio::runtime::Handle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use warren_allocator as _;
use warren_broker::versions;
use warren_config::{Config, EffectiveConfig, PortProtocol};
use warren_management as management;
use warren_management::ProcessRequest;
use warren_server::{
    DEMO_DEFINITIONS, FileLimits, HttpListener, HttpListeners, Logging, Node, StartError, start_demo_traffic,
};

use cli::{CliError, print_line, print_warning, rabbitmq, terminal};
use process::reload::Reload;
use process::settings::ServerArgs;
use process::{check, load_definitions, logging, settings, systemd, temporary};

/// Text of `--version`: release, commit, target, build profile, compiler and formats.
static VERSION_DETAILS: LazyLock<String> = LazyLock::new(|| {
    format!(
        "{}\ncommit:  {}\ntarget:  {}\nprofile: {}\nrustc:   {}\nformats: revision {}, cluster version {}",
        env!("CARGO_PKG_VERSION"),
        env!("WARREN_BUILD_COMMIT"),
        env!("WARREN_BUILD_TARGET"),
        env!("WARREN_BUILD_PROFILE"),
        env!("WARREN_BUILD_RUSTC"),
        versions::REVISION,
        versions::NEWEST,
    )
});

/// Threads for HTTP requests. Large lists, searches and regular expressions must not delay AMQP clients.
const MANAGEMENT_THREADS: usize = 2;

/// Upper limit for a shutdown, announced to the service manager.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum time to write the last log lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// An AMQP 0-9-1 message broker.
#[derive(Parser)]
#[command(name = "warren", version, long_version = VERSION_DETAILS.as_str(), after_help = cli::EXIT_CODES)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs a broker until SIGTERM or SIGINT
    Server(ServerArgs),
    /// Runs a temporary broker with the queues and traffic of a sample shop, to explore in the web UI
    Demo(settings::DemoArgs),
    /// Checks the data directory of a stopped node, or a copy of it, for damage and reports what --salvage would lose;
    /// changes nothing
    #[command(
        after_help = "Examples:\n  warren check /var/lib/warren/data\n  warren check --config /etc/warren/warren.toml"
    )]
    Check(check::CheckArgs),
    /// Validates, shows or translates a configuration without starting a broker
    Config {
        #[command(subcommand)]
        command: settings::ConfigCommand,
    },
    #[command(flatten)]
    Client(Box<cli::ClientCommand>),
    /// Generates load on a broker, verifies every message and reports throughput, latency and cost
    Perf(Box<warren_perf::Arguments>),
}

fn main() -> ExitCode {
    if let Some(program) = rabbitmq::Program::called() {
        return exit_code(program.run(|server| run(Command::Server(server))));
    }
    let matches = cli::help::with_groups(Arguments::command()).try_get_matches();
    let arguments = match matches.and_then(|matches| Arguments::from_arg_matches(&matches)) {
        Ok(arguments) => arguments,
        Err(error) => {
            let error = cli::help::with_tip(error, std::env::args_os().nth(1));
            terminal::print_usage(&error);
            // `--help` and `--version` are not errors.
            return ExitCode::from(if error.use_stderr() { CliError::USAGE } else { 0 });
        }
    };
    exit_code(run(arguments.command))
}

fn exit_code(result: Result<(), CliError>) -> ExitCode {
    let Err(error) = result else { return ExitCode::SUCCESS };
    // An error without a text has been reported in another format.
    if !error.text.is_empty() {
        print_warning(&error.text);
    }
    ExitCode::from(error.code)
}

fn run(command: Command) -> Result<(), CliError> {
    // The other commands open no cold store, and manual pages are for all users.
    if matches!(command, Command::Server(_) | Command::Demo(_) | Command::Check(_)) {
        warren_platform::private::restrict_new_files();
    }
    match command {
        Command::Client(client) => cli::run(*client, Arguments::command()),
        Command::Server(server) => run_server(server).map_err(CliError::usage),
        Command::Demo(demo) => run_server(demo.into()).map_err(CliError::usage),
        Command::Check(arguments) => check::run(arguments),
        Command::Config { command } => {
            let text = settings::run_config_command(&command).map_err(CliError::usage)?;
            terminal::print_document(&text);
            Ok(())
        }
        Command::Perf(arguments) => {
            warren_perf::run(&arguments, &mut terminal::DocumentWriter).map_err(CliError::usage)
        }
    }
}

fn run_server(server: ServerArgs) -> Result<(), String> {
    let (config, effective) = settings::for_server(&server)?;
    let logging = Arc::new(logging::start(&config, server.demo.is_some())?);
    rabbitmq::warn_about_ignored_settings(server.acts_as_rabbitmq);
    let start_threads = |builder: &mut tokio::runtime::Builder| {
        builder.enable_all().build().map_err(|error| format!("cannot start threads: {error}"))
    };
    let runtime = start_threads(&mut tokio::runtime::Builder::new_multi_thread())?;
    let management_runtime = start_threads(
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(MANAGEMENT_THREADS)
            .thread_name("management"),
    )?;
    let management_threads = management_runtime.handle();
    let mut restarts = false;
    let result = runtime.block_on(serve(
        server,
        config,
        effective,
        Arc::clone(&logging),
        management_threads,
        &mut restarts,
    ));
    if restarts {
        let _ = logging.output.flush(FLUSH_TIMEOUT);
        return Err(restart());
    }
    if !logging.output.flush(FLUSH_TIMEOUT) && result.is_err() {
        // Nothing reads the log, so printing the error would block forever.
        signal_hook::low_level::exit(CliError::USAGE.into());
    }
    result
}

/// Replaces this process by a new run of the same command, so that a service manager sees no end. Returns only the
/// reason of a failure.
fn restart() -> String {
    use std::os::unix::process::CommandExt;
    let (program, mut arguments) = (std::env::current_exe(), std::env::args_os());
    // The program acts by the name that it was called with.
    let name = arguments.next().unwrap_or_default();
    let error = match program {
        Ok(program) => std::process::Command::new(program).arg0(name).args(arguments).exec(),
        Err(error) => error,
    };
    format!("cannot restart to repair the cold store: {error}; start the node again")
}

/// Runs the node until it stops. Sets `restarts` if it has stopped by itself to repair its cold store.
async fn serve(
    server: ServerArgs,
    mut config: Config,
    effective: EffectiveConfig,
    logging: Arc<Logging>,
    management_threads: &Handle,
    restarts: &mut bool,
) -> Result<(), String> {
    let signal_error = |error: std::io::Error| format!("cannot listen for signals: {error}");
    let mut signals = StopSignals {
        terminate: signal(SignalKind::terminate()).map_err(signal_error)?,
        interrupt: signal(SignalKind::interrupt()).map_err(signal_error)?,
    };
    let mut hangup = signal(SignalKind::hangup()).map_err(signal_error)?;
    // After the signals are caught, so that none of them leaves the directory behind.
    let _directory = temporary::Directory::create(&config)?;
    let (is_temporary, is_demo) = (config.node.is_temporary, server.demo.is_some());
    systemd::status("recovering data from disk");
    let tls = settings::load_certificates(&config, server.config.as_deref())?;
    let definitions = match is_demo {
        true => vec![serde_json::from_str(DEMO_DEFINITIONS).map_err(|error| error.to_string())?],
        false => load_definitions::read(&config)?,
    };
    if server.acts_as_rabbitmq {
        rabbitmq::check_definitions(&config, &definitions).await?;
    }
    let file_limits = FileLimits::acquire();
    let start_error = |error: StartError| error.to_string();
    let listeners =
        HttpListeners::open(&config, tls.as_ref(), file_limits).map_err(|error| error.to_string())?;
    listeners.write_addresses(&mut config);
    let unavailable = |listeners| management::start_unavailable(listeners, management_threads);
    let (mut management, metrics) = (unavailable(listeners.management), unavailable(listeners.metrics));
    let effective = Arc::new(ArcSwap::from_pointee(effective));
    let starting = Node::start(config.clone(), server.salvage, tls.clone(), file_limits);
    let mut node =
        wait_for_start(starting, is_temporary, &mut signals, &logging).await.map_err(start_error)?;
    node.set_logging(Arc::clone(&logging));
    if node.needs_conversion() {
        systemd::status("converting the data of an earlier release; see `warren cluster status`");
        let serve = |listeners| {
            let effective = Arc::clone(&effective);
            management::start(node.control(), &config, effective, listeners, management_threads)
        };
        let control_socket = HttpListener::control_socket(&config.node.data_dir, file_limits);
        let (control_socket, api) = (serve(Vec::from_iter(control_socket)), serve(management.stop().await));
        // This wait can take hours, and ends with a clean stop: the operator may then copy the data directory.
        let converted = tokio::select! {
            biased;
            () = node.stopped() => None,
            signal = signals.stop() => {
                tracing::info!("{signal}: stopping before the data is converted");
                None
            }
            converted = systemd::extend_start_timeout(node.convert()) => Some(converted),
        };
        control_socket.stop().await;
        management = unavailable(api.stop().await);
        if !matches!(converted, Some(Ok(()))) {
            *restarts = warren_server::is_repair_due(&config.node.data_dir);
            node.stop().await?;
            return converted.unwrap_or(Ok(())).map_err(start_error);
        }
    }
    let skips_default_user = load_definitions::replace_default_user(&config, &definitions);
    let preparing = async {
        node.prepare(skips_default_user).await?;
        let import = load_definitions::load(&node, &config, definitions).await;
        // The port opens last: a client that can connect finds its user and its queues.
        node.accept_clients().map(|()| import)
    };
    let import =
        wait_for_start(preparing, is_temporary, &mut signals, &logging).await.map_err(start_error)?;
    let (process, mut requests) = mpsc::channel(1);
    // A server of its own, because it must end before the node unlocks the data directory.
    let control_socket = management::start_local(
        node.control(),
        &config,
        Arc::clone(&effective),
        file_limits,
        process,
        management_threads,
    );
    let listeners = management.stop().await;
    let management =
        management::start(node.control(), &config, Arc::clone(&effective), listeners, management_threads);
    let metrics =
        management::metrics::start(node.control(), &config, metrics.stop().await, management_threads);
    tracing::info!(data_dir = %config.node.data_dir.display(), "started");
    if server.acts_as_rabbitmq {
        rabbitmq::announce_start(&node.control(), &config, import).await;
    }
    // The web UI's address is the last line on a terminal.
    let _ = logging.output.flush(FLUSH_TIMEOUT);
    announce(&node, &config, server.demo).await?;
    let status = format!("accepting clients on {}", config.listener.bind);
    systemd::ready(&status);
    let mut reload = Reload { server, effective, logging, tls };
    let mut input_closed = pin!(temporary::input_closed(is_temporary && !is_demo));
    loop {
        tokio::select! {
            () = &mut input_closed => tracing::info!("standard input is closed: stopping"),
            signal = signals.stop() => tracing::info!("{signal}: stopping"),
            Some(request) = requests.recv() => match request {
                ProcessRequest::Stop => tracing::info!("shutdown requested through the control socket: stopping"),
                ProcessRequest::Override(overlay, result) => {
                    let _ = result.send(reload.override_setting(&node, overlay));
                    continue;
                }
            },
            () = node.stopped() => *restarts = warren_server::is_repair_due(&config.node.data_dir),
            _ = hangup.recv() => {
                if is_demo {
                    // The terminal of a temporary broker was closed, and such a broker has no configuration to reload.
                    break;
                }
                systemd::reloading();
                reload.run(&node);
                systemd::ready(&status);
                continue;
            }
            () = systemd::ping_due() => {
                systemd::ping_watchdog();
                continue;
            }
        }
        break;
    }
    // Otherwise the control socket would wait for handlers whose requests get no answer any more.
    drop(requests);
    if *restarts {
        systemd::reloading();
    } else {
        systemd::stopping(STOP_TIMEOUT);
    }
    let (management, metrics) = (unavailable(management.stop().await), unavailable(metrics.stop().await));
    control_socket.stop().await;
    if let Some(testing) = node.control().testing() {
        testing.close_connections("shutdown").await;
    }
    node.stop().await?;
    management.stop().await;
    metrics.stop().await;
    tracing::info!("stopped");
    Ok(())
}

struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    /// Waits for SIGTERM or SIGINT, and returns its name.
    async fn stop(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}

/// Waits for a step of the startup, which may read a long log or wait for other nodes. SIGTERM or SIGINT ends the
/// process. Not so for a temporary broker: its start is short, and an exit in the middle would not delete the directory.
async fn wait_for_start<T>(
    step: impl Future<Output = T>,
    is_temporary: bool,
    signals: &mut StopSignals,
    logging: &Logging,
) -> T {
    let mut starting = Box::pin(systemd::extend_start_timeout(step));
    let signal = tokio::select! {
        started = starting.as_mut() => return started,
        signal = signals.stop(), if !is_temporary => signal,
    };
    tracing::info!("{signal}: stopping during startup");
    let _ = logging.output.flush(FLUSH_TIMEOUT);
    // This is as safe as a kill. Dropping `starting` is not: threads could still write after the lock of the
    // data directory is released. An exit that runs destructors is not safe either: they free memory that
    // RocksDB's threads use.
    signal_hook::low_level::exit(0)
}

/// Prints how to reach the node, and opens the shop of a demo.
async fn announce(node: &Node, config: &Config, demo: Option<settings::Demo>) -> Result<(), String> {
    let Some(&(_, amqp)) = node.addresses().first() else { return Ok(()) };
    if config.node.is_temporary && demo.is_none() {
        temporary::print_addresses(config, amqp, node.addresses());
        return Ok(());
    }
    print_addresses(node, config);
    if let Some(has_incident) = demo.map(|demo| demo == settings::Demo::Incident) {
        start_demo_traffic(node.control(), &temporary::amqp_url(config, amqp), has_incident)?;
        print_line("a small shop is taking orders; Ctrl-C ends it and deletes its data");
        if has_incident {
            print_line("three of its clients are faulty; the web UI's overview reports them within a minute");
        }
    }
    print_web_ui(node, config).await;
    Ok(())
}

/// Prints one line per listener. The main AMQP listener comes last: scripts that wait for its line wait for
/// all others too.
fn print_addresses(node: &Node, config: &Config) {
    let (management, metrics) = (&config.management, &config.metrics);
    let http = [
        (metrics.bind, "HTTP, metrics"),
        (metrics.tls_bind, "HTTPS, metrics"),
        (management.bind, "HTTP, management"),
        (management.tls_bind, "HTTPS, management"),
    ];
    for (address, protocol) in http {
        address.into_iter().for_each(|address| print_address(address, protocol));
    }
    if let [(_, first), others @ ..] = node.addresses() {
        for (port, address) in others {
            let transport = match (port.is_websocket(), port.is_tls()) {
                (true, true) => ", WebSocket, TLS",
                (true, false) => ", WebSocket",
                (false, true) => ", TLS",
                (false, false) if port.protocol == PortProtocol::Amqp => ", additional",
                (false, false) => "",
            };
            print_address(*address, &format!("{}{transport}", port.protocol.name()));
        }
        print_address(*first, "AMQP 0-9-1");
    }
}

fn print_address(address: SocketAddr, protocol: &str) {
    print_line(&format!("warren is listening on {address} ({protocol})"));
}

/// Prints where the web UI is and how to log in. The password is only shown if it is the public default.
async fn print_web_ui(node: &Node, config: &Config) {
    let (http, https) = (config.management.bind, config.management.tls_bind);
    let urls = http.map(|address| ("http", address)).or_else(|| https.map(|address| ("https", address)));
    let Some((scheme, address)) = urls else { return };
    let address = temporary::reachable(address);
    let (user, password) = (&config.security.default_user, &config.security.default_password);
    let login = match node.control().has_login(user, password).await {
        true if password == "guest" => format!("log in as {user} with the password {password}"),
        true => format!("log in as {user} with the configured password"),
        false => "log in as a user with the tag management or administrator".to_owned(),
    };
    let prefix = &config.management_path_prefix;
    print_line(&format!("the web UI is at {scheme}://{address}{prefix} ({login})"));
}

//! The subcommands that are clients of the HTTP API of a running node.
//!
//! - `access`: options that all of them share; `login`: the credentials for an address; `error`: errors and exit codes
//! - `contexts`: stored addresses and logins; `help`: the groups of `warren --help`
//! - `http`: the API client; `control_socket`: its transport to a node on this machine
//! - `output`: tables, JSON and tab-separated lines; `terminal`: writes all output, and escapes it
//! - `private_file`: the files that commands write
//! - `list`, `declare`, `alter`, `delete`, `messages`, `positions`, `waiting`, `undeliverable`, `definitions`, `migrate`,
//!   `retained`, `status`, `log_level`: the subcommands
//! - `diagnosis`: `warren doctor`, `failures`, `why` and `route`; `watch`: `warren tail` and `top`
//! - `backup`: `warren backup` and `warren restore`
//! - `cluster`, `cluster_table`: `warren cluster`
//! - `rabbitmq`: the programs of RabbitMQ's container image, and the translation of its configuration

mod access;
mod alter;
mod backup;
mod cluster;
mod cluster_table;
mod contexts;
mod control_socket;
mod declare;
mod definitions;
mod delete;
mod diagnosis;
mod error;
pub(crate) mod help;
mod http;
mod list;
mod log_level;
mod login;
mod messages;
mod migrate;
mod output;
mod positions;
mod private_file;
pub(crate) mod rabbitmq;
mod retained;
mod status;
pub(crate) mod terminal;
mod undeliverable;
mod waiting;
mod watch;

use std::path::{Path, PathBuf};

use clap::{Command, Subcommand};
use clap_complete::Shell;

pub(crate) use access::variable;
use access::{Access, VhostCommand};
pub(crate) use error::{CliError, EXIT_CODES};
pub(crate) use output::{print_line, print_warning};

/// Commands for a running node.
#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// Shows and manages a cluster
    Cluster(cluster::ClusterArgs),
    /// Shows the state of a running node
    #[command(
        after_help = "Examples:\n  warren status\n  warren status --node http://10.0.0.7:15672 -u ops --output json"
    )]
    Status(Access),
    /// Runs health checks; the exit code is 5 if one fails
    #[command(after_help = "Examples:\n  warren health\n  warren health local-alarms port-listener/5672")]
    Health(status::Health),
    /// Reports problems and their remedies; the exit code is 5 if any finding is more severe than a note
    #[command(
        after_help = "Examples:\n  warren doctor\n  warren doctor --vhost prod --critical --output json"
    )]
    Doctor(diagnosis::Doctor),
    /// Shows why clients were refused, and why their channels and connections were closed
    #[command(
        after_help = "Examples:\n  warren failures\n  warren failures checkout --reason missed_heartbeats"
    )]
    Failures(diagnosis::Failures),
    /// Explains why a queue is not delivering messages
    #[command(after_help = "Examples:\n  warren why orders")]
    Why(diagnosis::Why),
    /// Shows where a message would go, without publishing it; the exit code is 4 if it reaches no queue
    #[command(
        after_help = "Examples:\n  warren route events order.created\n  warren route reports --header format=pdf"
    )]
    Route(diagnosis::Route),
    /// Shows the messages that reach an exchange as they arrive, without consuming them
    #[command(
        after_help = "Examples:\n  warren tail events\n  warren tail events 'order.*' --count 10 --output json"
    )]
    Tail(watch::Tail),
    /// Shows the busiest queues, and keeps the list up to date
    #[command(after_help = "Examples:\n  warren top\n  warren top --vhost prod --count 5 --once")]
    Top(watch::Top),
    /// Lists queues, connections, users and other objects
    #[command(
        after_help = "Examples:\n  warren list queues --sort -messages --columns name,messages,consumers\n  \
        warren list queues --vhost prod --filter '^orders' --output json\n  warren list connections --filter user=ann"
    )]
    List(list::List),
    /// Creates a queue, exchange, binding, vhost, user, policy, ...
    #[command(
        after_help = "Examples:\n  warren declare queue orders --type quorum --argument x-delivery-limit=5\n  \
        warren declare queue history --type stream --argument x-max-age=7D\n  \
        warren declare partitions orders --count 6 --type stream\n  \
        warren declare exchange events topic\n  warren declare binding events orders --key 'order.#'\n  \
        warren declare user ann --password-stdin --tags monitoring\n  warren declare permissions ann '^ann' '.*' '.*'"
    )]
    Declare(Box<VhostCommand<declare::ObjectSpec>>),
    /// Sets a policy, permissions, a limit or a parameter
    #[command(
        after_help = "Examples:\n  warren set policy limits '^orders' '{\"max-length\": 100000}' --apply-to queues\n  \
        warren set permissions ann '^ann' '.*' '.*' --vhost prod\n  warren set vhost-limit max-queues 500\n  \
        warren set global-parameter cluster_name '\"east\"'"
    )]
    Set(Box<VhostCommand<declare::ObjectSpec>>),
    /// Changes the arguments of a queue without deleting it
    #[command(
        after_help = "Examples:\n  warren alter queue orders --argument x-message-ttl=60000 --dry-run\n  \
        warren alter queue orders --argument x-dead-letter-exchange=failed --remove x-max-length\n  \
        warren alter queue orders --forget-previous"
    )]
    Alter(VhostCommand<alter::AlteredObject>),
    /// Deletes an object
    #[command(
        after_help = "Examples:\n  warren delete queue orders --if-empty\n  warren delete vhost test --yes\n  \
        warren delete binding events orders --key 'order.#'"
    )]
    Delete(VhostCommand<delete::ObjectRef>),
    /// Deletes all ready messages of a queue
    #[command(after_help = "Examples:\n  warren purge orders\n  warren purge orders --vhost test --yes")]
    Purge(delete::QueueArgs),
    /// Pauses a queue: it accepts messages, but delivers none, even after a restart
    #[command(after_help = "Examples:\n  warren pause orders\n  warren list queues --filter state=paused")]
    Pause(delete::QueueArgs),
    /// Resumes a paused queue
    #[command(after_help = "Examples:\n  warren resume orders")]
    Resume(delete::QueueArgs),
    /// Closes a client's connection
    #[command(
        after_help = "Examples:\n  warren close connection '127.0.0.1:45678 -> 127.0.0.1:5672' --reason maintenance"
    )]
    Close(delete::Close),
    /// Publishes a message
    #[command(after_help = "Examples:\n  warren publish '' orders 'hello'\n  \
        warren publish events order.new --payload-file order.json --property content_type=application/json")]
    Publish(messages::Publish),
    /// Gets messages from a queue
    #[command(
        after_help = "Examples:\n  warren get orders\n  warren get orders --count 10 --ack --output json"
    )]
    Get(messages::Get),
    /// Shows messages of a queue without changing them
    #[command(
        after_help = "Examples:\n  warren peek orders --count 20\n  warren peek orders --offset 1000 --output json\n  \
        warren peek orders --routing-key 'order.eu.*' --text 4711"
    )]
    Peek(messages::Peek),
    /// Moves messages to another queue
    #[command(after_help = "Examples:\n  warren move orders parked --dry-run\n  \
        warren move orders parked --routing-key 'order.eu.*' --limit 100")]
    Move(messages::Move),
    /// Copies messages of a stream or queue to another queue
    #[command(after_help = "Examples:\n  warren copy events orders --since 2h --before 1h --dry-run\n  \
        warren copy events orders --from-offset 5000 --before-offset 6000")]
    Copy(messages::CopyArgs),
    /// Returns dead-lettered messages to the queues they came from
    #[command(
        after_help = "Examples:\n  warren redrive orders.dead --dry-run\n  warren redrive orders.dead --rate 100"
    )]
    Redrive(messages::Redrive),
    /// Lists and changes the stored offsets of a stream
    #[command(
        after_help = "Examples:\n  warren offsets list events\n  warren offsets set events billing 1h\n  \
        warren offsets delete events billing"
    )]
    Offsets(VhostCommand<positions::OffsetCommand>),
    /// Shows the sequence numbers that a queue has received from its producers
    #[command(
        after_help = "Examples:\n  warren producers invoices\n  warren producers invoices billing-1 --forget"
    )]
    Producers(positions::Producers),
    /// Lists, deletes, releases and moves the delayed messages of an exchange
    #[command(
        after_help = "Examples:\n  warren delayed list later\n  warren delayed delete later --delay-id order-7\n  \
        warren delayed release later --routing-key 'mail.*' --rate 100\n  warren delayed move later parked --dry-run"
    )]
    Delayed(VhostCommand<waiting::DelayedCommand>),
    /// Lists and resolves the transactional messages of an exchange
    #[command(after_help = "Examples:\n  warren transactions list shop --state in_doubt\n  \
        warren transactions check shop order-7\n  warren transactions commit shop order-7")]
    Transactions(VhostCommand<waiting::TransactionCommand>),
    /// Lists, retries, moves and deletes messages that the broker could not route or deliver
    #[command(
        after_help = "Examples:\n  warren undeliverable list\n  warren undeliverable list --messages --source orders\n  \
        warren undeliverable retry --source orders\n  warren undeliverable move parked --reason delivery_limit"
    )]
    Undeliverable(VhostCommand<undeliverable::UndeliverableCommand>),
    /// Lists, shows and deletes retained MQTT messages
    #[command(
        after_help = "Examples:\n  warren retained list 'sensors/#'\n  warren retained get sensors/7/status\n  \
        warren retained delete 'sensors/7/#'"
    )]
    Retained(VhostCommand<retained::RetainedCommand>),
    /// Shows or changes the log filter of a running node until it restarts
    #[command(after_help = "Examples:\n  warren log-level\n  warren log-level debug\n  \
        warren log-level info,warren::node::clients=debug\n  warren log-level --exchange warn")]
    LogLevel(log_level::LogLevel),
    /// Exports definitions to a file that Warren and RabbitMQ can import
    #[command(
        after_help = "Examples:\n  warren export definitions.json\n  warren export --vhost prod > prod.json\n  \
        warren export --for rabbitmq definitions.json"
    )]
    Export(definitions::Export),
    /// Imports definitions of Warren or RabbitMQ 3.x and 4.x, and reports the result for each object
    #[command(
        after_help = "Examples:\n  warren import definitions.json --dry-run\n  warren import prod.json --vhost test\n  \
        warren import definitions.json --update"
    )]
    Import(definitions::Import),
    /// Saves the definitions and messages of a running broker or cluster in a file
    #[command(
        after_help = "Examples:\n  warren backup all.backup\n  warren backup prod.backup --vhost prod --rate 50\n  \
        warren backup - | zstd > all.backup.zst"
    )]
    Backup(backup::Backup),
    /// Restores definitions and messages from a backup
    #[command(after_help = "Examples:\n  warren restore all.backup --dry-run\n  \
        warren restore all.backup --vhost prod --queues '^orders$' --append\n  \
        warren restore prod.backup --into-vhost test\n  zstd -dc all.backup.zst | warren restore -")]
    Restore(backup::Restore),
    /// Moves a running RabbitMQ to Warren: definitions, then consumers, then publishers
    #[command(
        after_help = "Examples:\n  warren migrate amqp://admin:secret@old --http http://old:15672 --dry-run\n  \
        warren migrate amqp://admin:secret@old --http http://old:15672\n  warren migrate --status\n  warren migrate --reverse"
    )]
    Migrate(migrate::Migrate),
    /// Manages contexts, which are named broker addresses with credentials
    #[command(
        after_help = "Examples:\n  warren context add prod --node https://mq.example.com -u ops --password-stdin\n  \
        warren doctor --context prod\n  warren context select prod"
    )]
    Context {
        #[command(subcommand)]
        command: contexts::ContextCommand,
    },
    /// Prints a completion script for a shell
    #[command(after_help = "Examples:\n  warren completions bash > /etc/bash_completion.d/warren\n  \
        warren completions zsh > ~/.zfunc/_warren\n  warren completions fish > ~/.config/fish/completions/warren.fish")]
    Completions {
        #[arg(value_enum)]
        shell: Shell,
    },
    /// Writes a manual page for each command
    #[command(after_help = "Examples:\n  warren man-pages ~/.local/share/man/man1")]
    ManPages {
        /// Directory for the pages; it is created if needed
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
}

/// Runs a command. `program` is the complete command line interface, which completions and manual pages need.
pub(crate) fn run(command: ClientCommand, mut program: Command) -> Result<(), CliError> {
    match command {
        ClientCommand::Cluster(args) => cluster::run(args),
        ClientCommand::Status(args) => status::status(&args),
        ClientCommand::Health(args) => status::health(&args),
        ClientCommand::Doctor(args) => diagnosis::doctor(&args),
        ClientCommand::Failures(args) => diagnosis::failures(&args),
        ClientCommand::Why(args) => diagnosis::why(&args),
        ClientCommand::Route(args) => diagnosis::route(&args),
        ClientCommand::Tail(args) => watch::tail(&args),
        ClientCommand::Top(args) => watch::top(&args),
        ClientCommand::List(args) => list::run(&args),
        ClientCommand::Declare(args) | ClientCommand::Set(args) => declare::run(*args),
        ClientCommand::Alter(args) => alter::run(args),
        ClientCommand::Delete(args) => delete::run(args),
        ClientCommand::Purge(args) => delete::purge(&args),
        ClientCommand::Pause(args) => delete::set_paused(&args, true),
        ClientCommand::Resume(args) => delete::set_paused(&args, false),
        ClientCommand::Close(args) => delete::close(&args),
        ClientCommand::Publish(args) => messages::publish(args),
        ClientCommand::Get(args) => messages::get(&args),
        ClientCommand::Peek(args) => messages::peek(&args),
        ClientCommand::Move(args) => messages::move_to(&args),
        ClientCommand::Copy(args) => messages::copy_to(&args),
        ClientCommand::Redrive(args) => messages::redrive(&args),
        ClientCommand::Offsets(args) => positions::offsets(&args),
        ClientCommand::Producers(args) => positions::producers(&args),
        ClientCommand::Delayed(args) => waiting::delayed(&args),
        ClientCommand::Transactions(args) => waiting::transactions(&args),
        ClientCommand::Undeliverable(args) => undeliverable::run(&args),
        ClientCommand::Retained(args) => retained::run(&args),
        ClientCommand::LogLevel(args) => log_level::run(&args),
        ClientCommand::Export(args) => definitions::export(&args),
        ClientCommand::Import(args) => definitions::import(&args),
        ClientCommand::Backup(args) => backup::backup(&args),
        ClientCommand::Restore(args) => backup::restore(&args),
        ClientCommand::Migrate(args) => migrate::run(&args),
        ClientCommand::Context { command } => contexts::run(command),
        ClientCommand::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut program, "warren", &mut script);
            terminal::print_document(String::from_utf8_lossy(&script).trim_end());
            Ok(())
        }
        ClientCommand::ManPages { folder } => std::fs::create_dir_all(&folder)
            .and_then(|()| {
                let mut program = program.disable_help_subcommand(true);
                program.build();
                write_man_pages(&program, &folder)
            })
            .map_err(|error| {
                CliError::usage(format!("cannot write the pages to {}: {error}", folder.display()))
            }),
    }
}

/// Writes the pages of a command and of all its subcommands.
fn write_man_pages(command: &Command, folder: &Path) -> std::io::Result<()> {
    // The subcommands of these are described by their objects alone, because `--help` shows them below the verb.
    let verbs = [("declare", "Creates"), ("set", "Sets"), ("delete", "Deletes"), ("list", "Lists")];
    let verb = verbs.iter().find(|(name, _)| *name == command.get_name());
    let verb = verb.filter(|_| command.get_display_name() == Some(&format!("warren-{}", command.get_name())));
    for mut part in command.get_subcommands().filter(|part| !part.is_hide_set()).cloned() {
        if let Some(((_, verb), object)) = verb.zip(part.get_about().map(ToString::to_string)) {
            let (first, rest) = object.split_at_checked(1).unwrap_or_default();
            part = part.about(format!("{verb} {}{rest}", first.to_lowercase()));
        }
        write_man_pages(&part, folder)?;
    }
    let page = clap_mangen::Man::new(command.clone()).source(concat!("Warren ", env!("CARGO_PKG_VERSION")));
    page.generate_to(folder).map(drop)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use warren_broker::advised_command::AdvisedCommand;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(subcommand)]
        command: ClientCommand,
    }

    #[test]
    fn the_name_of_an_object_is_not_read_as_the_login_user() {
        for line in [
            "declare user ann --new-password x",
            "declare permissions ann",
            "set user-limit ann max-channels 5",
            "delete permissions ann",
            "delete user ann",
        ] {
            let Line { command } =
                Line::try_parse_from(["warren"].into_iter().chain(line.split(' '))).unwrap();
            let shown = format!("{command:?}");
            assert!(shown.contains("as_user: None") && shown.contains("\"ann\""), "{line}: {shown}");
        }
    }

    #[test]
    fn the_node_of_a_cluster_command_differs_from_the_connected_node() {
        for command in ["forget b", "leave b", "drain b", "transfer 3 b"] {
            for (options, node) in [("", "node_url: None"), ("--node c", "node_url: Some(\"c\")")] {
                let line = format!("warren cluster {options} {command}");
                let shown = format!("{:?}", Line::try_parse_from(line.split_whitespace()).unwrap().command);
                assert!(shown.contains(node) && shown.contains("\"b\""), "{line}: {shown}");
            }
        }
    }

    /// Returns the arguments that a shell and then the parser make of each advised command with this name in it.
    fn parse_advised_commands(name: &str) -> Vec<Vec<(String, String)>> {
        use clap::CommandFactory;
        let commands = AdvisedCommand::all(|field| match field {
            "id" => "17",
            "failure" => "not_found",
            _ => name,
        });
        let lines: Vec<_> = commands.iter().map(|command| command.line().unwrap().to_string()).collect();
        let script = format!("warren() {{ printf '%s\\t' warren \"$@\"; echo; }}\n{}", lines.join("\n"));
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        let (text, mut parser) = (String::from_utf8(output.stdout).unwrap(), Line::command());
        assert_eq!(text.lines().count(), lines.len(), "{script}");
        let parse = |line: &str| {
            let matches = parser.try_get_matches_from_mut(line.split_terminator('\t'));
            let matches = matches.unwrap_or_else(|error| panic!("{line}: {error}"));
            let mut arguments = Vec::new();
            for level in std::iter::successors(Some(&matches), |level| Some(level.subcommand()?.1)) {
                arguments.extend(level.subcommand_name().map(|name| (String::new(), name.to_owned())));
                for id in level.ids() {
                    let values = level.try_get_raw(id.as_str()).ok().flatten().into_iter().flatten();
                    arguments.extend(values.map(|value| (id.to_string(), value.to_string_lossy().into())));
                }
            }
            arguments
        };
        text.lines().map(parse).collect()
    }

    #[test]
    fn advised_commands_take_hostile_names_as_data() {
        let for_parser = ["--node=127.0.0.1:1", "--help", "-y", "--", "-", "", "help", "queue", "=a=", "a,b"];
        let for_shell =
            ["a  b", "'; echo '", "\"", "\\", "\\'", "$HOME `id` $(id)", "*", "~", "#", "{key}", "ä&"];
        let plain = parse_advised_commands("PLAIN");
        for name in for_parser.into_iter().chain(for_shell) {
            for (parsed, plain) in parse_advised_commands(name).into_iter().zip(&plain) {
                let with_name = |(id, value): &(String, String)| (id.clone(), value.replace("PLAIN", name));
                assert_eq!(parsed, plain.iter().map(with_name).collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn the_command_line_definition_is_valid() {
        use clap::CommandFactory;
        Line::command().debug_assert();
    }
}

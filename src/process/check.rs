//! `warren check`: reads the data directory of a stopped node, or a copy, and says what is damaged.

use std::path::PathBuf;

use clap::Args;
use warren_server::{CheckResult, check_directory};

use crate::cli::{CliError, print_line};
use crate::process::settings;

/// Options of `warren check`.
#[derive(Args)]
pub(crate) struct CheckArgs {
    /// The data directory [default: node.data_dir of the configuration, or ./data]
    #[arg(value_name = "DIR", conflicts_with = "data_dir")]
    dir: Option<PathBuf>,
    /// The same as DIR
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Configuration file of the node; without it, the defaults apply
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

pub(crate) fn run(arguments: CheckArgs) -> Result<(), CliError> {
    let mut config = settings::for_file(arguments.config.as_deref()).map_err(CliError::usage)?;
    if let Some(dir) = arguments.dir.or(arguments.data_dir) {
        config.node.data_dir = dir;
    }
    let dir = config.node.data_dir.display();
    let damaged = |text: String| Err(CliError::new(CliError::UNHEALTHY, text));
    let (report, is_clustered) =
        match check_directory(&config, &std::env::temp_dir()).map_err(CliError::usage)? {
            CheckResult::Readable { report, is_clustered } => (report, is_clustered),
            CheckResult::Unusable(reason) => {
                return damaged(format!("no node can start with '{dir}', not even with --salvage: {reason}"));
            }
        };
    if report.damage.is_empty() {
        print_line(&format!("'{dir}' is intact"));
        return Ok(());
    }
    print_line("Damage:");
    report.damage.iter().for_each(|damage| print_line(&format!("  {damage}")));
    print_line("With --salvage:");
    report.losses.iter().for_each(|loss| print_line(&format!("  {loss}")));
    if report.losses.is_empty() {
        let message = if is_clustered { "unreplicated message" } else { "message" };
        print_line(&format!("  no {message} is lost, but acknowledged ones may be delivered again"));
    }
    if is_clustered {
        print_line(
            "Queues with replicas on other nodes are not counted here. They lose nothing if another node has an intact replica, so check \
             the other nodes too.",
        );
    }
    damaged(format!("'{dir}' is damaged; nothing was changed"))
}

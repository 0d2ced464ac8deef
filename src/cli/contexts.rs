//! Named contexts: the address and the login of each broker that a user works with, and `warren context`.
//!
//! A context is a file such as `~/.config/warren/contexts/prod.toml`, with the keys of `cli.toml`. A command reads one of
//! these files, so a password that is stored for one broker never meets the address of another.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::access::{Output, config_dir, variable};
use super::declare::read_password;
use super::error::CliError;
use super::output::{print_line, print_rows};
use super::private_file::PrivateFile;

/// Content of a context or of `cli.toml`.
#[derive(Args, Debug, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Context {
    /// HTTP address of a node
    #[arg(long, value_name = "URL", required = true)]
    pub(super) node: Option<String>,
    /// User name
    #[arg(long, short, value_name = "NAME")]
    pub(super) user: Option<String>,
    /// Password; --password-stdin is safer, because other users can see command lines
    #[arg(long, short)]
    pub(super) password: Option<String>,
    /// OAuth 2.0 token, used instead of user and password
    #[arg(long)]
    pub(super) token: Option<String>,
    /// PEM file with the CA certificate of an https:// node
    #[arg(long, value_name = "FILE")]
    pub(super) ca_cert: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Stores a context, or replaces the one with this name
    Add {
        name: String,
        #[command(flatten)]
        context: Context,
        /// Read the password from the first line of standard input
        #[arg(long, conflicts_with = "password")]
        password_stdin: bool,
    },
    /// Lists the contexts, without their passwords
    List {
        /// Output format
        #[arg(long, short, value_enum, default_value = "text")]
        output: Output,
    },
    /// Selects the default context for later commands; without a name, clears the selection
    Select { name: Option<String> },
    /// Deletes a context
    Delete { name: String },
}

impl Context {
    /// Reads the first of these: the context `named`, that in `WARREN_CONTEXT`, the file in `WARREN_CLI_CONFIG`, the
    /// selected context, and `cli.toml`. Only the last may be missing: otherwise the command would go to another broker.
    pub(super) fn choose(named: Option<&str>) -> Result<Self, CliError> {
        if named.is_none() && variable("WARREN_CONTEXT").is_some() && variable("WARREN_NODE").is_some() {
            return Err(CliError::usage(
                "WARREN_CONTEXT and WARREN_NODE both name a broker; unset one of them",
            ));
        }
        if let Some(name) = named.map(str::to_owned).or_else(|| variable("WARREN_CONTEXT")) {
            return Self::named(&name);
        }
        if let Some(path) = std::env::var_os("WARREN_CLI_CONFIG") {
            return Self::read(Path::new(&path));
        }
        if let Some(name) = selected() {
            return Self::named(&name);
        }
        let own =
            config_dir().map(|dir| dir.join("cli.toml")).filter(|path| std::fs::File::open(path).is_ok());
        own.map_or_else(|| Ok(Self::default()), |path| Self::read(&path))
    }

    /// Returns whether commands without `--context` use a context.
    pub(super) fn is_in_use() -> bool {
        variable("WARREN_CONTEXT").is_some()
            || variable("WARREN_CLI_CONFIG").is_none() && selected().is_some()
    }

    fn named(name: &str) -> Result<Self, CliError> {
        Self::read(&existing_path(name)?)
    }

    fn read(path: &Path) -> Result<Self, CliError> {
        let text = std::fs::read_to_string(path).map_err(|error| CliError::file(path, error))?;
        toml::from_str(&text).map_err(|error: toml::de::Error| {
            // The whole error would quote the line, which may have the password.
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            CliError::usage(format!(
                "{}, line {}: {}. Allowed keys are node, user, password, token and ca_cert.",
                path.display(),
                before.matches('\n').count() + 1,
                error.message()
            ))
        })
    }
}

fn folder() -> Result<PathBuf, CliError> {
    let missing = || CliError::usage("cannot find the directory for contexts: set HOME or XDG_CONFIG_HOME");
    Ok(config_dir().ok_or_else(missing)?.join("contexts"))
}

fn path_of(name: &str) -> Result<PathBuf, CliError> {
    let is_plain = |c: char| c.is_alphanumeric() || "._-@".contains(c);
    if !name.starts_with(char::is_alphanumeric) || !name.chars().all(is_plain) {
        return Err(CliError::usage(format!(
            "context '{name}': the name must start with a letter or digit, and contain only letters, \
             digits and . _ - @"
        )));
    }
    Ok(folder()?.join(format!("{name}.toml")))
}

fn existing_path(name: &str) -> Result<PathBuf, CliError> {
    let missing = || CliError::usage(format!("no context '{name}'; `warren context list` shows them"));
    Some(path_of(name)?).filter(|path| path.exists()).ok_or_else(missing)
}

/// Returns the path of the file with the name of the selected context.
fn selection_path() -> Result<PathBuf, CliError> {
    Ok(folder()?.join("selected"))
}

fn selected() -> Option<String> {
    let text = std::fs::read_to_string(selection_path().ok()?).ok()?;
    Some(text.trim().to_owned()).filter(|name| !name.is_empty())
}

fn write(path: &Path, text: &str) -> Result<(), CliError> {
    let written = warren_platform::private::create_private_dirs(&folder()?)
        .and_then(|()| PrivateFile::write(path, text.as_bytes()));
    written.map_err(|error| CliError::file(path, error))
}

pub(super) fn run(command: ContextCommand) -> Result<(), CliError> {
    match command {
        ContextCommand::Add { name, mut context, password_stdin } => {
            let path = path_of(&name)?;
            if context.node.as_ref().is_some_and(|url| url.contains('@')) {
                return Err(CliError::usage(
                    "--node must not contain credentials; give them with --user and --password-stdin",
                ));
            }
            if password_stdin {
                context.password = Some(read_password()?);
            }
            // Later commands run in other folders.
            if let Some(file) = &mut context.ca_cert {
                let absolute =
                    std::path::absolute(&*file).map_err(|error| CliError::file(Path::new(file), error))?;
                *file = absolute.display().to_string();
            }
            write(&path, &toml::to_string(&context).map_err(|error| CliError::file(&path, error))?)?;
            print_line(&format!(
                "context '{name}' is stored; use it with --context, or with `warren context select`"
            ));
        }
        ContextCommand::List { output } => list(output)?,
        ContextCommand::Select { name } => {
            name.as_deref().map(existing_path).transpose()?;
            write(&selection_path()?, name.as_deref().unwrap_or_default())?;
            print_line(&name.map_or_else(
                || "no context is selected".to_owned(),
                |name| format!("context '{name}' is selected"),
            ));
        }
        ContextCommand::Delete { name } => {
            let path = existing_path(&name)?;
            std::fs::remove_file(&path).map_err(|error| CliError::file(&path, error))?;
            if selected().is_some_and(|selected| selected == name) {
                write(&selection_path()?, "")?;
            }
            print_line(&format!("context '{name}' is deleted"));
        }
    }
    Ok(())
}

fn list(output: Output) -> Result<(), CliError> {
    let files = std::fs::read_dir(folder()?).into_iter().flatten().flatten();
    let mut names: Vec<_> =
        files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".toml")?.to_owned())).collect();
    names.sort();
    let (mut rows, selected) = (Vec::new(), selected());
    for name in names {
        let Context { node, user, .. } = Context::named(&name)?;
        rows.push(
            json!({"selected": selected.as_ref() == Some(&name), "name": name, "node": node, "user": user}),
        );
    }
    print_rows(&rows, &["name", "node", "user", "selected"], false, output);
    Ok(())
}

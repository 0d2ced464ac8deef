//! The addresses of the old broker. Nodes never reveal a password, so later commands find them in a file of the user.

use std::fs;
use std::io;
use std::path::PathBuf;

use warren_platform::private::create_private_dirs;
use warren_protocol::uri::{AmqpUri, with_vhost};

use super::tally::Tally;
use crate::cli::access::{Target, config_dir};
use crate::cli::error::CliError;
use crate::cli::http::{ApiClient, encode_segment};
use crate::cli::output::print_warning;
use crate::cli::private_file::PrivateFile;

pub(super) struct OldBroker {
    amqp: String,
    api: ApiClient,
    /// There is one file for each node address.
    file: Option<PathBuf>,
}

impl OldBroker {
    /// Uses the given addresses for AMQP and HTTP, or else those that were saved for this node.
    pub(super) fn new(addresses: Option<(String, String)>, node: &Target) -> Result<Self, CliError> {
        let file = config_dir().map(|dir| dir.join("migrations").join(encode_segment(&node.node)));
        let saved = || serde_json::from_slice(&fs::read(file.as_ref()?).ok()?).ok();
        let (amqp, http) = addresses.or_else(saved).ok_or_else(|| {
            CliError::usage(format!(
                "no migration to {} was started here: add AMQP_URI and --http",
                node.node
            ))
        })?;
        let invalid = |reason| CliError::usage(format!("AMQP_URI is not valid: {reason}"));
        let uri: AmqpUri = amqp.parse().map_err(invalid)?;
        uri.address().ok_or_else(|| invalid("the host is missing"))?;
        if http.contains('@') {
            return Err(CliError::usage("--http must not contain credentials: those in AMQP_URI are used"));
        }
        let (user, password) = uri.login();
        let api = ApiClient::new(Target {
            node: http.trim_end_matches('/').trim_end_matches("/api").to_owned(),
            user: user.to_owned(),
            password: password.to_owned(),
            socket: None,
            token: None,
            authorities: node.authorities.clone(),
        });
        // The usual remedies name the options for the node, not those for the old broker.
        api.get("whoami").map_err(|error| {
            let reason = error.text.split(". ").next().unwrap_or_default();
            CliError::new(
                error.code,
                format!("old broker: {reason}. Check --http, and the login in AMQP_URI."),
            )
        })?;
        Ok(Self { amqp, api, file })
    }

    pub(super) fn api(&self) -> &ApiClient {
        &self.api
    }

    /// Returns the AMQP address of a vhost, with the password.
    pub(super) fn uri(&self, vhost: &str) -> String {
        with_vhost(&self.amqp, &encode_segment(vhost))
    }

    /// Saves the addresses in a file that only the user can read.
    pub(super) fn save(&self) {
        if let Err(error) = self.write_file() {
            print_warning(&format!(
                "cannot save the addresses, so you must also pass them with --status and --reverse: {error}"
            ));
        }
    }

    fn write_file(&self) -> io::Result<()> {
        let path = self.file.as_ref().ok_or_else(|| io::Error::other("HOME is not set"))?;
        path.parent().map_or(Ok(()), create_private_dirs)?;
        PrivateFile::write(path, &serde_json::to_vec(&(&self.amqp, self.api.address()))?)
    }

    /// Returns the counts of an unfinished last step.
    pub(super) fn tally(&self) -> Tally {
        let saved = || serde_json::from_slice(&fs::read(self.tally_file()?).ok()?).ok();
        saved().unwrap_or_default()
    }

    /// Saves the counts for `--status`, and for a command that continues after an interruption.
    pub(super) fn save_tally(&self, tally: &Tally) {
        let write = |path: PathBuf| PrivateFile::write(&path, &serde_json::to_vec(tally)?);
        if let Some(Err(error)) = self.tally_file().map(write) {
            print_warning(&format!("cannot save the message counts for later commands: {error}"));
        }
    }

    fn tally_file(&self) -> Option<PathBuf> {
        self.file.as_ref().map(|file| PathBuf::from(format!("{}.counts", file.display())))
    }

    /// Deletes the saved addresses and counts, if there are any.
    pub(super) fn forget(&self) {
        let _ = self.file.as_ref().map(fs::remove_file);
        let _ = self.tally_file().map(fs::remove_file);
    }
}

//! The commands that Warren advises an operator to run, in findings and in errors.
//!
//! Their names come from clients, and the operator runs them with the login of an administrator. A name therefore passes
//! two readers that must both take it as data: the shell, for which it is quoted, and the parser of `warren`, for which it
//! follows `--` or is the value in `--key=VALUE`. Otherwise the routing key `--node=HOST` would send the command to a host
//! of the publisher's choice.
//!
//! ```text
//! Route { vhost: "a b", exchange: "", key: "--node=x" }    warren route --vhost='a b' -- '' '--node=x'
//! ```
//!
//! A new command is one more row of the table below. The test `advised_commands_take_hostile_names_as_data` in
//! `src/cli/mod.rs` passes each row through a shell and the real parser, and `crates/tidy` refuses commands with
//! placeholders in other files.

use std::collections::BTreeMap;
use std::fmt;

use super::printable::is_harmful;

macro_rules! commands {
    ($($name:ident $({ $($field:ident),+ })? $template:literal,)+) => {
        /// A command of `warren` with its names.
        #[derive(Clone, Copy, Debug)]
        pub enum AdvisedCommand<'a> {
            $($name $({ $($field: &'a str),+ })?,)+
        }

        impl<'a> AdvisedCommand<'a> {
            /// Returns every command, for tests. `value_of` gets the name of each field.
            pub fn all(value_of: impl Fn(&str) -> &'a str) -> Vec<Self> {
                vec![$(Self::$name $({ $($field: value_of(stringify!($field))),+ })?),+]
            }

            /// Returns the line for a shell, or `None` if a name [cannot be quoted](quote).
            #[must_use]
            pub fn line(self) -> Option<CommandLine> {
                match self {
                    $(Self::$name $({ $($field),+ })? => fill(stringify!($name), $template, &[$($((stringify!($field), $field)),+)?]),)+
                }
            }
        }
    };
}

commands! {
    Status "status",
    CheckStorage "health storage",
    CheckCertificates "health certificate-expiration/2/weeks",
    ClusterStatus "cluster status",
    ForgetNode { node } "cluster forget -- {node}",
    RemoveNode { node } "cluster leave -- {node}",
    ListQueuesByMemory "list queues --sort=-memory",
    ListQueuesByBytes "list queues --sort=-message_bytes",
    ListExchanges { vhost } "list exchanges --vhost={vhost}",
    ListShovels { vhost } "list shovels --vhost={vhost}",
    ListFederationLinks { vhost } "list federation-links --vhost={vhost}",
    ListConnections { host } "list connections --filter=peer_host={host}",
    ListFailures { failure } "failures --reason={failure}",
    ListChannelsByUnacked { vhost } "list channels --vhost={vhost} --sort=-messages_unacknowledged",
    ListQueueSettings { vhost, name }
        "list queues --vhost={vhost} --filter=name={name} --columns=name,arguments,effective_policy_definition",
    ListExchangeSettings { vhost, name }
        "list exchanges --vhost={vhost} --filter=name={name} --columns=name,arguments,policy",
    ListPolicySettings { vhost, name }
        "list policies --vhost={vhost} --filter=name={name} --columns=name,pattern,apply-to,priority,definition",
    ListConsumerSettings { vhost, name }
        "list consumers --vhost={vhost} --filter=queue.name={name} --columns=queue.name,consumer_tag,arguments",
    ListInDoubt { vhost, exchange } "transactions list --vhost={vhost} --state=in_doubt -- {exchange}",
    ListProducers { vhost, queue } "producers --vhost={vhost} -- {queue}",
    ListOffsets { vhost, stream } "offsets list --vhost={vhost} -- {stream}",
    Why { vhost, queue } "why --vhost={vhost} -- {queue}",
    Pause { vhost, queue } "pause --vhost={vhost} -- {queue}",
    Peek { vhost, queue } "peek --vhost={vhost} -- {queue}",
    Route { vhost, exchange, key } "route --vhost={vhost} -- {exchange} {key}",
    Publish { vhost, queue } "publish --vhost={vhost} -- '' {queue} hello",
    Move { vhost, id, queue, destination } "move --vhost={vhost} --id={id} -- {queue} {destination}",
    Retry { vhost, source, reason } "undeliverable retry --vhost={vhost} --source={source} --reason={reason}",
    DeclareQueue { vhost, queue } "declare queue --vhost={vhost} -- {queue}",
    DeclareQueueOfType { vhost, kind, queue } "declare queue --vhost={vhost} --type={kind} -- {queue}",
    DeclareFanout { vhost, exchange } "declare exchange --vhost={vhost} -- {exchange} fanout",
    BindQueue { vhost, key, source, destination }
        "declare binding --vhost={vhost} --key={key} -- {source} {destination}",
    BindExchange { vhost, key, source, destination }
        "declare binding --vhost={vhost} --key={key} --destination-type=exchange -- {source} {destination}",
    CloseConnection { name } "close connection -- {name}",
    DeleteGlobalParameter { name } "delete global-parameter -- {name}",
}

/// A line that is safe to paste into a shell. Only [`AdvisedCommand::line`] makes one that is not empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CommandLine {
    text: String,
    steps: Vec<CommandStep>,
}

/// A command as data, for the buttons of the web UI: its fields, and its name as the field `command`.
pub type CommandStep = BTreeMap<String, String>;

impl CommandLine {
    /// Returns a line that runs `next` if this one has succeeded.
    #[must_use]
    pub fn then(self, next: &Self) -> Self {
        Self { text: format!("{self} && {next}"), steps: [&*self.steps, &next.steps].concat() }
    }

    #[must_use]
    pub fn into_steps(self) -> Vec<CommandStep> {
        self.steps
    }
}

impl fmt::Display for CommandLine {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str(&self.text)
    }
}

/// Replaces the placeholders of a template, each of which ends a word. The default vhost is left out.
fn fill(command: &str, template: &str, fields: &[(&str, &str)]) -> Option<CommandLine> {
    let mut words = vec!["warren".to_owned()];
    for word in template.split(' ') {
        let Some((prefix, field)) = word.strip_suffix('}').and_then(|word| word.split_once('{')) else {
            words.push(word.to_owned());
            continue;
        };
        let (_, value) = fields.iter().find(|(name, _)| *name == field)?;
        if (field, *value) != ("vhost", "/") {
            words.push(format!("{prefix}{}", quote(value)?));
        }
    }
    let step =
        fields.iter().copied().chain([("command", command)]).map(|(key, value)| (key.into(), value.into()));
    Some(CommandLine { text: words.join(" "), steps: vec![step.collect()] })
}

/// Returns the `warren alter` command with these options, for the hint of an error.
///
/// Hints also go to the log, which escapes `"` and `\` with a further backslash. That would turn the quoting of a name
/// such as `a';rm x;#` inside out, so a command that contains them is not advised. Nor is one with a backtick, which
/// would seem to end it. The name precedes the options if it can, so that the operator can append `--dry-run`.
pub(crate) fn alter_queue(
    vhost: &str,
    queue: &str,
    options: impl Iterator<Item = (&'static str, String)>,
) -> Option<String> {
    let options = options.chain((vhost != "/").then(|| ("vhost", vhost.to_owned())));
    let options: String =
        options.map(|(name, value)| Some(format!(" --{name}={}", quote(&value)?))).collect::<Option<_>>()?;
    let line = match quote(queue)? {
        name if queue.starts_with('-') => format!("warren alter queue{options} -- {name}"),
        name => format!("warren alter queue {name}{options}"),
    };
    (!line.contains(['"', '\\', '`'])).then_some(line)
}

/// Quotes one word for sh, bash, zsh and fish.
///
/// Returns `None` if the word would not survive being shown, copied and pasted. Quotes do not protect a terminal from
/// control characters, not all shells have an escape for them, and browsers copy unusual spaces as ordinary ones. No
/// command is better than one for another object.
#[must_use]
pub fn quote(word: &str) -> Option<String> {
    if word.contains(|it: char| is_harmful(it) || it.is_whitespace() && it != ' ') {
        return None;
    }
    if !word.is_empty() && word.chars().all(|it| it.is_ascii_alphanumeric() || "_-./:,@".contains(it)) {
        return Some(word.to_owned());
    }
    // A backslash stands outside the quotes too: within them, fish would take `\'` for a quote that ends nothing.
    let escaped = word.split('\'').map(|part| part.replace('\\', r"'\\'")).collect::<Vec<_>>().join(r"'\''");
    Some(format!("'{escaped}'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_two_hyphens_or_an_equals_sign() {
        let line = |vhost, key| Some(AdvisedCommand::Route { vhost, exchange: "", key }.line()?.to_string());
        assert_eq!(line("/", "order.new").unwrap(), "warren route -- '' order.new");
        assert_eq!(line("a b", "--node=x").unwrap(), "warren route --vhost='a b' -- '' '--node=x'");
        assert_eq!(line("/", r"a\'b").unwrap(), r"warren route -- '' 'a'\\''\''b'");
        for name in ["\x1b[2J", "a\nb", "\0", "\u{9b}", "\u{202e}", "a\u{a0}b"] {
            assert_eq!((line("/", name), line(name, "key")), (None, None), "{name:?}");
        }
    }
}

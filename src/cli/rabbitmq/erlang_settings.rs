//! Turns settings in Erlang terms into the entries that `rabbitmq.conf` has for them, so that one translation and one list
//! of refusals serve both formats.
//!
//! Most keys follow from the nesting: `{rabbit, [{ssl_options, [{verify, verify_peer}]}]}` is `ssl_options.verify`. The items
//! of other lists are numbered, as in `auth_backends.1`.

use super::conf::Entries;
use super::erlang::Term;
use super::harmless::is_harmless_flag;

/// Applications whose keys begin with another word in `rabbitmq.conf`.
const APPLICATIONS: [(&str, &str); 8] = [
    ("rabbit", ""),
    ("rabbitmq_auth_backend_oauth2", "auth_oauth2."),
    ("rabbitmq_management", "management."),
    ("rabbitmq_mqtt", "mqtt."),
    ("rabbitmq_prometheus", "prometheus."),
    ("rabbitmq_stomp", "stomp."),
    ("rabbitmq_web_mqtt", "web_mqtt."),
    ("rabbitmq_web_stomp", "web_stomp."),
];

/// Keys that have another name in `rabbitmq.conf`.
const RENAMED: [(&str, &str); 19] = [
    ("cluster_nodes", "cluster_formation.classic_config.nodes"),
    ("definitions.local_path", "definitions.local.path"),
    ("disk_free_limit.mem_relative", "disk_free_limit.relative"),
    ("log.exchange.enabled", "log.exchange"),
    ("management.ssl_config", "management.ssl"),
    ("management.tcp_config", "management.tcp"),
    ("prometheus.ssl_config", "prometheus.ssl"),
    ("prometheus.tcp_config", "prometheus.tcp"),
    (
        "quorum_relaxed_checks_on_redeclaration",
        "quorum_queue.property_equivalence.relaxed_checks_on_redeclaration",
    ),
    ("ssl_listeners", "listeners.ssl"),
    ("mqtt.ssl_listeners", "mqtt.listeners.ssl"),
    ("mqtt.tcp_listeners", "mqtt.listeners.tcp"),
    ("stomp.ssl_listeners", "stomp.listeners.ssl"),
    ("stomp.tcp_listeners", "stomp.listeners.tcp"),
    ("tcp_listeners", "listeners.tcp"),
    ("web_mqtt.ssl_config", "web_mqtt.ssl"),
    ("web_mqtt.tcp_config", "web_mqtt.tcp"),
    ("web_stomp.ssl_config", "web_stomp.ssl"),
    ("web_stomp.tcp_config", "web_stomp.tcp"),
];

/// Adds the settings in the text of `advanced.config` or `rabbitmq.config`. `place` names the file.
pub(super) fn add_file(entries: &mut Entries, place: &str, text: &str) -> Result<(), String> {
    let invalid =
        || format!("configuration {place}: expected terms such as [{{rabbit, [{{heartbeat, 60}}]}}].");
    let file = Term::parse(text).map_err(|error| format!("configuration {place}, {error}"))?;
    let Term::List(applications) = file else { return Err(invalid()) };
    for application in &applications {
        let Some((application, Term::List(settings))) = application.pair() else { return Err(invalid()) };
        for setting in settings {
            let (name, value) = setting.pair().ok_or_else(invalid)?;
            Target { entries, place }.replace(application, name, value);
        }
    }
    Ok(())
}

/// Adds the settings among the arguments of Erlang in a variable, such as `-rabbit heartbeat 30`. Returns whether the
/// variable also has harmless arguments, such as `+S 1:1`.
///
/// Any other flag becomes an entry that is named like the flag. It then stops the start like any unknown setting, because
/// a flag such as `-config FILE` or `-eval CODE` can set anything.
pub(super) fn add_arguments(entries: &mut Entries, place: &str, arguments: &str) -> Result<bool, String> {
    let (words, mut has_harmless) = (split_arguments(arguments), false);
    for flag_and_values in words.chunk_by(|_, next| !next.starts_with(['-', '+'])) {
        let (flag, values) = (flag_and_values[0], &flag_and_values[1..]);
        let Some(application) = flag.strip_prefix('-').filter(|name| !is_harmless_flag(name)) else {
            has_harmless = true;
            continue;
        };
        let (settings @ [_, ..], []) = values.as_chunks::<2>() else {
            entries.add(flag, &values.join(" "), place);
            continue;
        };
        for [name, text] in settings {
            // Shells and Compose files leave any number of quotes and backslashes around a value.
            let text = text.replace("\\\"", "\"");
            let bare = text.trim_matches(['\'', '"']);
            let value = match bare.starts_with(['[', '{', '<', '#']) {
                true => Term::parse(bare)
                    .map_err(|error| format!("configuration from {name} ({place}), {error}"))?,
                false => Term::Text(bare.to_owned()),
            };
            Target { entries, place }.replace(application, name, &value);
        }
    }
    Ok(has_harmless)
}

/// Splits at the spaces that are outside of brackets.
fn split_arguments(arguments: &str) -> Vec<&str> {
    let mut depth = 0_usize;
    let is_separator = |character: char| {
        match character {
            '[' | '{' => depth += 1,
            ']' | '}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        depth == 0 && character.is_whitespace()
    };
    arguments.split(is_separator).filter(|word| !word.is_empty()).collect()
}

fn renamed(key: &str) -> &str {
    RENAMED.iter().find(|(from, _)| *from == key).map_or(key, |(_, to)| to)
}

struct Target<'a> {
    entries: &'a mut Entries,
    place: &'a str,
}

impl Target<'_> {
    /// Sets one key of an application. As in RabbitMQ, that replaces all earlier parts of its value.
    fn replace(&mut self, application: &str, name: &str, value: &Term) {
        let prefix = APPLICATIONS.iter().find(|(known, _)| *known == application);
        let key =
            prefix.map_or_else(|| format!("{application}.{name}"), |(_, prefix)| format!("{prefix}{name}"));
        self.entries.remove_below(renamed(&key));
        self.add(&key, value);
    }

    fn set(&mut self, key: &str, value: &str) {
        self.entries.add(key, value, self.place);
    }

    fn add(&mut self, key: &str, value: &Term) {
        let key = renamed(key);
        match (key, value) {
            ("listeners.tcp" | "listeners.ssl", Term::List(listeners)) => self.add_listeners(key, listeners),
            // Its value can look like a pair without a value, which would make no entry, and so escape its refusal.
            ("ssl_options.verify_fun", _) => self.set(key, "fun"),
            (_, Term::Tuple(_)) if key.ends_with(".ip") => self.set(key, &host_or_port(value)),
            ("load_definitions" | "management.load_definitions", Term::Text(file)) if file == "none" => {}
            ("loopback_users", Term::List(users)) => {
                self.set(key, "none");
                users
                    .iter()
                    .filter_map(Term::text)
                    .for_each(|user| self.set(&format!("{key}.{user}"), "true"));
            }
            ("default_user_tags", Term::List(tags)) => {
                let is_administrator = tags.iter().any(|tag| tag.text() == Some("administrator"));
                self.set("default_user_tags.administrator", &is_administrator.to_string());
            }
            // The second part is the type of the node.
            ("cluster_formation.classic_config.nodes", Term::Tuple(parts)) => {
                parts.first().into_iter().for_each(|nodes| self.add(key, nodes));
            }
            ("vm_memory_high_watermark", Term::Text(share)) => {
                self.set("vm_memory_high_watermark.relative", share);
            }
            ("disk_free_limit", Term::Text(size)) => self.set("disk_free_limit.absolute", size),
            (_, Term::Text(text)) => self.set(key, text),
            (_, Term::Tuple(items) | Term::List(items)) => match value.pair() {
                Some(("encrypted", _)) => self.set(key, "encrypted:"),
                Some((name, value)) if !key.starts_with("auth_backends") => {
                    self.add(&format!("{key}.{name}"), value);
                }
                _ => (1..).zip(items).for_each(|(number, item)| self.add_item(key, number, item)),
            },
        }
    }

    /// A pair is a named part of the value, except for the two backends that share a login.
    fn add_item(&mut self, key: &str, number: usize, item: &Term) {
        match item.pair().filter(|_| !key.starts_with("auth_backends")) {
            Some((name, value)) => self.add(&format!("{key}.{name}"), value),
            None => self.add(&format!("{key}.{number}"), item),
        }
    }

    /// A listener is a port, or a tuple that begins with an address and a port.
    fn add_listeners(&mut self, key: &str, listeners: &[Term]) {
        if listeners.is_empty() {
            self.set(key, "none");
        }
        for (number, listener) in (1..).zip(listeners) {
            let address = match listener {
                Term::Tuple(parts) | Term::List(parts) => {
                    parts.iter().take(2).map(host_or_port).collect::<Vec<_>>().join(":")
                }
                Term::Text(port) => port.clone(),
            };
            self.set(
                &if number == 1 { format!("{key}.default") } else { format!("{key}.{number}") },
                &address,
            );
        }
    }
}

/// An IP address may be a tuple of numbers.
fn host_or_port(term: &Term) -> String {
    let (Term::Tuple(parts) | Term::List(parts)) = term else {
        return term.text().unwrap_or_default().to_owned();
    };
    let numbers = parts.iter().filter_map(Term::text);
    match parts.len() {
        8 => {
            let hexadecimal = |number: &str| {
                number.parse::<u16>().map_or_else(|_| number.to_owned(), |it| format!("{it:x}"))
            };
            numbers.map(hexadecimal).collect::<Vec<_>>().join(":")
        }
        _ => numbers.collect::<Vec<_>>().join("."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(entries: &Entries) -> String {
        entries.iter().map(|entry| format!("{}={}", entry.key(), entry.value())).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn terms_get_the_keys_of_rabbitmq_conf() {
        for (settings, expected) in [
            ("{consumer_timeout, undefined}", "consumer_timeout=undefined"),
            ("{tcp_listeners, []}", "listeners.tcp=none"),
            (
                r#"{tcp_listeners, [1, {"::1", 2}, {{10,0,0,1}, 3}, {{0,0,0,0,0,0,0,17}, 4}]}"#,
                "listeners.tcp.2=::1:2 listeners.tcp.3=10.0.0.1:3 listeners.tcp.4=0:0:0:0:0:0:0:11:4 listeners.tcp.default=1",
            ),
            (r#"{loopback_users, [<<"ann">>]}"#, "loopback_users=none loopback_users.ann=true"),
            ("{default_user_tags, [monitoring]}", "default_user_tags.administrator=false"),
            (r#"{default_pass, {encrypted, <<"x">>}}"#, "default_pass=encrypted:"),
            ("{auth_backends, [a, {b, c}]}", "auth_backends.1=a auth_backends.2.1=b auth_backends.2.2=c"),
            ("{cluster_nodes, {['a@b'], disc}}", "cluster_formation.classic_config.nodes.1=a@b"),
            ("{disk_free_limit, {mem_relative, 1.5}}", "disk_free_limit.relative=1.5"),
            (
                r#"{vm_memory_high_watermark, {absolute, "1GB"}}, {vm_memory_high_watermark, 0.4}"#,
                "vm_memory_high_watermark.relative=0.4",
            ),
            (
                "{ssl_options, [{verify, x}, {versions, ['tlsv1.3']}]}",
                "ssl_options.verify=x ssl_options.versions.1=tlsv1.3",
            ),
            ("]}, {rabbitmq_management, [{tcp_config, [{ip, {127,0,0,1}}]}", "management.tcp.ip=127.0.0.1"),
        ] {
            let mut entries = Entries::default();
            add_file(&mut entries, "file", &format!("[{{rabbit, [{settings}]}}].")).unwrap();
            assert_eq!(lines(&entries), expected);
        }
    }

    #[test]
    fn arguments_are_read_with_any_quotes() {
        let mut entries = Entries::default();
        let arguments =
            r#"-rabbit loopback_users [ ] default_user '<<"a">>' -rabbitmq_management path_prefix \"/mq\""#;
        assert_eq!(add_arguments(&mut entries, "variable", arguments), Ok(false));
        assert_eq!(lines(&entries), "default_user=a loopback_users=none management.path_prefix=/mq");
        assert_eq!(add_arguments(&mut entries, "variable", "+S 1:1 -rabbit heartbeat 5"), Ok(true));
    }

    #[test]
    fn every_argument_that_is_not_harmless_becomes_an_entry() {
        for (arguments, expected) in [
            ("+sbwt none -kernel logger [{a, fun b:c/1}] -proto_dist inet6_tcp -noinput", ""),
            ("-config /etc/shovels +S 1", "-config=/etc/shovels"),
            ("-args_file vm.args -s setup -detached", "-args_file=vm.args -detached= -s=setup"),
            ("-mnesia dir '/data' -ra data_dir '/raft'", "mnesia.dir=/data ra.data_dir=/raft"),
            ("-rabbit cluster_name 'two words'", "-rabbit=cluster_name 'two words'"),
        ] {
            let mut entries = Entries::default();
            add_arguments(&mut entries, "variable", arguments).unwrap();
            assert_eq!(lines(&entries), expected);
        }
    }
}

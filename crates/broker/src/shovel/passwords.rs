//! Hides the passwords in a definition, and restores them when a tool sends the definition back.

use serde_json::Value;

use warren_protocol::uri::{HIDDEN_PASSWORD, hide_password, key_password, replace_key_password};

const URI_KEYS: [&str; 3] = ["src-uri", "dest-uri", "uri"];

/// Parses a definition and hides its passwords.
#[must_use]
pub fn hide_passwords(definition: &str) -> Value {
    let mut definition = parse(definition);
    for key in URI_KEYS {
        uris(&mut definition, key).for_each(|uri| *uri = hide_password(uri));
    }
    definition
}

/// Parses a definition and takes its hidden passwords from the previous one. Only the options of such a URI may
/// change; otherwise a user could send the password to another host.
pub(super) fn restore(definition: &str, previous: &str) -> Result<Value, String> {
    let (mut definition, mut previous) = (parse(definition), parse(previous));
    let mark = format!(":{HIDDEN_PASSWORD}@");
    for key in URI_KEYS {
        for uri in uris(&mut definition, key) {
            let (hidden, lacks_key_password) =
                (without_options(uri).to_owned(), key_password(uri) == Some(HIDDEN_PASSWORD));
            let missing =
                || format!("{key} contains a hidden password: replace {HIDDEN_PASSWORD} by the password");
            let known = uris(&mut previous, key)
                .find(|it| hide_password(without_options(it)) == hide_password(&hidden));
            if lacks_key_password {
                *uri = replace_key_password(
                    uri,
                    known.as_deref().and_then(|it| key_password(it)).ok_or_else(missing)?,
                );
            }
            if hidden.contains(&mark) {
                *uri = uri.replacen(&hidden, without_options(known.ok_or_else(missing)?), 1);
            }
        }
    }
    Ok(definition)
}

fn without_options(uri: &str) -> &str {
    uri.split_once('?').map_or(uri, |(front, _)| front)
}

fn parse(definition: &str) -> Value {
    serde_json::from_str(definition).unwrap_or_default()
}

fn uris<'a>(definition: &'a mut Value, key: &str) -> impl Iterator<Item = &'a mut String> {
    let values = match definition.get_mut(key) {
        Some(Value::Array(list)) => list.as_mut_slice(),
        Some(single) => std::slice::from_mut(single),
        None => &mut [],
    };
    values.iter_mut().filter_map(|value| if let Value::String(uri) = value { Some(uri) } else { None })
}

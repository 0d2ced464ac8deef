//! Reads and checks the values in one table of the configuration.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::ops::RangeInclusive;
use std::rc::Rc;

use toml::{Table, Value};

use super::ConfigError;
use super::values::Sources;

/// A table with all its keys. The methods panic for a key that `config/warren.toml` does not have with this type.
pub(super) struct Section<'a> {
    sources: &'a Sources<'a>,
    /// The name of the table and a dot.
    prefix: String,
    values: Table,
    /// The ranges and choices that were checked so far, by the names of their keys. All tables of a configuration share
    /// them; they become part of the JSON schema.
    allowed: Rc<RefCell<BTreeMap<String, Allowed>>>,
}

/// The valid values of a key.
pub(super) enum Allowed {
    Range(RangeInclusive<i64>),
    Choices(Vec<String>),
}

impl<'a> Section<'a> {
    pub(super) fn root(sources: &'a Sources<'a>, values: Table) -> Self {
        Self { sources, prefix: String::new(), values, allowed: Rc::default() }
    }

    /// Returns the ranges and choices of all keys that were read.
    pub(super) fn take_allowed(&self) -> BTreeMap<String, Allowed> {
        self.allowed.take()
    }

    fn note_allowed(&self, key: &str, allowed: Allowed) {
        self.allowed.borrow_mut().insert(format!("{}{key}", self.prefix), allowed);
    }

    pub(super) fn table(&self, key: &str) -> Self {
        self.optional_table(key).expect("the defaults have this table")
    }

    pub(super) fn optional_table(&self, key: &str) -> Option<Self> {
        let values = self.values.get(key)?.as_table()?.clone();
        Some(Self {
            sources: self.sources,
            prefix: format!("{}{key}.", self.prefix),
            values,
            allowed: Rc::clone(&self.allowed),
        })
    }

    /// Returns a list of tables that have the keys of `defaults`.
    pub(super) fn tables(&self, key: &str, defaults: &Table) -> Result<Vec<Self>, ConfigError> {
        let section = |item: &Value| {
            let table = item.as_table().ok_or_else(|| self.invalid(key, "a list of tables"))?;
            let prefix = format!("{}{key}.", self.prefix);
            Ok(Self {
                values: self.sources.with_defaults(&prefix, table, defaults)?,
                sources: self.sources,
                prefix,
                allowed: Rc::clone(&self.allowed),
            })
        };
        self.list(key).iter().map(section).collect()
    }

    pub(super) fn flag(&self, key: &str) -> bool {
        self.values[key].as_bool().expect("the default is true or false")
    }

    pub(super) fn number<T: TryFrom<i64>>(
        &self,
        key: &str,
        allowed: RangeInclusive<i64>,
    ) -> Result<T, ConfigError> {
        self.note_allowed(key, Allowed::Range(allowed.clone()));
        let number = self.values[key].as_integer().filter(|number| allowed.contains(number));
        let number = number.and_then(|number| T::try_from(number).ok());
        number.ok_or_else(|| {
            self.invalid(key, &format!("in the range {} to {}", allowed.start(), allowed.end()))
        })
    }

    pub(super) fn text(&self, key: &str) -> &str {
        self.values[key].as_str().expect("the default is a text")
    }

    /// Returns `None` for an empty text.
    pub(super) fn optional_text<T: for<'t> From<&'t str>>(&self, key: &str) -> Option<T> {
        Some(self.text(key)).filter(|text| !text.is_empty()).map(T::from)
    }

    /// Converts a text.
    pub(super) fn parse<T>(&self, key: &str, form: &TextForm<T>) -> Result<T, ConfigError> {
        (form.parse)(self.text(key)).ok_or_else(|| self.invalid(key, form.allowed))
    }

    /// Converts a text unless it is empty.
    pub(super) fn parse_optional<T>(&self, key: &str, form: &TextForm<T>) -> Result<Option<T>, ConfigError> {
        (!self.text(key).is_empty()).then(|| self.parse(key, form)).transpose()
    }

    /// Converts each text in a list.
    pub(super) fn parse_list<T>(&self, key: &str, form: &TextForm<T>) -> Result<Vec<T>, ConfigError> {
        let invalid = |item: &Value| self.invalid_as(key, &item.to_string(), form.allowed);
        self.list(key)
            .iter()
            .map(|item| item.as_str().and_then(form.parse).ok_or_else(|| invalid(item)))
            .collect()
    }

    /// Like [`Self::parse_list`], for a list that must not be empty.
    pub(super) fn parse_filled_list<T>(&self, key: &str, form: &TextForm<T>) -> Result<Vec<T>, ConfigError> {
        if self.list(key).is_empty() {
            Err(self.invalid(key, form.allowed))
        } else {
            self.parse_list(key, form)
        }
    }

    /// Returns the value with the configured name.
    pub(super) fn choice<T: Copy>(&self, key: &str, choices: &[(&str, T)]) -> Result<T, ConfigError> {
        self.note_allowed(
            key,
            Allowed::Choices(choices.iter().map(|(name, _)| (*name).to_owned()).collect()),
        );
        let chosen = choices.iter().find(|(name, _)| *name == self.text(key));
        chosen.map(|(_, value)| *value).ok_or_else(|| {
            let mut names: Vec<_> = choices.iter().map(|(name, _)| format!("{name:?}")).collect();
            let last = names.pop().unwrap_or_default();
            self.invalid(key, &format!("{} or {last}", names.join(", ")))
        })
    }

    /// Reads a file that the key names.
    pub(super) fn read_file(&self, key: &str, file: &str) -> Result<Vec<u8>, ConfigError> {
        std::fs::read(file)
            .map_err(|problem| self.invalid_as(key, &format!("{file:?} ({problem})"), "a readable file"))
    }

    /// Returns an error that shows the value. Not for secrets.
    pub(super) fn invalid(&self, key: &str, allowed: &str) -> ConfigError {
        self.invalid_as(key, &self.values[key].to_string(), allowed)
    }

    /// Returns an error that shows `found` instead of the value.
    pub(super) fn invalid_as(&self, key: &str, found: &str, allowed: &str) -> ConfigError {
        self.sources.invalid(&format!("{}{key}", self.prefix), found, allowed)
    }

    fn list(&self, key: &str) -> &[Value] {
        self.values[key].as_array().expect("the default is a list")
    }
}

/// A kind of text, such as an address.
pub(super) struct TextForm<T> {
    /// Describes the valid texts in errors.
    pub(super) allowed: &'static str,
    pub(super) parse: fn(&str) -> Option<T>,
}

/// The address of a listener. A host name is resolved when the configuration is read. Of several addresses the first
/// for IPv4 is used: resolvers differ in their order, and `localhost` should mean the same on all machines.
pub(super) const BIND_ADDRESS: TextForm<SocketAddr> = TextForm {
    allowed: "an IP address and a port such as \"0.0.0.0:5672\", or a known host name and a port",
    parse: |text| {
        // The resolver would read `::1:5672` as an address and a port, although it is an IPv6 address by itself.
        let is_name = text.matches(':').count() == 1;
        text.parse()
            .ok()
            .or_else(|| is_name.then(|| text.to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6))?)
    },
};

/// A name that fits into an AMQP short string.
pub(super) const SHORT_STRING: TextForm<String> = TextForm {
    allowed: "a string of 1 to 255 bytes",
    parse: |text| (1..=255).contains(&text.len()).then(|| text.to_owned()),
};

//! Tables in the formats of RabbitMQ's tools. Scripts parse them, so the cells look like the Erlang terms that those print.

use std::net::IpAddr;

use serde_json::{Value, json};

use super::arguments::{Arguments, Formatter};
use crate::cli::output::{field, print_line, text_table};
use crate::cli::terminal::Line;

/// A column, and the field of the API that it shows.
#[derive(Clone, Copy)]
pub(super) struct Column {
    name: &'static str,
    field: &'static str,
    style: Style,
}

#[derive(Clone, Copy)]
pub(super) enum Style {
    /// `text`, `[a, b]` or `[{key, value}]`; a missing field is empty.
    Plain,
    Constant(&'static str),
    /// Arguments of AMQP: `[{"x-max-length",5}]`.
    FieldTable,
    /// The definition of a policy: `[{<<"max-length">>, 5}]`.
    Definition,
    /// JSON, which is a string in the format `json` too.
    JsonText,
    /// A name as one word, instead of the ID of an Erlang process.
    Pid,
    /// An IP address, which is a list of numbers in the format `json`.
    Address,
    /// `{0,9,1}` for `AMQP 0-9-1`. Other protocols keep their names.
    Version,
    /// `2026-12-31 04:18:05`, in UTC.
    Time,
}

impl Column {
    pub(super) const fn new(name: &'static str, field: &'static str, style: Style) -> Self {
        Self { name, field, style }
    }

    pub(super) fn name(&self) -> &'static str {
        self.name
    }

    fn json(&self, object: &Value) -> Value {
        let value = field(object, self.field);
        let text = value.as_str().unwrap_or_default();
        let pairs = || value.as_object().into_iter().flatten();
        match self.style {
            Style::Constant(text) => text.into(),
            Style::JsonText => value.to_string().into(),
            // The API says 0 for the messages of a queue on a node that is down, and a script would take it for empty.
            _ if value.is_null() || object["state"] == "down" && self.field.starts_with("message") => {
                "".into()
            }
            Style::Plain => value.clone(),
            Style::FieldTable => typed(value).1,
            Style::Definition => pairs().map(|(key, value)| json!([key, value])).collect(),
            Style::Pid => format!("<{}>", text.replace(' ', "_")).into(),
            Style::Address => match text.parse() {
                Ok(IpAddr::V4(address)) => json!(address.octets()),
                Ok(IpAddr::V6(address)) => json!(address.segments()),
                Err(_) => value.clone(),
            },
            Style::Version if !text.contains("AMQP") => text.into(),
            Style::Version => text.chars().filter_map(|digit| digit.to_digit(10)).collect(),
            Style::Time => text.get(..19).unwrap_or(text).replace('T', " ").into(),
        }
    }

    fn text(&self, object: &Value) -> String {
        let value = field(object, self.field);
        match self.style {
            Style::FieldTable if !value.is_null() => quoted_term(value),
            Style::Definition if !value.is_null() => binary_term(value),
            Style::Address => plain_term(value),
            Style::Version if self.json(object).is_array() => {
                self.json(object).to_string().replace('[', "{").replace(']', "}")
            }
            _ => plain_term(&self.json(object)),
        }
    }
}

/// Returns the name of the connection whose `pid` was listed. A name stays as it is.
pub(super) fn name_of_pid(pid: &str) -> String {
    let inner = pid.strip_prefix('<').and_then(|rest| rest.strip_suffix('>'));
    inner.map_or_else(|| pid.to_owned(), |name| name.replace('_', " "))
}

/// Writes lists and objects as lists of Erlang, the latter with pairs. `text` writes the strings and keys.
fn term(value: &Value, separator: &str, text: fn(&str) -> String) -> String {
    let list = |items: Vec<String>| format!("[{}]", items.join(separator));
    match value {
        Value::Null => String::new(),
        Value::String(content) => text(content),
        Value::Array(items) => list(items.iter().map(|item| term(item, separator, text)).collect()),
        Value::Object(fields) => {
            let pair = |(key, value): (&String, _)| {
                format!("{{{}{separator}{}}}", text(key), term(value, separator, text))
            };
            list(fields.iter().map(pair).collect())
        }
        Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

fn plain_term(value: &Value) -> String {
    term(value, ", ", str::to_owned)
}

fn quoted_term(value: &Value) -> String {
    term(value, ",", |text| format!("\"{text}\""))
}

fn binary_term(value: &Value) -> String {
    term(value, ", ", |text| format!("<<\"{text}\">>"))
}

/// Returns the AMQP type of a value, and the value with each field of a table as `[name, type, value]`.
fn typed(value: &Value) -> (&'static str, Value) {
    match value {
        Value::Null => ("void", "undefined".into()),
        Value::Bool(_) => ("bool", value.clone()),
        Value::Number(number) => (if number.is_f64() { "double" } else { "long" }, value.clone()),
        Value::String(_) => ("longstr", value.clone()),
        Value::Array(items) => ("array", items.iter().map(|item| json!(typed(item))).collect()),
        Value::Object(fields) => {
            let triple = |(name, value)| {
                let (kind, value) = typed(value);
                json!([name, kind, value])
            };
            ("table", fields.iter().map(triple).collect())
        }
    }
}

pub(super) struct Table {
    columns: Vec<Column>,
    is_streamed: bool,
    has_headers: bool,
}

impl Table {
    pub(super) fn new(columns: Vec<Column>, is_streamed: bool) -> Self {
        Self { columns, is_streamed, has_headers: true }
    }

    pub(super) fn without_headers(self) -> Self {
        Self { has_headers: false, ..self }
    }

    /// Returns the fields of the API that the columns show.
    pub(super) fn fields(&self) -> Vec<&'static str> {
        self.columns.iter().map(|column| column.field).collect()
    }

    /// Prints a list of Erlang's maps, one on each line. The columns named in `atoms` get no quotes.
    pub(super) fn print_maps(&self, objects: &[&Value], atoms: &[&str]) {
        for (at, object) in objects.iter().enumerate() {
            let pair = |column: &Column| match atoms.contains(&column.name) {
                true => format!("{} => {}", column.name, column.text(object)),
                false => {
                    format!("{} => {}", column.name, binary_term(&column.json(object)).replace("\"\"", ""))
                }
            };
            let pairs = self.columns.iter().map(pair).collect::<Vec<_>>().join(",");
            let (start, end) =
                (if at == 0 { '[' } else { ' ' }, if at + 1 == objects.len() { ']' } else { ',' });
            print_line(&format!("{start}#{{{pairs}}}{end}"));
        }
        if objects.is_empty() {
            print_line("[]");
        }
    }

    pub(super) fn print<'v>(&self, objects: impl Iterator<Item = &'v Value>, arguments: &Arguments) {
        if arguments.formatter() == Formatter::Json {
            return self.print_json(&objects.collect::<Vec<_>>());
        }
        let names: Vec<_> = self.columns.iter().map(Column::name).collect();
        let cells = |object| self.columns.iter().map(|column| column.text(object)).collect();
        let rows: Vec<Vec<String>> = objects.map(cells).collect();
        if rows.is_empty() {
            if !self.is_streamed {
                print_line("");
            }
            return;
        }
        let skipped = usize::from(!self.has_headers || arguments.omits_headers || arguments.is_silent);
        if arguments.formatter() == Formatter::PrettyTable {
            return text_table(&names, &rows, None, false)
                .lines
                .iter()
                .skip(skipped)
                .for_each(|line| print_line(line));
        }
        let headers = names.into_iter().map(str::to_owned).collect();
        for row in std::iter::once(headers).chain(rows).skip(skipped) {
            if arguments.formatter() == Formatter::Csv {
                let quoted: Vec<_> =
                    row.iter().map(|cell| format!("\"{}\"", cell.replace('"', "\"\""))).collect();
                print_line(&quoted.join(","));
            } else {
                Line::cells_with_plain_backslashes(&row).print();
            }
        }
    }

    /// Prints one object per line, with its fields in the order of the columns.
    fn print_json(&self, objects: &[&Value]) {
        if objects.is_empty() && !self.is_streamed {
            return print_line("[]");
        }
        print_line("[");
        for (at, object) in objects.iter().enumerate() {
            let pair = |column: &Column| format!("\"{}\":{}", column.name, column.json(object));
            let fields: Vec<_> = self.columns.iter().map(pair).collect();
            Line::json_text(&format!("{}{{{}}}", if at == 0 { "" } else { "," }, fields.join(","))).print();
        }
        print_line("]");
    }
}

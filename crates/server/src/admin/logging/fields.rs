//! Formats the fields of log lines. Values can come from clients, so control characters are escaped: they
//! could forge lines or change the terminal of an operator.

use std::fmt::{self, Debug, Write};

use tracing::field::{Field, Visit};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::Writer;
use warren_broker::printable::is_harmful;

/// Longer values are truncated.
const VALUE_BYTES_MAX: usize = 2048;

/// Formats fields for lines of text.
#[derive(Clone, Copy, Debug, Default)]
pub struct TextFields;

impl<'w> FormatFields<'w> for TextFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut visitor = TextVisitor { writer, is_first: true, result: Ok(()) };
        fields.record(&mut visitor);
        visitor.result
    }
}

struct TextVisitor<'w> {
    writer: Writer<'w>,
    is_first: bool,
    result: fmt::Result,
}

impl TextVisitor<'_> {
    fn write_field(&mut self, name: &str, value: &dyn Debug) -> fmt::Result {
        if !std::mem::take(&mut self.is_first) {
            self.writer.write_char(' ')?;
        }
        match name {
            "message" => {}
            _ if self.writer.has_ansi_escapes() => {
                write!(self.writer, "\x1b[3m{name}\x1b[0m\x1b[2m=\x1b[0m")?;
            }
            _ => write!(self.writer, "{name}=")?,
        }
        write!(EscapedWriter { writer: &mut self.writer, bytes_left: VALUE_BYTES_MAX }, "{value:?}")
    }
}

impl Visit for TextVisitor<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Other crates log with additional fields about the place in their code.
        if self.result.is_ok() && !field.name().starts_with("log.") {
            self.result = self.write_field(field.name(), value);
        }
    }
}

struct EscapedWriter<'a, 'w> {
    writer: &'a mut Writer<'w>,
    bytes_left: usize,
}

impl Write for EscapedWriter<'_, '_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if self.bytes_left == 0 {
            return Ok(());
        }
        for character in text.chars() {
            let Some(bytes_left) = self.bytes_left.checked_sub(character.len_utf8()) else {
                self.bytes_left = 0;
                return self.writer.write_str("...");
            };
            self.bytes_left = bytes_left;
            if is_harmful(character) {
                write!(self.writer, "{}", character.escape_default())?;
            } else {
                self.writer.write_char(character)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use warren_broker::printable::escape_json;

    use super::*;

    fn escape(value: &dyn Debug) -> String {
        let mut line = String::new();
        let mut writer = Writer::new(&mut line);
        write!(EscapedWriter { writer: &mut writer, bytes_left: VALUE_BYTES_MAX }, "{value:?}").unwrap();
        line
    }

    #[test]
    fn control_characters_are_escaped_and_long_values_truncated() {
        let forged = "x\n2026 INFO forged\u{1b}[31m\u{9b}2J\u{202e}";
        assert_eq!(escape(&format_args!("{forged}")), r"x\n2026 INFO forged\u{1b}[31m\u{9b}2J\u{202e}");
        assert_eq!(escape(&"two\nlines"), r#""two\nlines""#, "strings are escaped once");
        assert_eq!(escape(&format_args!("{}", "ä".repeat(9000))).len(), VALUE_BYTES_MAX + 3);
        assert_eq!(escape(&format_args!("größe")), "größe");
    }

    #[test]
    fn json_stays_valid() {
        let line = "{\"user\":\"a\u{9b}2J\u{7f}\"}\n";
        assert_eq!(escape_json(line), "{\"user\":\"a\\u009b2J\\u007f\"}\n");
        let value: serde_json::Value = serde_json::from_str(&escape_json(line)).unwrap();
        assert_eq!(value["user"], "a\u{9b}2J\u{7f}");
        assert!(matches!(escape_json("{}\n"), Cow::Borrowed("{}\n")));
    }
}

//! The only code that writes to standard output and standard error, apart from the log; `crates/tidy` checks that.
//!
//! Nearly every line can contain a name, a key or a body that a client has chosen, also errors and questions. So callers
//! pass text as it is, and it is escaped here, for pipes too: `| grep` and `| less -R` end at a terminal. Line breaks and
//! tabs are escaped as well, or a name could forge a line or a column. A caller with several lines or cells passes them
//! one by one.

use std::io::{self, IsTerminal, Write};
use std::process::{Command, Stdio};

use serde::Serialize;
use warren_broker::printable::{escape, escape_json};

/// Moves the cursor to the top left corner, and clears the terminal.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";
/// Returns to the start of the line and erases it.
const CLEAR_LINE: &str = "\r\x1b[K";

/// One line of standard output.
pub(crate) struct Line(String);

impl Line {
    pub(crate) fn text(text: &str) -> Self {
        Self(escape(text).into_owned())
    }

    /// Separates cells by tabs. Backslashes are doubled, so that a program can undo the escapes.
    pub(crate) fn cells(cells: &[impl AsRef<str>]) -> Self {
        let cells: Vec<_> = cells.iter().map(|cell| cell.as_ref().replace('\\', "\\\\")).collect();
        Self::cells_with_plain_backslashes(&cells)
    }

    /// Like [`Self::cells`], for programs that expect the patterns of policies as they were set.
    pub(crate) fn cells_with_plain_backslashes(cells: &[String]) -> Self {
        Self(cells.iter().map(|cell| escape(cell)).collect::<Vec<_>>().join("\t"))
    }

    pub(crate) fn json(value: &serde_json::Value) -> Self {
        Self::json_text(&value.to_string())
    }

    /// Takes JSON, or a part of it, whose strings were written by `serde_json`.
    pub(crate) fn json_text(json: &str) -> Self {
        Self(escape_json(json).into_owned())
    }

    /// Fails if the reader has gone, as after `| head`.
    pub(crate) fn try_print(&self) -> io::Result<()> {
        write_out(&format!("{}\n", self.0))
    }

    /// Ignores errors, such as a closed pipe.
    pub(crate) fn print(&self) {
        let _ = self.try_print();
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

pub(crate) fn print_line(line: &str) {
    Line::text(line).print();
}

pub(crate) fn print_cells(cells: &[impl AsRef<str>]) {
    Line::cells(cells).print();
}

pub(crate) fn print_json(value: &impl Serialize) {
    let json = serde_json::to_string_pretty(value).unwrap_or_default();
    let _ = write_out(&format!("{}\n", escape_json(&json)));
}

/// Prints text without names from clients, such as a configuration. It keeps its line breaks and tabs.
pub(crate) fn print_document(text: &str) {
    let _ = writeln!(DocumentWriter, "{text}");
}

/// Standard output for code in other crates, with the rules of [`print_document`].
pub(crate) struct DocumentWriter;

impl Write for DocumentWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        write_out(&escape_document(&String::from_utf8_lossy(bytes))).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Prints the help, the version, or an error in the arguments. Such an error repeats them, and they may be pasted names.
pub(crate) fn print_usage(error: &clap::Error) {
    if error.use_stderr() {
        write_err(&escape_document(&error.to_string()));
    } else {
        let _ = error.print();
    }
}

/// Writes a line to standard error.
pub(crate) fn print_progress(line: &str) {
    write_err(&format!("{}\n", escape(line)));
}

/// Writes a question to standard error, and leaves the cursor behind it.
pub(crate) fn print_question(question: &str) {
    write_err(&escape(question));
}

/// Replaces the present line of standard error. It is cut to the width, because a line that wraps could not be erased.
pub(crate) fn redraw_line(line: &str, width: usize) {
    let shown: String = escape(line).chars().take(width.saturating_sub(1)).collect();
    write_err(&format!("{CLEAR_LINE}{shown}"));
}

pub(crate) fn clear_screen() {
    let _ = write_out(CLEAR_SCREEN);
}

/// Returns standard output for bytes that must stay exact, or `None` if it is a terminal.
pub(crate) fn raw_output() -> Option<Box<dyn Write>> {
    (!is_terminal()).then(|| Box::new(io::stdout().lock()) as _)
}

/// Returns whether standard output is a terminal.
pub(crate) fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Returns the width of the terminal; `None` if standard output is not a terminal.
pub(crate) fn terminal_width() -> Option<usize> {
    io::stdout().is_terminal().then(|| width_of(Stdio::inherit())).flatten()
}

/// Returns the width of the terminal that standard error is, if it is one. Standard input and output may be pipes.
pub(crate) fn stderr_width() -> Option<usize> {
    io::stderr().is_terminal().then(|| width_of(io::stderr().into()).filter(|width| *width > 0).unwrap_or(80))
}

fn width_of(terminal: Stdio) -> Option<usize> {
    let variable = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok());
    variable.or_else(|| {
        let size = Command::new("stty").arg("size").stdin(terminal).stderr(Stdio::null()).output();
        String::from_utf8(size.ok()?.stdout).ok()?.split_whitespace().nth(1)?.parse().ok()
    })
}

fn escape_document(text: &str) -> String {
    let line = |line: &str| line.split('\t').map(escape).collect::<Vec<_>>().join("\t");
    text.split('\n').map(line).collect::<Vec<_>>().join("\n")
}

fn write_out(escaped: &str) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(escaped.as_bytes()).and_then(|()| out.flush())
}

/// A closed terminal must not end a command, so errors are ignored.
fn write_err(escaped: &str) {
    let _ = io::stderr().write_all(escaped.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_leave_its_line_or_its_cell() {
        let name = "a\tb\n\\n\u{1b}\u{9b}";
        assert_eq!(Line::text(name).0, r"a\tb\n\n\u{1b}\u{9b}");
        assert_eq!(Line::cells(&[name, "c"]).0, [r"a\tb\n\\n\u{1b}\u{9b}", "c"].join("\t"));
        assert_eq!(Line::json(&name.into()).0, r#""a\tb\n\\n\u001b\u009b""#);
        assert_eq!(escape_document("a\tb\n\u{1b}\n"), "a\tb\n\\u{1b}\n");
    }
}

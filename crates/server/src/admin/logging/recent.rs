//! The newest log lines, for the HTTP API and the web UI.

use std::collections::VecDeque;

use serde::Serialize;

const LINES_MAX: usize = 1000;
/// Longer lines are truncated.
const LINE_CHARS_MAX: usize = 2000;

/// A line of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RecentLine {
    /// Counts the lines since the start of the process, from 1.
    id: u64,
    level: &'static str,
    text: String,
}

#[derive(Debug, Default)]
pub(super) struct RecentLines(VecDeque<RecentLine>);

impl RecentLines {
    pub(super) fn push(&mut self, level: &'static str, line: &str) {
        let id = self.0.back().map_or(1, |last| last.id + 1);
        if self.0.len() == LINES_MAX {
            self.0.pop_front();
        }
        let text = without_colours(line.trim_end()).take(LINE_CHARS_MAX).collect();
        self.0.push_back(RecentLine { id, level, text });
    }

    pub(super) fn after(&self, id: u64) -> Vec<RecentLine> {
        self.0.iter().filter(|line| line.id > id).cloned().collect()
    }
}

/// Removes the colour codes that lines for a terminal have.
fn without_colours(line: &str) -> impl Iterator<Item = char> {
    let mut parts = line.split('\x1b');
    let first = parts.next();
    first.into_iter().chain(parts.filter_map(|part| Some(part.split_once('m')?.1))).flat_map(str::chars)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_lines_are_kept_without_colours() {
        let mut lines = RecentLines::default();
        (0..LINES_MAX).for_each(|_| lines.push("info", &"x".repeat(2 * LINE_CHARS_MAX)));
        lines.push("warning", "time \x1b[33mWARN\x1b[0m memory\n");
        let all = lines.after(0);
        assert_eq!((all.len(), all[0].id, all[0].text.len()), (LINES_MAX, 2, LINE_CHARS_MAX));
        let last = RecentLine { id: 1001, level: "warning", text: "time WARN memory".to_owned() };
        assert_eq!(lines.after(1000), [last]);
    }
}

//! Output as tables that fit the terminal, as JSON, or as tab-separated lines. `terminal` writes and escapes it.

use serde_json::Value;
use warren_broker::{printable, readable};

use super::access::Output;
use super::terminal::terminal_width;
pub(crate) use super::terminal::{print_cells, print_json, print_line, print_progress};

const COLUMN_GAP: usize = 2;
/// Columns are not shortened below this width.
const COLUMN_WIDTH_MIN: usize = 20;
/// Columns that identify an object. They are never shortened or hidden.
const NAME_COLUMNS: [&str; 11] = [
    "name",
    "topic",
    "queue.name",
    "source",
    "destination",
    "user",
    "id",
    "queue",
    "group",
    "delay_id",
    "transaction_id",
];

/// Headings on a terminal for the fields whose names are much wider than their values. `--columns` accepts them too.
const HEADINGS: [(&str, &str); 18] = [
    ("user_provided_name", "client"),
    ("connection_details.user_provided_name", "client"),
    ("channel_details.user_provided_name", "client"),
    ("channel_details.name", "channel"),
    ("queue.vhost", "vhost"),
    ("queue.name", "queue"),
    ("messages_ready", "ready"),
    ("messages_unacknowledged", "unacked"),
    ("oldest_unacknowledged_age_ms", "oldest"),
    ("prefetch_count", "prefetch"),
    ("consumer_count", "consumers"),
    ("consumer_tag", "tag"),
    ("link.role", "role"),
    ("link.address", "address"),
    ("partition_index", "partition"),
    ("ack_required", "acks"),
    ("message_stats.unroutable", "unroutable"),
    ("destination_type", "type"),
];

/// Returns the heading of a field on a terminal.
pub(super) fn heading(field: &str) -> &str {
    HEADINGS.iter().find(|(name, _)| *name == field).map_or(field, |(_, heading)| heading)
}

/// A table as text.
#[derive(Debug)]
pub(crate) struct TextTable {
    /// The header and the rows.
    pub(crate) lines: Vec<String>,
    /// Columns that do not fit the terminal.
    hidden: Vec<String>,
}

/// Prints objects with these columns. JSON contains all fields unless the user has selected columns.
pub(crate) fn print_rows(rows: &[Value], columns: &[&str], is_selected: bool, output: Output) {
    match output {
        Output::Json if is_selected => {
            let selected = |row: &Value| -> Value {
                columns.iter().map(|&column| (column, field(row, column).clone())).collect()
            };
            print_json(&rows.iter().map(selected).collect::<Value>());
        }
        Output::Json => print_json(&rows),
        Output::Tsv => {
            print_cells(columns);
            for row in rows {
                print_cells(&columns.iter().map(|column| field_text(row, column)).collect::<Vec<_>>());
            }
        }
        Output::Text => {
            let table = table_for_people(rows, columns, is_selected, terminal_width());
            table.lines.iter().for_each(|line| print_line(line));
            if !table.hidden.is_empty() {
                let hidden = table.hidden.join(", ");
                print_warning(&format!(
                    "the terminal is too narrow for: {hidden} (--columns selects columns)"
                ));
            }
        }
    }
}

/// On a terminal, default columns get short headings, and those without any value are left out.
fn table_for_people(rows: &[Value], columns: &[&str], is_selected: bool, width: Option<usize>) -> TextTable {
    let is_compact = width.is_some() && !is_selected;
    let is_used =
        |column: &&str| rows.is_empty() || rows.iter().any(|row| !shown_text(row, column).is_empty());
    let columns: Vec<_> = columns.iter().copied().filter(|column| !is_compact || is_used(column)).collect();
    let cells = |row: &Value| columns.iter().map(|column| shown_text(row, column)).collect();
    let headings: Vec<_> =
        columns.iter().map(|column| if is_compact { heading(column) } else { column }).collect();
    text_table(&headings, &rows.iter().map(cells).collect::<Vec<_>>(), width, !is_selected)
}

/// Prints a JSON list with fixed columns.
pub(crate) fn print_list(list: &Value, columns: &[&str], output: Output) {
    print_rows(items(list), columns, false, output);
}

/// Prints one object: `pairs` as text, `whole` as JSON.
pub(crate) fn print_object(pairs: &[(&str, String)], whole: &Value, output: Output) {
    match output {
        Output::Json => print_json(whole),
        Output::Tsv => pairs.iter().for_each(|(name, value)| print_cells(&[*name, value.as_str()])),
        Output::Text => {
            let width = pairs.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
            pairs.iter().for_each(|(name, value)| print_line(&format!("{name:width$}  {value}")));
        }
    }
}

pub(crate) fn print_warning(line: &str) {
    print_progress(&format!("warren: {line}"));
}

/// Prints a message about a change. Formats for programs contain only data, so it is omitted there.
pub(crate) fn print_result(line: &str, output: Output) {
    if output == Output::Text {
        print_line(line);
    }
}

/// Returns a field by its path, such as `message_stats.publish`.
pub(crate) fn field<'a>(row: &'a Value, path: &str) -> &'a Value {
    if let Some(value) = row.get(path) {
        return value;
    }
    path.split('.').try_fold(row, |value, name| value.get(name)).unwrap_or(&Value::Null)
}

pub(crate) fn field_text(row: &Value, path: &str) -> String {
    cell_text(field(row, path))
}

/// Returns a field for people: sizes and durations with their units, and times relative to now.
pub(crate) fn shown_text(row: &Value, path: &str) -> String {
    const SIZES: [&str; 7] =
        ["memory", "mem_used", "mem_limit", "disk_free", "disk_free_limit", "recv_oct", "send_oct"];
    /// September 2001 in Unix milliseconds, and 31 years as a duration.
    const TIME_MS_MIN: u64 = 1_000_000_000_000;
    let (value, name) = (field(row, path), path.rsplit('.').next().unwrap_or(path));
    let is_ms = name.ends_with("_ms")
        || name.ends_with("_timestamp") && name != "head_message_timestamp"
        || ["uptime", "consumer_timeout", "connected_at", "since"].contains(&name);
    match value.as_u64() {
        // Applications choose the meaning of their own arguments and headers.
        _ if path.contains("arguments.") || path.contains("headers.") => cell_text(value),
        Some(bytes)
            if SIZES.contains(&name) || name.starts_with("message_bytes") || name.ends_with("_bytes") =>
        {
            readable::bytes(bytes)
        }
        Some(at_ms @ TIME_MS_MIN..) if is_ms => relative_time(at_ms),
        Some(ms) if is_ms => readable::duration(ms),
        Some(seconds) if name == "lag_seconds" => readable::duration(seconds.saturating_mul(1000)),
        None if (name.starts_with("messages") || name == "consumers") && is_unavailable(row) => {
            "unknown".to_owned()
        }
        _ if name == "waiting_for" && value.is_object() => {
            format!("{} {}", field_text(value, "text"), field_text(value, "remedy"))
        }
        _ => cell_text(value),
    }
}

/// Whether this is a queue whose node or leader does not answer.
pub(super) fn is_unavailable(row: &Value) -> bool {
    matches!(row["state"].as_str(), Some("down" | "minority"))
}

fn relative_time(at_ms: u64) -> String {
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let now_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
    let distance = readable::duration(now_ms.abs_diff(at_ms));
    if at_ms > now_ms { format!("in {distance}") } else { format!("{distance} ago") }
}

/// Returns the items of a JSON list; none for other values.
pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn cell_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) if items.iter().all(Value::is_string) => {
            items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(",")
        }
        Value::Object(fields) if fields.is_empty() => String::new(),
        other => other.to_string(),
    }
}

/// Formats rows as aligned columns. If they are wider than `width`, long values are shortened first, then
/// columns are hidden from right to left if `may_hide` is set. Name columns always stay complete.
pub(crate) fn text_table(
    columns: &[&str],
    rows: &[Vec<String>],
    width: Option<usize>,
    may_hide: bool,
) -> TextTable {
    // The widths are those of the cells as they are written.
    let rows = rows.iter().map(|row| row.iter().map(|cell| printable::escape(cell).into_owned()).collect());
    let header = columns.iter().copied().map(str::to_owned).collect();
    let lines: Vec<Vec<String>> = std::iter::once(header).chain(rows).collect();
    let cell_width = |line: &Vec<String>, at: usize| line.get(at).map_or(0, |cell| cell.chars().count());
    let widest = |at: usize| lines.iter().map(|line| cell_width(line, at)).max().unwrap_or(0);
    let natural: Vec<(usize, usize)> = (0..columns.len()).map(|at| (at, widest(at))).collect();
    let shown = match width {
        Some(width) => fit(columns, natural, width, may_hide),
        None => natural,
    };
    let write = |line: &Vec<String>| {
        let cells = shown.iter().filter_map(|(at, width)| Some(padded(line.get(*at)?, *width)));
        cells.collect::<Vec<_>>().join(&" ".repeat(COLUMN_GAP)).trim_end().to_owned()
    };
    let is_hidden = |at: &usize| shown.iter().all(|(shown_at, _)| shown_at != at);
    let hidden = (0..columns.len()).filter(is_hidden).map(|at| columns[at].to_owned()).collect();
    TextTable { lines: lines.iter().map(write).collect(), hidden }
}

/// Returns the columns that fit, as pairs of index and width.
fn fit(
    columns: &[&str],
    mut shown: Vec<(usize, usize)>,
    width: usize,
    may_hide: bool,
) -> Vec<(usize, usize)> {
    let is_name = |at: usize| columns.get(at).is_some_and(|column| NAME_COLUMNS.contains(column));
    let header_width = |at: usize| columns.get(at).map_or(0, |column| column.chars().count());
    loop {
        let mut fitted = shown.clone();
        let is_too_wide = |fitted: &[(usize, usize)]| {
            let gaps = COLUMN_GAP * fitted.len().saturating_sub(1);
            fitted.iter().map(|(_, width)| width).sum::<usize>() + gaps > width
        };
        while is_too_wide(&fitted) {
            let can_shrink = |(at, width): &&mut (usize, usize)| {
                !is_name(*at) && *width > COLUMN_WIDTH_MIN.max(header_width(*at))
            };
            let Some(widest) = fitted.iter_mut().filter(can_shrink).max_by_key(|(_, width)| *width) else {
                break;
            };
            widest.1 -= 1;
        }
        let last = shown.iter().rposition(|(at, _)| !is_name(*at));
        match last.filter(|_| may_hide && is_too_wide(&fitted)) {
            Some(last) => drop(shown.remove(last)),
            None => return fitted,
        }
    }
}

fn padded(text: &str, width: usize) -> String {
    let count = text.chars().count();
    if count <= width {
        return format!("{text}{}", " ".repeat(width - count));
    }
    let shortened: String = text.chars().take(width.saturating_sub(1)).collect();
    format!("{shortened}…")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn table(columns: &[&str], row: &[&str], width: Option<usize>, may_hide: bool) -> TextTable {
        let owned = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        text_table(columns, &[owned(row)], width, may_hide)
    }

    #[test]
    fn long_values_are_shortened_to_fit_the_terminal() {
        let (name, pattern) = ("a".repeat(30), "p".repeat(60));
        let row = [name.as_str(), pattern.as_str(), "5"];
        let narrow = table(&["name", "pattern", "n"], &row, Some(60), true);
        assert!(narrow.lines.iter().all(|line| line.chars().count() <= 60), "{narrow:?}");
        assert!(narrow.lines[1].starts_with(&name) && narrow.lines[1].contains("p…"), "{narrow:?}");
        assert!(narrow.lines[1].ends_with('5') && narrow.hidden.is_empty(), "{narrow:?}");
        let wide = table(&["name", "pattern", "n"], &row, None, true);
        assert!(wide.lines[1].contains(&pattern));
    }

    #[test]
    fn other_columns_are_hidden_before_the_name_is_shortened() {
        let name = "n".repeat(40);
        let row = ["/", name.as_str(), "classic", "running", "3"];
        let columns = ["vhost", "name", "type", "state", "messages"];
        let narrow = table(&columns, &row, Some(60), true);
        assert_eq!(
            narrow.lines,
            [
                "vhost  name                                      type".to_owned(),
                format!("/      {name}  classic")
            ]
        );
        assert_eq!(narrow.hidden, ["state", "messages"]);
        let tiny = table(&columns, &row, Some(10), true);
        assert_eq!(tiny.lines, ["name", &name]);
    }

    #[test]
    fn on_a_terminal_headings_are_short_and_empty_columns_are_left_out() {
        let rows = [json!({"queue": {"name": "a"}, "policy": null, "messages_unacknowledged": 3})];
        let lines = |width| {
            table_for_people(&rows, &["queue.name", "policy", "messages_unacknowledged"], false, width).lines
        };
        assert_eq!(lines(Some(80)), ["queue  unacked", "a      3"]);
        assert_eq!(lines(None)[0], "queue.name  policy  messages_unacknowledged");
    }

    #[test]
    fn selected_columns_are_never_hidden() {
        let row = ["nnnnnnnnnnnnnnnnnnnn", "running"];
        let narrow = table(&["name", "state"], &row, Some(10), false);
        assert_eq!(narrow.lines, ["name                  state", "nnnnnnnnnnnnnnnnnnnn  running"]);
    }

    #[test]
    fn fields_are_found_by_their_path_and_fit_one_line() {
        let row = json!({"a": {"b": 1}, "apply-to": "all", "tags": ["x", "y"], "t": "a\tb\n"});
        assert_eq!(field(&row, "a.b"), &json!(1));
        assert_eq!(field(&row, "a.c"), &Value::Null);
        assert_eq!(cell_text(field(&row, "tags")), "x,y");
        assert_eq!(table(&["t"], &["a\tb\n"], None, true).lines, ["t", r"a\tb\n"]);
    }
}

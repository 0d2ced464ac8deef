//! Finds the line of a key in the configuration file.

use toml::de::{DeTable, DeValue};

/// Returns the line number, starting at 1; `None` if the file does not contain the key.
pub(super) fn line_of(text: &str, key: &str) -> Option<usize> {
    let table = DeTable::parse(text).ok()?;
    let mut names = key.split('.');
    let first = names.next()?;
    let (found, value) = table.get_ref().iter().find(|(name, _)| name.get_ref() == first)?;
    let mut at = found.span().start;
    let mut value = value.get_ref();
    for name in names {
        // If several tables have this name, use the first one that contains the key.
        let tables: Vec<&DeTable<'_>> = match value {
            DeValue::Table(table) => vec![table],
            DeValue::Array(array) => array.iter().filter_map(|part| part.get_ref().as_table()).collect(),
            _ => Vec::new(),
        };
        let mut entries = tables.into_iter().flatten();
        let Some((found, next)) = entries.find(|(found, _)| found.get_ref() == name) else { break };
        at = found.span().start;
        value = next.get_ref();
    }
    Some(text.get(..at)?.matches('\n').count() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_of_a_key_is_found() {
        let text =
            "# comment\n[node]\nname = \"a\"\n\n[tls]\nbind = \"\"\n[[tls.certificates]]\nnames = []\n";
        assert_eq!(line_of(text, "node.name"), Some(3));
        assert_eq!(line_of(text, "tls.bind"), Some(6));
        assert_eq!(line_of(text, "tls.certificates.names"), Some(8));
        assert_eq!(line_of(text, "node.shards"), Some(2), "the line of the table if the key is missing");
        assert_eq!(line_of(text, "storage.sync"), None);
    }
}

//! Finds the argument, name or binding key that was probably meant.

/// The most changes by which a routing key may differ from a binding key that nearly matches.
const KEY_CHANGES_MAX: usize = 3;
/// A missing or surplus word of a routing key counts as this number of changes.
const WORD_CHANGES: usize = 2;
/// Longer texts are not compared, because the work grows with the square of their length.
const LENGTH_MAX: usize = 128;

/// Returns the known name of an argument or policy key that `name` resembles most. Case, separators and the prefix `x-`
/// are ignored, so `messageTtl` resembles `x-message-ttl`. So does a part, such as `x-ttl`.
pub fn nearest_setting<'a>(name: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let bare = |name: &str| {
        let name = name.to_ascii_lowercase().replace('_', "-");
        name.trim_start_matches("x-").replace(['-', '.', ' '], "")
    };
    let name = bare(name);
    let changes = |known: &str| {
        let known = bare(known);
        let changes = typing_errors(&name, &known).filter(|changes| *changes <= 1 + known.len() / 8);
        changes.or_else(|| (name.len() >= 3 && known.contains(&name)).then_some(usize::MAX))
    };
    let similar = known.into_iter().filter_map(|known| Some((changes(known)?, known)));
    similar.min_by_key(|(changes, _)| *changes).map(|(_, known)| known)
}

/// Returns about how many [`Steps`](super::exchange::Steps) it takes at most to compare two names, or a pattern and a
/// routing key: each word is compared with each other, and so is each character.
pub(crate) fn steps_to_compare(one: &str, other: &str) -> usize {
    if one.len().max(other.len()) > LENGTH_MAX {
        return 1;
    }
    10 * one.split('.').count() * other.split('.').count() + one.len() * other.len() / 16
}

/// Returns the number of changed characters if one text looks like a mistyped form of the other.
///
/// Texts that differ only in their digits, such as `user.17` and `user.18`, are different on purpose.
#[must_use]
pub fn typing_errors(one: &str, other: &str) -> Option<usize> {
    if one == other {
        return Some(0);
    }
    let length = one.len().max(other.len());
    let bare = |text: &str| text.replace(|it: char| it.is_ascii_digit(), "");
    if length > LENGTH_MAX || one.len().abs_diff(other.len()) > KEY_CHANGES_MAX || bare(one) == bare(other) {
        return None;
    }
    let changes = strsim::osa_distance(&one.to_lowercase(), &other.to_lowercase()).max(1);
    (changes <= (length / 3).min(KEY_CHANGES_MAX)).then_some(changes)
}

/// Returns by how many changes a routing key misses a topic pattern, or `None` if they are not alike.
#[must_use]
pub fn changes_to_match(pattern: &str, key: &str) -> Option<usize> {
    if pattern.len().max(key.len()) > LENGTH_MAX {
        return None;
    }
    let words: Vec<_> = key.split('.').collect();
    // Wildcards alone would make `worker.#` resemble every key: it only has one word too many.
    let mut literals = pattern.split('.').filter(|part| !matches!(*part, "*" | "#")).peekable();
    if literals.peek().is_some()
        && !literals.any(|part| words.iter().any(|word| typing_errors(part, word).is_some()))
    {
        return None;
    }
    // For each number of words of the key: the changes with which they match the parts of the pattern so far.
    let mut changes: Vec<_> = (0..=words.len()).map(|count| count * WORD_CHANGES).collect();
    for part in pattern.split('.') {
        let gap = if part == "#" { 0 } else { WORD_CHANGES };
        let mut next = vec![changes[0] + gap];
        for (at, word) in words.iter().enumerate() {
            let errors = if matches!(part, "*" | "#") { Some(0) } else { typing_errors(part, word) };
            let paired = errors.map_or(usize::MAX, |errors| changes[at] + errors);
            next.push(paired.min(changes[at + 1] + gap).min(next[at] + gap));
        }
        changes = next;
    }
    changes.pop().filter(|changes| *changes <= KEY_CHANGES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_settings_resemble_the_right_ones() {
        let known = ["x-message-ttl", "x-max-length", "x-max-length-bytes", "x-tenant-header"];
        let nearest = |name| nearest_setting(name, known);
        for name in ["x-message-tll", "messageTtl", "X_MESSAGE_TTL", "x-ttl"] {
            assert_eq!(nearest(name), Some("x-message-ttl"), "{name}");
        }
        assert_eq!(nearest("x-max-lenght"), Some("x-max-length"));
        assert_eq!([nearest("owner"), nearest("x-team")], [None, None]);
    }

    #[test]
    fn only_similar_keys_nearly_match() {
        assert_eq!(changes_to_match("order.#", "order.a.b"), Some(0));
        assert_eq!(changes_to_match("order.refund.*", "order.refunded.eu"), Some(2));
        assert_eq!(changes_to_match("order.*", "order.created.eu"), Some(2));
        assert_eq!(changes_to_match("order.*", "Order.created"), Some(1));
        for (pattern, key) in [("*.critical", "kern.info"), ("user.17", "user.18"), ("worker.#", "task.sent")]
        {
            assert_eq!(changes_to_match(pattern, key), None, "{pattern}");
        }
    }
}

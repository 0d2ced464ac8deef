//! Makes text from clients safe for the terminal of an operator. The log and the command line both write through it.
//!
//! A name may contain any character. Written unchanged, an escape sequence could set the clipboard, a line break could
//! forge a line with a command to run, and a right-to-left override could make one name look like another.

use std::borrow::Cow;
use std::fmt::Write;

/// Returns whether a character controls a terminal, ends a line, changes the direction of text, or is invisible. The
/// joiners U+200C and U+200D are not among them, because several scripts need those.
#[must_use]
pub fn is_harmful(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}'
        )
}

/// Returns the text as one line, with harmful characters written as `\n` or `\u{1b}`. A second call changes nothing.
#[must_use]
pub fn escape(text: &str) -> Cow<'_, str> {
    replace(text, is_harmful, |escaped, character| escaped.extend(character.escape_default()))
}

/// Escapes the harmful characters that JSON allows in strings, so that a parser reads the same values. Line breaks stay:
/// JSON has them only between values.
#[must_use]
pub fn escape_json(json: &str) -> Cow<'_, str> {
    let write = |escaped: &mut String, character: char| {
        let _ = write!(escaped, "\\u{:04x}", u32::from(character));
    };
    replace(json, |character| character != '\n' && is_harmful(character), write)
}

fn replace(text: &str, is_replaced: fn(char) -> bool, write: fn(&mut String, char)) -> Cow<'_, str> {
    if !text.contains(is_replaced) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        if is_replaced(character) {
            write(&mut escaped, character);
        } else {
            escaped.push(character);
        }
    }
    escaped.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn harmful_characters_become_visible() {
        let escaped = escape("größe\t\r\n\u{1b}]0;x\u{7}\u{9b}\u{202e}\u{200f}\\");
        assert_eq!(escaped, r"größe\t\r\n\u{1b}]0;x\u{7}\u{9b}\u{202e}\u{200f}\");
        assert_eq!(escape(&escaped), escaped);
    }
}

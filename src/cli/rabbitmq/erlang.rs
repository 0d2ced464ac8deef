//! Parses plain Erlang terms, as in `advanced.config` (Erlang Reference Manual: Data Types).

/// Terms of real files are nested less than ten deep. The limit protects the stack.
const DEPTH_MAX: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Term {
    /// An atom, a number, a string or a binary. `rabbitmq.conf` does not tell them apart either.
    Text(String),
    /// Also a map, as a list of pairs.
    List(Vec<Self>),
    Tuple(Vec<Self>),
}

impl Term {
    /// Parses one term, which may end with a dot. A text without any is an empty list.
    ///
    /// # Errors
    /// The line and what was expected there.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut parser = Parser { rest: text };
        let parsed = if parser.is_at_end() { Ok(Self::List(Vec::new())) } else { parser.term(0) };
        let parsed = parsed.and_then(|term| {
            parser.take(".");
            if parser.is_at_end() { Ok(term) } else { Err("the end") }
        });
        parsed.map_err(|expected| {
            let line = text[..text.len() - parser.rest.len()].matches('\n').count() + 1;
            format!("line {line}: expected {expected} in the Erlang terms")
        })
    }

    pub(super) fn text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    /// Returns the parts of a term such as `{heartbeat, 60}`.
    pub(super) fn pair(&self) -> Option<(&str, &Self)> {
        let Self::Tuple(items) = self else { return None };
        let [key, value] = items.as_slice() else { return None };
        Some((key.text()?, value))
    }
}

/// Its errors say what was expected at `rest`.
struct Parser<'t> {
    rest: &'t str,
}

type Parsed<T> = Result<T, &'static str>;

impl Parser<'_> {
    fn skip_space_and_comments(&mut self) {
        self.rest = self.rest.trim_start();
        while self.rest.starts_with('%') {
            self.rest = self.rest.split_once('\n').map_or("", |(_, after)| after.trim_start());
        }
    }

    fn is_at_end(&mut self) -> bool {
        self.skip_space_and_comments();
        self.rest.is_empty()
    }

    /// Passes `token` if it is next.
    fn take(&mut self, token: &str) -> bool {
        self.skip_space_and_comments();
        self.rest.strip_prefix(token).map(|after| self.rest = after).is_some()
    }

    fn term(&mut self, depth: usize) -> Parsed<Term> {
        if depth > DEPTH_MAX {
            Err("less nesting")
        } else if self.take("[") {
            self.items("]", "a comma or ]", |parser| parser.term(depth + 1)).map(Term::List)
        } else if self.take("{") {
            self.items("}", "a comma or }", |parser| parser.term(depth + 1)).map(Term::Tuple)
        } else if self.take("#{") {
            let pair = |parser: &mut Self| {
                let key = parser.term(depth + 1)?;
                if parser.take("=>") {
                    Ok(Term::Tuple(vec![key, parser.term(depth + 1)?]))
                } else {
                    Err("=>")
                }
            };
            self.items("}", "a comma or }", pair).map(Term::List)
        } else if self.take("<<") {
            let part = |parser: &mut Self| parser.text().inspect(|_| _ = parser.take("/utf8"));
            self.items(">>", "a comma or >>", part).map(|parts| Term::Text(parts.concat()))
        } else {
            self.text().map(Term::Text)
        }
    }

    fn items<T>(
        &mut self,
        end: &str,
        expected: &'static str,
        item: impl Fn(&mut Self) -> Parsed<T>,
    ) -> Parsed<Vec<T>> {
        let mut items = Vec::new();
        while !self.take(end) {
            if !items.is_empty() && !self.take(",") {
                return Err(expected);
            }
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn text(&mut self) -> Parsed<String> {
        if self.take("'") {
            return self.quoted('\'');
        }
        if !self.rest.starts_with('"') {
            return self.word();
        }
        // Strings that follow each other are one.
        let mut text = String::new();
        while self.take("\"") {
            text += &self.quoted('"')?;
        }
        Ok(text)
    }

    fn quoted(&mut self, quote: char) -> Parsed<String> {
        let (mut text, mut characters) = (String::new(), self.rest.chars());
        loop {
            text.push(match characters.next().ok_or("a closing quote")? {
                '\\' => match characters.next().ok_or("a closing quote")? {
                    'n' => '\n',
                    'r' => '\r',
                    's' => ' ',
                    't' => '\t',
                    // Reading these literally would silently change a password.
                    '0'..='7' | 'b' | 'd' | 'e' | 'f' | 'v' | 'x' | '^' => {
                        return Err("a character instead of its code");
                    }
                    other => other,
                },
                end if end == quote => break,
                other => other,
            });
        }
        self.rest = characters.as_str();
        Ok(text)
    }

    /// Reads an atom, a number, or a function such as `fun module:name/1`.
    fn word(&mut self) -> Parsed<String> {
        let is_in_word = |c: char| c.is_alphanumeric() || "_@.+-:/#".contains(c);
        let word = self.rest.split(|c| !is_in_word(c)).next().unwrap_or_default().trim_end_matches('.');
        self.rest = &self.rest[word.len()..];
        match word {
            "" => Err("a value"),
            "fun" => {
                self.skip_space_and_comments();
                if self.rest.starts_with(char::is_lowercase) { self.word() } else { Err("a plain value") }
            }
            _ if word.starts_with(|c: char| c.is_ascii_digit()) => in_decimal(word.replace('_', "")),
            _ => Ok(word.to_owned()),
        }
    }
}

/// Converts a number with a base, such as `16#ff`.
fn in_decimal(number: String) -> Parsed<String> {
    let Some((base, digits)) = number.split_once('#') else { return Ok(number) };
    let base = base.parse().ok().filter(|base| (2..=36).contains(base)).ok_or("a base from 2 to 36")?;
    u128::from_str_radix(digits, base).map(|value| value.to_string()).map_err(|_| "digits of the base")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(term: &Term) -> String {
        let all = |items: &[Term]| items.iter().map(shown).collect::<Vec<_>>().join("|");
        match term {
            Term::Text(text) => text.clone(),
            Term::List(items) => format!("[{}]", all(items)),
            Term::Tuple(items) => format!("({})", all(items)),
        }
    }

    #[test]
    fn plain_terms_are_parsed() {
        for (text, expected) in [
            ("% nothing\n", "[]"),
            ("[16#f_F, 2#10]", "[255|2]"),
            ("[{a, 0.4}, % first\n {'B c', -1_000}].\n%", "[(a|0.4)|(B c|-1_000)]"),
            (
                r#"{<<"5%"/utf8>>, <<>>, "a\"" "b\\", 1_000, rabbit@mq.example}."#,
                r#"(5%||a"b\|1000|rabbit@mq.example)"#,
            ),
            ("#{a => [], b => fun m:f/1}", "[(a|[])|(b|m:f/1)]"),
        ] {
            assert_eq!(shown(&Term::parse(text).unwrap()), expected);
        }
    }

    #[test]
    fn an_error_names_the_line() {
        for (text, expected) in [
            ("[{a, 1}\n {b, 2}].", "line 2: expected a comma or ]"),
            ("[a,\n\n].", "line 3: expected a value"),
            ("[\"a].", "a closing quote"),
            ("[99#1].", "a base"),
            ("[]. []", "the end"),
            ("[fun(X) -> X end].", "a plain value"),
            (&"[".repeat(100_000), "less nesting"),
        ] {
            let error = Term::parse(text).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}

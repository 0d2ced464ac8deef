//! Parses a regular expression into a tree. Syntax that is not supported is refused, never read as something else.

/// Maximum nesting of groups. It limits the recursion of the parser, the compiler and the matcher.
const DEPTH_MAX: usize = 48;

type Ranges = &'static [(char, char)];

const DIGITS: Ranges = &[('0', '9')];
const WORD: Ranges = &[('0', '9'), ('A', 'Z'), ('_', '_'), ('a', 'z')];
const SPACES: Ranges = &[('\t', '\r'), (' ', ' ')];
const BLANKS: Ranges = &[('\t', '\t'), (' ', ' ')];
const POSIX_CLASSES: [(&str, Ranges); 14] = [
    ("alnum:]", &[('0', '9'), ('A', 'Z'), ('a', 'z')]),
    ("alpha:]", &[('A', 'Z'), ('a', 'z')]),
    ("ascii:]", &[('\0', '\x7f')]),
    ("blank:]", BLANKS),
    ("cntrl:]", &[('\0', '\x1f'), ('\x7f', '\x7f')]),
    ("digit:]", DIGITS),
    ("graph:]", &[('!', '~')]),
    ("lower:]", &[('a', 'z')]),
    ("print:]", &[(' ', '~')]),
    ("punct:]", &[('!', '/'), (':', '@'), ('[', '`'), ('{', '~')]),
    ("space:]", SPACES),
    ("upper:]", &[('A', 'Z')]),
    ("word:]", WORD),
    ("xdigit:]", &[('0', '9'), ('A', 'F'), ('a', 'f')]),
];

pub(super) enum Node {
    Literal(char),
    /// One character of the class with this position in [`Tree::classes`].
    Class(usize),
    Anchor(Anchor),
    Sequence(Vec<Self>),
    Alternatives(Vec<Self>),
    /// A capturing group with its number, from 1.
    Capture(usize, Box<Self>),
    BackReference {
        group: usize,
        ignores_case: bool,
    },
    Repeat {
        node: Box<Self>,
        min: usize,
        max: Option<usize>,
        is_lazy: bool,
    },
    Enclosed(Enclosure, Box<Self>),
    /// Moves back by this number of characters, at the start of a lookbehind.
    StepBack(usize),
}

/// A part that is matched by itself: a later failure does not try its other ways to match.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Enclosure {
    Atomic,
    Lookaround,
    NegativeLookaround,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Anchor {
    Start,
    End,
    EndOrLastNewline,
    LineStart,
    LineEnd,
    WordBoundary,
    NoWordBoundary,
}

/// A set of characters.
#[derive(Clone, Default)]
pub(super) struct Class {
    /// One bit for each ASCII character.
    ascii: u128,
    /// Ranges that reach beyond ASCII.
    others: Vec<(char, char)>,
    is_negated: bool,
}

impl Class {
    fn add(&mut self, (first, last): (char, char), ignores_case: bool) {
        for member in (first..=last).take_while(char::is_ascii) {
            self.ascii |= 1 << u32::from(member);
            if ignores_case {
                self.ascii |= 1 << u32::from(member.to_ascii_lowercase());
                self.ascii |= 1 << u32::from(member.to_ascii_uppercase());
            }
        }
        if !last.is_ascii() {
            self.others.push((first, last));
        }
    }

    /// Adds ranges of ASCII characters, or all characters but these.
    fn add_set(&mut self, ranges: Ranges, is_negated: bool, ignores_case: bool) {
        let mut set = Self::default();
        ranges.iter().for_each(|range| set.add(*range, ignores_case));
        self.ascii |= if is_negated { !set.ascii } else { set.ascii };
        if is_negated {
            self.others.push(('\u{80}', char::MAX));
        }
    }

    pub(super) fn contains(&self, member: char) -> bool {
        let is_listed = if member.is_ascii() {
            (self.ascii >> u32::from(member)) & 1 == 1
        } else {
            self.others.iter().any(|(first, last)| (*first..=*last).contains(&member))
        };
        is_listed != self.is_negated
    }
}

pub(super) struct Tree {
    pub(super) root: Node,
    pub(super) classes: Vec<Class>,
    /// The number of capturing groups if a back reference needs their texts, otherwise 0.
    pub(super) captures: usize,
}

/// Returns the tree, or the reason and the position of the first error.
pub(super) fn parse(text: &str) -> Result<Tree, (&'static str, usize)> {
    let mut parser = Parser { rest: text, ..Parser::default() };
    let root = parser.alternatives().and_then(|root| match parser.rest {
        "" if parser.highest_reference > parser.groups.len() => Err(NO_SUCH_GROUP),
        "" => Ok(Node::Alternatives(root)),
        _ => Err("unmatched parentheses"),
    });
    let root = root.map_err(|reason| (reason, text.len() - parser.rest.len()))?;
    let captures = if parser.highest_reference > 0 { parser.groups.len() } else { 0 };
    Ok(Tree { root, classes: parser.classes, captures })
}

const NO_SUCH_GROUP: &str = "reference to non-existent subpattern";

type Parsed<T> = Result<T, &'static str>;

/// The options `(?i)`, `(?s)`, `(?m)` and `(?x)`.
#[derive(Clone, Copy, Default)]
struct Options {
    ignores_case: bool,
    dot_matches_newline: bool,
    is_multiline: bool,
    ignores_spaces: bool,
}

/// A member of a class, or an escape that stands for characters.
enum Characters {
    One(char),
    /// Ranges, and whether all other characters are meant.
    Set(Ranges, bool),
}

#[derive(Default)]
struct Parser<'a> {
    rest: &'a str,
    options: Options,
    depth: usize,
    /// Whether the text is between `\Q` and `\E`.
    is_quoted: bool,
    /// The names of the capturing groups so far.
    groups: Vec<Option<&'a str>>,
    highest_reference: usize,
    classes: Vec<Class>,
}

impl<'a> Parser<'a> {
    fn next(&mut self) -> Option<char> {
        let mut characters = self.rest.chars();
        let next = characters.next();
        self.rest = characters.as_str();
        next
    }

    fn take(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    /// Returns the text before the next `end`, and continues after that.
    fn take_until(&mut self, end: char) -> Option<&'a str> {
        let (text, rest) = self.rest.split_once(end)?;
        self.rest = rest;
        Some(text)
    }

    /// Skips comments and the marks of quotations, and with `(?x)` also spaces.
    fn skip_ignored(&mut self) {
        loop {
            let length = self.rest.len();
            self.is_quoted &= !self.take("\\E");
            if self.is_quoted {
                return;
            }
            self.is_quoted = self.take("\\Q");
            if let Some((_, rest)) = self.rest.strip_prefix("(?#").and_then(|rest| rest.split_once(')'))
                && !self.is_quoted
            {
                self.rest = rest;
            }
            if self.options.ignores_spaces && !self.is_quoted {
                self.rest = self.rest.trim_ascii_start();
                if self.take("#") && self.take_until('\n').is_none() {
                    self.rest = "";
                }
            }
            if self.rest.len() == length {
                return;
            }
        }
    }

    fn alternatives(&mut self) -> Parsed<Vec<Node>> {
        let mut alternatives = vec![self.sequence()?];
        while self.take("|") {
            alternatives.push(self.sequence()?);
        }
        Ok(alternatives)
    }

    fn sequence(&mut self) -> Parsed<Node> {
        let mut nodes = Vec::new();
        loop {
            self.skip_ignored();
            if self.rest.is_empty() || !self.is_quoted && self.rest.starts_with(['|', ')']) {
                return Ok(Node::Sequence(nodes));
            }
            if self.quantifier().is_some() {
                return Err("nothing to repeat");
            }
            if let Some(node) = self.atom()? {
                self.skip_ignored();
                nodes.push(self.repeated(node)?);
            }
        }
    }

    /// Takes the least and the most repetitions. A brace that begins no counts is an ordinary character.
    fn quantifier(&mut self) -> Option<(usize, Option<usize>)> {
        if self.is_quoted {
            return None;
        }
        for (sign, counts) in [("*", (0, None)), ("+", (1, None)), ("?", (0, Some(1)))] {
            if self.take(sign) {
                return Some(counts);
            }
        }
        let (counts, rest) = self.rest.strip_prefix('{')?.split_once('}')?;
        let number = |text: &str| {
            let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            is_number.then(|| text.parse().unwrap_or(usize::MAX))
        };
        let (min, max) = counts.split_once(',').unwrap_or((counts, counts));
        let counts = (number(min)?, if max.is_empty() { None } else { Some(number(max)?) });
        self.rest = rest;
        Some(counts)
    }

    fn repeated(&mut self, node: Node) -> Parsed<Node> {
        let Some((min, max)) = self.quantifier() else { return Ok(node) };
        if max.is_some_and(|max| max < min) {
            return Err("numbers out of order in {} quantifier");
        }
        let is_possessive = self.take("+");
        let is_lazy = !is_possessive && self.take("?");
        let repeat = Node::Repeat { node: Box::new(node), min, max, is_lazy };
        Ok(if is_possessive { Node::Enclosed(Enclosure::Atomic, Box::new(repeat)) } else { repeat })
    }

    /// Returns `None` for a change of the options.
    fn atom(&mut self) -> Parsed<Option<Node>> {
        let Options { dot_matches_newline, is_multiline, .. } = self.options;
        Ok(Some(match self.next().ok_or("unexpected end of pattern")? {
            literal if self.is_quoted => self.node_for(Characters::One(literal)),
            '(' => return self.group(),
            '[' => self.class()?,
            '\\' => self.escape()?,
            '.' if dot_matches_newline => self.node_for(Characters::Set(&[], true)),
            '.' => self.node_for(Characters::Set(&[('\n', '\n')], true)),
            '^' => Node::Anchor(if is_multiline { Anchor::LineStart } else { Anchor::Start }),
            '$' => Node::Anchor(if is_multiline { Anchor::LineEnd } else { Anchor::End }),
            literal => self.node_for(Characters::One(literal)),
        }))
    }

    fn node_for(&mut self, characters: Characters) -> Node {
        let (mut class, ignores_case) = (Class::default(), self.options.ignores_case);
        match characters {
            Characters::One(one) if ignores_case && one.is_ascii_alphabetic() => class.add((one, one), true),
            Characters::One(one) => return Node::Literal(one),
            Characters::Set(ranges, is_negated) => class.add_set(ranges, is_negated, ignores_case),
        }
        self.classes.push(class);
        Node::Class(self.classes.len() - 1)
    }

    fn group(&mut self) -> Parsed<Option<Node>> {
        let outer = self.options;
        if !self.take("?") {
            return self.capture(None);
        }
        for (sign, enclosure, is_behind) in [
            (">", Enclosure::Atomic, false),
            ("=", Enclosure::Lookaround, false),
            ("!", Enclosure::NegativeLookaround, false),
            ("<=", Enclosure::Lookaround, true),
            ("<!", Enclosure::NegativeLookaround, true),
        ] {
            if self.take(sign) {
                let mut alternatives = self.group_content(outer)?;
                if is_behind {
                    alternatives = alternatives.into_iter().map(behind).collect::<Parsed<_>>()?;
                }
                return Ok(Some(Node::Enclosed(enclosure, Box::new(Node::Alternatives(alternatives)))));
            }
        }
        for (start, end) in [("<", '>'), ("P<", '>'), ("'", '\'')] {
            if self.take(start) {
                let name = self.take_until(end).ok_or("syntax error in subpattern name")?;
                return self.capture(Some(name));
            }
        }
        if self.take("P=") {
            return self.reference(')').map(Some);
        }
        let mut is_set = true;
        loop {
            match self.next() {
                Some('i') => self.options.ignores_case = is_set,
                Some('s') => self.options.dot_matches_newline = is_set,
                Some('m') => self.options.is_multiline = is_set,
                Some('x') => self.options.ignores_spaces = is_set,
                Some('-') if is_set => is_set = false,
                Some(':') => return Ok(Some(Node::Alternatives(self.group_content(outer)?))),
                Some(')') => return Ok(None),
                _ => return Err("unrecognized or unsupported character after (?"),
            }
        }
    }

    fn capture(&mut self, name: Option<&'a str>) -> Parsed<Option<Node>> {
        self.groups.push(name);
        let number = self.groups.len();
        let content = Node::Alternatives(self.group_content(self.options)?);
        Ok(Some(Node::Capture(number, Box::new(content))))
    }

    /// Parses the rest of a group. The options `outer` apply again after it.
    fn group_content(&mut self, outer: Options) -> Parsed<Vec<Node>> {
        if self.depth == DEPTH_MAX {
            return Err("parentheses are too deeply nested");
        }
        self.depth += 1;
        let alternatives = self.alternatives()?;
        self.depth -= 1;
        self.options = outer;
        self.take(")").then_some(alternatives).ok_or("missing closing parenthesis")
    }

    fn escape(&mut self) -> Parsed<Node> {
        for (sign, anchor) in [
            ("A", Anchor::Start),
            ("z", Anchor::End),
            ("Z", Anchor::EndOrLastNewline),
            ("b", Anchor::WordBoundary),
            ("B", Anchor::NoWordBoundary),
        ] {
            if self.take(sign) {
                return Ok(Node::Anchor(anchor));
            }
        }
        for (start, end) in [("k<", '>'), ("k'", '\''), ("k{", '}'), ("g{", '}')] {
            if self.take(start) {
                return self.reference(end);
            }
        }
        if self.rest.starts_with(|first| matches!(first, '1'..='9')) {
            let length = self.rest.bytes().take_while(u8::is_ascii_digit).count();
            let (number, rest) = self.rest.split_at_checked(length).ok_or(NO_SUCH_GROUP)?;
            self.rest = rest;
            return self.reference_to(number);
        }
        self.escaped_characters().map(|characters| self.node_for(characters))
    }

    fn reference(&mut self, end: char) -> Parsed<Node> {
        let name = self.take_until(end).ok_or("syntax error in subpattern name")?;
        self.reference_to(name)
    }

    fn reference_to(&mut self, name_or_number: &str) -> Parsed<Node> {
        let named = self.groups.iter().position(|name| *name == Some(name_or_number)).map(|at| at + 1);
        let group = named.or_else(|| name_or_number.parse().ok()).filter(|group| *group > 0);
        let group = group.ok_or(NO_SUCH_GROUP)?;
        self.highest_reference = self.highest_reference.max(group);
        Ok(Node::BackReference { group, ignores_case: self.options.ignores_case })
    }

    fn escaped_characters(&mut self) -> Parsed<Characters> {
        let sign = self.next().ok_or("backslash at end of pattern")?;
        let set = |ranges| Ok(Characters::Set(ranges, sign.is_ascii_uppercase()));
        Ok(Characters::One(match sign {
            'd' | 'D' => return set(DIGITS),
            'w' | 'W' => return set(WORD),
            's' | 'S' => return set(SPACES),
            'h' | 'H' => return set(BLANKS),
            'a' => '\x07',
            'e' => '\x1b',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'x' => self.hexadecimal().ok_or("invalid hexadecimal character code")?,
            'p' | 'P' => return Err("Unicode properties are not supported; list the characters in a class"),
            _ if sign.is_ascii_alphanumeric() => return Err("unrecognized or unsupported escape sequence"),
            _ => sign,
        }))
    }

    fn hexadecimal(&mut self) -> Option<char> {
        let code = if self.take("{") {
            u32::from_str_radix(self.take_until('}')?, 16).ok()?
        } else {
            self.next()?.to_digit(16)? * 16 + self.next()?.to_digit(16)?
        };
        char::from_u32(code)
    }

    fn class(&mut self) -> Parsed<Node> {
        let ignores_case = self.options.ignores_case;
        let mut class = Class { is_negated: self.take("^"), ..Class::default() };
        // A bracket at the start is a member, so there is at least one.
        loop {
            match self.class_member()? {
                Characters::Set(ranges, is_negated) => class.add_set(ranges, is_negated, ignores_case),
                Characters::One(first) if !self.rest.starts_with("-]") && self.take("-") => {
                    match self.class_member()? {
                        Characters::One(last) if first <= last => class.add((first, last), ignores_case),
                        _ => return Err("invalid range in character class"),
                    }
                }
                Characters::One(one) => class.add((one, one), ignores_case),
            }
            if self.take("]") {
                self.classes.push(class);
                return Ok(Node::Class(self.classes.len() - 1));
            }
        }
    }

    fn class_member(&mut self) -> Parsed<Characters> {
        if self.rest.contains(":]") && self.take("[:") {
            let is_negated = self.take("^");
            let class = POSIX_CLASSES.iter().find(|(name, _)| self.take(name));
            return Ok(Characters::Set(class.ok_or("unknown POSIX class name")?.1, is_negated));
        }
        match self.next().ok_or("missing terminating ] for character class")? {
            '\\' => self.escaped_characters(),
            one => Ok(Characters::One(one)),
        }
    }
}

/// Makes an alternative of a lookbehind end where it would otherwise begin.
fn behind(node: Node) -> Parsed<Node> {
    let characters = length(&node).ok_or("lookbehind assertion is not fixed length")?;
    Ok(Node::Sequence(vec![Node::StepBack(characters), node]))
}

/// Returns the number of characters that a node matches, if it is always the same.
fn length(node: &Node) -> Option<usize> {
    match node {
        Node::Literal(_) | Node::Class(_) => Some(1),
        Node::Capture(_, node) | Node::Enclosed(Enclosure::Atomic, node) => length(node),
        Node::Anchor(_) | Node::Enclosed(..) => Some(0),
        Node::Sequence(nodes) => nodes.iter().try_fold(0, |sum: usize, node| sum.checked_add(length(node)?)),
        Node::Alternatives(nodes) => {
            nodes.iter().map(length).reduce(|one, other| one.filter(|_| one == other)).flatten()
        }
        Node::Repeat { node, min, max, .. } => length(node).filter(|_| *max == Some(*min))?.checked_mul(*min),
        Node::BackReference { .. } | Node::StepBack(_) => None,
    }
}

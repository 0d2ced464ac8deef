//! Reads and writes script files, which contain steps and the recorded answers of RabbitMQ.
//!
//! ```text
//! == A missing queue                                 a title; each script has connection a with channel 1
//! queue.declare queue=q passive=true                 a method and its fields; the player waits for the reply
//!     channel.close code=404 ...                     the recorded answer
//! b:2 basic.publish key=q body=x                     a method with content on channel 2 of connection b
//! wait                                               reads all connections until no further answers arrive
//! ```

use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};

use super::literal::{Literal, Reader};
use super::methods::Fields;

/// A file of scripts.
pub(crate) struct Group {
    pub(crate) path: PathBuf,
    /// The text before the first script.
    preface: String,
    pub(crate) scripts: Vec<Script>,
}

/// One script: a title that describes the behaviour, and its steps.
#[derive(Clone)]
pub(crate) struct Script {
    pub(crate) title: String,
    pub(crate) steps: Vec<Step>,
}

/// One line of a script with its recorded answers.
#[derive(Clone)]
pub(crate) struct Step {
    pub(crate) line: String,
    pub(crate) answers: Vec<String>,
}

/// A parsed line.
pub(crate) struct Instruction {
    pub(crate) connection: char,
    pub(crate) channel: u16,
    pub(crate) times: u32,
    pub(crate) verb: String,
    /// Values without a name.
    pub(crate) values: Vec<Literal>,
    pub(crate) fields: Fields,
}

impl Group {
    /// Reads all files of the folder, sorted by name.
    pub(crate) fn all() -> Vec<Self> {
        let mut paths: Vec<_> = fs::read_dir(folder().join("scripts"))
            .expect("a folder of scripts")
            .map(|entry| entry.expect("a file").path())
            .collect();
        paths.sort();
        paths.iter().map(|path| Self::read(path)).collect()
    }

    fn read(path: &Path) -> Self {
        let text = fs::read_to_string(path).expect("a readable file");
        let (mut preface, mut scripts) = (String::new(), Vec::<Script>::new());
        for line in text.lines() {
            let script = scripts.last_mut();
            if let Some(title) = line.strip_prefix("== ") {
                scripts.push(Script { title: title.to_owned(), steps: Vec::new() });
            } else if let Some(script) = script {
                script.add_line(line);
            } else {
                let _ = writeln!(preface, "{line}");
            }
        }
        scripts.iter_mut().for_each(Script::add_final_wait);
        Self { path: path.to_owned(), preface, scripts }
    }

    /// Returns the name of the group, which precedes the titles of its scripts.
    pub(crate) fn name(&self) -> String {
        self.path.file_stem().expect("a file's name").to_string_lossy().into_owned()
    }

    /// Writes the file with the current answers.
    pub(crate) fn write(&self) {
        let mut text = self.preface.clone();
        for (at, script) in self.scripts.iter().enumerate() {
            let _ = writeln!(text, "{}== {}", if at == 0 { "" } else { "\n" }, script.title);
            let silent = script.steps.last().is_some_and(Step::is_silent_wait);
            for step in script.steps.iter().take(script.steps.len() - usize::from(silent)) {
                let _ = writeln!(text, "{}", step.line);
                for answer in &step.answers {
                    let _ = writeln!(text, "    {answer}");
                }
            }
        }
        fs::write(&self.path, text).expect("a file that can be written");
    }
}

impl Script {
    fn add_line(&mut self, line: &str) {
        if let Some(answer) = line.strip_prefix("    ") {
            let step = self.steps.last_mut().expect("an answer follows a step");
            step.answers.push(answer.to_owned());
        } else if !line.is_empty() {
            self.steps.push(Step { line: line.to_owned(), answers: Vec::new() });
        }
    }

    /// Ends a script with a wait, which must receive no further answers unless it is recorded.
    fn add_final_wait(&mut self) {
        if self.steps.last().is_none_or(|step| step.line != "wait") {
            self.steps.push(Step { line: "wait".to_owned(), answers: Vec::new() });
        }
    }
}

impl Step {
    fn is_silent_wait(&self) -> bool {
        self.line == "wait" && self.answers.is_empty()
    }

    pub(crate) fn parse(&self) -> Instruction {
        let mut reader = Reader::new(&self.line);
        let mut verb = reader.word();
        let mut instruction = Instruction {
            connection: 'a',
            channel: 1,
            times: 1,
            verb: String::new(),
            values: Vec::new(),
            fields: Fields::new(),
        };
        if let Some((connection, channel)) = parse_channel(&verb) {
            (instruction.connection, instruction.channel) = (connection, channel);
            verb = reader.word();
        }
        if let Some(times) = verb.strip_suffix('x').and_then(|times| times.parse().ok()) {
            instruction.times = times;
            verb = reader.word();
        }
        instruction.verb = verb;
        while !reader.at_end() {
            let start = reader.literal();
            if reader.accept('=') {
                instruction.fields.insert(start.text(), reader.literal());
            } else {
                instruction.values.push(start);
            }
        }
        instruction
    }
}

/// Parses a connection and channel, such as `b` or `b:2`.
fn parse_channel(word: &str) -> Option<(char, u16)> {
    let (name, channel) = word.split_once(':').unwrap_or((word, "1"));
    let mut characters = name.chars();
    let connection = characters.next().filter(|_| characters.next().is_none())?;
    Some((connection, channel.parse().ok()?))
}

/// Returns the folder with the scripts and the list of differences.
pub(crate) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("differential")
}

//! Runs `warren backup` and `warren restore`, and takes backup files apart without the program's code.

use std::collections::BTreeMap;
use std::io::Read;
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use tempfile::TempDir;

use super::broker::program;
use super::program::{CommandOutput, run};

/// The path of a backup in a temporary directory.
pub(crate) struct BackupFile {
    pub(crate) path: String,
    pub(crate) dir: TempDir,
}

impl BackupFile {
    pub(crate) fn new() -> Self {
        let dir = TempDir::with_prefix("warren-backup-").expect("a temporary directory");
        Self { path: dir.path().join("backup").display().to_string(), dir }
    }

    /// Saves everything through the node with this HTTP address.
    pub(crate) fn of(node: &str) -> Self {
        let file = Self::new();
        file.run("backup", node, &[]).expect_success();
        file
    }

    pub(crate) fn run(&self, command: &str, node: &str, options: &[&str]) -> CommandOutput {
        run(&[("WARREN_NODE", node)], &[&[command, &self.path], options].concat(), "")
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        std::fs::read(&self.path).expect("a backup")
    }

    /// Returns the encoded messages of each source that has any, by a name such as `/ Queue orders`.
    pub(crate) fn messages(&self) -> BTreeMap<String, Vec<EncodedMessage>> {
        let (bytes, mut contents, mut all) = (self.bytes(), Value::Null, BTreeMap::<_, Vec<_>>::new());
        let mut rest = &bytes[12..];
        while !rest.is_empty() {
            let number =
                |at: usize| u32::from_le_bytes(rest[at..at + 4].try_into().expect("4 bytes")) as usize;
            let mut payload = &rest[13..13 + number(5)];
            if rest[0] == 1 {
                contents = serde_json::from_slice(payload).expect("the contents");
            }
            while rest[0] == 2 && !payload.is_empty() {
                let source = &contents["sources"][number(1)];
                let name = ["vhost", "source", "queue"].map(|field| source[field].as_str().expect("a name"));
                all.entry(name.join(" ")).or_default().push(EncodedMessage::take(&mut payload));
            }
            rest = &rest[17 + number(5)..];
        }
        all
    }

    /// Returns the first word of each body.
    pub(crate) fn words(&self, source: &str) -> Vec<String> {
        let word = |message: &EncodedMessage| {
            let word = message.body().split(|byte| *byte == b' ').next().unwrap_or_default();
            String::from_utf8_lossy(word).into_owned()
        };
        self.messages().remove(source).unwrap_or_default().iter().map(word).collect()
    }
}

#[derive(PartialEq, Eq)]
pub(crate) struct EncodedMessage {
    bytes: Vec<u8>,
    body: std::ops::Range<usize>,
    offset: usize,
    arrived_ms: usize,
}

impl EncodedMessage {
    fn take(payload: &mut &[u8]) -> Self {
        let (bytes, mut at) = (*payload, 0);
        // `o`: optional number, `n`: number of variable length, `p`: optional byte, `b`: byte.
        let numbers = b"onopbnbnnnnn".map(|kind| {
            if matches!(kind, b'o' | b'p') {
                at += 1;
                if bytes[at - 1] == 0 {
                    return 0;
                }
            }
            let is_byte = matches!(kind, b'p' | b'b');
            let length =
                if is_byte { 1 } else { 1 + bytes[at..].iter().take_while(|byte| **byte > 127).count() };
            at += length;
            bytes[at - length..at].iter().rev().fold(0, |number, byte| number << 7 | usize::from(byte & 127))
        });
        let start = at + numbers[7..10].iter().sum::<usize>();
        let body = start..start + numbers[10];
        let bytes = payload.split_off(..body.end + numbers[11]).expect("a message").to_vec();
        Self { bytes, body, offset: numbers[0], arrived_ms: numbers[1] }
    }

    /// Compares offset and body. Each node of a cluster converts times with its own idea of the system clock, so the
    /// arrival times may differ a little.
    #[allow(dead_code, reason = "only the tests of clusters use it")]
    pub(crate) fn resembles(&self, other: &Self) -> bool {
        (self.offset, self.body()) == (other.offset, other.body())
            && self.arrived_ms.abs_diff(other.arrived_ms) < 2000
    }

    pub(crate) fn body(&self) -> &[u8] {
        &self.bytes[self.body.clone()]
    }
}

/// Returns the program with these arguments and pipes for its output, for a node with this HTTP address.
pub(crate) fn piped(node: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program());
    command
        .args(arguments)
        .args(["--node", node, "-u", "guest", "-p", "guest"])
        .env("XDG_CONFIG_HOME", "/nowhere");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// A backup to standard output that waits in its first large page, because the test does not read the pipe.
pub(crate) struct HeldBackup {
    child: Child,
    start: Vec<u8>,
}

impl HeldBackup {
    pub(crate) fn start(node: &str, options: &[&str]) -> Self {
        let mut child =
            piped(node, &[&["backup", "-"], options].concat()).spawn().expect("the program starts");
        let mut start = vec![0; 100_000];
        child.stdout.as_mut().expect("a pipe").read_exact(&mut start).expect("the first messages");
        Self { child, start }
    }

    /// Lets the backup continue. Returns its output, or else its error.
    pub(crate) fn finish(self) -> Result<BackupFile, String> {
        let (output, file) = (self.child.wait_with_output().expect("the program ends"), BackupFile::new());
        std::fs::write(&file.path, [self.start, output.stdout].concat()).expect("a file");
        if output.status.success() {
            Ok(file)
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    }
}

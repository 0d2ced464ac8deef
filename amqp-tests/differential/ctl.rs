//! Compares the output and the exit codes of Warren's `rabbitmqctl` with those of RabbitMQ in `rabbitmqctl.txt`.
//!
//! To record them again, start a new RabbitMQ as `rabbit@localhost`, put its tools into `PATH`, and run the test with
//! `WARREN_TEST_RABBITMQCTL=record`.

use std::process::Command;
use std::time::Duration;

use crate::support::container::Container;
use crate::support::program::output_of;
use crate::support::repository;

const FILE: &str = "amqp-tests/differential/rabbitmqctl.txt";
/// RabbitMQ continues an import after the end of its command.
const IMPORT_TIME: Duration = Duration::from_secs(2);

/// Runs a command, and returns its output and exit code as lines of the file.
fn run(mut shell: Command, command: &str, node: &str) -> Vec<String> {
    let output = output_of(shell.args(["-c", command]), "");
    let lines = output.out.lines().map(|line| format!("|{}", line.replace(node, "NODE")));
    lines.chain((output.code != 0).then(|| format!("[exit {}]", output.code))).collect()
}

fn is_recorded(line: &str) -> bool {
    line.starts_with(['|', '['])
}

/// RabbitMQ lists objects in any order. In JSON, all but the first begin with a comma.
fn in_any_order(lines: &[String]) -> Vec<String> {
    let mut lines: Vec<_> = lines.iter().map(|line| line.replacen("|,{", "|{", 1)).collect();
    lines.sort();
    lines
}

/// Returns the recorded lines of a step, with its deliberate differences.
fn expected(step: &[&str]) -> Vec<String> {
    let mut lines: Vec<_> = step.iter().filter(|line| is_recorded(line)).map(ToString::to_string).collect();
    for line in step.iter().filter(|line| line.starts_with(['-', '+'])) {
        assert!(step.iter().any(|line| line.starts_with('!')), "a difference needs a reason: {line}");
        match line.split_at(1) {
            ("+", added) => lines.push(added.to_owned()),
            (_, missing) => drop(lines.remove(lines.iter().position(|line| line == missing).expect(missing))),
        }
    }
    lines
}

fn record(head: &str, steps: &[Vec<&str>]) {
    let mut text = head.to_owned();
    for step in steps {
        let recorded = run(Command::new("sh"), step[0], "rabbit@localhost");
        let differences = step[1..].iter().copied().filter(|line| !is_recorded(line));
        let lines: Vec<_> =
            [step[0]].into_iter().chain(recorded.iter().map(String::as_str)).chain(differences).collect();
        text += &format!("\n$ {}", lines.join("\n"));
        if step[0].contains("import_definitions") {
            std::thread::sleep(IMPORT_TIME);
        }
    }
    std::fs::write(repository().join(FILE), text + "\n").expect("the file can be written");
}

#[test]
fn rabbitmqctl_prints_what_rabbitmq_prints_except_for_listed_differences() {
    let text = std::fs::read_to_string(repository().join(FILE)).unwrap();
    let mut parts = text.split("\n$ ");
    let head = parts.next().unwrap();
    let steps: Vec<Vec<_>> = parts.map(|step| step.lines().collect()).collect();
    assert!(steps.len() > 100);
    if std::env::var("WARREN_TEST_RABBITMQCTL").is_ok_and(|mode| mode == "record") {
        return record(head, &steps);
    }
    let mut container = Container::new();
    container.set("WARREN_NODE__NAME", "own-node");
    container.start();
    let mut problems = Vec::new();
    for step in &steps {
        let (actual, expected) = (run(container.shell(), step[0], "own-node"), expected(&step[1..]));
        if in_any_order(&actual) != in_any_order(&expected) {
            problems.push(format!(
                "$ {}\nexpected:\n{}\nactual:\n{}",
                step[0],
                expected.join("\n"),
                actual.join("\n")
            ));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n\n"));
}

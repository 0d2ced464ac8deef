//! Differential tests: scripts of methods and frames are sent to Warren, and its answers are compared with
//! the recorded answers of RabbitMQ 3.10.8 (Debian 12).
//!
//! `scripts/*.txt` contain the steps, each followed by the answers of RabbitMQ. `differences.txt` lists the
//! deliberate differences with their reasons. The test fails for unlisted differences and for obsolete
//! entries.
//!
//! RabbitMQ is needed only with the variable `WARREN_TEST_RABBITMQ`: `check` compares its answers with the
//! recorded ones, `record` replaces them in all scripts, and `record:queue` only in `scripts/queue.txt`.
//!
//! `ctl` does the same for the output of `rabbitmqctl`.

mod ctl;
mod differences;
mod literal;
mod mask;
mod methods;
mod player;
mod rabbitmq;
mod script;
mod wire;

use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use differences::{Difference, report};
use player::play;
use rabbitmq::RabbitMq;
use script::{Group, Script};

use crate::support::through_cluster;
use crate::support::wire::Broker;

/// Brokers used in parallel.
const BROKERS: usize = 3;

#[test]
fn warren_answers_like_rabbitmq_except_for_listed_differences() {
    let scripts = all_scripts();
    let listed = Difference::all();
    let (next, problems) = (AtomicUsize::new(0), Mutex::new(check_titles(&scripts, &listed)));
    std::thread::scope(|scope| {
        for _ in 0..BROKERS {
            scope.spawn(|| {
                let Some(broker) = Broker::own() else { return };
                while let Some((title, script)) = scripts.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let found = compare(&broker, title, script, &listed);
                    problems.lock().expect("no thread panicked").extend(found);
                }
            });
        }
    });
    let problems = problems.into_inner().expect("no thread panicked");
    assert!(problems.is_empty(), "{} problems:\n{}", problems.len(), problems.join("\n"));
}

/// Runs one script on Warren. Returns unexpected answers as text.
fn compare(broker: &Broker, title: &str, script: &Script, listed: &[Difference]) -> Vec<String> {
    let mut problems = Vec::new();
    let recorded: Vec<_> = script.steps.iter().map(|step| step.answers.clone()).collect();
    let difference = listed.iter().find(|difference| difference.title == title);
    let expected = difference
        .map_or_else(|| recorded.clone(), |difference| difference.expected_answers(script, &mut problems));
    // The scripts of the group `queue` test exclusive queues. The others use them only because they clean up after themselves.
    let is_replicated = through_cluster::is_enabled() && !title.starts_with("queue: ");
    let played = if is_replicated { &with_durable_queues(script) } else { script };
    let answers = play(broker.address(), played, Some(&expected));
    if answers != expected {
        let problem = match difference {
            None => "unlisted difference",
            Some(_) if answers == recorded => "listed difference no longer exists",
            Some(_) => "other difference than listed",
        };
        problems.push(format!("{problem}:\n{}", report(title, script, &answers)));
    }
    problems
}

/// Returns the script with durable queues instead of exclusive ones, which in a cluster would be on the client's node.
fn with_durable_queues(script: &Script) -> Script {
    let mut script = script.clone();
    // A queue that is both durable and exclusive is so on purpose.
    let is_scratch = |line: &str| line.contains("queue.declare") && !line.contains("durable=true");
    for step in script.steps.iter_mut().filter(|step| is_scratch(&step.line)) {
        step.line = step.line.replace("exclusive=true", "durable=true");
    }
    script
}

/// Returns duplicate titles of scripts, and differences without a script or a reason.
fn check_titles(scripts: &[(String, Script)], listed: &[Difference]) -> Vec<String> {
    let mut titles = HashSet::new();
    let mut problems: Vec<_> = scripts
        .iter()
        .filter(|(title, _)| !titles.insert(title.as_str()))
        .map(|(title, _)| format!("duplicate script {title:?}"))
        .collect();
    let mut seen = HashSet::new();
    for difference in listed {
        let title = difference.title.as_str();
        if !titles.contains(title) || !seen.insert(title) {
            problems.push(format!("differences.txt: missing script or duplicate entry: {title:?}"));
        }
        if difference.reason.trim().is_empty() {
            problems.push(format!("differences.txt: missing reason: {title:?}"));
        }
    }
    problems
}

#[test]
fn rabbitmq_gives_the_recorded_answers() {
    let mode = std::env::var("WARREN_TEST_RABBITMQ").unwrap_or_default();
    if mode.is_empty() {
        return crate::support::skip::skip("it needs RabbitMQ and the variable WARREN_TEST_RABBITMQ");
    }
    assert!(RabbitMq::is_installed(), "Debian's rabbitmq-server is not installed");
    let rabbitmq = RabbitMq::start();
    if let Some(groups) = mode.strip_prefix("record") {
        record(&rabbitmq.address, groups.trim_start_matches(':'));
        return;
    }
    let mut problems = Vec::new();
    for (title, script) in all_scripts() {
        let recorded: Vec<_> = script.steps.iter().map(|step| step.answers.clone()).collect();
        let answers = play(&rabbitmq.address, &script, Some(&recorded));
        if answers != recorded {
            problems.push(report(&title, &script, &answers));
        }
    }
    assert!(problems.is_empty(), "RabbitMQ gives other answers than recorded:\n{}", problems.join("\n"));
}

/// Records the answers for all groups whose names start with `prefix`.
fn record(address: &str, prefix: &str) {
    for mut group in Group::all().into_iter().filter(|group| group.name().starts_with(prefix)) {
        for script in &mut group.scripts {
            let answers = play(address, script, None);
            for (step, answers) in script.steps.iter_mut().zip(answers) {
                step.answers = answers;
            }
        }
        group.write();
    }
}

/// Returns all scripts with their full titles, such as "queue: A missing queue".
fn all_scripts() -> Vec<(String, Script)> {
    let titled = |group: Group| {
        let name = group.name();
        let scripts = group.scripts.into_iter();
        scripts.map(move |script| (format!("{name}: {}", script.title), script)).collect::<Vec<_>>()
    };
    Group::all().into_iter().flat_map(titled).collect()
}

#[test]
fn steps_and_values_can_be_parsed_and_formatted() {
    let line = r##"b:2 3x basic.publish key=q body="a \"#\"" properties={headers={a=l:5, b=[1, "x", void], c=d:1.5}}"##;
    let step = script::Step { line: line.to_owned(), answers: Vec::new() }.parse();
    assert_eq!((step.connection, step.channel, step.times), ('b', 2, 3));
    assert_eq!(step.verb, "basic.publish");
    assert_eq!(step.fields["body"].text(), "a \"#\"");
    let shown = literal::show(&step.fields["properties"].table().remove(0).1);
    assert_eq!(shown, r#"{a=l:5, b=[1, "x", void], c=d:1.5}"#);
    assert_eq!(literal::Reader::new(&shown).literal().table().len(), 3);
}

#[test]
fn generated_names_times_and_ports_are_masked() {
    let cases = [
        ("queue=\"amq.gen-Ab_1-2\" messages=0", "queue=\"amq.gen-*\" messages=0"),
        ("time=T:1700000000}", "time=T:*}"),
        ("from 127.0.0.1:4711 to 127.0.0.1:5672", "from 127.0.0.1:* to 127.0.0.1:*"),
        ("reply-to=\"amq.rabbitmq.reply-to.g1h=.A/+=\"", "reply-to=\"amq.rabbitmq.reply-to.*\""),
        ("no queue 'amq.gen-'", "no queue 'amq.gen-'"),
    ];
    for (line, masked) in cases {
        assert_eq!(mask::mask_line(line), masked);
    }
}

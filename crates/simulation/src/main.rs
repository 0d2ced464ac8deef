//! The simulation of the whole broker: real nodes on simulated machines, clients that speak AMQP and HTTP, and a model
//! written from the documents. `docs/internals/testing.md` explains it, and `scripts/simulate` runs it. Without the
//! feature `simulation`, the same clients and model test processes of the program.
//!
//! - `scenario`: a run as data; `generator`: makes one from a seed; `shrink`: shortens one that fails
//! - `phases`: start, operations and end of a run; `run`, `faults`: execute the operations
//! - `machines`: run the nodes; `client`, `dialogues`, `backups`, `credit`, `federation`, `http`, `wire`: talk to them
//! - `model`: decides whether what the clients observe is allowed
//! - `../found/`: scenarios of faults that the simulation has found; `../mutants/`: faults that it must find
//!
//! ```text
//! WARREN_SIMULATION_FIRST=n      first seed
//! WARREN_SIMULATION_SEEDS=n      number of seeds
//! WARREN_SIMULATION_FILE=path    runs this scenario instead
//! WARREN_SIMULATION_TRACE=filter prints the logs of clients and nodes, such as `debug`
//! WARREN_SIMULATION_ON_FAILURE=x `shrink` the first failing seed (default), `stop` there, or `continue`
//! ```

#![cfg_attr(feature = "fuzz", no_main)]
#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test, which prints why")]
#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "numbers in the simulation are small"
)]

mod backups;
mod client;
mod credit;
mod dialogues;
mod faults;
mod federation;
mod generator;
mod http;
mod machines;
mod model;
mod phases;
#[cfg(feature = "simulation")]
#[path = "../fuzz/replay.rs"]
mod replay;
mod run;
mod scenario;
#[cfg(feature = "simulation")]
mod shrink;
mod wire;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use generator::generate;
use scenario::Scenario;
use warren_test_support::{codec, props};

/// The system's allocator makes a seed a tenth slower.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[test]
#[cfg(feature = "simulation")]
fn random_scenarios_pass() {
    if let Some(file) = variable("FILE") {
        let scenario = Scenario::from_text(&fs::read_to_string(&file).unwrap());
        let Some(problem) = phases::run(&scenario).result.problem else { return };
        println!("scenario {file} fails: {problem}");
        panic!("the scenario has failed");
    }
    let (first, count) = (number("FIRST", 1), number("SEEDS", 100));
    let (mut confirmed, mut deliveries, mut failed) = (0, 0, 0);
    let mut tally = std::collections::BTreeMap::<_, u64>::new();
    for seed in first..first + count {
        let scenario = generate(seed);
        if variable("TRACE").is_some() {
            print!("# seed {seed}\n{}", scenario.to_text());
        }
        let watchdog = watch(seed);
        let report = phases::run(&scenario);
        drop(watchdog);
        (confirmed, deliveries) =
            (confirmed + report.result.confirmed, deliveries + report.result.deliveries);
        let marks = report.marks.iter().map(|mark| (format!("mark {mark}"), 1));
        marks.chain(report.result.tally).for_each(|(name, count)| *tally.entry(name).or_default() += count);
        let Some(problem) = report.result.problem else { continue };
        println!("seed {seed} with {} nodes fails: {problem}", scenario.setup.nodes);
        failed += 1;
        let on_failure = variable("ON_FAILURE").unwrap_or_else(|| "shrink".to_owned());
        assert_ne!(on_failure, "stop");
        println!("to repeat it: scripts/simulate --seed {seed}");
        if on_failure == "shrink" {
            let short = shrink::shrink(&scenario, &problem);
            let problem = phases::run(&short).result.problem.unwrap();
            panic!(
                "seed {seed} fails; as a file for crates/simulation/found/:\n# {problem}\n{}",
                short.to_text()
            );
        }
    }
    println!("{count} seeds: {confirmed} confirmed messages, {deliveries} deliveries");
    tally.iter().for_each(|(name, count)| println!("tally\t{name}\t{count}"));
    assert_eq!(failed, 0, "seeds have failed");
}

/// Ends the process unless the returned sender is dropped in time. The scheduler cannot notice a loop within one step.
#[cfg(feature = "simulation")]
#[expect(clippy::disallowed_methods, reason = "this thread is not part of the simulated world")]
fn watch(seed: u64) -> std::sync::mpsc::Sender<()> {
    use std::io::Write;
    use std::sync::mpsc::{RecvTimeoutError, channel};

    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        if receiver.recv_timeout(std::time::Duration::from_secs(300)) == Err(RecvTimeoutError::Timeout) {
            // The test harness would hold back the output of `println!`.
            let _ = writeln!(
                std::io::stdout(),
                "seed {seed} with a step that never ends fails: see the log of `scripts/simulate --seed {seed}`"
            );
            std::process::abort();
        }
    });
    sender
}

#[test]
#[cfg(feature = "simulation")]
fn faults_that_were_found_stay_fixed() {
    let failing = |file: PathBuf| {
        let problem = phases::run(&Scenario::from_text(&fs::read_to_string(&file).unwrap())).result.problem?;
        Some(format!("{}: {problem}", file.display()))
    };
    assert_eq!(files_in("found").into_iter().filter_map(failing).collect::<Vec<_>>(), Vec::<String>::new());
}

/// Delays, times to live and a retry delay end while consumers are waiting. Real time is too noisy for so tight a limit.
#[test]
#[cfg(feature = "simulation")]
fn timers_fire_on_time() {
    for nodes in [1, 3] {
        let mut scenario = Scenario::from_text(include_str!("timers.jsonl"));
        scenario.setup.nodes = nodes;
        let outcome = phases::run(&scenario).result;
        assert_eq!((outcome.problem, outcome.deliveries), (None, 14));
        assert!(outcome.late_ms <= 20, "{} ms late with {nodes} nodes", outcome.late_ms);
    }
}

/// The fuzz target `operations`: libFuzzer chooses the requests for one node without faults.
#[cfg(feature = "simulation")]
fn run_operations(input: &[u8]) {
    let scenario = generator::from_bytes(input);
    if let Some(problem) = phases::run(&scenario).result.problem {
        panic!(
            "as a file for crates/simulation/found/:\n# {problem}\n{}",
            shrink::shrink(&scenario, &problem).to_text()
        );
    }
}

#[cfg(feature = "fuzz")]
libfuzzer_sys::fuzz_target!(|input: &[u8]| run_operations(input));

#[test]
#[cfg(feature = "simulation")]
fn operations_that_fuzzing_has_collected_pass() {
    replay::replay("operations", run_operations);
}

#[test]
#[cfg(feature = "simulation")]
fn a_seed_gives_the_same_bytes_on_all_sockets_and_disks() {
    let count = number("REPEATED", 20);
    for seed in 1..=count {
        let [first, second] = [(); 2].map(|()| phases::run(&generate(seed)).fingerprint);
        assert_eq!(first, second, "seed {seed}");
    }
}

/// Most of a run is waiting, so several run at once. RabbitMQ has only one vhost for them.
#[test]
#[cfg(not(feature = "simulation"))]
fn scenarios_pass_with_real_processes() {
    use generator::real_time::{for_rabbitmq, for_the_program};

    let is_rabbitmq = variable("RABBITMQ").is_some();
    let run = |seed| {
        let scenario =
            if is_rabbitmq { for_rabbitmq(generate(seed)) } else { for_the_program(generate(seed)) };
        let phases::Outcome { problem, confirmed, deliveries, late_ms, tally } =
            phases::run(&scenario).result;
        let rules = tally.iter().filter(|(name, count)| name.starts_with("rule") && *count > 0).count();
        println!(
            "seed {seed}: {confirmed} confirmed messages, {deliveries} deliveries, {rules} rules, waits of up to {late_ms} ms"
        );
        Some(format!("seed {seed} with {} nodes fails: {}", scenario.setup.nodes, problem?))
    };
    let first = number("FIRST", 1);
    let seeds: Vec<_> = (first..first + number("SEEDS", 8)).collect();
    let mut problems = Vec::new();
    for seeds in seeds.chunks(if is_rabbitmq { 1 } else { 8 }) {
        std::thread::scope(|scope| {
            let runs: Vec<_> = seeds.iter().map(|seed| scope.spawn(move || run(*seed))).collect();
            problems.extend(runs.into_iter().filter_map(|run| run.join().unwrap()));
        });
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn a_scenario_survives_its_text() {
    for scenario in (1..=20).map(generate) {
        assert_eq!(Scenario::from_text(&scenario.to_text()), scenario);
    }
}

/// A quote is a comment with the path of a Markdown file, a colon, and the text in double quotes.
#[test]
fn the_documents_contain_the_sentences_that_the_model_quotes() {
    let words =
        |text: &str| text.split_whitespace().filter(|word| *word != ">").collect::<Vec<_>>().join(" ");
    let mut quotes = 0;
    for file in [files_in("src"), files_in("src/model")].concat().into_iter().filter(|file| file.is_file()) {
        for line in fs::read_to_string(file).unwrap().lines() {
            let Some((name, quote)) = line.trim_start_matches([' ', '/']).split_once(".md: \"") else {
                continue;
            };
            let document =
                fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../{name}.md")))
                    .unwrap();
            assert!(
                words(&document).contains(&words(quote.trim_end_matches('"'))),
                "{name}.md lacks: {quote}"
            );
            quotes += 1;
        }
    }
    assert!(quotes > 10, "only {quotes} quotes were recognised");
}

fn files_in(folder: &str) -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder);
    let files: BTreeSet<_> = fs::read_dir(folder).unwrap().map(|file| file.unwrap().path()).collect();
    files.into_iter().collect()
}

#[expect(clippy::disallowed_methods, reason = "seeds are chosen by environment variables")]
fn variable(name: &str) -> Option<String> {
    std::env::var(format!("WARREN_SIMULATION_{name}")).ok()
}

fn number(name: &str, default: u64) -> u64 {
    variable(name).map_or(default, |text| text.parse().unwrap())
}

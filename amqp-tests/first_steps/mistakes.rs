//! The answers of the command line to the first mistakes of a newcomer.

use crate::support::certificates::Folder;
use crate::support::program::run;

#[test]
fn guesses_at_starting_and_stopping_lead_to_the_command_server() {
    for guess in [&["start"][..], &["run", "--bind", "x"], &["restart"], &["--config", "warren.toml"]] {
        let output = run(&[], guess, "");
        assert!(output.code == 1 && output.err.contains("'warren server"), "{guess:?}: {}", output.err);
        assert!(!output.err.contains("similar"), "{guess:?}: {}", output.err);
    }
    assert!(run(&[], &["add_user", "ann"], "").err.contains("rabbitmqctl"));
    assert!(run(&[], &["stauts"], "").err.contains("'status'"), "a misspelled command is still corrected");
}

#[test]
fn a_configuration_of_rabbitmq_leads_to_the_converter() {
    let folder = Folder::new();
    for (name, text, is_for_rabbitmq) in [
        ("rabbitmq.conf", "default_user = ann", true),
        ("10-ports.conf", "listeners.tcp.default = 5672", true),
        ("advanced.config", "[{rabbit, []}].", true),
        ("warren.conf", "[listener]\nport = 5672", false),
        ("warren.toml", "listener.port = 5672", false),
    ] {
        let file = folder.put(name, text).display().to_string();
        for command in [["server", "--config", &file], ["config", "check", &file]] {
            let output = run(&[], &command, "");
            let names_converter = output.err.contains("warren config from-rabbitmq");
            assert_eq!((output.code, names_converter), (1, is_for_rabbitmq), "{}", output.err);
        }
    }
}

//! The costs of an ordinary broker.

use std::process::Command;

use crate::support::broker::Broker;

#[test]
fn an_empty_data_directory_is_small() {
    let Some(mut broker) = Broker::own() else { return };
    for _ in 0..2 {
        let output = Command::new("du").arg("-sk").arg(broker.data_dir()).output().expect("du starts").stdout;
        let kib = String::from_utf8_lossy(&output)
            .split_whitespace()
            .next()
            .and_then(|kib| kib.parse::<u64>().ok());
        assert!(kib.is_some_and(|kib| kib < 5 * 1024), "{kib:?} KiB");
        broker.kill();
        broker.restart();
    }
}

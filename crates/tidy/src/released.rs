//! The golden files of released formats never change.

use std::process::Command;

use crate::files::root;

/// The sums of those files, as `sha256sum` prints them in the root of the repository.
const SUMS: &str = "amqp-tests/fixtures/released.sha256";

/// These files stand for the data that users have. If they were written again after a change of a format, the tests that
/// read them would still pass, although the program could no longer read that data.
#[test]
fn the_golden_files_of_released_formats_are_unchanged() {
    let checked = Command::new("sha256sum")
        .args(["--check", "--quiet", "--strict", SUMS])
        .current_dir(root())
        .output()
        .expect("this test needs the command sha256sum");
    assert!(
        checked.status.success(),
        "files in {SUMS} differ or are missing. Restore them from git, and make the change in a new format version.\n{}{}",
        String::from_utf8_lossy(&checked.stdout),
        String::from_utf8_lossy(&checked.stderr)
    );
}

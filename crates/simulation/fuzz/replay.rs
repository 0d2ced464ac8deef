//! The inputs that fuzzing has collected: one file per target, in which each input follows its length, a big-endian `u16`.

use std::path::Path;

/// Fails with the first input for which `target` panics.
pub(crate) fn replay(name: &str, target: impl Fn(&[u8]) + std::panic::RefUnwindSafe) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("corpus/{name}.bin"));
    let corpus = std::fs::read(file).unwrap();
    let (mut rest, mut count) = (corpus.as_slice(), 0);
    while let Some((length, after)) = rest.split_first_chunk() {
        let input;
        (input, rest) = after.split_at(u16::from_be_bytes(*length).into());
        let passes = std::panic::catch_unwind(|| target(input)).is_ok();
        assert!(passes, "the target {name} fails with \"{}\"", input.escape_ascii());
        count += 1;
    }
    assert!(count >= 10, "the target {name} has only {count} inputs");
}

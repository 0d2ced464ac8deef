//! Masks the parts of answers that differ in each run: generated names, times and ports.

/// Returns the line with generated names, times and ports replaced by `*`.
pub(crate) fn mask_line(line: &str) -> String {
    let mut line = line.to_owned();
    for prefix in ["amq.gen-", "amq.ctag-", "amq.rabbitmq.reply-to."] {
        line = mask_after(&line, prefix, "*", |c| c.is_ascii_alphanumeric() || "-_=+/.".contains(c));
    }
    line = mask_after(&line, "=T:", "*", |c| c.is_ascii_digit());
    mask_after(&line, "127.0.0.1:", "*", |c| c.is_ascii_digit())
}

/// Replaces the characters after each `prefix` by `mask`, as long as `is_masked` is true for them.
fn mask_after(line: &str, prefix: &str, mask: &str, is_masked: impl Fn(char) -> bool) -> String {
    let mut pieces = line.split(prefix);
    let mut out = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let rest = piece.trim_start_matches(&is_masked);
        out += prefix;
        out += if rest.len() < piece.len() { mask } else { "" };
        out += rest;
    }
    out
}

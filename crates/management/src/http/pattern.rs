//! Regular expressions in requests that filter objects by name.

use std::borrow::Cow;
use std::time::Duration;

use tokio::time::Instant;
use warren_broker::policy::Pattern;
use warren_platform::task;

use super::error::ApiError;

/// Limit for all names together, because the other requests of the user wait.
const FILTER_TIMEOUT: Duration = Duration::from_millis(500);

/// A regular expression that can match anywhere in a name.
#[derive(Debug)]
pub struct NamePattern(Pattern);

impl NamePattern {
    /// Compiles the expression.
    ///
    /// # Errors
    /// 400 if the expression is invalid or too large.
    pub fn new(text: &str) -> Result<Self, ApiError> {
        Pattern::new(text.to_owned()).map(Self).map_err(ApiError::bad_request)
    }

    /// Like [`new`](Self::new), but ignores case.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn case_insensitive(text: &str) -> Result<Self, ApiError> {
        Self::new(&format!("(?i){text}"))
    }

    /// Keeps the items whose names match. Other requests continue on another thread meanwhile. The caller must
    /// not hold a lock of the node.
    ///
    /// # Errors
    /// 400 if the filter takes too long.
    pub fn retain<T>(
        &self,
        items: &mut Vec<T>,
        name: impl Fn(&T) -> Option<Cow<'_, str>>,
    ) -> Result<(), ApiError> {
        task::block_in_place(|| {
            let started = Instant::now();
            let is_timed_out = || started.elapsed() > FILTER_TIMEOUT;
            let matches = |name: Cow<'_, str>| self.0.matches(&name);
            items.retain(|item| !is_timed_out() && name(item).is_some_and(matches));
            if is_timed_out() {
                return Err(ApiError::bad_request(
                    "the regular expression takes too long, use a simpler one",
                ));
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keep(pattern: &str, mut names: Vec<String>) -> Result<Vec<String>, ApiError> {
        let pattern = NamePattern::case_insensitive(pattern)?;
        pattern.retain(&mut names, |name| Some(name.into())).map(|()| names)
    }

    #[test]
    fn a_pattern_matches_anywhere_and_can_ignore_case() {
        let names = || ["Orders", "orders.dead", "mail"].map(str::to_owned).to_vec();
        let mut exact = names();
        NamePattern::new("^ord").unwrap().retain(&mut exact, |name| Some(name.into())).unwrap();
        assert_eq!(exact, ["orders.dead"]);
        assert_eq!(keep("^ORD.*s$", names()).unwrap(), ["Orders"]);
        assert_eq!(keep("", names()).unwrap(), names());
        assert!(keep("(", names()).is_err());
    }

    #[test]
    fn a_pattern_that_needs_much_memory_is_refused() {
        let error = keep(r"(\w{100}){100}", Vec::new()).unwrap_err();
        assert!(error.reason.to_string().contains("too much memory"));
    }

    #[test]
    fn other_requests_continue_while_names_are_matched() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let threads = runtime.handle().clone();
        let filter = runtime.spawn(async move {
            let _ = NamePattern::new("").unwrap().retain(&mut vec![()], |()| {
                let (sender, receiver) = std::sync::mpsc::channel();
                threads.spawn(async move { sender.send(()) });
                receiver.recv_timeout(Duration::from_secs(10)).expect("the other task runs");
                None
            });
        });
        runtime.block_on(filter).unwrap();
    }

    #[test]
    fn a_pattern_that_would_take_minutes_is_cancelled() {
        let names = (0..100_000).map(|number| format!("{}{number}", "a".repeat(60))).collect();
        let started = Instant::now();
        let error = keep(r"(.*)(.*)(.*)(.*)\1\2\3\4#", names).unwrap_err();
        assert!(error.reason.to_string().contains("too long"));
        assert!(started.elapsed() < Duration::from_secs(20));
    }
}

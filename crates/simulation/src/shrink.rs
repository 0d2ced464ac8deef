//! Reduces a failing scenario to a short one with the same kind of problem.

use crate::phases::run;
use crate::scenario::{Op, Scenario};

/// Each attempt is a whole run.
const ATTEMPTS_MAX: usize = 600;
/// Removing an operation shifts all later timing, so a race may need another order of tasks to appear again.
const SEEDS_PER_CANDIDATE: u64 = 2;

/// Returns the words of a problem up to its details.
pub(crate) fn kind_of(problem: &str) -> String {
    let summary = problem.split([':', '(']).next().unwrap_or_default();
    summary.chars().filter(|character| !character.is_ascii_digit()).collect()
}

struct Shrinker {
    best: Scenario,
    kind: String,
    attempts: usize,
}

pub(crate) fn shrink(scenario: &Scenario, problem: &str) -> Scenario {
    let mut shrinker = Shrinker { best: scenario.clone(), kind: kind_of(problem), attempts: 0 };
    loop {
        let before = shrinker.best.clone();
        shrinker.remove_ops();
        shrinker.simplify();
        if shrinker.best == before {
            return before;
        }
    }
}

impl Shrinker {
    /// Keeps a change if the scenario still fails.
    fn attempt(&mut self, change: impl Fn(&mut Scenario)) -> bool {
        let mut candidate = self.best.clone();
        change(&mut candidate);
        for _ in 0..SEEDS_PER_CANDIDATE {
            if candidate == self.best || self.attempts == ATTEMPTS_MAX {
                break;
            }
            self.attempts += 1;
            if run(&candidate).result.problem.is_some_and(|problem| kind_of(&problem) == self.kind) {
                self.best = candidate;
                return true;
            }
            candidate.setup.seed = candidate.setup.seed.wrapping_add(1);
        }
        false
    }

    fn remove_ops(&mut self) {
        let mut count = self.best.ops.len().div_ceil(2);
        while count > 0 {
            let mut end = self.best.ops.len();
            while end > 0 {
                let start = end.saturating_sub(count);
                self.attempt(|scenario| drop(scenario.ops.drain(start..end)));
                end = start;
            }
            count /= 2;
        }
    }

    fn simplify(&mut self) {
        for at in 0..self.best.ops.len() {
            for divisor in [u32::MAX, 4] {
                self.attempt(|scenario| {
                    if let Op::Publish(publish) = &mut scenario.ops[at] {
                        publish.count = publish.count.div_ceil(divisor);
                    }
                });
            }
        }
        for queue in 0..self.best.setup.queues.len() {
            for at in (0..self.best.setup.queues[queue].features.len()).rev() {
                self.attempt(|scenario| _ = scenario.setup.queues[queue].features.remove(at));
            }
            self.attempt(|scenario| scenario.setup.queues[queue].bound_to.clear());
        }
        self.attempt(|scenario| scenario.setup.restarts_at_end = false);
    }
}

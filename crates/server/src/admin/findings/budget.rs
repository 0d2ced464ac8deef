//! Limits the work of one examination in each vhost, whose users choose how many objects there are to search.

use std::collections::BTreeMap;
use std::sync::Arc;

use warren_broker::advised_command::AdvisedCommand;
use warren_broker::exchange::Steps;
use warren_broker::topology::Topology;

use super::report::{Advice, Report};
use super::{FindingKind, ObjectType};

/// Together about half a second of one core. The first is enough for 100,000 queues with bindings and some arguments.
const RULE_STEPS: usize = 10_000_000;
const HINT_STEPS: usize = 2_000_000;

/// The remaining work for each vhost. A vhost that has used up its own takes none from the others.
pub(super) struct Budgets {
    by_vhost: BTreeMap<Arc<str>, Budget>,
    /// For statistics of a vhost that was deleted. There is nothing to search in it.
    deleted: Budget,
}

pub(super) struct Budget {
    /// For searches that decide whether there is a finding.
    pub(super) rules: Steps,
    /// For searches of similar names, which mostly improve its text.
    pub(super) hints: Steps,
}

impl Budgets {
    pub(super) fn new(topology: &Topology) -> Self {
        Self::with_steps(topology, RULE_STEPS, HINT_STEPS)
    }

    pub(super) fn with_steps(topology: &Topology, rules: usize, hints: usize) -> Self {
        let budget = || Budget { rules: Steps::new(rules), hints: Steps::new(hints) };
        Self {
            by_vhost: topology.vhosts().into_iter().map(|vhost| (vhost, budget())).collect(),
            deleted: budget(),
        }
    }

    pub(super) fn of(&self, vhost: &str) -> &Budget {
        self.by_vhost.get(vhost).unwrap_or(&self.deleted)
    }

    /// Reports the vhosts that were not examined completely, because a short list of findings would otherwise look healthy.
    pub(super) fn report_exceeded(&self, report: &mut Report) {
        for (vhost, _) in self.by_vhost.iter().filter(|(_, budget)| budget.rules.is_exceeded()) {
            report.add(FindingKind::UnexaminedVhost, (ObjectType::Vhost, Some(vhost), vhost), "", || {
                Advice {
                    summary: "The vhost is too large to check completely.".to_owned(),
                    evidence:
                        "The checks reached their work limit, so findings about routing and settings may \
                         be missing."
                            .to_owned(),
                    remedy: "Delete unused bindings, exchanges and policies, or split the vhost.".to_owned(),
                    command: AdvisedCommand::ListExchanges { vhost }.line(),
                    since_ms: None,
                }
            });
        }
    }
}

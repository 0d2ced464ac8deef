//! Collects findings, without those that operators have asked to ignore.

use std::collections::BTreeMap;

use warren_broker::advised_command::{AdvisedCommand, CommandLine};
use warren_broker::policy::Pattern;
use warren_broker::readable;
use warren_broker::spelling::nearest_setting;
use warren_broker::topology::{QueueEntry, Topology};
use warren_node::base::statistics::ConsumerDetails;

use super::{Finding, FindingKind, FindingObject, ObjectType, Severity};

/// The global parameter that maps kinds of findings to patterns for the names of objects.
const IGNORED: &str = "ignored-findings";
/// Maximum number of findings of one kind and severity in one vhost. One policy can affect 100,000 queues.
const FINDINGS_PER_KIND_MAX: usize = 100;
/// Stands for the beginning of a finding until the time of the examination is known.
const UNKNOWN_MS: u64 = u64::MAX;

/// The type, vhost and name of an object.
pub(super) type Object<'a> = (ObjectType, Option<&'a str>, &'a str);

pub(super) fn queue(entry: &QueueEntry) -> Object<'_> {
    (ObjectType::Queue, Some(&entry.vhost), &entry.name)
}

/// The texts of a finding.
#[derive(Default)]
pub(super) struct Advice {
    pub(super) summary: String,
    pub(super) evidence: String,
    /// Never contains a name: the web UI shows text between backticks as a command.
    pub(super) remedy: String,
    pub(super) command: Option<CommandLine>,
    /// Set if the evidence shows when the problem began. Otherwise it began when it was first found.
    pub(super) since_ms: Option<u64>,
}

#[derive(Clone)]
pub(super) struct Report {
    ignored: BTreeMap<FindingKind, Pattern>,
    /// The positions in `findings`.
    listed: BTreeMap<(FindingKind, Severity, Option<String>), Vec<usize>>,
    findings: Vec<Finding>,
}

impl Report {
    pub(super) fn new(topology: &Topology) -> Self {
        let mut report = Self { ignored: BTreeMap::new(), listed: BTreeMap::new(), findings: Vec::new() };
        match topology.parameter(IGNORED).map(parse_ignored).transpose() {
            Ok(ignored) => report.ignored = ignored.unwrap_or_default(),
            Err(evidence) => {
                report.add(
                    FindingKind::IneffectiveSetting,
                    (ObjectType::Parameter, None, IGNORED),
                    "",
                    || Advice {
                        summary: format!("The global parameter '{IGNORED}' has no effect."),
                        evidence,
                        remedy: r#"Set it to an object such as {"no_consumers": "^audit$"}, or delete it."#
                            .to_owned(),
                        command: AdvisedCommand::DeleteGlobalParameter { name: IGNORED }.line(),
                        since_ms: None,
                    },
                );
            }
        }
        report
    }

    pub(super) fn add(
        &mut self,
        kind: FindingKind,
        object: Object<'_>,
        topic: &str,
        advice: impl FnOnce() -> Advice,
    ) {
        self.add_or_note(true, kind, object, topic, advice);
    }

    /// Adds a finding that is only a note unless it `needs_action`.
    pub(super) fn add_or_note(
        &mut self,
        needs_action: bool,
        kind: FindingKind,
        object: Object<'_>,
        topic: &str,
        advice: impl FnOnce() -> Advice,
    ) {
        let (object_type, vhost, name) = (object.0, object.1.map(str::to_owned), object.2);
        let severity = if needs_action { kind.severity() } else { Severity::Note };
        if self.ignored.get(&kind).is_some_and(|names| names.matches(name)) {
            return;
        }
        let listed = self.listed.entry((kind, severity, vhost.clone())).or_default();
        if listed.len() >= FINDINGS_PER_KIND_MAX {
            return self.findings[listed[0]].omitted += 1;
        }
        listed.push(self.findings.len());
        let Advice { summary, evidence, remedy, command, since_ms } = advice();
        let (object, topic) = (FindingObject { object_type, vhost, name: name.to_owned() }, topic.to_owned());
        self.findings.push(Finding {
            kind,
            severity,
            object,
            topic,
            since_ms: since_ms.unwrap_or(UNKNOWN_MS),
            summary,
            evidence,
            remedy,
            command: command.as_ref().map(CommandLine::to_string),
            steps: command.unwrap_or_default().into_steps(),
            omitted: 0,
        });
    }

    pub(super) fn into_findings(mut self, now_ms: u64) -> Vec<Finding> {
        for finding in self.findings.iter_mut().filter(|finding| finding.since_ms == UNKNOWN_MS) {
            finding.since_ms = now_ms;
        }
        self.findings.sort_by(|one, other| one.key().cmp(&other.key()));
        self.findings.dedup_by(|one, other| one.key() == other.key());
        self.findings
    }
}

fn parse_ignored(json: &str) -> Result<BTreeMap<FindingKind, Pattern>, String> {
    let patterns: BTreeMap<String, String> = serde_json::from_str(json)
        .map_err(|_| "The value must be a JSON object whose values are strings.".to_owned())?;
    let parse = |(name, pattern): (String, String)| {
        let Some(kind) = FindingKind::ALL.iter().find(|kind| kind.name() == name) else {
            let nearest = nearest_setting(&name, FindingKind::ALL.iter().map(|kind| kind.name()));
            let hint = nearest.map(|kind| format!(" Did you mean '{kind}'?")).unwrap_or_default();
            return Err(format!("'{name}' is not a kind of finding.{hint}"));
        };
        Ok((
            *kind,
            Pattern::new(pattern)
                .map_err(|reason| format!("The pattern for '{name}' is invalid: {reason}"))?,
        ))
    };
    patterns.into_iter().map(parse).collect()
}

pub(super) fn messages(count: u64) -> String {
    readable::count(count, "message")
}

/// Names a consumer by its client's name, if it has one, and by its tag and address.
pub(super) fn consumer_name(consumer: &ConsumerDetails) -> String {
    let ConsumerDetails { tag, peer, .. } = consumer;
    match &consumer.client_name {
        Some(name) => format!("'{name}' (consumer '{tag}' at {peer})"),
        None => format!("consumer '{tag}' at {peer}"),
    }
}

/// Begins a sentence about a client with this name.
pub(super) fn client_subject(name: Option<&str>) -> String {
    name.map_or_else(|| "A client".to_owned(), |name| format!("The client '{name}'"))
}

//! Findings: what is wrong, on which object, since when, the evidence, and what to do.
//!
//! ```text
//! statistics of this node --> Survey --+
//!                                      +--> rules --> findings of now --> those that have lasted long enough
//!                           Topology --+
//! ```
//!
//! Each node examines the queues that it leads, its clients, its shovels and itself. A request merges the lists of all
//! nodes. A false alarm is a fault, so a state that may be intended is only a note.
//!
//! - `monitor`: the task that collects surveys, and remembers since when each finding has lasted
//! - `survey`: the input of the rules; `report`: their output, and the words that they share
//! - `budget`: limits the searches of the rules in each vhost
//! - `failures`, `queues`, `routing`, `features`, `settings`, `leaks`, `nodes`: the rules
//! - `waiting`: why a queue is waiting, as sentences

mod budget;
mod failures;
mod features;
mod leaks;
mod monitor;
mod nodes;
mod queues;
mod report;
mod routing;
mod settings;
mod survey;
#[cfg(test)]
mod tests;
mod waiting;

use serde::{Deserialize, Serialize};
use warren_broker::advised_command::CommandStep;
use warren_broker::topology::Topology;

use budget::Budgets;
pub(crate) use monitor::{Monitor, run};
use report::Report;
use survey::Survey;
pub use waiting::{Waiting, WaitingClient};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub kind: FindingKind,
    /// That of its kind, or [`Severity::Note`].
    pub severity: Severity,
    pub object: FindingObject,
    /// Tells apart findings of one kind about one object, such as two arguments.
    pub topic: String,
    /// Unix milliseconds. Within a node, the time of its own clock.
    pub since_ms: u64,
    /// One sentence that says what is wrong.
    pub summary: String,
    pub evidence: String,
    pub remedy: String,
    /// A command line that applies the remedy, or else shows more.
    pub command: Option<String>,
    /// The parts of `command`.
    pub steps: Vec<CommandStep>,
    /// The number of further findings of this kind and severity in the vhost, beyond the limit of the list.
    pub omitted: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FindingObject {
    #[serde(rename = "type")]
    pub object_type: ObjectType,
    /// `None` for nodes, global parameters, and clients that have opened no vhost.
    pub vhost: Option<String>,
    /// For a client, the name of its user, or else its host.
    pub name: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectType {
    Node,
    Queue,
    Exchange,
    Shovel,
    Policy,
    Client,
    Parameter,
    Vhost,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Messages do not arrive, or data is in danger.
    Critical,
    /// Someone should act.
    Warning,
    /// A steady state that may be intended. It changes no exit code, and raises no alert.
    Note,
}

impl Severity {
    #[must_use]
    pub fn name(self) -> &'static str {
        ["critical", "warning", "note"][self as usize]
    }
}

macro_rules! kinds {
    ($($kind:ident $name:literal $severity:ident $delay_s:literal,)+) => {
        /// The kinds of findings. `docs/reference/findings.md` has their rules.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum FindingKind {
            $(#[serde(rename = $name)] $kind,)+
        }

        impl FindingKind {
            pub const ALL: &[Self] = &[$(Self::$kind),+];

            /// Returns the name in the HTTP API and in metrics.
            #[must_use]
            pub fn name(self) -> &'static str {
                [$($name),+][self as usize]
            }

            #[must_use]
            pub fn severity(self) -> Severity {
                [$(Severity::$severity),+][self as usize]
            }

            /// Returns how long a finding must last before it is shown. Most causes also occur for a moment when an
            /// application starts or a node restarts.
            fn delay_ms(self) -> u64 {
                [$($delay_s),+][self as usize] * 1000
            }
        }
    };
}

// In the order in which they are shown.
kinds! {
    ResourceAlarm "resource_alarm" Critical 0,
    SecondCluster "second_cluster" Critical 0,
    NodeDown "node_down" Critical 0,
    DamagedStorage "damaged_storage" Critical 0,
    StoppedPart "stopped_part" Critical 0,
    Undeliverable "undeliverable" Critical 5,
    StuckShovel "stuck_shovel" Critical 15,
    StuckLink "stuck_federation_link" Critical 15,
    StalledGroup "stalled_group" Critical 10,
    TransactionsInDoubt "transactions_in_doubt" Critical 0,
    StreamOverrun "stream_overrun" Critical 20,
    RefusedClient "refused_client" Warning 0,
    RefusedRequest "refused_request" Warning 0,
    InvalidMessages "invalid_messages" Warning 0,
    RefusedPublishes "refused_publishes" Warning 0,
    DroppedClient "dropped_client" Warning 0,
    SharedClientId "shared_client_id" Warning 0,
    IgnoredDelay "ignored_delay" Warning 0,
    RetryCycle "retry_cycle" Warning 0,
    RejectedMessages "rejected_messages" Warning 10,
    Unroutable "unroutable" Warning 0,
    StuckConsumer "stuck_consumer" Warning 5,
    RedeliveryLoop "redelivery_loop" Warning 10,
    NoConsumers "no_consumers" Warning 40,
    SleepingDevices "sleeping_devices" Warning 40,
    GrowingBacklog "growing_backlog" Warning 0,
    GrowingUnacked "growing_unacked" Warning 0,
    UnconsumedMessages "unconsumed_messages" Warning 25,
    IdleConsumers "idle_consumers" Warning 10,
    SequenceGap "sequence_gap" Warning 20,
    DeadEnd "dead_end" Warning 10,
    DrainedNode "drained_node" Warning 0,
    SlowReplica "slow_replica" Warning 30,
    MissingReplicas "missing_replicas" Warning 30,
    ExpiringCertificate "expiring_certificate" Warning 0,
    IneffectiveSetting "ineffective_setting" Warning 0,
    PreviousArguments "previous_arguments" Note 0,
    ConnectionPerMessage "connection_per_message" Warning 0,
    DeclarationPerMessage "declaration_per_message" Warning 0,
    LeakedChannels "leaked_channels" Warning 0,
    LeakedConnections "leaked_connections" Warning 20,
    LeakedQueues "leaked_queues" Warning 20,
    OpenTransaction "open_transaction" Warning 30,
    UnexaminedVhost "unexamined_vhost" Warning 0,
}

impl Finding {
    /// Returns what identifies a finding over time and among nodes, and orders the list.
    pub(crate) fn key(&self) -> (FindingKind, &FindingObject, &str) {
        (self.kind, &self.object, &self.topic)
    }
}

/// Returns what is wrong with the declared objects. This visits all of them, so the result is kept until one changes.
fn examine_declarations(topology: &Topology, budgets: &Budgets) -> Report {
    let mut report = Report::new(topology);
    routing::dead_ends(topology, budgets, &mut report);
    settings::examine_declarations(topology, budgets, &mut report);
    budgets.report_exceeded(&mut report);
    report
}

/// Adds what is wrong at the time of a survey to the result of [`examine_declarations`]. Like that, it depends on nothing
/// but its arguments.
fn examine_survey(
    mut report: Report,
    survey: &Survey,
    topology: &Topology,
    budgets: &Budgets,
) -> Vec<Finding> {
    nodes::examine(survey, &mut report);
    routing::examine(survey, topology, budgets, &mut report);
    failures::examine(survey, topology, budgets, &mut report);
    queues::examine(survey, topology, &mut report);
    features::examine(survey, &mut report);
    settings::examine_clients(survey, topology, budgets, &mut report);
    leaks::examine(&survey.hoards, &mut report);
    budgets.report_exceeded(&mut report);
    report.into_findings(survey.now_ms)
}

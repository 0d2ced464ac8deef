//! Fits a scenario to brokers that run in real time.

use crate::scenario::{Exchange, Fault, Feature, Op, Publish, QueueType, Scenario, Target};

/// Limit for each pause, outage and delay.
const WAIT_MS_MAX: u64 = 1_500;

/// Shortens the times. Faults that real machines do not have become kills or pauses, so that the seed keeps some.
pub(crate) fn for_the_program(mut scenario: Scenario) -> Scenario {
    let setup = &mut scenario.setup;
    setup.head_start = setup.head_start.map(|(node, ms)| (node, ms.min(WAIT_MS_MAX)));
    // A kill and the loss of the power are separate steps, between which the kernel may write anything.
    setup.limits.is_sync_relaxed = false;
    let last = setup.nodes - 1;
    let real = |fault| match fault {
        Fault::Outage { loses_power, ms } => Fault::Outage { loses_power, ms: ms.min(WAIT_MS_MAX) },
        Fault::Cut { from: node, .. }
        | Fault::ResetLink { from: node, .. }
        | Fault::Isolate { node }
        | Fault::Firewall { node }
        | Fault::StallDisk { node, .. }
        | Fault::MemoryAlarm { node } => Fault::Pause { node, is_paused: true },
        Fault::DiskError { node, .. } | Fault::FillDisk { node, .. } => {
            Fault::Crash { node, loses_power: true }
        }
        Fault::Partition { .. } | Fault::Damage { .. } => Fault::Crash { node: last, loses_power: true },
        fault => fault,
    };
    setup.lasting_fault = setup.lasting_fault.map(real);
    for op in &mut scenario.ops {
        match op {
            Op::Wait { ms } | Op::Publish(Publish { delay_ms: ms, .. }) => *ms = WAIT_MS_MAX.min(*ms),
            Op::Fault(fault) => *fault = real(*fault),
            Op::AwaitTrap => *op = Op::Fault(Fault::Crash { node: last, loses_power: true }),
            _ => {}
        }
    }
    scenario.ops.retain(|op| !matches!(op, Op::Trap { .. }));
    scenario
}

/// Keeps one node, no fault, and only the features for which RabbitMQ makes the same promise. It drops the messages that
/// Warren keeps as undeliverable, so dead letters always have a target, and no delivery limit is reached.
pub(crate) fn for_rabbitmq(scenario: Scenario) -> Scenario {
    let Scenario { mut setup, mut ops } = for_the_program(scenario);
    (setup.nodes, setup.head_start, setup.lasting_fault) = (1, None, None);
    (setup.restarts_at_end, setup.has_definitions_file, setup.is_rabbitmq) = (false, false, true);
    let is_known = |exchange: &Exchange| matches!(exchange, Exchange::Fanout | Exchange::Topic);
    setup.exchanges.retain(is_known);
    setup.clients.iter_mut().for_each(|client| client.node = 0);
    let count = setup.queues.len();
    for (number, queue) in setup.queues.iter_mut().enumerate() {
        queue.node = 0;
        queue.bound_to.retain(is_known);
        queue.features.retain(|feature| match *feature {
            Feature::DeadLetterTo(target) => number < target && target < count,
            Feature::TtlMs(_)
            | Feature::MaxLength(_)
            | Feature::SingleActiveConsumer
            | Feature::Priorities => queue.kind != QueueType::Stream,
            _ => false,
        });
    }
    let has_dead_letters = setup.queues.iter().any(|queue| queue.dead_letter_target().is_some());
    for op in &mut ops {
        if let Op::Purge { node, .. } | Op::Delete { node, .. } | Op::Bind { node, .. } = op {
            *node = 0;
        }
    }
    ops.retain(|op| match op {
        Op::Publish(Publish { to: Target::Exchange(exchange), .. }) | Op::Bind { exchange, .. } => {
            is_known(exchange)
        }
        Op::Delete { .. } | Op::DeleteOwn { .. } => !has_dead_letters,
        Op::Wait { .. }
        | Op::AwaitAnswers
        | Op::Publish(_)
        | Op::EndTransaction { .. }
        | Op::Purge { .. } => true,
        Op::Consume { .. } | Op::Cancel { .. } | Op::Get { .. } | Op::Settle { .. } => true,
        Op::Disconnect { .. } | Op::Declare { .. } => true,
        _ => false,
    });
    Scenario { setup, ops }
}

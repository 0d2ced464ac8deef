//! Begins [dialogues](crate::dialogues).

use super::Generator;
use crate::scenario::{Federated, Op, QueueType, Subject};

impl Generator {
    pub(super) fn backup(&mut self) -> Vec<Op> {
        use crate::scenario::Handover::{Confirm, DeadLetter, Transaction};
        let handover = self.random.pick(&[Transaction, Transaction, Confirm, Confirm, DeadLetter]);
        let subject = Subject::Backup(handover);
        let ms = self.random.pick(&[100, 200, 400]);
        vec![Op::Dialogue { subject, nodes: [self.node(), self.node()] }, Op::Wait { ms }]
    }

    pub(super) fn dialogue(&mut self) -> Vec<Op> {
        use Subject::{ConsumerTimeout, ExclusiveQueue, GlobalPrefetch, Heartbeats, Permissions, SlowRate};
        let subject = self.random.pick(&[
            ExclusiveQueue,
            Permissions,
            GlobalPrefetch(QueueType::Classic),
            GlobalPrefetch(QueueType::Quorum),
            Heartbeats,
            ConsumerTimeout,
            SlowRate,
        ]);
        let subject = if self.swarm.sometimes("rates", 2) { SlowRate } else { subject };
        let mut ops = vec![Op::Dialogue { subject, nodes: [self.node(), self.node()] }];
        if subject == SlowRate && self.setup.nodes > 1 && self.swarm.is_on("move leader") {
            for to in (0..self.setup.nodes).cycle().take(6) {
                ops.push(Op::Wait { ms: 700 });
                ops.extend(self.move_leaders(to));
            }
        }
        ops
    }

    pub(super) fn federation(&mut self) -> Vec<Op> {
        self.swarm.spend("federation");
        let subject = Subject::Federation(self.random.pick(&[
            Federated::Exchange,
            Federated::Exchange,
            Federated::Queue,
        ]));
        let ms = self.random.pick(&[700, 1200, 2000]);
        vec![Op::Dialogue { subject, nodes: [self.node(), self.node()] }, Op::Wait { ms }]
    }

    pub(super) fn credit(&mut self) -> Vec<Op> {
        use QueueType::{Classic, Quorum, Stream};
        let subject = Subject::Credit(self.random.pick(&[Quorum, Classic, Stream, Classic]));
        let mut ops = vec![Op::Dialogue { subject, nodes: [self.node(), self.node()] }];
        for to in 0..self.setup.nodes.min(3) {
            ops.push(Op::Wait { ms: self.random.pick(&[150, 310, 470]) });
            if self.setup.nodes == 1 || !self.swarm.is_on("move leader") {
                break;
            }
            ops.extend(self.move_leaders(to));
        }
        ops
    }
}

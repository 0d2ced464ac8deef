//! The [requests](warren_node::base::node_requests) that a node answers for other nodes.

use std::sync::Arc;

use warren_broker::ids::NodeId;
use warren_node::base::connections::replies::HasReplyConsumer;
use warren_node::base::connections::takeover::TakeOver;
use warren_node::base::node_requests::{AskError, Handlers, Request};

use super::control::shovels::RestartLink;
use super::control::statistics::CloseConnection;
use super::messages::backup::requests as backup;
use super::messages::node_requests as messages;
use super::storage::GetStorageReport;
use super::{Admin, collector};

impl Admin {
    /// Like [`Shared::ask`](warren_node::base::shared::Shared::ask), but `node` may be this node, which then
    /// answers directly.
    pub(super) async fn ask<R: Request<Responder = Self>>(
        self: &Arc<Self>,
        node: NodeId,
        request: R,
    ) -> Result<R::Response, AskError> {
        if node == self.shared.queues.own_node() {
            return Ok(request.answer(self).await);
        }
        self.shared.ask(node, &request).await
    }
}

/// Returns the handlers for all requests. Other nodes cannot send a request that is missing here.
pub(crate) fn handlers(admin: &Arc<Admin>) -> Handlers {
    let (shared, topology) = (&admin.shared, &admin.shared.current_topology);
    let mut handlers = Handlers::default();
    handlers.add::<TakeOver>(shared);
    handlers.add::<HasReplyConsumer>(shared);

    handlers.add::<CloseConnection>(admin);
    handlers.add::<GetStorageReport>(admin);
    handlers.add::<RestartLink>(admin);

    handlers.add_aside::<collector::GetConnections>(admin, topology);
    handlers.add_aside::<collector::GetConsumers>(admin, topology);
    handlers.add_aside::<collector::GetExchanges>(admin, topology);
    handlers.add_aside::<collector::GetFailures>(admin, topology);
    handlers.add_aside::<collector::GetFindings>(admin, topology);
    handlers.add_aside::<collector::GetHistories>(admin, topology);
    handlers.add_aside::<collector::GetNode>(admin, topology);
    handlers.add_aside::<collector::GetQueues>(admin, topology);
    handlers.add_aside::<collector::GetShovels>(admin, topology);
    handlers.add_aside::<collector::GetVhosts>(admin, topology);
    handlers.add_aside::<collector::ReadTap>(admin, topology);

    handlers.add::<messages::CancelJob>(admin);
    handlers.add::<messages::ContinueJob>(admin);
    handlers.add::<messages::CountUndeliverable>(admin);
    handlers.add::<messages::ListJobs>(admin);
    handlers.add::<messages::Operate>(admin);
    handlers.add::<messages::Search>(admin);
    handlers.add::<messages::StartJob>(admin);

    handlers.add::<backup::ControlBackup>(admin);
    handlers.add::<backup::ReadPage>(admin);
    handlers.add::<backup::Release>(admin);
    handlers.add::<backup::TakeImages>(admin);
    handlers
}

#[cfg(test)]
mod tests {
    use warren_broker::ids::MailboxLayout;
    use warren_broker::topology::Topology;
    use warren_config::Config;
    use warren_node::base::clock::Clock;
    use warren_node::base::shared::Shared;

    use super::*;

    /// During an upgrade, nodes of the previous version still send these names.
    #[tokio::test]
    async fn requests_keep_their_names() {
        let topology = Topology::new(MailboxLayout::single_node(1));
        let shared = Shared::single_node(Config::load(None).unwrap(), Clock::start(), topology, 1);
        let names = "backup.control backup.read_page backup.release backup.take_images \
            connections.close connections.has_reply_consumer \
            jobs.cancel jobs.continue jobs.list jobs.start \
            messages.count_undeliverable messages.operate messages.search \
            mqtt.take_over shovels.restart_link \
            statistics.connections statistics.consumers statistics.exchanges statistics.failures \
            statistics.findings statistics.histories statistics.node statistics.queues statistics.shovels \
            statistics.storage statistics.tap statistics.vhosts";
        assert_eq!(handlers(&Admin::of_single_node(&Arc::new(shared))).names().join(" "), names);
    }
}

//! Messages larger than the buffer for another node.

use lapin::options::{BasicGetOptions, BasicPublishOptions};
use lapin::{BasicProperties, Confirmation};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use super::declarations::{TIMEOUT, declare, open};
use super::nodes::Nodes;

const BYTES: usize = 70_000_000;

#[test]
fn large_messages_are_confirmed_and_delivered_on_every_node() {
    let nodes = Nodes::on_loopback(3);
    let addresses = nodes.addresses();
    Runtime::new().expect("a runtime").block_on(async {
        for (index, address) in addresses.iter().enumerate() {
            let (_publisher, publishing) = open(address).await;
            let queue = format!("large-{index}");
            declare(&publishing, &queue).await;
            let mut confirms = Vec::new();
            for round in 0..2 {
                let (options, properties) = (BasicPublishOptions::default(), BasicProperties::default());
                let body = vec![round; BYTES];
                let published =
                    publishing.basic_publish("".into(), queue.as_str().into(), options, &body, properties);
                confirms.push(published.await.expect("it can be published"));
            }
            for confirm in confirms {
                let confirm = timeout(TIMEOUT, confirm).await.expect("an answer in time");
                assert!(matches!(confirm, Ok(Confirmation::Ack(_))));
            }
            let (_consumer, getting) = open(&addresses[(index + 1) % 3]).await;
            for round in 0..2 {
                let options = BasicGetOptions { no_ack: true };
                let got = timeout(TIMEOUT, getting.basic_get(queue.as_str().into(), options)).await;
                let message = got.expect("an answer in time").expect("a queue").expect("a message");
                assert!(message.data == vec![round; BYTES]);
            }
        }
    });
}

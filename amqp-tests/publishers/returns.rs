//! The order of returns and confirms that clients rely on.

use futures_util::future::join_all;
use lapin::BasicProperties;
use lapin::options::{BasicPublishOptions, ConfirmSelectOptions};
use tokio::runtime::Runtime;

use crate::support::lapin_client;
use crate::support::wait::QUIET;
use crate::support::wire::*;

/// Lets eight tasks publish on one channel of lapin, and checks that it reports exactly the unroutable messages as returned.
pub(crate) fn expect_lapin_to_pair_returns(address: &str, queue: &str, delivery_mode: u8) {
    Runtime::new().expect("a runtime").block_on(async {
        let uri = format!("amqp://guest:guest@{address}/%2f");
        let connection = lapin_client::connect(&uri).await.expect("a connection");
        let channel = connection.create_channel().await.expect("a channel");
        channel.confirm_select(ConfirmSelectOptions::default()).await.expect("confirm mode");
        let publish_all = async |task: usize| {
            for number in 0..100 {
                let (body, is_unroutable) = (format!("{task}.{number}"), (task + number).is_multiple_of(7));
                let key = if is_unroutable { "no such queue" } else { queue };
                let options = BasicPublishOptions { mandatory: true, ..BasicPublishOptions::default() };
                let properties = BasicProperties::default().with_delivery_mode(delivery_mode);
                let confirm =
                    channel.basic_publish("".into(), key.into(), options, body.as_bytes(), properties).await;
                let confirm = confirm.expect("it can be published").await.expect("a confirm");
                assert!(confirm.is_ack(), "{body} has a nack");
                let returned = confirm.take_message().map(|returned| returned.delivery.data);
                assert_eq!(returned, is_unroutable.then(|| body.clone().into_bytes()), "for {body}");
            }
        };
        join_all((0..8).map(publish_all)).await;
        connection.close(200, "bye".into()).await.expect("the connection closes");
    });
}

// behaviour 406
#[test]
fn lapin_reports_exactly_the_unroutable_messages_as_returned() {
    let conn = Conn::open();
    let ch = conn.channel(1);
    for (kind, delivery_mode) in [("classic", 1), ("classic", 2), ("quorum", 2)] {
        let queue = unique("returns");
        ch.queue_declare(&queue).durable().arg("x-queue-type", kind).ok();
        expect_lapin_to_pair_returns(Broker::shared(), &queue, delivery_mode);
        ch.queue_delete(&queue).ok();
    }
}

// behaviour 407
#[test]
fn a_return_that_waits_for_an_earlier_confirm_precedes_close_ok() {
    let conn = Conn::open();
    let queue = conn.channel(1).temp_queue();
    let ch = conn.channel(2);
    ch.confirm_select().ok();
    let stored = ch.publish("", &queue, "stored").bytes();
    let unroutable = ch.publish("", "no such queue", "returned").mandatory().bytes();
    conn.raw(&[stored, unroutable, ch.close().bytes()].concat());
    let methods = std::iter::repeat_with(|| ch.method().ids).take_while(|ids| *ids != (20, 41));
    assert_eq!(methods.filter(|ids| *ids == (60, 50)).count(), 1);
    conn.next_within(2, QUIET).expect_silence();
}

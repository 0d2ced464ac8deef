//! One message passes from each protocol to each other one, as `docs/reference/protocols.md` shows.

use crate::support::amqp10::*;
use crate::support::mqtt::{self, Connect};
use crate::support::stomp::Stomp;
use crate::support::wire::*;

#[test]
fn the_body_a_header_and_the_content_type_pass_from_each_protocol_to_each() {
    let Some(broker) = Broker::temporary() else { return };
    let (conn, mut peer) = (broker.connect(), Peer::open(broker.address()));
    let (mut stomp, mut device) =
        (Stomp::open(broker.port("STOMP")), Connect::clean("").open(broker.port("MQTT")));
    let ch = conn.channel(1);
    for queue in ["old", "new"] {
        ch.queue_declare(queue).durable().ok();
        ch.queue_bind(queue, "amq.topic", "a.b").ok();
    }
    peer.subscribe(&receiver(1, "new"));
    let mut stomp_sender = Stomp::open(broker.port("STOMP"));
    stomp.call("SUBSCRIBE id:s destination:/topic/a.b", b"");
    device.subscribe("a/b", 1);
    let body = b"\0\xff21.5";
    let mqtt_properties =
        [&[0x03], &mqtt::text("x/y")[..], &[0x26], &mqtt::text("unit"), &mqtt::text("C")].concat();
    for from in ["AMQP 0-9-1", "AMQP 1.0", "STOMP", "MQTT"] {
        match from {
            "AMQP 0-9-1" => {
                let properties = Props { content_type: Some("x/y".to_owned()), ..Props::default() };
                ch.publish("amq.topic", "a.b", body).props(properties).header("unit", "C").send();
            }
            "AMQP 1.0" => {
                let mut other = Peer::open(broker.address());
                other.attach(&sender(0, "").with(6, composite(TARGET, [text("/exchanges/amq.topic/a.b")])));
                let headers = section(APPLICATION_PROPERTIES, Map(vec![text("unit"), text("C")]));
                let sections = [
                    composite(PROPERTIES, []).with(6, symbol("x/y")),
                    headers,
                    section(DATA, Binary(body.into())),
                ];
                assert_eq!(other.publish(0, &encode_all(&sections)), ACCEPTED);
            }
            "STOMP" => stomp_sender.call("SEND destination:/topic/a.b content-type:x/y unit:C", body),
            _ => assert_eq!(device.publish(0, "a/b", &mqtt_properties, body), Some(0)),
        }
        let old = ch.pull_soon("old");
        assert_eq!((&old.body[..], old.props.content_type.as_deref()), (&body[..], Some("x/y")), "{from}");
        assert_eq!(old.props.header("unit").text(), "C", "{from}");
        let new = peer.accept();
        assert_eq!(
            (&body_of(&new)[..], find_section(&new, PROPERTIES).at(6)),
            (&body[..], &symbol("x/y")),
            "{from}"
        );
        assert_eq!(find_section(&new, APPLICATION_PROPERTIES).get("unit"), &text("C"), "{from}");
        let frame = stomp.expect("MESSAGE");
        assert_eq!(
            (&frame.body[..], &*frame.headers["content-type"], &*frame.headers["unit"]),
            (&body[..], "x/y", "C"),
            "{from}"
        );
        let packet = device.receive();
        // As in RabbitMQ, `receipt` and `content-length` of a `SEND` become headers too.
        let length = if from == "STOMP" { mqtt_properties.len() } else { packet.properties.len() };
        assert_eq!(
            (&packet.body[..], &packet.properties[..length]),
            (&body[..], &mqtt_properties[..]),
            "{from}"
        );
    }
}

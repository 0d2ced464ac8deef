//! Requests with values at the edges of what is allowed. The broker may refuse them. If it accepts one, every node must
//! be able to store it, and to start with it again.

use serde_json::{Value, json};
use warren_platform::Random;

use crate::scenario::{NodeId, Op};

/// AMQP's short strings end at 255 bytes.
pub(crate) const NAME_BYTES: [usize; 6] = [0, 1, 254, 255, 256, 300];
/// Texts with a meaning somewhere.
const TOKENS: [&str; 8] = ["", "%", "%ff", ":****@", "#", "\0", "\u{10ffff}", "a.*.#"];

/// Returns one or two requests for the same object.
pub(crate) fn requests(random: &mut Random, node: NodeId) -> Vec<Op> {
    let (kind, name) = (random.below(4), format!("edge{}", random.below(2)));
    let count = 1 + random.below(2);
    let mut request = || {
        let (path, body) = match kind {
            0 => ("queues", json!({"durable": true, "arguments": {"odd": value(random)}})),
            1 => {
                ("exchanges", json!({"type": "direct", "durable": true, "arguments": {"odd": value(random)}}))
            }
            2 => {
                let key =
                    random.pick(&["dead-letter-exchange", "alternate-exchange", "max-length", "message-ttl"]);
                ("policies", json!({"pattern": "^edge", "definition": {key: value(random)}}))
            }
            _ => {
                let option = random.pick(&["heartbeat", "cacertfile", "server_name_indication"]);
                let options = if !random.one_in(3) {
                    String::new()
                } else {
                    format!("?{option}={}", random.pick(&TOKENS))
                };
                // Nothing listens at this port, and an empty address means the node itself.
                let address =
                    random.pick(&["", "10.0.0.1:1", "user:secret@10.0.0.1:1", "user:****@10.0.0.1:1"]);
                let uri = format!("amqp://{address}{options}");
                let shovel = json!({"src-uri": uri, "src-queue": "edge", "dest-uri": "amqp://", "dest-queue": "other-edge",
                    "src-predeclared": true, "dest-predeclared": true});
                ("parameters/shovel", json!({"value": shovel}))
            }
        };
        [Op::Put { node, path: format!("{path}/%2F/{name}"), body }, Op::AwaitAnswers]
    };
    (0..count).flat_map(|_| request()).collect()
}

fn value(random: &mut Random) -> Value {
    let plain = match random.below(5) {
        0 => json!(random.pick(&[i64::MIN, -1, 0, 1 << 31, 1 << 32, i64::MAX])),
        1 => random.pick(&[&json!(u64::MAX), &json!(0.5), &json!(1e300), &Value::Null, &json!(true)]).clone(),
        2 => json!(random.pick(&TOKENS)),
        3 => json!("n".repeat(random.pick(&NAME_BYTES))),
        _ => json!("l".repeat(random.pick(&[5_000, 70_000]))),
    };
    // Tables may have 64 levels.
    let (levels, is_array) = (random.pick(&[0, 0, 0, 1, 62, 63, 64, 65]), random.one_in(4));
    (0..levels).fold(plain, |inner, _| if is_array { json!([inner]) } else { json!({"in": inner}) })
}

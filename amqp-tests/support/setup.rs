//! Short ways to fill queues, set policies and wait for statistics.

use serde_json::{Value as Json, json};

use super::wire::*;

/// A configuration with which a few megabytes cause spilling and checkpoints.
pub(crate) const SMALL_NODE: &str =
    "[memory]\nmessages_bytes = 1048576\n[storage]\nsegment_bytes = 1048576\nlog_bytes_max = 2097152\n";

/// Repeatable random numbers.
pub(crate) struct Dice(pub(crate) u64);

impl Dice {
    pub(crate) fn below(&mut self, end: i32) -> i32 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        i32::try_from(self.0 >> 33).expect("31 bits") % end
    }
}

impl Channel<'_> {
    /// Publishes persistent messages with these headers on a separate channel; returns whether each was acked.
    pub(crate) fn offer(self, queue: &str, messages: impl IntoIterator<Item = (String, Table)>) -> Vec<bool> {
        let ch = self.conn.channel(2000);
        ch.confirm_select().ok();
        let encode = |(body, headers)| {
            let props = Props { headers: Some(headers), ..Props::default() };
            ch.publish("", queue, body).props(props).persistent().bytes()
        };
        let frames: Vec<_> = messages.into_iter().map(encode).collect();
        ch.conn.raw(&frames.concat());
        let acked = ch.confirms(1, frames.len() as u64);
        ch.close().ok();
        acked
    }

    /// Offers words such as `a1 b1 a2`. The first character of each is its header `key`.
    pub(crate) fn offer_words(self, queue: &str, words: &str) -> Vec<bool> {
        self.offer(queue, words.split(' ').map(|word| (word.to_owned(), table([("key", word[..1].into())]))))
    }

    /// Gets all messages that are available without settling any; returns their bodies as words.
    pub(crate) fn get_words(self, queue: &str) -> String {
        let words: Vec<_> = std::iter::from_fn(|| self.get(queue)).map(|got| got.text()).collect();
        words.join(" ")
    }

    /// Expects that a durable queue `q` is refused with this text, and opens the channel again.
    pub(crate) fn expect_refused(self, arguments: Table, text: &str) {
        self.queue_declare("q").durable().args(arguments).expect_close(406, (50, 10), &format!("...{text}"));
        self.open().ok();
    }
}

impl Delivery {
    /// Returns the number in the body, which may be padded with blanks.
    pub(crate) fn number(&self) -> i32 {
        self.text().trim().parse().expect("a number")
    }

    pub(crate) fn offset(&self) -> i64 {
        self.props.header("x-stream-offset").int()
    }
}

impl HttpApi {
    /// Sets the policy `p` for all objects.
    pub(crate) fn apply_policy(&self, definition: Json) {
        let (status, answer) = self.put("/policies/%2F/p", &json!({"pattern": "", "definition": definition}));
        assert!(status < 300, "{answer}");
    }

    /// Waits until the response for `/queues/%2F/{path}` contains these fields, and returns it.
    pub(crate) fn await_queue(&self, path: &str, fields: Json) -> Json {
        let mut last = Json::Null;
        eventually(&format!("{fields} in {path}"), || {
            let (_, answer) = self.get(&format!("/queues/%2F/{path}"));
            if std::mem::replace(&mut last, answer.clone()) != answer {
                eprintln!("{path}: {answer}");
            }
            contains(&answer, &fields).then_some(answer)
        })
    }
}

fn contains(whole: &Json, part: &Json) -> bool {
    match (whole, part) {
        (_, Json::Object(fields)) => fields.iter().all(|(name, part)| contains(&whole[name], part)),
        (Json::Array(all), Json::Array(parts)) => {
            all.len() == parts.len() && all.iter().zip(parts).all(|(whole, part)| contains(whole, part))
        }
        _ => whole == part,
    }
}

impl Broker {
    pub(crate) fn await_metric(&self, name: &str, value: u64) {
        eventually(&format!("{name} to be {value}"), || (self.metric(name) == value).then_some(()));
    }
}

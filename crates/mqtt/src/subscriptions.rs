//! The subscriptions of a session (sections 3.8 to 3.11). The broker stores and binds them; this is the copy that decides what the
//! client gets with each message.
//!
//! The client is read while the broker works on them, because its `PUBACK` may be needed before the broker's answers can be written.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use amq_protocol::protocol::basic;
use warren_protocol::error::AmqpError;
use warren_protocol::translation::{
    Delivery, Filter, OpenedSession, Request, RetainedQuery, Subscription, SubscriptionOptions, Wires,
    session_queue, short,
};

use crate::codec::{self, Fields, id, kind};
use crate::connect::Client;
use crate::error::{Error, Reason, malformed};
use crate::{CHANNEL, Settings, message};

/// The consumer tags of the session's own queues, by QoS. That of a shared subscription is the name of its queue.
const TAGS: [&str; 2] = ["qos0", "qos1"];
/// One request to the broker has at most this many filters, each of at most this size, and must fit a frame.
const REQUEST_FILTERS_MAX: usize = 256;
const FILTER_BYTES_MAX: usize = 300;
/// Limits the work and the memory for one packet.
const PACKET_FILTERS_MAX: usize = 100_000;

#[derive(Clone, Copy, Debug)]
struct Entry {
    options: SubscriptionOptions,
    /// False if the user has lost the permission since it has subscribed.
    is_permitted: bool,
}

/// What the subscriptions that want a message have asked for.
#[derive(Debug, Default)]
pub(crate) struct Match {
    pub(crate) qos: u8,
    pub(crate) is_retained: bool,
    pub(crate) ids: BTreeSet<u32>,
}

pub(crate) enum Verdict {
    Send(Match),
    Unwanted,
    Forbidden,
}

/// A `SUBACK` or `UNSUBACK` that waits for the broker.
#[derive(Debug)]
struct Answer {
    kind: u8,
    packet_id: u16,
    codes: Vec<u8>,
    /// The filters for which the broker has not answered yet.
    awaited: VecDeque<Change>,
    /// The keys for which retained messages follow.
    retained: Vec<String>,
}

#[derive(Debug)]
struct Change {
    /// The position of its code.
    position: usize,
    filter: Filter,
    /// `None` unsubscribes.
    new: Option<SubscriptionOptions>,
}

impl Answer {
    /// Reads the filters of a packet. `read_options` returns what follows each of them.
    fn read(
        (kind, packet_id): (u8, u16),
        mut fields: Fields<'_>,
        settings: &Settings,
        read_options: impl Fn(&mut Fields<'_>) -> Result<Option<SubscriptionOptions>, Error>,
    ) -> Result<Self, Error> {
        let mut own =
            Self { kind, packet_id, codes: Vec::new(), awaited: VecDeque::new(), retained: Vec::new() };
        while own.codes.is_empty() || !fields.rest().is_empty() {
            if own.codes.len() == PACKET_FILTERS_MAX {
                return Err(Reason::Quota
                    .with(format!("an MQTT packet may have at most {PACKET_FILTERS_MAX} topic filters")));
            }
            let (filter, new) =
                (message::filter(fields.text()?, settings.topic_mapping)?, read_options(&mut fields)?);
            if filter.as_ref().is_some_and(|it| it.group.is_some()) && new.is_some_and(|it| it.is_no_local) {
                return Err(Reason::Protocol.with("a shared subscription cannot have the option No Local"));
            }
            own.awaited.extend(filter.map(|filter| Change { position: own.codes.len(), filter, new }));
            // The code of a filter that is too long. The broker's answers replace the others.
            own.codes.push(Reason::TopicFilter as u8);
        }
        Ok(own)
    }

    /// Asks the broker for the changes, in as few requests as its frames allow.
    fn request(&mut self, settings: &Settings, wires: &mut Wires) {
        let count = (settings.limits.frame_max as usize / FILTER_BYTES_MAX).clamp(1, REQUEST_FILTERS_MAX);
        for part in self.awaited.make_contiguous().chunks(count) {
            let subscription =
                |it: &Change| Some(Subscription { filter: it.filter.clone(), options: it.new? });
            let request = match self.kind {
                kind::SUBACK => Request::Subscribe(part.iter().filter_map(subscription).collect()),
                _ => Request::Unsubscribe(part.iter().map(|it| it.filter.clone()).collect()),
            };
            wires.broker.request(CHANNEL, &request);
        }
    }

    fn encode(&self, is_v5: bool) -> Vec<u8> {
        let codes =
            self.codes.iter().map(|code| if is_v5 { *code } else { (*code).min(Reason::Unspecified as u8) });
        let codes: Vec<_> = codes.filter(|_| is_v5 || self.kind == kind::SUBACK).collect();
        codec::packet(self.kind, &self.packet_id.to_be_bytes(), is_v5.then_some(&[]), &codes)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Subscriptions {
    /// The session's own subscriptions, by binding key.
    table: BTreeMap<String, Entry>,
    /// The shared ones with their binding keys, by consumer tag.
    shared: BTreeMap<String, (String, Entry)>,
    /// The shared ones that are being unsubscribed, with the number of such requests.
    leaving: BTreeMap<Filter, u32>,
    /// The tags of the consumers that were started.
    consumers: BTreeSet<String>,
    /// Answers wait for these, so that a new member of a shared subscription gets its turn from its `SUBACK` on.
    starting_consumers: usize,
    /// Whether any subscription has or had No Local.
    has_no_local: bool,
    /// Whether any has or had an identifier or lacks its permission, so that each message must be matched.
    needs_matching: bool,
    answers: VecDeque<Answer>,
    /// The keys whose retained messages are not all sent, each with the routing key at which they continue.
    retained: BTreeMap<String, String>,
    /// The key for which the broker is reading retained messages.
    reading: Option<String>,
    /// The broker assumes that the client lacks retained messages, until it is told otherwise.
    owes_retained: bool,
}

/// Whether the consumer with this tag gets its messages without acknowledging them.
pub(crate) fn needs_no_ack(consumer_tag: &[u8]) -> bool {
    consumer_tag == TAGS[0].as_bytes()
}

impl Subscriptions {
    pub(crate) fn resume(opened: OpenedSession, client: &Client, wires: &mut Wires) -> Self {
        let mut own = Self { owes_retained: opened.lacks_retained, ..Self::default() };
        if opened.has_queue {
            own.consume(TAGS[1], &session_queue(&client.id, 1), wires);
        }
        for (subscription, is_permitted) in opened.subscriptions {
            if opened.lacks_retained
                && is_permitted
                && subscription.options.qos > 0
                && subscription.may_get_retained()
            {
                own.retained.insert(subscription.filter.key.clone(), String::new());
            }
            own.insert(subscription, is_permitted, client, wires);
        }
        own
    }

    pub(crate) fn has_no_local(&self) -> bool {
        self.has_no_local
    }

    fn consume(&mut self, tag: &str, queue: &str, wires: &mut Wires) {
        if self.consumers.insert(tag.to_owned()) {
            let (queue, consumer_tag, no_ack) = (short(queue), short(tag), needs_no_ack(tag.as_bytes()));
            wires.send(CHANNEL, basic::Consume { queue, consumer_tag, no_ack, ..Default::default() });
            self.starting_consumers += 1;
        }
    }

    /// Returns whether the subscription is new.
    fn insert(
        &mut self,
        subscription: Subscription,
        is_permitted: bool,
        client: &Client,
        wires: &mut Wires,
    ) -> bool {
        let (queue, Subscription { filter, options }) = (subscription.queue(&client.id), subscription);
        self.has_no_local |= options.is_no_local;
        self.needs_matching |= options.id.is_some() || !is_permitted;
        if is_permitted {
            self.consume(
                if filter.group.is_some() { &queue } else { TAGS[usize::from(options.qos)] },
                &queue,
                wires,
            );
        }
        let entry = Entry { options, is_permitted };
        match filter.group {
            Some(_) => self.shared.insert(queue, (filter.key, entry)).is_none(),
            None => self.table.insert(filter.key, entry).is_none(),
        }
    }

    pub(crate) fn subscribe(
        &mut self,
        mut fields: Fields<'_>,
        client: &Client,
        settings: &Settings,
        wires: &mut Wires,
    ) -> Result<(), Error> {
        let packet_id = fields.packet_id()?;
        let id = fields.properties(client.is_v5, &[id::SUBSCRIPTION_ID])?.subscription_id();
        let mut answer = Answer::read((kind::SUBACK, packet_id), fields, settings, |fields| {
            let options = fields.u8()?;
            let (qos, retain_handling) = (options & 3, options >> 4);
            if qos == 3 || retain_handling > 2 || !client.is_v5 && options > 2 {
                return Err(malformed("the options of a subscription are invalid"));
            }
            let (is_no_local, retains_as_published) = (options & 4 != 0, options & 8 != 0);
            Ok(Some(SubscriptionOptions {
                qos: qos.min(1),
                is_no_local,
                retains_as_published,
                retain_handling,
                id,
            }))
        })?;
        let own = answer.awaited.iter_mut().filter(|it| it.filter.group.is_none());
        for options in own.filter_map(|it| it.new.as_mut()) {
            options.is_no_local |= client.is_bridge;
            options.retains_as_published |= client.is_bridge;
            // The client may publish before it has the `SUBACK`.
            self.has_no_local |= options.is_no_local;
        }
        self.owes_retained = true;
        self.answers.push_back_mut(answer).request(settings, wires);
        Ok(())
    }

    pub(crate) fn unsubscribe(
        &mut self,
        mut fields: Fields<'_>,
        client: &Client,
        settings: &Settings,
        wires: &mut Wires,
    ) -> Result<(), Error> {
        let packet_id = fields.packet_id()?;
        fields.properties(client.is_v5, &[])?;
        let answer = Answer::read((kind::UNSUBACK, packet_id), fields, settings, |_| Ok(None))?;
        // The last member's queue is deleted, and a consumer that the broker has to cancel ends the connection.
        for (filter, tag) in
            answer.awaited.iter().filter_map(|it| Some((&it.filter, it.filter.shared_queue()?)))
        {
            *self.leaving.entry(filter.clone()).or_default() += 1;
            if self.consumers.remove(&tag) {
                wires.send(CHANNEL, basic::Cancel { consumer_tag: short(&tag), nowait: true });
            }
        }
        self.answers.push_back_mut(answer).request(settings, wires);
        Ok(())
    }

    /// Applies the broker's answer to one request.
    pub(crate) fn on_results(
        &mut self,
        results: &[Result<(), AmqpError>],
        client: &Client,
        wires: &mut Wires,
    ) {
        // Complete answers may still wait for a consumer.
        let Some(at) = self.answers.iter().position(|answer| !answer.awaited.is_empty()) else { return };
        let Some(mut answer) = self.answers.remove(at) else { return };
        for (result, Change { position, filter, new }) in
            results.iter().zip(std::iter::from_fn(|| answer.awaited.pop_front()))
        {
            answer.codes[position] = match (result, new) {
                (Err(error), _) => Reason::of_refusal(error) as u8,
                // A later packet has ended this membership already, so no consumer may start.
                (Ok(()), Some(options)) if self.leaving.contains_key(&filter) => options.qos,
                (Ok(()), Some(options)) => {
                    let subscription = Subscription { filter, options };
                    let key = subscription.may_get_retained().then(|| subscription.filter.key.clone());
                    let is_new = self.insert(subscription, true, client, wires);
                    answer.retained.extend(key.filter(|_| is_new || options.retain_handling == 0));
                    options.qos
                }
                (Ok(()), None) => {
                    if let Some(count @ 2..) = self.leaving.remove(&filter) {
                        self.leaving.insert(filter.clone(), count - 1);
                    }
                    let was_subscribed = match filter.shared_queue() {
                        Some(tag) => self.shared.remove(&tag).is_some(),
                        None => self.table.remove(&filter.key).is_some(),
                    };
                    if was_subscribed { 0 } else { Reason::NoSubscription as u8 }
                }
            };
        }
        self.answers.insert(at, answer);
    }

    pub(crate) fn on_consumer_started(&mut self) {
        self.starting_consumers = self.starting_consumers.saturating_sub(1);
    }

    /// Returns the next `SUBACK` or `UNSUBACK` that is complete.
    pub(crate) fn take_answer(&mut self, is_v5: bool) -> Option<Vec<u8>> {
        let mut answer =
            self.answers.pop_front_if(|answer| answer.awaited.is_empty() && self.starting_consumers == 0)?;
        self.retained.extend(answer.retained.drain(..).map(|key| (key, String::new())));
        Some(answer.encode(is_v5))
    }

    pub(crate) fn wants_retained(&self) -> bool {
        self.reading.is_none() && self.owes_retained
    }

    /// Asks for the next page of retained messages, or reports that none is left. The client must have the last one.
    pub(crate) fn request_retained(&mut self, wires: &mut Wires) {
        let mut open = std::iter::from_fn(|| self.retained.pop_first());
        if let Some((filter, from)) = open.find(|(filter, _)| self.table.contains_key(filter)) {
            wires
                .broker
                .request(CHANNEL, &Request::ReadRetained(RetainedQuery { filter: filter.clone(), from }));
            self.reading = Some(filter);
        } else if self.answers.is_empty() {
            wires.broker.request(CHANNEL, &Request::RetainedSent);
            self.owes_retained = false;
        }
    }

    /// Returns `None` for a message of the requested page whose subscription has ended or does not want it.
    pub(crate) fn match_retained(&self, key: &[u8]) -> Option<Match> {
        let filter = self.reading.as_ref().filter(|filter| !hides(filter, key))?;
        let options = self.table.get(filter)?.options;
        Some(Match { qos: options.qos, is_retained: true, ids: options.id.into_iter().collect() })
    }

    pub(crate) fn end_page(&mut self, next: Option<String>) {
        if let Some((key, next)) = self.reading.take().zip(next) {
            // If the client has subscribed again meanwhile, it gets all messages again.
            self.retained.entry(key).or_insert(next);
        }
    }

    /// Decides about a message from one of the queues.
    ///
    /// A message that matches no subscription at all is sent: its subscription may have ended, or an operator may have bound the queue.
    pub(crate) fn judge(&self, delivery: &Delivery<'_>, is_own: bool, is_retained: bool) -> Verdict {
        let (key, mut found) = (delivery.routing_key, Vec::new());
        let mut qos = u8::from(!needs_no_ack(delivery.consumer_tag));
        if !TAGS.map(str::as_bytes).contains(&delivery.consumer_tag) {
            let shared = str::from_utf8(delivery.consumer_tag).ok().and_then(|tag| self.shared.get(tag));
            found.extend(shared.map(|(filter, entry)| (filter, entry)));
            qos = shared.map_or(qos, |(_, entry)| entry.options.qos);
        } else if self.needs_matching || is_own || is_retained || key.starts_with(b"$") {
            let key = String::from_utf8_lossy(key);
            self.find_matching(&mut String::new(), &key.split('.').collect::<Vec<_>>(), &mut found);
            // Those with another QoS get their own copy. One that has just changed its QoS still counts.
            if found.iter().any(|(_, entry)| entry.options.qos == qos) {
                found.retain(|(_, entry)| entry.options.qos == qos);
            }
        }
        if found.is_empty() {
            return Verdict::Send(Match { qos, ..Match::default() });
        }
        found.retain(|(filter, entry)| !(hides(filter, key) || is_own && entry.options.is_no_local));
        let wanting = || found.iter().filter(|(_, entry)| entry.is_permitted).map(|(_, entry)| entry.options);
        match wanting().next() {
            None if found.is_empty() => Verdict::Unwanted,
            None => Verdict::Forbidden,
            Some(_) => Verdict::Send(Match {
                qos,
                is_retained: is_retained && wanting().any(|options| options.retains_as_published),
                ids: wanting().filter_map(|options| options.id).collect(),
            }),
        }
    }

    /// Finds the subscriptions that begin with `prefix`, and whose other words match `words`.
    ///
    /// The sorted table serves as a trie: only the prefixes that some filter has are followed. The exchange takes the same way
    /// to route the message, so `limits.routing_steps_max` limits this work too.
    fn find_matching<'a>(
        &'a self,
        prefix: &mut String,
        words: &[&str],
        found: &mut Vec<(&'a String, &'a Entry)>,
    ) {
        let length = prefix.len();
        let next = self.table.range::<str, _>((Bound::Included(&**prefix), Bound::Unbounded)).next();
        if !next.is_some_and(|(filter, _)| filter.starts_with(&**prefix)) {
            return;
        }
        prefix.push('#');
        found.extend(self.table.get_key_value(prefix));
        if let Some((word, rest)) = words.split_first() {
            for part in ["*"].into_iter().chain(Some(*word).filter(|word| *word != "*")) {
                prefix.truncate(length);
                prefix.push_str(part);
                if rest.is_empty() {
                    found.extend(self.table.get_key_value(prefix));
                }
                prefix.push('.');
                self.find_matching(prefix, rest, found);
            }
        }
    }
}

/// A filter that begins with a wildcard matches no topic that begins with `$` (section 4.7.2).
fn hides(filter: &str, key: &[u8]) -> bool {
    key.starts_with(b"$") && filter.starts_with(['*', '#'])
}

//! A [dialogue](crate::dialogues) in AMQP 1.0: a receiver takes messages in rounds of a little credit, and releases some.
//!
//! A fault may end it, or repeat a message. But no delivery exceeds the credit, a drain finds the messages that were accepted
//! from the sender and are not settled, and no number of releases reaches a delivery limit.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;
use warren_platform::net::TcpStream;
use warren_test_support::amqp10::{
    self, ACCEPTED, ATTACH, BEGIN, DISPOSITION, FLOW, RELEASED, TRANSFER, Term,
};

use crate::codec::table;
use crate::dialogues::{Client, Failure, Outcome};
use crate::machines::{Port, USER, address};
use crate::model::Rule;
use crate::scenario::{NodeId, QueueType};

const MESSAGES: u8 = 12;
/// The first rounds release all their messages, more often than the delivery limit allows failures.
const RELEASING_ROUNDS: u32 = 3;

pub(crate) async fn rounds(name: &str, kind: QueueType, node: NodeId, other: NodeId) -> Outcome {
    let (is_stream, source) = (kind == QueueType::Stream, format!("/queues/{name}"));
    let mut arguments = table([("x-queue-type", (&format!("{kind:?}").to_lowercase()).into())]);
    arguments.extend((!is_stream).then(|| ("x-delivery-limit".to_owned(), 1.into())));
    Client::open(node).await?.declare(name, false, &arguments).await?;
    let mut sender = Peer::attach(node, &amqp10::sender(0, &source)).await?;
    sender.expect(&[FLOW]).await?;
    let mut bystander = Client::open(other).await?;
    let attach = if is_stream { amqp10::reader(0, &source) } else { amqp10::receiver(0, &source) };
    let mut receiver = Peer::attach(other, &attach).await?;
    let (mut unsent, mut open, mut count) = (0..MESSAGES, BTreeSet::new(), 0);
    for round in 0.. {
        // Every other credit drains. The others wait for a message that is sent later, so that a fault finds them unused.
        let (drains, available) = (round % 2 == 1, open.len() as u32);
        let credit = if drains { 1 + round % 5 } else { available + u32::from(!unsent.is_empty()) };
        receiver.send(&amqp10::flow(0, count, credit, drains), &[]).await?;
        if !drains {
            sleep(Duration::from_millis(250)).await;
            for number in unsent.by_ref().take(3) {
                sender.publish(number).await?;
                open.insert(number);
            }
        }
        let mut is_disturbed = false;
        let received = tokio::select! {
            biased;
            received = receiver.receive(credit, drains) => received?,
            failure = async {
                sleep(Duration::from_secs(5)).await;
                is_disturbed = true;
                explain_silence(&mut bystander, name).await
            }, if !is_stream => return failure,
        };
        if is_disturbed {
            return Err(Failure::Interrupted("the deliveries are late".to_owned()));
        }
        count += credit;
        if drains {
            let is_complete = received.len() as u32 >= credit.min(available);
            let problem = || format!("a credit of {credit} finds {received:?} of {open:?}");
            Rule::DrainFindsMessages.require(is_complete, problem).map_err(Failure::Wrong)?;
        }
        let releases = round < RELEASING_ROUNDS && !is_stream;
        for (id, number) in received {
            receiver
                .send(
                    &amqp10::settle(id, amqp10::composite(if releases { RELEASED } else { ACCEPTED }, [])),
                    &[],
                )
                .await?;
            open.retain(|other| releases || *other != number);
        }
        // Time for a delivery without credit, before the next credit could excuse it.
        sleep(Duration::from_millis(50)).await;
        receiver.send(&amqp10::flow(0, count, 0, true), &[]).await?;
        receiver.receive(0, true).await?;
        if open.is_empty() && unsent.is_empty() {
            break;
        }
    }
    Ok(())
}

/// A fault can delay a receiver with credit, but not while another client of its node gets messages from the same queue.
async fn explain_silence(bystander: &mut Client, queue: &str) -> Outcome {
    let found = bystander.get(queue).await?;
    sleep(Duration::from_secs(3)).await;
    // The node and its link to the leader must have lasted.
    bystander.get(queue).await?;
    Rule::Credit
        .require(found.is_none(), || "a ready message ignores the credit".to_owned())
        .map_err(Failure::Wrong)?;
    Err(Failure::Interrupted("the receiver gets nothing".to_owned()))
}

/// A connection with one link.
struct Peer {
    socket: TcpStream,
    received: Vec<u8>,
}

impl Peer {
    async fn attach(node: NodeId, attach: &Term) -> Outcome<Self> {
        let mut peer =
            Self { socket: TcpStream::connect(address(node, Port::Amqp)).await?, received: Vec::new() };
        peer.socket.write_all(&amqp10::handshake(USER, USER, &amqp10::open())).await?;
        peer.send(&amqp10::begin(), &[]).await?;
        peer.send(attach, &[]).await?;
        while peer.next().await?.0.code() != BEGIN {}
        peer.expect(&[ATTACH]).await.map(|_| peer)
    }

    async fn send(&mut self, performative: &Term, payload: &[u8]) -> Outcome {
        Ok(self.socket.write_all(&performative.frame(payload)).await?)
    }

    async fn next(&mut self) -> Outcome<(Term, Vec<u8>)> {
        loop {
            if let Some(frame) = amqp10::take_frame(&mut self.received) {
                return Ok(frame);
            }
            self.received.reserve(4096);
            if self.socket.read_buf(&mut self.received).await? == 0 {
                return Err(Failure::Interrupted("the socket is closed".to_owned()));
            }
        }
    }

    /// Skips the flows of the session, which announce alarms.
    async fn expect(&mut self, codes: &[u64]) -> Outcome<(Term, Vec<u8>)> {
        loop {
            match self.next().await? {
                (frame, _) if frame.code() == FLOW && *frame.at(4) == Term::Null => {}
                (frame, payload) if codes.contains(&frame.code()) => return Ok((frame, payload)),
                (frame, _) => return Err(Failure::Interrupted(format!("unexpected {frame:?}"))),
            }
        }
    }

    async fn publish(&mut self, number: u8) -> Outcome {
        self.send(&amqp10::transfer(0, number.into()), &amqp10::durable(&[number; 2000])).await?;
        match self.expect(&[DISPOSITION]).await?.0.at(4).code() {
            ACCEPTED => Ok(()),
            outcome => Err(Failure::Interrupted(format!("the outcome is {outcome:#x}"))),
        }
    }

    /// Waits until the credit has ended. Returns the delivery ID and the number of each message.
    async fn receive(&mut self, credit: u32, drains: bool) -> Outcome<Vec<(u32, u8)>> {
        let mut received = Vec::new();
        while drains || received.len() < credit as usize {
            let (frame, message) = self.expect(&[TRANSFER, FLOW]).await?;
            if frame.code() == FLOW {
                break;
            }
            received.push((frame.at(1).uint(), amqp10::body_of(&message)[0]));
            let problem = || format!("{received:?} exceed a credit of {credit}");
            Rule::Credit.require(received.len() <= credit as usize, problem).map_err(Failure::Wrong)?;
        }
        Ok(received)
    }
}

//! Mutual authentication of two nodes at the start of a connection.
//!
//! ```text
//! dialer                     acceptor
//! Hello     -->                          own identity, expected node, purpose, 32 random bytes
//!           <-- Challenge (or Refusal)   own identity, 32 random bytes
//! Proof     -->                          HMAC-SHA256(secret, "dialer", Hello, Challenge)
//!           <-- Proof (or Refusal)       HMAC-SHA256(secret, "acceptor", Hello, Challenge)
//! ```
//!
//! Each message is a frame: length (u32), magic, revision (u16), version (u16), kind (u8), content. The fields
//! up to the kind, and a refusal as text, must never change, so that nodes of all versions can tell each other why they
//! are incompatible.
//!
//! The version in the `Hello` is the cluster version of the connection. A dialer offers its newest one, and if that is
//! refused, the one before, provided that it still runs with that version.

use aws_lc_rs::hmac;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use warren_broker::codec;
use warren_broker::ids::NodeId;
use warren_broker::versions::{self, ClusterVersion};
use warren_protocol::wire::truncate;
use warren_storage::{newest_version, oldest_version};

/// Version of the derived content of a frame.
const CONTENT_VERSION: u8 = 1;

/// Part of the refusal of a version. It must never change, because dialers recognize it.
pub(super) const INCOMPATIBLE: &str = "incompatible protocol versions";

/// Maximum size of a handshake frame.
pub(crate) const FRAME_BYTES_MAX: usize = 4096;

const MAGIC: &[u8; 6] = b"WARREN";
const VERSION_OFFSET: usize = MAGIC.len() + 2;
const HEADER_BYTES: usize = VERSION_OFFSET + 3;

const REFUSAL: u8 = 0;
const HELLO: u8 = 1;
const CHALLENGE: u8 = 2;
const PROOF: u8 = 3;

/// Random bytes that make each proof unique.
pub(crate) type Nonce = [u8; 32];

/// Identity of a node in a handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerIdentity {
    /// ID of the cluster; empty if not known yet.
    pub cluster: String,
    /// 0 if the sender is not a member.
    pub node: NodeId,
    pub name: String,
    /// Run number of the process.
    pub run: u64,
}

/// Purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// Messages in both directions.
    Link,
    /// Asks the other node to connect, because only one of the two may open the link.
    Callback,
    /// One request and one response.
    Request,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    /// Version of the handshake and of all messages after it. It is in the header of each frame.
    #[serde(skip)]
    pub(crate) version: ClusterVersion,
    pub(crate) purpose: Purpose,
    pub(crate) from: PeerIdentity,
    /// Expected node at the other end; 0 for any.
    pub(crate) to: NodeId,
    /// Increases with each connection of a run.
    pub(crate) attempt: u64,
    pub(crate) nonce: Nonce,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Challenge {
    pub(crate) from: PeerIdentity,
    pub(crate) nonce: Nonce,
}

/// The side that proves its knowledge of the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Dialer,
    Acceptor,
}

/// Reason why two nodes cannot connect. Both log this text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HandshakeError(pub(crate) String);

impl Hello {
    pub(crate) fn encode(&self) -> Vec<u8> {
        encode_frame(self.version, HELLO, self)
    }

    /// # Errors
    /// If the frame is not a valid `Hello` of a supported version.
    pub(crate) fn decode(frame: &[u8]) -> Result<Self, HandshakeError> {
        Ok(Self { version: version_of(frame), ..decode_frame(HELLO, frame)? })
    }
}

impl Challenge {
    pub(crate) fn encode(&self, version: ClusterVersion) -> Vec<u8> {
        encode_frame(version, CHALLENGE, self)
    }

    /// # Errors
    /// If the frame is not a valid `Challenge` of a supported version. For a refusal, the error contains its text.
    pub(crate) fn decode(frame: &[u8]) -> Result<Self, HandshakeError> {
        decode_frame(CHALLENGE, frame)
    }
}

/// Encodes the proof of one side, computed over both frames.
pub(crate) fn encode_proof(secret: &[u8], end: Side, hello: &[u8], challenge: &[u8]) -> Vec<u8> {
    let tag = hmac::sign(&key(secret), &transcript(end, hello, challenge));
    let mut out = frame_header(version_of(hello), PROOF);
    out.extend_from_slice(tag.as_ref());
    out
}

/// # Errors
/// If the other node does not know the secret. For a refusal, the error contains its text.
pub(crate) fn check_proof(
    frame: &[u8],
    secret: &[u8],
    end: Side,
    hello: &[u8],
    challenge: &[u8],
) -> Result<(), HandshakeError> {
    let tag = frame_content(frame, PROOF)?;
    hmac::verify(&key(secret), &transcript(end, hello, challenge), tag)
        .map_err(|_| HandshakeError("the two nodes have different secrets (cluster.secret)".to_owned()))
}

/// Encodes a refusal. The sender closes the connection after it.
pub(crate) fn encode_refusal(text: &str) -> Vec<u8> {
    let mut out = frame_header(versions::FIRST, REFUSAL);
    let text = truncate(text, FRAME_BYTES_MAX / 2);
    out.extend_from_slice(text.as_bytes());
    out
}

/// Returns whether the text of a failed handshake says that the other node runs, but with an incompatible version.
pub(crate) fn is_refusal_of_version(text: &str) -> bool {
    text.contains(INCOMPATIBLE)
}

/// Checks that the dialer belongs to this cluster and expects this node.
///
/// # Errors
/// If it does not.
pub(crate) fn check_hello(hello: &Hello, own: &PeerIdentity) -> Result<(), HandshakeError> {
    check_cluster(&hello.from, own, hello.purpose)?;
    if hello.to != 0 && hello.to != own.node {
        return Err(HandshakeError(format!(
            "this is node '{}', not the member that was expected at this address",
            own.name
        )));
    }
    Ok(())
}

/// Checks that the acceptor is the node that the dialer expects.
///
/// # Errors
/// If it is not.
pub(crate) fn check_challenge(challenge: &Challenge, hello: &Hello) -> Result<(), HandshakeError> {
    check_cluster(&hello.from, &challenge.from, hello.purpose)?;
    if hello.to != 0 && hello.to != challenge.from.node {
        let name = &challenge.from.name;
        return Err(HandshakeError(format!(
            "found node '{name}', not the member that was expected at this address"
        )));
    }
    Ok(())
}

/// Checks that both nodes belong to the same cluster. For single requests, one of them may belong to no
/// cluster yet.
fn check_cluster(
    dialer: &PeerIdentity,
    acceptor: &PeerIdentity,
    purpose: Purpose,
) -> Result<(), HandshakeError> {
    let may_differ =
        purpose == Purpose::Request && (dialer.cluster.is_empty() || acceptor.cluster.is_empty());
    if may_differ || dialer.cluster == acceptor.cluster {
        return Ok(());
    }
    Err(HandshakeError(format!(
        "node '{}' belongs to the cluster \"{}\", but node '{}' belongs to the cluster \"{}\"",
        dialer.name, dialer.cluster, acceptor.name, acceptor.cluster
    )))
}

fn key(secret: &[u8]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret)
}

/// Includes the lengths so that the boundary between the two frames is unambiguous.
fn transcript(end: Side, hello: &[u8], challenge: &[u8]) -> Vec<u8> {
    let label: &[u8] = match end {
        Side::Dialer => b"dialer  ",
        Side::Acceptor => b"acceptor",
    };
    let lengths = [hello.len() as u64, challenge.len() as u64].map(u64::to_le_bytes);
    [label, lengths.as_flattened(), hello, challenge].concat()
}

/// Returns the version in the header of a frame; 0 if the frame is too short.
fn version_of(frame: &[u8]) -> ClusterVersion {
    frame.get(VERSION_OFFSET..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u16::from_le_bytes(*bytes))
}

fn frame_header(version: ClusterVersion, kind: u8) -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&versions::REVISION.to_le_bytes());
    out.extend_from_slice(&version.to_le_bytes());
    out.push(kind);
    out
}

/// Checks the header and returns the content of a frame.
fn frame_content(frame: &[u8], kind: u8) -> Result<&[u8], HandshakeError> {
    let (head, content) = frame.split_first_chunk::<HEADER_BYTES>().ok_or_else(unexpected_response)?;
    let [magic @ .., low, high, _, _, found] = head;
    if magic != MAGIC {
        return Err(unexpected_response());
    }
    if u16::from_le_bytes([*low, *high]) != versions::REVISION {
        return Err(HandshakeError(
            "the other node runs a development build with incompatible formats; install the same build on \
             all nodes"
                .to_owned(),
        ));
    }
    if *found == REFUSAL {
        return Err(HandshakeError(format!(
            "rejected by the other node: {}",
            String::from_utf8_lossy(content)
        )));
    }
    let version = version_of(frame);
    if !versions::supports(newest_version(), version) {
        return Err(HandshakeError(format!(
            "{INCOMPATIBLE}: {} to {} here, {version} on the other node; these releases cannot run in one \
             cluster, see \"Upgrading\" in CHANGELOG.md",
            oldest_version(),
            newest_version()
        )));
    }
    if *found == kind { Ok(content) } else { Err(unexpected_response()) }
}

fn unexpected_response() -> HandshakeError {
    HandshakeError(
        "unexpected response: check the address, and that both nodes use TLS or neither does".to_owned(),
    )
}

fn encode_frame<T: Serialize>(version: ClusterVersion, kind: u8, content: &T) -> Vec<u8> {
    let mut out = frame_header(version, kind);
    codec::append(&mut out, CONTENT_VERSION, content);
    out
}

fn decode_frame<T: DeserializeOwned>(kind: u8, frame: &[u8]) -> Result<T, HandshakeError> {
    codec::decode(CONTENT_VERSION, frame_content(frame, kind)?).map_err(|_| unexpected_response())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn hello(name: &str) -> Hello {
        let from = PeerIdentity { cluster: "c".to_owned(), node: 3, name: name.to_owned(), run: 9 };
        Hello { version: versions::NEWEST, purpose: Purpose::Link, from, to: 4, attempt: 5, nonce: [6; 32] }
    }

    fn challenge(nonce: u8) -> Challenge {
        let from = PeerIdentity { cluster: "c".to_owned(), node: 4, name: "four".to_owned(), run: 8 };
        Challenge { from, nonce: [nonce; 32] }
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded_without_a_panic(kind in 0..5u8, bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut frame = frame_header(versions::NEWEST, kind);
            frame.extend_from_slice(&bytes);
            for frame in [&frame, &bytes] {
                let _ = (Hello::decode(frame), Challenge::decode(frame));
                prop_assert!(check_proof(frame, b"secret", Side::Dialer, b"hello", b"challenge").is_err());
            }
        }

        #[test]
        fn encoded_frames_decode_to_the_same_value(name in ".{0,200}", at in any::<prop::sample::Index>()) {
            let frame = hello(&name).encode();
            prop_assert_eq!(Hello::decode(&frame), Ok(hello(&name)));
            prop_assert!(Hello::decode(&frame[..at.index(frame.len())]).is_err());
            prop_assert!(frame.len() <= FRAME_BYTES_MAX);
        }
    }

    #[test]
    fn a_proof_is_valid_for_one_side_secret_and_handshake_only() {
        let (hello_frame, challenge_frame) = (hello("a").encode(), challenge(1).encode(versions::NEWEST));
        let frame = encode_proof(b"secret", Side::Dialer, &hello_frame, &challenge_frame);
        assert_eq!(check_proof(&frame, b"secret", Side::Dialer, &hello_frame, &challenge_frame), Ok(()));
        let others = [
            check_proof(&frame, b"secret", Side::Acceptor, &hello_frame, &challenge_frame),
            check_proof(&frame, b"Secret", Side::Dialer, &hello_frame, &challenge_frame),
            check_proof(&frame, b"secret", Side::Dialer, &hello("b").encode(), &challenge_frame),
            check_proof(
                &frame,
                b"secret",
                Side::Dialer,
                &hello_frame,
                &challenge(2).encode(versions::NEWEST),
            ),
            // The same bytes with another boundary between the frames.
            check_proof(
                &frame,
                b"secret",
                Side::Dialer,
                &hello_frame[..hello_frame.len() - 1],
                &[&hello_frame[hello_frame.len() - 1..], &challenge_frame].concat(),
            ),
        ];
        assert!(others.iter().all(Result::is_err), "{others:?}");
    }

    #[test]
    fn a_build_with_other_formats_is_refused() {
        let mut frame = hello("old").encode();
        frame[..VERSION_OFFSET].copy_from_slice(b"WARRENPL");
        assert!(
            Hello::decode(&frame).unwrap_err().0.contains("a development build with incompatible formats")
        );
    }

    #[test]
    fn only_single_requests_may_omit_the_cluster() {
        let own = challenge(1).from;
        let mut new_node = hello("new");
        new_node.from.cluster.clear();
        assert!(check_hello(&new_node, &own).is_err());
        new_node.purpose = Purpose::Request;
        assert_eq!(check_hello(&new_node, &own), Ok(()));
        new_node.from.cluster = "other".to_owned();
        assert!(check_hello(&new_node, &own).is_err());
    }

    #[test]
    fn a_long_text_is_truncated_at_a_character_boundary() {
        assert_eq!((truncate("aäb", 2), truncate("aäb", 3), truncate("ab", 9)), ("a", "aä", "ab"));
        let words = encode_refusal(&"ä".repeat(FRAME_BYTES_MAX));
        assert!(words.len() <= FRAME_BYTES_MAX);
        assert!(Challenge::decode(&words).unwrap_err().0.starts_with("rejected by the other node: ä"));
    }

    #[test]
    fn the_format_is_unchanged() {
        let purposes = prop::sample::select(vec![Purpose::Link, Purpose::Callback, Purpose::Request]);
        let hellos = purposes.prop_map(|purpose| Hello { purpose, ..hello("three") });
        let dialogue = |hello: &Hello| {
            let (first, second) = (hello.encode(), challenge(1).encode(hello.version));
            let proofs =
                [Side::Dialer, Side::Acceptor].map(|side| encode_proof(b"secret", side, &first, &second));
            codec::encode(1, &vec![first, second, proofs.concat(), encode_refusal(INCOMPATIBLE)])
        };
        warren_test_support::golden::check_sent(
            "handshake",
            versions::supported(),
            hellos,
            dialogue,
            |bytes| Hello::decode(&codec::decode::<Vec<Vec<u8>>>(1, bytes).ok()?[0]).ok(),
        );
    }
}

//! Single requests without a link, also from joining nodes, which are not members yet.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::timeout;
use warren_platform::net::TcpListener;
use warren_platform::task;

use super::link_handshake::{LinkError, Stream, accept_peer, dial, new_hello, read_frame, write_frame};
use super::pending_handshakes::{PendingHandshakes, run_handshake};
use super::{LinkContext, LinkOptions};
use crate::transport::handshake::{HandshakeError, Hello, PeerIdentity, Purpose};

/// Maximum size of a request or response.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Timeout for transferring a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for the response.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a request to an address (host and port). Node ID and cluster name in `own` may be empty.
///
/// # Errors
/// Fails without a connection or a response.
pub async fn send_request(
    options: &LinkOptions,
    own: &PeerIdentity,
    address: &str,
    request: &[u8],
) -> Result<Bytes, LinkError> {
    let hello = new_hello(own, Purpose::Request, 0, 0)?;
    let (mut stream, _) = dial(options, address, &hello).await?;
    let exchange = async {
        write_frame(&mut stream, request).await?;
        read_frame(&mut stream, MESSAGE_BYTES_MAX).await
    };
    match timeout(ANSWER_TIMEOUT, exchange).await {
        Ok(Ok(answer)) => Ok(answer.into()),
        Ok(Err(problem)) => Err(LinkError::Other(format!("the node did not respond: {problem}"))),
        Err(_) => Err(LinkError::NoAnswer),
    }
}

/// Answers all requests and rejects links. Used before the node is a member.
#[expect(clippy::disallowed_methods, reason = "a short task for each request")]
pub async fn answer_all(
    options: &LinkOptions,
    own: &PeerIdentity,
    listener: &TcpListener,
    answer: impl Fn(&[u8]) -> Vec<u8> + Clone + Send + 'static,
) -> Infallible {
    let handshakes = PendingHandshakes::default();
    loop {
        let (socket, _, slot) = handshakes.accept(listener).await;
        let (options, own, answer) = (options.clone(), own.clone(), answer.clone());
        task::spawn(timeout(REQUEST_TIMEOUT, async move {
            let check_purpose = |hello: &Hello| match hello.purpose {
                Purpose::Request => Ok(()),
                Purpose::Link | Purpose::Callback => {
                    Err(HandshakeError(format!("{} is not a member of a cluster yet", own.name)))
                }
            };
            let handshake = accept_peer(&options, &own, socket, check_purpose);
            let (mut stream, _) = run_handshake(&slot, handshake).await?;
            drop(slot);
            let request = read_frame(&mut stream, MESSAGE_BYTES_MAX).await?;
            write_frame(&mut stream, &answer(&request)).await
        }));
    }
}

/// Answers a request.
pub(super) async fn answer(context: &LinkContext, mut stream: Stream) {
    let Ok(Ok(request)) = timeout(REQUEST_TIMEOUT, read_frame(&mut stream, MESSAGE_BYTES_MAX)).await else {
        return;
    };
    let (reply, answer) = oneshot::channel();
    context.incoming.request(request.into(), reply);
    let Ok(Ok(answer)) = timeout(ANSWER_TIMEOUT, answer).await else { return };
    let written = timeout(REQUEST_TIMEOUT, write_frame(&mut stream, &answer)).await;
    if !matches!(written, Ok(Ok(()))) {
        tracing::debug!("cannot send the response to a request");
    }
}

//! Handshake between two nodes over TCP, optionally with TLS.

use std::fmt;
use std::io::{Error, ErrorKind};
use std::net::SocketAddr;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use warren_platform::net::TcpStream;
use warren_storage::{newest_version, oldest_version};

use super::LinkOptions;
use crate::transport::handshake::{
    Challenge, FRAME_BYTES_MAX, HandshakeError, Hello, INCOMPATIBLE, Nonce, PeerIdentity, Purpose, Side,
    check_challenge, check_hello, check_proof, encode_proof, encode_refusal, is_refusal_of_version,
};

/// First byte of a TLS connection: a handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;

/// Part of the error for unknown nodes; see [`LinkError::is_transient`].
pub(super) const NOT_A_MEMBER: &str = "as a member of the cluster";

/// Closes a connection if sent data is not acknowledged within this time.
const TCP_USER_TIMEOUT_MS: u32 = 2000;

/// Part of the error for nodes that are not in a cluster yet.
const NO_CLUSTER_YET: &str = "to the cluster \"\"";

/// A TCP connection, with or without TLS.
pub(super) type Stream = Box<dyn Duplex>;

pub(super) trait Duplex: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + fmt::Debug + Send + Unpin> Duplex for T {}

/// Reason why a connection failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The other machine is up, but nothing listens on the port.
    #[error("connection refused")]
    Refused,
    #[error("no answer in time")]
    NoAnswer,
    #[error("the other node closed the connection during the handshake")]
    ClosedEarly,
    #[error("{0}")]
    Other(String),
}

impl LinkError {
    /// Returns whether the error is normal while nodes start, join or are upgraded. Some nodes may not know a new
    /// member yet, or the other end has timed out.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Refused | Self::NoAnswer | Self::ClosedEarly => true,
            // The other node may run any version, so the handshake defines its refusals as texts that never
            // change.
            Self::Other(text) => {
                let transient = [NOT_A_MEMBER, NO_CLUSTER_YET, INCOMPATIBLE];
                transient.iter().any(|transient| text.contains(transient))
            }
        }
    }
}

impl From<Error> for LinkError {
    fn from(error: Error) -> Self {
        match error.kind() {
            ErrorKind::ConnectionRefused => Self::Refused,
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => Self::ClosedEarly,
            _ => Self::Other(error.to_string()),
        }
    }
}

impl From<HandshakeError> for LinkError {
    fn from(HandshakeError(text): HandshakeError) -> Self {
        Self::Other(text)
    }
}

/// Connects to a node and authenticates. Returns the connection and the node's identity.
pub(super) async fn dial(
    options: &LinkOptions,
    address: &str,
    hello: &Hello,
) -> Result<(Stream, PeerIdentity), LinkError> {
    match dial_once(options, address, hello).await {
        Err(LinkError::Other(text)) if is_refusal_of_version(&text) && hello.version > oldest_version() => {
            let previous = Hello { version: hello.version - 1, nonce: nonce()?, ..hello.clone() };
            dial_once(options, address, &previous).await
        }
        result => result,
    }
}

async fn dial_once(
    options: &LinkOptions,
    address: &str,
    hello: &Hello,
) -> Result<(Stream, PeerIdentity), LinkError> {
    let socket = connect(options, address).await?;
    let handshake = async {
        let mut stream = connect_tls(options, address, socket).await?;
        let identity = authenticate(options, &mut stream, hello).await?;
        Ok((stream, identity))
    };
    timeout(options.connect_timeout, handshake).await.unwrap_or_else(|_| Err(LinkError::NoAnswer))
}

/// Creates a `Hello` with a new nonce.
///
/// # Errors
/// Fails if the system has no random numbers.
pub(super) fn new_hello(
    own: &PeerIdentity,
    purpose: Purpose,
    to: u16,
    attempt: u64,
) -> Result<Hello, LinkError> {
    Ok(Hello { version: newest_version(), purpose, from: own.clone(), to, attempt, nonce: nonce()? })
}

/// Tries all addresses of a host name. Returns [`LinkError::Refused`] only if all of them refuse.
async fn connect(options: &LinkOptions, address: &str) -> Result<TcpStream, LinkError> {
    let mut problem = LinkError::Other(format!("{address} is not a valid address"));
    let mut was_refused = true;
    let found = timeout(options.connect_timeout, warren_platform::net::lookup_host(address)).await;
    for address in found.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))? {
        match connect_to(options, address).await {
            Ok(socket) => return Ok(socket),
            Err(error) => {
                was_refused &= error == LinkError::Refused;
                problem = error;
            }
        }
    }
    match problem {
        LinkError::Refused if !was_refused => Err(LinkError::NoAnswer),
        problem => Err(problem),
    }
}

async fn connect_to(options: &LinkOptions, address: SocketAddr) -> Result<TcpStream, LinkError> {
    options.security.check_address(address.ip()).map_err(LinkError::Other)?;
    let connecting = timeout(options.connect_timeout, TcpStream::connect(address));
    let socket = connecting.await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))?;
    configure_socket(&socket)?;
    Ok(socket)
}

/// Sets the socket's options.
pub(super) fn configure_socket(socket: &TcpStream) -> Result<(), LinkError> {
    socket.set_nodelay(true)?;
    // If only the outgoing direction is broken, data still arrives, so missing input does not reveal it.
    warren_platform::net::set_user_timeout(socket, TCP_USER_TIMEOUT_MS)?;
    Ok(())
}

async fn connect_tls(options: &LinkOptions, address: &str, socket: TcpStream) -> Result<Stream, LinkError> {
    let Some(tls) = &options.security.tls else { return Ok(Box::new(socket)) };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
    let name = ServerName::try_from(host)
        .map_err(|_| LinkError::Other(format!("{address} is not a valid certificate name")))?;
    let stream = tls.get().connector.connect(name, socket).await;
    let stream = stream
        .map_err(|error| LinkError::Other(format!("TLS: {error} (is TLS configured on both nodes?)")))?;
    Ok(Box::new(stream))
}

async fn authenticate(
    options: &LinkOptions,
    stream: &mut Stream,
    hello: &Hello,
) -> Result<PeerIdentity, LinkError> {
    let secret = options.security.secret();
    let sent = hello.encode();
    write_frame(stream, &sent).await?;
    let received = read_frame(stream, FRAME_BYTES_MAX).await?;
    let challenge = Challenge::decode(&received)?;
    check_challenge(&challenge, hello)?;
    write_frame(stream, &encode_proof(secret, Side::Dialer, &sent, &received)).await?;
    let answer = read_frame(stream, FRAME_BYTES_MAX).await?;
    check_proof(&answer, secret, Side::Acceptor, &sent, &received)?;
    Ok(challenge.from)
}

/// Authenticates an incoming connection. `check_peer` decides whether the node is accepted. The other end
/// receives the reason for a rejection.
pub(super) async fn accept_peer(
    options: &LinkOptions,
    own: &PeerIdentity,
    socket: TcpStream,
    check_peer: impl Fn(&Hello) -> Result<(), HandshakeError>,
) -> Result<(Stream, Hello), LinkError> {
    let mut stream = accept_tls(options, socket).await?;
    let secret = options.security.secret();
    let received = read_frame(&mut stream, FRAME_BYTES_MAX).await?;
    let checked = Hello::decode(&received).and_then(|hello| {
        check_hello(&hello, own)?;
        check_peer(&hello).map(|()| hello)
    });
    let hello = reject_on_error(checked, &mut stream).await?;
    let sent = Challenge { from: own.clone(), nonce: nonce()? }.encode(hello.version);
    write_frame(&mut stream, &sent).await?;
    let answer = read_frame(&mut stream, FRAME_BYTES_MAX).await?;
    let checked = check_proof(&answer, secret, Side::Dialer, &received, &sent);
    reject_on_error(checked, &mut stream).await?;
    write_frame(&mut stream, &encode_proof(secret, Side::Acceptor, &received, &sent)).await?;
    Ok((stream, hello))
}

async fn accept_tls(options: &LinkOptions, socket: TcpStream) -> Result<Stream, LinkError> {
    let mut first = [0];
    socket.peek(&mut first).await?;
    let speaks_tls = first == [TLS_HANDSHAKE];
    match &options.security.tls {
        Some(tls) if speaks_tls => {
            let stream = tls.get().acceptor.accept(socket).await;
            Ok(Box::new(stream.map_err(|error| LinkError::Other(format!("TLS: {error}")))?))
        }
        Some(_) => {
            let mismatch = HandshakeError(
                "this node requires TLS between nodes (cluster.tls_ca), but the connecting node does not \
                 use it"
                    .to_owned(),
            );
            reject_on_error(Err(mismatch), &mut (Box::new(socket) as Stream)).await
        }
        None if speaks_tls => Err(LinkError::Other(
            "the connecting node uses TLS, but it is not configured here (cluster.tls_ca)".to_owned(),
        )),
        None => Ok(Box::new(socket)),
    }
}

async fn reject_on_error<T>(checked: Result<T, HandshakeError>, stream: &mut Stream) -> Result<T, LinkError> {
    if let Err(HandshakeError(text)) = &checked {
        write_frame(stream, &encode_refusal(text)).await?;
        stream.shutdown().await?;
    }
    Ok(checked?)
}

/// Writes a frame: length and content.
pub(super) async fn write_frame(stream: &mut Stream, content: &[u8]) -> Result<(), LinkError> {
    let length =
        u32::try_from(content.len()).map_err(|_| LinkError::Other("a message is too long".to_owned()))?;
    stream.write_all(&[&length.to_le_bytes(), content].concat()).await?;
    Ok(stream.flush().await?)
}

/// Reads a frame written by [`write_frame`].
pub(super) async fn read_frame(stream: &mut Stream, bytes_max: usize) -> Result<Vec<u8>, LinkError> {
    let length = usize::try_from(stream.read_u32_le().await?).unwrap_or(usize::MAX);
    if length > bytes_max {
        return Err(LinkError::Other(format!(
            "the other node sent a frame of {length} bytes; the limit is {bytes_max}"
        )));
    }
    let mut content = Vec::new();
    (&mut *stream).take(length as u64).read_to_end(&mut content).await?;
    if content.len() < length { Err(Error::from(ErrorKind::UnexpectedEof).into()) } else { Ok(content) }
}

fn nonce() -> Result<Nonce, LinkError> {
    let mut nonce = Nonce::default();
    warren_platform::random::fill(&mut nonce).map_err(|error| LinkError::Other(error.to_string()))?;
    Ok(nonce)
}

//! Sockets that reserve their address at the start of the process, but refuse connections until the node is
//! ready.

use std::io;
use std::net::SocketAddr;

use warren_platform::net::{TcpListener, TcpSocket};

/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 1024;

/// A TCP socket that does not accept connections yet. Connecting fails, so probes and load balancers see that
/// the node is not ready.
#[derive(Debug)]
pub struct BoundSocket {
    socket: TcpSocket,
    address: SocketAddr,
}

impl BoundSocket {
    /// # Errors
    /// If the address is in use or not available on this machine.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        // Allows a restart while connections of the previous process are still closing.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Self { address: socket.local_addr()?, socket })
    }

    /// Returns the bound address, with the port that the system has chosen if none was given.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts to accept connections.
    ///
    /// # Errors
    /// If another process has started to listen on the address in the meantime.
    pub fn listen(self) -> io::Result<TcpListener> {
        self.socket.listen(BACKLOG)
    }
}

/// The node cannot listen on an address. The text is the setting that changes it.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {0}: {reason}", reason = listen_reason(.1, .2))]
pub struct ListenError(pub SocketAddr, pub &'static str, pub io::Error);

fn listen_reason(setting: &str, error: &io::Error) -> String {
    if error.kind() == io::ErrorKind::AddrInUse {
        format!("the port is in use by another process; choose another with {setting}")
    } else {
        error.to_string()
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn connections_are_refused_until_the_socket_listens() {
        for any in ["127.0.0.1:0", "[::1]:0"] {
            let socket = BoundSocket::bind(any.parse().unwrap()).unwrap();
            let address = socket.address();
            assert_ne!(address.port(), 0);
            let error = TcpStream::connect(address).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
            let _listener = socket.listen().unwrap();
            TcpStream::connect(address).await.unwrap();
            assert_eq!(BoundSocket::bind(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        }
    }
}

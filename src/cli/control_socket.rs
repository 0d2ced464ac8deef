//! Lets the HTTP client use the control socket of a node instead of TCP.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use ureq::Error;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport,
};

/// Connects to the socket with this path, whatever the host of the URL.
#[derive(Clone, Debug)]
pub(super) struct SocketConnector(pub(super) PathBuf);

#[derive(Debug)]
pub(super) struct SocketTransport(UnixStream, LazyBuffers);

impl Resolver for SocketConnector {
    fn resolve(&self, _: &Uri, _: &Config, _: NextTimeout) -> Result<ResolvedSocketAddrs, Error> {
        Ok(self.empty())
    }
}

impl Connector for SocketConnector {
    type Out = SocketTransport;

    fn connect(&self, details: &ConnectionDetails<'_>, _: Option<()>) -> Result<Option<Self::Out>, Error> {
        let (stream, config) = (UnixStream::connect(&self.0)?, details.config);
        stream.set_read_timeout(config.timeouts().global)?;
        stream.set_write_timeout(config.timeouts().global)?;
        let buffers = LazyBuffers::new(config.input_buffer_size(), config.output_buffer_size());
        Ok(Some(SocketTransport(stream, buffers)))
    }
}

impl Transport for SocketTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.1
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        match self.0.write_all(&self.1.output()[..amount]) {
            // A node answers a request whose body it does not need at once, and closes the connection. The command has
            // been executed, and the response can still be read. If there is none, that read fails.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            result => result.map_err(|error| to_error(error, timeout)),
        }
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        let amount = self.0.read(self.1.input_append_buf()).map_err(|error| to_error(error, timeout))?;
        self.1.input_appended(amount);
        Ok(amount > 0)
    }

    /// Returns `false`, so that each request gets a new connection.
    fn is_open(&mut self) -> bool {
        false
    }
}

fn to_error(error: io::Error, timeout: NextTimeout) -> Error {
    if error.kind() == io::ErrorKind::WouldBlock { Error::Timeout(timeout.reason) } else { error.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_read_although_the_node_has_closed_before_the_end_of_the_request() {
        let (client, mut node) = UnixStream::pair().unwrap();
        node.write_all(b"response").unwrap();
        drop(node);
        let mut transport = SocketTransport(client, LazyBuffers::new(64, 64));
        let timeout = NextTimeout::default();
        transport.transmit_output(2, timeout).unwrap();
        assert!(transport.await_input(timeout).unwrap());
        assert_eq!(transport.buffers().input(), b"response");
    }
}

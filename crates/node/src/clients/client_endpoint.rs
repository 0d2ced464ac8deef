//! Origin of client connections.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use warren_config::PortProtocol;

use super::auth::{Identity, LoginSource};
use crate::base::statistics::ClientProtocol;
use crate::base::tls::TlsSession;

/// Addresses and transport of a client connection.
#[derive(Clone, Debug)]
pub struct ClientEndpoint {
    /// Address of the client, also behind a proxy.
    pub peer: SocketAddr,
    /// Local address.
    pub local: Option<SocketAddr>,
    /// TLS parameters and client certificate.
    pub tls: Option<Arc<TlsSession>>,
    pub is_websocket: bool,
    /// The protocol that the port serves.
    pub port: PortProtocol,
    pub protocol: ClientProtocol,
    /// The version that a translator has negotiated, or nothing.
    pub version: Box<str>,
    /// A browser may have connected for a web page of another host.
    pub may_be_foreign_page: bool,
    /// A shovel of this node, which connects through a pipe.
    pub is_shovel: bool,
    /// The user of a shovel that connects from inside this node and needs no password.
    pub identity: Option<Box<Identity>>,
}

impl ClientEndpoint {
    /// Creates the endpoint of a direct TCP connection.
    pub fn new(peer: SocketAddr, local: Option<SocketAddr>) -> Self {
        Self {
            peer,
            local,
            tls: None,
            is_websocket: false,
            port: PortProtocol::Amqp,
            protocol: ClientProtocol::Amqp091,
            version: Box::default(),
            may_be_foreign_page: false,
            is_shovel: false,
            identity: None,
        }
    }

    /// Returns the origin of a login over this connection.
    pub(crate) fn login_source(&self) -> LoginSource {
        // Each pipe has an address of its own, with which it would escape the delay for wrong passwords.
        let address = if self.is_shovel { Ipv4Addr::LOCALHOST.into() } else { self.peer.ip() };
        LoginSource { address, may_be_foreign_page: self.may_be_foreign_page }
    }

    /// Returns the connection name as RabbitMQ's tools show it.
    pub fn name(&self) -> String {
        format!("{} -> {}", self.peer, self.local.unwrap_or(self.peer))
    }

    /// Whether a translator stands between the client and its connection task.
    pub(crate) fn is_translated(&self) -> bool {
        self.protocol != ClientProtocol::Amqp091
    }

    /// Returns the protocol as RabbitMQ's tools show it.
    pub(crate) fn protocol_name(&self) -> String {
        let transport = if self.is_websocket { "Web" } else { "" };
        format!("{transport} {} {}", self.protocol.name(), self.version).trim().to_owned()
    }
}

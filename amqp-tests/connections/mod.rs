//! Connections: the handshake, logins, permissions, transports and their end.

mod closing;
mod frames;
mod handshake;
mod logins;
mod permissions;
mod proxy_protocol;
mod tls;
mod websocket;

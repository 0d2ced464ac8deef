//! Connections: the handshake, logins, permissions, transports and their end.

mod amqp10;
mod closing;
mod frames;
mod handshake;
mod logins;
mod lost_sockets;
mod mqtt;
mod permissions;
mod protocols;
mod proxy_protocol;
mod stomp;
mod tls;
mod websocket;

//! Mutual TLS 1.3 through rustls. It runs between the connect or accept and HELLO.

pub(super) mod config;
pub(super) mod limit;
pub(super) mod session;

/// The first byte of a TLS connection. A dfs frame starts with `D`, so one port serves both.
pub(super) const HANDSHAKE_RECORD: u8 = 0x16;

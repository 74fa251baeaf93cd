//! Tests the wire protocol's guarantees: golden encodings, rejection of malformed input, and the behaviour of
//! connections.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod calls;
mod frames;
mod golden;
mod golden_dirs;
mod handshake;
mod levels;
mod pool;
mod pressure;
mod support;

//! TLS connections between credentials of a real CA, over loopback and Unix sockets.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod identity;
mod limits;
mod raw;
mod records;
mod support;

//! Secure clusters: commands, roles, exports, key renewal and the traffic on the network.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![allow(clippy::disallowed_methods, reason = "tests write files and read the clock")]

mod cli;
mod data;
mod defaults;
mod exports;
mod log_mirrors;
mod ops;
mod protocol;
mod renewal;
mod roles;
mod sealing;
mod web;
mod wire;

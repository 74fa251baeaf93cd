//! Compatibility with release 0.2.0 (commit 27d7229): serialized names and the Rust API of dfs-client.
//! `scripts/test-compat.sh` covers commands and stored data. See `docs/reference/compatibility.md`.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod client_program;
mod client_types;
mod names;
mod scan;

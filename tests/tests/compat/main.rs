//! Compatibility with releases 0.2.0 to 0.5.0: serialized names and the Rust API of dfs-client.
//! `scripts/test-compat.sh` covers commands and stored data. See `docs/reference/compatibility.md`.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod client_fs;
mod client_program;
mod client_signatures;
mod client_signatures_0_4;
mod client_types;
mod names;
mod scan;

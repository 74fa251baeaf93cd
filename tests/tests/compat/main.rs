//! Compatibility with release 0.5.0: serialized names, such as JSON keys, and the documented Rust library.
//! `scripts/test-compat.sh` covers commands and stored data. See `docs/reference/compatibility.md`.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod library;
mod names;
mod scan;

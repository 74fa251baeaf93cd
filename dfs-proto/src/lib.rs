//! The dfs wire protocol and the types that all crates share. It makes no decisions and does no file I/O.
//!
//! | Modules | Contents |
//! |---|---|
//! | [`ids`], [`units`], [`status`], [`checksum`] | Basic types |
//! | [`header`], [`frame`], [`request`], [`conn`], [`trace`] | Framing, the table of operations, and connections |
//! | [`previous`] | What peers of the previous release need |
//! | [`meta`] | Messages between a client and the master |
//! | [`admin`] | Messages from an operator to the master |
//! | [`chunk`], [`key`], [`note`] | The data path, its capabilities and a chunk's back-reference |
//! | [`coding`] | Stripes and the erasure codec |
//! | [`control`] | Messages between the master and a chunk server |
//! | [`group`] | Finding the leader of a group of masters, and changing its members |
//! | [`security`] | Identities, tokens, the check of roles, and credential management |
//! | [`protect`] | Usage, quotas, the trash and snapshots |
//! | [`actor`], [`users`] | The user and job behind a request; accounting and rate limits |
//! | [`relay`] | The exchange between a tool and a mount that relays its requests |
//! | [`locks`], [`acl`] | POSIX rules that the master and the client share |
//! | [`listing`] | Chunk headers dumped from an offline server |
//! | [`values`], [`words`] | Parsing of sizes and durations; formatting of names and errors |
//! | [`profile`] | The CPU time of serial tasks and locks, for benchmarks |
//! | [`mod@planted`] | Mutations that test the tests |

// The macros of `request` recurse once for each operation.
#![recursion_limit = "512"]

pub mod ids;
pub mod units;
pub mod status;
pub mod checksum;
pub mod contents;
pub mod header;
pub mod frame;
pub mod request;
pub mod meta;
pub mod admin;
pub mod chunk;
pub mod coding;
pub mod note;
pub mod listing;
pub mod key;
pub mod locks;
pub mod acl;
pub mod control;
pub mod group;
pub mod security;
pub mod protect;
pub mod relay;
pub mod conn;
pub mod previous;
pub mod values;
pub mod wal_index;
pub mod words;
pub mod trace;
pub mod actor;
pub mod users;
pub mod permission;
pub mod planted;
pub mod profile;

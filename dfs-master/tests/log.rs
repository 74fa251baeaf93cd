//! Tests of the master's log, mostly on a simulated disk that loses unsynced data. Each file covers one question:
//!
//! - `format`: are the bytes on disk still the ones that older versions wrote?
//! - `writer`: does the writer report durability correctly, and refuse writes after a failure?
//! - `damage`: is every flipped bit, lost file and foreign file detected and identified?
//! - `torn`: is a torn last batch dropped, wherever it tore, and nothing else?
//! - `cut`: does all synced data survive a power cut at any operation?
//! - `files`: does a mirror get only durable data, and does a restored mirror work as the log?
//! - `start`: does the binary start from a corrupt log once the operator accepts the loss, and explain how otherwise?
//! - `speed`: how long do an append, a sync and a restart take on this machine? (ignored: it measures)

#![expect(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

#[path = "log/cut.rs"]
mod cut;
#[path = "log/damage.rs"]
mod damage;
#[path = "log/files.rs"]
mod files;
#[path = "log/format.rs"]
mod format;
#[path = "log/speed.rs"]
mod speed;
#[path = "log/start.rs"]
mod start;
#[path = "log/support.rs"]
mod support;
#[path = "log/torn.rs"]
mod torn;
#[path = "log/writer.rs"]
mod writer;

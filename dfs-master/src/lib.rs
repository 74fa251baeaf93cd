//! The dfs master: the namespace, the chunk map, leases, placement, and the log that makes them durable.
//!
//! - [`core`] makes all decisions. It is a state machine without I/O.
//! - [`wal`] stores the log and its checkpoints.
//! - [`load_log`] records the inputs of the load policy, and replays them.
//! - [`log_transfer`] serves the durable part of the log to those who copy it.
//!
//! The binary adds `driver` (sockets, threads, clock), `admin` (the HTTP port) and `commands` (one-shot
//! subcommands).

pub mod core;
pub mod load_log;
pub mod log_transfer;
pub mod wal;

//! Everything a mount does but the kernel: sessions, names, open files, maps, write-behind, read-ahead,
//! replica choice and retries. Used by the FUSE daemon, the command, the tests and the simulator.
//!
//! Reading order: [`client`] (what a program calls), [`config`] and [`error`], [`net`] (the seam to the
//! world); `shared`, `session`, `predecessor`, `call` and `recall` (talking to the master); `promises` (what it told may be
//! believed); `names`, `absent`, `dirs`, `listings`, `changes`, `attrs`, `files`, `handle`, `reopen`, `early`, `kept` and `locks` (the calls of a
//! filesystem); `inode`, `making` and `maps` (what is known of a file); `write`, `zeros`, `put`, `share` and `sync`, `read`, `get`, `seek` and `ahead` (its
//! bytes); `servers`, `silence`; `counts`; `core` (decisions without I/O).
//!
//! Invariants. No clock but [`net::Net::now`] and tokio's, no randomness but the seed, no threads: a
//! simulator can run it. No lock is held over an await. Nothing is answered from a cache without a grant
//! and a live session lease. What is rare and takes much room is awaited in a box: the future of every request would have
//! that room else.

pub mod client;
pub mod config;
pub mod error;
pub mod net;

mod shared;
mod dispatch;
mod ops;
mod namespace;
mod prefetch;
mod file;
mod io;
mod lock;
mod chunk;
mod cache;
mod inode;
mod rpc;
mod lease;
mod session;
mod deadline;
mod memory;
mod metrics;
mod mutex;
mod rng;
mod split;

pub use cache::LISTING_LEFT;
pub use client::{CacheState, Client, DirHandle, DirPage, FRESH, FileHandle, SetAttrs};
pub use config::{Ack, Caller, Changed, Config, Hedging, NoUpcalls, Patience, Upcalls};
pub use error::{Error, Result};
pub use io::Seek;
pub use lease::{Found, Told, ToldAttr};
pub use lock::LockAsk;
pub use metrics::Counts;
pub use namespace::CAPABILITY;
pub use ops::Place;

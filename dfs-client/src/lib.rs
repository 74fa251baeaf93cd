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
pub mod fs;
pub mod net;

mod shared;
mod session;
mod predecessor;
mod view;
mod walk;
mod call;
mod recall;
mod names;
mod absent;
mod crowd;
mod dirs;
mod listings;
mod changes;
mod attrs;
mod files;
mod handle;
mod reopen;
mod early;
mod kept;
mod locks;
mod inode;
mod making;
mod owed;
mod promises;
mod maps;
mod write;
mod zeros;
mod put;
mod sync;
mod read;
mod get;
mod seek;
mod share;
mod relay;
mod admission;
mod ahead;
mod servers;
mod silence;
mod counts;
mod core;

pub use attrs::CAPABILITY;
pub use client::{CacheState, Client, DirHandle, DirPage, FRESH, FileHandle, SetAttrs};
pub use config::{Ack, Caller, Changed, Config, Hedging, NoUpcalls, Patience, Upcalls};
pub use counts::Counts;
pub use error::{Error, Result};
pub use listings::LISTING_LEFT;
pub use locks::LockAsk;
pub use promises::{Found, Told, ToldAttr};
pub use seek::Seek;
pub use share::Place;

//! The client library of dfs, a distributed POSIX filesystem.
//!
#![doc = include_str!("fs/overview.md")]
//!
//! # The inode-based API
//!
//! [`Client`] is everything in a mount except the kernel interface. [`fs`], the FUSE daemon and the simulator are built
//! on it. Of this API, only what the manual's library reference names is public. The rest changes freely.
//! [`config`] has its settings and callbacks, [`error`] its errors, and [`net`] its
//! interface to the network and the clock. [`handover`] passes a session to another process. [`data_cache`] is its interface to a
//! cache on a local disk.
//!
//! Each internal folder owns its state and may use only the folders below it. `layers.toml` has the checked order.
//!
//! | Folder | Owns |
//! |---|---|
//! | `ops` | The public methods, which sequence steps across folders |
//! | `dispatch` | The master connection, and the routing of the master's messages and of timers |
//! | `shared` | The construction of the folders below, each with only those that it uses |
//! | `namespace` | Directory listings, name changes, and the sending of queued changes |
//! | `prefetch` | Speculative opens and listings |
//! | `file` | Opens, releases, grant recalls and reopens |
//! | `io` | Reads, writes, writeback and fsync within one session |
//! | `lock` | File locks |
//! | `chunk` | One operation on a chunk's replicas |
//! | `cache` | Metadata caches and their invalidation |
//! | `inode` | The inode table, each inode's state, and file handles |
//! | `rpc` | Requests to the master and the chunk servers |
//! | `dirs` | Leased and granted directories, and the queue of changes |
//! | `lease` | The validity of cached metadata |
//! | `session` | The session's lease, link state and request ids |
//! | `env` | Settings, the network, the clock, randomness and the memory budget |
//! | `activity` | Each user's and job's bytes, and the waits for rate limits |
//!
//! Invariants of everything below [`fs`]:
//! - The only clocks are [`net::Net::now`] and tokio's, the only randomness is the seed, and the library starts no
//!   threads. A simulator can therefore run it.
//! - The master's replies and notices change state only in steps, which run in the order of their arrival (`rpc/step.rs`).
//! - No synchronous lock is held across an await.
//! - File data is served from a cache only under a live session lease, and a grant or its directory's lease.
//! - Large, rarely used futures are boxed. They would otherwise enlarge the future of every request.

pub mod client;
pub mod config;
pub mod data_cache;
pub mod error;
pub mod fs;
pub mod handover;
pub mod net;

mod ops;
mod dispatch;
mod shared;
mod namespace;
mod prefetch;
mod file;
mod io;
mod lock;
mod chunk;
mod cache;
mod inode;
mod rpc;
mod dirs;
mod lease;
mod session;
mod pacing;
mod export;
mod env;
mod activity;
mod clock;
mod deadline;
mod memory;
mod metrics;
mod permission;
mod rng;
mod split;

#[doc(hidden)]
pub use cache::COOKIE_GROUP_BITS;
pub use cache::LISTING_LEFT;
pub use client::{CacheState, Client, DirHandle, DirPage, FRESH, FileHandle, SetAttrs};
pub use config::{Ack, Caller, Changed, Config, Hedging, NoUpcalls, Patience, Process, Queueing, Upcalls};
pub use error::{Error, Result};
pub use handover::{AtRisk, CrashedFile, Handover, QueueAtRisk, SavedQueue, SyncRisk};
pub use io::Seek;
pub use lease::{CachedAttr, Found, LeaseStamp};
pub use lock::LockAsk;
pub use metrics::Counts;
pub use ops::{AppendLock, CAPABILITY, ChunkLocation, Merged, Place, Publication, Successor};
pub use shared::ReportedLosses;

//! Tests the chunk store against a model, with power cuts at every operation, with every fault of the simulated disk,
//! and with concurrent threads on a real disk.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

#[path = "store/support.rs"]
mod support;

#[path = "store/model.rs"]
mod model;

#[path = "store/crash.rs"]
mod crash;

#[path = "store/faults.rs"]
mod faults;

#[path = "store/disks.rs"]
mod disks;

#[path = "store/threads.rs"]
mod threads;
#[path = "store/transfer.rs"]
mod transfer;

#[path = "store/block_repair.rs"]
mod block_repair;

#[path = "store/failed_filesystem.rs"]
mod failed_filesystem;

#[path = "store/pack_space.rs"]
mod pack_space;
#[path = "store/packs.rs"]
mod packs;

#[path = "store/pack_crash.rs"]
mod pack_crash;

#[path = "store/index.rs"]
mod index;

#[path = "store/unreadable.rs"]
mod unreadable;

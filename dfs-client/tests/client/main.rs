//! Tests the library against an in-memory cluster: its requests, their order, and the errors that applications see.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::cast_possible_truncation, reason = "numbers in tests are small")]

mod fake;

mod appends;
mod copies;
mod cost;
mod crashes;
mod durable_writes;
mod truncation;
mod open_prefetch;
mod faults;
mod full;
mod grants;
mod hedge;
mod deferred_close;
mod limits;
mod local_locks;
mod locks;
mod model;
mod leases;
mod order;
mod quotas;
mod rare_paths;
mod releases;
mod sessions;
mod snapshots;
mod streams;
mod zeros;

use bytes::Bytes;
use dfs_client::{Client, FileHandle};
use dfs_proto::ids::Ino;
use dfs_proto::meta::Access;

use fake::{CALLER, FakeNet};

const RW: Access = Access { read: true, write: true };

/// Creates a file in the root directory, open for reading and writing.
async fn make(client: &Client<FakeNet>, name: &str) -> FileHandle {
    client.create(Ino::ROOT, name.as_bytes(), 0o644, RW, false, false, CALLER).await.unwrap().1
}

async fn put(client: &Client<FakeNet>, file: &FileHandle, offset: u64, data: &Bytes) {
    assert_eq!(client.write(file, offset, data.clone(), false).await, Ok(data.len()));
}

async fn get(client: &Client<FakeNet>, file: &FileHandle, offset: u64, len: u32) -> Bytes {
    client.read(file, offset, len).await.unwrap()
}

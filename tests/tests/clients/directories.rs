//! Directory leases, directory grants and `writebehind`, with three masters, TLS, the trash and a snapshot.
//!
//! The checks of one test share a cluster. Each uses new directories, because a contended one gets no lease or grant for 10 s.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![allow(clippy::disallowed_methods, reason = "tests use plain file writes")]

mod busy;
mod crashes;
mod grants;
mod leases;
mod limits;
mod rig;
mod shared_files;
mod small_files;
mod teams;
mod tree;
mod writebehind;

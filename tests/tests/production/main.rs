//! Long scenarios in the production configuration: three masters, TLS, a network with delay, and users who are not root, in a
//! directory with quotas and a default ACL.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod cache;
mod devices;
mod disks;
mod large_io;
mod rig;
mod users;
mod versions;

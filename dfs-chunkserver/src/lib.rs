//! The chunk server: stores replicas on local disks, applies writes in order on every member, and never serves a stale
//! read.
//!
//! Each module may use only those below it (`layers.toml`):
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`run`] | Starts, serves and stops a server |
//! | `admin` | Admin port and metrics |
//! | `driver` | Sockets, threads and load measurement |
//! | [`headers`] | Offline dump of replica headers |
//! | [`log_mirror`] | Mirror of the master's log and checkpoints |
//! | [`exec`] | Runs the core's disk operations on a store |
//! | [`core`] | All decisions, without I/O |
//! | [`store`] | The replicas on one disk |
//! | [`config`], `clock` | Options and time |

pub mod core;
pub mod store;
pub mod exec;
pub mod config;
pub mod run;
mod saved_value;
pub mod headers;
pub mod log_mirror;

mod admin;
mod driver;
mod clock;
pub use clock::WORKER_NAME;

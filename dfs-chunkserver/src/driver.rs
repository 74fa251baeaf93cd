//! Runs the core on real sockets, threads and disks.
//!
//! Owns the connections, disk queues and load measurements. Replication decisions belong in `core`, where the simulator
//! can test them. May use every module except `run` and `admin`.

pub(crate) mod startup;
pub(crate) mod saved_masters;
pub(crate) mod saved_revocations;
pub(crate) mod server;
pub(crate) mod requests;
pub(crate) mod reads;
pub(crate) mod headers;
pub(crate) mod disks;
pub(crate) mod maintenance;
pub(crate) mod mirror_host;
pub(crate) mod heap;
pub(crate) mod peers;
pub(crate) mod heartbeat;
pub(crate) mod hotplug;
pub(crate) mod housekeeping;
pub(crate) mod load;

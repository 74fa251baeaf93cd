//! Crash images: the states that a power cut may leave on a device with a volatile write cache.
//!
//! The chunk store and the master's log run on a real ext4 on a loop device. A FUSE server in this process serves the
//! backing file, and records every write and flush. An image contains all writes before a flush, and any subset of the
//! later writes, which may be torn at sector boundaries. Each image is mounted, which replays the journal. The store
//! and the log must then open, and hold all data that was synced before the power cut.
//!
//! Reading order: [`device`] (the recording), [`image`] (image generation), [`store`] and [`log`] (workloads and
//! oracles), [`run()`].

pub mod device;
pub mod image;
pub mod store;
pub mod log;
mod run;

pub use run::{Options, Report, run};

/// A workload step, with its start and end as positions in the device's recording. A step that began after a power cut
/// did not happen. One that ended before it was acknowledged.
#[derive(Clone, Debug)]
pub struct Step<T> {
    pub begin: usize,
    pub end: usize,
    pub op: T,
}

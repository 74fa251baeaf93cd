//! Clusters of real processes, with the faults of the fault model. Daemons run on separate simulated hosts and can be
//! killed or paused, and filesystems can lose power.
//!
//! A violation is an error value instead of a panic, so that a run of hundreds of faults can name the one that failed
//! and clean up.
//!
//! Reading order: [`clock`], [`threads`] and [`held`] (threads that open files on a mount), [`daemon`] (one process),
//! [`volume`] (a filesystem in a file), [`net`] (a network of hosts), [`faulty`] (a directory that fails), [`nodes`] (a
//! cluster of daemons), [`work`] (the workload), [`look`] (verification of its data), [`power`] (power cuts),
//! [`matrix`] (all other faults), [`differential`] (comparison with a local directory).

pub mod aio;
pub mod clock;
pub mod signals;
pub mod threads;
pub mod held;
pub mod daemon;
pub mod volume;
pub mod mounts;
pub mod net;
pub mod faulty;
pub mod nodes;
pub mod work;
pub mod look;
pub mod power;
pub mod mapping;
pub mod matrix;
pub mod differential;

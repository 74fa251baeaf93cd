//! The caller's options for a run. The seed determines everything else.

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Inject faults.
    pub faults: bool,
    /// Keep the events as text.
    pub text: bool,
    /// Print each event as it happens.
    pub echo: bool,
    /// Simulated milliseconds of chaos; `None` leaves it to the seed.
    pub chaos_ms: Option<u64>,
    /// The number of masters; `None` leaves it to the seed.
    pub masters: Option<u16>,
    /// Run a secure cluster, whatever the seed.
    pub secure: bool,
    /// Take snapshots in every seed whose chunks are small enough.
    pub snapshots: bool,
    /// Build trees in every seed whose disks are large enough.
    pub trees: bool,
    /// Work in a team's directory and follow logs, in every seed whose disks are large enough.
    pub sharing: bool,
    /// Run only the races of calls on one file instead of the usual programs.
    pub races: bool,
    /// Whether woken tasks of clients are delayed behind others; `None` leaves it to the seed.
    pub reorder: Option<bool>,
    /// Whether cold chunks are erasure-coded, in every seed whose chunks are small enough; `None` leaves it to the seed.
    pub coding: Option<bool>,
    /// Whether runs end with the degraded phase; `None` leaves it to the seed.
    pub degraded: Option<bool>,
    /// Whether programs write only blocks with equal checksums; `None` leaves it to the seed.
    pub twins: Option<bool>,
    /// Whether the master takes the paths for large clusters; `None` leaves it to the seed.
    pub large: Option<bool>,
    /// Whether chunk servers have two disks; `None` leaves it to the seed.
    pub two_disks: Option<bool>,
    /// Whether clients have disk caches; `None` leaves it to the seed.
    pub caches: Option<bool>,
    /// Whether chunk servers mirror the log.
    pub log_mirrors: bool,
    /// Restore a disk from an older image instead of injecting the usual faults, whatever the seed.
    pub restore: bool,
    /// Restore a backup of the metadata instead of running the usual programs and faults.
    pub restore_metadata: bool,
    /// Pause one client with its clock instead of running the usual programs and faults.
    pub stall: bool,
    /// Run this crowd instead of the usual programs and faults.
    pub crowd: Option<super::crowd::Crowd>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            faults: true,
            text: false,
            echo: false,
            chaos_ms: None,
            masters: None,
            secure: false,
            snapshots: false,
            trees: false,
            sharing: false,
            races: false,
            reorder: None,
            coding: None,
            degraded: None,
            twins: None,
            large: None,
            two_disks: None,
            caches: None,
            log_mirrors: true,
            restore: false,
            restore_metadata: false,
            stall: false,
            crowd: None,
        }
    }
}

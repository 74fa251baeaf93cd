//! The features of the cluster's disks, and whether their free space suffices for a repair.

use serde::{Deserialize, Serialize};

/// Counts of the working disks of the chunk servers that are up.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskSummary {
    pub count: u64,
    pub reflinks: u64,
    pub compressing: u64,
    /// The number of encrypted disks. All three encryption counts include the disk of each master that is up.
    pub encrypted: u64,
    pub unencrypted: u64,
    pub encryption_unknown: u64,
    /// The server whose loss would leave the most data without a proper place.
    pub shortfall: Option<Shortfall>,
}

impl DiskSummary {
    #[must_use]
    pub fn is_partly_encrypted(&self) -> bool {
        self.encrypted > 0 && self.unencrypted > 0
    }
}

/// An estimate that the free space could not take a server's data. Sizes are logical.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Shortfall {
    pub server: String,
    /// Where the space is lacking, such as `on the other servers` or `in class ssd`.
    pub place: String,
    /// The replicas and fragments that would need a new copy there.
    pub needed_bytes: u64,
    /// How much of them would fit.
    pub fitting_bytes: u64,
}

impl std::fmt::Display for Shortfall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let percent = crate::units::permille(self.fitting_bytes, self.needed_bytes) / 10;
        write!(f, "if {} is lost, only {percent}% of its data fits {}", self.server, self.place)
    }
}

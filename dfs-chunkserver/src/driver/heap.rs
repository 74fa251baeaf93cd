//! Decides when to return freed heap memory to the kernel. glibc keeps it otherwise, so a start or a burst of new files
//! would set the server's resident size for good.

/// The free bytes that each arena keeps. glibc raises its own limit after the first read of a whole pack, and each disk
/// thread's arena then keeps tens of MiB.
pub(crate) const SPARE_BYTES: i32 = 8 << 20;

/// Fewer replicas than this free too little to be worth a walk of the heap.
const REPLICAS_MIN: u64 = 1024;

/// Tracks the most replicas that had their full state in memory since the last trim.
#[derive(Debug)]
pub(super) struct Peak(pub(super) u64);

impl Peak {
    /// Returns whether the heap should be trimmed, because half of those replicas have become idle.
    pub(super) fn has_passed(&mut self, active: u64) -> bool {
        let passed = self.0 >= REPLICAS_MIN && active <= self.0 / 2;
        self.0 = if passed { active } else { self.0.max(active) };
        passed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trims_each_time_a_large_peak_halves() {
        let mut peak = Peak(0);
        let trims = [1023, 0, 4096, 2049, 2048, 2048, 1024, 512, 0].map(|active| peak.has_passed(active));
        assert_eq!(trims, [false, false, false, false, true, false, true, true, false]);
    }
}

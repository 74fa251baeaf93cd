//! Measures the latency of each protocol operation.

use dfs_proto::request::Op;

use crate::count::Count;
use crate::histogram::{Histogram, Tally};

/// The exclusive upper bound of operation codes.
const CODES: usize = 256;

/// A histogram and a failure count for each operation, indexed by its code.
#[derive(Debug)]
pub struct OpTimes(Box<[(Histogram, Count)]>);

impl Default for OpTimes {
    fn default() -> OpTimes {
        OpTimes((0..CODES).map(|_| Default::default()).collect())
    }
}

impl OpTimes {
    /// Records a completed operation with its latency in microseconds and its outcome.
    pub fn record(&self, op: Op, us: u64, ok: bool) {
        let Some((times, failed)) = self.0.get(usize::from(op.code())) else { return };
        times.took_us(us);
        if !ok {
            failed.add(1);
        }
    }

    /// Returns the bucket counts of all operations together.
    #[must_use]
    pub fn tally(&self) -> Tally {
        self.0.iter().fold(Histogram::new().tally(), |all, (times, _)| all.and(&times.tally()))
    }

    /// Returns each operation that has completed at least once, with its histogram and failure count.
    pub fn seen(&self) -> impl Iterator<Item = (Op, &Histogram, u64)> {
        Op::ALL.iter().filter_map(|op| {
            let (times, failed) = self.0.get(usize::from(op.code()))?;
            (times.count() > 0).then(|| (*op, times, failed.get()))
        })
    }
}

/// Returns an operation's metric label, such as `map_read`.
#[must_use]
pub fn op_name(op: Op) -> String {
    let mut name = String::new();
    for letter in format!("{op:?}").chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_operation_has_its_own_histogram_and_label() {
        let all = OpTimes::default();
        for op in Op::ALL {
            all.record(*op, 7, false);
        }
        assert_eq!(all.seen().count(), Op::ALL.len());
        assert!(all.seen().all(|(_, times, failed)| times.count() == 1 && failed == 1));
        let names: std::collections::BTreeSet<String> = Op::ALL.iter().map(|op| op_name(*op)).collect();
        assert_eq!(names.len(), Op::ALL.len());
        assert_eq!(op_name(Op::MapRead), "map_read");
    }
}

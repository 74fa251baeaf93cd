//! Mirrors the library's [`SyncRisk`]s in records, so that `fsync` after a crash still reports writes that the cluster has lost.
//!
//! An outdated record only makes the successor check a file needlessly, so records are removed lazily.

use std::collections::BTreeMap;
use std::ops::Bound;

use dfs_client::SyncRisk;
use dfs_proto::ids::{Ino, Term};

use super::{Entry, Record, Saved};

/// The number of records above which outdated ones are pruned. The library syncs no file in the background before that.
const PRUNE_ABOVE: usize = 1 << 16;
/// The files that are rechecked for each new one. With two, the table stays below three times the size of the library's.
const RECHECKS: usize = 2;

/// The records of all files. Each method's `risks` is [`dfs_client::Client::sync_risks`].
#[derive(Debug)]
pub(crate) struct UnsyncedRecords {
    saved: Saved,
    files: BTreeMap<Ino, Vec<(SyncRisk, Record)>>,
    /// The term of the recorded changes.
    term: Term,
    /// The file that was rechecked last.
    cursor: Ino,
}

impl UnsyncedRecords {
    pub(crate) fn new(saved: Saved) -> UnsyncedRecords {
        UnsyncedRecords { saved, files: BTreeMap::new(), term: Term(0), cursor: Ino(0) }
    }

    /// Keeps a predecessor's record.
    pub(crate) fn inherit(&mut self, ino: Ino, risk: SyncRisk, record: Record) {
        if let SyncRisk::Change { term, .. } = risk {
            self.term = self.term.max(term);
        }
        self.files.entry(ino).or_insert_with(|| Vec::with_capacity(1)).push((risk, record));
    }

    /// Returns the number of a file's records.
    pub(crate) fn count(&self, ino: Ino) -> usize {
        self.files.get(&ino).map_or(0, Vec::len)
    }

    /// Returns whether a loss of the file's writes is on record.
    pub(crate) fn has_loss(&self, ino: Ino) -> bool {
        self.files.get(&ino).is_some_and(|records| records.iter().any(|(risk, _)| *risk == SyncRisk::Loss))
    }

    /// Updates the files with a recorded change if `term` is new, because a successor can check the changes of only one term.
    pub(crate) fn follow(&mut self, term: Term, risks: impl Fn(Ino) -> Vec<SyncRisk>) {
        if std::mem::replace(&mut self.term, term) == term {
            return;
        }
        let is_change = |risk: &SyncRisk| matches!(risk, SyncRisk::Change { .. });
        let changed =
            self.files.iter().filter(|(_, records)| records.iter().any(|(risk, _)| is_change(risk)));
        let mut updates: Vec<_> = changed.map(|(ino, _)| (*ino, risks(*ino))).collect();
        // Beside a change of the new term, a successor would count the durable ones of the old term as lost.
        updates.sort_by_key(|(_, risks)| risks.iter().any(is_change));
        for (ino, risks) in updates {
            self.store(ino, &risks);
        }
    }

    /// Updates a file's records. Returns false if the table is too full for them.
    pub(crate) fn update(&mut self, ino: Ino, risks: impl Fn(Ino) -> Vec<SyncRisk>) -> bool {
        let before = self.files.len();
        let is_complete = self.store(ino, &risks(ino));
        if !is_complete || (self.files.len() > before && self.saved.record_count() > PRUNE_ABOVE) {
            for _ in 0..RECHECKS {
                let later = self.files.range((Bound::Excluded(self.cursor), Bound::Unbounded));
                let Some((next, _)) = later.chain(&self.files).next() else { break };
                self.cursor = *next;
                self.store(self.cursor, &risks(self.cursor));
            }
        }
        is_complete
    }

    fn store(&mut self, ino: Ino, risks: &[SyncRisk]) -> bool {
        let records = self.files.entry(ino).or_insert_with(|| Vec::with_capacity(risks.len()));
        let is_complete = replace(&self.saved, ino, records, risks);
        if records.is_empty() {
            self.files.remove(&ino);
        }
        is_complete
    }
}

/// Makes `records` equal to the sorted `risks`, unless the table is full. It adds before it removes, in case of a crash in between.
fn replace(saved: &Saved, ino: Ino, records: &mut Vec<(SyncRisk, Record)>, risks: &[SyncRisk]) -> bool {
    records.sort_by_key(|(risk, _)| *risk);
    let old = records.len();
    for &risk in risks {
        if records[..old].binary_search_by_key(&risk, |(risk, _)| *risk).is_err() {
            let Some(record) = saved.add(Entry::Unsynced { ino, risk }, 0) else { return false };
            records.push((risk, record));
        }
    }
    records.retain(|(risk, _)| risks.binary_search(risk).is_ok());
    true
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::LogIndex;

    use super::super::tests::successor;
    use super::super::{Word, records};
    use super::*;

    fn change(term: u64) -> SyncRisk {
        SyncRisk::Change { term: Term(term), index: LogIndex(9), durable: LogIndex(8) }
    }

    fn table() -> UnsyncedRecords {
        UnsyncedRecords::new(Saved::create(true).unwrap())
    }

    fn after_a_crash(table: &UnsyncedRecords) -> Vec<(u64, SyncRisk)> {
        let risk = |(entry, _)| match entry {
            Entry::Unsynced { ino, risk } => (ino.0, risk),
            other => panic!("{other:?}"),
        };
        let mut found: Vec<_> = successor(&table.saved).inherit_records().into_iter().map(risk).collect();
        found.sort_unstable();
        found
    }

    #[test]
    fn new_term_replaces_every_recorded_change() {
        let mut table = table();
        (1..=3).for_each(|ino| assert!(table.update(Ino(ino), |_| vec![change(1)])));
        let now = [vec![], vec![change(2)], vec![SyncRisk::Loss]];
        table.follow(Term(2), |ino| now[usize::try_from(ino.0).unwrap() - 1].clone());
        assert_eq!(after_a_crash(&table), [(2, change(2)), (3, SyncRisk::Loss)]);
        assert!(table.has_loss(Ino(3)) && !table.has_loss(Ino(2)));
    }

    #[test]
    fn outdated_files_are_pruned_and_current_ones_stay() {
        let (mut table, tracked) = (table(), PRUNE_ABOVE as u64);
        for newest in 1..=5 * tracked {
            let is_current = |ino: Ino| ino.0 == 1 || ino.0 + tracked > newest;
            assert!(table.update(Ino(newest), |ino| Vec::from_iter(is_current(ino).then_some(change(1)))));
            assert!(table.files.len() <= 3 * PRUNE_ABOVE, "{} files after {newest}", table.files.len());
        }
        assert!((4 * tracked + 1..=5 * tracked).chain([1]).all(|ino| table.files.contains_key(&Ino(ino))));
    }

    #[test]
    fn full_table_keeps_the_old_records() {
        let mut table = table();
        assert!(table.update(Ino(1), |_| vec![change(1)]));
        table.saved.set(Word::RecordsUsed, records::CAPACITY as u64);
        assert!(!table.update(Ino(1), |_| vec![SyncRisk::Loss]));
        table.saved.set(Word::RecordsUsed, 1);
        assert_eq!(after_a_crash(&table), [(1, change(1))]);
    }
}

//! Syncs packs, and seals full ones with their footer.
//!
//! A start must tell a torn record, which it drops, from a corrupt one, which is repaired. Each sync is therefore
//! followed by a `Synced` record, and a footer is written only when all records before it are durable.

use std::io;
use std::sync::Arc;

use dfs_disk::{Disk, DiskFile};
use dfs_proto::planted;
use dfs_proto::units::BLOCK_SIZE;

use super::format::{Record, encode_footer};
use super::{Log, Packs, Reserve};
use crate::store::layout::{PACKS, pack_path};

fn failed_before() -> io::Error {
    io::Error::other("an earlier sync of a pack failed")
}

impl<D: Disk> Packs<D> {
    /// Makes all records appended so far durable. Concurrent callers share one sync.
    pub(in crate::store) fn sync(&self) -> io::Result<()> {
        let wanted = self.log.lock().appended;
        let _one = self.syncing.lock();
        let mut log = self.log.lock();
        if log.synced >= wanted {
            return Ok(());
        }
        if log.failed {
            return Err(failed_before());
        }
        let (appended, mut named, mut dirty) = (log.appended, true, Vec::new());
        // Zeros take space, so a full disk gets none.
        let roomy = log.active.filter(|_| log.reserved);
        // Packs are sealed in order, so the unsealed ones that this process wrote are the last.
        for (number, pack) in log.packs.iter_mut().rev() {
            let Some(unsealed) = &mut pack.unsealed else { break };
            if std::mem::take(&mut unsealed.dirty) {
                named &= std::mem::replace(&mut unsealed.named, true);
                dirty.push((*number, Arc::clone(&unsealed.file), pack.len));
                // A page that a sync covered is never written again, so a torn write cannot damage it.
                pack.len = pack.len.next_multiple_of(BLOCK_SIZE);
                // Where an overwrite allocates too, they would gain nothing.
                if roomy == Some(*number)
                    && unsealed.zeros.are_due(pack.len, self.size)
                    && !self.disk.traits().is_btrfs
                {
                    unsealed.zeros.write(&*unsealed.file, pack.len, self.size);
                }
            }
        }
        drop(log);
        let mut synced = if planted!(SkipDataSync) {
            Ok(())
        } else {
            dirty.iter().try_for_each(|(_, file, _)| file.sync_data())
        };
        if synced.is_ok() && !named && !planted!(SkipDirSync) {
            synced = self.disk.sync_dir(PACKS);
        }
        let mut log = self.log.lock();
        log.failed |= synced.is_err() && !planted!(SyncErrorForgotten);
        synced?;
        log.synced = appended;
        for (number, _, end) in dirty {
            self.note_synced(&mut log, number, end);
        }
        Ok(())
    }

    fn note_synced(&self, log: &mut Log<D::File>, number: u32, end: u32) {
        let Some(pack) = log.packs.get_mut(&number) else { return };
        if pack.unsealed.as_ref().is_none_or(|unsealed| unsealed.torn) {
            return;
        }
        let head = Record::Synced(end.into()).encode(self.salt(number), pack.len);
        // Without it, a start verifies the records instead.
        if let Err(error) = pack.write(&[&head, &head]) {
            log::debug!("cannot record a sync in {}: {error}", pack_path(number));
        }
    }

    /// Records that a sync of the whole disk failed, which may have lost unsynced records.
    pub(in crate::store) fn fail(&self) {
        self.log.lock().failed = true;
    }

    /// Returns whether a sync of a pack has failed.
    pub(in crate::store) fn has_failed(&self) -> bool {
        self.log.lock().failed
    }

    /// Returns whether more than `most` of the newest packs lack their footer.
    pub(in crate::store) fn unsealed_over(&self, most: usize) -> bool {
        let log = self.log.lock();
        log.packs.values().rev().take_while(|pack| pack.unsealed.is_some()).nth(most).is_some()
    }

    /// Ends appends to the active pack, so that [`Packs::seal`] includes it.
    pub(in crate::store) fn close_active(&self) {
        self.log.lock().active = None;
    }

    /// Seals all packs except the active one. The caller must keep other calls and compaction out.
    pub(in crate::store) fn seal(&self) -> io::Result<()> {
        let mut log = self.log.lock();
        self.with_reserve(&mut log, Reserve::Use, |log| self.write_deferred(log))?;
        let full =
            log.packs.iter().filter(|(number, pack)| pack.unsealed.is_some() && log.active != Some(**number));
        let full: Vec<u32> = full.map(|(number, _)| *number).collect();
        drop(log);
        if full.is_empty() {
            return Ok(());
        }
        self.sync()?;
        full.into_iter().try_for_each(|number| self.write_footer(number))
    }

    fn write_footer(&self, number: u32) -> io::Result<()> {
        let _one = self.syncing.lock();
        let mut log = self.log.lock();
        if log.failed {
            return Err(failed_before());
        }
        let pack = log.packs.get_mut(&number).expect("only compaction removes packs");
        let unsealed = pack.unsealed.as_ref().expect("one caller seals at a time");
        let file = Arc::clone(&unsealed.file);
        let footer = encode_footer(unsealed.entries.values(), self.salt(number), pack.len);
        pack.write(&[&footer])?;
        pack.unsealed = None;
        // Zeros may follow the footer, and a pack that was the reserve may have space allocated beyond it.
        if let Err(error) = file.set_len(pack.len.into()) {
            log::debug!("cannot release the unused space of {}: {error}", pack_path(number));
        }
        drop(log);
        file.sync_data().inspect_err(|_| self.log.lock().failed = true)
    }
}

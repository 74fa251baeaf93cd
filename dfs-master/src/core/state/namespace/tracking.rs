//! The wrapper around every change of inodes. It saves the versions that snapshots need, and keeps the usage totals.

use dfs_proto::ids::Ino;
use dfs_proto::units::ChunkIndex;

use super::Namespace;

impl Namespace {
    /// Runs a change. It may create inodes, change or move `inos`, and change the entries and times of `dirs`.
    /// Inode 0 stands for none.
    pub(crate) fn tracked<T>(
        &mut self,
        mut inos: [Ino; 2],
        dirs: [Ino; 2],
        change: impl FnOnce(&mut Namespace) -> T,
    ) -> T {
        if inos[0] == inos[1] {
            inos[1] = Ino(0);
        }
        inos.into_iter().chain(dirs).for_each(|ino| self.preserve(ino));
        let observe = |ns: &Namespace, ino| {
            ns.inodes.get(ino).map(|inode| (inode.parent, inode.nlink, ns.charge(ino, &inode)))
        };
        let (before, first_new) = (inos.map(|ino| observe(self, ino)), self.next_ino);
        let result = change(self);
        // Recharging one inode changes the total of the other, if it is a part that the other pays for.
        let after = inos.map(|ino| observe(self, ino));
        for ((ino, before), after) in inos.into_iter().zip(before).zip(after) {
            let Some(((old_parent, old_links, old), (parent, links, new))) = before.zip(after) else {
                continue;
            };
            self.recharge(old, new);
            if parent != old_parent || links > old_links {
                self.exclude_from_snapshots(ino);
                self.note_placed(ino);
            }
            if old_links == 0 && links > 0 {
                self.reservations.remove(ino);
            }
            if old_links > 0 && links == 0 {
                self.release_uploads(ino, old_parent);
            }
        }
        for ino in (first_new..self.next_ino).map(Ino) {
            self.recharge(None, observe(self, ino).and_then(|(_, _, charge)| charge));
            self.note_placed(ino);
        }
        result
    }

    fn note_placed(&mut self, ino: Ino) {
        if self.dir(ino).is_ok() {
            self.raise_heights(ino);
        }
    }

    /// Sets how many blocks of a chunk are not holes.
    pub(crate) fn set_block_count(&mut self, ino: Ino, index: ChunkIndex, blocks: Option<u32>) {
        if self.block_counts.get(ino, index) != blocks {
            self.tracked([ino, Ino(0)], [Ino(0); 2], |ns| ns.block_counts.set(ino, index, blocks));
        }
    }
}

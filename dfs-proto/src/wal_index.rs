//! The locks on the WAL index of a SQLite database (its `-shm` file), through which dfs confines the database's writers to one
//! client. `docs/design/coherence.md` has the rules.

use crate::locks::Range;

const fn byte(at: u64) -> Range {
    Range { start: at, end: at }
}

/// SQLite takes this lock for a write transaction, and to rebuild the index.
pub const WRITE: Range = byte(120);
/// SQLite takes this lock alone for a checkpoint.
pub const CHECKPOINT: Range = byte(121);
/// Every transaction holds one of these locks. A rebuild of the index holds none.
pub const READ_MARKS: Range = Range { start: 123, end: 127 };
/// Every connection holds this lock for as long as it has the index mapped.
pub const ATTACHED: Range = byte(128);
/// All locks that SQLite takes on the index.
pub const ALL: Range = Range { start: WRITE.start, end: ATTACHED.end };
/// The lock on the database file that precedes an exclusive one, as for the checkpoint of the last connection to close.
pub const PENDING: Range = byte(0x4000_0000);
/// The index's size is a multiple of this.
pub const REGION_BYTES: u64 = 32 << 10;

/// A mount takes this read lock for each process that writes the database. It ends when that process closes the index.
pub const WRITER: Range = byte(Range::EVER - 1);
/// A mount that is not the writer holds this read lock while it writes back pages of the index.
pub const WRITEBACK: Range = byte(Range::EVER - 3);
/// The master moves a process's [`ATTACHED`] lock here when another client starts to write. Its mapping is outdated from then on.
pub const OUTDATED: Range = byte(Range::EVER - 5);

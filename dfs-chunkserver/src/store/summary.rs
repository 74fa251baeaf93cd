//! The header fields of an idle replica that a start needs. Pack footers and the index of chunk files store them.

use dfs_proto::checksum::{Digest, crc32c};
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, Ino, OpenNum, OsBootId, Seq, SizeEpoch};
use dfs_proto::units::ChunkIndex;
use zerocopy::byteorder::little_endian::{U32, U64, U128};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::header::Header;

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned, Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct Summary {
    chunk: U64,
    version: U32,
    config: U32,
    open_num: U32,
    size_epoch: U32,
    seq_synced: U64,
    os_boot: U128,
    ino: U64,
    index: U64,
    digest: U128,
}

/// Returns whether a summary says all that a start needs of this header.
pub(super) fn is_idle(header: &Header) -> bool {
    !header.open && !header.learner && !header.failed
}

impl Summary {
    pub(super) fn of(header: &Header) -> Summary {
        Summary {
            chunk: header.chunk.0.into(),
            version: header.version.0.into(),
            config: header.config.0.into(),
            open_num: header.open_num.0.into(),
            size_epoch: header.size_epoch.0.into(),
            seq_synced: header.seq_synced.0.into(),
            os_boot: header.os_boot.0.into(),
            ino: header.ino.0.into(),
            index: header.index.0.into(),
            digest: header.digest.0.into(),
        }
    }

    /// Returns a summary that only names a chunk.
    pub(super) fn naming(chunk: ChunkId) -> Summary {
        Summary { chunk: chunk.0.into(), ..Summary::new_zeroed() }
    }

    pub(super) fn chunk(&self) -> ChunkId {
        ChunkId(self.chunk.get())
    }

    pub(super) fn fingerprint(&self) -> u32 {
        crc32c(self.as_bytes()).0
    }

    /// Returns the header without its note, extent and member count.
    pub(super) fn header(&self) -> Header {
        let (version, config) = (ChunkVersion(self.version.get()), ConfigNum(self.config.get()));
        Header {
            size_epoch: SizeEpoch(self.size_epoch.get()),
            open: false,
            seq_synced: Seq(self.seq_synced.get()),
            os_boot: OsBootId(self.os_boot.get()),
            ino: Ino(self.ino.get()),
            index: ChunkIndex(self.index.get()),
            digest: Digest(self.digest.get()),
            ..Header::new(self.chunk(), version, config, OpenNum(self.open_num.get()))
        }
    }
}

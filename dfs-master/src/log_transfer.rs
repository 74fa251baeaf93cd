//! Builds the replies to [`ListLog`](dfs_proto::control::ListLog) and [`ReadLog`], for log mirrors, backups and
//! lagging members.

use dfs_disk::Disk;
use dfs_proto::checksum::crc32c;
use dfs_proto::control::{ClusterFacts, LogBytes, LogListing, ReadLog};
use dfs_proto::frame::Outgoing;
use dfs_proto::header::Header;
use dfs_proto::status::Status;

use crate::core::Copyable;
use crate::wal::files::{self, Part, ReadError};
use crate::wal::{Identity, LogWriter, RecordNum, SegmentOffset};

/// The durable part of a log at one moment. Its files are read later, while the master continues.
#[derive(Debug)]
pub struct LogView {
    copyable: Result<Copyable, Status>,
    segments: Vec<RecordNum>,
    end: SegmentOffset,
}

impl LogView {
    #[must_use]
    pub fn new<D: Disk>(copyable: Result<Copyable, Status>, log: &LogWriter<D>) -> LogView {
        let (segments, end) = log.durable_files();
        LogView { copyable, segments, end }
    }

    /// Lists the files.
    pub fn list<D: Disk>(&self, disk: &D, identity: &Identity, request: &Header) -> Outgoing {
        let Copyable { generation, checkpoint, durable, source } = match self.copyable {
            Ok(copyable) => copyable,
            Err(status) => return refusal(request, status),
        };
        let Identity { generation: made_in, chunk_size, goal, created, .. } = *identity;
        let about = ClusterFacts { made_in, chunk_size, goal, created };
        match files::list(disk, &self.segments, self.end, checkpoint) {
            Ok(files::Files { checkpoints: snapshots, segments }) => Outgoing::reply(
                request,
                &LogListing { generation, about, snapshots, segments, durable, source },
            ),
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {
                Outgoing::error(request, Status::Overloaded, &error.to_string())
            }
            Err(error) => Outgoing::error(request, Status::Io, &error.to_string()),
        }
    }

    /// Reads a part of a file, if the log may be copied and is of the requested generation.
    pub fn read<D: Disk>(&self, disk: &D, request: &Header, read: &ReadLog) -> Outgoing {
        match self.copyable {
            Ok(now) if now.generation == read.generation => self.read_for_member(disk, request, read),
            Ok(_) => Outgoing::error(request, Status::Invalid, "cluster generation mismatch"),
            Err(status) => refusal(request, status),
        }
    }

    /// Reads a part of a file, even during a hold.
    pub fn read_for_member<D: Disk>(&self, disk: &D, request: &Header, read: &ReadLog) -> Outgoing {
        match files::read(disk, read.file, self.end, (read.offset, read.len), read.before) {
            Ok(Part::Bytes(bytes)) => {
                Outgoing::reply(request, &LogBytes { same: true, crc: crc32c(&bytes) }).with_payload(bytes)
            }
            Ok(Part::Differs) => Outgoing::reply(request, &LogBytes { same: false, crc: crc32c(&[]) }),
            Err(error @ ReadError::Gone(_)) => Outgoing::error(request, Status::NotFound, &error.to_string()),
            Err(ReadError::Io(error)) => Outgoing::error(request, Status::Io, &error.to_string()),
        }
    }
}

fn refusal(request: &Header, status: Status) -> Outgoing {
    let detail = match status {
        Status::Hold => "log transfers are suspended; run `dfs recover`",
        _ => "this master's log is not current",
    };
    Outgoing::error(request, status, detail)
}

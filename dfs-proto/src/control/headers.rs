//! Requests from a tool to a chunk server that has lost its master: list the replica headers and read the log mirrors.
//! The replies have the same content as the output of `dfs-chunkserver headers` for a stopped server.

use serde::{Deserialize, Serialize};

use crate::checksum::Crc;
use crate::ids::ChunkId;
use crate::listing::{CopyAbout, ListedDisk, ListedReplica};
use crate::meta::request;

/// Lists the replicas on one disk, starting at the chunk `from`. It is refused while the server holds a lease, because
/// a lease shows that the namespace is not lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListHeaders {
    /// The disk's position in the server's list.
    pub disk: u16,
    pub from: ChunkId,
}
request!(ListHeaders => HeaderPart);

/// The most replicas in one [`HeaderPart`]. Each has a path of up to 368 bytes.
pub const HEADERS_MAX: usize = 512;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeaderPart {
    /// `None` if the position is past the server's last disk.
    pub disk: Option<ListedDisk>,
    /// In ascending order of ID.
    pub replicas: Vec<ListedReplica>,
    /// The start of the next request; `None` at the end.
    pub next: Option<ChunkId>,
}

/// Lists the log mirrors on one disk. Like [`ListHeaders`], it is refused while the server holds a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListCopies {
    /// The disk's position in the server's list.
    pub disk: u16,
}
request!(ListCopies => CopyPart);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CopyPart {
    /// `None` if the position is past the server's last disk.
    pub disk: Option<ListedDisk>,
    pub copies: Vec<CopyFiles>,
    /// The addresses of the chosen log mirrors, as this disk lists them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mirror_list: Vec<String>,
}

/// A log mirror, with those of its files that a master reads.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyFiles {
    pub about: CopyAbout,
    /// The time of the last write, in seconds since 1970 by the server's clock.
    pub written: i64,
    /// The mirror's directory on the disk.
    pub dir: CopyName,
    pub files: Vec<CopyFile>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyFile {
    /// The path relative to the disk's directory.
    pub name: CopyName,
    pub len: u64,
}

/// Reads a range of a file from [`ListCopies`]. The reply's payload is the data, which is short at the end of the file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadCopy {
    pub disk: u16,
    pub name: CopyName,
    pub offset: u64,
    /// At most [`super::LOG_READ_MAX`].
    pub len: u32,
}
request!(ReadCopy => CopyBytes);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyBytes {
    /// The checksum of the payload, which the frame's checksum does not cover.
    pub crc: Crc,
}

/// A relative path that cannot escape its base directory: plain names separated by slashes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct CopyName(String);

/// Exceeds the longest real name, which is `master-copy/a/snapshot/` followed by 21 characters.
const COPY_NAME_MAX: usize = 128;

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid log mirror file name")]
pub struct BadCopyName;

impl CopyName {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for CopyName {
    type Error = BadCopyName;

    fn try_from(name: String) -> Result<CopyName, BadCopyName> {
        let plain = |part: &str| {
            let known = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
            !part.is_empty() && !part.starts_with('.') && part.bytes().all(known)
        };
        let good = name.len() <= COPY_NAME_MAX && name.split('/').all(plain);
        if good { Ok(CopyName(name)) } else { Err(BadCopyName) }
    }
}

impl From<CopyName> for String {
    fn from(name: CopyName) -> String {
        name.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirror_file_name_cannot_escape_its_directory() {
        for good in ["master-copy/a/log/00ff.seg", "a"] {
            assert_eq!(CopyName::try_from(good.to_owned()).unwrap().as_str(), good);
        }
        for bad in ["", "/a", "a//b", "a/../b", "..", "a/.b", "a b", "a/\0", &"a".repeat(129)] {
            assert_eq!(CopyName::try_from(bad.to_owned()), Err(BadCopyName), "{bad:?}");
        }
    }
}

//! Inode attributes, caller credentials, and the modes and times that requests set.

use serde::{Deserialize, Serialize};

use crate::ids::{Ino, SizeEpoch};
use crate::units::Timespec;

/// The type of an inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum FileKind {
    #[default]
    File = 1,
    Dir = 2,
    Symlink = 3,
    Fifo = 4,
    Socket = 5,
    BlockDev = 6,
    CharDev = 7,
}

impl FileKind {
    /// Converts a code from the wire or the log.
    #[must_use]
    pub fn from_code(code: u8) -> Option<FileKind> {
        Some(match code {
            1 => FileKind::File,
            2 => FileKind::Dir,
            3 => FileKind::Symlink,
            4 => FileKind::Fifo,
            5 => FileKind::Socket,
            6 => FileKind::BlockDev,
            7 => FileKind::CharDev,
            _ => return None,
        })
    }
}

/// An inode's attributes. They are encoded as one byte string ([`Attr::to_bytes`]), because listings carry thousands.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Attr {
    pub ino: Ino,
    pub kind: FileKind,
    /// Permission bits with setuid, setgid and sticky: `0o7777`.
    pub mode: u16,
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    /// Device number of a device node, as the kernel encodes it in 32 bits.
    pub rdev: u32,
    /// The data version that the master stores for a regular file, or 0. See [`Attr::data_version`].
    pub stored_version: u32,
    /// In bytes.
    pub size: u64,
    /// In units of 512 bytes.
    pub blocks: u64,
    pub atime: Timespec,
    pub mtime: Timespec,
    pub ctime: Timespec,
    /// The creation time.
    pub btime: Timespec,
    pub size_epoch: SizeEpoch,
    /// Whether the inode has any extended attribute.
    pub xattrs: bool,
}

/// Length of [`Attr::to_bytes`].
pub const ATTR_LEN: usize = 8 + 1 + 1 + 2 + 4 + 4 + 4 + 4 + 8 + 8 + 4 * 12 + 4;

impl Attr {
    /// Returns attributes with one link and all other fields zero.
    #[must_use]
    pub fn new(ino: Ino, kind: FileKind) -> Attr {
        Attr { ino, kind, nlink: 1, ..Attr::default() }
    }

    /// Encodes the attributes in their fixed little-endian wire format.
    #[must_use]
    pub fn to_bytes(&self) -> [u8; ATTR_LEN] {
        let mut out = [0; ATTR_LEN];
        let mut at = 0;
        let mut put = |bytes: &[u8]| {
            out[at..at + bytes.len()].copy_from_slice(bytes);
            at += bytes.len();
        };
        put(&self.ino.0.to_le_bytes());
        put(&[self.kind as u8, u8::from(self.xattrs)]);
        put(&self.mode.to_le_bytes());
        // No inode has both, so they share a word. The master's checkpoints store this encoding.
        let shared = if self.kind == FileKind::File { self.stored_version } else { self.rdev };
        for word in [self.nlink, self.uid, self.gid, shared] {
            put(&word.to_le_bytes());
        }
        put(&self.size.to_le_bytes());
        put(&self.blocks.to_le_bytes());
        for time in [self.atime, self.mtime, self.ctime, self.btime] {
            put(&time.sec.to_le_bytes());
            put(&time.nsec.to_le_bytes());
        }
        put(&self.size_epoch.0.to_le_bytes());
        out
    }

    /// Decodes the output of [`Attr::to_bytes`]. Longer input is accepted, so that fields can be appended.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Attr> {
        let mut rest = bytes;
        fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
            let (head, tail) = rest.split_first_chunk::<N>()?;
            *rest = tail;
            Some(*head)
        }
        let ino = Ino(u64::from_le_bytes(take(&mut rest)?));
        let [kind, xattrs] = take::<2>(&mut rest)?;
        let mode = u16::from_le_bytes(take(&mut rest)?);
        let nlink = u32::from_le_bytes(take(&mut rest)?);
        let uid = u32::from_le_bytes(take(&mut rest)?);
        let gid = u32::from_le_bytes(take(&mut rest)?);
        let shared = u32::from_le_bytes(take(&mut rest)?);
        let size = u64::from_le_bytes(take(&mut rest)?);
        let blocks = u64::from_le_bytes(take(&mut rest)?);
        let mut time = || -> Option<Timespec> {
            let sec = i64::from_le_bytes(take(&mut rest)?);
            let nsec = u32::from_le_bytes(take(&mut rest)?);
            Some(Timespec { sec, nsec })
        };
        let (atime, mtime, ctime, btime) = (time()?, time()?, time()?, time()?);
        let size_epoch = SizeEpoch(u32::from_le_bytes(take(&mut rest)?));
        let kind = FileKind::from_code(kind)?;
        let xattrs = xattrs != 0;
        let (stored_version, rdev) = if kind == FileKind::File { (shared, 0) } else { (0, shared) };
        Some(Attr {
            ino,
            kind,
            mode,
            nlink,
            uid,
            gid,
            rdev,
            stored_version,
            size,
            blocks,
            atime,
            mtime,
            ctime,
            btime,
            size_epoch,
            xattrs,
        })
    }
}

impl Serialize for Attr {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.to_bytes())
    }
}

impl<'de> Deserialize<'de> for Attr {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Attr, D::Error> {
        let bytes = serde_bytes::ByteBuf::deserialize(deserializer)?;
        Attr::from_bytes(&bytes)
            .ok_or_else(|| serde::de::Error::custom("attributes too short or of an unknown kind"))
    }
}

/// The caller's credentials.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Creds {
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups; `None` until the master requests them with `NeedGroups`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<Vec<u32>>,
}

impl Creds {
    /// A reserved entry of `groups`: the client's kernel has authorized the call. No real group has this id.
    pub const KERNEL_CHECKED: u32 = u32::MAX;
}

/// The requested mode of a new inode, split into the bits that the umask leaves and those that it clears. The umask is
/// ignored if the directory has a default ACL. The encoding is one number, which equals the mode if the umask clears
/// nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NewMode(u32);

impl From<u16> for NewMode {
    /// Converts a mode to which the umask is already applied.
    fn from(mode: u16) -> NewMode {
        NewMode(u32::from(mode))
    }
}

impl std::ops::BitAnd<u16> for NewMode {
    type Output = NewMode;

    fn bitand(self, bits: u16) -> NewMode {
        NewMode(self.0 & (u32::from(bits) << 16 | u32::from(bits)))
    }
}

impl NewMode {
    #[must_use]
    pub fn new(mode: u16, umask: u16) -> NewMode {
        NewMode(u32::from(mode & umask) << 16 | u32::from(mode & !umask))
    }

    /// Returns the mode with the umask applied.
    #[must_use]
    pub fn masked(self) -> u16 {
        let [low, high, ..] = self.0.to_le_bytes();
        u16::from_le_bytes([low, high])
    }

    /// Returns the bits that the umask cleared.
    #[must_use]
    pub fn taken(self) -> u16 {
        let [.., low, high] = self.0.to_le_bytes();
        u16::from_le_bytes([low, high])
    }

    /// Returns the mode that the application requested.
    #[must_use]
    pub fn unmasked(self) -> u16 {
        self.masked() | self.taken()
    }
}

/// A time to set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SetTime {
    /// The master's wall-clock time when it handles the request.
    Now,
    At(Timespec),
}

//! Parses the kernel's mount table. It is read as bytes, because a mount point need not be UTF-8.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags};

pub const PATH: &str = "/proc/self/mountinfo";
/// The types of a dfs mount: with a block device, and without one.
pub const FS_TYPES: [&str; 2] = ["fuseblk.dfs", "fuse.dfs"];

/// Keeps this process's mount namespace until its exit has closed all other descriptors. Every holder of a mount's device needs that.
///
/// The end of a namespace unmounts its filesystems, and waits for the reply to DESTROY. The last process in it would otherwise wait
/// for itself, with the device still open.
pub fn pin_namespace() {
    std::mem::forget(std::fs::File::open("/proc/self/ns/mnt"));
}

#[derive(Debug)]
pub struct Entry {
    pub id: u32,
    pub parent: u32,
    /// The major and minor number.
    pub device: (u32, u32),
    /// The mounted directory, as a path within its filesystem.
    pub root: String,
    pub at: OsString,
    pub fs_type: String,
    pub source: String,
    /// The exact bytes of `source`, which may not be UTF-8.
    pub source_bytes: Vec<u8>,
    /// The options of the mount and then those of its superblock, separated by commas.
    pub options: String,
}

impl Entry {
    #[must_use]
    pub fn is_dfs(&self) -> bool {
        FS_TYPES.contains(&self.fs_type.as_str())
    }
}

/// Returns the entries in the table's order, without malformed lines.
pub fn parse(table: &[u8]) -> impl DoubleEndedIterator<Item = Entry> {
    table.split(|byte| *byte == b'\n').filter_map(entry)
}

/// Returns the device number of the filesystem that holds `path`. Unlike `st_dev`, it is the same for all subvolumes of a btrfs.
#[must_use]
pub fn device_of(path: &Path) -> Option<u64> {
    let id =
        rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::MNT_ID).ok().map(|stat| stat.stx_mnt_id);
    let mount = parse(&std::fs::read(PATH).unwrap_or_default()).find(|mount| Some(mount.id.into()) == id);
    // Linux reports a mount's ID since 5.8.
    mount
        .map(|mount| rustix::fs::makedev(mount.device.0, mount.device.1))
        .or_else(|| Some(rustix::fs::stat(path).ok()?.st_dev))
}

/// Parses `ID PARENT MAJOR:MINOR ROOT POINT OPTIONS TAG... - TYPE SOURCE OPTIONS`.
fn entry(line: &[u8]) -> Option<Entry> {
    let mut fields = line.split(|byte| *byte == b' ').map(unescape);
    let text = |field: Option<Vec<u8>>| Some(String::from_utf8_lossy(&field?).into_owned());
    let (id, parent) = (text(fields.next())?.parse().ok()?, text(fields.next())?.parse().ok()?);
    let device = text(fields.next())?;
    let device =
        device.split_once(':').and_then(|(major, minor)| major.parse().ok().zip(minor.parse().ok()))?;
    let (root, at, options) =
        (text(fields.next())?, OsString::from_vec(fields.next()?), text(fields.next())?);
    fields.find(|field| field == b"-")?;
    let (fs_type, source_bytes) = (text(fields.next())?, fields.next()?);
    let source = text(Some(source_bytes.clone()))?;
    let options = format!("{options},{}", text(fields.next_back())?);
    Some(Entry { id, parent, device, root, at, fs_type, source, source_bytes, options })
}

/// Decodes the octal escapes that the kernel uses for whitespace and backslashes.
pub(crate) fn unescape(field: &[u8]) -> Vec<u8> {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut bytes = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let code =
            part.get(..3).and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
        bytes.push(code.unwrap_or(b'\\'));
        bytes.extend(if code.is_some() { &part[3..] } else { part });
    }
    bytes
}

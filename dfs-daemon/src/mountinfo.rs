//! Parses the kernel's mount table. It is read as bytes, because a mount point need not be UTF-8.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

pub const PATH: &str = "/proc/self/mountinfo";
/// The type of a dfs mount.
pub const FS_TYPE: &str = "fuse.dfs";

/// One mount.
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
    /// The options of the mount and then those of its superblock, separated by commas.
    pub options: String,
}

/// Returns the entries in the table's order, without malformed lines.
pub fn parse(table: &[u8]) -> impl DoubleEndedIterator<Item = Entry> {
    table.split(|byte| *byte == b'\n').filter_map(entry)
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
    let (fs_type, source) = (text(fields.next())?, text(fields.next())?);
    let options = format!("{options},{}", text(fields.next_back())?);
    Some(Entry { id, parent, device, root, at, fs_type, source, options })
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

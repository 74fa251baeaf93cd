//! What is mounted where, from `/proc/self/mountinfo`. Reading it touches no file system, so it is safe for
//! the process that serves one.

use std::fmt;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::config::Flags;

pub(super) const PATH: &str = "/proc/self/mountinfo";

/// The device number of a mounted file system, unique among all that are mounted. The next mount gets that of
/// one that is gone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Device {
    major: u32,
    minor: u32,
}

impl Device {
    /// What is seen at exactly `path`, if anything is mounted there.
    pub(crate) fn at(path: &Path) -> Option<Device> {
        top_at(path).ok().flatten()
    }

    /// Returns the flags of this device's mount at `path`, or of its first mount if that one was moved or detached.
    pub(crate) fn flags(self, path: &Path) -> Option<Flags> {
        let table = std::fs::read(PATH).ok()?;
        let entries = table.split(|byte| *byte == b'\n').filter_map(|line| Some((parse(line)?, line)));
        let ours = entries.filter(|(mounted, _)| mounted.device == self);
        let (_, line) = ours.min_by_key(|(mounted, _)| mounted.at != path.as_os_str().as_bytes())?;
        let line = String::from_utf8_lossy(line);
        let mut fields = line.split(' ');
        let (of_mount, of_superblock) = (fields.nth(5)?, fields.next_back()?);
        Some(Flags::from_mount_table(&format!("{of_mount},{of_superblock}")))
    }

    /// The kernel's name for the FUSE connection of this device, under `/sys/fs/fuse/connections`: the
    /// number as the kernel keeps it, 12 bits of major above 20 of minor.
    pub(crate) fn connection(self) -> u32 {
        (self.major << 20) | self.minor
    }
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.major, self.minor)
    }
}

/// What is mounted at exactly `path`; of several on top of each other, the one that is seen.
pub(crate) fn top_at(path: &Path) -> io::Result<Option<Device>> {
    let table = std::fs::read(PATH)?;
    Ok(find(&table, path).map(|mounted| mounted.device))
}

/// Whether what is seen at exactly `path` covers an automount, which has another one made for whoever goes in after it.
pub(crate) fn is_automounted(path: &Path) -> bool {
    std::fs::read(PATH).is_ok_and(|table| covers_automount(&table, path))
}

/// Its type, as a line has it. A blank in a path would be escaped.
const AUTOMOUNT: &[u8] = b" - autofs ";

/// A line of the table.
struct Mounted {
    id: u32,
    parent: u32,
    device: Device,
    at: Vec<u8>,
    /// It shows its file system from the root on.
    whole: bool,
    /// An automount, which is there to be mounted over.
    automount: bool,
}

fn lines(table: &[u8]) -> impl DoubleEndedIterator<Item = Mounted> {
    table.split(|byte| *byte == b'\n').filter_map(parse)
}

fn find(table: &[u8], path: &Path) -> Option<Mounted> {
    lines(table).rev().find(|mounted| !mounted.automount && mounted.at == path.as_os_str().as_bytes())
}

fn covers_automount(table: &[u8], path: &Path) -> bool {
    let parent = find(table, path).map(|mounted| mounted.parent);
    lines(table).any(|mounted| mounted.automount && Some(mounted.id) == parent)
}

/// Whether something is mounted on a name of the device's, in any place where it is seen. What covers its root is on none.
pub(super) fn has_inside(table: &[u8], device: Device) -> bool {
    let all: Vec<Mounted> = lines(table).collect();
    let is_in =
        |other: &Mounted, ours: &Mounted| other.parent == ours.id && !(ours.whole && other.at == ours.at);
    all.iter().filter(|ours| ours.device == device).any(|ours| all.iter().any(|other| is_in(other, ours)))
}

/// `ID PARENT MAJOR:MINOR ROOT MOUNTPOINT OPTIONS... - TYPE SOURCE ...`.
fn parse(line: &[u8]) -> Option<Mounted> {
    let mut fields = line.split(|byte| *byte == b' ');
    let mut text = || std::str::from_utf8(fields.next()?).ok();
    let (id, parent) = (text()?.parse().ok()?, text()?.parse().ok()?);
    let (major, minor) = text()?.split_once(':')?;
    let device = Device { major: major.parse().ok()?, minor: minor.parse().ok()? };
    let automount = line.windows(AUTOMOUNT.len()).any(|part| part == AUTOMOUNT);
    let whole = fields.next()? == b"/";
    Some(Mounted { id, parent, device, at: unescape(fields.next()?), whole, automount })
}

/// The kernel writes blanks, newlines and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        match tail {
            [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', tail @ ..] if byte == b'\\' => {
                out.push(((a - b'0') << 6) | ((b - b'0') << 3) | (c - b'0'));
                rest = tail;
            }
            _ => out.push(byte),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &[u8] = b"22 1 0:20 / / rw - ext4 /dev/vda rw\n\
        40 22 0:51 / /mnt/a rw,nosuid shared:1 - fuse.dfs m:1 rw\n\
        41 40 0:52 / /mnt/a rw - tmpfs none rw\n\
        43 22 0:54 / /mnt/auto rw - autofs systemd-1 rw,fd=49\n\
        44 43 0:55 / /mnt/auto rw - fuse.dfs m:1 rw\n\
        45 22 0:56 / /mnt/bare rw - autofs systemd-1 rw,fd=50\n\
        42 22 0:53 / /mnt/with\\040blank\\134 rw - fuse.dfs m:1 rw\n";

    #[test]
    fn finds_the_topmost() {
        let minor = |table, path| find(table, Path::new(path)).map(|mounted| mounted.device.minor);
        assert_eq!(minor(TABLE, "/mnt/a"), Some(52));
        assert_eq!(minor(TABLE, "/mnt"), None);
        assert_eq!(minor(TABLE, "/mnt/with blank\\"), Some(53));
        assert_eq!(minor(TABLE, "/mnt/auto"), Some(55));
        assert_eq!(minor(TABLE, "/mnt/bare"), None);
        assert_eq!(minor(b"garbage\n\n1 2 x:y / /mnt/a\n", "/mnt/a"), None);
    }

    #[test]
    fn an_automount_is_seen_under_what_it_made() {
        let covers = |path| covers_automount(TABLE, Path::new(path));
        assert_eq!(["/mnt/auto", "/mnt/a", "/mnt/bare", "/mnt"].map(covers), [true, false, false, false]);
    }

    #[test]
    fn what_covers_a_mount_is_not_inside_it() {
        let ours = Device { major: 0, minor: 51 };
        let with = |more: &str| has_inside(&[TABLE, more.as_bytes()].concat(), ours);
        assert!(!with("") && !with("50 41 0:60 / /mnt/a/x rw - tmpfs none rw\n"));
        assert!(with("50 40 0:60 / /mnt/a/x rw - tmpfs none rw\n"));
        assert!(with("50 22 0:51 /d /srv rw - fuse.dfs m:1 rw\n51 50 0:60 / /srv rw - tmpfs none rw\n"));
    }

    #[test]
    fn the_live_table_has_a_root() {
        assert!(top_at(Path::new("/")).unwrap().is_some());
        assert_eq!(Device { major: 0, minor: 52 }.to_string(), "0:52");
        assert_eq!(Device { major: 0, minor: 52 }.connection(), 52);
    }
}

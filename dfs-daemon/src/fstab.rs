//! Reads and writes the entries of `/etc/fstab`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::mountinfo;

pub const PATH: &str = "/etc/fstab";

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    pub source: String,
    pub at: PathBuf,
    pub fs_type: String,
    pub options: String,
}

/// Returns the entries, without comments and malformed lines.
pub fn parse(table: &[u8]) -> impl Iterator<Item = Entry> {
    table.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        let text = |field: &[u8]| String::from_utf8_lossy(&mountinfo::unescape(field)).into_owned();
        let source = text(fields.next().filter(|first| !first.starts_with(b"#"))?);
        let (at, fs_type) =
            (OsString::from_vec(mountinfo::unescape(fields.next()?)).into(), text(fields.next()?));
        Some(Entry { source, at, fs_type, options: fields.next().map(text).unwrap_or_default() })
    })
}

/// Escapes a field of fstab, or of another of libmount's tables.
#[must_use]
pub fn escape(field: &[u8]) -> Vec<u8> {
    let escaped = |byte: &u8| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        _ => vec![*byte],
    };
    field.iter().flat_map(escaped).collect()
}

impl Entry {
    /// Returns the line for a filesystem that is neither dumped nor checked.
    #[must_use]
    pub fn line(&self) -> Vec<u8> {
        let fields: [&OsStr; 4] =
            [self.source.as_ref(), self.at.as_ref(), self.fs_type.as_ref(), self.options.as_ref()];
        let fields = fields.map(|field| escape(field.as_bytes()));
        [fields.join(&b' '), b" 0 0\n".to_vec()].concat()
    }

    fn is_mounted(&self) -> bool {
        if self.options.split(',').any(|option| option == "bind" || option == "rbind") {
            let (table, at) =
                (std::fs::read(mountinfo::PATH).unwrap_or_default(), self.at.canonicalize().ok());
            return mountinfo::parse(&table).any(|mount| at.as_deref() == Some(Path::new(&mount.at)));
        }
        is_mount_point(&self.at)
    }
}

/// Returns whether another filesystem than its parent's begins at `dir`. The mount table would also list the bind mounts of a
/// service's sandbox.
#[must_use]
pub fn is_mount_point(dir: &Path) -> bool {
    let Ok(dir) = dir.canonicalize() else { return false };
    let device = |dir: &Path| dir.metadata().ok().map(|stat| stat.dev());
    dir.parent().is_none_or(|parent| device(parent) != device(&dir))
}

/// Returns a mount point at or above `path` that the table lists, and at which nothing is mounted.
#[must_use]
pub fn missing_mount(table: &[u8], path: &Path) -> Option<PathBuf> {
    let spellings = [std::path::absolute(path).ok(), path.canonicalize().ok()];
    let is_above = |entry: &Entry| spellings.iter().flatten().any(|path| path.starts_with(&entry.at));
    parse(table).filter(is_above).find(|entry| !entry.is_mounted()).map(|entry| entry.at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_line_is_read_back_among_comments() {
        let entry = Entry {
            source: "a,b:/x y".into(),
            at: "/mnt/a b\\c".into(),
            fs_type: "dfs".into(),
            options: "bg".into(),
        };
        let table = [&b"  # a /b c\n\nshort line\n"[..], &entry.line()].concat();
        assert_eq!(parse(&table).collect::<Vec<_>>(), [entry]);
    }

    #[test]
    fn only_an_absent_mount_above_the_path_is_missing() {
        let table = b"a / ext4 rw\nproc /proc proc rw\nb\t/no/disk1/ xfs nofail 0 0\r\nc none swap sw\n";
        assert_eq!(missing_mount(table, Path::new("/no/disk1/data")), Some("/no/disk1".into()));
        assert_eq!(
            ["/no/disk10", "/no", "/proc/sys"].map(|path| missing_mount(table, Path::new(path))),
            [None, None, None]
        );
    }
}

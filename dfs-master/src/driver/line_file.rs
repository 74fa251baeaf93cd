//! A file of lines that is only appended to.

use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// How far back from the end of a file to search for the start of a torn line. If the line is longer, the whole file is
/// discarded.
const TAIL: u64 = 64 << 20;

pub(super) struct LineFile {
    file: File,
    bytes: u64,
}

impl LineFile {
    /// Opens or creates the file, and removes a partial last line left by a crash or a full disk.
    pub(super) fn open(dir: &Path, name: &str, mode: u32) -> io::Result<LineFile> {
        let mut file =
            OpenOptions::new().read(true).append(true).create(true).mode(mode).open(dir.join(name))?;
        let len = file.metadata()?.len();
        let mut last = *b"\n";
        file.read_at(&mut last, len.saturating_sub(1))?;
        let from = len.saturating_sub(if last == *b"\n" { 1 } else { TAIL });
        file.seek(SeekFrom::Start(from))?;
        let mut tail = Vec::new();
        file.read_to_end(&mut tail)?;
        let bytes = tail.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| from + end as u64 + 1);
        if bytes < len {
            file.set_len(bytes)?;
        }
        Ok(LineFile { file, bytes })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends whole lines. A failed write leaves no fragment, which would make the file unreadable to a JSON parser.
    pub(super) fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        self.file.write_all(lines).inspect_err(|_| _ = self.file.set_len(self.bytes))?;
        self.bytes += lines.len() as u64;
        Ok(())
    }

    pub(super) fn metadata(&self) -> io::Result<Metadata> {
        self.file.metadata()
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

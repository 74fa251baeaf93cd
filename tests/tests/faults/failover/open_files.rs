//! Files that one mount keeps open, unlinked or locked, and the checks that they stay so.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, FlockOperation, fadvise, fcntl_lock};
use rustix::io::Errno;

use super::application::{Application, begin};

pub(super) fn open(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

/// Reads a small file through its descriptor.
pub(super) fn contents(file: &File) -> String {
    let mut buffer = [0; 100];
    let len = file.read_at(&mut buffer, 0).unwrap();
    String::from_utf8_lossy(&buffer[..len]).into_owned()
}

/// Returns whether another owner holds the `flock` lock on `flocked` and the `fcntl` lock on `ranged`.
pub(super) fn locks_held(mount: &Path) -> [bool; 2] {
    let flocked = match open(&mount.join("flocked")).try_lock() {
        Ok(()) => false,
        Err(TryLockError::WouldBlock) => true,
        Err(error) => panic!("flock: {error}"),
    };
    let ranged = match fcntl_lock(open(&mount.join("ranged")), FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => false,
        Err(Errno::AGAIN) => true,
        Err(error) => panic!("fcntl: {error}"),
    };
    [flocked, ranged]
}

/// Takes the locks that [`locks_held`] tests.
pub(super) fn take_locks(mount: &Path) -> [File; 2] {
    let [flocked, ranged] = ["flocked", "ranged"].map(|name| open(&mount.join(name)));
    flocked.lock().unwrap();
    fcntl_lock(&ranged, FlockOperation::LockExclusive).unwrap();
    [flocked, ranged]
}

struct Files {
    named: File,
    unlinked: File,
    /// Open for reading, and unlinked by the other mount.
    unlinked_elsewhere: File,
    locks: [File; 2],
    /// The contents of `named` and `unlinked`.
    text: String,
}

impl Files {
    /// Extends the writable files without syncing them.
    fn extend(&mut self) {
        for file in [&self.named, &self.unlinked] {
            file.write_all_at(b"+", self.text.len() as u64).unwrap();
        }
        self.text.push('+');
    }

    fn verify(&self) {
        let all = [
            (&self.named, &*self.text, 1),
            (&self.unlinked, &self.text, 0),
            (&self.unlinked_elsewhere, "kept", 0),
        ];
        for (file, text, links) in all {
            file.sync_all().unwrap();
            fadvise(file, 0, None, Advice::DontNeed).unwrap();
            assert_eq!((contents(file).as_str(), file.metadata().unwrap().nlink()), (text, links));
            // This needs the inode on the master, whatever the client has cached.
            file.set_permissions(file.metadata().unwrap().permissions()).unwrap();
        }
    }
}

pub(super) struct OpenFiles {
    holder: Application<Files>,
    other_mount: PathBuf,
}

impl OpenFiles {
    pub(super) fn open(mount: &Path, other_mount: &Path) -> OpenFiles {
        let (mount, other) = (mount.to_owned(), other_mount.to_owned());
        let holder = Application::start(move || {
            fs::write(other.join("doomed"), "kept").unwrap();
            let mut files = Files {
                named: open(&mount.join("named")),
                unlinked: open(&mount.join("unlinked")),
                unlinked_elsewhere: File::open(mount.join("doomed")).unwrap(),
                locks: take_locks(&mount),
                text: String::new(),
            };
            fs::remove_file(mount.join("unlinked")).unwrap();
            fs::remove_file(other.join("doomed")).unwrap();
            files.extend();
            files
        });
        OpenFiles { holder, other_mount: other_mount.to_owned() }
    }

    /// Verifies the files and locks, and leaves new unsynced writes for the next fault.
    #[track_caller]
    pub(super) fn verify(&self) {
        let other = self.other_mount.clone();
        assert_eq!(begin(move || locks_held(&other)).finish(), [true, true]);
        self.holder.run(|files| files.verify());
        self.holder.run(Files::extend);
    }

    /// Releases the locks, and verifies that the other mount gets them and sees all writes.
    #[track_caller]
    pub(super) fn finish(self) {
        let text = self.holder.run(|files| {
            files.locks[0].unlock().unwrap();
            fcntl_lock(&files.locks[1], FlockOperation::Unlock).unwrap();
            files.text.clone()
        });
        let other = self.other_mount;
        let seen = begin(move || (locks_held(&other), fs::read_to_string(other.join("named")).unwrap()));
        assert_eq!(seen.finish(), ([false, false], text));
    }
}

//! Finds a mirror's directories, and carries its requests to their masters.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::AtomicBool;

use anyhow::{Context, ensure};
use dfs_manage::diff::Diff;
use dfs_manage::retry::new_token;
use dfs_mirror::{Clusters, Master, Place};
use dfs_proto::ids::{BootId, ClusterId, Ino};
use dfs_proto::protect::{
    CopyProgress, CopyTree, DeleteSnapshot, ListSnapshots, Pairing, SnapshotCreated, SnapshotReport,
};

use crate::connect::{Connection, Needs, Target};
use crate::location::Resolver;
use crate::{copy_tree, snapshot};

impl Clusters for Target {
    fn target(&self, name: &OsStr) -> anyhow::Result<Place> {
        find(self, name)
    }

    fn source(&self, name: &OsStr, credential: Option<&Path>) -> anyhow::Result<Place> {
        find(&Target::new(None, credential.map(Path::to_owned), false), name)
    }
}

fn find(options: &Target, text: &OsStr) -> anyhow::Result<Place> {
    let (conn, start, rest) = if let Some((masters, path)) = split(text) {
        (Rc::new(options.with_master(masters).needing(Needs::Root).connection(None)?), None, path.to_owned())
    } else {
        let lacks_slash =
            text.as_bytes().split(|byte| *byte == b'/').next().is_some_and(|first| first.contains(&b':'));
        ensure!(
            !lacks_slash,
            "write MASTERS:/PATH with a slash after the colon, or begin a local path with ./"
        );
        let options = options.needing(Needs::Root);
        let location = Resolver::new(&options).follow(Path::new(text))?;
        location.require_live()?;
        let (start, rest) = (location.inode_at(&location.dir)?, location.rest.iter().collect());
        (location.conn, Some(start), rest)
    };
    let (masters, credential) = conn.route().context("run the command as root, or use --credential")?;
    Ok(Place { master: conn, masters, keyring: credential.keyring, credential: credential.path, start, rest })
}

/// Splits `MASTERS:/PATH`. Returns `None` for a local path.
fn split(text: &OsStr) -> Option<(&str, &Path)> {
    let bytes = text.as_bytes();
    let slash = bytes.iter().position(|byte| *byte == b'/')?;
    let masters = str::from_utf8(bytes[..slash].strip_suffix(b":")?).ok()?;
    Some((masters, Path::new(OsStr::from_bytes(&bytes[slash..]))))
}

impl Master for Connection {
    fn identity(&self) -> (ClusterId, Option<BootId>) {
        (self.cluster(), self.boot())
    }

    fn snapshots(&self, dir: Ino) -> anyhow::Result<Vec<SnapshotReport>> {
        Ok(snapshot::list_all(self, ListSnapshots { dir, recursive: false, from: 0 })?.snapshots)
    }

    fn take_snapshot(&self, dir: Ino, name: &str) -> anyhow::Result<SnapshotCreated> {
        snapshot::take(self, dir, Some(name.as_bytes().into()))
    }

    fn delete_snapshot(&self, id: u64) -> anyhow::Result<()> {
        self.call_protect(&DeleteSnapshot { id }).map(drop)
    }

    fn compare(
        &self,
        dir: Ino,
        ids: (u64, Option<u64>),
        pairing: Pairing,
        limit: usize,
    ) -> anyhow::Result<Diff> {
        snapshot::compare(self, dir, ids, pairing, limit)
    }

    fn restore(&self, snapshot: Ino, dir: Ino) -> anyhow::Result<CopyProgress> {
        let (token, mut total) = (new_token()?, CopyProgress::default());
        let mut request = CopyTree { token, from: snapshot, parent: dir, name: None, exclusive: false };
        copy_tree::run(self, &mut request, &mut total, &AtomicBool::new(false))?;
        Ok(total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_colon_before_the_first_slash_ends_the_masters() {
        let parts = |text: &'static str| {
            split(text.as_ref()).map(|(masters, path)| (masters, path.to_str().unwrap()))
        };
        assert_eq!(parts("m1:9400,[::1]:9400:/a:/b"), Some(("m1:9400,[::1]:9400", "/a:/b")));
        assert_eq!(parts("m1:/"), Some(("m1", "/")));
        assert_eq!(["/mnt/a:/b", "./m1:/a", "m1:a", "project"].map(parts), [None; 4]);
    }
}

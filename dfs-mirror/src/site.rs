//! One end of a mirror: a directory, and the connections to its cluster.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use dfs_client::fs::common::{client_setup, explain};
use dfs_client::{Client, NoUpcalls, Patience};
use dfs_manage::output::shown;
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{DirectoryId, SNAPSHOTS_DIR, SnapshotId, SnapshotReport};
use dfs_proto::security::Squash;
use dfs_proto::words::{in_words, path_in_words};

use crate::driver::{CLEAN_UP, Driver};
use crate::failure::Side;
use crate::fs::Fs;
use crate::{Master, Mirror, Place};

/// The deadline of one read from the source, whose link may be slow.
const SOURCE_DEADLINE: Duration = Duration::from_secs(20);

pub(crate) struct Site<'d> {
    pub(crate) driver: &'d Driver,
    pub(crate) master: Rc<dyn Master>,
    /// The credential's file, or `None` for an open cluster.
    pub(crate) credential: Option<PathBuf>,
    pub(crate) fs: Fs,
    pub(crate) root: Ino,
    /// The directory as the user has named it.
    pub(crate) name: String,
    /// The cluster's master addresses, if `name` is a path on a mount and so lacks them.
    mounted_from: Option<String>,
}

impl<'d> Site<'d> {
    /// Opens the target. For a run from `source`, creates the last component of its path if that is missing.
    pub(crate) fn target(mirror: &'d Mirror, source: Option<&Site>) -> anyhow::Result<Site<'d>> {
        let open = || {
            let place = mirror.clusters.target(&mirror.target)?;
            let mut site = Site::connect(mirror, &place, Side::Target, &mirror.target)?;
            let missing = site.descend(&place.rest, source.is_some())?;
            if let Some(source) = source {
                let overlaps = source.contains(&site)? || (missing.is_none() && site.contains(source)?);
                ensure!(!overlaps, "it overlaps with the source; choose a directory outside that");
            }
            if let Some(name) = missing {
                site.require_writable()?;
                site.root = site.driver.run(site.fs.mkdir(site.root, name.as_bytes()))?.ino;
            }
            anyhow::Ok(site)
        };
        open().with_context(|| format!("cannot use the target {}", shown(&mirror.target)))
    }

    /// Opens the source. With `ino`, only the masters of `text` count, so the directory may have been renamed.
    pub(crate) fn source(
        mirror: &'d Mirror,
        text: &OsStr,
        ino: Option<Ino>,
        credential: Option<&Path>,
    ) -> anyhow::Result<Site<'d>> {
        let open = || {
            let place = mirror.clusters.source(text, credential)?;
            let mut site = Site::connect(mirror, &place, Side::Source, text)?;
            match ino {
                Some(ino) => site.root = ino,
                None => _ = site.descend(&place.rest, false)?,
            }
            anyhow::Ok(site)
        };
        // The explanations of a refusal name the option of every other command.
        let explain =
            |error: anyhow::Error| in_words(error.as_ref()).replace("--credential", "--source-credential");
        open().map_err(|error| anyhow!("cannot use the source {}: {}", shown(text), explain(error)))
    }

    fn connect(mirror: &'d Mirror, place: &Place, side: Side, text: &OsStr) -> anyhow::Result<Site<'d>> {
        let (driver, Place { masters, keyring, credential, .. }) = (&mirror.driver, place);
        let is_entitled = credential.is_some() || rustix::process::geteuid().is_root();
        ensure!(is_entitled, "without a credential, only root may use a mirror");
        let export = keyring.export();
        ensure!(
            export.squash == Squash::None,
            "the credential maps root to another user; join with a token from `dfs token create --role client {}--squash none`, and name the result with --credential",
            if side == Side::Source { "--ro " } else { "" }
        );
        let addresses = Vec::from_iter(masters.endpoints().iter().map(ToString::to_string));
        let (mut config, net) = client_setup(addresses.clone(), "dfs mirror", true, keyring.clone())?;
        config.patience = Patience::Soft(mirror.timeout);
        if side == Side::Source {
            config.chunk_deadline = SOURCE_DEADLINE;
        }
        let connect = async {
            let connected = Client::connect(config, net, Arc::new(NoUpcalls)).await;
            connected.map_err(|error| anyhow!(explain(&addresses, "connection", &error)))
        };
        let client = driver.run(connect)?;
        client.read_in_bulk();
        Ok(Site {
            driver,
            master: Rc::clone(&place.master),
            credential: credential.clone(),
            fs: Fs { client, side },
            root: place.start.unwrap_or(export.root),
            name: shown(text),
            mounted_from: place.start.map(|_| masters.to_string()),
        })
    }

    /// Moves the root down a path. If the last name is missing and `may_lack` it, stays above it and returns it.
    fn descend<'p>(&mut self, path: &'p Path, may_lack: bool) -> anyhow::Result<Option<&'p OsStr>> {
        let mut names =
            path.components().filter(|it| !matches!(it, Component::RootDir | Component::CurDir)).peekable();
        while let Some(component) = names.next() {
            let Component::Normal(name) = component else { bail!("its path must not contain `..`") };
            let found = match self.driver.run(self.fs.lookup(self.root, name.as_bytes()))? {
                Some(found) => found,
                None if name.as_bytes() == SNAPSHOTS_DIR => {
                    bail!("name the live directory, not one of its snapshots")
                }
                None if may_lack && names.peek().is_none() => return Ok(Some(name)),
                None if self.mounted_from.is_none() && self.fs.client.export().root != Ino::ROOT => {
                    bail!("there is no directory {}; the path starts at the credential's export", shown(name))
                }
                None => bail!("there is no directory {}", shown(name)),
            };
            ensure!(found.kind == FileKind::Dir, "{} is not a directory", shown(name));
            self.root = found.ino;
        }
        Ok(None)
    }

    pub(crate) fn require_writable(&self) -> anyhow::Result<()> {
        ensure!(
            !self.fs.client.export().read_only,
            "the target's credential is read-only; name another with --credential"
        );
        Ok(())
    }

    pub(crate) fn id(&self) -> DirectoryId {
        DirectoryId { cluster: self.master.identity().0, ino: self.root }
    }

    /// Returns the directory as `MASTERS:/PATH`, given one of its snapshots.
    pub(crate) fn address(&self, snapshot: &SnapshotReport) -> String {
        let mounted =
            self.mounted_from.as_ref().map(|masters| format!("{masters}:{}", path_in_words(&snapshot.path)));
        mounted.unwrap_or_else(|| self.name.clone())
    }

    /// Returns the snapshots, oldest first.
    pub(crate) fn snapshots(&self) -> anyhow::Result<Vec<SnapshotReport>> {
        self.snapshots_of(self.root)
    }

    /// Like [`Site::snapshots`], for this directory or one above it.
    pub(crate) fn snapshots_of(&self, dir: Ino) -> anyhow::Result<Vec<SnapshotReport>> {
        self.master.snapshots(dir).with_context(|| format!("cannot list the snapshots of {}", self.name))
    }

    /// Returns whether the other directory is this one or is below it.
    fn contains(&self, other: &Site) -> anyhow::Result<bool> {
        let is_same = self.master.identity() == other.master.identity();
        Ok(is_same && self.driver.run(self.fs.contains(self.root, other.root))?)
    }
}

impl Drop for Site<'_> {
    fn drop(&mut self) {
        self.driver.clean_up(self.fs.client.shutdown(CLEAN_UP * 3 / 4));
    }
}

pub(crate) fn id_of(snapshot: &SnapshotReport) -> SnapshotId {
    SnapshotId { id: snapshot.id, created: snapshot.created }
}

pub(crate) fn find_snapshot(all: &[SnapshotReport], id: SnapshotId) -> Option<&SnapshotReport> {
    all.iter().find(|snapshot| id_of(snapshot) == id)
}

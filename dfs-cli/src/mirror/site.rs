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
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{DirectoryId, ListSnapshots, SNAPSHOTS_DIR, SnapshotId, SnapshotReport};
use dfs_proto::security::Squash;
use dfs_proto::words::{in_words, path_in_words};

use super::driver::{CLEAN_UP, Driver};
use super::failure::Side;
use super::fs::Fs;
use super::{SourceArgs, TargetArgs};
use crate::connect::{Connection, Needs, Target};
use crate::location::Resolver;
use crate::output::shown;
use crate::snapshot;

/// The deadline of one read from the source, whose link may be slow.
const SOURCE_DEADLINE: Duration = Duration::from_secs(20);

pub(super) struct Site<'d> {
    pub(super) driver: &'d Driver,
    pub(super) conn: Rc<Connection>,
    pub(super) fs: Fs,
    pub(super) root: Ino,
    /// The directory as the user has named it.
    pub(super) name: String,
    /// Its masters, if the name lacks them.
    mounted_from: Option<String>,
}

/// A directory that need not exist.
struct Place {
    conn: Rc<Connection>,
    /// Where `rest` starts; `None` for the root of the credential's export.
    start: Option<Ino>,
    rest: PathBuf,
}

impl Place {
    fn find(options: &Target, text: &OsStr) -> anyhow::Result<Place> {
        let Some((masters, path)) = split(text) else {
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
            return Ok(Place { conn: location.conn, start: Some(start), rest });
        };
        let conn = options.with_master(masters).needing(Needs::Root).connection(None)?;
        Ok(Place { conn: conn.into(), start: None, rest: path.to_owned() })
    }
}

/// Splits `MASTERS:/PATH`. Returns `None` for a local path.
pub(super) fn split(text: &OsStr) -> Option<(&str, &Path)> {
    let bytes = text.as_bytes();
    let slash = bytes.iter().position(|byte| *byte == b'/')?;
    let masters = str::from_utf8(bytes[..slash].strip_suffix(b":")?).ok()?;
    Some((masters, Path::new(OsStr::from_bytes(&bytes[slash..]))))
}

impl<'d> Site<'d> {
    /// Opens the target. For a run from `source`, creates the last component of its path if that is missing.
    pub(super) fn target(
        driver: &'d Driver,
        options: &Target,
        args: &TargetArgs,
        source: Option<&Site>,
    ) -> anyhow::Result<Site<'d>> {
        let open = || {
            let place = Place::find(options, &args.target)?;
            let mut site = Site::connect(driver, &place, (Side::Target, &args.target), args.timeout)?;
            let missing = site.descend(&place.rest, source.is_some())?;
            if let Some(source) = source {
                let overlaps = source.contains(&site)? || (missing.is_none() && site.contains(source)?);
                ensure!(!overlaps, "it overlaps with the source; choose a directory outside that");
            }
            if let Some(name) = missing {
                site.require_writable()?;
                site.root = driver.run(site.fs.mkdir(site.root, name.as_bytes()))?.ino;
            }
            anyhow::Ok(site)
        };
        open().with_context(|| format!("cannot use the target {}", shown(&args.target)))
    }

    /// Opens the source. With `ino`, only the masters of `text` count, so the directory may have been renamed.
    pub(super) fn source(
        driver: &'d Driver,
        (text, ino): (&OsStr, Option<Ino>),
        args: &SourceArgs,
        timeout: Duration,
    ) -> anyhow::Result<Site<'d>> {
        let open = || {
            let place = Place::find(&Target::new(None, args.source_credential.clone(), false), text)?;
            let mut site = Site::connect(driver, &place, (Side::Source, text), timeout)?;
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

    fn connect(
        driver: &'d Driver,
        place: &Place,
        (side, text): (Side, &OsStr),
        timeout: Duration,
    ) -> anyhow::Result<Site<'d>> {
        let (masters, credential) =
            place.conn.route().context("run the command as root, or use --credential")?;
        ensure!(place.conn.supports_groups(), "its master has no snapshots; upgrade dfs-master");
        let is_entitled = credential.path.is_some() || rustix::process::geteuid().is_root();
        ensure!(is_entitled, "without a credential, only root may use a mirror");
        let export = credential.keyring.export();
        ensure!(
            export.squash == Squash::None,
            "the credential maps root to another user; join with a token from `dfs token create --role client {}--squash none`, and name the result with --credential",
            if side == Side::Source { "--ro " } else { "" }
        );
        let addresses = Vec::from_iter(masters.endpoints().iter().map(ToString::to_string));
        let (mut config, net) = client_setup(addresses.clone(), "dfs mirror", true, credential.keyring)?;
        config.patience = Patience::Soft(timeout);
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
            conn: Rc::clone(&place.conn),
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

    pub(super) fn require_writable(&self) -> anyhow::Result<()> {
        ensure!(
            !self.fs.client.export().read_only,
            "the target's credential is read-only; name another with --credential"
        );
        Ok(())
    }

    pub(super) fn id(&self) -> DirectoryId {
        DirectoryId { cluster: self.conn.cluster(), ino: self.root }
    }

    /// Returns the directory as `MASTERS:/PATH`, given one of its snapshots.
    pub(super) fn address(&self, snapshot: &SnapshotReport) -> String {
        let mounted =
            self.mounted_from.as_ref().map(|masters| format!("{masters}:{}", path_in_words(&snapshot.path)));
        mounted.unwrap_or_else(|| self.name.clone())
    }

    /// Returns the snapshots, oldest first.
    pub(super) fn snapshots(&self) -> anyhow::Result<Vec<SnapshotReport>> {
        self.snapshots_of(self.root)
    }

    /// Like [`Site::snapshots`], for this directory or one above it.
    pub(super) fn snapshots_of(&self, dir: Ino) -> anyhow::Result<Vec<SnapshotReport>> {
        let list = snapshot::list_all(&self.conn, ListSnapshots { dir, recursive: false, from: 0 });
        Ok(list.with_context(|| format!("cannot list the snapshots of {}", self.name))?.snapshots)
    }

    /// Returns whether the other directory is this one or is below it.
    fn contains(&self, other: &Site) -> anyhow::Result<bool> {
        // A restored copy of a cluster shares its ID, so compare the leading processes.
        let is_same = self.conn.cluster() == other.conn.cluster() && self.conn.boot() == other.conn.boot();
        Ok(is_same && self.driver.run(self.fs.contains(self.root, other.root))?)
    }
}

impl Drop for Site<'_> {
    fn drop(&mut self) {
        self.driver.clean_up(self.fs.client.shutdown(CLEAN_UP * 3 / 4));
    }
}

pub(super) fn id_of(snapshot: &SnapshotReport) -> SnapshotId {
    SnapshotId { id: snapshot.id, created: snapshot.created }
}

pub(super) fn find_snapshot(all: &[SnapshotReport], id: SnapshotId) -> Option<&SnapshotReport> {
    all.iter().find(|snapshot| id_of(snapshot) == id)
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

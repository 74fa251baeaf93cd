//! Opens the configured directories as writable stores.
//!
//! Errors that need an operator abort the startup: a foreign disk, a disk in use, or a directory that is not a disk. A
//! failed disk is skipped if another one identifies this server. The master then treats its replicas as lost, as after
//! a failure at run time.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use dfs_daemon::notify::Startup;
use dfs_disk::Disk;
use dfs_disk::real::RealDisk;
use dfs_proto::conn::descriptor_limit;
use dfs_proto::ids::{ClusterId, DiskId, OsBootId};
use dfs_proto::units::CHUNK_SIZE_MAX;

use super::{OpenedStore, RETRY, StartError, mounts, random};
use crate::clock;
use crate::config::Config;
use crate::driver::saved_masters::{self, Saved};
use crate::store::{
    Expect, LABEL, Label, LoadedDisks, OpenError, Opened, ScanOptions, Store, StoreConfig, load_all,
};

/// An excluded disk, and the reason.
type Missing = (PathBuf, StartError);

/// A disk smaller than a few chunks would be full before it held any.
pub(super) const DISK_MIN: u64 = 4 * CHUNK_SIZE_MAX as u64;
/// The entries that a disk without a label may contain.
const NEW_DISK_HAS: [&str; 9] =
    [".lock", "lost+found", "chunks", "trash", "mhwm", "boot", "clean", "fence.log", "disk.json.tmp"];
/// The time limit for one step of opening a disk. A step syncs the data that a killed process left, or reads the
/// headers in one of 256 directories: up to a million, on a disk that seeks 300 times a second.
const STEP_LIMIT: Duration = Duration::from_secs(3600);
/// How long to wait for an inaccessible directory, where a disk may be about to be mounted. With `nofail`, no service
/// waits for the mount. It is well below the time after which the master re-replicates an unresponsive server's chunks.
const MOUNTED_WITHIN_MS: u64 = 10_000;

/// The usable disks, and the excluded ones.
pub(super) struct Disks<'a> {
    config: &'a Config,
    paths: Vec<PathBuf>,
    disks: Vec<RealDisk>,
    missing: Vec<Missing>,
}

/// Checks and locks all directories before the master is contacted, so that a wrong path is reported at once.
pub(super) async fn check_directories<'a>(
    config: &'a Config,
    startup: &Startup,
) -> Result<Disks<'a>, StartError> {
    let began = clock::now();
    loop {
        let checked: Vec<_> = config.disks.iter().map(|path| check_directory(config, path)).collect();
        let is_late = |error: &StartError| match error {
            StartError::Unusable { source, .. } => source.kind() == ErrorKind::PermissionDenied,
            StartError::NotMounted { .. } | StartError::Bare(_) => true,
            _ => false,
        };
        let waits = checked.iter().any(Result::is_ok)
            && checked.iter().filter_map(|checked| checked.as_ref().err()).any(is_late);
        if waits && clock::now().ms_since(began) < MOUNTED_WITHIN_MS {
            drop(checked);
            startup.stage("waiting for a disk that may not be mounted yet");
            tokio::time::sleep(RETRY).await;
            continue;
        }
        let mut disks = Disks { config, paths: Vec::new(), disks: Vec::new(), missing: Vec::new() };
        for (path, checked) in config.disks.iter().zip(checked) {
            match checked {
                Ok(disk) => {
                    disks.paths.push(path.clone());
                    disks.disks.push(disk);
                }
                Err(error) => disks.exclude(path, error)?,
            }
        }
        return if disks.disks.is_empty() { Err(disks.first_error()) } else { Ok(disks) };
    }
}

impl Disks<'_> {
    /// Returns the masters that an earlier run of this server saved.
    pub(super) fn saved_masters(&self) -> Option<Saved> {
        saved_masters::load(self.paths.iter().zip(&self.disks))
    }

    /// Returns whether a disk already belongs to a server.
    pub(super) fn has_label(&self) -> bool {
        self.paths.iter().any(|path| path.join(LABEL).exists())
    }

    /// Loads all disks. Those without a label must be empty.
    pub(super) fn load(
        &mut self,
        cluster: ClusterId,
        os_boot: OsBootId,
        startup: &Startup,
    ) -> Result<LoadedDisks<RealDisk>, StartError> {
        let paths: Vec<String> = self.paths.iter().map(|path| path.display().to_string()).collect();
        startup.long_stage(&format!("opening disk {}", paths.join(", ")), STEP_LIMIT);
        let pace = ScanOptions { threads: self.config.io_threads, step: &|| startup.step() };
        let loaded = load_all(&self.disks, (cluster, os_boot), store_config(self.config), pace);
        let mut fleet = loaded.map_err(|(at, error)| self.named(at, error))?;
        for (at, error) in std::mem::take(&mut fleet.failed) {
            self.exclude(&self.paths[at].clone(), self.named(at, error))?;
        }
        if fleet.loaded.is_empty() && !self.missing.is_empty() {
            // A failed disk may hold this server's id, and labelling the empty ones would create a different server.
            return Err(self.first_error());
        }
        for at in &fleet.new {
            check_empty(&self.paths[*at], &self.disks[*at])?;
            // Released versions start with such a disk.
            if let Err(error) = check_outside(&self.paths[*at]) {
                log::warn!("{error}");
            }
        }
        Ok(fleet)
    }

    /// Labels the empty disks for this server, and puts all disks into service.
    pub(super) fn take(
        mut self,
        fleet: LoadedDisks<RealDisk>,
        label: Label,
        os_boot: OsBootId,
    ) -> Result<(Vec<OpenedStore>, Vec<Missing>), StartError> {
        let LoadedDisks { mut loaded, new, .. } = fleet;
        let known = !loaded.is_empty();
        // All disks get the same start count, which includes starts during which one was missing.
        let starts = 1 + loaded.iter().map(|(_, store, _)| store.hb_ctr()).max().unwrap_or(0);
        for at in new {
            let label = Label { disk: DiskId(random()?), ..label };
            match self.init_disk(at, &label, os_boot) {
                Ok((store, opened)) => loaded.push((at, store, opened)),
                Err(error) if known => self.exclude(&self.paths[at].clone(), error)?,
                Err(error) => return Err(error),
            }
        }
        loaded.sort_by_key(|(at, ..)| *at);
        let mut stores = Vec::with_capacity(loaded.len());
        for (at, store, opened) in loaded {
            let path = self.paths[at].clone();
            match store.begin(starts) {
                Ok(()) => {
                    log_found(&path, &opened);
                    mounts::remember(&path);
                    stores.push((path, Arc::new(store), opened));
                }
                Err(error) => self.exclude(&path, self.named(at, error))?,
            }
        }
        if stores.is_empty() { Err(self.first_error()) } else { Ok((stores, self.missing)) }
    }

    fn init_disk(
        &self,
        at: usize,
        label: &Label,
        os_boot: OsBootId,
    ) -> Result<(Store<RealDisk>, Opened), StartError> {
        let expect = Expect { cluster: label.cluster, server: Some(label.server), os_boot };
        Store::init(&self.disks[at], label)
            .and_then(|()| {
                Store::load(self.disks[at].clone(), expect, store_config(self.config), ScanOptions::SERIAL)
            })
            .map_err(|error| self.named(at, error))
    }

    /// Excludes a failed disk.
    ///
    /// # Errors
    /// Returns `error` if it is not a disk failure.
    fn exclude(&mut self, path: &Path, error: StartError) -> Result<(), StartError> {
        if !error.is_disk_fault() {
            return Err(error);
        }
        log::error!("{error}");
        self.missing.push((path.to_owned(), error));
        Ok(())
    }

    /// Returns the error to report when no usable disk is left.
    fn first_error(&mut self) -> StartError {
        self.missing.swap_remove(0).1
    }

    fn named(&self, at: usize, error: OpenError) -> StartError {
        let path = self.paths[at].clone();
        match error {
            OpenError::Locked => StartError::Locked(path),
            OpenError::ForeignCluster { found, expected } => {
                StartError::ForeignCluster { path, master: self.config.master.to_string(), found, expected }
            }
            OpenError::ForeignServer { found, expected } => {
                StartError::ForeignServer { path, found, expected }
            }
            OpenError::Io { source, .. } if source.kind() == ErrorKind::StorageFull => StartError::Full(path),
            source => StartError::Disk { path, source },
        }
    }
}

/// Opens a disk for a running server, and labels it if it is new. `starts` is the start counter of the other disks.
pub(crate) fn open_added(
    config: &Config,
    path: &Path,
    (label, os_boot): (Label, OsBootId),
    starts: u64,
) -> Result<Store<RealDisk>, StartError> {
    let disk = check_directory(config, path)?;
    let disks = Disks { config, paths: vec![path.to_owned()], disks: vec![disk], missing: Vec::new() };
    let expect = Expect { cluster: label.cluster, server: Some(label.server), os_boot };
    let (store, opened) =
        match Store::load(disks.disks[0].clone(), expect, store_config(config), ScanOptions::SERIAL) {
            Err(OpenError::NoLabel) => {
                check_outside(path)?;
                check_empty(path, &disks.disks[0])?;
                disks.init_disk(0, &Label { disk: DiskId(random()?), ..label }, os_boot)?
            }
            loaded => loaded.map_err(|error| disks.named(0, error))?,
        };
    if !opened.replicas.is_empty() || opened.unlisted {
        return Err(StartError::HasReplicas(path.to_owned()));
    }
    store.begin(starts).map_err(|error| disks.named(0, error))?;
    log_found(path, &opened);
    mounts::remember(path);
    Ok(store)
}

fn log_found(path: &Path, opened: &Opened) {
    for (file, why) in &opened.quarantined {
        log::warn!(disk:% = path.display(), file:%; "moved an unrecognized file to strays: {why}");
    }
    for (file, why) in &opened.left {
        log::error!(disk:% = path.display(), file:%; "skipping a chunk file: {why}");
    }
    if opened.suspect {
        log::error!(
            "disk {} is read-only until the next reboot: a sync failed, so cached data may not be on the \
             disk. If its filesystem has since been unmounted and mounted again, remove {}/suspect-*",
            path.display(),
            path.display()
        );
    }
}

fn store_config(config: &Config) -> StoreConfig {
    let all = StoreConfig::default();
    // Each disk may have twice its share open for a while, so chunk files take at most half of the limit.
    let most = (descriptor_limit() / 4).min(all.open_files);
    StoreConfig { open_files: (most / config.disks.len().max(1)).max(4), ..all }
}

fn check_directory(config: &Config, path: &Path) -> Result<RealDisk, StartError> {
    // Before the lock file is created in the directory.
    mounts::check(path)?;
    let unusable = |source: std::io::Error| match source.kind() {
        ErrorKind::PermissionDenied if mounts::is_bare(path) => StartError::Bare(path.to_owned()),
        _ => StartError::Unusable { path: path.to_owned(), source },
    };
    let disk = RealDisk::new(path).map_err(|source| match source.kind() {
        ErrorKind::NotFound => StartError::NoDisk(path.to_owned()),
        _ => unusable(source),
    })?;
    let not_encrypted = |why| StartError::NotEncrypted { why, is_new: !path.join(LABEL).exists() };
    config.encryption.check(path).map_err(not_encrypted)?;
    disk.lock().map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => StartError::Locked(path.to_owned()),
        _ => unusable(error),
    })?;
    let total = disk.space().map_err(unusable)?.total;
    if total < DISK_MIN {
        return Err(StartError::TooSmall { path: path.to_owned(), total });
    }
    Ok(disk)
}

/// Checks that a new disk lies in no other.
fn check_outside(path: &Path) -> Result<(), StartError> {
    let real =
        path.canonicalize().map_err(|source| StartError::Unusable { path: path.to_owned(), source })?;
    match real.ancestors().skip(1).find(|dir| dir.join(LABEL).is_file() && dir.join("chunks").is_dir()) {
        Some(outer) => Err(StartError::Nested { path: path.to_owned(), outer: outer.to_owned() }),
        None => Ok(()),
    }
}

/// Checks that a new disk holds no foreign data. Ignores the filesystem's own entries, and those left by an interrupted
/// first start.
fn check_empty(path: &Path, disk: &RealDisk) -> Result<(), StartError> {
    let entries = disk.list("").map_err(|source| StartError::Unusable { path: path.to_owned(), source })?;
    match entries.into_iter().find(|entry| !NEW_DISK_HAS.contains(&entry.name.as_str())) {
        Some(entry) => Err(StartError::NotEmpty { path: path.to_owned(), found: entry.name }),
        None => Ok(()),
    }
}

//! Applies lifecycle rules in the background, and deletes the settings of deleted buckets.
//!
//! Every gateway that serves S3 makes its own passes. They need no coordination, because each deletion is conditional.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use dfs_client::fs::{DirEntry, ReadDir};
use parking_lot::Mutex;
use s3s::S3ErrorCode;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::error::{Error, Result, if_present};
use super::lifecycle::Candidate;
use super::location::{KEY_MAX, Location};
use super::object::Object;
use super::record::{Record, XATTR};
use super::service::{Call, Service};
use super::settings::{Lifecycle, Settings};
use super::{buckets, delete, dirs, multipart};
use crate::accounts::User;
use crate::clock;

/// The passes over all buckets in a day.
const PASSES_PER_DAY: u32 = 24;
/// The shortest pause between two passes.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The attribute of a directory that records since when it has had its place: `SECONDS INODE PARENT KEY`.
const ARRIVAL_XATTR: &str = "user.dfs.s3.arrival";

/// The names of the buckets whose rules were set since their last pass.
#[derive(Debug, Default)]
pub(super) struct ChangedRules {
    buckets: Mutex<BTreeSet<String>>,
    added: Notify,
}

impl ChangedRules {
    pub(super) fn add(&self, bucket: &str) {
        self.buckets.lock().insert(bucket.to_owned());
        self.added.notify_one();
    }

    fn take(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.buckets.lock())
    }
}

pub(super) async fn run(service: Arc<Service>) {
    let mut next_of_all = Instant::now();
    loop {
        _ = timeout_at(next_of_all, service.changed_rules.added.notified()).await;
        let (mut buckets, is_of_all) = (service.changed_rules.take(), Instant::now() >= next_of_all);
        if is_of_all {
            match service.settings.buckets().await {
                Ok(all) => buckets.extend(all),
                Err(error) => log::warn!("cannot find the lifecycle rules: {}", error.message()),
            }
        }
        pass(&service, &buckets).await;
        if is_of_all {
            next_of_all = Instant::now() + service.gateway.config.lifecycle_day / PASSES_PER_DAY;
        }
        sleep(PAUSE_MIN).await;
    }
}

async fn pass(service: &Arc<Service>, buckets: &BTreeSet<String>) {
    let mut has_rules = false;
    for bucket in buckets {
        let mut inodes = Vec::new();
        report(bucket, service.settings.inodes(bucket).await.map(|found| inodes = found));
        for ino in inodes {
            report(bucket, visit(service, bucket, ino, &mut has_rules).await);
        }
    }
    if has_rules && let Err(error) = abort_uploads(service).await {
        log::warn!("cannot abort the uploads that lifecycle rules let expire: {}", error.message());
    }
}

fn report(bucket: &str, result: Result<()>) {
    if let Err(error) = result {
        let cause = error.message();
        log::warn!("cannot apply the lifecycle rules of the bucket {bucket}; the next pass retries: {cause}");
    }
}

async fn visit(service: &Arc<Service>, bucket: &str, ino: u64, has_rules: &mut bool) -> Result<()> {
    let cluster = &service.gateway.cluster;
    if if_present(cluster.files.path_of(ino).await)?.is_none() {
        return service.settings.remove(bucket, ino).await;
    }
    let settings = service.settings.get(bucket, ino).await?;
    let Some(lifecycle) = &settings.lifecycle else { return Ok(()) };
    *has_rules = true;
    let Some(owner) = cluster.accounts.owner(&lifecycle.owner).await? else {
        log::warn!(
            "the lifecycle rules of the bucket {bucket} are not applied: their account was removed; set them again"
        );
        return Ok(());
    };
    // The walk skips symlinks. A directory that becomes one during the pass cannot lead out of its parent.
    let user = Arc::new(User { account: owner.account.clone(), fs: owner.fs.beneath(usize::MAX) });
    let mut sweep = Sweep { call: Call::new(service, user, bucket, Arc::default()), ino, refused: None };
    if let Some(rules) = sweep.settings().await?.lifecycle.as_ref().filter(|rules| rules.reaches("")) {
        sweep.run(rules).await?;
    }
    sweep.refused.map_or(Ok(()), Err)
}

/// One pass over the objects of a bucket.
struct Sweep {
    call: Call,
    ino: u64,
    /// The first failure that concerned only one key.
    refused: Option<Error>,
}

/// A directory that is being walked.
struct Dir {
    key: String,
    entries: ReadDir,
    /// No key below it is older than this.
    arrived: SystemTime,
    /// Its inode number, if it is a marker that expires once its keys have been visited.
    due: Option<u64>,
}

impl Sweep {
    /// Returns the current settings, or the defaults if the name has come to mean another directory.
    async fn settings(&self) -> Result<Arc<Settings>> {
        let Call { service, user, bucket, .. } = &self.call;
        if if_present(user.fs.metadata(buckets::path(bucket)).await)?.is_none_or(|dir| dir.ino() != self.ino)
        {
            return Ok(Arc::default());
        }
        service.settings.get(bucket, self.ino).await
    }

    fn is_due(&self, rules: &Lifecycle, dir: &Dir, object: Candidate<'_>) -> bool {
        let object = Candidate { arrived: object.arrived.max(dir.arrived), ..object };
        let expiry = rules.expiry(object, self.call.service.gateway.config.lifecycle_day);
        expiry.is_some_and(|(time, _)| time <= clock::unix_now())
    }

    /// Walks the bucket depth first. [`KEY_MAX`] bounds the depth.
    async fn run(&mut self, rules: &Lifecycle) -> Result<()> {
        let mut stack = Vec::from_iter(self.open(String::new(), SystemTime::UNIX_EPOCH, None).await?);
        while let Some(dir) = stack.last_mut() {
            let visited = match dir.entries.next_entry().await {
                Ok(Some(entry)) => self.entry(dir, &entry, rules).await.map(|below| stack.extend(below)),
                end => match (stack.pop(), end) {
                    (_, Err(error)) => Err(error.into()),
                    (Some(dir @ Dir { due: Some(ino), .. }), _) => self.expire(&dir, &dir.key, ino).await,
                    _ => Ok(()),
                },
            };
            match visited {
                // An outage would fail every other key too.
                Err(error) if *error.code() == S3ErrorCode::ServiceUnavailable => return Err(error),
                Err(error) => _ = self.refused.get_or_insert(error),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    async fn open(&self, key: String, arrived: SystemTime, due: Option<u64>) -> Result<Option<Dir>> {
        let entries =
            self.call.user.fs.read_dir_with_xattr(format!("/{}/{key}", self.call.bucket), XATTR).await;
        Ok(if_present(entries)?.map(|entries| Dir { key, entries, arrived, due }))
    }

    /// Returns the latest time at which a directory can have got its key. Moving it changes no time of its files.
    ///
    /// A move sets the ctime of the directory and of its new parent. So does each new entry, and the files of a busy directory
    /// would never expire. The first pass that finds it in this place therefore records the time.
    async fn arrival(&self, key: &str) -> Result<Option<SystemTime>> {
        let location = Location::new(&self.call.bucket, key)?;
        let (fs, path) = (&self.call.user.fs, location.path());
        let found = async {
            let (own, parent) = (fs.metadata(path).await?, fs.metadata(path.parent().unwrap_or(path)).await?);
            let place = format!(" {} {} {key}", own.ino(), parent.ino());
            let recorded = String::from_utf8(fs.xattr(path, ARRIVAL_XATTR).await?.unwrap_or_default());
            let recorded: Option<u32> =
                recorded.ok().and_then(|text| text.strip_suffix(&place)?.parse().ok());
            let seconds = recorded.map_or(clock::unix(own.changed().min(parent.changed())), u64::from);
            if recorded.is_none() {
                // After a failure, the next pass finds the same time or a later one.
                drop(fs.set_xattr(path, ARRIVAL_XATTR, format!("{seconds}{place}").as_bytes()).await);
            }
            Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
        };
        Ok(if_present(found.await)?)
    }

    /// Deletes a file that is due, or returns a directory to walk.
    async fn entry(&self, dir: &Dir, entry: &DirEntry, rules: &Lifecycle) -> Result<Option<Dir>> {
        let (Ok(name), kind) = (entry.file_name().into_string(), entry.file_type()) else { return Ok(None) };
        let key = format!("{}{name}{}", dir.key, if kind.is_dir() { "/" } else { "" });
        if key.len() > KEY_MAX || !(kind.is_file() || (kind.is_dir() && rules.reaches(&key))) {
            return Ok(None);
        }
        let Some(metadata) = if_present(entry.metadata().await)? else { return Ok(None) };
        let (is_key, tags) = match Record::decode(entry.xattr()) {
            Some(Record::Marker(headers)) => (true, headers.tags),
            Some(Record::File { headers, .. }) => (kind.is_file(), headers.tags),
            _ => (kind.is_file(), Vec::new()),
        };
        let object = Candidate::new(&key, &metadata, &tags);
        let due = (is_key && self.is_due(rules, dir, object)).then_some(metadata.ino());
        if kind.is_dir() {
            let Some(arrived) = self.arrival(&key).await? else { return Ok(None) };
            return self.open(key, arrived.max(dir.arrived), due).await;
        }
        if let Some(ino) = due {
            self.expire(dir, &key, ino).await?;
        }
        Ok(None)
    }

    /// Deletes an object if it is still due, by its current state and the current rules.
    async fn expire(&self, dir: &Dir, key: &str, ino: u64) -> Result<()> {
        let location = Location::new(&self.call.bucket, key)?;
        // Another directory may have been moved here since the walk entered this one.
        let object =
            Object::find(&self.call.user, &location).await?.filter(|found| found.metadata.ino() == ino);
        let Some(object) = object else { return Ok(()) };
        let is_due = |rules| self.is_due(rules, dir, object.candidate(key));
        let settings = self.settings().await?;
        if settings.lifecycle.as_ref().is_some_and(is_due)
            && delete::remove_unchanged(&self.call, &location, object).await?
        {
            self.call.service.gateway.metrics.expired_objects.add(1);
            dirs::prune(&self.call, &location).await;
        }
        Ok(())
    }
}

/// Aborts uploads. They are stored by account, and a bucket's rules apply to those of every account that reaches it.
async fn abort_uploads(service: &Service) -> Result<()> {
    let (accounts, mut result) = (&service.gateway.cluster.accounts, Ok(()));
    for (name, _) in accounts.users.list().await? {
        if let Ok(Some(user)) = accounts.user(&name).await {
            result = result.and(abort_uploads_of(service, &user).await);
        }
    }
    result
}

async fn abort_uploads_of(service: &Service, user: &User) -> Result<()> {
    let gateway = &service.gateway;
    for upload in gateway.staging.list::<multipart::Info>(user, multipart::KIND).await? {
        let (info, day) = (&upload.info, gateway.config.lifecycle_day);
        let settings = service.settings.of(user, &info.bucket).await?;
        let expiry =
            settings.lifecycle.as_ref().and_then(|rules| rules.upload_expiry(&info.key, info.initiated, day));
        if expiry.is_some_and(|time| time <= clock::unix_now()) {
            gateway.staging.remove(&upload).await?;
            gateway.metrics.expired_uploads.add(1);
        }
    }
    Ok(())
}

//! Applies lifecycle rules in the background, and deletes the settings of deleted buckets.
//!
//! Every gateway that serves S3 makes its own passes. They need no coordination, because each deletion is conditional.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use dfs_client::fs::{DirEntry, ReadDir};
use parking_lot::Mutex;
use s3s::S3ErrorCode;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::error::{Error, Result, if_present};
use super::lifecycle::Candidate;
use super::location::{KEY_MAX, Location};
use super::object::{Object, size};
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

async fn pass(service: &Service, buckets: &BTreeSet<String>) {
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
        log::warn!(
            "cannot apply the lifecycle rules of the bucket {bucket}; the next pass retries: {}",
            error.message()
        );
    }
}

async fn visit(service: &Service, bucket: &str, ino: u64, has_rules: &mut bool) -> Result<()> {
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
    let mut sweep = Sweep { call: Call::internal(service, user, bucket), ino, refused: None };
    if let Some(rules) = sweep.settings().await?.lifecycle.as_ref().filter(|rules| rules.reaches("")) {
        sweep.run(rules).await?;
    }
    sweep.refused.map_or(Ok(()), Err)
}

/// One pass over the objects of a bucket.
struct Sweep<'a> {
    call: Call<'a>,
    ino: u64,
    /// The first failure that concerned only one key.
    refused: Option<Error>,
}

/// A directory that is being walked.
struct Dir {
    key: String,
    entries: ReadDir,
    /// It is a marker that expires once its keys have been visited.
    is_due: bool,
}

impl Sweep<'_> {
    /// Returns the current settings, or the defaults if the name has come to mean another directory.
    async fn settings(&self) -> Result<Arc<Settings>> {
        let Call { service, user, bucket, .. } = &self.call;
        if if_present(user.fs.metadata(buckets::path(bucket)).await)?.is_none_or(|dir| dir.ino() != self.ino)
        {
            return Ok(Arc::default());
        }
        service.settings.get(bucket, self.ino).await
    }

    fn is_due(&self, rules: &Lifecycle, object: Candidate<'_>) -> bool {
        let expiry = rules.expiry(object, self.call.service.gateway.config.lifecycle_day);
        expiry.is_some_and(|(time, _)| time <= clock::unix_now())
    }

    /// Walks the bucket depth first. [`KEY_MAX`] bounds the depth.
    async fn run(&mut self, rules: &Lifecycle) -> Result<()> {
        let mut stack = Vec::from_iter(self.open(String::new(), false).await?);
        while let Some(dir) = stack.last_mut() {
            let visited = match dir.entries.next_entry().await {
                Ok(Some(entry)) => self.entry(&dir.key, &entry, rules).await.map(|below| stack.extend(below)),
                end => match (stack.pop(), end) {
                    (_, Err(error)) => Err(error.into()),
                    (Some(dir), _) if dir.is_due => self.expire(&dir.key).await,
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

    async fn open(&self, key: String, is_due: bool) -> Result<Option<Dir>> {
        let entries =
            self.call.user.fs.read_dir_with_xattr(format!("/{}/{key}", self.call.bucket), XATTR).await;
        Ok(if_present(entries)?.map(|entries| Dir { key, entries, is_due }))
    }

    /// Deletes a file that is due, or returns a directory to walk.
    async fn entry(&self, dir: &str, entry: &DirEntry, rules: &Lifecycle) -> Result<Option<Dir>> {
        let (Ok(name), kind) = (entry.file_name().into_string(), entry.file_type()) else { return Ok(None) };
        let key = format!("{dir}{name}{}", if kind.is_dir() { "/" } else { "" });
        if key.len() > KEY_MAX || !(kind.is_file() || (kind.is_dir() && rules.reaches(&key))) {
            return Ok(None);
        }
        let Some(metadata) = if_present(entry.metadata().await)? else { return Ok(None) };
        let (is_key, tags) = match Record::decode(entry.xattr()) {
            Some(Record::Marker(headers)) => (true, headers.tags),
            Some(Record::File { headers, .. }) => (kind.is_file(), headers.tags),
            _ => (kind.is_file(), Vec::new()),
        };
        let object =
            Candidate { key: &key, size: size(&metadata), modified: metadata.modified(), tags: &tags };
        let is_due = is_key && self.is_due(rules, object);
        if kind.is_dir() {
            return self.open(key, is_due).await;
        }
        if is_due {
            self.expire(&key).await?;
        }
        Ok(None)
    }

    /// Deletes an object if it is still due, by its current state and the current rules.
    async fn expire(&self, key: &str) -> Result<()> {
        let location = Location::new(&self.call.bucket, key)?;
        let Some(object) = Object::find(&self.call.user, &location).await? else { return Ok(()) };
        if self
            .settings()
            .await?
            .lifecycle
            .as_ref()
            .is_some_and(|rules| self.is_due(rules, object.candidate(key)))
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
    for upload in multipart::uploads_of(gateway, user).await? {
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

//! Stores the settings of buckets in the state directory.
//!
//! `buckets/NAME/INODE` holds the settings of one directory under one name, so a new bucket inherits nothing from a deleted
//! one. Requests without a key find it by the name alone. `buckets-by-account/` only counts an account's records.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use dfs_client::fs::Metadata;
use s3s::{dto, xml};
use serde::de::{DeserializeOwned, Error as _};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::buckets;
use super::error::{Error, Result, ensure, error};
use super::public::{Block, Publication};
use super::service::Call;
use super::tagging::Tags;
use crate::accounts::{Cache, Owner, User};
use crate::state::{self, Collection, State, if_exists, names};

const DIR: &str = "buckets";
const INDEX_DIR: &str = "buckets-by-account";
/// The ID of a name's [`Publication`], beside the inode numbers.
pub(super) const PUBLICATION: &str = "public";
/// The most buckets that one account gives settings.
const BUCKETS_MAX: usize = 1000;
/// The largest CORS or lifecycle configuration, as XML.
const DOCUMENT_MAX: usize = 256 << 10;
/// How often a change is repeated while other requests change the same record.
pub(super) const ATTEMPTS_MAX: usize = 64;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Settings {
    /// The ID of the account against whose [`BUCKETS_MAX`] the record counts.
    creator: String,
    pub(super) cors: Option<Xml<dto::CORSConfiguration>>,
    pub(super) lifecycle: Option<Lifecycle>,
    pub(super) tags: Tags,
    pub(super) block: Option<Block>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Lifecycle {
    /// The account with whose rights objects are deleted.
    pub(super) owner: Owner,
    pub(super) configuration: Xml<dto::BucketLifecycleConfiguration>,
}

/// A configuration that is stored as S3's own document, so that the format does not depend on `s3s`.
#[derive(Clone, Debug)]
pub(super) struct Xml<T>(pub(super) T);

impl<T: xml::Serialize> Xml<T> {
    /// Enforces [`DOCUMENT_MAX`].
    pub(super) fn new(document: T) -> Result<Xml<T>> {
        let fits = to_xml(&document).is_some_and(|text| text.len() <= DOCUMENT_MAX);
        ensure!(fits, MaxMessageLengthExceeded, "the configuration exceeds {DOCUMENT_MAX} bytes");
        Ok(Xml(document))
    }
}

pub(super) fn to_xml(document: &impl xml::Serialize) -> Option<String> {
    let mut bytes = Vec::new();
    document.serialize(&mut xml::Serializer::new(&mut bytes)).ok()?;
    String::from_utf8(bytes).ok()
}

pub(super) fn from_xml<T: for<'xml> xml::Deserialize<'xml>>(text: &str) -> Option<T> {
    let mut parser = xml::Deserializer::new(text.as_bytes());
    T::deserialize(&mut parser).ok().filter(|_| parser.expect_eof().is_ok())
}

impl<T: xml::Serialize> Serialize for Xml<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&to_xml(&self.0).ok_or_else(|| S::Error::custom("cannot write the XML"))?)
    }
}

impl<'de, T: for<'xml> xml::Deserialize<'xml>> Deserialize<'de> for Xml<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Xml<T>, D::Error> {
        from_xml(&String::deserialize(from)?).map(Xml).ok_or_else(|| D::Error::custom("invalid XML"))
    }
}

#[derive(Debug)]
pub(super) struct Store {
    state: State,
    /// By the inode of the record, which every change replaces. A cached record is therefore never stale.
    settings: Cache<Settings>,
    publications: Cache<Publication>,
}

fn dir(bucket: &str) -> PathBuf {
    Path::new(DIR).join(bucket)
}

impl Store {
    pub(super) fn new(state: &State) -> Store {
        Store { state: state.clone(), settings: Cache::default(), publications: Cache::default() }
    }

    /// Returns the records of a valid bucket name.
    pub(super) fn records<T>(&self, bucket: &str) -> Collection<T> {
        assert!(state::is_id(bucket), "a bucket's name is validated before it is used");
        self.state.collection(dir(bucket))
    }

    async fn cached<T: Serialize + DeserializeOwned>(
        &self,
        cache: &Cache<T>,
        bucket: &str,
        id: &str,
    ) -> Result<Option<Arc<T>>> {
        let records = self.records(bucket);
        let Some(version) = records.version(id).await? else { return Ok(None) };
        Ok(cache.get(&version.ino().to_string(), records.get(id)).await?)
    }

    /// Returns the settings of the bucket with this name and directory.
    pub(super) async fn get(&self, bucket: &str, ino: u64) -> Result<Arc<Settings>> {
        Ok(self.cached(&self.settings, bucket, &ino.to_string()).await?.unwrap_or_default())
    }

    /// Returns the settings of a user's bucket, for requests on its objects. A bucket that it cannot find has the defaults.
    pub(super) async fn of(&self, user: &User, bucket: &str) -> Result<Arc<Settings>> {
        // Most buckets have no settings, and need only this cached lookup.
        if !self.state.fs.try_exists(dir(bucket)).await.map_err(state::Error::from)? {
            return Ok(Arc::default());
        }
        match Box::pin(user.fs.metadata(buckets::path(bucket))).await {
            Ok(dir) => Box::pin(self.get(bucket, dir.ino())).await,
            // The operation reports the failure, or creates the bucket.
            Err(_) => Ok(Arc::default()),
        }
    }

    pub(super) async fn publication(&self, bucket: &str) -> Result<Option<Arc<Publication>>> {
        self.cached(&self.publications, bucket, PUBLICATION).await
    }

    /// Returns the bucket names that have records.
    pub(super) async fn buckets(&self) -> Result<Vec<String>> {
        let mut buckets = names(&self.state.fs, Path::new(DIR)).await.map_err(state::Error::from)?;
        buckets.retain(|name| s3s::path::check_bucket_name(name));
        Ok(buckets)
    }

    /// Returns the directories that have settings under this name.
    pub(super) async fn inodes(&self, bucket: &str) -> Result<Vec<u64>> {
        let ids = names(&self.state.fs, &dir(bucket)).await.map_err(state::Error::from)?;
        Ok(ids.iter().filter_map(|id| id.parse().ok()).collect())
    }

    fn index(&self, account: &str) -> Collection<serde_json::Value> {
        self.state.collection(Path::new(INDEX_DIR).join(account))
    }

    /// Changes the settings of a directory durably. The caller has checked that the user may do so.
    pub(super) async fn update(
        &self,
        user: &User,
        (bucket, ino): (&str, u64),
        change: impl Fn(&mut Settings),
    ) -> Result<()> {
        let (records, id) = (self.records::<Settings>(bucket), ino.to_string());
        for _ in 0..ATTEMPTS_MAX {
            let version = records.version(&id).await?;
            let mut settings = match records.get(&id).await? {
                Some(settings) => settings,
                None => self.admit(user, bucket, ino).await?,
            };
            change(&mut settings);
            if records.replace(&id, version, &settings).await? {
                return Ok(());
            }
        }
        Err(contended(bucket))
    }

    /// Counts a new record against the account's limit.
    async fn admit(&self, user: &User, bucket: &str, ino: u64) -> Result<Settings> {
        let creator = user.account.id.clone();
        let counted = names(&self.state.fs, &Path::new(INDEX_DIR).join(&creator)).await;
        ensure!(
            counted.map_err(state::Error::from)?.len() < BUCKETS_MAX,
            TooManyBuckets,
            "the account has settings on {BUCKETS_MAX} buckets; delete one of them"
        );
        self.index(&creator).put(&format!("{bucket}@{ino}"), &serde_json::json!({})).await?;
        Ok(Settings { creator, ..Settings::default() })
    }

    /// Deletes the records of a bucket that no longer exists.
    pub(super) async fn remove(&self, bucket: &str, ino: u64) -> Result<()> {
        let (records, id) = (self.records::<Settings>(bucket), ino.to_string());
        let Some(settings) = records.get(&id).await? else { return Ok(()) };
        if self.publication(bucket).await?.is_some_and(|publication| publication.ino == ino) {
            records.remove(PUBLICATION).await?;
        }
        if state::is_id(&settings.creator) {
            self.index(&settings.creator).remove(&format!("{bucket}@{ino}")).await?;
        }
        records.remove(&id).await?;
        match if_exists(self.state.fs.remove_dir(dir(bucket)).await) {
            Err(error) if error.errno() != libc::ENOTEMPTY => Err(state::Error::from(error).into()),
            _ => Ok(()),
        }
    }
}

pub(super) fn contended(bucket: &str) -> Error {
    error!(OperationAborted, "other requests keep changing the settings of the bucket {bucket}; retry")
}

/// Returns the directory of the request's bucket, if the account may change its settings.
pub(super) async fn owned_dir(call: &Call) -> Result<Metadata> {
    let (dir, uid) = (buckets::check(&call.user, &call.bucket).await?, call.user.account.uid);
    ensure!(
        uid == 0 || uid == dir.uid(),
        AccessDenied,
        "the directory of the bucket {} belongs to uid {}; only its owner may change settings or allow public reading",
        call.bucket,
        dir.uid()
    );
    Ok(dir)
}

/// Returns the directory of the request's bucket, if the account may see its settings.
pub(super) async fn readable_dir(call: &Call) -> Result<Metadata> {
    let dir = buckets::check(&call.user, &call.bucket).await?;
    call.user.fs.access(buckets::path(&call.bucket), 1).await?;
    Ok(dir)
}

/// Returns the settings of the request's bucket.
pub(super) async fn read(call: &Call) -> Result<Arc<Settings>> {
    call.service.settings.get(&call.bucket, readable_dir(call).await?.ino()).await
}

/// Changes the settings of the request's bucket.
pub(super) async fn change(call: &Call, change: impl Fn(&mut Settings)) -> Result<()> {
    call.service.settings.update(&call.user, (&call.bucket, owned_dir(call).await?.ino()), change).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_format_is_stable() {
        let xmlns = r#"xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\""#;
        let stored = format!(
            r#"{{"creator": "c", "tags": [["k", "v"]],
                "cors": "<CORSConfiguration {xmlns}><CORSRule><AllowedMethod>GET</AllowedMethod><AllowedOrigin>*</AllowedOrigin></CORSRule></CORSConfiguration>",
                "lifecycle": {{"owner": {{"name": "n", "id": "i"}},
                    "configuration": "<LifecycleConfiguration><Rule><Expiration><Days>1</Days></Expiration><Filter><Prefix> a&amp;</Prefix></Filter><Status>Enabled</Status></Rule></LifecycleConfiguration>"}},
                "block": {{"new_acls": true, "new_policy": false, "acls": false, "policy": true}}}}"#
        );
        let settings: Settings = serde_json::from_str(&stored).unwrap();
        let settings: Settings = serde_json::from_value(serde_json::to_value(settings).unwrap()).unwrap();
        assert_eq!((settings.creator, settings.tags), ("c".into(), vec![("k".into(), "v".into())]));
        assert_eq!(settings.cors.unwrap().0.cors_rules[0].allowed_origins, ["*"]);
        let rule = settings.lifecycle.unwrap().configuration.0.rules.remove(0);
        assert_eq!(
            (rule.filter.unwrap().prefix.unwrap(), rule.expiration.unwrap().days),
            (" a&".into(), Some(1))
        );
        assert!(settings.block.is_some_and(|block| block.new_acls && block.policy && !block.acls));
    }
}

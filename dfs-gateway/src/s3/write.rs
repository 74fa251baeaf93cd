//! `PutObject`, and the atomic, conditional publication that it shares with copies and multipart uploads.

use dfs_client::fs::{Condition, File, Filesystem, Metadata, PublishOptions};
use s3s::dto::{self, ETag};

use super::checksum::{Checksum, with_checksum};
use super::error::{Error, Result, ensure, error};
use super::guard::header;
use super::lifecycle::{self, Candidate};
use super::location::Location;
use super::object::Object;
use super::payload::Payload;
use super::record::{Content, Headers, Record, XATTR};
use super::service::Call;
use super::{acl, buckets, dirs};
use crate::{clock, conditions, transfer};

/// The mode of a new file, before the umask or a default ACL applies.
const MODE: u32 = 0o666;

pub(super) async fn put(call: &Call, input: dto::PutObjectInput) -> Result<dto::PutObjectOutput> {
    let location = Location::new(&input.bucket, &input.key)?;
    let (headers, payload) = (Headers::of_request(&call.headers)?, Payload::new(call, input.body)?);
    let Stored { content, etag, expiration } = store(call, &location, payload, headers).await?;
    let checksum = content.checksum.as_ref();
    let output = dto::PutObjectOutput {
        e_tag: Some(etag),
        expiration,
        checksum_type: checksum.map(Checksum::kind),
        ..Default::default()
    };
    Ok(with_checksum!(output, checksum))
}

/// What the response to an upload reports.
pub(super) struct Stored {
    content: Content,
    pub(super) etag: ETag,
    expiration: Option<String>,
}

/// Makes a payload the object at a location.
pub(super) async fn store(
    call: &Call,
    location: &Location<'_>,
    payload: Payload,
    headers: Headers,
) -> Result<Stored> {
    if location.is_marker() {
        let content = Content::from(payload.expect_empty().await?);
        return Ok(Stored { content, etag: put_marker(call, location, headers).await?, expiration: None });
    }
    if payload.is_large() {
        check_early(call, location).await?;
    }
    let draft = Draft::new(call, location).await?;
    let stated = payload.stated_len();
    let (content, tags) = (Content::from(payload.write_to(&draft.file).await?), headers.tags.clone());
    let size = match stated {
        Some(size) => size,
        None => draft.file.metadata().await?.len(),
    };
    let published = draft.publish(size, content.clone(), headers).await?;
    let expiration =
        lifecycle::header(call, Candidate { size, ..Candidate::new(location.key, &published, &tags) });
    Ok(Stored { etag: content.etag(&published), content, expiration })
}

/// Changes the tags or the ACL of an object in place. `change` also gets its inode number.
pub(super) async fn change_headers(
    call: &Call,
    key: &str,
    change: impl FnOnce(&mut Headers, u64),
) -> Result<()> {
    let location = Location::new(&call.bucket, key)?;
    let _turn = dirs::lock(call, location.path()).await;
    // Both are in one record, so a concurrent change of the other must not be undone.
    let _lock = call.service.gateway.lock_attributes(&call.user, location.path()).await?;
    let object = Object::open(&call.user, &call.bucket, key).await?;
    if dirs::leads_out(call, &location).await {
        return Err(dirs::outside(&location));
    }
    let mut headers = object.headers.clone();
    change(&mut headers, object.metadata.ino());
    object.set_headers(&call.user, &location, headers).await
}

/// Creates a directory marker, and returns its entity tag.
pub(super) async fn put_marker(call: &Call, location: &Location<'_>, headers: Headers) -> Result<ETag> {
    let is_unconditional =
        ["if-match", "if-none-match"].iter().all(|name| header(&call.headers, *name).is_none());
    ensure!(is_unconditional, NotImplemented, "conditional writes of directory markers are not supported");
    dirs::put_marker(call, location, headers).await?;
    Ok(ETag::Strong(hex::encode(Content::empty().md5.unwrap_or_default())))
}

/// Finds the failures that would otherwise show only after all data has been written.
pub(super) async fn check_early(call: &Call, location: &Location<'_>) -> Result<()> {
    buckets::check(&call.user, location.bucket).await?;
    let must_be_new = header(&call.headers, "if-none-match").is_some();
    if must_be_new && call.user.fs.metadata(location.path()).await.is_ok_and(|found| found.is_file()) {
        return Err(exists(location));
    }
    Ok(())
}

fn exists(location: &Location<'_>) -> Error {
    error!(PreconditionFailed, "the key {:?} already exists", location.key)
}

/// Translates `If-Match` and `If-None-Match` into a condition that the master decides.
async fn condition(call: &Call, location: &Location<'_>) -> Result<Condition> {
    match (header(&call.headers, "if-match"), header(&call.headers, "if-none-match")) {
        (None, None) => Ok(Condition::Any),
        (None, Some(_)) => Ok(Condition::Absent),
        (Some(tags), None) => {
            let object = Object::open(&call.user, location.bucket, location.key).await?;
            let is_expected = conditions::matches(tags, object.etag().value());
            ensure!(is_expected, PreconditionFailed, "the object has another ETag");
            Ok(Condition::Unchanged(object.metadata))
        }
        (Some(_), Some(_)) => Err(error!(NotImplemented, "If-Match cannot be combined with If-None-Match")),
    }
}

/// Returns the options that give a file its record.
pub(super) fn recorded(
    size: u64,
    content: Content,
    headers: Headers,
    condition: Condition,
) -> PublishOptions {
    let modified = clock::now();
    let record = Record::File { size, modified: transfer::nanos(modified), content, headers };
    PublishOptions { condition, modified: Some(modified), xattr: Some((XATTR.to_owned(), record.encode())) }
}

/// An object that is being written. Dropping it leaves nothing behind.
pub(super) struct Draft<'a> {
    call: &'a Call,
    location: &'a Location<'a>,
    condition: Condition,
    pub(super) file: File,
}

impl<'a> Draft<'a> {
    /// Fails unless the user may write the key.
    pub(super) async fn new(call: &'a Call, location: &'a Location<'a>) -> Result<Draft<'a>> {
        Draft::on(&call.user.fs, call, location).await
    }

    /// Like [`Draft::new`], with another handle of the user.
    pub(super) async fn on(fs: &Filesystem, call: &'a Call, location: &'a Location<'a>) -> Result<Draft<'a>> {
        let (mut condition, mut handle, mut is_outside) =
            (condition(call, location).await?, fs.beneath(1), false);
        for _ in 0..dirs::ATTEMPTS_MAX {
            let error = match handle.create_atomic(location.path(), MODE).await {
                Ok(file) => return Ok(Draft { call, location, condition, file }),
                Err(error) => error,
            };
            match error.errno() {
                // Outside the bucket, a file can be created and not replaced.
                libc::EACCES if !is_outside && dirs::leads_out(call, location).await => {
                    if fs.metadata(location.path()).await.is_ok() {
                        return Err(dirs::outside(location));
                    }
                    (condition, handle, is_outside) = (Condition::Absent, fs.clone(), true);
                }
                // The nearest directory was pruned just now.
                libc::ENOENT => {}
                libc::EISDIR if dirs::make_room(call, location.path()).await => {}
                _ => {
                    buckets::check(&call.user, location.bucket).await?;
                    return Err(error.into());
                }
            }
        }
        Err(dirs::still_missing(call, location).await)
    }

    /// Makes the object visible and durable, if the request's conditions still hold.
    pub(super) async fn publish(self, size: u64, content: Content, mut headers: Headers) -> Result<Metadata> {
        let Draft { call, location, condition: expected, file } = self;
        if headers.is_public == Some(true) {
            let ino = file.metadata().await?.ino();
            headers.acl_mac = acl::key(call).await?.map(|key| key.mac(ino));
        }
        let options = recorded(size, content, headers, expected);
        let mut made_parents = false;
        let published = async {
            for _ in 0..dirs::ATTEMPTS_MAX {
                let error = match file.publish(&options).await {
                    Ok(metadata) => return Ok(metadata),
                    Err(error) => error,
                };
                match (error.errno(), &options.condition) {
                    (libc::EEXIST, Condition::Absent) => return Err(exists(location)),
                    (libc::ESTALE | libc::ENOENT, Condition::Unchanged(_)) => {
                        condition(call, location).await?;
                        return Err(Error::replaced_meanwhile());
                    }
                    (libc::ENOENT, _) => {
                        // Syncing first keeps the time short in which the new directories are empty.
                        file.sync_data().await?;
                        made_parents = true;
                        dirs::create_parents(call, location).await?;
                    }
                    _ => return Err(error.into()),
                }
            }
            Err(dirs::still_missing(call, location).await)
        };
        let published = published.await;
        if published.is_err() && made_parents {
            dirs::prune(call, location).await;
        }
        published
    }
}

//! Reading without a key: which account serves a bucket's name, what a visitor may do, and the operations on policies and
//! public access blocks.
//!
//! Bucket names are per account, and an anonymous request names none. The first account that makes something public in a
//! bucket therefore gets its name. Visitors act as that account, so they never exceed its rights.

use std::sync::Arc;

use axum::http::StatusCode;
use dfs_proto::ids::Ino;
use s3s::{S3ErrorCode, dto};
use serde::{Deserialize, Serialize};

use super::access::Request;
use super::error::{Error, Result, bail, ensure, error};
use super::object::Object;
use super::policy::{self, Policy};
use super::service::{Call, Service};
use super::settings::{self, ATTEMPTS_MAX, PUBLICATION};
use super::{acl, buckets, document};
use crate::accounts::{Account, Owner, User};

/// The record `buckets/NAME/public`. It outlasts the public access, so that old URLs do not pass to another account.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Publication {
    owner: Owner,
    /// The bucket's directory.
    pub(super) ino: u64,
    /// The bucket has the ACL `public-read`, which opens its listing and no object.
    pub(super) has_acl: bool,
    /// An object was given that ACL. Until then records are not trusted with it, because users can write them on a mount.
    pub(super) has_object_acls: bool,
    /// Absent if release 0.5.0 or an earlier one made the first object public. Its ACLs have no MAC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) acl_key: Option<acl::Key>,
    policy: Option<Policy>,
}

/// A bucket's public access block.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Block {
    /// Requests that set such an ACL or policy are refused.
    pub(super) new_acls: bool,
    pub(super) new_policy: bool,
    /// The existing ones have no effect.
    pub(super) acls: bool,
    pub(super) policy: bool,
}

/// What an anonymous request may read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Visitor {
    /// The policy allows the key, whatever its ACL.
    by_policy: bool,
    by_object_acl: bool,
    acl_key: Option<acl::Key>,
    may_list: bool,
}

/// Returns the error for every refused anonymous request. It reveals neither whether the bucket exists nor whether the key does.
fn denied() -> Error {
    error!(AccessDenied, "this is not public; sign the request with a key from `dfs key create`")
}

/// Returns the account of a publication, while it may publish and still has that bucket.
async fn publisher(service: &Service, bucket: &str, publication: &Publication) -> Result<Option<Arc<User>>> {
    let found = async {
        let user = service.gateway.cluster.accounts.owner(&publication.owner).await?;
        let Some(user) = user.filter(|user| user.account.allow_public) else { return Ok(None) };
        Ok::<_, Error>((buckets::check(&user, bucket).await?.ino() == publication.ino).then_some(user))
    };
    match found.await {
        Err(error) if matches!(error.code(), S3ErrorCode::NoSuchBucket | S3ErrorCode::AccessDenied) => {
            Ok(None)
        }
        found => found,
    }
}

/// Decides an anonymous request, and returns the user as which it runs.
pub(super) async fn admit(service: &Service, request: Request<'_>) -> Result<(Arc<User>, Visitor)> {
    let Request { operation, bucket, key, query, .. } = request;
    let reads = matches!(operation, "GetObject" | "HeadObject");
    let lists = matches!(operation, "ListObjects" | "ListObjectsV2" | "HeadBucket");
    if !reads && !lists && operation != "GetBucketLocation" {
        return Err(denied());
    }
    let publication = service.settings.publication(bucket).await?.ok_or_else(denied)?;
    let owner = publisher(service, bucket, &publication).await?.ok_or_else(denied)?;
    let block = service.settings.get(bucket, publication.ino).await?.block.unwrap_or_default();
    let (none, by_bucket_acl) = (Policy::default(), publication.has_acl && !block.acls);
    let policy = publication.policy.as_ref().filter(|_| !block.policy).unwrap_or(&none);
    let listing_depth =
        |prefix| if by_bucket_acl { Some(0) } else { policy::depth(&policy.listable, prefix) };
    let visitor = Visitor {
        by_policy: policy::depth(&policy.readable, key).is_some(),
        acl_key: publication.acl_key,
        by_object_acl: publication.has_object_acls && !block.acls,
        may_list: listing_depth(key).is_some(),
    };
    let depth = if lists {
        listing_depth(query.get("prefix").unwrap_or_default())
    } else if reads {
        let by_acl = (by_bucket_acl || visitor.by_object_acl).then_some(0);
        policy::depth(&policy.readable, key).or(by_acl)
    } else {
        (by_bucket_acl || policy.is_public()).then_some(0)
    };
    // No symlink leads out of the bucket, or out of the prefix that the policy names.
    let fs = owner.fs.beneath(1 + depth.ok_or_else(denied)?);
    if query.0.iter().any(|(name, _)| name.starts_with("response-")) {
        bail!(InvalidRequest, "response-* parameters need a signed request");
    }
    // With an ID of their own, visitors do not use up the owner's request slots.
    let account = Account { id: format!("{}.public", owner.account.id), ..owner.account.clone() };
    Ok((Arc::new(User { account, fs }), visitor))
}

/// Opens an object for `GetObject` or `HeadObject`. The ACL is that of the opened inode, so no replacement can slip in.
pub(super) async fn open(call: &Call, key: &str) -> Result<Object> {
    let opened = Object::open(&call.user, &call.bucket, key).await;
    let Some(visitor) = call.visitor else { return opened };
    let is_allowed = match &opened {
        // A snapshot still has what was deleted or made private since.
        Ok(object) if Ino(object.metadata.ino()).is_in_snapshot() => false,
        _ if visitor.by_policy => true,
        Ok(object) => visitor.by_object_acl && acl::is_public(object, visitor.acl_key),
        Err(error) => match error.code() {
            S3ErrorCode::NoSuchKey => visitor.may_list,
            code => *code == S3ErrorCode::ServiceUnavailable,
        },
    };
    if is_allowed { opened } else { Err(denied()) }
}

/// Fails unless the administrator lets the account publish.
pub(super) fn check_allowed(call: &Call) -> Result<()> {
    let Account { name, allow_public, .. } = &call.user.account;
    ensure!(
        *allow_public,
        AccessDenied,
        "the account {name} may not make data public; an administrator can allow it with `dfs user set {name} --allow-public`"
    );
    Ok(())
}

/// Gives the request's bucket its public name if necessary, and opens it further.
pub(super) async fn publish(
    call: &Call,
    is_blocked: fn(Block) -> bool,
    change: impl Fn(&mut Publication),
) -> Result<()> {
    check_allowed(call)?;
    let (store, bucket, ino) = (&call.service.settings, &call.bucket, settings::owned_dir(call).await?.ino());
    if store.get(bucket, ino).await?.block.is_some_and(is_blocked) {
        bail!(AccessDenied, "the public access block of the bucket {bucket} forbids this");
    }
    let (records, owner) = (store.records::<Publication>(bucket), call.user.account.owner());
    for _ in 0..ATTEMPTS_MAX {
        let (version, old) = (records.version(PUBLICATION).await?, store.publication(bucket).await?);
        let mut new = match old.as_deref() {
            Some(old) if old.owner == owner && old.ino == ino => old.clone(),
            Some(old) if publisher(&call.service, bucket, old).await?.is_some() => bail!(
                BucketAlreadyExists,
                "another account has made a bucket named {bucket} public; use that account, or a bucket with another name"
            ),
            _ => {
                // The settings' record counts against the account's limit, and takes this one with it when it is deleted.
                store.update(&call.user, (bucket, ino), |_| {}).await?;
                let (owner, acl_key, policy) = (owner.clone(), None, None);
                Publication { owner, ino, has_acl: false, has_object_acls: false, acl_key, policy }
            }
        };
        change(&mut new);
        if old.as_deref() == Some(&new) || records.replace(PUBLICATION, version, &new).await? {
            return Ok(());
        }
    }
    Err(settings::contended(bucket))
}

/// Takes back a part of the public access to the request's bucket. The account need not be allowed to publish.
pub(super) async fn withdraw(call: &Call, change: impl Fn(&mut Publication)) -> Result<()> {
    let ino = settings::owned_dir(call).await?.ino();
    let records = call.service.settings.records::<Publication>(&call.bucket);
    for _ in 0..ATTEMPTS_MAX {
        let version = records.version(PUBLICATION).await?;
        let Some(mut publication) = records.get(PUBLICATION).await?.filter(|found| found.ino == ino) else {
            return Ok(());
        };
        change(&mut publication);
        if records.replace(PUBLICATION, version, &publication).await? {
            return Ok(());
        }
    }
    Err(settings::contended(&call.bucket))
}

/// Returns the publication of the request's bucket.
pub(super) async fn read(call: &Call) -> Result<Option<Arc<Publication>>> {
    let ino = settings::readable_dir(call).await?.ino();
    Ok(call.service.settings.publication(&call.bucket).await?.filter(|found| found.ino == ino))
}

pub(super) async fn get_policy(call: &Call) -> Result<dto::GetBucketPolicyOutput> {
    let policy = read(call).await?.and_then(|publication| Some(publication.policy.as_ref()?.text.clone()));
    ensure!(policy.is_some(), NoSuchBucketPolicy, "the bucket {} has no policy", call.bucket);
    Ok(dto::GetBucketPolicyOutput { policy })
}

pub(super) async fn put_policy(call: &Call, input: dto::PutBucketPolicyInput) -> Result<()> {
    let policy = Policy::parse(&input.bucket, input.policy)?;
    if policy.is_public() {
        publish(call, |block| block.new_policy, |publication| publication.policy = Some(policy.clone())).await
    } else {
        delete_policy(call).await
    }
}

pub(super) async fn delete_policy(call: &Call) -> Result<()> {
    withdraw(call, |publication| publication.policy = None).await
}

pub(super) async fn status(call: &Call) -> Result<dto::GetBucketPolicyStatusOutput> {
    let is_public = read(call).await?.is_some_and(|found| found.has_acl || found.policy.is_some());
    let policy_status = Some(dto::PolicyStatus { is_public: Some(is_public) });
    Ok(dto::GetBucketPolicyStatusOutput { policy_status })
}

pub(super) async fn get_block(call: &Call) -> Result<dto::GetPublicAccessBlockOutput> {
    let block = settings::read(call).await?.block.ok_or_else(|| {
        let message = format!("the bucket {} has no public access block", call.bucket);
        Error::custom("NoSuchPublicAccessBlockConfiguration", StatusCode::NOT_FOUND, message)
    })?;
    let configuration = dto::PublicAccessBlockConfiguration {
        block_public_acls: Some(block.new_acls),
        block_public_policy: Some(block.new_policy),
        ignore_public_acls: Some(block.acls),
        restrict_public_buckets: Some(block.policy),
    };
    Ok(dto::GetPublicAccessBlockOutput { public_access_block_configuration: Some(configuration) })
}

pub(super) async fn put_block(call: &Call) -> Result<()> {
    let given: dto::PublicAccessBlockConfiguration = document::of_request(call)?;
    let block = Block {
        new_acls: given.block_public_acls == Some(true),
        new_policy: given.block_public_policy == Some(true),
        acls: given.ignore_public_acls == Some(true),
        policy: given.restrict_public_buckets == Some(true),
    };
    settings::change(call, |settings| settings.block = Some(block)).await
}

pub(super) async fn delete_block(call: &Call) -> Result<()> {
    settings::change(call, |settings| settings.block = None).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_format_is_stable() {
        let text = r#"{"Statement": {"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/p/*"}}"#;
        let stored = serde_json::json!({
            "owner": {"name": "n", "id": "i"}, "ino": 7, "has_acl": true, "has_object_acls": false,
            "policy": {"text": text, "readable": [{"start": "p/", "is_prefix": true}], "listable": []},
        });
        let (owner, policy) =
            (Owner { name: "n".into(), id: "i".into() }, Policy::parse("b", text.into()).ok());
        let publication =
            Publication { owner, ino: 7, has_acl: true, has_object_acls: false, acl_key: None, policy };
        assert_eq!(serde_json::to_value(&publication).unwrap(), stored);
        assert_eq!(serde_json::from_value::<Publication>(stored).unwrap(), publication);
    }
}

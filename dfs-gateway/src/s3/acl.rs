//! The ACLs of buckets and objects. Each is private or `public-read`; file permissions decide everything else.

use axum::http::HeaderMap;
use ring::hmac;
use s3s::dto::{self, Permission, Type};
use serde::{Deserialize, Serialize};

use super::error::{Result, bail, ensure, error};
use super::guard::header;
use super::object::Object;
use super::public::Publication;
use super::service::Call;
use super::{buckets, document, public, write};
use crate::secret;

const ALL_USERS: &str = "http://acs.amazonaws.com/groups/global/AllUsers";

pub(super) type Mac = [u8; 32];

/// A bucket's secret, which ties the ACL `public-read` to one inode. Users can write or copy that ACL on a mount.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Key([u8; 32]);

impl Key {
    pub(super) fn mac(self, ino: u64) -> Mac {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), &ino.to_le_bytes());
        tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

pub(super) async fn key(call: &Call) -> Result<Option<Key>> {
    Ok(call.service.settings.publication(&call.bucket).await?.and_then(|publication| publication.acl_key))
}

/// Returns whether an object has the ACL `public-read`. A marker has no data to protect, and so needs no MAC.
pub(super) fn is_public(object: &Object, key: Option<Key>) -> bool {
    let is_genuine = |key: Key| {
        object.headers.acl_mac.is_some_and(|mac| secret::equal(&mac, &key.mac(object.metadata.ino())))
    };
    object.headers.is_public == Some(true) && (object.file.is_none() || key.is_none_or(is_genuine))
}

/// Returns whether the header `x-amz-acl` asks for public reading, or `None` without one.
pub(super) fn of_request(headers: &HeaderMap) -> Result<Option<bool>> {
    match header(headers, "x-amz-acl") {
        None => Ok(None),
        // An account owns its buckets and all of their objects.
        Some("private" | "bucket-owner-read" | "bucket-owner-full-control") => Ok(Some(false)),
        Some("public-read") => Ok(Some(true)),
        Some(
            name @ ("public-read-write" | "authenticated-read" | "aws-exec-read" | "log-delivery-write"),
        ) => Err(error!(NotImplemented, "the ACL {name} is not supported; use private or public-read")),
        Some(name) => {
            Err(error!(InvalidArgument, "{name:?} is not a canned ACL; use private or public-read"))
        }
    }
}

/// Returns whether the requested ACL is public. Unlike [`of_request`], also accepts equivalent grants in the body, as s3cmd sends.
fn requested(call: &Call, has_document: bool) -> Result<bool> {
    let grants = match (of_request(&call.headers)?, has_document) {
        (Some(is_public), false) => return Ok(is_public),
        (None, true) => document::of_request::<dto::AccessControlPolicy>(call)?.grants.unwrap_or_default(),
        _ => bail!(InvalidRequest, "the request needs either x-amz-acl or an ACL in its body"),
    };
    let (mut has_owner, mut is_public, mut has_others) = (false, false, false);
    for grant in &grants {
        let grantee = grant.grantee.as_ref().map(|grantee| (grantee.id.as_deref(), grantee.uri.as_deref()));
        match (grantee, grant.permission.as_ref().map(Permission::as_str)) {
            (Some((Some(id), None)), Some(Permission::FULL_CONTROL)) if id == call.user.account.name => {
                has_owner = true
            }
            (Some((None, Some(ALL_USERS))), Some(Permission::READ)) => is_public = true,
            _ => has_others = true,
        }
    }
    ensure!(
        has_owner && !has_others,
        NotImplemented,
        "the ACL was not applied; it must give the account FULL_CONTROL, and can only add READ for AllUsers"
    );
    Ok(is_public)
}

/// Prepares the bucket for an object with the ACL `public-read`, or refuses it.
pub(super) async fn publish_object(call: &Call) -> Result<()> {
    let allow = |publication: &mut Publication| {
        if !publication.has_object_acls {
            (publication.has_object_acls, publication.acl_key) = (true, Some(Key(secret::random())));
        }
    };
    public::publish(call, |block| block.new_acls, allow).await
}

pub(super) async fn publish_bucket(call: &Call) -> Result<()> {
    public::publish(call, |block| block.new_acls, |publication| publication.has_acl = true).await
}

fn grants(call: &Call, is_public: bool) -> Vec<dto::Grant> {
    let grant = |kind, permission, dto::Owner { display_name, id }, uri| {
        let grantee =
            dto::Grantee { display_name, email_address: None, id, type_: Type::from_static(kind), uri };
        dto::Grant { grantee: Some(grantee), permission: Some(Permission::from_static(permission)) }
    };
    let anyone = is_public
        .then(|| grant(Type::GROUP, Permission::READ, dto::Owner::default(), Some(ALL_USERS.to_owned())));
    let owner = grant(Type::CANONICAL_USER, Permission::FULL_CONTROL, buckets::owner(&call.user), None);
    anyone.into_iter().chain([owner]).collect()
}

pub(super) async fn get_of_bucket(call: &Call) -> Result<dto::GetBucketAclOutput> {
    let is_public = public::read(call).await?.is_some_and(|publication| publication.has_acl);
    let (grants, owner) = (Some(grants(call, is_public)), Some(buckets::owner(&call.user)));
    Ok(dto::GetBucketAclOutput { grants, owner })
}

pub(super) async fn put_of_bucket(call: &Call, input: dto::PutBucketAclInput) -> Result<()> {
    if requested(call, input.access_control_policy.is_some())? {
        publish_bucket(call).await
    } else {
        public::withdraw(call, |publication| publication.has_acl = false).await
    }
}

pub(super) async fn get(call: &Call, input: dto::GetObjectAclInput) -> Result<dto::GetObjectAclOutput> {
    let object = Object::open(&call.user, &input.bucket, &input.key).await?;
    let is_public = object.headers.is_public == Some(true)
        && public::read(call)
            .await?
            .is_some_and(|found| found.has_object_acls && is_public(&object, found.acl_key));
    let (grants, owner) = (Some(grants(call, is_public)), Some(buckets::owner(&call.user)));
    Ok(dto::GetObjectAclOutput { grants, owner, request_charged: None })
}

pub(super) async fn put(call: &Call, input: dto::PutObjectAclInput) -> Result<()> {
    let is_public = requested(call, input.access_control_policy.is_some())?;
    if is_public {
        publish_object(call).await?;
    }
    let key = if is_public { key(call).await? } else { None };
    write::change_headers(call, &input.key, |headers, ino| {
        (headers.is_public, headers.acl_mac) = (Some(is_public), key.map(|key| key.mac(ino)));
    })
    .await
}

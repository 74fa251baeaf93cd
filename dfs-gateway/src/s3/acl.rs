//! The ACLs of buckets and objects. Each is private or `public-read`; file permissions decide everything else.

use axum::http::HeaderMap;
use s3s::dto::{self, Permission, Type};

use super::error::{Result, ensure, error};
use super::guard::header;
use super::object::Object;
use super::service::Call;
use super::{buckets, document, public, write};

const ALL_USERS: &str = "http://acs.amazonaws.com/groups/global/AllUsers";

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

/// Like [`of_request`], but also accepts the grants that mean the same. s3cmd sends those.
fn requested(call: &Call<'_>, has_document: bool) -> Result<bool> {
    let grants = match (of_request(&call.headers)?, has_document) {
        (Some(is_public), false) => return Ok(is_public),
        (None, true) => document::of_request::<dto::AccessControlPolicy>(call)?.grants.unwrap_or_default(),
        _ => return Err(error!(InvalidRequest, "the request needs either x-amz-acl or an ACL in its body")),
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
pub(super) async fn publish_object(call: &Call<'_>) -> Result<()> {
    public::publish(call, |block| block.new_acls, |publication| publication.has_object_acls = true).await
}

pub(super) async fn publish_bucket(call: &Call<'_>) -> Result<()> {
    public::publish(call, |block| block.new_acls, |publication| publication.has_acl = true).await
}

fn grants(call: &Call<'_>, is_public: bool) -> Vec<dto::Grant> {
    let grant = |kind, permission, dto::Owner { display_name, id }, uri| dto::Grant {
        grantee: Some(dto::Grantee {
            display_name,
            email_address: None,
            id,
            type_: Type::from_static(kind),
            uri,
        }),
        permission: Some(Permission::from_static(permission)),
    };
    let anyone = is_public
        .then(|| grant(Type::GROUP, Permission::READ, dto::Owner::default(), Some(ALL_USERS.to_owned())));
    let owner = grant(Type::CANONICAL_USER, Permission::FULL_CONTROL, buckets::owner(&call.user), None);
    anyone.into_iter().chain([owner]).collect()
}

pub(super) async fn get_of_bucket(
    call: &Call<'_>,
    _: dto::GetBucketAclInput,
) -> Result<dto::GetBucketAclOutput> {
    let is_public = public::read(call).await?.is_some_and(|publication| publication.has_acl);
    Ok(dto::GetBucketAclOutput {
        grants: Some(grants(call, is_public)),
        owner: Some(buckets::owner(&call.user)),
    })
}

pub(super) async fn put_of_bucket(
    call: &Call<'_>,
    input: dto::PutBucketAclInput,
) -> Result<dto::PutBucketAclOutput> {
    if requested(call, input.access_control_policy.is_some())? {
        publish_bucket(call).await?;
    } else {
        public::withdraw(call, |publication| publication.has_acl = false).await?;
    }
    Ok(dto::PutBucketAclOutput::default())
}

pub(super) async fn get(call: &Call<'_>, input: dto::GetObjectAclInput) -> Result<dto::GetObjectAclOutput> {
    let is_public = match Object::open(&call.user, &input.bucket, &input.key).await?.headers.is_public {
        Some(is_public) => is_public,
        None => public::read(call).await?.is_some_and(|publication| publication.has_acl),
    };
    let (grants, owner) = (Some(grants(call, is_public)), Some(buckets::owner(&call.user)));
    Ok(dto::GetObjectAclOutput { grants, owner, request_charged: None })
}

pub(super) async fn put(call: &Call<'_>, input: dto::PutObjectAclInput) -> Result<dto::PutObjectAclOutput> {
    let is_public = requested(call, input.access_control_policy.is_some())?;
    if is_public {
        publish_object(call).await?;
    }
    write::change_headers(call, &input.key, |headers| headers.is_public = Some(is_public)).await?;
    Ok(dto::PutObjectAclOutput::default())
}

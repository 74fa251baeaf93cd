//! Finds the account of a request: by a delegation token, by HTTP Basic, or if that is enabled by `user.name`.

use std::sync::Arc;

use axum::http::Method;
use axum::http::header::{AUTHORIZATION, ORIGIN};
use axum::http::request::Parts;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;

use super::error::{Result, bail, error};
use super::query::Query;
use crate::accounts::{KeyScope, User};
use crate::gateway::Gateway;
use crate::secret;
use dfs_accounts::hadoop_token;
use dfs_proto::actor::Via;

const HOW: &str = "pass delegation=ACCESS_KEY_ID:SECRET or use HTTP Basic. Hadoop needs HADOOP_TOKEN_FILE_LOCATION to \
                   name a file from `dfs key create NAME --hadoop FILE --service HOST:PORT`, with the HOST:PORT of its URL";

pub(super) async fn authenticate(gateway: &Gateway, request: &Parts, query: &Query) -> Result<Arc<User>> {
    if query.bytes("doas").is_some() {
        bail!(Denied, "impersonation (doas) is not supported; use the other account's own key");
    }
    // A browser would add cached Basic credentials to a form that another site submits.
    if request.method != Method::GET && request.headers.contains_key(ORIGIN) {
        bail!(Denied, "web pages may not change files through WebHDFS");
    }
    let accounts = &gateway.cluster.accounts;
    let key = match (query.text("delegation")?, request.headers.get(AUTHORIZATION), query.text("user.name")?)
    {
        (Some(text), _, _) => hadoop_token::parse(text),
        (None, Some(header), _) => header.to_str().ok().and_then(basic),
        (None, None, Some(name)) if gateway.config.webhdfs_trust_user_name => {
            let unknown = || error!(Denied, "there is no account {name:?}; see `dfs user list`");
            Via::assume(&format!("user:{name}"));
            return accounts.user(name).await?.ok_or_else(unknown);
        }
        // Hadoop sends this if it finds no token. It would not show the message of a 401.
        (None, None, Some(_)) => bail!(Denied, "user.name is not trusted; {HOW}"),
        (None, None, None) => bail!(Unauthenticated, "no credentials; {HOW}"),
    };
    let (id, given) = key.ok_or_else(|| error!(Denied, "malformed credentials; {HOW}"))?;
    let unknown = || error!(Denied, "the access key is unknown or revoked, or its secret is wrong");
    let key = accounts.key(&id).await?.filter(|key| secret::equal(key.secret.as_bytes(), &given));
    let key = key.ok_or_else(unknown)?;
    let user = accounts.owner(&key.owner).await?.ok_or_else(unknown)?;
    Via::assume(&format!("key:{id}"));
    if let Some(peer) = request.extensions.get::<crate::server::Peer>() {
        peer.depend_on(crate::server::Basis::Key(id.clone()));
    }
    check_scope(&key.scope, &request.method).map(|()| user)
}

/// Applies a key's limits. No operation with the method GET changes anything, and all others do.
fn check_scope(scope: &KeyScope, method: &Method) -> Result<()> {
    if let Some(bucket) = &scope.bucket {
        bail!(
            Denied,
            "the access key is limited to the S3 bucket {bucket}; WebHDFS needs a key that was created without --bucket"
        );
    }
    if scope.read_only && method != Method::GET {
        bail!(Denied, "the access key is read-only; use one that was created without --read-only");
    }
    Ok(())
}

fn basic(header: &str) -> Option<(String, Vec<u8>)> {
    let (_, encoded) = header.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let pair = String::from_utf8(BASE64_STANDARD.decode(encoded.trim()).ok()?).ok()?;
    pair.split_once(':').map(|(id, secret)| (id.to_owned(), secret.into()))
}

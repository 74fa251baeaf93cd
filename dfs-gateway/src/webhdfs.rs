//! The WebHDFS interface, through which unmodified Hadoop and Spark use `webhdfs://` URLs.
//!
//! A request is `METHOD /webhdfs/v1/PATH?op=OPERATION&...`. OPEN, CREATE and APPEND take two steps: the first checks
//! the request and redirects it, and the second, which has `data=true`, transfers the data.

mod acl;
mod attributes;
mod auth;
mod checksum;
mod concat;
mod error;
mod failover;
mod list;
mod names;
mod pending;
mod principals;
mod query;
mod read;
mod redirect;
mod snapshots;
mod status;
mod usage;
mod write;
mod xattrs;

use std::path::PathBuf;
use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, USER_AGENT,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method};
use axum::response::Response;
use axum::{Extension, Router};
use dfs_proto::request;
use dfs_proto::trace::carry;
use serde_json::{Value, json};
use tokio::sync::{OnceCell, Semaphore};

use crate::accounts::User;
use crate::gateway::Gateway;
use crate::server::Peer;
use crate::tools::{self, Tools};
use error::{Error, Kind, Result, error};
use failover::Failover;
use pending::Pending;
use principals::{AccountIds, Principals};
use query::Query;
use redirect::PeerGateway;

#[derive(Debug)]
struct Service {
    gateway: Arc<Gateway>,
    peers: Vec<PeerGateway>,
    pending: Pending,
    principals: Principals,
    large_listings: Arc<Semaphore>,
}

/// An authenticated request.
struct Call {
    service: Arc<Service>,
    user: Arc<User>,
    peer: Peer,
    request: Parts,
    /// Absolute below the account's root, without `.` and `..`.
    path: PathBuf,
    query: Query,
    /// Read when the request first needs a name.
    account_ids: OnceCell<Arc<AccountIds>>,
}

impl Call {
    fn tools(&self) -> &Tools {
        &self.service.gateway.cluster.tools
    }

    /// Sends a tool request as the account's user.
    async fn call_as_user<R: request::Request>(&self, request: &R) -> Result<R::Reply, tools::Error> {
        self.tools().call(Some(&self.user.account), request).await
    }
}

pub(crate) fn routes(gateway: Arc<Gateway>) -> anyhow::Result<Router> {
    let service = Service {
        peers: PeerGateway::all(&gateway.config)?,
        pending: Pending::new(&gateway.cluster.state),
        principals: Principals::new(),
        large_listings: Arc::new(Semaphore::new(list::LARGE_LISTINGS_MAX)),
        gateway,
    };
    Ok(Router::new().fallback(handle).with_state(Arc::new(service)))
}

async fn handle(
    State(service): State<Arc<Service>>,
    Extension(peer): Extension<Peer>,
    request: Request,
) -> Response {
    let is_java = is_java(request.headers());
    let mut response = serve(service, peer, request).await.unwrap_or_else(Error::into_response);
    declare_json(&mut response, is_java);
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn is_java(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok());
    agent.is_none_or(|agent| agent.contains("Java")) || headers.contains_key("x-hadoop-accept-ez")
}

/// Declares the type of a body that has none yet, which is JSON.
///
/// Java gets no `Content-Type`, because the Hadoop in Spark 4.3 lacks the class that parses that header. Proxies that are
/// written in Go, such as Caddy, guess a missing type unless the response has a `Content-Encoding`.
fn declare_json(response: &mut Response, is_java: bool) {
    if !response.body().is_end_stream() && !response.headers().contains_key(CONTENT_TYPE) {
        let (name, value) =
            if is_java { (CONTENT_ENCODING, "identity") } else { (CONTENT_TYPE, "application/json") };
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
}

async fn serve(service: Arc<Service>, peer: Peer, request: Request) -> Result<Response> {
    let (request, body) = request.into_parts();
    let path = query::path_of_url(request.uri.path())?;
    let query = Query::parse(request.uri.query().unwrap_or_default());
    let failover = Failover::new(&service.gateway, &query);
    let user = failover.prepare(auth::authenticate(&service.gateway, &request, &query)).await?;
    service.gateway.admit(&user, &peer)?;
    let op = query.text("op")?.ok_or_else(|| query::invalid("op", "an operation, such as LISTSTATUS"))?;
    let op = op.to_ascii_uppercase();
    let mut call = Call { service, user, peer, request, path, query, account_ids: OnceCell::new() };
    if call.request.method == Method::GET {
        let query = async move {
            call.path = snapshots::resolve_alias(&call.user.fs, call.path).await?;
            Box::pin(inspect(Arc::new(call), &op)).await
        };
        return failover.query(query).await;
    }
    let has_data = call.is_redirected()?;
    // A task of its own finishes the change even if the client disconnects.
    let task = tokio::spawn(carry(async move { Box::pin(change(&call, &op, body)).await }));
    let result = task.await.map_err(|error| Kind::Failed.because(error))?;
    // A client cannot send its data again, and a part of it may have been appended.
    if has_data { result } else { result.map_err(|error| failover.explain(error)) }
}

async fn inspect(call: Arc<Call>, op: &str) -> Result<Response> {
    match op {
        "OPEN" => read::open(&call).await,
        "GETFILECHECKSUM" => checksum::file_checksum(&call).await,
        "GETFILEBLOCKLOCATIONS" => read::block_locations(&call).await,
        "GET_BLOCK_LOCATIONS" => read::located_blocks(&call).await,
        "LISTSTATUS" => list::list(call, false).await,
        "LISTSTATUS_BATCH" => list::list(call, true).await,
        "GETFILESTATUS" => status::file_status(&call).await,
        "GETFILELINKSTATUS" => status::link_status(&call).await,
        "GETLINKTARGET" => status::link_target(&call).await,
        "CHECKACCESS" => status::check_access(&call).await,
        "GETACLSTATUS" => acl::status(&call).await,
        "GETXATTRS" => xattrs::get(&call).await,
        "LISTXATTRS" => xattrs::list(&call).await,
        "GETSERVERDEFAULTS" => status::server_defaults(&call).await,
        "GETHOMEDIRECTORY" => Ok(reply(&json!({ "Path": status::home(&call) }))),
        "GETTRASHROOT" => Ok(reply(&json!({ "Path": status::trash_root(&call) }))),
        "GETTRASHROOTS" => status::trash_roots(&call).await,
        "GETCONTENTSUMMARY" => usage::content_summary(&call).await,
        "GETQUOTAUSAGE" => usage::quota_usage(&call).await,
        "GETSTATUS" => usage::status(&call).await,
        "GETSNAPSHOTLIST" => snapshots::list(&call).await,
        // The reply of an HDFS without Kerberos: no token is issued, and the client keeps its credentials.
        "GETDELEGATIONTOKEN" => Ok(reply(&json!({ "Token": null }))),
        _ => Err(unsupported(&call, op)),
    }
}

async fn change(call: &Call, op: &str, body: Body) -> Result<Response> {
    // These rewrite the mode and the ACLs, which share their bits.
    let rewrites = op == "SETPERMISSION" || op.contains("ACL");
    let _lock =
        if rewrites { call.service.gateway.lock_attributes(&call.user, &call.path).await? } else { None };
    match (call.request.method.as_str(), op) {
        ("PUT", "CREATE") => write::create(call, body).await,
        ("POST", "APPEND") => write::append(call, body).await,
        ("POST", "TRUNCATE") => write::truncate(call).await,
        ("POST", "CONCAT") => concat::concat(call).await,
        ("PUT", "MKDIRS") => names::mkdirs(call).await,
        ("PUT", "CREATESYMLINK") => names::symlink(call).await,
        ("PUT", "RENAME") => names::rename(call).await,
        ("DELETE", "DELETE") => names::delete(call).await,
        ("PUT", "SETPERMISSION") => attributes::set_permission(call).await,
        ("PUT", "SETOWNER") => attributes::set_owner(call).await,
        ("PUT", "SETTIMES") => attributes::set_times(call).await,
        ("PUT", "SETREPLICATION") => attributes::set_replication(call).await,
        ("PUT", "SETACL") => acl::edit(call, acl::Edit::Replace).await,
        ("PUT", "MODIFYACLENTRIES") => acl::edit(call, acl::Edit::Merge).await,
        ("PUT", "REMOVEACLENTRIES") => acl::edit(call, acl::Edit::Remove).await,
        ("PUT", "REMOVEDEFAULTACL") => acl::remove_default(call).await,
        ("PUT", "REMOVEACL") => acl::remove_all(call).await,
        ("PUT", "SETXATTR") => xattrs::set(call).await,
        ("PUT", "REMOVEXATTR") => xattrs::remove(call).await,
        ("PUT", "ALLOWSNAPSHOT") => snapshots::allow(call).await,
        ("PUT", "CREATESNAPSHOT") => snapshots::create(call).await,
        ("DELETE", "DELETESNAPSHOT") => snapshots::delete(call).await,
        _ => Err(unsupported(call, op)),
    }
}

fn unsupported(call: &Call, op: &str) -> Error {
    let advice = match op {
        "SETQUOTA" => "; use `dfs quota set`",
        _ if op.contains("DELEGATIONTOKEN") => "; a token is valid until its access key is revoked",
        _ => "",
    };
    error!(Unsupported, "dfs does not support {} with op={op}{advice}", call.request.method)
}

fn reply(body: &Value) -> Response {
    Response::new(body.to_string().into())
}

fn boolean(value: bool) -> Response {
    reply(&json!({ "boolean": value }))
}

fn done() -> Response {
    Response::new(Body::empty())
}

//! CREATE, APPEND and TRUNCATE. Each is durable when it is acknowledged. CREATE is also atomic.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use axum::body::{Body, HttpBody};
use axum::http::header::LOCATION;
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use dfs_client::fs::common::{SEARCH, WRITE};
use dfs_client::fs::{Condition, File, OpenOptions, PublishOptions};
use dfs_proto::units::IO_MAX;
use futures_util::StreamExt;

use super::error::{Error, Result, error, found};
use super::pending::Changes;
use super::query::{PREFIX, invalid};
use super::redirect::ascii;
use super::{Call, attributes, auth, boolean, done, names};
use crate::transfer::{self, ReceiveError};

pub(super) async fn create(call: &Call, body: Body) -> Result<Response> {
    let flags = call.query.set("createflag", &["CREATE", "OVERWRITE", "SYNC_BLOCK"])?;
    let overwrite = call.query.flag("overwrite")? == Some(true) || flags.contains(&"OVERWRITE");
    let ((fs, mode), replication) = (names::creator(call, 0o666)?, call.query.replication()?);
    let (pending, limit) = (&call.service.pending, call.service.gateway.config.max_file_size);
    check_length(&body, limit)?;
    if !call.is_redirected()? {
        // Hadoop sees a failure of this step when it opens the file, and one of the next only when it closes it.
        let is_new = prepare(call, overwrite).await?;
        let client = call.client_host();
        let peer = if is_new && call.may_use_peers() { call.peer_on(&[&client]).await? } else { None };
        return call.redirect(peer, &format!("&upload={}", pending.register(call, peer.is_some())));
    }
    let id = call.query.text("upload")?;
    let is_prepared = id.is_some_and(|id| pending.start(call, id));
    let received = async {
        // The publication checks the name and the permissions again in any case.
        if !is_prepared {
            prepare(call, overwrite).await?;
        }
        let file = match fs.create_atomic(&call.path, mode).await {
            Err(error) if error.errno() == libc::EISDIR => return Err(exists(call)),
            created => created?,
        };
        if let Some(replication) = replication {
            attributes::replicate_own(call, &file, replication).await?;
        }
        call.peer.allow_pauses();
        transfer::receive(&file, 0, body.into_data_stream(), limit).await?;
        Ok::<_, Error>(file)
    };
    let received = received.await;
    let changes = match id {
        Some(id) => pending.finish(call, id).await,
        None => Ok(Changes::default()),
    };
    publish(call, received?, changes?, overwrite).await?;
    let mut response = done();
    *response.status_mut() = StatusCode::CREATED;
    let path = call.request.uri.path().strip_prefix(PREFIX).unwrap_or_default();
    let url = format!("{}webhdfs://{}{path}", if call.is_https() { "s" } else { "" }, call.authority());
    response.headers_mut().extend(HeaderValue::try_from(ascii(&url)).ok().map(|url| (LOCATION, url)));
    Ok(response)
}

/// Checks that the file can be created, and makes its parents. Returns whether the name is free.
async fn prepare(call: &Call, overwrite: bool) -> Result<bool> {
    let (fs, path) = (&call.user.fs, &call.path);
    match found(fs.metadata(path).await)? {
        Some(old) if old.is_dir() => Err(error!(Exists, "{} already exists as a directory", path.display())),
        Some(_) if !overwrite => Err(exists(call)),
        Some(_) => Ok(fs.access(path, WRITE).await.map(|()| false)?),
        None => {
            names::provide_parent(call, call.query.flag("createparent")?.unwrap_or(true)).await?;
            Ok(fs.access(names::parent(path), WRITE | SEARCH).await.map(|()| true)?)
        }
    }
}

fn exists(call: &Call) -> Error {
    error!(Exists, "{} already exists", call.path.display())
}

async fn publish(call: &Call, file: File, changes: Changes, overwrite: bool) -> Result<()> {
    // An upload can outlast its key by hours.
    auth::authenticate(&call.service.gateway, &call.request, &call.query).await?;
    if let Some(mode) = changes.permission {
        file.set_permissions(Permissions::from_mode(mode)).await?;
    }
    if let Some(replication) = changes.replication {
        attributes::replicate_own(call, &file, replication).await?;
    }
    let has_mode = changes.permission.is_some() || call.query.mode("permission")?.is_some();
    let wanted = if has_mode && overwrite { Some(file.metadata().await?.permissions()) } else { None };
    let condition = if overwrite { Condition::Any } else { Condition::Absent };
    // Parents are not made again: a task that outlives its job must not bring back the job's deleted directory.
    let published = match file.publish(&PublishOptions { condition, ..PublishOptions::default() }).await {
        Err(error) if matches!(error.errno(), libc::EEXIST | libc::EISDIR) => return Err(exists(call)),
        published => published?,
    };
    // A replaced file has passed on its owner, mode and goal.
    let may_change = [0, published.uid()].contains(&call.user.account.uid);
    if let Some(wanted) = wanted.filter(|wanted| may_change && *wanted != published.permissions()) {
        file.set_permissions(wanted).await?;
        file.sync_all().await?;
    }
    let replication = changes.replication.or(call.query.replication()?);
    if let Some(replication) = replication.filter(|_| overwrite && may_change) {
        attributes::replicate_own(call, &file, replication).await?;
    }
    Ok(file.close().await?)
}

fn check_length(body: &Body, limit: u64) -> Result<()> {
    if body.size_hint().lower() > limit { Err(ReceiveError::TooLarge(limit).into()) } else { Ok(()) }
}

/// Appends in pieces of [`IO_MAX`], each of which is atomic. An interrupted request leaves its complete pieces.
pub(super) async fn append(call: &Call, body: Body) -> Result<Response> {
    const PIECE: usize = IO_MAX as usize;
    let file = OpenOptions::new().append(true).open(&call.user.fs, &call.path).await?;
    if !call.is_redirected()? {
        return call.redirect(None, "");
    }
    let limit = call.service.gateway.config.max_file_size.saturating_sub(file.metadata().await?.len());
    check_length(&body, limit)?;
    call.peer.allow_pauses();
    let (mut body, mut buffer, mut received) = (body.into_data_stream(), Vec::new(), 0);
    let write = async |piece: Vec<u8>| {
        auth::authenticate(&call.service.gateway, &call.request, &call.query).await?;
        Ok::<_, Error>(file.write_all_at(&piece, 0).await?)
    };
    while let Some(data) = body.next().await {
        let data = data.map_err(ReceiveError::Body)?;
        received += data.len() as u64;
        if received > limit {
            return Err(ReceiveError::TooLarge(limit).into());
        }
        buffer.extend_from_slice(&data);
        while buffer.len() > PIECE {
            let rest = buffer.split_off(PIECE);
            write(std::mem::replace(&mut buffer, rest)).await?;
        }
    }
    write(buffer).await?;
    file.sync_all().await?;
    file.close().await?;
    Ok(done())
}

pub(super) async fn truncate(call: &Call) -> Result<Response> {
    let new = call.query.size("newlength")?.ok_or_else(|| invalid("newlength", "a number of bytes"))?;
    let file = OpenOptions::new().write(true).open(&call.user.fs, &call.path).await?;
    let len = file.metadata().await?.len();
    if new > len {
        return Err(invalid("newlength", &format!("at most the file's {len} bytes")));
    }
    file.set_len(new).await?;
    file.sync_all().await?;
    file.close().await?;
    Ok(boolean(true))
}

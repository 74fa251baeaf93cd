//! Serves replica headers and log mirror files to recovery tools, while the server has no master.
//!
//! The headers come from memory, so they include fences and writes that have not reached the disk yet. Files that are
//! not replicas were moved away and logged at startup.

use std::sync::Arc;

use bytes::Bytes;
use dfs_disk::real::RealDisk;
use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::checksum::crc32c;
use dfs_proto::conn::{Conn, PeerSaid, Responder, Role};
use dfs_proto::control::{
    CopyBytes, CopyFiles, CopyPart, HEADERS_MAX, HeaderPart, LOG_READ_MAX, ListCopies, ListHeaders, ReadCopy,
};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::listing::ListedDisk;
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;

use crate::clock;
use crate::driver::disks::{DiskHandle, Ticket};
use crate::driver::server::Server;
use crate::headers::{last_written, listed, listed_disk};
use crate::log_mirror;
use crate::store::DiskIdentity;

/// A reply and its payload, or an error status and message.
type Outcome<R> = Result<(<R as Request>::Reply, Bytes), (Status, String)>;

/// Serves [`ListHeaders`], [`ListCopies`] and [`ReadCopy`] on one of the disk's threads.
pub(crate) fn serve(server: &Arc<Server>, conn: &Conn, frame: &Frame, reply: Responder) {
    let is_tool = matches!(&conn.peer().said, PeerSaid::Hello(hello) if hello.role == Role::Tool);
    if !is_tool {
        return reply.fail(Status::WrongRole, "only administrative tools may list replica headers");
    }
    if server.with_core(|core| core.has_lease(clock::now())) {
        return reply
            .fail(Status::Busy, "this server has a master; stop the master before recovering metadata");
    }
    match frame.header.op {
        Op::ListCopies => on_disk(server, frame, reply, |request: &ListCopies| request.disk, list_copies),
        Op::ReadCopy => on_disk(server, frame, reply, |request: &ReadCopy| request.disk, read_copy),
        _ => on_disk(server, frame, reply, |request: &ListHeaders| request.disk, list),
    }
}

/// Runs `work` for the disk that the request names, or with `None` if there is no such disk.
fn on_disk<R: Request>(
    server: &Arc<Server>,
    frame: &Frame,
    reply: Responder,
    number: fn(&R) -> u16,
    work: fn(&Server, Option<&DiskHandle>, &R) -> Outcome<R>,
) {
    let request = match frame.decode::<R>() {
        Ok(request) => request,
        Err(error) => return reply.fail(Status::Malformed, &error.to_string()),
    };
    let (header, number) = (frame.header, number(&request));
    let send = move |server: &Server, disk: Option<&DiskHandle>| match work(server, disk, &request) {
        Ok((body, payload)) => reply.send(Outgoing::reply(&header, &body).with_payload(payload)),
        Err((status, why)) => reply.fail(status, &why),
    };
    let Some(disk) = server.disks().get(usize::from(number)).cloned() else { return send(server, None) };
    let (server, on) = (Arc::clone(server), Arc::clone(&disk));
    if !disk.try_submit(Ticket::UPKEEP, move || send(&server, Some(&on))) {
        log::warn!(disk:% = disk.path.display(); "cannot list replicas: the disk's I/O queue is full");
    }
}

fn failed(disk: &DiskHandle, error: &dyn std::error::Error) -> (Status, String) {
    (Status::Io, format!("disk {}: {error}", disk.path.display()))
}

fn list(server: &Server, disk: Option<&DiskHandle>, request: &ListHeaders) -> Outcome<ListHeaders> {
    let Some(disk) = disk else {
        if server.with_core(|core| core.is_incomplete()) {
            let why = "the server is running without one of its disks: restore the disk, or restart \
                       without its --disk option";
            return Err((Status::DiskFailed, why.to_owned()));
        }
        return Ok((HeaderPart { disk: None, replicas: Vec::new(), next: None }, Bytes::new()));
    };
    let headers = disk.store.headers_from(request.from, HEADERS_MAX);
    let (headers, next) = headers.map_err(|error| failed(disk, &error))?;
    let replicas = headers.into_iter().map(|header| listed(&disk.path, header)).collect();
    Ok((HeaderPart { disk: Some(this_disk(server, disk)), replicas, next }, Bytes::new()))
}

fn this_disk(server: &Server, disk: &DiskHandle) -> ListedDisk {
    let (generation, max_term, max_meta_index) = server.with_core(|core| core.high_water());
    let DiskIdentity { label, mhwm, starts } = disk.store.identity();
    let heard = crate::store::Mhwm { generation, max_term, max_meta_index };
    listed_disk(&disk.path, &DiskIdentity { label, mhwm: mhwm.raised_to(heard), starts })
}

fn list_copies(server: &Server, disk: Option<&DiskHandle>, _: &ListCopies) -> Outcome<ListCopies> {
    let Some(disk) = disk else { return Ok((CopyPart::default(), Bytes::new())) };
    let copies = copies_on(disk).map_err(|error| failed(disk, &error))?;
    let mirror_list =
        log_mirror::list::read(&RealDisk::new(&disk.path).map_err(|error| failed(disk, &error))?);
    Ok((CopyPart { disk: Some(this_disk(server, disk)), copies, mirror_list }, Bytes::new()))
}

fn copies_on(disk: &DiskHandle) -> std::io::Result<Vec<CopyFiles>> {
    let real = RealDisk::new(&disk.path)?;
    let files = |(dir, about): (String, _)| {
        let written = last_written(&disk.path.join(&dir));
        let files = log_mirror::files(&real, &dir)?;
        Ok(CopyFiles { about, written, dir: log_mirror::name(dir)?, files })
    };
    log_mirror::survey(&real)?.into_iter().map(files).collect()
}

fn read_copy(_: &Server, disk: Option<&DiskHandle>, request: &ReadCopy) -> Outcome<ReadCopy> {
    let disk = disk.ok_or_else(|| (Status::NotFound, format!("there is no disk {}", request.disk)))?;
    if request.len > LOG_READ_MAX {
        return Err((Status::TooLarge, "the read exceeds the limit of 1 MiB".to_owned()));
    }
    if !log_mirror::is_file(&request.name) {
        let why = format!("{} is not part of a metadata log mirror", request.name.as_str());
        return Err((Status::NotFound, why));
    }
    let bytes = read(disk, request).map_err(|error| failed(disk, &error))?;
    Ok((CopyBytes { crc: crc32c(&bytes) }, bytes))
}

fn read(disk: &DiskHandle, request: &ReadCopy) -> std::io::Result<Bytes> {
    let file = RealDisk::new(&disk.path)?.open(request.name.as_str(), Open::Existing)?;
    let mut bytes = vec![0; usize::try_from(request.len).unwrap_or(0)];
    let n = file.read_at(&mut bytes, request.offset)?;
    bytes.truncate(n);
    Ok(bytes.into())
}

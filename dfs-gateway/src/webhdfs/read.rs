//! OPEN, and the block locations with which Hadoop runs a task beside its input. A block is a chunk.

use std::collections::HashMap;
use std::ops::Range;

use axum::body::Body;
use axum::http::HeaderValue;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::Response;
use dfs_client::fs::{File, Metadata};
use serde_json::{Value, json};

use super::Call;
use super::error::{Result, bail};
use super::redirect::host_of;
use crate::transfer;

/// The most blocks in one reply, as for [`File::locations`]: 4 TiB with the default chunk size.
const BLOCKS_MAX: u64 = 1 << 16;
const RACK: &str = "/default-rack";

/// Opens the file, and returns the requested range of it. The range is inverted if it starts beyond the end.
async fn open_range(call: &Call) -> Result<(File, Metadata, Range<u64>)> {
    let (offset, length) = (call.query.size("offset")?.unwrap_or(0), call.query.size("length")?);
    let file = call.user.fs.open(&call.path).await?;
    let metadata = file.metadata().await?;
    let end = length.map_or(u64::MAX, |length| offset.saturating_add(length)).min(metadata.len());
    Ok((file, metadata, offset..end))
}

pub(super) async fn open(call: &Call) -> Result<Response> {
    let (file, metadata, range) = open_range(call).await?;
    if range.start > range.end {
        let (path, len) = (call.path.display(), metadata.len());
        bail!(EndOfFile, "offset {} is beyond the {len} bytes of {path}", range.start);
    }
    if !call.is_redirected()? {
        let is_local = range.is_empty() || !call.may_use_peers();
        let chunks = if is_local { Vec::new() } else { file.locations(range.start, 1).await? };
        let hosts: Vec<_> = chunks.iter().flat_map(|chunk| &chunk.replicas).map(|it| host_of(it)).collect();
        return call.redirect(call.peer_on(&hosts).await?, "");
    }
    call.peer.allow_pauses();
    let headers = [
        (CONTENT_LENGTH, HeaderValue::from(range.end - range.start)),
        (CONTENT_TYPE, HeaderValue::from_static("application/octet-stream")),
        (CONTENT_DISPOSITION, HeaderValue::from_static("attachment")),
    ];
    let mut response = Response::new(Body::from_stream(transfer::send(file, range, metadata)));
    response.headers_mut().extend(headers);
    Ok(response)
}

struct Block {
    offset: u64,
    len: u64,
    /// `HOST:PORT` of the chunk servers. A hole has none.
    replicas: Vec<String>,
}

/// Returns the blocks that overlap the requested range, without gaps.
async fn blocks(call: &Call) -> Result<(Metadata, Vec<Block>)> {
    let (file, metadata, range) = open_range(call).await?;
    if range.is_empty() {
        return Ok((metadata, Vec::new()));
    }
    let size = call.user.fs.chunk_size();
    let indexes = range.start / size..range.end.div_ceil(size);
    if indexes.end - indexes.start > BLOCKS_MAX {
        bail!(
            Refused,
            "the range has more than {BLOCKS_MAX} blocks; request it in parts with offset and length"
        );
    }
    let chunks = file.locations(range.start, range.end - range.start).await?;
    let mut replicas: HashMap<_, _> =
        chunks.into_iter().map(|chunk| (chunk.offset / size, chunk.replicas)).collect();
    let blocks = indexes.map(|index| Block {
        offset: index * size,
        len: size.min(metadata.len() - index * size),
        replicas: replicas.remove(&index).unwrap_or_default(),
    });
    let blocks = blocks.collect();
    Ok((metadata, blocks))
}

/// Returns a JSON array. As one [`Value`], it would take ten times the memory.
fn array(items: impl Iterator<Item = Value>) -> String {
    format!("[{}]", items.map(|item| item.to_string()).collect::<Vec<_>>().join(","))
}

/// Serves GETFILEBLOCKLOCATIONS.
pub(super) async fn block_locations(call: &Call) -> Result<Response> {
    let locations = array(blocks(call).await?.1.iter().map(|Block { offset, len, replicas }| {
        json!({
            "offset": offset,
            "length": len,
            "corrupt": false,
            "names": replicas,
            "hosts": Vec::from_iter(replicas.iter().map(|it| host_of(it))),
            "topologyPaths": Vec::from_iter(replicas.iter().map(|it| format!("{RACK}/{it}"))),
            "storageTypes": vec!["DISK"; replicas.len()],
            "cachedHosts": [],
        })
    }));
    Ok(Response::new(format!(r#"{{"BlockLocations":{{"BlockLocation":{locations}}}}}"#).into()))
}

/// Serves GET_BLOCK_LOCATIONS, which Hadoop uses before version 3.4.
pub(super) async fn located_blocks(call: &Call) -> Result<Response> {
    let node = |address: &String| {
        let (host, port) =
            (host_of(address), address.rsplit(':').next().and_then(|port| port.parse::<u16>().ok()));
        json!({
            "ipAddr": host, "hostName": host, "storageID": address, "networkLocation": RACK,
            "xferPort": port.unwrap_or(0), "infoPort": 0, "ipcPort": 0,
        })
    };
    let (metadata, blocks) = blocks(call).await?;
    let (len, pool) = (metadata.len(), format!("inode-{}", metadata.ino()));
    let blocks = array(blocks.iter().map(|block| {
        json!({
            "startOffset": block.offset,
            "block": { "blockPoolId": pool, "blockId": block.offset, "numBytes": block.len, "generationStamp": 0 },
            "isCorrupt": false,
            "locations": Vec::from_iter(block.replicas.iter().map(node)),
            "cachedLocations": [],
        })
    }));
    let state = r#""isUnderConstruction":false,"isLastBlockComplete":true"#;
    Ok(Response::new(
        format!(r#"{{"LocatedBlocks":{{"fileLength":{len},{state},"locatedBlocks":{blocks}}}}}"#).into(),
    ))
}

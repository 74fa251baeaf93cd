//! COPY_RANGE: builds the read of the source, and turns its reply into an ordinary WRITE.
//!
//! The driver reads the source as a client would. The core sees only the write, so a copy whose read fails leaves no
//! state.
//!
//! The source's capability is bound to the client, so the read's payload names the client's principal.

use bytes::Bytes;
use dfs_proto::checksum::part_crcs;
use dfs_proto::chunk::{CopyRange, Range, ReadRequest, Stamp, WriteMeta, bytes_read};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::PrincipalId;
use dfs_proto::planted;
use dfs_proto::request::Op;
use dfs_proto::security::{Authn, PrincipalRole};
use dfs_proto::status::Status;
use dfs_proto::units::IO_MAX;

/// Time limit for the read of the source. It leaves the client, which waits five seconds, time to try other members.
pub const SOURCE_LIMIT_MS: u64 = 2_000;

fn source(copy: &CopyRange) -> ReadRequest {
    let range = Range { offset: copy.from.offset, len: copy.range.len };
    ReadRequest { capability: copy.from.capability, range, at_rest: false, is_of_lane: false }
}

/// Builds the read of the source. `client` is the verified principal of the connection that sent `copy`.
#[must_use]
pub fn read_of(copy: &CopyRange, client: Option<PrincipalId>) -> Outgoing {
    let stated = client.map_or_else(Bytes::new, |client| Bytes::copy_from_slice(&client.0.to_le_bytes()));
    source(copy).to_message(Op::Read).with_payload(stated)
}

/// Returns the principal on whose behalf a READ is sent. Only an authenticated chunk server may name another one.
#[must_use]
pub fn reader_of(peer: Authn, read: &Frame) -> Option<PrincipalId> {
    if peer.role() != Some(PrincipalRole::ChunkServer) {
        return peer.principal();
    }
    Some(PrincipalId(u64::from_le_bytes(read.payload[..].try_into().ok()?)))
}

/// Builds the write, if the source's reply is intact and provably not older than the copy request.
#[must_use]
pub fn write_of(copy: &CopyRange, reply: &Frame) -> Option<(WriteMeta, Bytes)> {
    let (stamp, lease) = (Stamp::from_words(&reply.header.words), copy.from.lease);
    let is_fresh = (stamp.term == lease.term && stamp.granted >= lease.granted) || planted!(SkipReadBound);
    if reply.header.status != Status::Ok || !is_fresh || !(1..=IO_MAX).contains(&copy.range.len) {
        return None;
    }
    let payload = bytes_read(reply, source(copy).range)?;
    let mut crcs = Vec::new();
    part_crcs(copy.range.offset, std::slice::from_ref(&payload), &mut crcs);
    let CopyRange { capability, op, done, range, .. } = *copy;
    let (ranges, create) = (vec![range], Vec::new());
    Some((WriteMeta { capability, op, done, ranges, crcs, zeros: false, create, note: None }, payload))
}

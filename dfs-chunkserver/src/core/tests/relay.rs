//! Range copies: the primary's checks of the source's reply, and reads on behalf of a client.

use bytes::Bytes;
use dfs_proto::checksum::crc32c;
use dfs_proto::chunk::{CopyRange, CopySource, FreshLease, Range, Stamp};
use dfs_proto::frame::Frame;
use dfs_proto::header::{CallId, Flags, Header, Load};
use dfs_proto::ids::{ClusterId, OpId, PrincipalId, Term};
use dfs_proto::request::Op;
use dfs_proto::security::{Authn, Identity, PrincipalRole};
use dfs_proto::status::Status;
use dfs_proto::units::MasterMs;

use super::bench::{Bench, CHUNK, num};
use crate::core::data::copy_range::{reader_of, write_of};

fn reply(term: u64, granted: u64, crc: u32) -> Frame {
    let header = Header {
        op: Op::Read,
        flags: Flags::REPLY,
        status: Status::Ok,
        call: CallId(1),
        words: Stamp::new(Term(term), MasterMs(granted)).to_words(CHUNK),
        deadline_ms: 0,
        load: Load::default(),
        meta_len: 4,
        payload_len: 4096,
    };
    Frame {
        header,
        meta: Bytes::copy_from_slice(&crc.to_le_bytes()),
        payload: Bytes::from_static(&[7; 4096]),
    }
}

#[test]
fn only_a_chunk_server_may_read_for_another_principal() {
    let peer = |role| {
        Authn::Principal(Identity { cluster: ClusterId(1), role, principal: PrincipalId(5), generation: 1 })
    };
    let stating = |payload: &[u8]| Frame { payload: Bytes::copy_from_slice(payload), ..reply(1, 1, 0) };
    let read = stating(&6_u64.to_le_bytes());
    assert_eq!(reader_of(peer(PrincipalRole::ChunkServer), &read), Some(PrincipalId(6)));
    assert_eq!(reader_of(peer(PrincipalRole::Client), &read), Some(PrincipalId(5)));
    assert_eq!(reader_of(peer(PrincipalRole::Admin), &read), Some(PrincipalId(5)));
    assert_eq!(reader_of(Authn::Plaintext, &read), None);
    assert_eq!(reader_of(peer(PrincipalRole::ChunkServer), &stating(&[6])), None);
}

#[test]
fn range_copy_writes_only_intact_data_read_under_a_fresh_lease() {
    let capability = Bench::new(1).cap(1, 1);
    let lease = FreshLease { term: 3, granted: MasterMs(500) };
    let from = CopySource { server: num(2), capability, offset: 4090, lease };
    let copy =
        CopyRange { capability, op: OpId(1), done: OpId(1), range: Range { offset: 4094, len: 8 }, from };
    let crc = crc32c(&[7; 4096]).0;
    let (meta, payload) = write_of(&copy, &reply(3, 500, crc)).unwrap();
    assert_eq!(payload[..], [7, 7, 7, 7, 7, 7, 0, 0], "the source ends early");
    assert_eq!(meta.crcs, [crc32c(&payload[..2]).0, crc32c(&payload[2..]).0]);
    for wrong in [reply(3, 499, crc), reply(2, 900, crc), reply(4, 900, crc), reply(3, 500, crc ^ 1)] {
        assert_eq!(write_of(&copy, &wrong), None);
    }
}

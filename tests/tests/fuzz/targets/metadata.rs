//! The binary formats within messages. An input is a byte that selects the format, a 32-bit payload length, and the
//! encoding.

use std::fmt::Debug;

use dfs_proto::acl::{Acl, Named};
use dfs_proto::checksum::block_crcs;
use dfs_proto::chunk::{Capability, ForwardKind, ForwardMeta, Range, ReadRequest, WriteMeta, bytes_read};
use dfs_proto::ids::{BootId, OpId, Seq};
use dfs_proto::meta::Attr;
use dfs_proto::request::Op;

use super::memory::{KIB, bounded};
use super::messages::frame;
use super::sample::samples;
use super::{hex, length_at};

const WRITE: u8 = 0;
const FORWARD: u8 = 1;
const READ: u8 = 2;
const READ_REPLY: u8 = 3;
const CAPABILITY: u8 = 4;
const ATTR: u8 = 5;
const ACL: u8 = 6;

pub(super) fn run(input: &[u8]) -> bool {
    let [format, _, _, _, _, bytes @ ..] = input else { return false };
    let len = length_at(input, 1).unwrap();
    bounded(16 * KIB + 16 * bytes.len(), || match *format {
        WRITE => round_trip(bytes, |bytes| WriteMeta::from_bytes(bytes, len).ok(), WriteMeta::to_bytes),
        FORWARD => round_trip(bytes, |bytes| ForwardMeta::from_bytes(bytes, len).ok(), ForwardMeta::to_bytes),
        READ => round_trip(
            bytes,
            |bytes| ReadRequest::from_frame(&frame(bytes, &[])),
            |request| request.to_message(Op::Read).meta.to_vec(),
        ),
        READ_REPLY => read_reply(bytes, len),
        CAPABILITY => {
            round_trip(bytes, |bytes| Some(Capability::from_bytes(bytes)?.0), |cap| cap.to_bytes().into())
        }
        ATTR => round_trip(bytes, Attr::from_bytes, |attr| attr.to_bytes().into()),
        ACL => round_trip(bytes, |bytes| Acl::read(bytes).ok(), Acl::to_value),
        _ => false,
    })
}

fn round_trip<T: PartialEq + Debug>(
    bytes: &[u8],
    decode: impl Fn(&[u8]) -> Option<T>,
    encode: impl Fn(&T) -> Vec<u8>,
) -> bool {
    let Some(value) = decode(bytes) else { return false };
    assert_eq!(decode(&encode(&value)), Some(value));
    true
}

/// Any reply that is accepted yields exactly the requested number of bytes.
fn read_reply(bytes: &[u8], payload_len: usize) -> bool {
    let (payload, crcs) = bytes.split_at(payload_len.min(bytes.len()));
    let read = bytes_read(&frame(crcs, payload), Range { offset: 3, len: 100 });
    read.inspect(|read| assert_eq!(read.len(), 100)).is_some()
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let seed = |format, len: u32, bytes: &[u8]| [&[format][..], &len.to_le_bytes(), bytes].concat();
    let capability: Capability = samples(1)[0];
    let write = WriteMeta {
        capability,
        op: OpId(2),
        done: OpId(1),
        ranges: vec![Range { offset: 4090, len: 10 }, Range { offset: 8192, len: 4096 }],
        crcs: vec![7, 8, 9],
        zeros: false,
        create: samples(2),
        note: samples(1).pop(),
    };
    let (users, groups) = (vec![Named { id: 1, rights: 7 }], vec![Named { id: 2, rights: 5 }]);
    let acl = Acl { owner: 6, users, group: 4, groups, mask: Some(7), other: 0 };
    let block_crc = block_crcs(&[5; 50]).next().unwrap().0.to_le_bytes();
    vec![
        seed(WRITE, 4106, &write.to_bytes()),
        seed(WRITE, 0, &hex(include_str!("../../../../dfs-proto/tests/fixtures/punch.hex"))[64..]),
        seed(FORWARD, 4106, &forward(ForwardKind::Write, &write).to_bytes()),
        seed(FORWARD, 0, &forward(ForwardKind::Compare, &write).to_bytes()),
        seed(FORWARD, 3 * 4096, &forward(ForwardKind::Mend, &write).to_bytes()),
        seed(READ, 0, &[&capability.to_bytes()[..], &[1]].concat()),
        seed(READ_REPLY, 50, &[&[5; 50][..], &block_crc].concat()),
        seed(CAPABILITY, 0, &capability.to_bytes()),
        seed(ATTR, 0, &samples::<Attr>(1)[0].to_bytes()),
        seed(ACL, 0, &acl.to_value()),
    ]
}

fn forward(kind: ForwardKind, write: &WriteMeta) -> ForwardMeta {
    let WriteMeta { capability, op, done, ranges, crcs, create, note, .. } = write.clone();
    let Capability { chunk, session, ino, index, version, config, open_num, size_epoch, .. } = capability;
    let (seq, committed, to, given) = (Seq(2), Seq(1), BootId(3), capability.given());
    ForwardMeta {
        kind,
        chunk,
        session,
        ino,
        index,
        op,
        done,
        seq,
        committed,
        to,
        version,
        config,
        open_num,
        size_epoch,
        ranges,
        crcs,
        create,
        note,
        given,
    }
}

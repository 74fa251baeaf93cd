//! The frame decoder. An input is a byte of flags, a byte that selects the read sizes, and a stream.

use bytes::BufMut;
use dfs_proto::frame::wire::WireFrame;
use dfs_proto::frame::{Decoder, Frame, Outgoing};
use dfs_proto::header::{CallId, FrameError, HEADER_LEN, Limits};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use super::memory::{KIB, bounded};
use super::{RAW, Rng, hex, length_at, prefixed, put_crc};

/// Applies the limits for a peer that has not sent its HELLO.
const STRANGER: u8 = 1;
/// Appends zeros, so that a short input can have a payload that gets its own buffer.
const PADDED: u8 = 2;
const PADDING: usize = 20 * KIB;

pub(super) fn run(input: &[u8]) -> bool {
    let [flags, split, stream @ ..] = input else { return false };
    let mut stream = stream.to_vec();
    if flags & PADDED != 0 {
        stream.resize(stream.len() + PADDING, 0);
    }
    if flags & RAW == 0 {
        seal(&mut stream);
    }
    let limits = if flags & STRANGER == 0 { Limits::NORMAL } else { Limits::HANDSHAKE };
    // The decoder may reserve room for one frame within its limits, and for nothing else.
    let limit = usize::try_from(limits.meta_max + limits.payload_max).unwrap() + 256 * KIB + 8 * stream.len();
    let whole = bounded(limit, || decode(&stream, limits, || usize::MAX));
    let (mut rng, most) = (Rng(u64::from(*split)), usize::from(*split).pow(2) + stream.len() / 256 + 1);
    let in_parts = bounded(limit, || decode(&stream, limits, || 1 + rng.below(most)));
    assert!(whole == in_parts, "the result depends on the sizes of the reads");
    assert!(stream.starts_with(&whole.0), "the frames encode differently");
    whole.1 == Ok(true) && !stream.is_empty()
}

/// Returns the frames, encoded again, and whether the stream ended between two frames.
fn decode(
    mut stream: &[u8],
    limits: Limits,
    mut read_size: impl FnMut() -> usize,
) -> (Vec<u8>, Result<bool, FrameError>) {
    let (mut decoder, mut encoded, sent) = (Decoder::new(limits), Vec::new(), stream);
    while !stream.is_empty() {
        let mut space = decoder.space();
        assert!(space.has_remaining_mut());
        let (read, rest) = stream.split_at(read_size().min(space.remaining_mut()).min(stream.len()));
        space.put_slice(read);
        stream = rest;
        while let Some(frame) = decoder.next_frame().transpose() {
            match frame {
                Ok(frame) => encoded.extend(encode_as_sent(frame, &sent[encoded.len()..])),
                Err(error) => return (encoded, Err(error)),
            }
        }
    }
    (encoded, Ok(decoder.is_at_border()))
}

/// A frame with an unknown operation loses its number and status, and so its checksum changes. `sent` starts with the frame.
fn encode_as_sent(frame: Frame, sent: &[u8]) -> Vec<u8> {
    let (status, mut encoded) = (frame.header.status, encode(frame));
    if Op::from_code(u16::from_le_bytes([sent[6], sent[7]])).is_none() {
        assert_eq!(status, Status::UnknownOp);
        for field in [6..8, 54..56, 60..64] {
            encoded[field.clone()].copy_from_slice(&sent[field]);
        }
    }
    encoded
}

fn encode(Frame { header, meta, payload }: Frame) -> Vec<u8> {
    let (op, flags, status, words, load) =
        (header.op, header.flags, header.status, header.words, header.load);
    let out = Outgoing { op, flags, status, words, load, meta, payload: payload.into() };
    WireFrame::new(out, header.call, header.deadline_ms).unwrap().to_vec()
}

fn seal(mut stream: &mut [u8]) -> Option<()> {
    loop {
        let (meta_end, payload) = (HEADER_LEN + length_at(stream, 40)?, length_at(stream, 44)?);
        let checked = stream.get(..60)?.to_vec();
        put_crc(stream, 60, &checked, HEADER_LEN..meta_end)?;
        stream = stream.get_mut(meta_end + payload..)?;
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let hello = hex(include_str!("../../../../dfs-proto/tests/fixtures/hello.hex"));
    let others = [
        include_str!("../../../../dfs-proto/tests/fixtures/frame.hex"),
        include_str!("../../../../dfs-proto/tests/fixtures/error.hex"),
        include_str!("../../../../dfs-proto/tests/fixtures/punch.hex"),
        include_str!("../../../../dfs-proto/tests/fixtures/log_bytes.hex"),
    ];
    let several = others.map(hex).concat();
    let large = Outgoing::new(Op::Write).with_payload(bytes::Bytes::from(vec![0; PADDING]));
    let large = WireFrame::new(large, CallId(1), 0).unwrap().to_vec();
    vec![
        prefixed(&[STRANGER, 0], &hello),
        prefixed(&[RAW, 3], &several),
        prefixed(&[0, 9], &several),
        [&[PADDED, 90], &hello[..], &large[..HEADER_LEN]].concat(),
    ]
}

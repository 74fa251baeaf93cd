//! Gives fuser its INIT request through a socket. The kernel sends INIT once per mount, and fuser expects it in every process.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};

use fuser::InitFlags;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use serde::{Deserialize, Serialize};

use super::Adapter;
use super::features::Features;
use crate::device::Device;

/// Larger than INIT and its reply, and than the kernel's minimum for a read.
const MESSAGE_MAX: usize = 16 << 10;

/// The offsets of the minor version, the flags and the second flags in the request, and in the reply.
const MINOR: (usize, usize) = (44, 20);
const FLAGS: (usize, usize) = (52, 28);
const FLAGS2: (usize, usize) = (56, 48);
/// The offset of `max_pages` in the reply.
const MAX_PAGES_AT: usize = 44;
/// The pages or iovecs that one request may have, and thus one atomic append. This is the kernel's default limit.
const REQUEST_PAGES: u16 = 256;

/// The result of the kernel's handshake.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Handshake {
    /// The kernel's request, reduced to what was agreed. A successor can thus not assume a feature that is off.
    request: Vec<u8>,
    /// The kernel can queue unanswered requests again. This needs Linux 6.9.
    pub(crate) can_resend: bool,
}

fn field(message: &[u8], at: usize) -> u32 {
    message.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u32::from_ne_bytes(*bytes))
}

fn set_field(message: &mut [u8], at: usize, value: u32) {
    if let Some(bytes) = message.get_mut(at..at + 4) {
        bytes.copy_from_slice(&value.to_ne_bytes());
    }
}

/// Raises the reply's `max_pages` to [`REQUEST_PAGES`]. fuser derives it from the write size, which gives only 16 with
/// 64 KiB pages. `max_write` still limits the bytes of a write.
fn raise_max_pages(reply: &mut [u8]) {
    if let Some(bytes) = reply.get_mut(MAX_PAGES_AT..).and_then(|rest| rest.first_chunk_mut::<2>()) {
        *bytes = u16::from_ne_bytes(*bytes).max(REQUEST_PAGES).to_ne_bytes();
    }
}

fn features(request: &[u8]) -> Features {
    let flags = u64::from(field(request, FLAGS2.0)) << 32 | u64::from(field(request, FLAGS.0));
    Features { minor: field(request, MINOR.0), flags: InitFlags::from_bits_retain(flags) }
}

/// Reads the kernel's INIT. For tests of the fallbacks, `DFS_TEST_FUSE_OFFER=MINOR:FLAGS` reduces it to what an older kernel
/// offers, with the flags in hexadecimal. A release build ignores it.
fn receive_offer(kernel: &File) -> io::Result<Vec<u8>> {
    let mut request = receive(kernel)?;
    if cfg!(debug_assertions)
        && let Ok(offer) = std::env::var("DFS_TEST_FUSE_OFFER")
    {
        let (minor, flags) = offer.split_once(':').unwrap_or_default();
        let parsed = minor.parse().ok().zip(u32::from_str_radix(flags, 16).ok());
        let (minor, flags) =
            parsed.ok_or_else(|| io::Error::other("DFS_TEST_FUSE_OFFER is not MINOR:FLAGS"))?;
        for (at, most) in [(MINOR.0, minor), (FLAGS.0, flags), (FLAGS2.0, 0)] {
            let offered = field(&request, at);
            set_field(&mut request, at, if at == MINOR.0 { offered.min(most) } else { offered & most });
        }
    }
    Ok(request)
}

impl Handshake {
    /// Returns what was agreed.
    pub(super) fn features(&self) -> Features {
        let mut agreed = features(&self.request);
        agreed.flags.set(InitFlags::FUSE_HAS_RESEND, self.can_resend);
        agreed
    }

    fn agreed(mut request: Vec<u8>, reply: &[u8]) -> Handshake {
        let offered = u64::from(field(&request, FLAGS2.0)) << 32;
        let mut reduce = |(at, in_reply), with: fn(u32, u32) -> u32| {
            let value = with(field(&request, at), field(reply, in_reply));
            set_field(&mut request, at, value);
        };
        reduce(MINOR, u32::min);
        reduce(FLAGS, |offered, taken| offered & taken);
        reduce(FLAGS2, |offered, taken| offered & taken);
        Handshake { request, can_resend: offered & InitFlags::FUSE_HAS_RESEND.bits() != 0 }
    }
}

/// Creates fuser's session on the device. Without an `earlier` handshake, it answers the kernel's INIT.
pub(super) fn start(
    adapter: Adapter,
    device: &Device,
    earlier: Option<Handshake>,
) -> io::Result<(fuser::Session<Adapter>, Handshake)> {
    let mut kernel = File::from(device.as_fd().try_clone_to_owned()?);
    let request = match &earlier {
        Some(earlier) => earlier.request.clone(),
        None => {
            let offer = receive_offer(&kernel)?;
            features(&offer).check(&adapter.shared.options)?;
            offer
        }
    };
    let (ours, theirs) =
        rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    let mut ours = File::from(ours);
    ours.write_all(&request)?;

    // The threads share one descriptor. Closing a clone would fail the requests that a successor is to answer.
    let mut config = fuser::Config::default();
    config.n_threads = Some(adapter.shared.readers);
    // The kernel checks access to the mount. fuser would check again, and wrongly refuse the close of a descriptor
    // that another user's process inherited.
    let session = fuser::Session::from_fd(adapter, theirs, fuser::SessionACL::All, config)?;
    let mut reply = receive(&ours)?;
    raise_max_pages(&mut reply);
    // SAFETY: both descriptors are open, and fuser keeps the ownership of its number.
    crate::checked(unsafe { libc::dup3(kernel.as_raw_fd(), session.as_fd().as_raw_fd(), libc::O_CLOEXEC) })?;
    match earlier {
        Some(earlier) => Ok((session, earlier)),
        None => kernel.write_all(&reply).map(|()| (session, Handshake::agreed(request, &reply))),
    }
}

fn receive(from: &File) -> io::Result<Vec<u8>> {
    let mut message = vec![0; MESSAGE_MAX];
    let len = rustix::io::retry_on_intr(|| rustix::io::read(from, &mut message[..]))?;
    Ok(message[..len].to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(len: usize, fields: &[(usize, u32)]) -> Vec<u8> {
        let mut message = vec![0; len];
        fields.iter().for_each(|(at, value)| message[*at..at + 4].copy_from_slice(&value.to_ne_bytes()));
        message
    }

    #[test]
    fn reply_allows_256_pages_with_any_page_size() {
        // The header has 16 bytes, and `fuse_init_out` has 28 before `max_pages`.
        let reply = |pages: u16| [vec![7; 16 + 28], pages.to_ne_bytes().to_vec(), vec![7; 34]].concat();
        for (derived, sent) in [(16, 256), (64, 256), (256, 256), (512, 512)] {
            let mut message = reply(derived);
            raise_max_pages(&mut message);
            assert_eq!(message, reply(sent));
        }
        let mut refusal = [7; 16];
        raise_max_pages(&mut refusal);
        assert_eq!(refusal, [7; 16]);
    }

    #[test]
    fn saved_request_offers_only_what_was_agreed() {
        let request = message(104, &[(MINOR.0, 45), (FLAGS.0, 0b111), (FLAGS2.0, 0x81)]);
        let reply = message(80, &[(MINOR.1, 40), (FLAGS.1, 0b101), (FLAGS2.1, 1)]);
        let agreed = Handshake::agreed(request, &reply);
        assert_eq!(agreed.request, message(104, &[(MINOR.0, 40), (FLAGS.0, 0b101), (FLAGS2.0, 1)]));
        assert!(agreed.can_resend);
        assert!(!Handshake::agreed(message(56, &[]), &reply).can_resend);
    }
}

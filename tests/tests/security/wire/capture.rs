//! Records the TCP traffic in a [`Sandbox`], whose only interface is its own loopback.

use std::collections::BTreeMap;
use std::os::fd::{AsRawFd, OwnedFd};

use dfs_tests::sandbox::Sandbox;
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, eth, recv, socket_with, sockopt};

/// The kernel holds all packets of a test until they are read.
const BUFFER_BYTES: usize = 256 << 20;

pub(super) struct Capture<'a> {
    sandbox: &'a Sandbox,
    socket: OwnedFd,
}

/// The bytes that passed between each pair of programs, such as `chunkserver-master`, in either direction.
pub(super) struct Traffic(BTreeMap<String, Vec<u8>>);

impl Capture<'_> {
    pub(super) fn start(sandbox: &Sandbox) -> Capture<'_> {
        let socket =
            socket_with(AddressFamily::PACKET, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(eth::IP));
        let socket = socket.expect("a packet socket");
        sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES).unwrap();
        Capture { sandbox, socket }
    }

    /// Returns the traffic since the start or the previous call. Connections that have ended belong to `other`.
    pub(super) fn take(&self) -> Traffic {
        let programs = self.programs_by_port();
        let mut streams: BTreeMap<[u16; 2], Vec<u8>> = BTreeMap::new();
        let mut packet = vec![0; 1 << 17];
        loop {
            match recv(&self.socket, &mut packet[..], RecvFlags::DONTWAIT) {
                Err(Errno::AGAIN) => break,
                received => {
                    if let Some((ports, payload)) = tcp_segment(&packet[..received.unwrap().0]) {
                        streams.entry(ports).or_default().extend(payload);
                    }
                }
            }
        }
        assert_eq!(self.dropped(), 0, "the capture is incomplete");
        let mut links: BTreeMap<String, Vec<u8>> = BTreeMap::new();
        for (ports, bytes) in streams {
            let mut ends = ports.map(|port| programs.get(&port).map_or("other", String::as_str));
            ends.sort_unstable();
            links.entry(ends.join("-")).or_default().extend(bytes);
        }
        Traffic(links)
    }

    fn programs_by_port(&self) -> BTreeMap<u16, String> {
        let parse = |line: &str| {
            let port = line.split_whitespace().nth(3)?.rsplit(':').next()?.parse().ok()?;
            Some((port, line.split('"').nth(1)?.strip_prefix("dfs-")?.to_owned()))
        };
        self.sandbox.sh("ss -Htanp").lines().filter_map(parse).collect()
    }

    fn dropped(&self) -> u32 {
        let mut stats = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
        let mut len = libc::socklen_t::try_from(size_of_val(&stats)).unwrap();
        let (socket, value) = (self.socket.as_raw_fd(), (&raw mut stats).cast());
        // SAFETY: `value` points to `len` writable bytes.
        let result = unsafe {
            libc::getsockopt(socket, libc::SOL_PACKET, libc::PACKET_STATISTICS, value, &raw mut len)
        };
        assert_eq!(result, 0);
        stats.tp_drops
    }
}

/// Returns the ports and the payload of an IPv4 packet, if it is TCP.
fn tcp_segment(packet: &[u8]) -> Option<([u16; 2], &[u8])> {
    let tcp =
        (i32::from(packet[9]) == libc::IPPROTO_TCP).then(|| &packet[usize::from(packet[0] & 15) * 4..])?;
    let ports = [0, 2].map(|at| u16::from_be_bytes([tcp[at], tcp[at + 1]]));
    Some((ports, &tcp[usize::from(tcp[12] >> 4) * 4..]))
}

impl Traffic {
    pub(super) fn bytes(&self, link: &str) -> usize {
        self.0.get(link).map_or(0, Vec::len)
    }

    /// Returns the links on which `text` is visible.
    pub(super) fn showing(&self, text: &str) -> Vec<&str> {
        let shows = |bytes: &[u8]| String::from_utf8_lossy(bytes).contains(text);
        self.0.iter().filter(|(_, bytes)| shows(bytes)).map(|(link, _)| link.as_str()).collect()
    }
}

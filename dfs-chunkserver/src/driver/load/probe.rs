//! Gathers evidence about the server's own link: the interface's speed, and the queueing delay towards the master.
//!
//! Delay on a client's connection can arise at either end. The master receives no bulk data, so delay towards it
//! arises on this server's link.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::conn::{Conn, Endpoint, PeerAddr};
use dfs_proto::frame::Outgoing;
use dfs_proto::request::Op;
use tokio::sync::watch;

use super::sockets::link_address;
use crate::clock;
use crate::driver::server::Server;

const PROBE_EVERY: Duration = Duration::from_millis(100);
const PROBE_LIMIT: Duration = Duration::from_secs(1);
/// Payload bytes per second for each Mbit/s of line rate, after Ethernet, IP and TCP headers.
const PAYLOAD_PER_MBIT: u64 = 117_500;

/// Pings the master ten times a second while the server is sending bulk data. Never returns.
pub(crate) async fn run(server: Arc<Server>, advertised: String, master: watch::Receiver<Option<Conn>>) {
    server.load.set_nominal_rate(nominal_rate(&advertised).await);
    // The connection that was probed last, and its shortest round trip.
    let (mut probed, mut base_us) = (0, u64::MAX);
    loop {
        tokio::time::sleep(PROBE_EVERY).await;
        let Some(conn) = master.borrow().clone() else { continue };
        if conn.id() != probed {
            (probed, base_us) = (conn.id(), u64::MAX);
        } else if !server.load.wants_probe() {
            continue;
        }
        let sent = clock::now();
        if link_address(&conn).is_some()
            && conn.call_frame(Outgoing::new(Op::Ping), PROBE_LIMIT).await.is_ok()
        {
            let rtt_us = clock::since(sent).0;
            base_us = base_us.min(rtt_us);
            server.load.probed(rtt_us - base_us);
        }
    }
}

/// Returns the payload rate of the interface that has the server's advertised address.
async fn nominal_rate(advertised: &str) -> Option<u64> {
    let addrs = Endpoint::parse(advertised, 0).ok()?.resolve().await.ok()?;
    let is_ours =
        |ip: IpAddr| addrs.iter().any(|addr| matches!(addr, PeerAddr::Tcp(addr) if addr.ip() == ip));
    let interface = if_addrs::get_if_addrs().ok()?.into_iter().find(|interface| is_ours(interface.ip()))?;
    interface_rate(&Path::new("/sys/class/net").join(&interface.name), interface.index?)
}

fn interface_rate(dir: &Path, index: u32) -> Option<u64> {
    let number = |name: &str| std::fs::read_to_string(dir.join(name)).ok()?.trim().parse::<u64>().ok();
    // Virtual interfaces report an arbitrary speed, and sysfs can belong to another network namespace.
    let is_physical = dir.join("device").exists() || dir.join("bonding").exists();
    let mbit =
        number("speed").filter(|mbit| *mbit > 0 && is_physical && number("ifindex") == Some(index.into()))?;
    Some(mbit.saturating_mul(PAYLOAD_PER_MBIT))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn only_a_physical_interface_has_a_nominal_rate() {
        let dir = tempfile::tempdir().unwrap();
        let set = |name: &str, value: &str| {
            writeln!(std::fs::File::create(dir.path().join(name)).unwrap(), "{value}").unwrap()
        };
        set("ifindex", "2");
        set("speed", "1000");
        assert_eq!(interface_rate(dir.path(), 2), None);
        set("device", "");
        assert_eq!(interface_rate(dir.path(), 2), Some(117_500_000));
        assert_eq!(interface_rate(dir.path(), 3), None);
        set("speed", "-1");
        assert_eq!(interface_rate(dir.path(), 2), None);
    }
}

//! Detects the address to advertise when the server listens on all interfaces.
//!
//! The local address of the connection to the master is on the cluster's network. If the master is on this host, that
//! address may be loopback, which other hosts cannot use; an interface is chosen then, preferring the default route's.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use dfs_proto::conn::{Conn, Endpoint, PeerAddr};

/// Returns `configured`, with a wildcard replaced by an address of this host.
pub(super) fn resolve(configured: &Endpoint, master: &Conn) -> io::Result<Endpoint> {
    if !configured.is_wildcard() {
        return Ok(configured.clone());
    }
    let has_ipv6 = matches!(configured, Endpoint::Literal(PeerAddr::Tcp(SocketAddr::V6(_))));
    let is_usable = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_loopback(),
        IpAddr::V6(ip) => has_ipv6 && !ip.is_loopback() && !ip.is_unicast_link_local(),
    };
    let local = SocketAddr::try_from(rustix::net::getsockname(master.socket())?)
        .ok()
        .map(|addr| addr.ip().to_canonical());
    let ip = if let Some(ip) = local.filter(is_usable) {
        log::info!("advertising {ip}, the address of the route to the master; override with --advertise");
        ip
    } else if let Some((name, ip)) = best_interface(is_usable)? {
        log::info!("advertising {ip}, the address of interface {name}; override with --advertise");
        ip
    } else if local.is_none_or(|ip| ip.is_loopback()) {
        log::warn!("advertising 127.0.0.1, which other hosts cannot reach: no other interface is usable");
        Ipv4Addr::LOCALHOST.into()
    } else {
        return Err(io::Error::other(format!("no network interface matches --listen {configured}")));
    };
    Ok(SocketAddr::new(ip, 0).into())
}

fn best_interface(is_usable: impl Fn(&IpAddr) -> bool) -> io::Result<Option<(String, IpAddr)>> {
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    let default = default_interface(&routes);
    let usable = if_addrs::get_if_addrs()?.into_iter().filter(|nic| nic.is_oper_up() && is_usable(&nic.ip()));
    let best = usable
        .min_by_key(|nic| (Some(nic.name.as_str()) != default, nic.is_link_local(), nic.ip().is_ipv6()));
    Ok(best.map(|nic| (nic.name.clone(), nic.ip())))
}

/// Returns the interface of the first route with an empty mask. The kernel lists the lowest metric first.
fn default_interface(routes: &str) -> Option<&str> {
    const MASK_COLUMN: usize = 7;
    let route = routes.lines().find(|line| line.split_whitespace().nth(MASK_COLUMN) == Some("00000000"))?;
    route.split_whitespace().next()
}

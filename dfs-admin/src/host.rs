//! Protects a loopback port against DNS rebinding, in which a web page's host name is made to resolve to this machine
//! in a local browser. Such a request names that page's host.

use std::net::IpAddr;

/// Returns whether a request that names `host` is meant for a loopback port.
pub(crate) fn is_of_this_machine(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or(rest),
        None => host.split(':').next().unwrap_or(host),
    };
    name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_hosts_are_accepted() {
        for host in ["localhost", "LOCALHOST:9401", "127.0.0.1", "127.0.0.1:9401", "[::1]:9401", "[::1]"] {
            assert!(is_of_this_machine(host), "{host}");
        }
        for host in
            ["", "evil.example", "evil.example:9401", "localhost.evil.example", "10.0.0.1:9401", "[::2]"]
        {
            assert!(!is_of_this_machine(host), "{host}");
        }
    }
}

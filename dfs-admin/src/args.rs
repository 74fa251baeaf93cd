//! The options `--admin` and `--admin-port-file`, which all daemons share.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use dfs_proto::conn::{Endpoint, port};

use crate::serve::Bound;

/// The value that disables the port.
const OFF: &str = "off";

/// The arguments to flatten into a daemon's command line.
#[derive(Args, Clone, PartialEq, Eq, Debug, Default)]
pub struct AdminArgs {
    /// Address of the admin port (/healthz, /readyz, /metrics), or `off`. In an open cluster it shows file and server
    /// names without a login, so expose it only to a trusted network. The default port is 9401 for a master, 9721 for a
    /// chunk server, 9731 for a mount and 9741 for a gateway; port 0 takes a free one. Without this option, mounts open no
    /// port and the others try 127.0.0.1
    #[arg(long, value_name = "HOST[:PORT]")]
    pub admin: Option<String>,
    /// Write the admin port's address to this file
    #[arg(long, value_name = "PATH")]
    pub admin_port_file: Option<PathBuf>,
}

/// A failure to open the admin port.
#[derive(Debug, thiserror::Error)]
pub enum BadAdmin {
    #[error("--admin {0}: expected HOST[:PORT], such as localhost or 127.0.0.1:9401, or {OFF}")]
    Address(String),
    #[error("--admin {0}: {1}: choose another address, or --admin {OFF}")]
    Bind(Endpoint, std::io::Error),
}

fn parse(text: &str, default_port: u16) -> Result<Option<Endpoint>, BadAdmin> {
    if text.trim().eq_ignore_ascii_case(OFF) {
        return Ok(None);
    }
    Endpoint::parse(text, default_port).map(Some).map_err(|_| BadAdmin::Address(text.to_owned()))
}

impl AdminArgs {
    /// Validates the address without binding it.
    ///
    /// # Errors
    /// If it is malformed.
    pub fn check(&self) -> Result<(), BadAdmin> {
        self.admin.as_deref().map_or(Ok(()), |text| parse(text, 0).map(drop))
    }

    /// Opens the port. Without `--admin`, it tries `default`. If that address is taken, the daemon logs a warning and
    /// runs without an admin port, because its main service matters more.
    ///
    /// # Errors
    /// If an explicit address is malformed or cannot be bound.
    pub fn bind(&self, default: Option<SocketAddr>) -> Result<Option<Bound>, BadAdmin> {
        let Some(text) = self.admin.as_deref() else {
            let Some(addr) = default.map(Endpoint::from) else { return Ok(None) };
            return match Bound::new(&addr, self.admin_port_file.clone()) {
                Ok(bound) => Ok(Some(bound)),
                Err(error) => {
                    log::warn!("running with no admin port: {}", BadAdmin::Bind(addr, error));
                    Ok(None)
                }
            };
        };
        // Only mounts have no default address.
        let default_port = default.map_or(port::MOUNT_ADMIN, |addr| addr.port());
        let Some(addr) = parse(text, default_port)? else { return Ok(None) };
        let bound = Bound::new(&addr, self.admin_port_file.clone());
        bound.map(Some).map_err(|error| BadAdmin::Bind(addr, error))
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn args(admin: Option<&str>) -> AdminArgs {
        AdminArgs { admin: admin.map(str::to_owned), admin_port_file: None }
    }

    #[test]
    fn only_an_explicit_address_must_be_bindable() {
        assert!(args(Some("off")).bind(None).unwrap().is_none());
        assert!(args(None).bind(None).unwrap().is_none());
        assert!(args(Some("127.0.0.1:0")).bind(None).unwrap().is_some());
        for wrong in ["", "9401", "localhost:", "a b:1"] {
            let message = args(Some(wrong)).bind(None).unwrap_err().to_string();
            assert!(message.contains("expected HOST[:PORT]"), "{message}");
        }
        let other = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = other.local_addr().unwrap();
        let message = args(Some(&taken.to_string())).bind(None).unwrap_err().to_string();
        assert!(message.contains("choose another"), "{message}");
        assert!(args(None).bind(Some(taken)).unwrap().is_none(), "a taken default port is not fatal");
    }
}

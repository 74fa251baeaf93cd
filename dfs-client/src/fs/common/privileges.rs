//! Decides which privileges a file loses when its data changes: capabilities, and setuid and setgid bits.

use dfs_proto::ids::Ino;

use super::flags::{check_write, parse_flags};
use crate::net::Net;
use crate::{CAPABILITY, CachedAttr, Client, Error, Result};

pub const SETUID: u16 = 0o4000;
pub const SETGID: u16 = 0o2000;
pub const GROUP_EXECUTE: u16 = 0o010;

/// Checks the inode flags and removes the file's capabilities before a change of its data. `appends`: the change keeps
/// all existing bytes.
///
/// Returns the attributes, so that the caller can apply [`without_privileges`], or `None` if the file is known to have
/// no privileges.
pub async fn prepare_write<N: Net>(
    client: &Client<N>,
    ino: Ino,
    appends: bool,
) -> Result<Option<CachedAttr>> {
    if client.is_unprivileged(ino) {
        return Ok(None);
    }
    let attr = client.getattr(ino).await?;
    let summary = Box::pin(client.xattr_summary(&attr)).await?;
    check_write(parse_flags(summary.flags.as_deref())?, appends)?;
    if summary.has_capability {
        match client.removexattr(attr.ino, CAPABILITY, client.privileged_caller(&attr)).await {
            // A concurrent write may have removed it first.
            Err(Error::NoData) => {}
            removed => removed?,
        }
    }
    Ok(Some(attr))
}

/// Returns the mode after an unprivileged write. `belongs`: the writer is in the file's group, and may therefore keep a
/// setgid bit without group execute.
pub fn without_privileges(mode: u16, belongs: impl FnOnce() -> bool) -> u16 {
    let runs = mode & GROUP_EXECUTE != 0;
    let setgid = if mode & SETGID != 0 && (runs || !belongs()) { SETGID } else { 0 };
    mode & !(SETUID | setgid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_clears_privilege_bits() {
        assert_eq!(without_privileges(0o6755, || true), 0o755);
        assert_eq!(without_privileges(0o2745, || true), 0o2745);
        assert_eq!(without_privileges(0o2745, || false), 0o745);
        assert_eq!(without_privileges(0o1777, || false), 0o1777);
    }
}

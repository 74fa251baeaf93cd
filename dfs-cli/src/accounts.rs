//! Converts between the names and numbers of this machine's users and groups.

use anyhow::Context;
use nix::unistd::{Gid, Group, Uid, User};

/// Parses a user name or number. A name wins, as in chown(1).
pub(crate) fn uid(text: &str) -> anyhow::Result<u32> {
    let named = User::from_name(text).ok().flatten().map(|user| user.uid.as_raw());
    named.or_else(|| text.parse().ok()).context("this machine has no such user; use a name or a numeric ID")
}

/// Parses a group name or number.
pub(crate) fn gid(text: &str) -> anyhow::Result<u32> {
    let named = Group::from_name(text).ok().flatten().map(|group| group.gid.as_raw());
    named.or_else(|| text.parse().ok()).context("this machine has no such group; use a name or a numeric ID")
}

/// Returns the user's name, or its number if it has none.
pub(crate) fn user_name(uid: u32) -> String {
    User::from_uid(Uid::from_raw(uid)).ok().flatten().map_or_else(|| uid.to_string(), |user| user.name)
}

/// Returns the group's name, or its number if it has none.
pub(crate) fn group_name(gid: u32) -> String {
    Group::from_gid(Gid::from_raw(gid)).ok().flatten().map_or_else(|| gid.to_string(), |group| group.name)
}

//! The model of Linux ACLs: access checks, the effect of chmod, and inheritance.

use dfs_master::core::state::namespace::Caller;
use dfs_proto::meta::FileKind;
use dfs_proto::status::Status;
use proptest::prelude::*;

use crate::model::{Node, in_group};

pub(crate) const ACCESS: &[u8] = b"system.posix_acl_access";
pub(crate) const DEFAULT: &[u8] = b"system.posix_acl_default";

const USER_OBJ: u16 = 1;
const USER: u16 = 2;
const GROUP_OBJ: u16 = 4;
const GROUP: u16 = 8;
const MASK: u16 = 16;
const OTHER: u16 = 32;

/// Tag, rights, and user or group ID.
type Entry = (u16, u16, u32);

pub(crate) fn value(entries: &[Entry]) -> Vec<u8> {
    let mut value = vec![2, 0, 0, 0];
    for (tag, rights, id) in entries {
        value.extend(tag.to_le_bytes());
        value.extend(rights.to_le_bytes());
        value.extend(id.to_le_bytes());
    }
    value
}

fn entries(value: &[u8]) -> Vec<Entry> {
    let word = |at: &[u8]| u16::from_le_bytes(at.try_into().unwrap());
    let entry =
        |at: &[u8]| (word(&at[..2]), word(&at[2..4]), u32::from_le_bytes(at[4..].try_into().unwrap()));
    value[4..].chunks(8).map(entry).collect()
}

/// Checks for one entry each for the owner, the group and others, a mask if there are named entries, and order by tag.
fn valid(entries: &[Entry]) -> bool {
    let count = |tag| entries.iter().filter(|entry| entry.0 == tag).count();
    let named = count(USER) + count(GROUP);
    entries.iter().all(|(tag, rights, id)| {
        let names = matches!(*tag, USER | GROUP);
        *rights < 8 && (!names || *id != u32::MAX)
    }) && [USER_OBJ, GROUP_OBJ, OTHER].into_iter().all(|tag| count(tag) == 1)
        && (count(MASK) == 1 || count(MASK) == 0 && named == 0)
        && entries.len() == 3 + named + count(MASK)
        && entries.is_sorted_by_key(|entry| entry.0)
}

/// Returns whether the ACL grants all `rights` to a caller who is neither root nor the owner, by the algorithm of
/// acl(5). Returns `None` if there is no ACL or its mask is empty, because Linux then uses the mode.
pub(crate) fn permits(by: &Caller, node: &Node, rights: u16) -> Option<bool> {
    let entries = entries(node.xattrs.get(ACCESS).filter(|_| node.mode & 0o070 != 0)?);
    let of = |tag| entries.iter().filter(move |entry| entry.0 == tag);
    let mask = of(MASK).next().map_or(7, |mask| mask.1);
    let masked = |entry: &Entry| entry.1 & mask & rights == rights;
    if let Some(user) = of(USER).find(|user| user.2 == by.uid) {
        return Some(masked(user));
    }
    let own = of(GROUP_OBJ).filter(|_| in_group(by, node.gid));
    let groups: Vec<&Entry> = own.chain(of(GROUP).filter(|group| in_group(by, group.2))).collect();
    if groups.is_empty() {
        return of(OTHER).next().map(|other| other.1 & rights == rights);
    }
    Some(groups.into_iter().any(masked))
}

/// Returns the rights of each entry that corresponds to a digit of the mode, with that digit's shift.
fn digits(entries: &mut [Entry]) -> impl Iterator<Item = (&mut u16, u16)> {
    let group = if entries.iter().any(|entry| entry.0 == MASK) { MASK } else { GROUP_OBJ };
    entries.iter_mut().filter_map(move |(tag, rights, _)| match *tag {
        USER_OBJ => Some((rights, 6)),
        OTHER => Some((rights, 0)),
        tag if tag == group => Some((rights, 3)),
        _ => None,
    })
}

/// Sets the node's ACL and mode. The entries are stored only if the mode cannot express them.
fn set_entries(node: &mut Node, mut entries: Vec<Entry>) {
    node.mode = digits(&mut entries).fold(node.mode & !0o777, |mode, (rights, left)| mode | *rights << left);
    if entries.len() > 3 {
        node.xattrs.insert(ACCESS.to_vec(), value(&entries));
    } else {
        node.xattrs.remove(ACCESS);
    }
}

/// Updates the ACL after a change of the node's mode.
pub(crate) fn chmod(node: &mut Node) {
    let Some(value) = node.xattrs.get(ACCESS) else { return };
    let mut entries = entries(value);
    digits(&mut entries).for_each(|(rights, left)| *rights = node.mode >> left & 7);
    set_entries(node, entries);
}

/// Applies the directory's default ACL to a new node that has the requested mode. Returns whether the umask applies.
pub(crate) fn create(dir: &Node, node: &mut Node) -> bool {
    let Some(default) = dir.xattrs.get(DEFAULT).filter(|_| node.kind != FileKind::Symlink) else {
        return true;
    };
    let mut entries = entries(default);
    digits(&mut entries).for_each(|(rights, left)| *rights &= node.mode >> left);
    set_entries(node, entries);
    if node.kind == FileKind::Dir {
        node.xattrs.insert(DEFAULT.to_vec(), default.clone());
    }
    false
}

/// Sets an ACL. The caller's permission has already been checked.
pub(crate) fn set(node: &mut Node, name: &[u8], value: &[u8], by: &Caller) -> Result<(), Status> {
    let entries = entries(value);
    if !valid(&entries) {
        return Err(Status::Invalid);
    }
    if name == DEFAULT {
        node.xattrs.insert(name.to_vec(), value.to_vec());
        return Ok(());
    }
    set_entries(node, entries);
    if by.uid != 0 && !in_group(by, node.gid) {
        node.mode &= !0o2000;
    }
    Ok(())
}

/// Generates mostly valid ACLs, for the users and groups that the other commands use.
pub(crate) fn any_value() -> BoxedStrategy<Vec<u8>> {
    let rights = || prop_oneof![2 => Just(7_u16), 3 => 0_u16..8];
    let named =
        |tag| proptest::collection::vec((rights(), 4_u32..8).prop_map(move |(r, id)| (tag, r, id)), 0..3);
    let one = |tag| rights().prop_map(move |rights| vec![(tag, rights, u32::MAX)]);
    let mask = proptest::option::weighted(0.8, one(MASK)).prop_map(Option::unwrap_or_default);
    (one(USER_OBJ), named(USER), one(GROUP_OBJ), named(GROUP), mask, one(OTHER))
        .prop_map(|(a, b, c, d, e, f)| value(&[a, b, c, d, e, f].concat()))
        .boxed()
}
